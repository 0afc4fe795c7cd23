// Package suites imports etcd's test packages, so that go.mod and go.sum pin their versions. go.mod also has etcd's
// root module, which contains a sample configuration file.
package suites

import (
	_ "go.etcd.io/etcd/tests/v3/common"
	_ "go.etcd.io/etcd/tests/v3/e2e"
	_ "go.etcd.io/etcd/tests/v3/robustness/scenarios"
	_ "go.etcd.io/etcd/tests/v3/robustness/validate"
)
