package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"
)

// A measure is the cost of one scenario. The CPU time is that of the servers, from /proc.
type measure struct {
	Scenario string  `json:"scenario"`
	Ops      int64   `json:"ops"`
	Seconds  float64 `json:"seconds"`
	CPU      float64 `json:"cpu_us_per_op"`
	P50      float64 `json:"p50_us"`
	P99      float64 `json:"p99_us"`
	Max      float64 `json:"max_us"`
	// The anonymous memory of the first server, while all clients are connected.
	Memory int `json:"memory_kilobytes"`
}

type scenario struct {
	clients int
	ops     int64
	prepare func(b *bencher) error
	one     func(b *bencher, ctx context.Context, client *clientv3.Client, n int64) error
	// Work in the background. The scenario ends with it, and not after a number of operations.
	during func() error
	// The scenario has no warm-up, which would add to its data set.
	cold bool
}

const connectionsMax = 32

type bencher struct {
	clients []*clientv3.Client
	pids    []string
	leases  []clientv3.LeaseID
	events  atomic.Int64
	scale   float64
}

var value256, value1024 = strings.Repeat("v", 256), strings.Repeat("v", 1024)

var putOne = putValueOf(256)

func putValueOf(size int) func(*bencher, context.Context, *clientv3.Client, int64) error {
	value := strings.Repeat("v", size)
	return func(_ *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
		_, err := c.Put(ctx, fmt.Sprintf("bench/%08d", n%100000), value)
		return err
	}
}

func kubernetesKey(n int64) string { return fmt.Sprintf("/registry/pods/default/pod-%06d", n) }

// fill writes each key once.
func fill(prefix string, keys int) func(b *bencher) error {
	return func(b *bencher) error {
		ctx := context.Background()
		var group sync.WaitGroup
		errs := make(chan error, 16)
		for w := 0; w < 16; w++ {
			group.Add(1)
			go func(w int) {
				defer group.Done()
				for i := w; i < keys; i += 16 {
					if _, err := b.clients[w%len(b.clients)].Put(ctx, fmt.Sprintf("%s%08d", prefix, i), value256); err != nil {
						errs <- err
						return
					}
				}
			}(w)
		}
		group.Wait()
		close(errs)
		return <-errs
	}
}

var scenarios = map[string]scenario{
	"put-1":      {clients: 1, ops: 3000, one: putOne},
	"put-4k-1":   {clients: 1, ops: 3000, one: putValueOf(4096)},
	"put-256k-8": {clients: 8, ops: 500, one: putValueOf(256 << 10)},
	"put-32":     {clients: 32, ops: 20000, one: putOne},
	"put-64":     {clients: 64, ops: 60000, one: putOne},
	"put-512":    {clients: 512, ops: 100000, one: putOne},
	"kubernetes-txn-256": {clients: 256, ops: 60000,
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
			key := kubernetesKey(n)
			_, err := c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", 0)).
				Then(clientv3.OpPut(key, value256)).Commit()
			return err
		}},
	"get-linearizable-256": {clients: 256, ops: 100000, prepare: fill("bench/", 10000),
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
			_, err := c.Get(ctx, fmt.Sprintf("bench/%08d", n*7919%10000))
			return err
		}},
	"get-serializable-256": {clients: 256, ops: 100000, prepare: fill("bench/", 10000),
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
			_, err := c.Get(ctx, fmt.Sprintf("bench/%08d", n*7919%10000), clientv3.WithSerializable())
			return err
		}},
	"list-10000": {clients: 2, ops: 150, prepare: fill("list/", 10000),
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, _ int64) error {
			r, err := c.Get(ctx, "list/", clientv3.WithPrefix(), clientv3.WithLimit(10000))
			if err == nil && len(r.Kvs) != 10000 {
				err = fmt.Errorf("list of %d keys", len(r.Kvs))
			}
			return err
		}},
	"list-500": {clients: 4, ops: 2000, prepare: fill("list/", 10000),
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, _ int64) error {
			_, err := c.Get(ctx, "list/", clientv3.WithPrefix(), clientv3.WithLimit(500))
			return err
		}},
	"watch-200":           {clients: 1, ops: 3000, prepare: watchers(200, false), one: putSeenBy(200)},
	"watch-10000":         {clients: 1, ops: 60, prepare: watchers(10000, false), one: putSeenBy(10000)},
	"watch-streams-200":   {clients: 1, ops: 3000, prepare: watchers(200, true), one: putSeenBy(200)},
	"watch-streams-10000": {clients: 1, ops: 60, prepare: watchers(10000, true), one: putSeenBy(10000)},
	"put-lease-64": {clients: 64, ops: 60000,
		prepare: func(b *bencher) error {
			for i := 0; i < 64; i++ {
				r, err := b.clients[0].Grant(context.Background(), 3600)
				if err != nil {
					return err
				}
				b.leases = append(b.leases, r.ID)
			}
			return nil
		},
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
			_, err := c.Put(ctx, fmt.Sprintf("leased/%08d", n%10000), value256, clientv3.WithLease(b.leases[n%64]))
			return err
		}},
	// These scenarios write the data sets for the measurements of memory and restarts.
	"fill-400000":   {clients: 16, ops: 4000, one: putHundred(200000, 1024), cold: true},
	"fill-1000000":  {clients: 16, ops: 10000, one: putHundred(1000000, 256), cold: true},
	"fill-history":  {clients: 16, ops: 11000, one: putHundred(100000, 256), cold: true},
	"fill-gigabyte": {clients: 16, ops: 11000, one: putHundred(1100000, 930), cold: true},
	"fill-random":   {clients: 4, ops: 10000, one: putHundredRandom, cold: true},
	"fill-large":    {clients: 16, ops: 40000, one: putHundred(1e8, 1024), cold: true},
	// This scenario overwrites keys all over the data set of fill-large, which must have had the same scale.
	"put-large-64": {clients: 64, ops: 100000,
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, _ int64) error {
			_, err := c.Put(ctx, fmt.Sprintf("fill/%08d", rand.Int64N(int64(4e6*b.scale))), value1024)
			return err
		}},
	"get-large-64": {clients: 64, ops: 20000,
		one: func(b *bencher, ctx context.Context, c *clientv3.Client, _ int64) error {
			r, err := c.Get(ctx, fmt.Sprintf("fill/%08d", rand.Int64N(int64(4e6*b.scale))))
			if err == nil && len(r.Kvs) != 1 {
				err = fmt.Errorf("a key is missing")
			}
			return err
		}},
	// These scenarios print an empty line, and put until their standard input ends.
	"put-until-eof":    {clients: 1, ops: 1000, one: putOne, during: untilEOF},
	"put-with-retries": {clients: 1, ops: 1000, one: putWithRetries, during: untilEOF},
}

func untilEOF() error {
	fmt.Println()
	_, err := io.Copy(io.Discard, os.Stdin)
	return err
}

// putWithRetries gives each attempt 100 ms, so that a put that a dead leader has swallowed doesn't count as an outage.
func putWithRetries(b *bencher, _ context.Context, c *clientv3.Client, n int64) (err error) {
	for start := time.Now(); time.Since(start) < time.Minute; {
		ctx, cancel := within(100 * time.Millisecond)
		err = putOne(b, ctx, c, n)
		cancel()
		if err == nil {
			break
		}
	}
	return err
}

// putHundred writes the next hundred of the keys in one transaction, and begins again after the last key.
func putHundred(keys int64, size int) func(*bencher, context.Context, *clientv3.Client, int64) error {
	value := strings.Repeat("x", size)
	return func(_ *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
		var puts []clientv3.Op
		for key := n * 100; key < (n+1)*100; key++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("fill/%08d", key%keys), value))
		}
		_, err := c.Txn(ctx).Then(puts...).Commit()
		return err
	}
}

// putSeenBy puts a key, and waits until n watchers have the event.
func putSeenBy(n int64) func(*bencher, context.Context, *clientv3.Client, int64) error {
	return func(b *bencher, ctx context.Context, c *clientv3.Client, _ int64) error {
		before := b.events.Load()
		if _, err := c.Put(ctx, "watched/key", value256); err != nil {
			return err
		}
		for b.events.Load() < before+n {
			time.Sleep(20 * time.Microsecond)
		}
		return nil
	}
}

// watchers opens n watches on one key, spread over the connections. Each has its own stream, or those of a connection share one.
func watchers(n int, ownStreams bool) func(b *bencher) error {
	return func(b *bencher) error {
		for i := 0; i < n; i++ {
			ctx := context.Background()
			if ownStreams {
				// The client opens one stream for each different metadata.
				ctx = metadata.AppendToOutgoingContext(ctx, "stream", fmt.Sprint(i))
			}
			ch := b.clients[i%len(b.clients)].Watch(ctx, "watched/key", clientv3.WithCreatedNotify())
			<-ch
			go func() {
				for answer := range ch {
					b.events.Add(int64(len(answer.Events)))
				}
			}()
		}
		return nil
	}
}

const benchUser, benchPassword = "bench", "benchmark"

// enableAuth creates root and a user whose role covers all keys, and enables authentication.
func enableAuth(config clientv3.Config) error {
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx := context.Background()
	steps := []func() error{
		func() error { _, err := client.UserAdd(ctx, "root", benchPassword); return err },
		func() error { _, err := client.UserGrantRole(ctx, "root", "root"); return err },
		func() error { _, err := client.UserAdd(ctx, benchUser, benchPassword); return err },
		func() error { _, err := client.RoleAdd(ctx, "all"); return err },
		func() error {
			all := clientv3.PermissionType(clientv3.PermReadWrite)
			_, err := client.RoleGrantPermission(ctx, "all", "\x00", "\x00", all)
			return err
		},
		func() error { _, err := client.UserGrantRole(ctx, benchUser, "all"); return err },
		func() error { _, err := client.AuthEnable(ctx); return err },
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return fmt.Errorf("enabling authentication: %w", err)
		}
	}
	return nil
}

func bench(args []string) error {
	c := newCommon("bench")
	name := c.flags.String("scenario", "put-64", "what to measure")
	pids := c.flags.String("pid", "", "processes whose CPU counts, comma separated")
	scale := c.flags.Float64("scale", 1, "factor on the number of operations")
	auth := c.flags.Bool("auth", false, "turn authentication on and work as a user whose role covers the keys")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	s, ok := scenarios[*name]
	if !ok {
		return fmt.Errorf("no scenario %q", *name)
	}
	b := &bencher{pids: strings.Split(*pids, ","), scale: *scale}
	connections := min(max(s.clients, 4), connectionsMax)
	config := clientv3.Config{Endpoints: strings.Split(*c.endpoint, ","), DialTimeout: 5 * time.Second,
		Logger: zap.NewNop(), MaxCallRecvMsgSize: 1 << 30}
	if strings.HasPrefix(*c.endpoint, "https:") {
		config.TLS = &tls.Config{InsecureSkipVerify: true} // --auto-tls signs its own certificate
	}
	if *auth {
		if err := enableAuth(config); err != nil {
			return err
		}
		config.Username, config.Password = benchUser, benchPassword
	}
	for i := 0; i < connections; i++ {
		client, err := clientv3.New(config)
		if err != nil {
			return err
		}
		defer client.Close()
		b.clients = append(b.clients, client)
	}
	if s.prepare != nil {
		if err := s.prepare(b); err != nil {
			return err
		}
	}
	warm := int64(float64(s.ops) * *scale / 10)
	if s.cold {
		warm = 0
	}
	if err := b.run(s, warm, 0, nil); err != nil {
		return err
	}
	cpu, start := cpuMicros(b.pids), time.Now()
	latencies, err := b.measure(s, max(int64(float64(s.ops)**scale), 1), warm)
	if err != nil {
		return err
	}
	elapsed, spent := time.Since(start), cpuMicros(b.pids)-cpu
	total := int64(len(latencies))
	server, _ := strconv.Atoi(b.pids[0])
	sort.Slice(latencies, func(i, j int) bool { return latencies[i] < latencies[j] })
	micros := func(q float64) float64 {
		return float64(latencies[min(int(q*float64(total)), int(total)-1)]) / float64(time.Microsecond)
	}
	return json.NewEncoder(os.Stdout).Encode(measure{*name, total, elapsed.Seconds(), spent / float64(total),
		micros(0.5), micros(0.99), micros(1), memory(server)})
}

// measure returns the latency of each operation.
func (b *bencher) measure(s scenario, total, offset int64) ([]time.Duration, error) {
	if s.during == nil {
		latencies := make([]time.Duration, total)
		return latencies, b.run(s, total, offset, latencies)
	}
	ended := make(chan error, 1)
	go func() { ended <- s.during() }()
	var latencies []time.Duration
	for {
		start := time.Now()
		// A refused request is repeated. One that times out counts with the time that it has waited.
		err := error(rpctypes.ErrTooManyRequests)
		for errors.Is(err, rpctypes.ErrTooManyRequests) {
			err = s.one(b, context.Background(), b.clients[0], int64(len(latencies)))
		}
		if err != nil && !errors.Is(err, rpctypes.ErrTimeout) {
			return nil, err
		}
		latencies = append(latencies, time.Since(start))
		select {
		case err := <-ended:
			return latencies, err
		default:
		}
	}
}

func (b *bencher) run(s scenario, total, offset int64, latencies []time.Duration) error {
	var next atomic.Int64
	var group sync.WaitGroup
	errs := make(chan error, s.clients)
	for w := 0; w < s.clients; w++ {
		group.Add(1)
		go func(client *clientv3.Client) {
			defer group.Done()
			ctx := context.Background()
			for {
				n := next.Add(1) - 1
				if n >= total {
					return
				}
				start := time.Now()
				if err := s.one(b, ctx, client, offset+n); err != nil {
					errs <- err
					return
				}
				if latencies != nil {
					latencies[n] = time.Since(start)
				}
			}
		}(b.clients[w%len(b.clients)])
	}
	group.Wait()
	close(errs)
	return <-errs
}

// cpuMicros returns the user and system time of the processes in µs.
func cpuMicros(pids []string) float64 {
	var sum float64
	for _, pid := range pids {
		// schedstat has the time of each thread in ns. stat has it only in ticks of 10 ms.
		dir := fmt.Sprintf("/proc/%s/task", pid)
		threads, err := os.ReadDir(dir)
		if err != nil {
			continue
		}
		for _, t := range threads {
			text, err := os.ReadFile(dir + "/" + t.Name() + "/schedstat")
			if err != nil {
				continue
			}
			var ns, wait, slices int64
			if _, err := fmt.Sscan(string(text), &ns, &wait, &slices); err == nil {
				sum += float64(ns) / 1000
			}
		}
	}
	return sum
}
