package main

import (
	"context"
	"encoding/json"
	"os"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// latencies prints the median time of requests that one client sends to the leader or to a follower.
func latencies(args []string) error {
	c := newCommon("latencies")
	followerURL := c.flags.String("follower", "", "a follower's client URL; -endpoint is the leader's")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	ctx, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	var clients []*clientv3.Client
	for _, url := range []string{*c.endpoint, *followerURL} {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		defer client.Close()
		clients = append(clients, client)
	}
	leader, follower := clients[0], clients[1]
	check := func(_ any, err error) {
		if err != nil {
			fail(err)
		}
	}
	median := func(request func()) int64 {
		var times []time.Duration
		for end := time.Now().Add(2 * time.Second); time.Now().Before(end); {
			start := time.Now()
			request()
			times = append(times, time.Since(start))
		}
		slices.Sort(times)
		return times[len(times)/2].Microseconds()
	}
	events := follower.Watch(ctx, "watched", clientv3.WithCreatedNotify())
	<-events
	// An API server asks for the store's revision, and then for a progress notification that brings its cache up to it.
	// We always wait for one, although the API server doesn't if nothing at all has been written since the last one.
	throughCache := func(client *clientv3.Client) int64 {
		ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
		defer cancel()
		watch := client.Watch(ctx, "cached/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		<-watch
		// etcd ignores progress requests until the store has reached the watch's first revision.
		check(client.Put(ctx, "key", value256))
		return median(func() {
			current, err := client.Get(ctx, "cached", clientv3.WithLimit(1))
			for reached := int64(0); err == nil && reached < current.Header.Revision; {
				err = client.RequestProgress(ctx)
				select {
				case response := <-watch:
					reached = response.Header.GetRevision()
				case <-time.After(trafficProgressPause):
				}
			}
			check(nil, err)
		})
	}
	results := map[string]int64{
		"leader_put_us":   median(func() { check(leader.Put(ctx, "key", value256)) }),
		"follower_put_us": median(func() { check(follower.Put(ctx, "key", value256)) }),
		"follower_get_us": median(func() { check(follower.Get(ctx, "key")) }),
		"follower_event_us": median(func() {
			go func() { check(leader.Put(ctx, "watched", value256)) }()
			<-events
		}),
	}
	results["leader_cache_us"], results["follower_cache_us"] = throughCache(leader), throughCache(follower)
	// Writes arrive at the pace of an API server, whether or not earlier ones have been answered.
	pace := time.NewTicker(time.Second / trafficWriteRate)
	go func() {
		for n := 0; ; n++ {
			<-pace.C
			go clients[n%2].Put(ctx, "load", value256)
		}
	}()
	results["busy_follower_get_us"] = median(func() { check(follower.Get(ctx, "key")) })
	results["busy_leader_get_us"] = median(func() { check(leader.Get(ctx, "key")) })
	results["busy_leader_cache_us"], results["busy_follower_cache_us"] = throughCache(leader), throughCache(follower)
	for n := range 16 {
		go func() {
			for ctx.Err() == nil {
				check(clients[n%2].Put(ctx, "load", value256))
			}
		}()
	}
	results["flooded_leader_cache_us"], results["flooded_follower_cache_us"] = throughCache(leader), throughCache(follower)
	if err := context.Cause(ctx); err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(results)
}
