module permit

go 1.27.0

require go.etcd.io/etcd/pkg/v3 v3.5.33
