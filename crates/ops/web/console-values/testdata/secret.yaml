apiVersion: v1
data:
  login: aHVudGVyMmh1bnRlcjJodW50ZXIy
  user: c3RvcmVrZWVwZXI=
kind: Secret
metadata:
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: |
      {"apiVersion":"v1","kind":"Secret","metadata":{"annotations":{},"labels":{"app":"web"},"name":"db","namespace":"shop"},"stringData":{"login":"hunter2hunter2hunter2","user":"shopkeeper"}}
  creationTimestamp: "2026-12-25T05:25:57Z"
  labels:
    app: web
  name: db
  namespace: shop
  resourceVersion: "394"
  uid: c392f356-9e05-4291-bc87-dac547fb74dc
type: Opaque
