// The API server, and kwok, which plays the part of the kubelets.

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/util/cert"
)

// All servers share one certificate, whose file also holds its CA.
const certFile, keyFile = "cert.pem", "key.pem"

const kubeconfig = `
apiVersion: v1
kind: Config
clusters: [{name: bench, cluster: {server: %q, certificate-authority: %q}}]
users: [{name: bench, user: {token: secret}}]
contexts: [{name: bench, context: {cluster: bench, user: bench}}]
current-context: bench
`

// Real kubelets don't wait for each other. With kwok's default of four workers, four requests that are lost with the
// leader would hold up the renewals of all nodes.
const kwokConfig = `
apiVersion: config.kwok.x-k8s.io/v1alpha1
kind: KwokConfiguration
options:
  nodeLeaseParallelism: %[1]d
  nodePlayStageParallelism: %[1]d
  podPlayStageParallelism: %[1]d
  podsOnNodeSyncParallelism: 4
`

func writeCredentials() {
	certificate, key, err := cert.GenerateSelfSignedCertKey("127.0.0.1", nil, nil)
	check(err)
	check(os.WriteFile(certFile, certificate, 0o600))
	check(os.WriteFile(keyFile, key, 0o600))
	check(os.WriteFile("tokens", []byte("secret,admin,1,system:masters\n"), 0o600))
}

func startAPIServer(store *store) (*process, *kubernetes.Clientset) {
	port := freePort()
	server := startProcess("kube-apiserver", filepath.Join(*peers, "kubernetes/kube-apiserver"),
		"--etcd-servers="+strings.Join(store.urls[:], ","), "--etcd-cafile="+certFile,
		// With the default of five minutes, the run would see no compaction. This gives each phase its share.
		"--etcd-compaction-interval="+phaseLength.String(),
		"--bind-address=127.0.0.1", fmt.Sprint("--secure-port=", port), "--advertise-address=192.0.2.1",
		"--tls-cert-file="+certFile, "--tls-private-key-file="+keyFile,
		"--token-auth-file=tokens", "--authorization-mode=RBAC", "--service-cluster-ip-range=172.16.0.0/24",
		"--service-account-issuer=https://example.com",
		"--service-account-key-file="+keyFile, "--service-account-signing-key-file="+keyFile)

	check(os.WriteFile("kubeconfig", fmt.Appendf(nil, kubeconfig, url(port), certFile), 0o600))
	config := must(clientcmd.BuildConfigFromFlags("", "kubeconfig"))
	config.ContentType = runtime.ContentTypeProtobuf
	config.QPS = -1 // No rate limit.
	client := must(kubernetes.NewForConfig(config))
	eventually("the API server", func(ctx context.Context) error {
		return errorOf(client.RESTClient().Get().AbsPath("/readyz").DoRaw(ctx))
	})
	return server, client
}

func startKwok() *process {
	check(os.WriteFile("kwok.yaml", fmt.Appendf(nil, kwokConfig, *nodes), 0o600))
	stages := "--config=" + filepath.Join(*kwokSources, "kustomize/stage")
	return startProcess("kwok", filepath.Join(*peers, "kwok"), "--kubeconfig=kubeconfig", "--config=kwok.yaml",
		stages+"/node/fast/node-initialize.yaml", stages+"/pod/fast/pod-ready.yaml", stages+"/pod/fast/pod-delete.yaml",
		"--manage-all-nodes", "--cidr=10.0.0.0/8", "--node-ip=192.0.2.2", "--v=WARN",
		fmt.Sprint("--node-lease-duration-seconds=", leaseDuration.Seconds()))
}

var responseCount = regexp.MustCompile(`(?m)^apiserver_request_total\{code="(\d+)".*\} (\S+)$`)

// serverErrors returns how often the API server has answered any client with a status of 429 or 5xx.
func serverErrors(client *kubernetes.Clientset) (count float64) {
	metrics := must(client.RESTClient().Get().AbsPath("/metrics").DoRaw(context.Background()))
	matches := responseCount.FindAllStringSubmatch(string(metrics), -1)
	if matches == nil {
		check(errors.New("the API server's metrics have no apiserver_request_total"))
	}
	for _, match := range matches {
		if code := match[1]; code == "429" || code[0] == '5' {
			count += must(strconv.ParseFloat(match[2], 64))
		}
	}
	return count
}
