{{/* Names, selector labels, the claim name and the data path must never change, because a StatefulSet's can't. */}}
{{- define "mainstay.name" -}}
{{ .Values.nameOverride | default .Chart.Name | lower }}
{{- end }}

{{- define "mainstay.fullname" -}}
{{- /* --reuse-values leaves out the defaults of a newer chart. Every template begins here, so we can say so in time. */ -}}
{{- if not (hasKey .Values "readReplicas") }}{{ fail "Upgrade with --reset-then-reuse-values instead of --reuse-values." }}{{ end -}}
{{- $name := include "mainstay.name" . -}}
{{ .Values.fullnameOverride | default (contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name)) }}
{{- end }}

{{/* Selects all pods of the release: the members, the read replicas and the jobs. */}}
{{- define "mainstay.releaseSelector" -}}
app.kubernetes.io/name: {{ include "mainstay.name" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "mainstay.memberSelector" -}}
{{ include "mainstay.selector" (list . "etcd") }}
{{- end }}

{{/* The namespace, labels and annotations of a resource. Takes a list: the context, more annotations, more labels. */}}
{{- define "mainstay.metadata" -}}
{{- $root := first . }}
{{- $more := concat (rest .) (list dict dict) }}
{{- $labels := include "mainstay.releaseSelector" $root | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/version" (replace "+" "_" $root.Chart.AppVersion) }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" $root.Release.Service }}
{{- $_ := set $labels "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") -}}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- merge dict (index $more 1 | default dict) $labels $root.Values.commonLabels | toYaml | nindent 2 }}
{{- with merge dict (index $more 0 | default dict) $root.Values.commonAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The same for a hook. Takes a list: the context, the hook's events, its weight. */}}
{{- define "mainstay.hookMetadata" -}}
{{- $annotations := dict "helm.sh/hook" (index . 1) "helm.sh/hook-weight" (index . 2 | toString) }}
{{- $_ := set $annotations "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- if ge (index . 2) 0 }}{{ $_ := set $annotations "helm.sh/hook-output-log-policy" "hook-failed" }}{{ end }}
{{- include "mainstay.metadata" (list (first .) $annotations) }}
{{- end }}

{{/* The beginning of a Job that runs before upgrades. Takes a list: the context, the end of its name, its weight. */}}
{{- define "mainstay.upgradeHook" -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "mainstay.fullname" (first .) }}-{{ index . 1 }}
  {{- include "mainstay.hookMetadata" (list (first .) "pre-upgrade,pre-rollback" (last .)) | nindent 2 }}
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "mainstay.podLabels" (list (first .) "hook") | nindent 8 }}
    spec:
      {{- include "mainstay.pod" (first .) | nindent 6 }}
      restartPolicy: Never
{{- end }}

{{/* Takes a list: the context and the component. */}}
{{- define "mainstay.selector" -}}
{{ include "mainstay.releaseSelector" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "mainstay.podLabels" -}}
{{ merge (include "mainstay.selector" . | fromYaml) (first .).Values.podLabels (first .).Values.commonLabels | toYaml }}
{{- end }}

{{/* An account that may do one thing. Takes a list: the context, the name, the metadata, the rule. */}}
{{- define "mainstay.account" -}}
{{- $metadata := printf "name: %s\n%s" (index . 1) (index . 2) | nindent 2 -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata }}
rules: [{{ merge (dict "apiGroups" (list "")) (index . 3) | toJson }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ index . 1 }}}
subjects: [{kind: ServiceAccount, name: {{ index . 1 }}, namespace: {{ (first .).Release.Namespace | quote }}}]
{{- end }}

{{/* The DNS domain in which each member has its name. */}}
{{- define "mainstay.domain" -}}
{{ include "mainstay.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "mainstay.replicaDomain" -}}
{{ include "mainstay.fullname" . }}-replica-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "mainstay.clientScheme" -}}
{{ .Values.tls.client.enabled | ternary "https" "http" }}
{{- end }}

{{- define "mainstay.peerScheme" -}}
{{ .Values.tls.peer.enabled | ternary "https" "http" }}
{{- end }}

{{- define "mainstay.rootSecret" -}}
{{ tpl .Values.auth.existingSecret . | default (printf "%s-root" (include "mainstay.fullname" .)) }}
{{- end }}

{{- define "mainstay.clientSecret" -}}
{{ .Values.tls.client.existingSecret | default (printf "%s-client-tls" (include "mainstay.fullname" .)) }}
{{- end }}

{{- define "mainstay.peerSecret" -}}
{{ .Values.tls.peer.existingSecret | default (printf "%s-peer-tls" (include "mainstay.fullname" .)) }}
{{- end }}

{{/* Changes with the chart, and with every value but the number of members. */}}
{{- define "mainstay.checksum" -}}
{{ list .Chart.Version (omit .Values "replicas") | toJson | sha256sum | trunc 16 }}
{{- end }}

{{/* The bytes in a size, which may be written for Kubernetes (16Gi), for the server (8GiB), or as a number. */}}
{{- define "mainstay.bytes" -}}
{{- $text := kindIs "string" . | ternary . (toJson .) | trimSuffix "B" -}}
{{- $unit := regexFind "[A-Za-z]*$" $text -}}
{{- $factors := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{ mulf (trimSuffix $unit $text) (get $factors $unit | default 1) | int64 }}
{{- end }}

{{/* The parts of a PostgreSQL URL that say which database it leads to. */}}
{{- define "mainstay.database" -}}
{{ regexReplaceAll "^[^?]*@|^[a-z]*://|\\?.*" . "" }} {{ regexFindAll "\\b(host|hostaddr|port|dbname|service)=[^&]*" . -1 | sortAlpha }}
{{- end }}

{{/* Empty if backups are off. */}}
{{- define "mainstay.backupTarget" -}}
{{ .Values.backup.existingClaim | empty | ternary .Values.backup.target "file:///backups" }}
{{- end }}

{{/* The Prometheus job. The dashboard finds clusters by the word "mainstay" in it. */}}
{{- define "mainstay.job" -}}
{{- $name := include "mainstay.fullname" . -}}
{{ .Release.Namespace }}/{{ $name }}{{ if not (contains "mainstay" $name) }}-mainstay{{ end }}
{{- end }}

{{/* A StatefulSet's storage class can't change, so an existing one ignores the global value. */}}
{{- define "mainstay.storageClass" -}}
{{- $class := .Values.global.storageClass | default .Values.global.defaultStorageClass }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mainstay.fullname" .) | dig "spec" "volumeClaimTemplates" list) }}
  {{- if $class }}{{ $class = .spec.storageClassName }}{{ end }}
{{- end }}
{{- .Values.storage.className | default $class | default "" }}
{{- end }}

{{/* The parts that all pods share. */}}
{{- define "mainstay.pod" -}}
# A Service called "etcd" would otherwise add variables such as ETCD_PORT, which look like settings.
enableServiceLinks: false
{{- /* OpenShift assigns the IDs. But volumes that were written with ours must stay readable. */}}
{{- $security := .Values.podSecurityContext }}
{{- $adapt := dig "compatibility" "openshift" "adaptSecurityContext" "auto" .Values.global }}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mainstay.fullname" .) }}
{{- $hasOurs := and (dig "spec" "template" "spec" "securityContext" "runAsUser" 0 $old) (dig "status" "replicas" 0 $old) }}
{{- if or (eq $adapt "force") (and (eq $adapt "auto") (.Capabilities.APIVersions.Has "security.openshift.io/v1") (not $hasOurs)) }}
  {{- $security = omit $security "runAsUser" "runAsGroup" "fsGroup" }}
{{- end }}
securityContext:
  {{- toYaml $security | nindent 2 }}
{{- with concat (.Values.global.imagePullSecrets | default list) .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ dict $key . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{- define "mainstay.container" -}}
{{- $repository := .Values.image.repository }}
{{- with .Values.global.imageRegistry }}
  {{- $repository = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $repository "") }}
{{- end -}}
image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- toYaml .Values.containerSecurityContext | nindent 2 }}
{{- end }}

{{- define "mainstay.jobContainer" -}}
{{ include "mainstay.container" . }}
resources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {cpu: 500m, memory: 128Mi}
{{- end }}

{{- /* The server flags from "settings", as list items. toJson writes a large number without an exponent. */}}
{{- define "mainstay.flags" -}}
{{- range $flag, $value := .Values.settings }}
{{- if not (kindIs "invalid" $value) -}}
- {{ printf "--%s=%s" $flag (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
{{ end }}
{{- end }}
{{- end }}

{{- /* The journal's settings, as items of a container's env list. */}}
{{- define "mainstay.journalEnv" -}}
- {name: ETCD_JOURNAL, value: {{ .Values.journal.url | quote }}}
- {name: ETCD_JOURNAL_SCHEMA, value: {{ .Values.journal.schema | quote }}}
- {name: ETCD_JOURNAL_DURABILITY, value: {{ .Values.journal.durability }}}
{{- if .Values.journal.existingSecret }}
- {name: ETCD_JOURNAL_PASSWORD_FILE, value: /etc/mainstay/journal/password}
{{- end }}
{{- end }}

{{- /* The mounts and the volumes that those settings refer to. */}}
{{- define "mainstay.journalMounts" -}}
{{- if .Values.journal.existingSecret }}
- {name: journal, mountPath: /etc/mainstay/journal, readOnly: true}
{{- end }}
{{- if .Values.journal.tlsSecret }}
- {name: journal-tls, mountPath: /etc/mainstay/journal-tls, readOnly: true}
{{- end }}
{{- end }}

{{- define "mainstay.journalVolumes" -}}
{{- with .Values.journal.existingSecret }}
- name: journal
  secret:
    secretName: {{ . | quote }}
    defaultMode: 288 # 0440
    items:
      - {key: {{ $.Values.journal.secretKey | quote }}, path: password}
{{- end }}
{{- with .Values.journal.tlsSecret }}
- name: journal-tls
  secret:
    secretName: {{ . | quote }}
    defaultMode: 288 # 0440
{{- end }}
{{- end }}

{{- /* The server's settings, as items of an env list. Takes a list: the context, and whether it is for a read replica. */}}
{{- define "mainstay.serverEnv" -}}
{{- $isReplica := last . }}
{{- with first . }}
{{- $name := include "mainstay.fullname" . }}
{{- $scheme := include "mainstay.clientScheme" . }}
{{- $target := $isReplica | ternary "" (include "mainstay.backupTarget" .) }}
{{- $backup := $isReplica | ternary dict .Values.backup }}
{{- $tls := .Values.tls }}
{{- $journal := .Values.journal.url }}
{{- $hasPeerTls := and $tls.peer.enabled (not $journal) -}}
- name: ETCD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- {name: ETCD_DATA_DIR, value: /var/lib/etcd/data}
{{- if $journal }}
{{ include "mainstay.journalEnv" . }}
# The pods of a Deployment have no DNS names of their own that a certificate could cover.
- name: ETCD_ADVERTISE_CLIENT_URLS
  value: {{ $scheme }}://{{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:2379
{{- else if $isReplica }}
{{- $host := printf "$(ETCD_NAME).%s" (include "mainstay.replicaDomain" .) }}
- {name: ETCD_REPLICA, value: "true"}
- {name: ETCD_JOIN, value: "{{ $scheme }}://{{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:2379"}
- {name: ETCD_ADVERTISE_CLIENT_URLS, value: "{{ $scheme }}://{{ $host }}:2379"}
- {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "{{ include "mainstay.peerScheme" . }}://{{ $host }}:2380"}
- {name: ETCD_LISTEN_PEER_URLS, value: "{{ include "mainstay.peerScheme" . }}://0.0.0.0:2380"}
{{- if $tls.client.enabled }}
- {name: ETCD_JOIN_CACERT, value: /etc/mainstay/client/ca.crt}
{{- end }}
{{- if $tls.client.requireCertificates }}
- {name: ETCD_JOIN_CERT, value: /etc/mainstay/client/tls.crt}
- {name: ETCD_JOIN_KEY, value: /etc/mainstay/client/tls.key}
{{- end }}
{{- else }}
- {name: ETCD_AUTO_CLUSTER_FILE, value: /etc/mainstay/members/members}
{{- end }}
{{- if .Values.limits }}
- {name: ETCD_LIMITS_FILE, value: /etc/mainstay/limits/limits}
{{- end }}
- {name: ETCD_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
- {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
{{- if and .Values.auth.enabled $isReplica }}
- {name: ETCD_JOIN_USER, value: root}
- {name: ETCD_JOIN_PASSWORD_FILE, value: /etc/mainstay/root/password}
{{- else if .Values.auth.enabled }}
- {name: ETCD_ROOT_PASSWORD_FILE, value: /etc/mainstay/root/password}
{{- end }}
{{- if $tls.client.enabled }}
- {name: ETCD_CERT_FILE, value: /etc/mainstay/client/tls.crt}
- {name: ETCD_KEY_FILE, value: /etc/mainstay/client/tls.key}
{{- end }}
{{- if $tls.client.requireCertificates }}
- {name: ETCD_CLIENT_CERT_AUTH, value: "true"}
- {name: ETCD_TRUSTED_CA_FILE, value: /etc/mainstay/client/ca.crt}
{{- end }}
{{- if $hasPeerTls }}
- {name: ETCD_PEER_CERT_FILE, value: /etc/mainstay/peer/tls.crt}
- {name: ETCD_PEER_KEY_FILE, value: /etc/mainstay/peer/tls.key}
- {name: ETCD_PEER_TRUSTED_CA_FILE, value: /etc/mainstay/peer/ca.crt}
- {name: ETCD_PEER_CLIENT_CERT_AUTH, value: "true"}
# The common name identifies a member. Its address can't, because DNS lags behind a pod that has moved.
- {name: ETCD_PEER_CERT_ALLOWED_CN, value: {{ $tls.peer.commonName | quote }}}
- {name: ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
{{- end }}
{{- if $target }}
- {name: ETCD_BACKUP_TARGET, value: {{ $target | quote }}}
- {name: ETCD_BACKUP_INTERVAL, value: {{ $backup.interval | quote }}}
{{- if not $journal }}
- {name: ETCD_BACKUP_LOG_INTERVAL, value: {{ $backup.logInterval | quote }}}
{{- end }}
- {name: ETCD_BACKUP_RETENTION, value: {{ $backup.retention | quote }}}
{{- end }}
{{- if $backup.restoreKeySecret }}
- {name: ETCD_BACKUP_KEY_FILE, value: /etc/mainstay/restore/backup.key}
{{- end }}
{{- with $backup.encryptTo }}
- {name: ETCD_BACKUP_ENCRYPT_TO, value: {{ . | quote }}}
{{- end }}
{{- end }}
{{- end }}
