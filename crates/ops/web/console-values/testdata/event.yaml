apiVersion: v1
count: 1
eventTime: null
firstTimestamp: "2026-12-25T05:25:58Z"
involvedObject:
  apiVersion: apps/v1
  kind: ReplicaSet
  name: cart-6df45454c4
  namespace: shop
  resourceVersion: "242"
  uid: 0fcb92f0-21f0-4095-a1c7-0e753d9cc420
kind: Event
lastTimestamp: "2026-12-25T05:25:58Z"
message: 'Created pod: cart-6df45454c4-9slp4'
metadata:
  creationTimestamp: "2026-12-25T05:25:58Z"
  name: cart-6df45454c4.18f467dede1f8de2
  namespace: shop
  resourceVersion: "324"
  uid: bd1ff6f4-ed09-467c-8e94-52849b9f55d5
reason: SuccessfulCreate
reportingComponent: replicaset-controller
reportingInstance: ""
source:
  component: replicaset-controller
type: Normal
