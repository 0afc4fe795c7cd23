// Flags evaluates feature flags from a local copy of the keys under flags/.
package main

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"recipes/coordination"
)

const prefix = "flags/"

var validPercentage = regexp.MustCompile(`^(100|[0-9]{1,2})$`)

// flags holds the percentage of users for whom each flag is on.
type flags struct {
	mu          sync.RWMutex
	percentages map[string]int
}

func (f *flags) update(keys map[string]coordination.Entry) {
	percentages := map[string]int{}
	for key, entry := range keys {
		if validPercentage.MatchString(entry.Value) {
			percentages[strings.TrimPrefix(key, prefix)], _ = strconv.Atoi(entry.Value)
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.percentages = percentages
}

// enabled answers from memory. A flag that is missing or invalid is off.
func (f *flags) enabled(flag, user string) bool {
	// The hash gives a user the same bucket in every process and every language.
	digest := sha256.Sum256([]byte(flag + "/" + user))
	bucket := int(binary.BigEndian.Uint32(digest[:]) % 100)
	f.mu.RLock()
	defer f.mu.RUnlock()
	return bucket < f.percentages[flag]
}

// serve stands in for your request handlers, and prints their decisions when they change.
func serve(ctx context.Context, f *flags) error {
	var last string
	for {
		line := "new-checkout:"
		for _, user := range []string{"alice", "bob", "carol"} {
			state := "off"
			if f.enabled("new-checkout", user) {
				state = "on"
			}
			line += " " + user + "=" + state
		}
		if line != last {
			last = line
			fmt.Println(line)
		}
		if err := coordination.Sleep(ctx, 100*time.Millisecond); err != nil {
			return err
		}
	}
}

func main() {
	coordination.Run(func(ctx context.Context, client *clientv3.Client) error {
		var f flags
		// The service starts at once, even if the cluster is unreachable.
		go coordination.Follow(ctx, client, prefix, f.update)
		return serve(ctx, &f)
	})
}
