// Command tool is the client of the interop tests. It uses the official Go client against etcd and Mainstay: it
// writes keys and verifies them later, prints the state of a member, sends single requests, measures, and attacks.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

var commands = map[string]func(args []string) error{
	"load":      load,
	"verify":    verify,
	"state":     state,
	"bench":     bench,
	"check":     check,
	"call":      call,
	"edges":     edges,
	"crowd":     crowd,
	"endurance": endurance,
	"overwrite": overwrite,
	"steady":    steady,
	"attack":    attack,
	"leases":    keepLeases,
	"lists":     lists,
	"overload":  overload,
	"apiserver": apiserver,
	"traffic":   traffic,
	"latencies": latencies,
}

func main() {
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: tool load|verify|state|bench|check|call|edges|crowd|endurance|overwrite|steady|attack|leases|lists|overload|apiserver|traffic|latencies [flags]")
		os.Exit(2)
	}
	if err := commands[os.Args[1]](os.Args[2:]); err != nil {
		fmt.Fprintf(os.Stderr, "tool %s: %v\n", os.Args[1], err)
		os.Exit(1)
	}
}

// common has the flags with which each command connects to members. They have the names of etcdctl's flags.
type common struct {
	flags                         *flag.FlagSet
	endpoint, ca, cert, key, user *string
}

func newCommon(name string) common {
	flags := flag.NewFlagSet(name, flag.ExitOnError)
	return common{
		flags:    flags,
		endpoint: flags.String("endpoint", "http://127.0.0.1:2379", "client URLs, comma separated"),
		ca:       flags.String("cacert", "", "certificate of the authority that signed the server's; without it, connections are not encrypted"),
		cert:     flags.String("cert", "", "the client's certificate"),
		key:      flags.String("key", "", "the private key of the client's certificate"),
		user:     flags.String("user", "", "the client's user, as name:password"),
	}
}

func (c common) client() (*clientv3.Client, error) {
	secure, err := c.tls()
	if err != nil {
		return nil, err
	}
	config := clientv3.Config{
		Endpoints:   strings.Split(*c.endpoint, ","),
		DialTimeout: 5 * time.Second,
		Logger:      zap.NewNop(),
		TLS:         secure,
	}
	config.Username, config.Password, _ = strings.Cut(*c.user, ":")
	return clientv3.New(config)
}

// conn opens a gRPC connection to the endpoint. Unlike the official client, it sends every request unchecked.
func (c common) conn(options ...grpc.DialOption) (*grpc.ClientConn, error) {
	secure, err := c.tls()
	if err != nil {
		return nil, err
	}
	transport := insecure.NewCredentials()
	if secure != nil {
		transport = credentials.NewTLS(secure)
	}
	_, address, _ := strings.Cut(*c.endpoint, "://")
	options = append(options, grpc.WithTransportCredentials(transport),
		grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(1<<30), grpc.MaxCallRecvMsgSize(1<<30)))
	return grpc.NewClient(address, options...)
}

// tls returns nil if no authority is given.
func (c common) tls() (*tls.Config, error) {
	if *c.ca == "" {
		return nil, nil
	}
	text, err := os.ReadFile(*c.ca)
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(text)
	if *c.cert != "" {
		pair, err := tls.LoadX509KeyPair(*c.cert, *c.key)
		if err != nil {
			return nil, err
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func within(d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), d)
}
