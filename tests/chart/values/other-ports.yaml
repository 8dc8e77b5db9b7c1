_release: {name: a-very-long-release-name-that-goes-on-and-on-to-the, namespace: ns}
rpcPort: 9400
serfPort: 9401
metricsPort: 9402
redisPort: 6379
networkPolicy: {enabled: true}
service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
config: {remove-failed-after: 30m, max-voters: 5}
