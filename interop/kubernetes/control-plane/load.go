// Creates the nodes and pods, keeps replacing pods, and watches what becomes of them and of the nodes' leases.

package main

import (
	"context"
	"fmt"
	"log"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	coordination "k8s.io/api/coordination/v1"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/util/workqueue"
)

const (
	namespace = "bench"
	// The kubelet's defaults. Like the kubelet, kwok adds up to 4% to each interval.
	leaseDuration   = 40 * time.Second
	renewalInterval = leaseDuration / 4
	// This also limits the number of requests in flight.
	requestTimeout = 30 * time.Second
	// The pace of the set-up.
	newNodesPerIntervalMax = 1000
	podCreators            = 8
)

type load struct {
	api typed.CoreV1Interface
	// What our watches have seen.
	leases, renewals, podsStarted, podsRemoved atomic.Int64

	mutex       sync.Mutex
	lastRenewal map[string]time.Time
	longestGap  map[string]time.Duration
}

type kind int

const (
	write kind = iota
	read
)

type request struct {
	kind    kind
	due     time.Time
	latency time.Duration
	failed  bool
}

// populate returns once all nodes have a lease and all pods are running. Its watches last as long as the context.
func populate(ctx context.Context, client *kubernetes.Clientset) *load {
	l := &load{api: client.CoreV1(), lastRenewal: map[string]time.Time{}, longestGap: map[string]time.Duration{}}
	l.watch(ctx, client)
	create := meta.CreateOptions{}
	must(l.api.Namespaces().Create(ctx, &core.Namespace{ObjectMeta: named(namespace)}, create))
	must(l.api.ServiceAccounts(namespace).Create(ctx, &core.ServiceAccount{ObjectMeta: named("default")}, create))

	log.Printf("creating %d nodes", *nodes)
	var start time.Time
	// Nodes that join over a whole number of intervals will renew their leases at an even rate.
	intervals := time.Duration(1 + (*nodes-1)/newNodesPerIntervalMax)
	for n := range *nodes {
		time.Sleep(time.Until(start.Add(intervals * renewalInterval * time.Duration(n) / time.Duration(*nodes))))
		go func() { must(l.api.Nodes().Create(ctx, &core.Node{ObjectMeta: named(nodeName(n))}, create)) }()
		if n == 0 {
			awaitCount("kwok's first lease", &l.leases, 1)
			start = time.Now()
		}
	}
	awaitCount("the nodes' leases", &l.leases, *nodes)

	log.Printf("creating %d pods", *pods)
	workqueue.ParallelizeUntil(ctx, podCreators, *pods, func(n int) { check(l.createPod(ctx, n)) })
	awaitCount("running pods", &l.podsStarted, *pods)
	return l
}

func (l *load) watch(ctx context.Context, client *kubernetes.Clientset) {
	factory := informers.NewSharedInformerFactory(client, 0)
	must(factory.Coordination().V1().Leases().Informer().AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc: func(lease any) { l.sawLease(lease.(*coordination.Lease), &l.leases) },
		UpdateFunc: func(before, after any) {
			lease := after.(*coordination.Lease)
			if !lease.Spec.RenewTime.Equal(before.(*coordination.Lease).Spec.RenewTime) {
				l.sawLease(lease, &l.renewals)
			}
		},
	}))
	sawPod := func(before, after any) {
		if isRunning(after) && !isRunning(before) {
			l.podsStarted.Add(1)
		}
	}
	must(factory.Core().V1().Pods().Informer().AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc:    func(pod any) { sawPod(nil, pod) },
		UpdateFunc: sawPod,
		DeleteFunc: func(any) { l.podsRemoved.Add(1) },
	}))
	factory.Start(ctx.Done())
}

// sawLease goes by the time of arrival instead of the time in the lease, as Kubernetes' node controller does.
func (l *load) sawLease(lease *coordination.Lease, counter *atomic.Int64) {
	if lease.Namespace != core.NamespaceNodeLease {
		return
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if last, ok := l.lastRenewal[lease.Name]; ok {
		l.longestGap[lease.Name] = max(l.longestGap[lease.Name], time.Since(last))
	}
	l.lastRenewal[lease.Name] = time.Now()
	counter.Add(1)
}

// takeGaps returns each node's longest time without a renewal since the last call, including a gap that is still open.
func (l *load) takeGaps() (gaps []time.Duration) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for node, last := range l.lastRenewal {
		gaps = append(gaps, max(l.longestGap[node], time.Since(last)))
	}
	clear(l.longestGap)
	return gaps
}

// startChurn sends requests on a fixed schedule, whether or not earlier requests have been answered, and measures each
// from the time when it was due. The returned function waits for the last responses.
func (l *load) startChurn() (stop func() []*request) {
	steps := []struct {
		kind kind
		send func(context.Context, int) error
	}{
		{write, func(ctx context.Context, n int) error { return l.createPod(ctx, *pods+n) }},
		{read, l.getNode},
		{write, l.deletePod},
		{read, l.listPodsOfNode},
	}
	var requests []*request
	var stopped atomic.Bool
	var running sync.WaitGroup
	running.Go(func() {
		start, interval := time.Now(), time.Second/time.Duration(*churn*len(steps))
		for n := 0; !stopped.Load(); n++ {
			step := steps[n%len(steps)]
			r := &request{kind: step.kind, due: start.Add(time.Duration(n) * interval)}
			requests = append(requests, r)
			time.Sleep(time.Until(r.due))
			running.Go(func() {
				ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
				defer cancel()
				err := step.send(ctx, n/len(steps))
				r.latency, r.failed = time.Since(r.due), err != nil
				if r.failed {
					log.Printf("a request failed after %.1f s: %v", r.latency.Seconds(), err)
				}
			})
		}
	})
	return func() []*request {
		stopped.Store(true)
		running.Wait()
		return requests
	}
}

// createPod binds the pod to a node itself, because there is no scheduler.
func (l *load) createPod(ctx context.Context, n int) error {
	// Real pods have far more settings, for which this argument stands in.
	container := core.Container{Name: "app", Image: "example.com/app:1", Args: []string{strings.Repeat("x", 2048)}}
	spec := core.PodSpec{NodeName: nodeName(n), Containers: []core.Container{container}}
	pod := &core.Pod{ObjectMeta: named(podName(n)), Spec: spec}
	return errorOf(l.api.Pods(namespace).Create(ctx, pod, meta.CreateOptions{}))
}

// deletePod starts a graceful deletion, which kwok completes.
func (l *load) deletePod(ctx context.Context, n int) error {
	err := l.api.Pods(namespace).Delete(ctx, podName(n), meta.DeleteOptions{})
	if errors.IsNotFound(err) {
		return nil // Its creation failed, which has already been counted.
	}
	return err
}

func (l *load) getNode(ctx context.Context, n int) error {
	return errorOf(l.api.Nodes().Get(ctx, nodeName(n), meta.GetOptions{}))
}

func (l *load) listPodsOfNode(ctx context.Context, n int) error {
	return errorOf(l.api.Pods("").List(ctx, meta.ListOptions{FieldSelector: "spec.nodeName=" + nodeName(n)}))
}

func awaitCount(what string, counter *atomic.Int64, wanted int) {
	eventually(what, func(context.Context) error {
		if count := counter.Load(); count < int64(wanted) {
			return fmt.Errorf("there are %d of %d", count, wanted)
		}
		return nil
	})
}

func isRunning(pod any) bool            { return pod != nil && pod.(*core.Pod).Status.Phase == core.PodRunning }
func named(name string) meta.ObjectMeta { return meta.ObjectMeta{Name: name} }
func nodeName(n int) string             { return fmt.Sprint("node-", n%*nodes) }
func podName(n int) string              { return fmt.Sprint("pod-", n) }
