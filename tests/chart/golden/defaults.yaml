---
# mokv/templates/create-key.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: mokv-key
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: mokv-key
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
rules:
  # The Job uses server-side apply, where the names limit `create` too.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: ["mokv-key","mokv-client"]
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: mokv-key
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: mokv-key
subjects:
  - kind: ServiceAccount
    name: mokv-key
    namespace: default
---
apiVersion: batch/v1
kind: Job
metadata:
  name: mokv-key-321068
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
spec:
  # A Job with a generated selector can't be replaced.
  manualSelector: true
  selector:
    matchLabels:
      mokv/job: mokv-key-321068
  template:
    metadata:
      labels:
        mokv/job: mokv-key-321068
    spec:
      restartPolicy: OnFailure
      serviceAccountName: mokv-key
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: create-key
          image: "mokv:0.1.0"
          imagePullPolicy: IfNotPresent
          args: ["kubernetes","create-key","--client-secret=mokv-client","--secret=mokv-key","--namespace=default"]
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {cpu: 500m, memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
---
# mokv/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mokv
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
spec:
  # Leaves a majority of three or more pods, also after `kubectl scale`.
  maxUnavailable: 1
  # A pod that is not ready may be evicted only while all others are ready. Its volume may be needed for a majority, and some machines lose
  # their volumes when they are drained.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels:
      app.kubernetes.io/name: mokv
      app.kubernetes.io/instance: mokv
      app.kubernetes.io/component: node
---
# mokv/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: mokv
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
# The pods that need a token ask for it themselves.
automountServiceAccountToken: false
---
# To see how many replicas this StatefulSet is to have, and nothing else.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: mokv
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [mokv]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: mokv
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: mokv
subjects:
  - kind: ServiceAccount
    name: mokv
    namespace: default
---
# mokv/templates/services.yaml
# The nodes among themselves, whether they are ready or not: they have to find each other before they can be.
apiVersion: v1
kind: Service
metadata:
  name: mokv-peers
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/component: node
  ports:
    - name: grpc
      port: 8400
      targetPort: grpc
      # h2c is HTTP/2 without TLS. In the mode prefer, nodes connect with and without TLS.
      appProtocol: https
    - name: serf-tcp
      port: 8401
      targetPort: serf-tcp
    - name: serf-udp
      port: 8401
      targetPort: serf-udp
      protocol: UDP
---
# Clients: every node that is ready takes every request.
apiVersion: v1
kind: Service
metadata:
  name: mokv
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
    mokv/role: client
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/component: node
  ports:
    - name: grpc
      port: 8400
      targetPort: grpc
      appProtocol: https
    - name: metrics
      port: 4000
      targetPort: metrics
---
# mokv/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: mokv
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
  annotations:
    # The value, to see whether it was changed.
    mokv.io/replicas: "3"
    # Limits the number of pods that form a cluster.
    mokv.io/installed-replicas: "3"
    # The TLS modes that pods may have until an upgrade is finished.
    mokv.io/tls-modes: "require"
spec:
  replicas: 3
  serviceName: mokv-peers
  # A pod is ready only when its cluster has a leader: one after the other, the first would wait for the second for ever.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # A node that is ready has caught up; a moment more shows whether it stays so before the next one is stopped.
  minReadySeconds: 2
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: mokv
      app.kubernetes.io/instance: mokv
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: mokv
        app.kubernetes.io/instance: mokv
        app.kubernetes.io/component: node
      annotations:
        kubectl.kubernetes.io/default-container: mokv
    spec:
      serviceAccountName: mokv
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: mokv
                    app.kubernetes.io/instance: mokv
                    app.kubernetes.io/component: node
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: mokv
              app.kubernetes.io/instance: mokv
              app.kubernetes.io/component: node
      containers:
        - name: mokv
          image: "mokv:0.1.0"
          imagePullPolicy: IfNotPresent
          # Does not close an open release unless the operator has chosen to.
          args: [kubernetes, serve, --volume=/var/lib/mokv, "--endpoints=mokv.default.svc.cluster.local:8400"]
          env:
            - name: MOKV_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Another one only if the pod was replaced, not if its container was restarted.
            - name: MOKV_POD_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            # Kubernetes 1.35 and later copy this label from the machine. Without it, the node has no zone.
            - name: MOKV_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: MOKV_ADVERTISE_ADDR
              value: "$(MOKV_NODE_NAME).mokv-peers.default.svc.cluster.local"
            - name: MOKV_BIND_ADDR
              value: "[::]:8401"
            - name: MOKV_BOOTSTRAP_EXPECT
              value: "3"
            - name: MOKV_BOOTSTRAP_NODES
              value: "mokv-0,mokv-1,mokv-2"
            - name: MOKV_CLUSTER_KEY_FILE
              value: "/etc/mokv/key/cluster.key"
            - name: MOKV_DATA_DIR
              value: "/var/lib/mokv/data"
            - name: MOKV_LOG_LEVEL
              value: "info"
            - name: MOKV_METRICS_PORT
              value: "4000"
            - name: MOKV_PLAIN_CLIENTS
              value: "loopback"
            - name: MOKV_REJOIN_AFTER_LEAVE
              value: "true"
            - name: MOKV_RPC_PORT
              value: "8400"
            - name: MOKV_SHUTDOWN_DELAY
              value: "5s"
            - name: MOKV_START_JOIN_ADDRS
              value: "mokv-peers.default.svc.cluster.local:8401"
            - name: MOKV_TLS_MODE
              value: "require"
            - name: MOKV_TLS_NAMES
              value: "mokv,mokv.default,mokv.default.svc,mokv.default.svc.cluster.local,mokv-peers,mokv-peers.default,mokv-peers.default.svc,mokv-peers.default.svc.cluster.local,$(MOKV_NODE_NAME).mokv-peers,$(MOKV_NODE_NAME).mokv-peers.default,$(MOKV_NODE_NAME).mokv-peers.default.svc,$(MOKV_NODE_NAME).mokv-peers.default.svc.cluster.local"
          ports:
            - name: grpc
              containerPort: 8400
            - name: serf-tcp
              containerPort: 8401
            - name: serf-udp
              containerPort: 8401
              protocol: UDP
            - name: metrics
              containerPort: 4000
          # Alive as soon as it has opened its data; whether there is a cluster is the readiness probe's business.
          startupProbe:
            grpc:
              port: 8400
              service: liveness
            periodSeconds: 1
            # A large snapshot and its log take their time.
            failureThreshold: 600
          livenessProbe:
            grpc:
              port: 8400
              service: liveness
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            grpc:
              port: 8400
              service: readiness
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            preStop:
              exec:
                command:
                  - /mokv
                  - kubernetes
                  - pre-stop
                  - --stateful-set=mokv
                  - --namespace=default
                  - --endpoints=127.0.0.1:8400
                  # The rest of the grace period is for the stop itself.
                  - --timeout=40s
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/mokv
            - name: key
              mountPath: /etc/mokv/key
              readOnly: true
      volumes:
        - name: key
          secret:
            defaultMode: 288
            secretName: mokv-key
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          app.kubernetes.io/name: mokv
          app.kubernetes.io/instance: mokv
          app.kubernetes.io/component: node
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
---
# mokv/templates/tests/write-and-read.yaml
apiVersion: v1
kind: Pod
metadata:
  name: mokv-test
  namespace: default
  labels:
    app.kubernetes.io/name: mokv
    app.kubernetes.io/instance: mokv
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: mokv-0.1.0
    mokv/client-of: "mokv"
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    # Writes, reads what it wrote, deletes it, through the service that clients use.
    - name: test
      image: "mokv:0.1.0"
      imagePullPolicy: IfNotPresent
      args:
        - check
        - --endpoints=mokv.default.svc.cluster.local:8400
        - --cluster-key-file=/etc/mokv/tls/cluster.key
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: tls
          mountPath: /etc/mokv/tls
          readOnly: true
  volumes:
    - name: tls
      secret:
        secretName: mokv-key
        defaultMode: 0444
