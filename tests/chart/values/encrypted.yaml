insecure: true
gossipEncryption: {generate: true}
networkPolicy:
  enabled: true
  clients: [{namespaceSelector: {matchLabels: {team: a}}}]
