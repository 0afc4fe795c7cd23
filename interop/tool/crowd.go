package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// How long the clients may take to create their watches, and to receive all events.
const crowdWait = 5 * time.Minute

// A keyEvent has the parts of an event that the writer knows as well.
type keyEvent struct {
	revision int64
	previous int64 // mod_revision of the previous value, or 0 if there was none
	deleted  bool
}

// crowd opens many connections with many watches each, as Kubernetes' API servers do, and then writes. Each watch
// must receive each of its events once and in order, with the previous value, and progress notifications that
// overtake no event. Kubernetes asks for previous values up to version 1.37.
func crowd(args []string) error {
	c := newCommon("crowd")
	connections := c.flags.Int("connections", 2000, "connections")
	watches := c.flags.Int("watches", 70, "watches a connection, each of a prefix")
	groups := c.flags.Int("groups", 20, "sets of prefixes; each connection watches one set")
	writes := c.flags.Int("writes", 5000, "writes while all are watching")
	writers := c.flags.Int("writers", 16, "writes at the same time")
	seed := c.flags.Int64("seed", 1, "seed of the operations")
	pid := c.flags.Int("pid", 0, "the server, whose memory is measured")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	started := time.Now()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var crowd []*crowdClient
	for n := range *connections {
		one, err := newCrowdClient(ctx, c, n%*groups, *watches)
		if err != nil {
			return fmt.Errorf("connection %d: %w", n, err)
		}
		crowd = append(crowd, one)
	}
	for _, one := range crowd {
		if err := one.until("all watches", func() bool { return int(one.created.Load()) == *watches }); err != nil {
			return err
		}
	}
	arrived := memory(*pid)
	expected, last, err := writeAll(c, *groups, *watches, *writes, *writers, *seed)
	if err != nil {
		return err
	}
	events := 0
	for _, one := range crowd {
		if err := one.askUntil(last); err != nil {
			return err
		}
		received, err := one.compare(expected[one.group])
		if err != nil {
			return err
		}
		events += received
	}
	for _, one := range crowd {
		if err := one.until("a progress notification for each watch", func() bool { return one.notified(last) }); err != nil {
			return err
		}
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{
		"connections": *connections, "watches": *connections * *watches, "writes": *writes, "events": events,
		"seconds": time.Since(started).Seconds(), "arrived_kilobytes": arrived, "end_kilobytes": memory(*pid),
	})
}

// memory returns the anonymous memory of a process in kB.
func memory(pid int) int {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(text), "RssAnon:")
	kilobytes := 0
	fmt.Sscan(rest, &kilobytes)
	return kilobytes
}

func prefix(group, resource int) string {
	return fmt.Sprintf("/registry/g%03d/r%03d/", group, resource)
}

// writeAll creates, changes and deletes keys. It returns the events that it caused, by group and prefix, and the
// last revision.
func writeAll(c common, groups, resources, writes, writers int, seed int64) ([][][]keyEvent, int64, error) {
	client, err := c.client()
	if err != nil {
		return nil, 0, err
	}
	defer client.Close()
	expected := make([][][]keyEvent, groups)
	for group := range expected {
		expected[group] = make([][]keyEvent, resources)
	}
	var mutex sync.Mutex
	var last int64
	var failure error
	var wait sync.WaitGroup
	for writer := range writers {
		chance := rand.New(rand.NewSource(seed + int64(writer)))
		wait.Go(func() {
			for range writes / writers {
				group, resource := chance.Intn(groups), chance.Intn(resources)
				key := prefix(group, resource) + fmt.Sprint(chance.Intn(4))
				one, err := writeOne(client, key, chance)
				mutex.Lock()
				if err != nil {
					failure = errors.Join(failure, err)
				} else if one != nil {
					expected[group][resource] = append(expected[group][resource], *one)
					last = max(last, one.revision)
				}
				mutex.Unlock()
			}
		})
	}
	wait.Wait()
	for _, group := range expected {
		for _, events := range group {
			slices.SortFunc(events, func(a, b keyEvent) int { return int(a.revision - b.revision) })
		}
	}
	return expected, last, failure
}

func writeOne(client *clientv3.Client, key string, chance *rand.Rand) (*keyEvent, error) {
	ctx, cancel := within(30 * time.Second)
	defer cancel()
	if chance.Intn(5) == 0 {
		answer, err := client.Delete(ctx, key, clientv3.WithPrevKV())
		if err != nil || answer.Deleted == 0 {
			return nil, err
		}
		return &keyEvent{answer.Header.Revision, answer.PrevKvs[0].ModRevision, true}, nil
	}
	value := strings.Repeat("v", 200+chance.Intn(600))
	answer, err := client.Put(ctx, key, value, clientv3.WithPrevKV())
	if err != nil {
		return nil, err
	}
	one := &keyEvent{revision: answer.Header.Revision}
	if answer.PrevKv != nil {
		one.previous = answer.PrevKv.ModRevision
	}
	return one, nil
}

// A crowdClient is one connection with one watch stream. Watch n has the ID n+1.
type crowdClient struct {
	group   int
	stream  pb.Watch_WatchClient
	created atomic.Int64
	changed chan struct{}

	mutex    sync.Mutex
	failure  error
	received [][]keyEvent
	progress []int64 // by watch, the revision of the last progress notification
	all      int64   // the revision of the last progress notification for all watches
}

func newCrowdClient(ctx context.Context, c common, group, watches int) (*crowdClient, error) {
	conn, err := c.conn()
	if err != nil {
		return nil, err
	}
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return nil, err
	}
	one := &crowdClient{group: group, stream: stream, changed: make(chan struct{}, 1),
		received: make([][]keyEvent, watches), progress: make([]int64, watches)}
	go one.follow()
	for n := range watches {
		key := prefix(group, n)
		create := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(key)),
			WatchId: int64(n + 1), PrevKv: true, ProgressNotify: true}
		request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
		if err := stream.Send(request); err != nil {
			return nil, err
		}
	}
	return one, nil
}

func (o *crowdClient) follow() {
	for {
		answer, err := o.stream.Recv()
		o.mutex.Lock()
		if err == nil {
			err = o.take(answer)
		}
		if err != nil && o.failure == nil {
			o.failure = err
		}
		o.mutex.Unlock()
		select {
		case o.changed <- struct{}{}:
		default:
		}
		if err != nil {
			return
		}
	}
}

func (o *crowdClient) take(answer *pb.WatchResponse) error {
	watch := answer.WatchId - 1
	switch {
	case answer.Canceled:
		return fmt.Errorf("watch %d was canceled: %s", watch, answer.CancelReason)
	case answer.Created:
		o.created.Add(1)
	case answer.WatchId == -1:
		o.all = answer.Header.Revision
	case watch < 0 || watch >= int64(len(o.received)):
		return fmt.Errorf("there is no watch %d", watch)
	case len(answer.Events) == 0:
		o.progress[watch] = answer.Header.Revision
	}
	for _, event := range answer.Events {
		one := keyEvent{revision: event.Kv.ModRevision, deleted: event.Type == mvccpb.Event_DELETE}
		if event.PrevKv != nil {
			one.previous = event.PrevKv.ModRevision
		}
		if upTo := max(o.all, o.progress[watch]); one.revision <= upTo {
			return fmt.Errorf("watch %d: progress to %d was sent before the event of %d", watch, upTo, one.revision)
		}
		if !strings.HasPrefix(string(event.Kv.Key), prefix(o.group, int(watch))) {
			return fmt.Errorf("watch %d got the key %q", watch, event.Kv.Key)
		}
		o.received[watch] = append(o.received[watch], one)
	}
	return nil
}

// until waits until the condition holds. It checks the condition after each message.
func (o *crowdClient) until(what string, holds func() bool) error {
	deadline := time.After(crowdWait)
	for {
		o.mutex.Lock()
		done, failure := holds(), o.failure
		o.mutex.Unlock()
		if failure != nil || done {
			return failure
		}
		select {
		case <-o.changed:
		case <-deadline:
			return fmt.Errorf("waited %s for %s", crowdWait, what)
		}
	}
}

// askUntil requests progress until the server has sent everything up to the revision. The server may ignore a
// request while a watch is behind.
func (o *crowdClient) askUntil(revision int64) error {
	stop := make(chan struct{})
	defer close(stop)
	go func() {
		request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
		for {
			if o.stream.Send(request) != nil {
				return
			}
			select {
			case <-stop:
				return
			case <-time.After(time.Second):
			}
		}
	}()
	return o.until("a progress notification", func() bool { return o.all >= revision })
}

func (o *crowdClient) notified(revision int64) bool {
	return !slices.ContainsFunc(o.progress, func(upTo int64) bool { return upTo < revision })
}

func (o *crowdClient) compare(expected [][]keyEvent) (int, error) {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	events := 0
	for watch, received := range o.received {
		if !slices.Equal(received, expected[watch]) {
			return 0, fmt.Errorf("watch of %s: received %d of %d events: %v, not %v",
				prefix(o.group, watch), len(received), len(expected[watch]), received, expected[watch])
		}
		events += len(received)
	}
	return events, nil
}
