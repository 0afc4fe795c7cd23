{{- /*
Before an upgrade may change anything, a Job tries the new image and the settings. It then lets surplus members leave,
and waits until the cluster can spare a member for a restart. Helm doesn't render a chart again for a rollback, so nothing
here may depend on the current number of members. docs/decisions/helm-chart.md has the reasoning.
*/}}
{{- $name := include "mainstay.fullname" . }}
{{- $events := "pre-upgrade,pre-rollback" }}
{{- $hasMembers := not .Values.journal.url }}
{{- if $hasMembers }}
{{- $rule := dict "resources" (list "configmaps") "resourceNames" (list (printf "%s-member-list" $name)) "verbs" (list "get" "patch") }}
{{ include "mainstay.account" (list . (printf "%s-check" $name) (include "mainstay.hookMetadata" (list . $events -1)) $rule) }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check
  {{- include "mainstay.hookMetadata" (list . $events 0) | nindent 2 }}
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "mainstay.podLabels" (list . "hook") | nindent 8 }}
    spec:
      {{- include "mainstay.pod" . | nindent 6 }}
      automountServiceAccountToken: {{ $hasMembers }}
      restartPolicy: Never
      {{ $hasMembers | ternary "initContainers" "containers" }}:
        - name: settings
          {{- include "mainstay.jobContainer" . | nindent 10 }}
          command:
            - /usr/local/bin/mainstay
            - helm-hook
            - settings
            - --
            {{- include "mainstay.flags" . | nindent 12 }}
          env:
            {{- include "mainstay.serverEnv" (list . false) | nindent 12 }}
            {{- /* The others may refer to a Secret that this upgrade has yet to create. */}}
            {{- range .Values.extraEnv }}
            {{- if and (hasKey . "value") (not (contains "$(" (toString .value))) }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
      {{- if $hasMembers }}
      serviceAccountName: {{ $name }}-check
      containers:
        - name: check
          {{- include "mainstay.jobContainer" . | nindent 10 }}
          command: [/usr/local/bin/mainstay, helm-hook]
          args:
            - --statefulset={{ $name }}
            - --domain={{ include "mainstay.domain" . }}
            - --replicas={{ .Values.replicas }}
            - --member-list={{ $name }}-member-list
            {{- if .Values.tls.peer.enabled }}
            - --tls-dir=/etc/mainstay/peer
          volumeMounts:
            - {name: peer, mountPath: /etc/mainstay/peer, readOnly: true}
      volumes:
        - name: peer
          secret:
            secretName: {{ include "mainstay.peerSecret" . | quote }}
            defaultMode: 288 # 0440
            # Argo CD also runs this hook before the first installation, when the Secret doesn't exist yet.
            optional: true
            {{- end }}
      {{- end }}
