# Number of nodes. Use an odd number: 3 nodes tolerate one failure, and 5 tolerate two. If you resize the cluster with
# `kubectl scale`, upgrades keep that size until you change this value.
replicas: 3
# Number of pods that form a new cluster, counted from pod 0. The other pods join it. The default is 3, or `replicas`
# if that is less. Nodes that already have data ignore this value.
bootstrapExpect: ""

# The zone in which the leader should run, such as eu-west-1a. Each node takes its own zone from its pod's label
# topology.kubernetes.io/zone.
leaderZone: ""

# Additional nodes that hold all data and serve clients, but never vote. They get a StatefulSet and a Service of their
# own, whose names end in -replica. Before you disable them or set `count` to 0, run `mokv leave` for each of them.
readReplicas:
  enabled: false
  count: 2
  # If set, replaces `nodeSelector` for the read replicas.
  nodeSelector: {}

# The image is not published to a public registry. Build it with `make docker-build`, push it to a registry that your
# cluster can pull from, and set the repository here.
image:
  repository: mokv
  # Image tag. Defaults to the chart's appVersion.
  tag: ""
  # Optional digest (sha256:...) that pins the exact image.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Size of each node's volume. Resizing existing volumes takes manual steps. If you change this value, `helm upgrade`
# fails with an error that lists the steps.
storage: 1Gi
# Storage class of the volumes. If empty, the cluster's default class is used.
storageClass: ""
# Controls whether volumes are deleted automatically. Retain keeps each volume until you delete its
# PersistentVolumeClaim. Delete destroys data:
# - `whenDeleted: Delete` deletes all volumes when the release is uninstalled.
# - `whenScaled: Delete` deletes the volumes of pods removed by a scale-down. Scaling to 0 deletes all volumes.
volumeRetention:
  whenDeleted: Retain
  whenScaled: Retain

rpcPort: 8400
serfPort: 8401
metricsPort: 4000
# Port for Redis clients, usually 6379. They connect to the Service NAME-redis, in Sentinel mode too. 0 turns it off.
redisPort: 0

nameOverride: ""
fullnameOverride: ""
# DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Additional server settings, such as `remove-failed-after: 30m`. Run `mokv serve --help` for the full list.
config: {}

# Log level (error, warn, info, debug or trace), or a filter such as `info,openraft=warn`.
logLevel: info

# CPU and memory resources of each pod. Set an entry to null to remove it, or set `resources: null` to remove all.
resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 1Gi
# Memory quota of the store, as a percentage of the memory limit. At the quota, writes that add data are rejected. Set
# to 0 to disable the quota. If empty, each node picks a quota that leaves enough memory to install a snapshot. This
# value is ignored if there is no memory limit.
memoryQuotaPercent:

# By default, the nodes require TLS and encrypt their gossip, with a cluster key. If true, there is no such key, and
# every pod that reaches the nodes has full access. Certificates and gossip keys that you set below still apply.
insecure: false

clusterKey:
  # Runs a Job that creates the Secret NAME-key if it is missing, and the Secret NAME-client for clients. Both survive
  # an uninstall. If false, create NAME-key yourself, with the entry cluster.key from `mokv cert create-key`.
  create: true

# TLS for client and peer connections. See docs/kubernetes.md.
tls:
  # Name of an existing Secret that contains tls.crt, tls.key and ca.crt, to use instead of the cluster key. All nodes
  # share the certificate. It must be valid for the name node.mokv.internal, and must allow both server and client
  # authentication.
  existingSecret: ""
  # Lets cert-manager issue the certificate, as an alternative to `existingSecret`.
  certManager:
    # The cert-manager issuer, for example `{name: my-ca}`. Add `kind: ClusterIssuer` for a cluster-wide issuer.
    issuerRef: {}
  # Either `require` or `prefer`. The `prefer` mode also accepts plaintext connections. Use it while migrating a
  # running release to or from TLS.
  mode: require

# The gossip key of a release without a cluster key. With your own certificate, the default is the entry gossip.key of
# `tls.existingSecret`, or else a random key that a Job creates once, in the Secret NAME-gossip.
gossipEncryption:
  # Name of an existing Secret that holds the gossip key in the entry named by `secretKey`. The key must be 16, 24 or
  # 32 random bytes, encoded as base64.
  existingSecret: ""
  secretKey: gossip-key
  # If true, the nodes use the key in NAME-gossip even with `insecure`, or if `tls.existingSecret` has a gossip key.
  generate: false

# Users and roles that a Job creates. See docs/kubernetes.md.
users:
  # Name of an existing Secret with the entry `commands`, and an entry USER.password for each user with a password. Also
  # set `config.auth`: true for a new release, and false for one that has data.
  existingSecret: ""
  # Raise this number after you have changed the Secret, to run the Job again.
  revision: 1

# `helm upgrade` refuses to take one of these from a running release, unless it is true here.
allowTurningOff:
  backup: false
  backupSecret: false
  certificate: false
  gossipKey: false
  permissions: false

# Continuous backup with point-in-time restore. See docs/backup.md.
backup:
  # Backup destination, such as s3://BUCKET/FOLDER, gs://... or az://... Leave empty to disable backups.
  to: ""
  # Restores the latest state from the backup if all volumes have been lost. Has no effect on a release that has data.
  restore: true
  # Name of an existing Secret with the bucket credentials, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The
  # Secret may also contain ca.crt and backup.key.
  existingSecret: ""

# Makes nodes leave the cluster when the StatefulSet is scaled down. A stopping pod queries the Kubernetes API to
# distinguish a scale-down from a restart. If this is disabled, the node of a removed pod counts as failed until
# `remove-failed-after` expires.
scaleDown:
  enabled: true

serviceAccount:
  create: true
  # Name of the service account. Defaults to the full name of the release.
  name: ""
  annotations: {}

service:
  type: ClusterIP
  annotations: {}
  # IP families of all Services. By default, they have the Kubernetes cluster's first family, IPv4 or IPv6. For both,
  # set the policy PreferDualStack or RequireDualStack. The first family of an existing Service can't be changed.
  ipFamilyPolicy: ""
  ipFamilies: []

# Limits a drain to evicting one pod at a time, and only while all other pods are ready. If two or more pods are not
# ready, the drain blocks. In that case, repair the pods or use `kubectl delete pod`, which ignores the budget. The
# pod of a single-node cluster can always be evicted.
podDisruptionBudget:
  enabled: true

# If set, `topologySpreadConstraints` and `affinity` replace the chart's defaults instead of being merged with them.
topologySpreadConstraints: []
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

podAnnotations: {}
podLabels: {}
# The pods run with 65532 as runAsUser, runAsGroup and fsGroup, except on OpenShift, which assigns the IDs. If set, this
# value replaces all three. The nodes need an fsGroup to read their keys.
podSecurityContext: {}

# Additions to the pods of the nodes and read replicas, in Kubernetes' own format. Variables and mounts go to the
# container mokv. Server settings belong in `config`, which can refer to a variable as $(NAME).
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
extraContainers: []
extraInitContainers: []

# Time for which a terminating pod keeps serving, so that Services and load balancers can stop routing to it.
shutdownDelay: 5s

# Maximum time for a pod to shut down. It must cover leaving the cluster after a scale-down, `shutdownDelay`, the
# leadership transfer and the completion of in-flight requests.
terminationGracePeriodSeconds: 60

metrics:
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  dashboard:
    # Creates a ConfigMap with the Grafana dashboard. Grafana's sidecar discovers the ConfigMap by its label.
    enabled: false
    labels:
      grafana_dashboard: "1"

networkPolicy:
  enabled: false
  # Sources that may connect to the client port, in the format of a NetworkPolicy's `from` field. If empty, all
  # sources in the cluster are allowed.
  clients: []
  # Sources that may connect to the metrics port. If empty, all sources in the cluster are allowed.
  metrics: []

# Includes the test pod that `helm test` runs.
tests:
  enabled: true
