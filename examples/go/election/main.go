// Election stands for election, and works for as long as this process is the leader.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"recipes/coordination"
)

func onWait(leader string) {
	fmt.Println("following", leader)
}

// lead runs while we are the leader. The context ends when that is no longer certain.
func lead(ctx context.Context, claim *coordination.Claim) error {
	fmt.Println("elected with token", claim.Token)
	defer fmt.Println("stepped down")
	for {
		// The process may have been paused since the last round.
		if err := claim.Check(); err != nil {
			return err
		}
		fmt.Println("working") // Do the leader's work here.
		if err := coordination.Sleep(ctx, time.Second); err != nil {
			return err
		}
	}
}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: election NAME")
		os.Exit(1)
	}
	coordination.Run(func(ctx context.Context, client *clientv3.Client) error {
		// An election is a lock whose value names the holder. After a loss, we stand again.
		return coordination.Retry(ctx, func() error {
			return coordination.WithLock(ctx, client, "elections/scheduler", os.Args[1], onWait, lead)
		})
	})
}
