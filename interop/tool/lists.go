package main

import (
	"context"
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The keys of a large list: 50 MB.
const (
	listKeys       = 10000
	listValueBytes = 5000
)

func listKey(n int64) string { return fmt.Sprintf("list/%05d", n%listKeys) }

func listValue(n int64) string {
	return strings.Repeat(fmt.Sprintf("%05d", n%listKeys), listValueBytes/5)
}

// lists writes the keys of a large list. Then clients read it at the same time, each on its own connection, and compare
// each pair.
func lists(args []string) error {
	c := newCommon("lists")
	clients := c.flags.Int("clients", 0, "how many clients read the list")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	b := &bencher{}
	for range max(*clients, 1) {
		client, err := c.client()
		if err != nil {
			return err
		}
		defer client.Close()
		b.clients = append(b.clients, client)
	}
	// The order of the revisions is not that of the keys.
	write := scenario{clients: 64, one: func(_ *bencher, ctx context.Context, c *clientv3.Client, n int64) error {
		_, err := c.Put(ctx, listKey(n*7919), listValue(n*7919))
		return err
	}}
	if err := b.run(write, listKeys, 0, nil); err != nil {
		return err
	}
	return b.run(scenario{clients: *clients, one: compareList}, int64(*clients), 0, nil)
}

func compareList(_ *bencher, ctx context.Context, c *clientv3.Client, _ int64) error {
	list, err := c.Get(ctx, "list/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	for n := range int64(listKeys) {
		if len(list.Kvs) != listKeys || string(list.Kvs[n].Key) != listKey(n) || string(list.Kvs[n].Value) != listValue(n) {
			return fmt.Errorf("pair %d of a list of %d is wrong", n, len(list.Kvs))
		}
	}
	return nil
}
