apiVersion: v1
kind: Node
metadata:
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: |
      {"apiVersion":"v1","kind":"Node","metadata":{"annotations":{},"name":"node-1"}}
  creationTimestamp: "2026-12-25T05:25:57Z"
  name: node-1
  resourceVersion: "204"
  uid: 75ca6838-8875-44d1-a11b-38e6876bac93
spec:
  taints:
  - effect: NoSchedule
    key: node.kubernetes.io/not-ready
status:
  daemonEndpoints:
    kubeletEndpoint:
      Port: 0
  nodeInfo:
    architecture: ""
    bootID: ""
    containerRuntimeVersion: ""
    kernelVersion: ""
    kubeProxyVersion: ""
    kubeletVersion: ""
    machineID: ""
    operatingSystem: ""
    osImage: ""
    systemUUID: ""
