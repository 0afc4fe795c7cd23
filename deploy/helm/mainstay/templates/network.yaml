{{- $name := include "mainstay.fullname" . }}
{{- $hasPeers := not .Values.journal.url }}
{{- $service := .Values.service }}
{{- $components := dict "etcd" $name }}
{{- if .Values.readReplicas.count }}{{ $_ := set $components "replica" (printf "%s-replica" $name) }}{{ end }}
{{- range $component, $workload := $components }}
{{- $options := eq $component "etcd" | ternary $service dict }}
---
# The address for clients. It leads only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $workload }}
  {{- include "mainstay.metadata" (list $ $options.annotations $options.labels) | nindent 2 }}
spec:
  {{- range $key, $value := omit $options "annotations" "labels" "nodePort" }}
  {{- with $value }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "mainstay.selector" (list $ $component) | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client, protocol: TCP{{ with $options.nodePort }}, nodePort: {{ . }}{{ end }}}
{{- if $hasPeers }}
---
# Gives each member a DNS name, even before it is ready, because the members need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $workload }}-headless
  {{- include "mainstay.metadata" (list $) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "mainstay.selector" (list $ $component) | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client, protocol: TCP}
    - {name: peer, port: 2380, targetPort: peer, protocol: TCP}
{{- end }}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
{{- $own := dict "matchLabels" (include "mainstay.releaseSelector" . | fromYaml) | toJson }}
{{- /* OpenShift's DNS pods listen on port 5353. */}}
{{- $dns := "ports: [{port: 53, protocol: UDP}, {port: 53}, {port: 5353, protocol: UDP}, {port: 5353}]" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  {{- include "mainstay.metadata" (list .) | nindent 2 }}
spec:
  podSelector: {{ $own }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 2379}{{ if $hasPeers }}, {port: 2380}{{ end }}]
      from: [{podSelector: {{ $own }}}]
    - ports: [{port: 2379}]
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports: [{port: 2381}]
  egress:
    - to: [{podSelector: {{ $own }}}]
    - {{ $dns }}
    {{- range .Values.networkPolicy.egress }}
    - {{ toJson . }}
    {{- end }}
{{- /* The jobs also need the Kubernetes API. Those that are hooks can run before any other resource exists. */}}
{{- $hook := include "mainstay.hookMetadata" (list . "pre-install,pre-upgrade,pre-rollback" -1) }}
{{- range $suffix, $metadata := dict "jobs" (include "mainstay.metadata" (list .)) "hooks" $hook }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-{{ $suffix }}
  {{- $metadata | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mainstay.selector" (list $ "hook") | nindent 6 }}
  policyTypes: [Egress]
  egress:
    - to: [{podSelector: {{ $own }}}]
    - {{ $dns }}
    - ports: [{port: 443}, {port: 6443}]
    {{- range $.Values.networkPolicy.egress }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
{{- end }}
