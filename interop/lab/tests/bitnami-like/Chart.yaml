apiVersion: v2
name: etcd
description: Stands in for Bitnami's etcd chart in tests. It runs real etcd with that chart's names, paths and defaults.
version: 12.0.0
