package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// How long the members may take to agree and to send all events, once they are up.
const checkerWait = 60 * time.Second

// A checker sends requests to all members of a cluster, watches all of them from the first revision on, and checks
// every response. It keeps running while the members restart.
type checker struct {
	endpoints []string
	clients   []*clientv3.Client
	history   *history

	mutex   sync.Mutex
	ledger  *ledger
	facts   []fact
	counter int64
	// The highest revision in any response or event.
	seen atomic.Int64

	// While this is set, no leases are granted or revoked, so that the members can be compared.
	noLeases atomic.Bool
	halt     atomic.Bool
	acked    atomic.Int64
	reads    atomic.Int64
	failed   chan error
	watchers []*watcher
	probes   []map[string]*probe
}

// endurance runs the load and the watchers of a checker. It reads commands from its input, one a line, and prints a
// line after each: "wait N" waits for N more acknowledged operations through each member. "check" waits until all
// members agree, and checks all responses. "end" stops the load, checks again, and exits. The first "probes"
// starts to measure outages, and later lines have the results.
func endurance(args []string) error {
	c := newCommon("endurance")
	workers := c.flags.Int("workers", 2, "workers on each member")
	pause := c.flags.Duration("pause", 8*time.Millisecond, "pause of a worker after each operation")
	seed := c.flags.Int64("seed", 1, "seed of the operations")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	w := &checker{endpoints: strings.Split(*c.endpoint, ","), history: newHistory(), ledger: newLedger(),
		failed: make(chan error, 100)}
	w.seen.Store(1)
	for _, endpoint := range w.endpoints {
		client, err := newMemberClient(endpoint)
		if err != nil {
			return err
		}
		defer client.Close()
		w.clients = append(w.clients, client)
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	for n := range w.endpoints {
		for _, leader := range []bool{false, true} {
			one := &watcher{checker: w, member: n, needsLeader: leader}
			w.watchers = append(w.watchers, one)
			go one.run(ctx)
		}
		go w.keepAlive(ctx, n)
	}
	var load sync.WaitGroup
	var requesters []*requester
	for n := range w.endpoints {
		for range *workers {
			one := newRequester(w, n, *seed*1000+int64(len(requesters)), *pause)
			requesters = append(requesters, one)
			load.Go(func() { one.work(ctx) })
		}
	}
	return w.runCommands(ctx, requesters, &load)
}

// newMemberClient returns a client of one member that reconnects quickly.
func newMemberClient(endpoint string) (*clientv3.Client, error) {
	soon := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.2, MaxDelay: 200 * time.Millisecond}
	return clientv3.New(clientv3.Config{
		Endpoints: []string{endpoint},
		Logger:    zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: soon, MinConnectTimeout: time.Second}),
		},
		MaxCallRecvMsgSize: 1 << 30,
	})
}

func (w *checker) runCommands(ctx context.Context, requesters []*requester, load *sync.WaitGroup) error {
	commands := make(chan string)
	go func() {
		defer close(commands)
		lines := bufio.NewScanner(os.Stdin)
		for lines.Scan() {
			commands <- lines.Text()
		}
	}()
	for {
		var command string
		select {
		case err := <-w.failed:
			return err
		case command = <-commands:
		}
		var err error
		var count int64
		switch _, scan := fmt.Sscanf(command, "wait %d", &count); {
		case scan == nil:
			err = w.wait(requesters, count)
		case command == "check":
			err = w.check(ctx)
		case command == "probes":
			if w.probes == nil {
				err = w.startProbes(ctx)
			}
		case command == "end":
			w.halt.Store(true)
			load.Wait()
			if err = w.waitForExpiry(ctx); err == nil {
				err = w.check(ctx)
			}
		default:
			return fmt.Errorf("no command %q", command)
		}
		if err != nil {
			return err
		}
		report := map[string]any{"revision": w.history.last(), "acknowledged": w.acked.Load(), "reads": w.reads.Load()}
		if w.probes != nil {
			report["probes"] = w.probes
		}
		if err := json.NewEncoder(os.Stdout).Encode(report); err != nil || command == "end" {
			return err
		}
	}
}

// fail reports a violation. The first one ends the program.
func (w *checker) fail(err error) {
	select {
	case w.failed <- err:
	default:
	}
}

// see raises the highest known revision.
func (w *checker) see(revision int64) {
	for {
		old := w.seen.Load()
		if revision <= old || w.seen.CompareAndSwap(old, revision) {
			return
		}
	}
}

// until waits until a condition holds, or until a violation is reported.
func (w *checker) until(what string, holds func() (bool, error)) error {
	deadline := time.After(checkerWait)
	var last error
	for {
		done, err := holds()
		if done {
			return nil
		}
		if err != nil {
			last = err
		}
		select {
		case err := <-w.failed:
			return err
		case <-deadline:
			return fmt.Errorf("waited %s for %s (%v)", checkerWait, what, last)
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// wait waits until the load has made progress through each member.
func (w *checker) wait(requesters []*requester, count int64) error {
	start := make([]int64, len(requesters))
	for n, one := range requesters {
		start[n] = one.acked.Load()
	}
	return w.until("writes through each member", func() (bool, error) {
		got := make([]int64, len(w.endpoints))
		for n, one := range requesters {
			got[one.member] += one.acked.Load() - start[n]
		}
		return slices.Min(got) >= count, fmt.Errorf("acknowledged by member: %v", got)
	})
}

// check compares all responses and events with each other, while the load continues.
func (w *checker) check(ctx context.Context) error {
	var revision int64
	err := w.until("a linearizable read", func() (bool, error) {
		ctx, cancel := context.WithTimeout(ctx, 8*time.Second)
		defer cancel()
		floor := w.seen.Load()
		answer, err := w.clients[0].Get(ctx, "x")
		if err != nil {
			return false, err
		}
		if revision = answer.Header.Revision; revision < floor {
			w.fail(fmt.Errorf("a linearizable read at %d after %d was seen", revision, floor))
		}
		return true, nil
	})
	if err != nil {
		return err
	}
	err = w.until("all events at all watchers", func() (bool, error) {
		var received []int64
		for _, one := range w.watchers {
			received = append(received, one.received.Load())
		}
		return slices.Min(received) >= revision, fmt.Errorf("wanted %d: %v", revision, received)
	})
	if err == nil {
		err = w.checkFacts(revision)
	}
	if err == nil {
		err = w.compare(ctx, revision)
	}
	if err == nil {
		err = w.replay(ctx, revision)
	}
	return err
}

// checkFacts checks all facts up to a revision.
func (w *checker) checkFacts(revision int64) error {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.history.mutex.Lock()
	defer w.history.mutex.Unlock()
	if err := w.ledger.explain(w.history, revision); err != nil {
		return err
	}
	var later []fact
	for _, one := range w.facts {
		if one.revision > revision {
			later = append(later, one)
			continue
		}
		if err := one.holds(w.history); err != nil {
			return err
		}
	}
	w.facts = later
	return nil
}

// compare requests from all members what must be equal on them.
func (w *checker) compare(ctx context.Context, revision int64) error {
	hash := func(ctx context.Context, n int) (string, error) {
		answer, err := w.clients[n].HashKV(ctx, w.endpoints[n], revision)
		if err != nil {
			return "", err
		}
		return fmt.Sprintf("hash %d compacted %d", answer.Hash, answer.CompactRevision), nil
	}
	list := func(ctx context.Context, n int) (string, error) {
		answer, err := w.clients[n].MemberList(ctx, clientv3.WithSerializable())
		if err != nil {
			return "", err
		}
		slices.SortFunc(answer.Members, func(a, b *pb.Member) int { return strings.Compare(a.Name, b.Name) })
		return fmt.Sprint(answer.Header.ClusterId, answer.Members), nil
	}
	alarms := func(ctx context.Context, n int) (string, error) {
		answer, err := w.clients[n].Status(ctx, w.endpoints[n])
		if err != nil {
			return "", err
		}
		return fmt.Sprint(answer.Errors, answer.IsLearner), nil
	}
	if err := w.waitUntilSame(ctx, "HashKV", hash); err != nil {
		return err
	}
	if err := w.waitUntilSame(ctx, "members", list); err != nil {
		return err
	}
	if err := w.waitUntilSame(ctx, "alarms", alarms); err != nil {
		return err
	}
	return w.compareLeases(ctx)
}

// compareLeases compares the leases of all members with each other, and with those that the clients hold.
func (w *checker) compareLeases(ctx context.Context) error {
	w.noLeases.Store(true)
	defer w.noLeases.Store(false)
	list := func(ctx context.Context, n int) (string, error) {
		answer, err := w.clients[n].Leases(ctx)
		if err != nil {
			return "", err
		}
		there := map[clientv3.LeaseID]bool{}
		var ids []int64
		for _, one := range answer.Leases {
			there[one.ID] = true
			ids = append(ids, int64(one.ID))
		}
		for _, id := range w.lasting() {
			if !there[id] {
				return "", fmt.Errorf("lease %x is gone", id)
			}
		}
		slices.Sort(ids)
		return fmt.Sprint(ids), nil
	}
	if err := w.waitUntilSame(ctx, "leases", list); err != nil {
		return err
	}
	lasting := w.lasting()
	for _, id := range lasting[max(0, len(lasting)-3):] {
		ttl := func(ctx context.Context, n int) (string, error) {
			answer, err := w.clients[n].TimeToLive(ctx, id)
			if err != nil {
				return "", err
			}
			return fmt.Sprint(answer.GrantedTTL, answer.TTL > 0), nil
		}
		if err := w.waitUntilSame(ctx, "a lease's time", ttl); err != nil {
			return err
		}
	}
	return nil
}

// lasting returns the leases that must exist.
func (w *checker) lasting() []clientv3.LeaseID {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	var ids []clientv3.LeaseID
	for id, one := range w.ledger.leases {
		if !one.expires && !one.revoked {
			ids = append(ids, clientv3.LeaseID(id))
		}
	}
	slices.Sort(ids)
	return ids
}

// waitUntilSame waits until all members give the same answer.
func (w *checker) waitUntilSame(ctx context.Context, what string, ask func(ctx context.Context, member int) (string, error)) error {
	return w.until("equal answers from all members: "+what, func() (bool, error) {
		var said []string
		for n := range w.endpoints {
			ctx, cancel := context.WithTimeout(ctx, 8*time.Second)
			one, err := ask(ctx, n)
			cancel()
			if err != nil {
				return false, fmt.Errorf("member %d: %w", n, err)
			}
			said = append(said, one)
		}
		if len(slices.Compact(slices.Clone(said))) > 1 {
			return false, errors.New(strings.Join(said, "\n"))
		}
		return true, nil
	})
}

// replay reads all keys at a revision from each member, and watches the whole history up to it.
func (w *checker) replay(ctx context.Context, revision int64) error {
	for n := range w.endpoints {
		err := w.until("the whole history from a member", func() (bool, error) {
			ctx, cancel := context.WithTimeout(ctx, checkerWait)
			defer cancel()
			answer, err := w.clients[n].Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithRev(revision),
				clientv3.WithSerializable())
			if err != nil {
				return false, err
			}
			w.record(heldAll(revision, answer.Kvs))
			one := &watcher{checker: w, member: n, upto: revision}
			if err := one.follow(ctx); one.received.Load() < revision {
				return false, fmt.Errorf("up to %d: %w", one.received.Load(), err)
			}
			return true, nil
		})
		if err != nil {
			return err
		}
	}
	return w.checkFacts(revision)
}

func (w *checker) record(facts ...fact) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.facts = append(w.facts, facts...)
}

// waitForExpiry waits until the keys of all expired leases are deleted.
func (w *checker) waitForExpiry(ctx context.Context) error {
	return w.until("the keys of expired leases are deleted", func() (bool, error) {
		ctx, cancel := context.WithTimeout(ctx, 8*time.Second)
		defer cancel()
		answer, err := w.clients[0].Get(ctx, "expiring/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err != nil {
			return false, err
		}
		return answer.Count == 0, fmt.Errorf("%d are there", answer.Count)
	})
}
