// Prints the results as Markdown, and decides whether they are valid.

package main

import (
	"fmt"
	"log"
	"runtime"
	"slices"
	"strings"
	"time"
)

const (
	// A node has missed a renewal if it is late by more than half an interval.
	missedAfter = renewalInterval * 3 / 2
	mebibyte    = 1 << 20
)

// The result of one store.
type result struct {
	name         string
	phases       []period
	requests     []*request
	gaps         []time.Duration
	serverErrors float64
	fileBytes    int64
}

type figure func(result, period) string

var rows = []struct {
	name   string
	figure figure
}{
	{"length, s", func(_ result, p period) string { return fmt.Sprintf("%.0f", p.seconds()) }},
	{"store: CPU time, s", total(storeCPU, 1)},
	{"store: peak anonymous / resident memory, MiB", memory},
	{"store: written to disk, MiB", total(storeWritten, mebibyte)},
	{"store: read from disk, MiB", total(storeRead, mebibyte)},
	{"API writes: p50 / p99 / max, ms", latencies(write)},
	{"API reads: p50 / p99 / max, ms", latencies(read)},
	{"API requests that failed", failures},
	{"lease renewals per second", rates("%.1f", renewals)},
	{"pods started / removed per second", rates("%.1f", podsStarted, podsRemoved)},
	{"cores: store / API server / kwok / driver", rates("%.2f", storeCPU, apiServerCPU, kwokCPU, driverCPU)},
	{"machine: cores busy / stolen", rates("%.2f", machineCPU, stolenCPU)},
	{"machine: written to disk, MiB", total(machineWritten, mebibyte)},
}

func printTables(results []result) {
	fmt.Printf("%d nodes and %d pods, of which %d are replaced per second, on %d cores\n",
		*nodes, *pods, *churn, runtime.NumCPU())
	header := []string{"figure", "store"}
	for _, phase := range phases {
		header = append(header, phase.name)
	}
	printHeader(append(header, "whole run")...)
	for _, row := range rows {
		for _, r := range results {
			fmt.Printf("| %s | %s |", row.name, r.name)
			for _, p := range r.phases {
				fmt.Printf(" %s |", row.figure(r, p))
			}
			fmt.Printf(" %s |\n", row.figure(r, r.wholeRun()))
		}
	}

	printHeader("store", "nodes that missed a renewal", "nodes whose lease expired", "longest gap, s",
		"429 and 5xx to any client", "data file, MiB")
	for _, r := range results {
		fmt.Printf("| %s | %d | %d | %.1f | %.0f | %.1f |\n", r.name, r.gapsOver(missedAfter), r.gapsOver(leaseDuration),
			slices.Max(r.gaps).Seconds(), r.serverErrors, float64(r.fileBytes)/mebibyte)
	}
}

func printHeader(cells ...string) {
	fmt.Printf("\n| %s |\n|%s\n", strings.Join(cells, " | "), strings.Repeat("---|", len(cells)))
}

// checkLoad exits unless the work was really done, because an idle store would look cheap.
func (r result) checkLoad() {
	for n, p := range r.phases {
		share := 0.5
		if n == 0 {
			share = 0.9
		}
		require := func(what string, rate, planned float64) {
			if rate < share*planned {
				log.Fatalf("THESE RESULTS ARE INVALID: in the phase %q, %s had %.1f %s per second instead of %.1f. "+
					"If the machine was saturated, lower --nodes or --churn.", phases[n].name, r.name, rate, what, planned)
			}
		}
		require("renewals", p.rate(renewals), float64(*nodes)/renewalInterval.Seconds())
		require("pod starts", p.rate(podsStarted), float64(*churn))
		require("pod removals", p.rate(podsRemoved), float64(*churn))
		sent := r.dueIn(p)
		require("successful requests", float64(len(sent)-failed(sent))/p.seconds(), float64(len(sent))/p.seconds())
	}
}

func (r result) wholeRun() period {
	whole := r.phases[0]
	for _, p := range r.phases {
		whole.end, whole.after = p.end, p.after
		whole.anonymousBytesMax = max(whole.anonymousBytesMax, p.anonymousBytesMax)
		whole.residentBytesMax = max(whole.residentBytesMax, p.residentBytesMax)
	}
	return whole
}

func (r result) dueIn(p period) []*request {
	return filter(r.requests, func(q *request) bool { return !q.due.Before(p.start) && q.due.Before(p.end) })
}

func (r result) gapsOver(limit time.Duration) int {
	return len(filter(r.gaps, func(gap time.Duration) bool { return gap > limit }))
}

func total(c counter, unit float64) figure {
	return func(_ result, p period) string { return fmt.Sprintf("%.1f", p.total(c)/unit) }
}

func rates(format string, counters ...counter) figure {
	return func(_ result, p period) string {
		var parts []string
		for _, c := range counters {
			parts = append(parts, fmt.Sprintf(format, p.rate(c)))
		}
		return strings.Join(parts, " / ")
	}
}

func memory(_ result, p period) string {
	return fmt.Sprintf("%.0f / %.0f", p.anonymousBytesMax/mebibyte, p.residentBytesMax/mebibyte)
}

// latencies includes failed requests, so that a store gains nothing by timing out.
func latencies(kind kind) figure {
	return func(r result, p period) string {
		var ms []float64
		for _, q := range r.dueIn(p) {
			if q.kind == kind {
				ms = append(ms, q.latency.Seconds()*1000)
			}
		}
		slices.Sort(ms)
		return fmt.Sprintf("%.1f / %.0f / %.0f", ms[len(ms)/2], ms[len(ms)*99/100], ms[len(ms)-1])
	}
}

func failures(r result, p period) string {
	sent := r.dueIn(p)
	return fmt.Sprintf("%d of %d", failed(sent), len(sent))
}

func failed(requests []*request) int {
	return len(filter(requests, func(q *request) bool { return q.failed }))
}

func filter[T any](values []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(values), func(value T) bool { return !keep(value) })
}
