apiVersion: v1
kind: Service
metadata:
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: |
      {"apiVersion":"v1","kind":"Service","metadata":{"annotations":{},"name":"web","namespace":"shop"},"spec":{"ports":[{"port":80,"targetPort":"http"}],"selector":{"app":"web"}}}
  creationTimestamp: "2026-12-25T05:25:57Z"
  name: web
  namespace: shop
  resourceVersion: "215"
  uid: d81810f6-1d98-47b0-ae2e-19d91e7fa4e7
spec:
  clusterIP: 10.96.253.83
  clusterIPs:
  - 10.96.253.83
  internalTrafficPolicy: Cluster
  ipFamilies:
  - IPv4
  ipFamilyPolicy: SingleStack
  ports:
  - port: 80
    protocol: TCP
    targetPort: http
  selector:
    app: web
  sessionAffinity: None
  type: ClusterIP
status:
  loadBalancer: {}
