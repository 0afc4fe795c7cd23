package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	objectBytes  = 512
	objectPrefix = "/registry/pods/default/"
	// How long a client may go without a successful request before the command fails.
	stallMax = 2 * time.Minute
)

// An apiserverLoad sends only the requests that Kubernetes sends, since kine accepts no others. They are those of version
// 1.38 with ConsistentGetFromCache off, because kine 0.17 refuses an update without an else branch.
type apiserverLoad struct {
	connections []*clientv3.Client
	timeout     time.Duration
	revision    atomic.Int64   // of a recent write
	completed   []atomic.Int64 // the number of successful requests of each client
	failed      chan error

	mutex     sync.Mutex
	since     time.Time
	latencies []time.Duration
	retries   int
	lastError error
}

// An object is a key that only one client writes, so that its updates never conflict.
type object struct {
	key      string
	revision int64
}

// apiserver runs a load until its input ends. It responds to each line of input with the number and the latencies of
// the requests since the previous line, but only after every client has completed another request. The caller can
// therefore discard a warm-up, measure other things over the same period, and find out when an outage has ended.
func apiserver(args []string) error {
	c := newCommon("apiserver")
	work := c.flags.String("work", "update", "update, get, list, or watch: update at the first endpoint, and time the event at the last")
	clients := c.flags.Int("clients", 1, "concurrent clients, spread over the endpoints; at least one for each if these are separate clusters")
	keys := c.flags.Int("keys", 1, "keys to create first; at least one for each client that updates")
	rate := c.flags.Float64("rate", 0, "requests a second, of all clients together; 0 for as many as possible")
	compaction := c.flags.Duration("compact", 0, "at this interval, discard the history that is older than the interval")
	timeout := c.flags.Duration("timeout", time.Minute, "send a request again after this time")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	l := &apiserverLoad{timeout: *timeout, completed: make([]atomic.Int64, *clients), failed: make(chan error, 2)}
	endpoints := strings.Split(*c.endpoint, ",")
	// Each connection stays with one endpoint, and all endpoints get equally many.
	for n := range len(endpoints) * max(connectionsMax/len(endpoints), 1) {
		connection, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoints[n%len(endpoints)]},
			Logger: zap.NewNop(), MaxCallRecvMsgSize: 1 << 30})
		if err != nil {
			return err
		}
		l.connections = append(l.connections, connection)
	}
	objects, err := l.create(*keys)
	if err != nil {
		return err
	}
	for n := range *clients {
		connection := l.connections[n%len(l.connections)]
		var request func(context.Context) error
		switch *work {
		case "update", "watch":
			next := n
			request = func(ctx context.Context) error {
				if next += *clients; next >= len(objects) {
					next = n
				}
				return l.update(ctx, connection, &objects[next])
			}
		case "get":
			request = func(ctx context.Context) error { return getObject(ctx, connection, objects[0].key) }
		case "list":
			request = func(ctx context.Context) error { return listObjects(ctx, connection, *keys) }
		default:
			return fmt.Errorf("no work %q", *work)
		}
		var period time.Duration
		if *rate > 0 {
			period = time.Duration(float64(*clients) / *rate * float64(time.Second))
		}
		go l.repeat(n, period, request, *work != "watch")
	}
	if *work == "watch" {
		go l.watch(l.connections[len(endpoints)-1])
	}
	if *compaction > 0 {
		go l.compact(*compaction)
	}
	l.since = time.Now()
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		if err := l.report(); err != nil {
			return err
		}
	}
	return lines.Err()
}

// create writes the first version of each object, or finds the version that an earlier run has left.
func (l *apiserverLoad) create(count int) ([]object, error) {
	objects := make([]object, count)
	failures := make([]error, len(l.connections))
	var group sync.WaitGroup
	for first, connection := range l.connections {
		group.Go(func() {
			for n := first; n < count && failures[first] == nil; n += len(l.connections) {
				objects[n].key = fmt.Sprintf("%spod-%06d", objectPrefix, n)
				ctx, cancel := within(stallMax)
				if err := l.update(ctx, connection, &objects[n]); !errors.Is(err, errConflict) {
					failures[first] = err
				}
				cancel()
			}
		})
	}
	group.Wait()
	return objects, errors.Join(failures...)
}

var errConflict = errors.New("the object has changed")

// update sends Kubernetes' conditional update. The value begins with the time, and the rest is random, so that a
// database gains nothing by compressing it.
func (l *apiserverLoad) update(ctx context.Context, connection *clientv3.Client, o *object) error {
	value := make([]byte, objectBytes)
	rand.Read(value)
	binary.BigEndian.PutUint64(value, uint64(time.Now().UnixNano()))
	response, err := connection.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(o.key), "=", o.revision)).
		Then(clientv3.OpPut(o.key, string(value))).Else(clientv3.OpGet(o.key)).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		// An earlier attempt has been applied, although it didn't report success.
		for _, kv := range response.Responses[0].GetResponseRange().GetKvs() {
			o.revision = kv.ModRevision
		}
		return errConflict
	}
	o.revision = response.Header.Revision
	l.revision.Store(o.revision)
	return nil
}

func getObject(ctx context.Context, connection *clientv3.Client, key string) error {
	response, err := connection.Get(ctx, key, clientv3.WithLimit(1))
	if err == nil && len(response.Kvs) != 1 {
		return fmt.Errorf("%s is missing", key)
	}
	return err
}

func listObjects(ctx context.Context, connection *clientv3.Client, count int) error {
	stream, err := connection.GetStream(ctx, objectPrefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	found := 0
	for chunk := range stream {
		found, err = found+len(chunk.GetKvs()), chunk.Err()
	}
	if err == nil && found != count {
		return fmt.Errorf("%d keys instead of %d", found, count)
	}
	return err
}

// repeat sends one request after another, or one in each period. A request's latency includes its retries, and the time
// for which its predecessor has held it up. Otherwise a stalled server would delay only one request of each client.
func (l *apiserverLoad) repeat(client int, period time.Duration, request func(context.Context) error, isTimed bool) {
	for slot := time.Now(); ; slot = slot.Add(period) {
		start := time.Now()
		if period > 0 {
			// A random moment in the period keeps the requests from falling into step with a server that polls.
			start = slot.Add(mathrand.N(period))
			if wait := time.Until(start); wait > 0 {
				time.Sleep(wait)
				start = time.Now()
			}
		}
		for {
			ctx, cancel := within(l.timeout)
			err := request(ctx)
			cancel()
			if err == nil {
				break
			}
			l.mutex.Lock()
			l.retries, l.lastError = l.retries+1, err
			l.mutex.Unlock()
			time.Sleep(10 * time.Millisecond)
		}
		if isTimed {
			l.record(client, time.Since(start))
		}
	}
}

func (l *apiserverLoad) record(client int, latency time.Duration) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.latencies = append(l.latencies, latency)
	l.completed[client].Add(1)
}

// watch records the time from sending each update to receiving its event.
func (l *apiserverLoad) watch(connection *clientv3.Client) {
	from := clientv3.WithRev(l.revision.Load() + 1)
	ctx := clientv3.WithRequireLeader(context.Background())
	for response := range connection.Watch(ctx, objectPrefix, clientv3.WithPrefix(), clientv3.WithProgressNotify(), from) {
		for _, event := range response.Events {
			l.record(0, time.Since(time.Unix(0, int64(binary.BigEndian.Uint64(event.Kv.Value)))))
		}
	}
	l.failed <- errors.New("the watch ended")
}

// compact follows the API server, which compacts to the revision that it saw one interval earlier.
func (l *apiserverLoad) compact(interval time.Duration) {
	previous := l.revision.Load()
	for range time.Tick(interval) {
		current := l.revision.Load()
		if _, err := l.connections[0].Compact(context.Background(), previous); err != nil {
			fmt.Fprintln(os.Stderr, "a compaction failed:", err)
		}
		previous = current
	}
}

func (l *apiserverLoad) report() error {
	before := make([]int64, len(l.completed))
	for client := range before {
		before[client] = l.completed[client].Load()
	}
	deadline := time.After(stallMax)
	for client := range before {
		for l.completed[client].Load() == before[client] {
			select {
			case err := <-l.failed:
				return err
			case <-deadline:
				l.mutex.Lock()
				defer l.mutex.Unlock()
				return fmt.Errorf("no request of a client has succeeded for %v; the last error: %v", stallMax, l.lastError)
			case <-time.After(time.Millisecond):
			}
		}
	}
	l.mutex.Lock()
	latencies, seconds, retries, lastError := l.latencies, time.Since(l.since).Seconds(), l.retries, l.lastError
	l.latencies, l.since, l.retries = nil, time.Now(), 0
	l.mutex.Unlock()
	if retries > 0 {
		fmt.Fprintf(os.Stderr, "%d requests were sent again, the last one after: %v\n", retries, lastError)
	}
	slices.Sort(latencies)
	milliseconds := func(quantile float64) float64 {
		return latencies[min(int(quantile*float64(len(latencies))), len(latencies)-1)].Seconds() * 1000
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{"requests": len(latencies), "seconds": seconds,
		"p50_ms": milliseconds(0.5), "p99_ms": milliseconds(0.99), "max_ms": milliseconds(1)})
}

// putHundredRandom writes the next hundred keys in one transaction, with values that cannot be compressed.
func putHundredRandom(_ *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
	var puts []clientv3.Op
	value := make([]byte, 930)
	for key := n * 100; key < (n+1)*100; key++ {
		rand.Read(value)
		puts = append(puts, clientv3.OpPut(fmt.Sprintf("fill/%08d", key), string(value)))
	}
	_, err := c.Txn(ctx).Then(puts...).Commit()
	return err
}
