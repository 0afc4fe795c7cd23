{{- $labels := dict "app.kubernetes.io/name" "etcd" "app.kubernetes.io/instance" "etcd" "app.kubernetes.io/component" "etcd" }}
{{- $domain := printf "etcd-headless.%s.svc.cluster.local" .Release.Namespace }}
apiVersion: v1
kind: Secret
metadata: {name: etcd}
stringData: {etcd-root-password: old-password}
---
apiVersion: v1
kind: Secret
metadata: {name: etcd-jwt-token}
data: {jwt-token.pem: {{ genPrivateKey "rsa" | b64enc }}}
---
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec:
  selector: {{ toJson $labels }}
  ports: [{name: client, port: 2379, targetPort: client}, {name: peer, port: 2380, targetPort: peer}]
---
apiVersion: v1
kind: Service
metadata: {name: etcd-headless}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ toJson $labels }}
  ports: [{name: client, port: 2379, targetPort: client}, {name: peer, port: 2380, targetPort: peer}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: etcd}
spec: {minAvailable: 51%, selector: {matchLabels: {{ toJson $labels }}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  labels: {{ merge (dict "helm.sh/chart" "etcd-12.0.0") $labels | toJson }}
spec:
  replicas: 3
  serviceName: etcd-headless
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ toJson $labels }}}
  template:
    metadata: {labels: {{ toJson $labels }}}
    spec:
      enableServiceLinks: false
      securityContext: {fsGroup: 1001, fsGroupChangePolicy: Always}
      containers:
        - name: etcd
          image: registry.k8s.io/etcd:3.6.5-0
          securityContext: {runAsUser: 1001, runAsGroup: 1001, readOnlyRootFilesystem: true}
          env:
            - {name: ETCD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_AUTH_TOKEN, value: "jwt,priv-key=/token/jwt-token.pem,sign-method=RS256,ttl=10m"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(ETCD_NAME).{{ $domain }}:2380"}
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: http://$(ETCD_NAME).{{ $domain }}:2379,http://etcd.{{ .Release.Namespace }}.svc.cluster.local:2379
            - {name: ETCD_INITIAL_CLUSTER_TOKEN, value: etcd-cluster-k8s}
            - name: ETCD_INITIAL_CLUSTER
              value: {{ range until 3 }}{{ if . }},{{ end }}etcd-{{ . }}=http://etcd-{{ . }}.{{ $domain }}:2380{{ end }}
            - {name: ETCD_ROOT_PASSWORD, valueFrom: {secretKeyRef: {name: etcd, key: etcd-root-password}}}
          ports: [{name: client, containerPort: 2379}, {name: peer, containerPort: 2380}]
          readinessProbe: {httpGet: {path: /readyz, port: client}, periodSeconds: 2}
          volumeMounts: [{name: data, mountPath: /bitnami/etcd}, {name: token, mountPath: /token}]
      volumes: [{name: token, secret: {secretName: etcd-jwt-token, defaultMode: 256}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
