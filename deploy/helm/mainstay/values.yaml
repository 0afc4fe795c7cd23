# The settings of the Mainstay chart. docs/guides/kubernetes.md explains how to use them.

# The number of members, from 1 to 9. Three members survive one failure, and five survive two. Change it with
# "helm upgrade", not with "kubectl scale". With a journal, any number works, and two members survive one failure.
replicas: 3

# Members that serve clients but don't vote, behind the Service NAME-replica. Each has a volume like the voters',
# because it may one day hold the last copy of the data.
readReplicas:
  count: 0
  # Defaults to the resources of the other members.
  resources: {}

# Set url to keep the data in PostgreSQL. The members then run as a Deployment without persistent volumes, and storage,
# tls.peer and backup.logInterval don't apply. docs/guides/journal.md explains the setup.
journal:
  # Without the password, such as postgres://mainstay@db-rw.databases/mainstay.
  url: ""
  # Required. Releases that name the same schema join the same cluster, so give each its own.
  schema: ""
  # "standby" waits until a synchronous standby has each write. "server" trusts the primary alone.
  durability: standby
  # A Secret with the password of the database role.
  existingSecret: ""
  secretKey: password
  # A Secret whose keys become files in /etc/mainstay/journal-tls, for sslrootcert, sslcert and sslkey in the URL.
  tlsSecret: ""
  # Create an empty journal during "helm install", unless the schema has one. Leave this off with Argo CD, which would
  # do so at every sync, and so replace a lost journal with an empty one.
  create: false

image:
  repository: mainstay
  # Defaults to the chart's appVersion, and must not be older than that.
  tag: ""
  # Such as sha256:0123...
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with registry credentials.
  pullSecrets: []

# Each member's volume. We recommend SSDs, and five times the quota (2 GiB by default) plus 5 GiB.
storage:
  size: 16Gi
  # Defaults to global.storageClass, or else to the default StorageClass.
  className: ""

# There is no CPU limit, because a throttled member delays every write.
resources:
  requests:
    cpu: 100m
    memory: 512Mi
  limits:
    memory: 4Gi

auth:
  # Create the user root and require a login before the first client is served.
  enabled: true
  # A Secret with root's password. By default, a Job generates a password and stores it in NAME-root.
  existingSecret: ""
  secretKey: password

# By default, a Job generates one certificate authority (CA) for the client port and another for the peer port.
# An existing Secret needs the keys tls.crt, tls.key and ca.crt.
tls:
  client:
    enabled: true
    existingSecret: ""
    # Require clients to present a certificate from the client port's CA (mTLS).
    requireCertificates: false
    # More host names or IP addresses for the certificate, such as those of a load balancer.
    extraHosts: []
  peer:
    # This can't be changed after the installation.
    enabled: true
    existingSecret: ""
    # The peer port accepts only certificates with this common name, which can't be changed either.
    commonName: mainstay-peer
  certManager:
    # Let cert-manager issue and renew the certificates.
    enabled: false
    # Your issuer for the client port, such as {kind: ClusterIssuer, name: internal-ca}. By default, the chart creates
    # one. The peer port always has a CA of its own.
    issuerRef: {}

# Backups are on once you set either target or existingClaim. Give each cluster its own prefix or volume.
backup:
  # s3://bucket/prefix, gs://bucket/prefix or az://account/container/prefix.
  target: ""
  # A ReadWriteMany PersistentVolumeClaim to use instead of a bucket.
  existingClaim: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID, and files in /etc/mainstay/backup.
  # For workload identity, use serviceAccount.annotations instead.
  credentialsSecret: ""
  # The time between full backups, the time until a write is archived, and how far back you can restore.
  interval: 6h
  logInterval: 1m
  retention: 7d
  # Encrypt backups for this public key (age1...), which "mainstay backup keygen" prints.
  encryptTo: ""
  # A Secret with the private key in backup.key, which "mainstay recover" needs to restore encrypted backups.
  restoreKeySecret: ""

monitoring:
  # A PodMonitor and a PrometheusRule, both for the Prometheus Operator.
  podMonitor: false
  alerts: false
  # A ConfigMap that Grafana's dashboard sidecar picks up.
  dashboard: false
  # Labels for these resources. kube-prometheus-stack only sees them with {release: ITS-RELEASE-NAME}.
  labels: {}
  # Where the alerts' runbook links lead: the address of Mainstay's docs folder.
  docsUrl: docs

networkPolicy:
  # Allow only this cluster's own pods to connect to the peer port.
  enabled: true
  # Who may connect to the client port, as the "from" list of a NetworkPolicy rule. By default, everybody may.
  clients: []
  # Where the pods may connect besides each other and DNS, as NetworkPolicy egress rules. The default allows everything.
  # If you narrow it, remember your bucket and your journal.
  egress: [{}]

# The Service for clients. The other options are fields of its spec.
service:
  annotations: {}
  labels: {}
  nodePort: 0
  type: ClusterIP
  clusterIP: ""
  externalTrafficPolicy: ""
  ipFamilyPolicy: ""
  loadBalancerClass: ""
  loadBalancerIP: ""
  loadBalancerSourceRanges: []
  sessionAffinity: ""

# More server flags, without the dashes. docs/reference/flags.md lists them, and null removes a default.
settings:
  # Keep one hour of history. Without compaction, every update takes up space forever.
  auto-compaction-retention: 1h

# Limits on the size of key prefixes, where * stands for each tenant. With "warn: true", a limit only reports. Adding the
# first limit or removing the last one restarts the members, and other changes reach them within about a minute.
#   - {prefix: /tenants/*/, bytes: 100MiB, keys: 10000}
limits: []

# Stop the members but keep their pods, so that you can run "mainstay recover" on their volumes. An upgrade needs
# --no-hooks for this, so that an old revision can't bring it back by accident.
maintenance: false

# "required" never puts two members on one node, and we recommend it for production. "preferred" also works if there
# are fewer nodes than members. Both try to spread the members over zones.
antiAffinity: preferred
nodeAffinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""

# How many members a node drain may evict at once. Three members can spare one, and five can spare two.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# Changes to a probe's initialDelaySeconds, periodSeconds, timeoutSeconds or failureThreshold. By default, a member has
# half an hour to start, is restarted after hanging for two minutes, and leaves the Service after about ten seconds.
# It joins the Service 15 seconds after its start at the earliest, which paces rolling updates. With a single member,
# that only prolongs each restart, so set readinessProbe.initialDelaySeconds to 0.
startupProbe: {}
livenessProbe: {}
readinessProbe: {}

# These go on every resource, and the labels also on every pod.
commonLabels: {}
commonAnnotations: {}
podLabels: {}
podAnnotations: {}
# On OpenShift, the three IDs are left out, so that the platform assigns them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1001
  runAsGroup: 1001
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
# The members' account. To use an existing one, turn create off and give its name.
serviceAccount:
  create: true
  name: ""
  annotations: {}

extraEnv: []
extraVolumeMounts: []
# These four lists and auth.existingSecret may contain template expressions.
extraVolumes: []
initContainers: []
sidecars: []
# More resources to install with the release, such as an ExternalSecret. They get no common labels or annotations.
extraObjects: []

clusterDomain: cluster.local
nameOverride: ""
fullnameOverride: ""

# A parent chart's imageRegistry, imagePullSecrets, storageClass (or defaultStorageClass) and
# compatibility.openshift.adaptSecurityContext (auto, force or disabled) are honoured.
global: {}
