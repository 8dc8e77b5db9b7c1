# Alerts for mökv. Each has a section in docs/monitoring.md under the same name; tests/monitoring fires each once.
groups:
  - name: mokv
    rules:
      - alert: MokvNoLeader
        # Nodes that are down have no metrics but `up`.
        expr: |
          max by (cluster) (mokv_raft_has_leader{job="mokv"}) == 0
          or max by (cluster) (up{job="mokv"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'mökv {{ $labels.cluster }} has no leader and rejects writes'
          runbook: docs/monitoring.md#mokvnoleader
      - alert: MokvNoProgress
        expr: mokv_raft_stalled_seconds{job="mokv"} > 10 and mokv_raft_is_leader{job="mokv"} == 1
        labels: {severity: critical}
        annotations:
          summary: 'mökv {{ $labels.cluster }} has a leader, but commits no writes'
          runbook: docs/monitoring.md#mokvnoprogress
      - alert: MokvNodeDown
        expr: up{job="mokv"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'mökv node {{ $labels.instance }} does not answer'
          runbook: docs/monitoring.md#mokvnodedown
      - alert: MokvNoFaultTolerance
        expr: |
          sum by (cluster) (mokv_ready{job="mokv"} unless mokv_raft_is_voter{job="mokv"} == 0)
          - floor(max by (cluster) (mokv_raft_voters{job="mokv"}) / 2) - 1 <= 0
          and max by (cluster) (mokv_raft_voters{job="mokv"}) >= 3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'mökv {{ $labels.cluster }} will stop if one more node fails'
          runbook: docs/monitoring.md#mokvnofaulttolerance
      - alert: MokvNodeNotReady
        expr: mokv_ready{job="mokv"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'mökv node {{ $labels.instance }} is running, but is not ready'
          runbook: docs/monitoring.md#mokvnodenotready
      - alert: MokvLeaderChangesOften
        expr: max by (cluster) (increase(mokv_raft_leader_changes_total{job="mokv"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: 'mökv {{ $labels.cluster }} had {{ $value | printf "%.0f" }} new leaders in 15 minutes'
          runbook: docs/monitoring.md#mokvleaderchangesoften
      - alert: MokvProblem
        # A transfer or one kill is not a fault, and anyone who can connect can be refused.
        expr: mokv_problems{job="mokv", kind!~"snapshot_transfer|refused_peer|unexplained_exit"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'mökv node {{ $labels.instance }} has a problem of the kind {{ $labels.kind }}'
          runbook: docs/monitoring.md#mokvproblem
      - alert: MokvDiskFull
        expr: mokv_log_disk_full{job="mokv"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'mökv node {{ $labels.instance }} has a full disk and cannot store writes'
          runbook: docs/monitoring.md#mokvdiskfull
      - alert: MokvDiskSlow
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(mokv_log_fsync_duration_seconds_bucket{job="mokv"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'the disk of mökv node {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a sync'
          runbook: docs/monitoring.md#mokvdiskslow
      - alert: MokvMemoryQuotaNear
        # The quota is 0 if there is none.
        expr: mokv_store_memory_bytes{job="mokv"} > 0.85 * (mokv_store_memory_quota_bytes{job="mokv"} > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'mökv node {{ $labels.instance }} holds {{ $value | humanize1024 }}B, more than 85 % of its quota'
          runbook: docs/monitoring.md#mokvmemoryquotanear
      - alert: MokvMemoryBudgetNear
        # The budget is 0 if there is none.
        expr: mokv_memory_used_bytes{job="mokv"} > 0.9 * (mokv_memory_budget_bytes{job="mokv"} > 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'the process of mökv node {{ $labels.instance }} holds {{ $value | humanize1024 }}B, more than 90 % of its budget'
          runbook: docs/monitoring.md#mokvmemorybudgetnear
      - alert: MokvReplicationLags
        expr: mokv_raft_replication_lag_entries{job="mokv"} > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'mökv member {{ $labels.peer }} is {{ $value | printf "%.0f" }} log entries behind'
          runbook: docs/monitoring.md#mokvreplicationlags
      - alert: MokvErrors
        expr: |
          sum by (cluster) (rate(grpc_server_handled_total{job="mokv", grpc_code=~"Unavailable|Internal|DataLoss|Unknown"}[5m]))
            > 0.01 * sum by (cluster) (rate(grpc_server_handled_total{job="mokv"}[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'more than 1 % of the calls to mökv {{ $labels.cluster }} fail'
          runbook: docs/monitoring.md#mokverrors
      - alert: MokvConnectionsNear
        expr: mokv_connections{job="mokv"} > 0.85 * mokv_connections_max{job="mokv"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'mökv node {{ $labels.instance }} has {{ $value | printf "%.0f" }} connections, more than 85 % of its limit'
          runbook: docs/monitoring.md#mokvconnectionsnear
      - alert: MokvCertificateExpires
        expr: mokv_tls_cert_expiry_timestamp_seconds{job="mokv"} - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'the certificate of mökv node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}'
          runbook: docs/monitoring.md#mokvcertificateexpires
      - alert: MokvBackupUnhealthy
        expr: max by (cluster) (mokv_backup_healthy{job="mokv"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'the backup of mökv {{ $labels.cluster }} is failing, or its health is unknown'
          runbook: docs/monitoring.md#mokvbackupunhealthy
      - alert: MokvBackupLate
        expr: mokv_backup_age_seconds{job="mokv"} > 300
        labels: {severity: warning}
        annotations:
          summary: 'changes on mökv node {{ $labels.instance }} have not reached the backup for {{ $value | humanizeDuration }}'
          runbook: docs/monitoring.md#mokvbackuplate
      - alert: MokvBackupUnproven
        expr: min by (cluster) (mokv_backup_verified_age_seconds{job="mokv"}) > 3 * 86400
        labels: {severity: warning}
        annotations:
          summary: 'the backup of mökv {{ $labels.cluster }} has not passed a test restore for {{ $value | humanizeDuration }}'
          runbook: docs/monitoring.md#mokvbackupunproven
