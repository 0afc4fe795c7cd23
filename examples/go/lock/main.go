// Lock runs a job under a lock, and protects the job's writes with a fencing token.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"recipes/coordination"
)

// write stands in for your storage, which must refuse a token below the highest it has
// seen. The comparison and the write have to be one atomic step. It reports whether it wrote.
func write(ctx context.Context, client *clientv3.Client, claim *coordination.Claim, data string) (bool, error) {
	if err := claim.Check(); err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, coordination.Timeout)
	defer cancel()
	token := fmt.Sprintf("%020d", claim.Token) // Values are compared as bytes, so pad the number.
	response, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.Value("report/token"), ">", token)).
		Else(clientv3.OpPut("report/token", token), clientv3.OpPut("report/data", data)).
		Commit()
	return err == nil && !response.Succeeded, err
}

func job(ctx context.Context, client *clientv3.Client, claim *coordination.Claim, steps int) error {
	for step := 1; step <= steps; step++ {
		// Do the real work here.
		if err := coordination.Sleep(ctx, time.Second); err != nil {
			return err
		}
		// The write is idempotent, so we can retry it after a timeout.
		var written bool
		err := coordination.Retry(ctx, func() (err error) {
			written, err = write(ctx, client, claim, fmt.Sprint("step ", step))
			return err
		})
		if err != nil {
			return err
		}
		if !written {
			fmt.Printf("write refused: token %d is stale\n", claim.Token)
			return errors.New("a newer holder has written")
		}
		fmt.Println("wrote step", step)
	}
	return nil
}

func main() {
	steps, err := strconv.Atoi(os.Args[len(os.Args)-1])
	if len(os.Args) != 2 || err != nil || steps < 0 {
		fmt.Fprintln(os.Stderr, "usage: lock STEPS")
		os.Exit(1)
	}
	coordination.Run(func(ctx context.Context, client *clientv3.Client) error {
		onWait := func(string) { fmt.Println("waiting for the lock") }
		work := func(ctx context.Context, claim *coordination.Claim) error {
			fmt.Println("acquired the lock with token", claim.Token)
			if err := job(ctx, client, claim, steps); err != nil {
				fmt.Println("job interrupted")
				return err
			}
			fmt.Println("job done")
			return nil
		}
		// If the lock is lost, wait for it again and restart the job.
		return coordination.Retry(ctx, func() error {
			return coordination.WithLock(ctx, client, "locks/report", "", onWait, work)
		})
	})
}
