// Config keeps a validated configuration in step with the keys under config/shop/.
package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"

	"recipes/coordination"
)

const prefix = "config/shop/"

var validWorkers = regexp.MustCompile(`^[1-9][0-9]?$`)

type config struct {
	greeting string
	workers  int
}

// parse builds a complete configuration, with defaults for the keys that are missing.
func parse(keys map[string]coordination.Entry) (config, error) {
	c := config{greeting: "hello", workers: 4}
	if entry, ok := keys[prefix+"greeting"]; ok {
		c.greeting = entry.Value
	}
	if entry, ok := keys[prefix+"workers"]; ok {
		if !validWorkers.MatchString(entry.Value) {
			return config{}, errors.New("workers must be a number from 1 to 99")
		}
		c.workers, _ = strconv.Atoi(entry.Value)
	}
	return c, nil
}

func main() {
	var current config
	onChange := func(keys map[string]coordination.Entry) {
		next, err := parse(keys)
		if err != nil {
			// A typing mistake must not stop the service, so keep the last good settings.
			fmt.Println("rejected:", err)
			return
		}
		if next != current {
			current = next // Apply the new settings to your service here.
			fmt.Printf("config: greeting=%s workers=%d\n", next.greeting, next.workers)
		}
	}
	coordination.Run(func(ctx context.Context, client *clientv3.Client) error {
		return coordination.Follow(ctx, client, prefix, onChange)
	})
}
