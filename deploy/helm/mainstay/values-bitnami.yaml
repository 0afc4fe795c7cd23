# Values for upgrading a release of Bitnami's etcd chart to this chart, keeping its volumes and addresses. They match
# Bitnami's defaults. Follow docs/guides/bitnami.md, which says what to change if you have set other values.

# Gives the resources and the pods the names and labels that they already have.
nameOverride: etcd

# These must be what the release has now.
replicas: 1
storage:
  size: 8Gi

auth:
  existingSecret: '{{ include "mainstay.fullname" . }}'
  secretKey: etcd-root-password

tls:
  client:
    enabled: false
  peer:
    enabled: false

settings:
  # Bitnami's chart doesn't compact, and your applications may rely on that. Helm 3 would forget a null here.
  auto-compaction-retention: "0"
  # With the same signing key, the clients' tokens stay valid on every member.
  auth-token: jwt,priv-key=/etc/mainstay/token/jwt-token.pem,sign-method=RS256,ttl=10m
extraVolumes:
  - name: token
    secret:
      secretName: '{{ include "mainstay.fullname" . }}-jwt-token'
extraVolumeMounts:
  - name: token
    mountPath: /etc/mainstay/token
    readOnly: true
