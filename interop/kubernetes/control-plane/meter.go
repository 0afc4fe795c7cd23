// Reads the counters at both ends of a phase, and samples the store's memory in between.

package main

import (
	"os"
	"regexp"
	"strconv"
	"time"

	"github.com/prometheus/procfs"
)

type meter struct {
	store           *store
	apiServer, kwok *process
	load            *load
}

type counter int

// CPU time is in seconds, and disk traffic in bytes.
const (
	storeCPU counter = iota
	apiServerCPU
	kwokCPU
	driverCPU
	machineCPU
	stolenCPU
	storeWritten
	storeRead
	machineWritten
	renewals
	podsStarted
	podsRemoved
	counters
)

// A period is a phase, or the whole run.
type period struct {
	start, end                          time.Time
	before, after                       [counters]float64
	anonymousBytesMax, residentBytesMax float64
}

func (p period) seconds() float64        { return p.end.Sub(p.start).Seconds() }
func (p period) total(c counter) float64 { return p.after[c] - p.before[c] }
func (p period) rate(c counter) float64  { return p.total(c) / p.seconds() }

// during measures a phase, early in which it runs the action.
func (m meter) during(action func()) period {
	p := period{start: time.Now(), before: m.read()}
	done := make(chan struct{})
	go func() {
		// Otherwise the action would hit requests that belong to the previous phase.
		time.Sleep(*phaseLength / 8)
		action()
		time.Sleep(time.Until(p.start.Add(*phaseLength)))
		close(done)
	}()
	for {
		select {
		case <-time.After(250 * time.Millisecond):
			used := m.store.usage()
			p.anonymousBytesMax = max(p.anonymousBytesMax, used.anonymousBytes)
			p.residentBytesMax = max(p.residentBytesMax, used.residentBytes)
		case <-done:
			p.end, p.after = time.Now(), m.read()
			return p
		}
	}
}

var kibibytesWritten = regexp.MustCompile(`pgpgout (\d+)`)

func (m meter) read() [counters]float64 {
	store := m.store.usage()
	cpu := must(must(procfs.NewDefaultFS()).Stat()).CPUTotal
	written := kibibytesWritten.FindSubmatch(must(os.ReadFile("/proc/vmstat")))[1]
	return [counters]float64{
		storeCPU:       store.cpuSeconds,
		apiServerCPU:   m.apiServer.usage().cpuSeconds,
		kwokCPU:        m.kwok.usage().cpuSeconds,
		driverCPU:      usageOf(os.Getpid()).cpuSeconds,
		machineCPU:     cpu.User + cpu.Nice + cpu.System + cpu.IRQ + cpu.SoftIRQ,
		stolenCPU:      cpu.Steal,
		storeWritten:   store.writtenBytes,
		storeRead:      store.readBytes,
		machineWritten: 1024 * must(strconv.ParseFloat(string(written), 64)),
		renewals:       float64(m.load.renewals.Load()),
		podsStarted:    float64(m.load.podsStarted.Load()),
		podsRemoved:    float64(m.load.podsRemoved.Load()),
	}
}
