{{- /* The members follow changes of this file, so nothing in their pods may depend on its content. */}}
{{- with .Values.limits }}
{{- $seen := dict }}
{{- range . }}
  {{- if hasKey $seen .prefix }}{{ fail (printf "limits has the prefix %s twice. Put its bytes and keys in one entry." .prefix) }}{{ end }}
  {{- $_ := set $seen .prefix true }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mainstay.fullname" $ }}-limits
  {{- include "mainstay.metadata" (list $) | nindent 2 }}
data:
  limits: |
    {{- range . }}
    {{ .prefix }}
    {{- if hasKey . "bytes" }} bytes={{ if kindIs "string" .bytes }}{{ .bytes }}{{ else }}{{ int64 .bytes }}{{ end }}{{ end }}
    {{- if hasKey . "keys" }} keys={{ int64 .keys }}{{ end }}
    {{- if .warn }} warn{{ end }}
    {{- end }}
{{- end }}
