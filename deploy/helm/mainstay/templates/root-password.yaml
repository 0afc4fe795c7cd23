{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
{{- $name := include "mainstay.rootSecret" . }}
{{- $old := lookup "v1" "Secret" .Release.Namespace $name }}
# The password lives on in the volumes and the backups, so this Secret survives "helm uninstall". It is immutable so
# that applying the output of "helm template" again, which contains a new password, can't destroy the real one.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "mainstay.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
immutable: true
data:
  {{- $old.data | default (dict .Values.auth.secretKey (randAlphaNum 32 | b64enc)) | toYaml | nindent 2 }}
{{- end }}
