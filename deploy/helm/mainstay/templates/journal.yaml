{{- /* A member never creates its journal, because a wrong URL must not look like an empty cluster. */}}
{{- if .Values.journal.create }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "mainstay.fullname" . }}-create
  {{- include "mainstay.hookMetadata" (list . "pre-install" 0) | nindent 2 }}
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "mainstay.podLabels" (list . "hook") | nindent 8 }}
    spec:
      {{- include "mainstay.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: create
          {{- include "mainstay.jobContainer" . | nindent 10 }}
          command: [/usr/local/bin/mainstay, journal, create]
          env:
            {{- include "mainstay.journalEnv" . | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- include "mainstay.journalMounts" . | trim | nindent 12 }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- include "mainstay.journalVolumes" . | trim | nindent 8 }}
{{- end }}
