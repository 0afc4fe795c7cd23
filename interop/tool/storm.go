package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	stormConnections = 16
	// The keys that the lists read: 50 MB.
	stormKeys       = 10000
	stormValueBytes = 5000
)

// A stormKind is a request that many clients repeat without a pause.
type stormKind struct {
	clients int
	one     func(ctx context.Context, c *clientv3.Client, n int64) error
}

func stormKey(n int64) string { return fmt.Sprintf("storm/%05d", n%stormKeys) }

func stormValue(n int64) string {
	return strings.Repeat(fmt.Sprintf("%05d", n%stormKeys), stormValueBytes/5)
}

// stormTransactions returns 1,000 encoded transactions of 100 puts.
var stormTransactions = sync.OnceValue(func() (encoded [1000][]byte) {
	for n := range encoded {
		var txn pb.TxnRequest
		for i := range 100 {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "txn/%d/%d", n, i), Value: []byte(value256)}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		encoded[n], _ = proto.Marshal(&txn)
	}
	return encoded
})

var stormKinds = map[string]stormKind{
	"lists": {16, func(ctx context.Context, c *clientv3.Client, _ int64) error {
		list, err := c.Get(ctx, "storm/", clientv3.WithPrefix())
		if err != nil {
			return err
		}
		for n := range int64(stormKeys) {
			if len(list.Kvs) != stormKeys || string(list.Kvs[n].Key) != stormKey(n) || string(list.Kvs[n].Value) != stormValue(n) {
				return fmt.Errorf("pair %d of a list of %d is wrong", n, len(list.Kvs))
			}
		}
		return nil
	}},
	"puts": {10000, func(ctx context.Context, c *clientv3.Client, n int64) error {
		return putOne(nil, ctx, c, n)
	}},
	"transactions": {1000, func(ctx context.Context, c *clientv3.Client, n int64) error {
		// Unknown fields are copied without encoding, so the client is much faster than the member.
		var request, response emptypb.Empty
		request.ProtoReflect().SetUnknown(stormTransactions()[n%1000])
		return rpctypes.Error(c.ActiveConnection().Invoke(ctx, "/etcdserverpb.KV/Txn", &request, &response))
	}},
	"watches": {1000, func(ctx context.Context, c *clientv3.Client, _ int64) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		first := <-c.Watch(ctx, "storm/", clientv3.WithPrefix(), clientv3.WithRev(stormKeys-200))
		return first.Err()
	}},
	"leases": {5000, func(ctx context.Context, c *clientv3.Client, _ int64) error {
		_, err := c.Grant(ctx, 2)
		return err
	}},
}

// storm overloads a member with one kind of request, and prints how many were served and refused. It fails if a response is
// wrong, or if an error is not one of etcd's errors for overload. The kind "fill" writes the keys that the others read.
func storm(args []string) error {
	c := newCommon("storm")
	name := c.flags.String("kind", "fill", "fill, lists, puts, transactions, watches or leases")
	span := c.flags.Duration("for", 10*time.Second, "no client begins another request after this time")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	var sent, refused atomic.Int64
	end := time.Now().Add(*span)
	continues := func() bool { return time.Now().Before(end) }
	kind, known := stormKinds[*name]
	if *name == "fill" {
		continues = func() bool { return sent.Load() < stormKeys }
		kind = stormKind{64, func(ctx context.Context, c *clientv3.Client, n int64) error {
			_, err := c.Put(ctx, stormKey(n*7919), stormValue(n*7919))
			return err
		}}
	} else if !known {
		return fmt.Errorf("unknown kind %q", *name)
	}
	var connections [stormConnections]*clientv3.Client
	for i := range connections {
		client, err := c.client()
		if err != nil {
			return err
		}
		defer client.Close()
		connections[i] = client
	}
	var group sync.WaitGroup
	failed := make(chan error, kind.clients)
	for i := range kind.clients {
		group.Add(1)
		go func() {
			defer group.Done()
			for more := true; more; more = continues() {
				ctx, cancel := within(2 * time.Minute)
				err := kind.one(ctx, connections[i%stormConnections], sent.Add(1))
				cancel()
				if errors.Is(err, rpctypes.ErrTooManyRequests) || errors.Is(err, rpctypes.ErrTimeout) {
					refused.Add(1)
				} else if err != nil {
					failed <- err
					return
				}
			}
		}()
	}
	group.Wait()
	if len(failed) > 0 {
		return <-failed
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]int64{"served": sent.Load() - refused.Load(), "refused": refused.Load()})
}
