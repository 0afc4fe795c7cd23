// Package coordination has the building blocks for the recipes: a client, a watched
// prefix, a leased key and a lock.
package coordination

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const (
	ttl        = 10 * time.Second       // The cluster deletes a lease that has not been renewed for this long.
	trust      = ttl - 2*time.Second    // We stop relying on it earlier, which leaves our work time to stop.
	renewPause = 2 * time.Second        // The pause between renewals.
	retryPause = 500 * time.Millisecond // The pause after a failure.

	// Timeout is the time limit for one request.
	Timeout = 2 * time.Second
)

var errNotRenewed = errors.New("the lease was not renewed in time")

// connect returns a client for the members in ETCD_ENDPOINTS.
func connect() (*clientv3.Client, error) {
	reconnect := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: 5 * time.Second}
	reconnect.Backoff.MaxDelay = time.Second
	config := clientv3.Config{
		Endpoints: strings.Split(cmp.Or(os.Getenv("ETCD_ENDPOINTS"), "localhost:2379"), ","),
		// Pings reveal a connection that has died silently.
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 5 * time.Second,
		DialOptions:          []grpc.DialOption{grpc.WithConnectParams(reconnect)},
		Logger:               zap.NewNop(),
	}
	if ca := os.Getenv("ETCD_CACERT"); ca != "" {
		files := transport.TLSInfo{TrustedCAFile: ca, CertFile: os.Getenv("ETCD_CERT"), KeyFile: os.Getenv("ETCD_KEY")}
		var err error
		if config.TLS, err = files.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return clientv3.New(config)
}

// Run calls main with a client. Ctrl-C and SIGTERM cancel the context, and wait for
// main to clean up.
func Run(main func(context.Context, *clientv3.Client) error) {
	log.SetFlags(0)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	client, err := connect()
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if err := main(ctx, client); err != nil && ctx.Err() == nil {
		log.Fatal(err)
	}
}

// Sleep pauses for the duration. It returns an error if the context has ended.
func Sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return context.Cause(ctx)
}

// Retry calls attempt until it succeeds or the context ends.
func Retry(ctx context.Context, attempt func() error) error {
	for {
		err := attempt()
		if err == nil {
			return nil
		}
		if ctx.Err() == nil {
			log.Printf("retrying: %v", err)
		}
		if err := Sleep(ctx, retryPause); err != nil {
			return err
		}
	}
}

// Entry is the current state of a key.
type Entry struct {
	Value          string
	CreateRevision int64
}

// Follow calls onChange with all keys under the prefix, now and after every change,
// until the context ends. onChange must not keep the map.
//
// The client resumes the watch after a lost connection. If the watch fails, for example
// because its revision was compacted, we read the keys again.
func Follow(ctx context.Context, client *clientv3.Client, prefix string, onChange func(map[string]Entry)) error {
	return Retry(ctx, func() error {
		readCtx, cancelRead := context.WithTimeout(ctx, Timeout)
		defer cancelRead()
		snapshot, err := client.Get(readCtx, prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		keys := map[string]Entry{}
		for _, kv := range snapshot.Kvs {
			keys[string(kv.Key)] = Entry{string(kv.Value), kv.CreateRevision}
		}
		onChange(keys)

		// With WithRequireLeader, a member that is cut off from its cluster ends the watch.
		watchCtx, cancelWatch := context.WithCancel(clientv3.WithRequireLeader(ctx))
		defer cancelWatch()
		// Start right after the snapshot, so that no change can slip through.
		start := clientv3.WithRev(snapshot.Header.Revision + 1)
		for response := range client.Watch(watchCtx, prefix, clientv3.WithPrefix(), start) {
			if err := response.Err(); err != nil {
				return err
			}
			for _, event := range response.Events {
				if kv := event.Kv; event.Type == clientv3.EventTypeDelete {
					delete(keys, string(kv.Key))
				} else {
					keys[string(kv.Key)] = Entry{string(kv.Value), kv.CreateRevision}
				}
			}
			onChange(keys)
		}
		return errors.New("the watch ended")
	})
}

// Claim is a key that exists for as long as we renew its lease.
type Claim struct {
	Key      string
	Token    int64 // The revision that created the key, which serves as a fencing token.
	deadline atomic.Pointer[time.Time]
}

// Check fails if the lease may have expired. Call it before each piece of work.
func (c *Claim) Check() error {
	if time.Until(*c.deadline.Load()) <= 0 {
		return errNotRenewed
	}
	return nil
}

// Work runs while we own a key. It must return promptly when its context ends.
type Work func(context.Context, *Claim) error

// WithKey creates the key NAME/LEASE_ID, runs the work, and deletes the key again.
// If the lease is lost first, the work's context is cancelled.
func WithKey(ctx context.Context, client *clientv3.Client, name, value string, work Work) error {
	deadline := time.Now().Add(trust)
	setupCtx, cancelSetup := context.WithTimeout(ctx, 2*Timeout)
	defer cancelSetup()
	lease, err := client.Grant(setupCtx, int64(ttl.Seconds()))
	if err != nil {
		return err
	}
	defer func() {
		// Revoking the lease deletes the key. If that fails, the lease will soon expire.
		ctx, cancel := context.WithTimeout(context.Background(), Timeout)
		defer cancel()
		_, _ = client.Revoke(ctx, lease.ID)
	}()
	key := fmt.Sprintf("%s/%x", name, lease.ID)
	put, err := client.Put(setupCtx, key, value, clientv3.WithLease(lease.ID))
	if err != nil {
		return err
	}
	claim := &Claim{Key: key, Token: put.Header.Revision}
	claim.deadline.Store(&deadline)

	workCtx, lose := context.WithCancelCause(ctx)
	defer lose(nil)
	go func() { lose(renew(workCtx, client, lease.ID, claim)) }()
	return work(workCtx, claim)
}

// renew keeps the lease alive, and returns as soon as we can no longer rely on it.
func renew(ctx context.Context, client *clientv3.Client, lease clientv3.LeaseID, claim *Claim) error {
	for {
		trusted, cancel := context.WithDeadlineCause(ctx, *claim.deadline.Load(), errNotRenewed)
		var sent time.Time
		var gone bool
		_ = Sleep(trusted, renewPause) // If the context has ended, Retry reports that.
		err := Retry(trusted, func() error {
			ctx, cancel := context.WithTimeout(trusted, Timeout)
			defer cancel()
			sent = time.Now() // Count from the moment of sending, because the reply may be delayed.
			_, err := client.KeepAliveOnce(ctx, lease)
			if gone = errors.Is(err, rpctypes.ErrLeaseNotFound); gone {
				return nil
			}
			return err
		})
		cancel()
		if err != nil {
			return err
		}
		if gone {
			return errors.New("the lease has expired or was revoked")
		}
		deadline := sent.Add(trust)
		claim.deadline.Store(&deadline)
	}
}

// WithLock waits for the lock, runs the work, and releases the lock.
//
// While we wait, onWait receives the value of each holder. If the lock is lost, the
// work's context is cancelled. As in etcdctl, the oldest key holds the lock.
func WithLock(ctx context.Context, client *clientv3.Client, name, value string, onWait func(string), work Work) error {
	return WithKey(ctx, client, name, value, func(ctx context.Context, claim *Claim) error {
		ctx, lose := context.WithCancelCause(ctx)
		defer lose(nil)
		ourTurn := make(chan struct{})
		startWork := sync.OnceFunc(func() { close(ourTurn) })
		var lastHolder Entry

		// The watch continues during the work, so we notice if our key is deleted.
		go Follow(ctx, client, name+"/", func(keys map[string]Entry) {
			holder := keys[claim.Key]
			if holder.CreateRevision != claim.Token {
				lose(errors.New("our key was deleted"))
				return
			}
			for _, entry := range keys {
				if entry.CreateRevision < holder.CreateRevision {
					holder = entry
				}
			}
			if holder.CreateRevision == claim.Token {
				startWork()
			} else if holder != lastHolder {
				lastHolder = holder
				onWait(holder.Value)
			}
		})

		select {
		case <-ourTurn:
		case <-ctx.Done():
		}
		if err := cmp.Or(context.Cause(ctx), claim.Check()); err != nil {
			return err
		}
		return work(ctx, claim)
	})
}
