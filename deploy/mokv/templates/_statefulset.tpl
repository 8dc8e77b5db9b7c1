{{/* The StatefulSet of the nodes that may vote or, with .IsReplica, of the read replicas. */}}
{{- define "mokv.statefulSet" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "mokv.setName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
  {{- if not .IsReplica }}
  annotations:
    # The value, to see whether it was changed.
    mokv.io/replicas: {{ .Values.replicas | toString | quote }}
    # Limits the number of pods that form a cluster.
    mokv.io/installed-replicas: {{ include "mokv.installed" . | quote }}
    # The TLS modes that pods may have until an upgrade is finished.
    mokv.io/tls-modes: {{ include "mokv.tlsModes" . | quote }}
  {{- end }}
spec:
  replicas: {{ if .IsReplica }}{{ .Values.readReplicas.count }}{{ else }}{{ include "mokv.replicas" . }}{{ end }}
  serviceName: {{ include "mokv.peers" . }}
  # A pod is ready only when its cluster has a leader: one after the other, the first would wait for the second for ever.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # A node that is ready has caught up; a moment more shows whether it stays so before the next one is stopped.
  minReadySeconds: 2
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .Values.volumeRetention.whenDeleted }}
    whenScaled: {{ .Values.volumeRetention.whenScaled }}
  selector:
    matchLabels:
      {{- include "mokv.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "mokv.selectorLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: mokv
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      serviceAccountName: {{ include "mokv.serviceAccountName" . }}
      automountServiceAccountToken: {{ .Values.scaleDown.enabled }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      securityContext:
        {{- include "mokv.podSecurity" . | nindent 8 }}
      {{- with and .IsReplica .Values.readReplicas.nodeSelector | default .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "mokv.selectorLabels" . | nindent 20 }}
        {{- end }}
      topologySpreadConstraints:
        {{- if .Values.topologySpreadConstraints }}
        {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "mokv.selectorLabels" . | nindent 14 }}
        {{- end }}
      {{- with .Values.extraInitContainers }}
      initContainers:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: mokv
          image: {{ include "mokv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if include "mokv.keySecret" . }}
          # Does not close an open release unless the operator has chosen to.
          args: [kubernetes, serve, --volume=/var/lib/mokv, {{ printf "--endpoints=%s" (include "mokv.endpoint" .) | quote }}]
          {{- else }}
          args: [serve]
          {{- end }}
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
            {{- /* Before the settings, so that `config` can refer to these variables. */}}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- $settings := include "mokv.settings" . | fromYaml }}
            {{- if not $settings.zone }}
            # Kubernetes 1.35 and later copy this label from the machine. Without it, the node has no zone.
            - name: MOKV_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- range $name, $value := $settings }}
            - name: {{ printf "MOKV_%s" ($name | replace "-" "_" | upper) }}
              value: {{ $value | quote }}
            {{- end }}
          {{- with .Values.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: grpc
              containerPort: {{ .Values.rpcPort }}
            - name: serf-tcp
              containerPort: {{ .Values.serfPort }}
            - name: serf-udp
              containerPort: {{ .Values.serfPort }}
              protocol: UDP
            - name: metrics
              containerPort: {{ .Values.metricsPort }}
            {{- with .Values.redisPort }}
            - name: redis
              containerPort: {{ . }}
            {{- end }}
          # Alive as soon as it has opened its data; whether there is a cluster is the readiness probe's business.
          startupProbe:
            grpc:
              port: {{ .Values.rpcPort }}
              service: liveness
            periodSeconds: 1
            # A large snapshot and its log take their time.
            failureThreshold: 600
          livenessProbe:
            grpc:
              port: {{ .Values.rpcPort }}
              service: liveness
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            grpc:
              port: {{ .Values.rpcPort }}
              service: readiness
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- if .Values.scaleDown.enabled }}
          lifecycle:
            preStop:
              exec:
                command:
                  - /mokv
                  - kubernetes
                  - pre-stop
                  - --stateful-set={{ include "mokv.setName" . }}
                  - --namespace={{ .Release.Namespace }}
                  - --endpoints=127.0.0.1:{{ .Values.rpcPort }}
                  # The rest of the grace period is for the stop itself.
                  - --timeout={{ sub .Values.terminationGracePeriodSeconds 20 | max 5 }}s
          {{- end }}
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- include "mokv.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/mokv
            {{- /* Whole folders, because files that are mounted one by one are never renewed. */}}
            {{- $volumes := include "mokv.secretVolumes" . | fromYamlArray }}
            {{- range $volumes }}
            - name: {{ .name }}
              mountPath: /etc/mokv/{{ .name }}
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with concat $volumes (.Values.extraVolumes | default list) }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- include "mokv.selectorLabels" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage }}
{{- end -}}
