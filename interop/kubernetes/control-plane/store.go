// The three members, and what we do to them. Nothing here knows which of the two stores it is running.

package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"
	"k8s.io/client-go/util/cert"
)

const members = 3

type store struct {
	processes [members]*process
	urls      [members]string
}

func startStore(binary string) *store {
	s := &store{}
	peerURLs := [members]string{url(freePort()), url(freePort()), url(freePort())}
	for n, peer := range peerURLs {
		name := fmt.Sprint("m", n)
		s.urls[n] = url(freePort())
		s.processes[n] = startProcess(name, binary, "--name="+name, "--data-dir="+name,
			"--listen-client-urls="+s.urls[n], "--advertise-client-urls="+s.urls[n],
			// Otherwise etcd would serve gRPC through Go's HTTP server, which it advises against.
			"--listen-client-http-urls="+url(freePort()),
			"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer,
			fmt.Sprintf("--initial-cluster=m0=%s,m1=%s,m2=%s", peerURLs[0], peerURLs[1], peerURLs[2]),
			"--cert-file="+certFile, "--key-file="+keyFile, "--peer-auto-tls",
			"--watch-progress-notify-interval=5s", "--quota-backend-bytes=8589934592", "--log-level=error")
	}
	for n := range members {
		s.awaitRead(n)
	}
	return s
}

func (s *store) stop() {
	for _, process := range s.processes {
		process.kill()
	}
}

func (s *store) killAndRestartLeader() {
	leader := s.leader()
	s.processes[leader].kill()
	time.Sleep(*phaseLength / 4)
	// Even with short phases, the others must have elected a leader before the old leader returns.
	s.awaitRead((leader + 1) % members)
	s.processes[leader].start()
	s.awaitRead(leader)
}

// defragment does what a careful operator would: one member at a time, with pauses, and the leader last.
func (s *store) defragment() {
	leader := s.leader()
	for step := range members {
		n := (leader + 1 + step) % members
		before, start := s.status(n).DbSize, time.Now()
		s.call(n, func(ctx context.Context, client *clientv3.Client) { must(client.Defragment(ctx, s.urls[n])) })
		took := time.Since(start).Seconds()
		log.Printf("defragmented m%d from %d to %d bytes in %.2f s", n, before, s.status(n).DbSize, took)
		time.Sleep(*phaseLength / 8)
	}
}

// backUp saves a follower's snapshot with the code behind `etcdctl snapshot save`.
func (s *store) backUp() {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	follower, start := (s.leader()+1)%members, time.Now()
	must(snapshot.SaveWithVersion(ctx, zap.NewNop(), s.config(follower), "backup.db"))
	log.Printf("saved a snapshot of m%d in %.2f s", follower, time.Since(start).Seconds())
}

func (s *store) leader() (leader int) {
	eventually("a leader", func(context.Context) error {
		for leader = range members {
			if status := s.status(leader); status.Leader == status.Header.MemberId {
				return nil
			}
		}
		return errors.New("no member leads")
	})
	return leader
}

// awaitRead waits until a member answers a linearizable read, for which it must have caught up with a leader.
func (s *store) awaitRead(n int) {
	s.call(n, func(_ context.Context, client *clientv3.Client) {
		eventually(s.processes[n].name, func(ctx context.Context) error {
			return errorOf(client.Get(ctx, "health"))
		})
	})
}

func (s *store) status(n int) (status *clientv3.StatusResponse) {
	s.call(n, func(ctx context.Context, client *clientv3.Client) { status = must(client.Status(ctx, s.urls[n])) })
	return status
}

func (s *store) call(n int, request func(context.Context, *clientv3.Client)) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	client := must(clientv3.New(s.config(n)))
	defer client.Close()
	request(ctx, client)
}

func (s *store) config(n int) clientv3.Config {
	trust := &tls.Config{RootCAs: must(cert.NewPool(certFile))}
	return clientv3.Config{Endpoints: []string{s.urls[n]}, TLS: trust, Logger: zap.NewNop()}
}

func (s *store) usage() (sum usage) {
	for _, process := range s.processes {
		sum = sum.plus(process.usage())
	}
	return sum
}
