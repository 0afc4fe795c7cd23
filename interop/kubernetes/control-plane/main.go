// Command control-plane runs an API server with simulated nodes and pods on etcd and then on Mainstay, disturbs both
// stores in the same way, and prints what it measured. `cargo xtask bench --control-plane` starts it, and
// docs/contributing/benchmarks.md defines the figures.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"
)

var (
	peers       = flag.String("peers", "", "the directory into which xtask builds Kubernetes and kwok")
	kwokSources = flag.String("kwok-sources", "", "the directory of kwok's Go module")
	etcd        = flag.String("etcd", "", "the first store")
	mainstay    = flag.String("mainstay", "", "the second store")
	nodes       = flag.Int("nodes", 0, "the number of nodes")
	pods        = flag.Int("pods", 0, "the number of pods")
	churn       = flag.Int("churn", 0, "the number of pods to replace per second")
	phaseLength = flag.Duration("phase", 0, "the length of a phase, unless its action takes longer")
)

// The first phase must be undisturbed, because it shows whether the machine can drive the load.
var phases = []struct {
	name   string
	action func(*store)
}{
	{"steady", func(*store) {}},
	{"leader killed", (*store).killAndRestartLeader},
	{"defragmentation", (*store).defragment},
	{"backup", (*store).backUp},
}

// How long we wait for any one step, such as starting all pods.
const patience = 5 * time.Minute

func main() {
	flag.Parse()
	results := []result{measure("etcd", *etcd), measure("Mainstay", *mainstay)}
	printTables(results)
	for _, result := range results {
		result.checkLoad()
	}
}

// measure works in a new folder of the current directory, which it leaves for the caller to remove.
func measure(name, binary string) result {
	log.Printf("%s: starting", name)
	check(os.Mkdir(name, 0o700))
	check(os.Chdir(name))
	defer os.Chdir("..")
	writeCredentials()
	store := startStore(binary)
	defer store.stop()
	apiServer, client := startAPIServer(store)
	defer apiServer.kill()
	kwok := startKwok()
	defer kwok.kill()

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	load := populate(ctx, client)
	meter := meter{store, apiServer, kwok, load}
	stopChurn := load.startChurn()
	// The cost of the set-up, such as its garbage, shouldn't fall into the first phase.
	time.Sleep(renewalInterval)

	result := result{name: name}
	errorsBefore := serverErrors(client)
	load.takeGaps()
	for _, phase := range phases {
		log.Printf("%s: %s", name, phase.name)
		result.phases = append(result.phases, meter.during(func() { phase.action(store) }))
	}
	result.gaps = load.takeGaps()
	result.requests = stopChurn()
	result.serverErrors = serverErrors(client) - errorsBefore
	result.fileBytes = store.status(0).DbSize
	return result
}

// eventually repeats an attempt until it succeeds.
func eventually(what string, attempt func(context.Context) error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	for err := attempt(ctx); err != nil; err = attempt(ctx) {
		if ctx.Err() != nil {
			check(fmt.Errorf("gave up waiting for %s: %w", what, err))
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// check exits on an error, and shows how the log of each process ends.
func check(err error) {
	if err == nil {
		return
	}
	paths, _ := filepath.Glob("*.log")
	for _, path := range paths {
		text, _ := os.ReadFile(path)
		lines := strings.Split(string(text), "\n")
		log.Printf("%s ends with:\n%s", path, strings.Join(lines[max(0, len(lines)-10):], "\n"))
	}
	log.Fatal(err)
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func errorOf[T any](_ T, err error) error {
	return err
}
