package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

// How often a watcher requests progress.
const progressInterval = time.Second

// A watcher watches all keys through one member, from the first revision on. When the stream breaks, it continues
// after the last revision that it received.
type watcher struct {
	checker     *checker
	member      int
	needsLeader bool
	// The last revision to wait for, or 0 to watch until the end.
	upto int64
	// The last revision that it received.
	received atomic.Int64
}

// A violation is an error that no member may cause.
type violation struct{ text string }

func (v violation) Error() string { return v.text }

func (o *watcher) run(ctx context.Context) {
	for ctx.Err() == nil {
		err := o.follow(ctx)
		if bad := (violation{}); errors.As(err, &bad) {
			o.checker.fail(fmt.Errorf("a watcher on member %d (%v): %w", o.member, o.needsLeader, err))
			return
		}
		select {
		case <-ctx.Done():
		case <-time.After(20 * time.Millisecond): // the member is unavailable
		}
	}
}

// follow opens a stream and processes its messages until it ends.
func (o *watcher) follow(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if o.needsLeader {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	stream, err := pb.NewWatchClient(o.checker.clients[o.member].ActiveConnection()).Watch(ctx, grpc.WaitForReady(true),
		grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		return err
	}
	o.received.CompareAndSwap(0, 1)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: o.received.Load() + 1,
		PrevKv: true, ProgressNotify: true}
	if o.received.Load() == 1 {
		create.StartRevision = 1
	}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	if err := stream.Send(request); err != nil {
		return err
	}
	askForProgress := func() {
		ask := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
		for stream.Send(ask) == nil {
			select {
			case <-ctx.Done():
				return
			case <-time.After(progressInterval):
			}
		}
	}
	for {
		answer, err := stream.Recv()
		if err != nil {
			return streamError(err)
		}
		// etcd holds events back until it has confirmed the watcher, and an earlier progress request can overtake them.
		if answer.Created {
			go askForProgress()
		}
		if err := o.take(answer); err != nil {
			return err
		}
		if o.upto != 0 && o.received.Load() >= o.upto {
			return nil
		}
	}
}

// streamError returns the error of a stream that has ended. A stream may break, but the server must not end it without
// an error.
func streamError(err error) error {
	if errors.Is(err, io.EOF) {
		return violation{"the server ended the stream without an error"}
	}
	return fmt.Errorf("%s: %w", status.Code(err), err)
}

func (o *watcher) take(answer *pb.WatchResponse) error {
	received := o.received.Load()
	switch {
	case answer.Canceled:
		return violation{fmt.Sprintf("canceled after %d: %v", received, answer)}
	case answer.Created:
		return nil
	case len(answer.Events) == 0 && answer.Header.Revision > received:
		return violation{fmt.Sprintf("progress to %d was sent after the events of %d", answer.Header.Revision, received)}
	}
	for from := 0; from < len(answer.Events); {
		revision, upto := answer.Events[from].Kv.ModRevision, from+1
		for upto < len(answer.Events) && answer.Events[upto].Kv.ModRevision == revision {
			upto++
		}
		if err := o.takeRevision(answer, revision, answer.Events[from:upto]); err != nil {
			return err
		}
		from = upto
	}
	return nil
}

// takeRevision processes the events of one revision.
func (o *watcher) takeRevision(answer *pb.WatchResponse, revision int64, events []*mvccpb.Event) error {
	if received := o.received.Load(); revision != received+1 {
		return violation{fmt.Sprintf("the events of %d came after those of %d: %v", revision, received, events)}
	}
	if answer.Header.Revision < revision {
		return violation{fmt.Sprintf("a header of %d has events of %d", answer.Header.Revision, revision)}
	}
	if err := o.checker.history.add(revision, events); err != nil {
		return violation{err.Error()}
	}
	o.received.Store(revision)
	o.checker.see(revision)
	return nil
}
