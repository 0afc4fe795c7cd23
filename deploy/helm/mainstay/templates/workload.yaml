{{- $name := include "mainstay.fullname" . }}
{{- $scheme := include "mainstay.clientScheme" . }}
{{- $tls := .Values.tls }}
{{- $journal := .Values.journal.url }}
{{- $hasPeerTls := and $tls.peer.enabled (not $journal) }}
{{- $account := .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary $name "default") }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  {{- include "mainstay.metadata" (list . .Values.serviceAccount.annotations) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- range $isReplica := gt (int .Values.readReplicas.count) 0 | ternary (list false true) (list false) }}
{{- with $ }}
{{- $workload := $isReplica | ternary (printf "%s-replica" $name) $name }}
{{- $component := list $ ($isReplica | ternary "replica" "etcd") }}
{{- $backup := $isReplica | ternary dict .Values.backup }}
---
apiVersion: apps/v1
kind: {{ if $journal }}Deployment{{ else }}StatefulSet{{ end }}
metadata:
  name: {{ $workload }}
  {{- include "mainstay.metadata" (list . (dict "mainstay/values" (include "mainstay.checksum" .))) | nindent 2 }}
spec:
  replicas: {{ $isReplica | ternary .Values.readReplicas.count .Values.replicas }}
  {{- if $journal }}
  {{- /* If each member needs a node of its own, there may be no room for a new one until an old one has stopped. */}}
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: {{ eq .Values.antiAffinity "required" | ternary 1 0 }}
  {{- else }}
  serviceName: {{ $workload }}-headless
  # A new cluster forms only when all of its members are running.
  podManagementPolicy: Parallel
  {{- end }}
  selector:
    matchLabels:
      {{- include "mainstay.selector" $component | nindent 6 }}
  {{- /* Nothing in the pod template may depend on replicas, or scaling would restart the members. */}}
  template:
    metadata:
      labels:
        {{- include "mainstay.podLabels" $component | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "mainstay.pod" . | nindent 6 }}
      serviceAccountName: {{ $account }}
      automountServiceAccountToken: false
      # Leaves time to hand over leadership and to upload the rest of the log archive.
      terminationGracePeriodSeconds: {{ .Values.maintenance | ternary 1 60 }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- $members := dict "matchLabels" (include "mainstay.selector" $component | fromYaml) | toJson }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{ $members }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector: {{ $members }}
            {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.initContainers }}
      initContainers:
        {{- tpl (toYaml .) $ | nindent 8 }}
      {{- end }}
      containers:
        - name: mainstay
          {{- include "mainstay.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          # The image has no "sleep", so a proxy that nobody uses keeps the pod running.
          command: [/usr/local/bin/mainstay, gateway, start]
          {{- else }}
          command:
            - /usr/local/bin/mainstay
            - server
            {{- include "mainstay.flags" . | nindent 12 }}
          {{- end }}
          # The settings are variables so that commands such as "mainstay recover" inherit them.
          env:
            {{- include "mainstay.serverEnv" (list $ $isReplica) | nindent 12 }}
            # These let "kubectl exec" run the commands of mainstay and etcdctl without any flags.
            - name: ETCDCTL_ENDPOINTS
              {{- if $journal }}
              value: {{ $scheme }}://localhost:2379
              {{- else }}
              value: {{ $scheme }}://$(ETCD_NAME).{{ include ($isReplica | ternary "mainstay.replicaDomain" "mainstay.domain") . }}:2379
              {{- end }}
            {{- if $tls.client.enabled }}
            - {name: ETCDCTL_CACERT, value: /etc/mainstay/client/ca.crt}
            {{- end }}
            {{- if $tls.client.requireCertificates }}
            - {name: ETCDCTL_CERT, value: /etc/mainstay/client/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/mainstay/client/tls.key}
            {{- end }}
            {{- if .Values.auth.enabled }}
            - {name: ETCDCTL_USER, value: root}
            - name: ETCDCTL_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ include "mainstay.rootSecret" . }}
                  key: {{ .Values.auth.secretKey | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $backup.credentialsSecret }}
          envFrom:
            - secretRef:
                name: {{ . | quote }}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379, protocol: TCP}
            {{- if not $journal }}
            - {name: peer, containerPort: 2380, protocol: TCP}
            {{- end }}
            - {name: metrics, containerPort: 2381, protocol: TCP}
          {{- if not .Values.maintenance }}
          # Opening a large database can take a while, so allow half an hour.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            {{- .Values.startupProbe | default dict | mergeOverwrite (dict "periodSeconds" 2 "timeoutSeconds" 2 "failureThreshold" 900) | toYaml | nindent 12 }}
          # This doesn't depend on a quorum, which a restart wouldn't bring back.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            {{- .Values.livenessProbe | default dict | mergeOverwrite (dict "periodSeconds" 15 "timeoutSeconds" 10 "failureThreshold" 8) | toYaml | nindent 12 }}
          # Succeeds on a member that has caught up and can vote or use its journal, so a rolling update waits for that.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            {{- if not (or $journal (hasKey (.Values.readinessProbe | default dict) "initialDelaySeconds")) }}
            # A replaced pod has a new address, and cluster DNS may serve the old one for 30 seconds. The delay ensures
            # that two replaced members can find each other before a third one stops.
            initialDelaySeconds: 15
            {{- end }}
            {{- .Values.readinessProbe | default dict | mergeOverwrite (dict "periodSeconds" 3 "timeoutSeconds" 3 "failureThreshold" 3) | toYaml | nindent 12 }}
          {{- end }}
          resources:
            {{- and $isReplica .Values.readReplicas.resources | default .Values.resources | toYaml | nindent 12 }}
          {{- $secrets := dict "backup" $backup.credentialsSecret "restore" $backup.restoreKeySecret }}
          {{- if $tls.client.enabled }}{{ $_ := set $secrets "client" (include "mainstay.clientSecret" .) }}{{ end }}
          {{- if $hasPeerTls }}{{ $_ := set $secrets "peer" (include "mainstay.peerSecret" .) }}{{ end }}
          {{- if .Values.auth.enabled }}{{ $_ := set $secrets "root" (include "mainstay.rootSecret" .) }}{{ end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tmp, mountPath: /tmp}
            {{- if $journal }}
            {{- include "mainstay.journalMounts" . | trim | nindent 12 }}
            {{- else if not $isReplica }}
            - {name: members, mountPath: /etc/mainstay/members, readOnly: true}
            {{- end }}
            {{- if .Values.limits }}
            - {name: limits, mountPath: /etc/mainstay/limits, readOnly: true}
            {{- end }}
            - {name: namespace, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- range $volume, $secret := $secrets }}
            {{- if $secret }}
            - {name: {{ $volume }}, mountPath: /etc/mainstay/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- if $backup.existingClaim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.sidecars }}
        {{- tpl (toYaml .) $ | nindent 8 }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if $journal }}
        # Only a cache. A new pod loads the data from the journal.
        - name: data
          emptyDir: {}
        {{- include "mainstay.journalVolumes" . | trim | nindent 8 }}
        {{- else if not $isReplica }}
        - name: members
          configMap:
            name: {{ $name }}-member-list
        {{- end }}
        {{- if .Values.limits }}
        - name: limits
          configMap:
            name: {{ $name }}-limits
        {{- end }}
        # The members get no API token, but "mainstay doctor" needs the namespace for the commands that it suggests.
        - name: namespace
          downwardAPI:
            items:
              - path: namespace
                fieldRef:
                  fieldPath: metadata.namespace
        {{- range $volume, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $volume }}
          secret:
            secretName: {{ $secret | quote }}
            defaultMode: 288 # 0440
            {{- if eq $volume "root" }}
            items:
              - {key: {{ $.Values.auth.secretKey | quote }}, path: password}
            {{- end }}
        {{- end }}
        {{- end }}
        {{- with $backup.existingClaim }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ . | quote }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- tpl (toYaml .) $ | nindent 8 }}
        {{- end }}
  {{- if not $journal }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with include "mainstay.storageClass" . }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
  {{- end }}
{{- end }}
{{- end }}
{{- /* "helm upgrade --reuse-values" leaves out the values that the previous chart lacked. */}}
{{- $budget := .Values.podDisruptionBudget | default dict }}
{{- if dig "enabled" true $budget }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "mainstay.metadata" (list .) | nindent 2 }}
spec:
  maxUnavailable: {{ dig "maxUnavailable" 1 $budget }}
  selector:
    matchLabels:
      {{- include "mainstay.memberSelector" . | nindent 6 }}
{{- end }}
