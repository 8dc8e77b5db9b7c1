users: {existingSecret: my-users}
config: {auth: false}
networkPolicy:
  enabled: true
  clients: [{podSelector: {matchLabels: {app: shop}}}]
