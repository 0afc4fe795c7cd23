apiVersion: apps/v1
kind: Deployment
metadata:
  annotations:
    deployment.kubernetes.io/revision: "2"
    kubectl.kubernetes.io/last-applied-configuration: |
      {"apiVersion":"apps/v1","kind":"Deployment","metadata":{"annotations":{},"labels":{"app":"web"},"name":"web","namespace":"shop"},"spec":{"replicas":3,"selector":{"matchLabels":{"app":"web"}},"template":{"metadata":{"labels":{"app":"web"}},"spec":{"containers":[{"args":["--port=8080","yes","1.0"],"env":[{"name":"LOG_LEVEL","value":"info"},{"name":"DB_PASSWORD","valueFrom":{"secretKeyRef":{"key":"login","name":"db"}}}],"image":"registry.example.com/web:1.4.2","livenessProbe":{"tcpSocket":{"port":8080}},"name":"web","ports":[{"containerPort":8080,"name":"http"}],"readinessProbe":{"httpGet":{"path":"/ready","port":"http"}},"resources":{"limits":{"cpu":1},"requests":{"cpu":"250m","memory":"256Mi"}},"securityContext":{"privileged":false,"runAsUser":0}}],"imagePullSecrets":[{"name":"pull"}],"volumes":[{"name":"db","secret":{"secretName":"db"}},{"emptyDir":{},"name":"tmp"}]}}}}
  creationTimestamp: "2026-12-25T05:25:57Z"
  generation: 3
  labels:
    app: web
  name: web
  namespace: shop
  resourceVersion: "391"
  uid: ccc28277-47d6-473f-a2a3-8e1eefd3aaef
spec:
  progressDeadlineSeconds: 600
  replicas: 5
  revisionHistoryLimit: 10
  selector:
    matchLabels:
      app: web
  strategy:
    rollingUpdate:
      maxSurge: 25%
      maxUnavailable: 25%
    type: RollingUpdate
  template:
    metadata:
      labels:
        app: web
    spec:
      containers:
      - args:
        - --port=8080
        - "yes"
        - "1.0"
        env:
        - name: LOG_LEVEL
          value: info
        - name: DB_PASSWORD
          valueFrom:
            secretKeyRef:
              key: login
              name: db
        image: registry.example.com/web:1.5.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 3
          periodSeconds: 10
          successThreshold: 1
          tcpSocket:
            port: 8080
          timeoutSeconds: 1
        name: web
        ports:
        - containerPort: 8080
          name: http
          protocol: TCP
        readinessProbe:
          failureThreshold: 3
          httpGet:
            path: /ready
            port: http
            scheme: HTTP
          periodSeconds: 10
          successThreshold: 1
          timeoutSeconds: 1
        resources:
          limits:
            cpu: "1"
          requests:
            cpu: 250m
            memory: 256Mi
        securityContext:
          privileged: false
          runAsUser: 0
        terminationMessagePath: /dev/termination-log
        terminationMessagePolicy: File
      dnsPolicy: ClusterFirst
      imagePullSecrets:
      - name: pull
      restartPolicy: Always
      schedulerName: default-scheduler
      securityContext: {}
      terminationGracePeriodSeconds: 30
      volumes:
      - name: db
        secret:
          defaultMode: 420
          secretName: db
      - emptyDir: {}
        name: tmp
status:
  conditions:
  - lastTransitionTime: "2026-12-25T05:25:57Z"
    lastUpdateTime: "2026-12-25T05:25:57Z"
    message: Deployment does not have minimum availability.
    reason: MinimumReplicasUnavailable
    status: "False"
    type: Available
  - lastTransitionTime: "2026-12-25T05:25:57Z"
    lastUpdateTime: "2026-12-25T05:26:13Z"
    message: ReplicaSet "web-67ccc86cc9" is progressing.
    reason: ReplicaSetUpdated
    status: "True"
    type: Progressing
  observedGeneration: 3
  replicas: 7
  unavailableReplicas: 7
  updatedReplicas: 3
