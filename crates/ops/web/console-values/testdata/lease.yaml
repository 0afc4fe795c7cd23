apiVersion: coordination.k8s.io/v1
kind: Lease
metadata:
  creationTimestamp: "2026-12-25T05:25:57Z"
  name: kube-controller-manager
  namespace: kube-system
  resourceVersion: "403"
  uid: 5bd9bed3-75d0-4e68-8787-f366f9a6e549
spec:
  acquireTime: "2026-12-25T05:25:57.764310Z"
  holderIdentity: control-1
  leaseDurationSeconds: 15
  leaseTransitions: 0
  renewTime: "2026-12-25T05:26:21.903838Z"
