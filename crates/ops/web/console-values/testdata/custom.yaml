apiVersion: shop.example.com/v1
kind: Discount
metadata:
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: |
      {"apiVersion":"shop.example.com/v1","kind":"Discount","metadata":{"annotations":{},"name":"winter","namespace":"shop"},"spec":{"active":true,"categories":["coats","boots"],"percent":12.5,"tiers":[[1,2],[]],"until":"2027-01-31"}}
  creationTimestamp: "2026-12-25T05:26:13Z"
  generation: 1
  name: winter
  namespace: shop
  resourceVersion: "353"
  uid: cdc9aabf-0083-40e3-a740-ebc0e58b2d70
spec:
  active: true
  categories:
  - coats
  - boots
  percent: 12.5
  tiers:
  - - 1
    - 2
  - []
  until: "2027-01-31"
