{{- $name := include "mainstay.fullname" . }}
{{- if not .Values.journal.url }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-member-list
  {{- include "mainstay.metadata" (list .) | nindent 2 }}
data:
  members: |
    {{- range until (int .Values.replicas) }}
    {{ $name }}-{{ . }}={{ include "mainstay.peerScheme" $ }}://{{ $name }}-{{ . }}.{{ include "mainstay.domain" $ }}:2380
    {{- end }}
{{- end }}
