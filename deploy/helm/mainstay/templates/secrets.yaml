{{- /*
Each port has its own CA, so that no client certificate is ever valid on the peer port. All members share one
certificate per port, whose wildcard also covers members that are added later.

Nothing secret is generated here, because Argo CD would get something new each time. Either cert-manager or a Job of ours
does that inside the cluster.
*/}}
{{- $name := include "mainstay.fullname" . }}
{{- $namespace := .Release.Namespace }}
{{- $manager := .Values.tls.certManager }}
{{- $needsSelfSigned := false }}
{{- $certificates := list }}
{{- $secrets := list }}

{{- range $port := empty .Values.journal.url | ternary (list "client" "peer") (list "client") }}
{{- $values := get $.Values.tls $port }}
{{- if and $values.enabled (not $values.existingSecret) }}
{{- $caName := printf "%s-%s-ca" $name $port }}
{{- $secretName := printf "%s-%s-tls" $name $port }}
{{- $commonName := $values.commonName | default $name }}
{{- $hosts := list (printf "*.%s" (include "mainstay.domain" $)) }}
{{- $services := list $name }}
{{- if $.Values.readReplicas.count }}
  {{- $hosts = append $hosts (printf "*.%s" (include "mainstay.replicaDomain" $)) }}
  {{- $services = append $services (printf "%s-replica" $name) }}
{{- end }}
{{- if eq $port "client" }}
  {{- range $services }}
    {{- $service := printf "%s.%s.svc" . $namespace }}
    {{- $hosts = concat $hosts (list . (printf "%s.%s" . $namespace) $service (printf "%s.%s" $service $.Values.clusterDomain)) }}
  {{- end }}
  {{- $hosts = concat $hosts (list (printf "*.%s-headless.%s.svc" $name $namespace) "localhost" "127.0.0.1") $values.extraHosts }}
{{- end }}
{{- $addresses := list }}
{{- $names := list }}
{{- range uniq $hosts }}
  {{- if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end }}
{{- end }}

{{- if $manager.enabled }}
{{- $issuer := eq $port "client" | ternary $manager.issuerRef dict }}
{{- if not $issuer }}
{{- $needsSelfSigned = true }}
{{- $issuer = dict "kind" "Issuer" "name" $caName }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $caName }}
  {{- include "mainstay.metadata" (list $) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $caName }}
  secretName: {{ $caName }}
  duration: 87600h
  # With the same key, certificates from before and after a renewal of the CA accept each other.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $caName }}
  {{- include "mainstay.metadata" (list $) | nindent 2 }}
spec:
  ca:
    secretName: {{ $caName }}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secretName }}
  {{- include "mainstay.metadata" (list $) | nindent 2 }}
spec:
  commonName: {{ $commonName | quote }}
  secretName: {{ $secretName }}
  dnsNames: {{ toJson $names }}
  {{- with $addresses }}
  ipAddresses: {{ toJson . }}
  {{- end }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {{ toJson $issuer }}

{{- else }}
{{- /* Running pods keep the files of a deleted Secret, but would load a certificate from a new CA. */}}
{{- $running := lookup "apps/v1" (empty $.Values.journal.url | ternary "StatefulSet" "Deployment") $namespace $name }}
{{- $isInUse := and (contains (quote $secretName) (toJson $running)) (dig "status" "readyReplicas" 0 $running) }}
{{- if and $isInUse (not (lookup "v1" "Secret" $namespace $caName)) (not (lookup "v1" "Secret" $namespace $secretName)) }}
  {{- fail (printf "The Secrets %s and %s are missing, and nobody would trust a new CA. Restore them. If you do want a new CA, stop the members first: kubectl delete --namespace %s %s %s" $caName $secretName $namespace (lower $running.kind) $name) }}
{{- end }}
{{- $certificates = append $certificates (dict "authority" $caName "secret" $secretName "commonName" $commonName "hosts" (uniq $hosts)) }}
{{- $secrets = concat $secrets (list $caName $secretName) }}
{{- end }}
{{- end }}
{{- end }}

{{- if $needsSelfSigned }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  {{- include "mainstay.metadata" (list .) | nindent 2 }}
spec:
  selfSigned: {}
{{- end }}

{{- /* Clients go on trusting the CAs, and the password lives on in volumes and backups, so no tool may delete these. */}}
{{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
{{- $_ := set $keep "argocd.argoproj.io/compare-options" "IgnoreExtraneous" }}
{{- $wanted := dict "certificates" $certificates "metadata" (include "mainstay.metadata" (list . $keep) | fromYaml) }}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
  {{- $_ := set $wanted "password" (list (include "mainstay.rootSecret" .) .Values.auth.secretKey) }}
  {{- $secrets = append $secrets (include "mainstay.rootSecret" .) }}
{{- end }}

{{- /* Version 1.1.0 rendered these Secrets. They stay in such a release as they are, so that it can be rolled back. */}}
{{- range $secret := $secrets }}
{{- $old := lookup "v1" "Secret" $namespace $secret }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $old) $.Release.Name }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  {{- include "mainstay.metadata" (list $ $keep) | nindent 2 }}
{{ pick $old "type" "immutable" "data" | toYaml }}
{{- end }}
{{- end }}

{{- define "mainstay.secretsJob" -}}
{{- $root := first . -}}
backoffLimit: 20
template:
  metadata:
    labels:
      {{- include "mainstay.podLabels" (list $root "hook") | nindent 6 }}
  spec:
    {{- include "mainstay.pod" $root | nindent 4 }}
    serviceAccountName: {{ include "mainstay.fullname" $root }}-secrets
    restartPolicy: OnFailure
    containers:
      - name: secrets
        {{- include "mainstay.jobContainer" $root | nindent 8 }}
        command: [/usr/local/bin/mainstay, helm-hook, secrets]
        args: {{ rest . | toJson }}
{{- end }}

{{- if $secrets }}
{{- $flag := printf "--wanted=%s" (toJson $wanted) }}
{{- $job := include "mainstay.secretsJob" (list . $flag "--create") }}
{{- $rule := dict "resources" (list "secrets") "resourceNames" $secrets "verbs" (list "get" "create" "patch") }}
{{- $short := trunc 46 $name | trimSuffix "-" }}
---
{{ include "mainstay.account" (list . (printf "%s-secrets" $name) (include "mainstay.metadata" (list .)) $rule) }}
---
# A Job can't be changed, so its name changes with its content. It also runs again for each of Helm's revisions.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $short }}-secrets-{{ print $job .Release.Revision | sha256sum | trunc 8 }}
  {{- include "mainstay.metadata" (list . (dict "argocd.argoproj.io/sync-options" "Force=true,Replace=true")) | nindent 2 }}
spec:
  {{- $job | nindent 2 }}
{{- if $certificates }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $short }}-renew
  {{- include "mainstay.metadata" (list .) | nindent 2 }}
spec:
  schedule: 17 4 * * *
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      {{- include "mainstay.secretsJob" (list . $flag) | nindent 6 }}
{{- end }}
{{- end }}
