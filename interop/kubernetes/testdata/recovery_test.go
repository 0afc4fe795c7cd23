// `cargo xtask suites kubernetes-storage` copies this file into the package etcd3, whose test functions it uses.

package etcd3

import (
	"context"
	"testing"
	"time"

	"go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3/testserver"
)

func TestRecoveryEndsWatchesAndRaisesVersions(t *testing.T) {
	client, save := testserver.RunRecoverable(t)
	ctx, store, _ := testSetup(t, func(options *setupOptions) {
		options.client = func(testing.TB) *kubernetes.Client { return client }
	})
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	check := func(err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	create := func(name string) uint64 {
		pod, stored := &example.Pod{}, &example.Pod{}
		pod.Name = name
		check(store.Create(ctx, "/pods/shop/"+name, pod, stored, 0))
		version, err := store.Versioner().ObjectResourceVersion(stored)
		check(err)
		return version
	}
	listAndWatch := func() <-chan watch.Event {
		list, options := &example.PodList{}, storage.ListOptions{Predicate: storage.Everything, Recursive: true}
		check(store.GetList(ctx, "/pods/", options, list))
		if len(list.Items) != 1 || list.Items[0].Name != "saved" {
			t.Fatalf("the list has %v", list.Items)
		}
		options.ResourceVersion = list.ResourceVersion
		watcher, err := store.Watch(ctx, "/pods/", options)
		check(err)
		return watcher.ResultChan()
	}
	expect := func(events <-chan watch.Event, kind watch.EventType) watch.Event {
		event := <-events
		if t.Helper(); event.Type != kind {
			t.Fatalf("%v instead of %s", event, kind)
		}
		return event
	}

	create("saved")
	goBack, events := save(), listAndWatch()
	lost := create("lost")
	expect(events, watch.Added)

	goBack()
	if err := errors.FromObject(expect(events, watch.Error).Object); !errors.IsResourceExpired(err) {
		t.Fatalf("the watch ended with %v", err)
	}
	events = listAndWatch()
	if version := create("new"); version <= lost {
		t.Fatalf("version %d follows %d", version, lost)
	}
	expect(events, watch.Added)
}
