apiVersion: v1
binaryData:
  icon: AAECAw==
data:
  currency: EUR
  empty: ""
  greeting: 'Grüße: #1'
  nginx.conf: |
    server {
      listen 8080;

      root /srv/shop;
    }
  page-size: "48"
kind: ConfigMap
metadata:
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: |
      {"apiVersion":"v1","binaryData":{"icon":"AAECAw=="},"data":{"currency":"EUR","empty":"","greeting":"Grüße: #1","nginx.conf":"server {\n  listen 8080;\n\n  root /srv/shop;\n}\n","page-size":"24"},"kind":"ConfigMap","metadata":{"annotations":{},"name":"web","namespace":"shop"}}
  creationTimestamp: "2026-12-25T05:25:57Z"
  name: web
  namespace: shop
  resourceVersion: "393"
  uid: 753832b0-debf-44d9-8c7f-625126c10f8c
