package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// The traffic of an API server with 300 nodes and 500 pods, in which one Deployment is created and one deleted every
// second. The requests have the forms that version 1.38 sends (docs/reference/kubernetes.md), but the rates were
// measured with an earlier version.
const (
	trafficConnections   = 72
	trafficWatches       = 62
	trafficWriteRate     = 134
	trafficReadRate      = 25
	trafficObjects       = 300                    // of each resource
	trafficProgressPause = 100 * time.Millisecond // between the progress requests of one cache
)

// The resources that change. Resource n uses connection n.
var trafficResources = []struct {
	name           string
	percent, bytes int
}{
	{"leases", 29, 300}, {"pods", 23, 4000}, {"events", 22, 500}, {"deployments", 9, 3500},
	{"endpoints", 6, 1000}, {"minions", 5, 5000}, {"others", 6, 1000},
}

// traffic imitates an API server in an open loop: requests arrive at random moments, whether or not earlier ones have
// been answered. It prints the servers' CPU time and disk traffic per write.
func traffic(args []string) error {
	c := newCommon("traffic")
	pidList := c.flags.String("pid", "", "processes whose costs count, comma separated")
	span := c.flags.Duration("for", 30*time.Second, "how long to send requests")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	ctx, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	prefix := func(n int) string { return fmt.Sprintf("/registry/resource-%d/", n) }
	var clients []*clientv3.Client
	caches := make([]*watchCache, trafficConnections)
	for n := range trafficConnections {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{*c.endpoint}, Logger: zap.NewNop(),
			TLS: &tls.Config{InsecureSkipVerify: true}}) // --auto-tls signs its own certificate
		if err != nil {
			return err
		}
		defer client.Close()
		clients = append(clients, client)
		if _, err := client.Get(ctx, prefix(n)); err != nil {
			return err
		}
		// The API server doesn't watch events.
		if n < trafficWatches && (n >= len(trafficResources) || trafficResources[n].name != "events") {
			caches[n] = startWatchCache(ctx, client, prefix(n))
		}
	}
	lease, err := clients[0].Grant(ctx, 3600)
	if err != nil {
		return err
	}
	pick := func() (n int, key string) {
		for left := rand.IntN(100); left >= trafficResources[n].percent; n++ {
			left -= trafficResources[n].percent
		}
		return n, fmt.Sprintf("%sdefault/object-%d", prefix(n), rand.IntN(trafficObjects))
	}
	var mutex sync.Mutex
	var latencies []time.Duration
	write := func() error {
		n, key := pick()
		var options []clientv3.OpOption
		var onConflict []clientv3.Op // only needed without a cache
		if trafficResources[n].name == "events" {
			options = append(options, clientv3.WithLease(lease.ID))
			onConflict = append(onConflict, clientv3.OpGet(key))
		}
		put, start := clientv3.OpPut(key, strings.Repeat("v", trafficResources[n].bytes), options...), time.Now()
		_, err := clients[n].Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), ">", -1)).
			Then(put).Else(onConflict...).Commit()
		mutex.Lock()
		defer mutex.Unlock()
		latencies = append(latencies, time.Since(start))
		return err
	}
	read := func() error {
		n, key := pick()
		if caches[n] != nil {
			return caches[n].read(ctx)
		}
		_, err := clients[n].Get(ctx, key, clientv3.WithLimit(1))
		return err
	}

	pids := strings.Split(*pidList, ",")
	cpu, disk, end := cpuMicros(pids), diskBytes(pids), time.Now().Add(*span)
	var group sync.WaitGroup
	for rate, request := range map[float64]func() error{trafficWriteRate: write, trafficReadRate: read} {
		group.Go(func() {
			for at := time.Now(); at.Before(end); at = at.Add(time.Duration(rand.ExpFloat64() / rate * 1e9)) {
				time.Sleep(time.Until(at))
				group.Go(func() {
					if err := request(); err != nil {
						fail(err)
					}
				})
			}
		})
	}
	group.Wait()
	if err := context.Cause(ctx); err != nil {
		return err
	}
	slices.Sort(latencies)
	writes := float64(len(latencies))
	return json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"rate":                 writes / span.Seconds(),
		"p99_us":               float64(latencies[len(latencies)*99/100].Microseconds()),
		"cpu_us_per_write":     (cpuMicros(pids) - cpu) / writes,
		"disk_bytes_per_write": (diskBytes(pids) - disk) / writes,
	})
}

// A watchCache stands for the API server's cache of one resource, but only knows how far its watch has come.
type watchCache struct {
	client   *clientv3.Client
	prefix   string
	revision atomic.Int64
	asking   sync.Mutex // held by the one read that sends progress requests for all
}

func startWatchCache(ctx context.Context, client *clientv3.Client, prefix string) *watchCache {
	cache := &watchCache{client: client, prefix: prefix}
	responses := client.Watch(clientv3.WithRequireLeader(ctx), prefix, clientv3.WithPrefix(), clientv3.WithProgressNotify())
	go func() {
		for response := range responses {
			cache.revision.Store(response.Header.GetRevision())
		}
	}()
	return cache
}

// read sends what a consistent get or list does. It fetches the store's revision by reading a key that doesn't exist, and
// asks for progress notifications until the watch has reached that revision.
func (c *watchCache) read(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stallMax)
	defer cancel()
	response, err := c.client.Get(ctx, strings.TrimSuffix(c.prefix, "/"), clientv3.WithLimit(1))
	if err != nil {
		return err
	}
	c.asking.Lock()
	defer c.asking.Unlock()
	for err == nil && c.revision.Load() < response.Header.Revision {
		// The client finds the watch's stream by the context's metadata.
		err = c.client.RequestProgress(clientv3.WithRequireLeader(ctx))
		time.Sleep(trafficProgressPause)
	}
	return err
}

// diskBytes returns how many bytes the processes have caused to be written to the disk.
func diskBytes(pids []string) (sum float64) {
	for _, pid := range pids {
		text, _ := os.ReadFile("/proc/" + pid + "/io")
		_, rest, _ := strings.Cut(string(text), "\nwrite_bytes:")
		var bytes float64
		fmt.Sscan(rest, &bytes)
		sum += bytes
	}
	return sum
}
