fullnameOverride: kv
nodeSelector: {disk: nvme}
tolerations: [{key: dedicated, operator: Equal, value: kv, effect: NoSchedule}]
priorityClassName: high
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    labelSelector: {matchLabels: {app.kubernetes.io/instance: mokv}}
affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/arch, operator: In, values: [amd64, arm64]}]}]}}}
podAnnotations: {example.com/a: b}
imagePullSecrets: [{name: registry}]
podLabels: {team: a}
serviceAccount: {create: false, name: shared}
podDisruptionBudget: {enabled: false}
tests: {enabled: false}
