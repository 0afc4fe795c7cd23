{{- $name := include "mainstay.fullname" . }}
{{- $job := include "mainstay.job" . }}
{{- $metadata := include "mainstay.metadata" (list . dict .Values.monitoring.labels) | fromYaml }}
{{- if .Values.monitoring.podMonitor }}
{{- /* Read replicas get a job of their own, so that the alerts don't count them towards the quorum. */}}
{{- range $suffix := gt (int .Values.readReplicas.count) 0 | ternary (list "" "-replica") (list "") }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}{{ $suffix }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "mainstay.selector" (list $ (empty $suffix | ternary "etcd" "replica")) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ print $job $suffix | quote }}}
        # A member keeps its name when its pod is replaced, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- /* Each release watches only its own job, or two releases would both raise every alert. */}}
  {{- $selector := printf "job=%q, namespace=%q" $job .Release.Namespace }}
  {{- $rules := .Files.Get "files/alerts.yaml" | replace "job=~\".*(etcd|mainstay).*\"" $selector }}
  {{- $rules = replace "runbook_url: docs/" (printf "runbook_url: %s/" (trimSuffix "/" .Values.monitoring.docsUrl)) $rules }}
  {{- fromYaml $rules | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
{{- $_ := set $metadata.labels "grafana_dashboard" (get $metadata.labels "grafana_dashboard" | default "1") }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  {{- toYaml $metadata | nindent 2 }}
data:
  mainstay.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
