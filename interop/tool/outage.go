package main

import (
	"context"
	"encoding/json"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/status"
)

const (
	probeInterval = 100 * time.Millisecond
	// The TTL of the lease that is renewed through each member.
	probeTTL = 5
)

// A probe sends one kind of request to one member at a fixed rate. It does not wait for responses, so a lost request
// does not count as an outage.
type probe struct {
	mutex     sync.Mutex
	started   time.Time
	succeeded time.Time
	outage    time.Duration // the longest time without a success
	latencies []time.Duration
	errors    map[string]int
}

// startProbes starts the probes of each member, by kind of request. The checker checks their responses.
func (w *checker) startProbes(ctx context.Context) error {
	for n, client := range w.clients {
		lease, err := w.grant(ctx, client, probeTTL, true)
		if err != nil {
			return err
		}
		probes := map[string]*probe{}
		for kind, request := range map[string]func(context.Context) error{
			// Requests overlap, so each has its own requester.
			"write": func(ctx context.Context) error { return newRequester(w, n, 0, 0).put(ctx, "probe", 0) },
			"read":  func(ctx context.Context) error { return newRequester(w, n, 0, 0).read(ctx) },
			"renewal": func(ctx context.Context) error {
				_, err := client.KeepAliveOnce(ctx, clientv3.LeaseID(lease))
				return err
			},
		} {
			one := &probe{started: time.Now(), succeeded: time.Now(), errors: map[string]int{}}
			probes[kind] = one
			go func() {
				for ; !w.halt.Load(); time.Sleep(probeInterval) {
					go one.send(request)
				}
			}()
		}
		w.probes = append(w.probes, probes)
	}
	return nil
}

func (p *probe) send(request func(context.Context) error) {
	ctx, cancel := within(requestWait)
	defer cancel()
	start := time.Now()
	err := request(ctx)
	p.mutex.Lock()
	defer p.mutex.Unlock()
	switch {
	case err == nil:
		p.outage, p.succeeded = max(p.outage, time.Since(p.succeeded)), time.Now()
		p.latencies = append(p.latencies, time.Since(start))
	case time.Since(start) > requestWait-probeInterval:
		p.errors["no response"]++
	default:
		p.errors[status.Convert(err).Message()]++
	}
}

// MarshalJSON reports the results so far.
func (p *probe) MarshalJSON() ([]byte, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	outage := max(p.outage, time.Since(p.succeeded))
	report := map[string]any{"outage_s": outage.Seconds(), "errors": p.errors}
	// The few successes before a long outage say nothing about it.
	if len(p.latencies) > 0 && outage < time.Since(p.started)/2 {
		slices.Sort(p.latencies)
		report["p50_ms"] = p.latencies[len(p.latencies)/2].Seconds() * 1000
	}
	return json.Marshal(report)
}
