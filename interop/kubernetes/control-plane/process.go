// Child processes, and what they use.

package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"sync"
	"syscall"

	"github.com/prometheus/procfs"
)

// A process can be killed and started again. If it exits by itself, the benchmark fails.
type process struct {
	name string
	args []string

	mutex   sync.Mutex
	running *os.Process
	exited  chan struct{}
	// What it had used when it was last killed.
	earlier usage
}

type usage struct {
	cpuSeconds, writtenBytes, readBytes float64
	anonymousBytes, residentBytes       float64
}

func (u usage) plus(v usage) usage {
	return usage{
		u.cpuSeconds + v.cpuSeconds, u.writtenBytes + v.writtenBytes, u.readBytes + v.readBytes,
		u.anonymousBytes + v.anonymousBytes, u.residentBytes + v.residentBytes,
	}
}

func startProcess(name string, args ...string) *process {
	p := &process{name: name, args: args}
	p.start()
	return p
}

func (p *process) start() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	output := must(os.OpenFile(p.name+".log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600))
	defer output.Close()
	command := exec.Command(p.args[0], p.args[1:]...)
	command.Stdout, command.Stderr = output, output
	// Settings such as GOGC or those in ~/.kwok must not change the results.
	command.Env = []string{"HOME=" + must(os.Getwd())}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(command.Start())
	p.running, p.exited = command.Process, make(chan struct{})
	go func() {
		err := command.Wait()
		p.mutex.Lock()
		defer p.mutex.Unlock()
		if p.running != nil {
			check(fmt.Errorf("%s has exited: %v", p.name, err))
		}
		close(p.exited)
	}()
}

func (p *process) kill() {
	used := p.usage()
	used.anonymousBytes, used.residentBytes = 0, 0
	p.mutex.Lock()
	check(p.running.Kill())
	p.running, p.earlier = nil, used
	p.mutex.Unlock()
	<-p.exited
}

// usage returns the current memory, and the CPU time and disk traffic since the first start.
func (p *process) usage() usage {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.running == nil {
		return p.earlier
	}
	return p.earlier.plus(usageOf(p.running.Pid))
}

func usageOf(pid int) usage {
	proc := must(procfs.NewProc(pid))
	io, status := must(proc.IO()), must(proc.NewStatus())
	return usage{
		must(proc.Stat()).CPUTime(), float64(io.WriteBytes), float64(io.ReadBytes),
		float64(status.RssAnon), float64(status.VmRSS),
	}
}

var lastPort = 7000

// freePort stays below the kernel's ephemeral range, so that no outgoing connection takes a killed member's port.
func freePort() int {
	for lastPort++; lastPort < 10_000; lastPort++ {
		if listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", lastPort)); err == nil {
			check(listener.Close())
			return lastPort
		}
	}
	panic("no port below 10,000 is left")
}

func url(port int) string {
	return fmt.Sprint("https://127.0.0.1:", port)
}
