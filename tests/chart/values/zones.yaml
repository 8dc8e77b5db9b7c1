leaderZone: eu-west-1a
readReplicas:
  enabled: true
  nodeSelector:
    topology.kubernetes.io/region: us-east-1
networkPolicy:
  enabled: true
tls:
  certManager:
    issuerRef: {name: my-ca}
