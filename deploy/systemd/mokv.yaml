# Example configuration of a mökv node. Install this file as /etc/mokv/mokv.yaml.
# Run `mokv serve --help` for all settings.
# Flags (--node-name) and environment variables (MOKV_NODE_NAME) override the values in this file.
#
# This example is for the first of three nodes. On the other two, change node-name and bind-addr.

# Name of this node, which must be unique in the cluster.
node-name: node-1

# Address to listen on for gossip. The gRPC and metrics ports use the same host.
bind-addr: 10.0.0.1:8401

# Gossip addresses of the nodes to join. The list may include this node's own address.
retry-join:
  - 10.0.0.1:8401
  - 10.0.0.2:8401
  - 10.0.0.3:8401

# Bootstrap a new cluster once three nodes with empty data directories have discovered each other.
bootstrap-expect: 3

# The file from `mokv cert create-key`, the same on all nodes. It turns on TLS and encrypts gossip. The node's user must
# be able to read it: see the comment on LoadCredential in mokv.service.
cluster-key-file: /etc/mokv/cluster.key

# A production cluster also needs the following settings. docs/settings.md explains how to prepare their directories.
#   zone: zone-1
#   memory-budget: 4GiB
#   auth: true
#   audit-log: /var/log/mokv/audit.jsonl
#   backup-to: /mnt/backups
#   backup-secrets: /etc/mokv/backup

# Other common settings, shown with their default values:
#rpc-port: 8400
#metrics-port: 4000
#log-level: info
# Time after which an unreachable member is removed from the cluster.
#remove-failed-after: 10m
