apiVersion: v2
name: mainstay
description: An etcd-compatible key-value store, with TLS, authentication and built-in backups
type: application
# Both versions follow the workspace's version in Cargo.toml.
version: 2.0.0
appVersion: 2.0.0
kubeVersion: ">=1.27.0-0"
keywords: [etcd, key-value, raft]
