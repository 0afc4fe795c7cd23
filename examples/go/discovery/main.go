// Discovery registers an instance of a service, or follows the list of its instances.
package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"recipes/coordination"
)

const service = "services/web"

func register(ctx context.Context, client *clientv3.Client, address string) error {
	stayRegistered := func(ctx context.Context, _ *coordination.Claim) error {
		fmt.Println("registered", address)
		<-ctx.Done()
		fmt.Println("registration ended")
		return context.Cause(ctx)
	}
	// If the lease is lost, register again with a new one.
	return coordination.Retry(ctx, func() error {
		return coordination.WithKey(ctx, client, service, address, stayRegistered)
	})
}

func watch(ctx context.Context, client *clientv3.Client) error {
	var last string
	return coordination.Follow(ctx, client, service+"/", func(keys map[string]coordination.Entry) {
		var addresses []string
		for _, entry := range keys {
			addresses = append(addresses, entry.Value)
		}
		// After a crash and a restart, an address has two keys until the old lease expires.
		slices.Sort(addresses)
		list := cmp.Or(strings.Join(slices.Compact(addresses), " "), "none")
		if list != last {
			last = list // Update your load balancer or connection pool here.
			fmt.Println("instances:", list)
		}
	})
}

func main() {
	switch args := os.Args[1:]; {
	case len(args) == 2 && args[0] == "register":
		coordination.Run(func(ctx context.Context, client *clientv3.Client) error {
			return register(ctx, client, args[1])
		})
	case len(args) == 1 && args[0] == "watch":
		coordination.Run(watch)
	default:
		fmt.Fprintln(os.Stderr, "usage: discovery register ADDRESS | discovery watch")
		os.Exit(1)
	}
}
