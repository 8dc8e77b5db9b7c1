# Example configuration of a mökv node. Install this file as /etc/mokv/mokv.yaml. Run `mokv --help` for all settings.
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

# Commonly changed settings, shown with their default values:
#rpc-port: 8400
#metrics-port: 4000
#log-level: info
# To record logins, denied requests and operator changes in a separate file, set `audit-log` to a path such as
# /var/log/mokv/audit.jsonl.
# Writes that add data are rejected once the memory quota is reached. Choose less than half of the machine's memory,
# for example 4GiB. 0 disables the quota.
#memory-quota: 0
# Time after which an unreachable member is removed from the cluster.
#remove-failed-after: 10m
