{{- /* Refuses values that the schema can't judge, before Helm changes anything. This file renders no resource. */}}
{{- $name := include "mainstay.fullname" . }}
{{- $backup := .Values.backup }}
{{- $settings := .Values.settings | default dict }}
{{- $tls := .Values.tls }}
{{- $journal := .Values.journal }}

{{- if gt (len $name) (empty .Values.readReplicas.count | ternary 52 44) }}
  {{- fail (printf "The name %s is too long for a StatefulSet. Use a shorter release name, or set fullnameOverride." $name) }}
{{- end }}
{{- range $flag, $_ := $settings }}
  {{- if regexMatch "^(name|data-dir|wal-dir|config-file|force-new-cluster|root-password-file|journal(-schema|-durability|-password-file)?|(peer-)?(cert-file|key-file|trusted-ca-file|client-cert-auth|auto-tls)|backup-(target|interval|log-interval|retention|encrypt-to)|(listen-|initial-cluster|initial-advertise|auto-cluster|auto-restore|replica|join|discovery).*)$" $flag }}
    {{- fail (printf "Remove settings.%s, because the chart controls this flag. 'helm show values' lists what you can set instead." $flag) }}
  {{- end }}
{{- end }}
{{- range .Values.extraEnv }}
  {{- $flag := trimPrefix "ETCD_" .name | lower | replace "_" "-" }}
  {{- if and (hasPrefix "ETCD_" .name) (or .value .valueFrom) (hasKey $settings $flag) (not (kindIs "invalid" (get $settings $flag))) }}
    {{- fail (printf "The members wouldn't start with both settings.%s and %s. Move the value from extraEnv to settings." $flag .name) }}
  {{- end }}
{{- end }}
{{- $writable := list "/dev" "/tmp" "/var/lib/etcd" }}
{{- if $backup.existingClaim }}{{ $writable = append $writable "/backups" }}{{ end }}
{{- range .Values.extraVolumeMounts }}{{ if not .readOnly }}{{ $writable = append $writable .mountPath }}{{ end }}{{ end }}
{{- range $flag := list "audit-log" "log-outputs" }}
  {{- range $path := get $settings $flag | default "" | toString | splitList "," | compact }}
    {{- $isWritable := regexMatch "^(-|stdout|stderr|default)$" $path }}
    {{- range $writable }}{{ if hasPrefix (printf "%s/" (clean .)) (printf "%s/" (clean $path)) }}{{ $isWritable = true }}{{ end }}{{ end }}
    {{- if not $isWritable }}
      {{- fail (printf "settings.%s names %s, but the image is read-only. Use stdout, a file in /var/lib/etcd, or a volume from extraVolumeMounts." $flag $path) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if $journal.url }}
  {{- if not (regexMatch "^postgres(ql)?://" $journal.url) }}
    {{- fail "journal.url must begin with postgres://." }}
  {{- end }}
  {{- if regexMatch "://[^/@]*:.*@|[?&]password=" $journal.url }}
    {{- fail "Remove the password from journal.url, where anyone who can list pods would see it. Put it into a Secret, and name that in journal.existingSecret." }}
  {{- end }}
  {{- if not $journal.schema }}
    {{- fail "Set journal.schema to a name that no other cluster in this database uses." }}
  {{- end }}
  {{- if .Values.readReplicas.count }}
    {{- fail "A journal's members don't vote, so raise replicas instead of readReplicas.count." }}
  {{- end }}
  {{- if or .Values.maintenance $backup.restoreKeySecret }}
    {{- fail "maintenance and backup.restoreKeySecret recover volumes, and a journal's members have none. To restore a journal, use 'mainstay journal import', as docs/runbooks/journal.md describes." }}
  {{- end }}
{{- else }}
  {{- range $key := list "schema" "existingSecret" "tlsSecret" "create" }}
    {{- if get $journal $key }}
      {{- fail (printf "journal.%s is set, but journal.url is empty. Set it to the URL of the database." $key) }}
    {{- end }}
  {{- end }}
  {{- if gt (int .Values.replicas) 9 }}
    {{- fail "replicas can be at most 9, because every write waits for a majority of the members." }}
  {{- end }}
  {{- $quota := get $settings "quota-backend-bytes" }}
  {{- range .Values.extraEnv }}
    {{- if eq .name "ETCD_QUOTA_BACKEND_BYTES" }}{{ $quota = .value | default "unknown" }}{{ end }}
  {{- end }}
  {{- if or (not $quota) (eq (toString $quota) "0") }}{{ $quota = "2GiB" }}{{ end }}
  {{- if ge (include "mainstay.bytes" $quota | int64) (include "mainstay.bytes" .Values.storage.size | int64) }}
    {{- fail (printf "A volume of %s would be full before the quota of %s is reached. Raise storage.size, or lower settings.quota-backend-bytes. We recommend five times the quota plus 5 GiB." .Values.storage.size (toJson $quota | trimAll "\"")) }}
  {{- end }}
  {{- $spare := div (sub (int .Values.replicas) 1) 2 | max 1 }}
  {{- if gt (.Values.podDisruptionBudget | default dict | dig "maxUnavailable" 1 | int) $spare }}
    {{- fail (printf "podDisruptionBudget.maxUnavailable can be at most %d, or draining nodes could cost the cluster its quorum." $spare) }}
  {{- end }}
{{- end }}
{{- if and $backup.target $backup.existingClaim }}
  {{- fail "Set either backup.target or backup.existingClaim, not both." }}
{{- end }}
{{- range $key := list "credentialsSecret" "encryptTo" "restoreKeySecret" }}
  {{- if and (get $backup $key) (not (include "mainstay.backupTarget" $)) }}
    {{- fail (printf "backup.%s is set, but backups are off. Set backup.target or backup.existingClaim." $key) }}
  {{- end }}
{{- end }}
{{- if $backup.autoRestore }}
  {{- fail "backup.autoRestore was removed in Mainstay 2.0, so take it out of your values, or set it to false. Members that have lost all their volumes now wait until you run 'kubectl exec -it POD -- mainstay recover'." }}
{{- end }}
{{- if and (not $tls.client.enabled) (or $tls.client.requireCertificates $tls.client.existingSecret) }}
  {{- fail "tls.client.requireCertificates and tls.client.existingSecret need tls.client.enabled." }}
{{- end }}
{{- if and $tls.certManager.issuerRef (not (and $tls.certManager.enabled $tls.certManager.issuerRef.name)) }}
  {{- fail "tls.certManager.issuerRef needs a name, and tls.certManager.enabled." }}
{{- end }}
{{- if and .Values.monitoring.alerts (not .Values.monitoring.podMonitor) }}
  {{- fail "monitoring.alerts needs monitoring.podMonitor, because the alerts select the job that it creates." }}
{{- end }}

{{- /* The remaining checks compare the values with what is running, so "helm template" skips them. */}}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $old $journal.url }}
  {{- fail "An upgrade can't move the data from the volumes into a journal. Import it as docs/guides/journal-migration.md describes, and install a new release on that journal." }}
{{- end }}
{{- $running := $old | default (lookup "apps/v1" "Deployment" .Release.Namespace $name) }}
{{- $root := include "mainstay.rootSecret" . }}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
  {{- $containers := dig "spec" "template" "spec" "containers" list $running }}
  {{- if and $containers (eq (first $containers).name "mainstay") (not (contains "ETCD_ROOT_PASSWORD_FILE" (toJson $containers))) }}
    {{- fail "This upgrade would turn authentication on, which locks out your clients, and which a rollback doesn't undo. If you have forgotten your values, add --reset-then-reuse-values. Otherwise choose a root password, and set auth.existingSecret." }}
  {{- end }}
  {{- with lookup "v1" "Secret" .Release.Namespace $root }}
    {{- if not (hasKey .data $.Values.auth.secretKey) }}
      {{- fail (printf "Set auth.secretKey=%s, which is the key in the Secret %s." (keys .data | first) $root) }}
    {{- end }}
  {{- else }}
    {{- if and (contains (quote $root) (toJson $running)) (dig "status" "readyReplicas" 0 $running) }}
      {{- fail (printf "The Secret %s is missing, and the members wouldn't accept a new password. Restore it, or set another with 'mainstay user passwd root' in a running pod, and store that." $root) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- with lookup "apps/v1" "Deployment" .Release.Namespace $name }}
  {{- range (first .spec.template.spec.containers).env }}
    {{- if and (eq .name "ETCD_JOURNAL_SCHEMA") (ne .value $journal.schema) }}
      {{- fail (printf "This release keeps its data in the journal %q, and the upgrade would serve other data under the same name. Keep journal.url and journal.schema, or install a new release." .value) }}
    {{- end }}
    {{- if and (eq .name "ETCD_JOURNAL") $journal.url (ne (include "mainstay.database" .value) (include "mainstay.database" $journal.url)) }}
      {{- fail (printf "journal.url names another host or database. If that has a copy of the journal, old and new pods would accept writes separately. Stop all members before you make the copy. Then shut down or rename the old database, so that no rollback can return to it, and repeat this command. This stops the members: kubectl delete --namespace %s deployment %s --cascade=foreground" $.Release.Namespace $name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $otherChart := "If it comes from another etcd chart, install a new release instead, as docs/guides/bitnami.md describes." }}
{{- if and $old (ne (first $old.spec.template.spec.containers).name "mainstay") }}
  {{- fail (printf "The StatefulSet %s doesn't run Mainstay. %s" $name $otherChart) }}
{{- end }}
{{- /* We look at Services and pods too, because they remain when a StatefulSet is deleted for larger volumes. */}}
{{- $service := lookup "v1" "Service" .Release.Namespace $name }}
{{- if and .Release.IsUpgrade $service }}
  {{- if ne (dig "spec" "selector" "app.kubernetes.io/name" "" $service) (include "mainstay.name" .) }}
    {{- fail (printf "The Service %s would no longer find its pods, which have the labels %s. Set nameOverride to match them." $name (toJson $service.spec.selector)) }}
  {{- end }}
{{- else if and .Release.IsUpgrade (not $running) }}
  {{- range $version, $kind := dict "apps/v1" "StatefulSet" "v1" "Service" }}
    {{- range (lookup $version $kind $.Release.Namespace "").items }}
      {{- $labels := .metadata.labels | default dict }}
      {{- if and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (regexMatch (printf "^(etcd|mainstay|%s)-[0-9]" $.Chart.Name) (get $labels "helm.sh/chart")) }}
        {{- fail (printf "This upgrade would replace the %s %s with an empty cluster called %s. Keep the name with nameOverride or fullnameOverride. %s" $kind .metadata.name $name $otherChart) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- with dig "spec" "template" dict $old | default (lookup "v1" "Pod" .Release.Namespace (printf "%s-0" $name)) }}
  {{- $container := first .spec.containers }}
  {{- $hasPeerTls := contains "\"ETCD_PEER_CERT_FILE\"" (toJson .spec.containers) }}
  {{- if and $.Release.IsUpgrade (ne $hasPeerTls $tls.peer.enabled) }}
    {{- fail (printf "Set tls.peer.enabled=%t, as in the running cluster. Members with and without TLS can't reach each other." $hasPeerTls) }}
  {{- end }}
  {{- range $container.env }}
    {{- if and (eq .name "ETCD_PEER_CERT_ALLOWED_CN") (ne .value $tls.peer.commonName) }}
      {{- fail (printf "Set tls.peer.commonName=%s, as in the running cluster. Members with different names refuse each other." .value) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) }}
  {{- $class := include "mainstay.storageClass" $ }}
  {{- if and (not $old) (eq .status.phase "Pending") $class (ne $class (.spec.storageClassName | default "")) }}
    {{- fail (printf "The claim %s is still waiting for a volume of another storage class. First delete the claims that 'kubectl get pvc' shows as Pending." .metadata.name) }}
  {{- end }}
{{- end }}
{{- with and .Release.IsInstall (not $journal.url) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-%d" $name (int .Values.replicas))) }}
  {{- fail (printf "The claim %s is left from a larger cluster, which a later scale-up could bring back beside this one. Install with as many replicas as that cluster had, or delete the surplus claims if you no longer need their data." .metadata.name) }}
{{- end }}
{{- with $old }}
  {{- range .spec.volumeClaimTemplates }}
    {{- $size := .spec.resources.requests.storage }}
    {{- $class := .spec.storageClassName | default "" }}
    {{- if or (ne $size $.Values.storage.size) (ne $class (include "mainstay.storageClass" $)) }}
      {{- fail (printf "Kubernetes can't change the volumes of a StatefulSet. Set storage.size=%s and storage.className=%q, or see 'Growing the volumes' in docs/guides/kubernetes.md." $size $class) }}
    {{- end }}
  {{- end }}
  {{- /* Members leave before Helm applies the rest, so nothing in that rest may be able to fail. */}}
  {{- $values := dig "metadata" "annotations" "mainstay/values" "" . }}
  {{- $change := sub (int $.Values.replicas) (int .spec.replicas) }}
  {{- if and (ne $values (include "mainstay.checksum" $)) (or (lt $change 0) (and (gt $change 0) (not $values))) }}
    {{- fail (printf "Keep replicas=%d while you change the chart or other values, and scale afterwards." (int .spec.replicas)) }}
  {{- end }}
{{- end }}
