insecure: true
gossipEncryption: {existingSecret: my-gossip, secretKey: serf}
imagePullSecrets: [{name: registry}]
image: {repository: registry.example.com/mokv, digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
