// Package testserver replaces the package of the same name in k8s.io/apiserver. It runs the etcd on the PATH instead of
// a server inside the test process. `cargo xtask suites kubernetes-storage` copies it into the module.
package testserver

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const (
	readyLine = "ready to serve client requests"
	readyWait = 60 * time.Second
	stopWait  = 30 * time.Second
	// Another process may take a port before the server listens on it.
	startsMax = 5
)

// T is what we need of a test.
type T interface {
	zaptest.TestingT
	Cleanup(func())
	Error(...any)
	Fatal(...any)
	Helper()
	TempDir() string
}

// newConfig returns the configuration of a member with free ports and an empty directory. The server gets only
// the fields that the storage tests change, see arguments.
func newConfig(t T) *embed.Config {
	cfg := embed.NewConfig()
	cfg.UnsafeNoFsync = true
	cfg.Dir = t.TempDir()
	if err := os.Chmod(cfg.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := choosePorts(cfg); err != nil {
		t.Fatal(err)
	}
	return cfg
}

// RunEtcd starts the program and stops it at the end of the test. It returns a client that records the requests of
// the test, as the original does.
func RunEtcd(t T, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	cfg := newConfig(t)
	for _, change := range changes {
		change(cfg)
	}
	client, _ := run(t, cfg)
	return client
}

// RunRecoverable is like RunEtcd, but skips the test unless the program is Mainstay. save takes a snapshot, and goBack
// recovers the cluster from it.
func RunRecoverable(t testing.TB) (client *kubernetes.Client, save func() (goBack func())) {
	program := os.Getenv("RECOVERING_PROGRAM")
	if program == "" {
		t.Skip("only Mainstay with Raft has the command recover")
	}
	command := func(args ...string) {
		if output, err := exec.Command(program, args...).CombinedOutput(); err != nil {
			t.Fatalf("%v: %v: %s", args, err, output)
		}
	}
	cfg, snapshot := newConfig(t), t.TempDir()+"/snapshot"
	client, whileStopped := run(t, cfg)
	return client, func() func() {
		command("ctl", "--endpoints="+client.Endpoints()[0], "snapshot", "save", snapshot)
		members, err := client.MemberList(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		args := []string{"recover", "--snapshot=" + snapshot, fmt.Sprintf("--confirm=%x", members.Header.ClusterId), "--"}
		return func() {
			whileStopped(func() { command(append(args, arguments(cfg)...)...) })
		}
	}
}

// run also returns a function that stops the server, does some work, and starts it again.
func run(t T, cfg *embed.Config) (*kubernetes.Client, func(work func())) {
	server, err := start(cfg)
	for attempt := 1; errors.Is(err, errPortTaken) && attempt < startsMax; attempt++ {
		if err = choosePorts(cfg); err == nil {
			server, err = start(cfg)
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := server.stop(); err != nil {
			t.Error(err)
		}
	})

	tlsConfig, err := cfg.ClientTLSInfo.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	client, err := kubernetes.New(clientv3.Config{
		TLS:         tlsConfig,
		Endpoints:   []string{cfg.AdvertiseClientUrls[0].String()},
		DialTimeout: 10 * time.Second,
		Logger:      zaptest.NewLogger(t, zaptest.Level(zapcore.ErrorLevel)).Named("etcd-client"),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	recorder := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, recorder)
	client.Kubernetes = recorder
	return client, func(work func()) {
		if err := server.stop(); err != nil {
			t.Fatal(err)
		}
		work()
		restarted, err := start(cfg)
		if err != nil {
			t.Fatal(err)
		}
		server = restarted
	}
}

func choosePorts(cfg *embed.Config) error {
	scheme := "http"
	if len(cfg.ListenClientUrls) == 1 && !cfg.ClientTLSInfo.Empty() {
		scheme = "https"
	}
	var hosts []string
	for range 2 {
		listener, err := net.Listen("tcp", "localhost:0")
		if err != nil {
			return err
		}
		defer listener.Close()
		_, port, err := net.SplitHostPort(listener.Addr().String())
		if err != nil {
			return err
		}
		hosts = append(hosts, net.JoinHostPort("localhost", port))
	}
	client, peer := []url.URL{{Scheme: scheme, Host: hosts[0]}}, []url.URL{{Scheme: "http", Host: hosts[1]}}
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = client, client
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = peer, peer
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	return nil
}

// arguments returns the flags for the fields that the storage tests set.
func arguments(cfg *embed.Config) []string {
	args := []string{
		"--name=" + cfg.Name,
		"--data-dir=" + cfg.Dir,
		"--listen-client-urls=" + cfg.ListenClientUrls[0].String(),
		"--advertise-client-urls=" + cfg.AdvertiseClientUrls[0].String(),
		"--listen-peer-urls=" + cfg.ListenPeerUrls[0].String(),
		"--initial-advertise-peer-urls=" + cfg.AdvertisePeerUrls[0].String(),
		"--initial-cluster=" + cfg.InitialCluster,
		fmt.Sprintf("--unsafe-no-fsync=%t", cfg.UnsafeNoFsync),
		fmt.Sprintf("--quota-backend-bytes=%d", cfg.QuotaBackendBytes),
		fmt.Sprintf("--watch-progress-notify-interval=%s", cfg.WatchProgressNotifyInterval),
	}
	for flag, value := range map[string]string{
		"cert-file":       cfg.ClientTLSInfo.CertFile,
		"key-file":        cfg.ClientTLSInfo.KeyFile,
		"trusted-ca-file": cfg.ClientTLSInfo.TrustedCAFile,
	} {
		if value != "" {
			args = append(args, "--"+flag+"="+value)
		}
	}
	return args
}

var errPortTaken = errors.New("address already in use")

type server struct {
	command *exec.Cmd
	ended   chan struct{}

	mutex  sync.Mutex
	output []string // errors, lines that are not JSON, and the last line
}

// start returns a server that is ready to serve clients.
func start(cfg *embed.Config) (*server, error) {
	const program = "etcd"
	s := &server{command: exec.Command(program, arguments(cfg)...), ended: make(chan struct{})}
	reader, writer, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	s.command.Stdout, s.command.Stderr = writer, writer
	err = s.command.Start()
	writer.Close()
	if err != nil {
		reader.Close()
		return nil, err
	}
	ready := make(chan struct{})
	go s.follow(reader, ready)
	select {
	case <-ready:
		return s, nil
	case <-s.ended:
		err := fmt.Errorf("%s ended before it served: %s", program, s.said())
		if strings.Contains(err.Error(), errPortTaken.Error()) {
			return nil, fmt.Errorf("%w: %w", errPortTaken, err)
		}
		return nil, err
	case <-time.After(readyWait):
		s.command.Process.Kill()
		return nil, fmt.Errorf("%s does not serve after %s: %s", program, readyWait, s.said())
	}
}

// follow reads the output of the server to its end, and then waits for the process.
func (s *server) follow(reader io.ReadCloser, ready chan<- struct{}) {
	defer close(s.ended)
	defer s.command.Wait()
	defer reader.Close()
	serves := false
	lines := bufio.NewScanner(reader)
	lines.Buffer(nil, 16<<20)
	last := ""
	for lines.Scan() {
		last = lines.Text()
		var line struct{ Level, Msg string }
		err := json.Unmarshal(lines.Bytes(), &line)
		if err != nil || (line.Level != "debug" && line.Level != "info" && line.Level != "warn") {
			s.mutex.Lock()
			s.output = append(s.output, last)
			s.mutex.Unlock()
		}
		if line.Msg == readyLine && !serves {
			serves = true
			close(ready)
		}
	}
	s.mutex.Lock()
	s.output = append(s.output, last)
	s.mutex.Unlock()
	io.Copy(io.Discard, reader)
}

func (s *server) said() string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return strings.Join(s.output, "\n")
}

// stop stops the server. It returns an error if the server has exited by itself or does not exit.
func (s *server) stop() error {
	select {
	case <-s.ended:
		return fmt.Errorf("the server ended during the test: %s", s.said())
	default:
	}
	s.command.Process.Signal(syscall.SIGTERM)
	select {
	case <-s.ended:
		return nil
	case <-time.After(stopWait):
		s.command.Process.Kill()
		return fmt.Errorf("the server does not stop %s after SIGTERM: %s", stopWait, s.said())
	}
}
