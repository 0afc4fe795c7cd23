{{- /*
Before an upgrade may change anything, a Job tries the new image and the settings. A second one lets surplus members
leave, and waits until the cluster can spare a member for a restart. Helm doesn't render a chart again for a rollback, so
nothing here may depend on the current number of members. docs/decisions/helm-chart.md has the reasoning.
*/}}
{{- $name := include "mainstay.fullname" . }}
{{ include "mainstay.upgradeHook" (list . "settings" 0) }}
      automountServiceAccountToken: false
      containers:
        {{- range $isReplica := gt (int .Values.readReplicas.count) 0 | ternary (list false true) (list false) }}
        - name: {{ $isReplica | ternary "replica" "member" }}
          {{- include "mainstay.jobContainer" $ | nindent 10 }}
          {{- /* We leave out whatever refers to another variable, or to a Secret that this upgrade has yet to create. */}}
          command:
            - /usr/local/bin/mainstay
            - helm-hook
            - settings
            - --
            {{- regexReplaceAll "(?m)^.*\\$\\(.*$" (include "mainstay.flags" $) "" | nindent 12 }}
          env:
            {{- include "mainstay.serverEnv" (list $ $isReplica) | nindent 12 }}
            {{- range $.Values.extraEnv }}
            {{- if and (hasKey . "value") (not (contains "$(" (toString .value))) }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
        {{- end }}
{{- if .Values.maintenance }}
{{- /* Helm can bring this value back from an old revision. Argo CD renders as for an installation, which has to pass. */}}
---
{{ include "mainstay.upgradeHook" (list . "refusal" 0) | replace (.Release.IsUpgrade | ternary "" "pre-upgrade,") "" }}
      automountServiceAccountToken: false
      containers:
        - name: refusal
          {{- include "mainstay.jobContainer" . | nindent 10 }}
          command: [/usr/local/bin/mainstay, helm-hook, maintenance]
{{- end }}
{{- if not .Values.journal.url }}
{{- $metadata := include "mainstay.hookMetadata" (list . "pre-upgrade,pre-rollback" -1) }}
{{- $rule := dict "resources" (list "configmaps") "resourceNames" (list (printf "%s-member-list" $name)) "verbs" (list "get" "patch") }}
---
{{ include "mainstay.account" (list . (printf "%s-check" $name) $metadata $rule) }}
---
{{ include "mainstay.upgradeHook" (list . "check" 1) }}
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
