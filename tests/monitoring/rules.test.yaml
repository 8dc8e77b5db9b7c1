# Checks that each alert fires when it should, and that no alert fires for a healthy cluster.
# Run with: promtool test rules tests/monitoring/rules.test.yaml
rule_files: [../../deploy/mokv/files/rules.yaml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster is silent
    interval: 15s
    input_series:
      - {series: 'up{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_raft_has_leader{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="b"}', values: '1x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="c"}', values: '1x80'}
      - {series: 'mokv_raft_voters{job="mokv", cluster="c", instance="a"}', values: '3x80'}
      - {series: 'mokv_raft_leader_changes_total{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_log_disk_full{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="0.001"}', values: '0+10x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="+Inf"}', values: '0+10x80'}
      - {series: 'mokv_memory_used_bytes{job="mokv", cluster="c", instance="a"}', values: '200x80'}
      - {series: 'mokv_memory_budget_bytes{job="mokv", cluster="c", instance="a"}', values: '250x80'}
      - {series: 'mokv_store_memory_bytes{job="mokv", cluster="c", instance="a"}', values: '50x80'}
      - {series: 'mokv_store_memory_quota_bytes{job="mokv", cluster="c", instance="a"}', values: '100x80'}
      - {series: 'mokv_raft_replication_lag_entries{job="mokv", cluster="c", instance="a", peer="b"}', values: '12x80'}
      - {series: 'mokv_connections{job="mokv", cluster="c", instance="a"}', values: '80x80'}
      - {series: 'mokv_connections_max{job="mokv", cluster="c", instance="a"}', values: '100x80'}
      - {series: 'mokv_tls_cert_expiry_timestamp_seconds{job="mokv", cluster="c", instance="a"}', values: '9000000x80'}
      - {series: 'mokv_backup_healthy{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_backup_age_seconds{job="mokv", cluster="c", instance="a"}', values: '4x80'}
      - {series: 'mokv_backup_verified_age_seconds{job="mokv", cluster="c", instance="a"}', values: '90000x80'}
      - {series: 'grpc_server_handled_total{job="mokv", cluster="c", instance="a", grpc_code="OK"}', values: '0+100x80'}
    alert_rule_test:
      - {eval_time: 20m, alertname: MokvNoLeader, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvBackupUnhealthy, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvBackupLate, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvBackupUnproven, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvNodeDown, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvNoFaultTolerance, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvNodeNotReady, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvLeaderChangesOften, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvDiskFull, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvDiskSlow, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvMemoryQuotaNear, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvMemoryBudgetNear, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvReplicationLags, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvConnectionsNear, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvCertificateExpires, exp_alerts: []}
      - {eval_time: 20m, alertname: MokvErrors, exp_alerts: []}

  - name: a fresh node without memory quota and TLS is silent
    interval: 15s
    # These values come from /metrics of a node that was started with --bootstrap and stores one key.
    input_series:
      - {series: 'up{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_raft_has_leader{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_raft_voters{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_raft_leader_changes_total{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_log_disk_full{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="0.0025"}', values: '4x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="0.005"}', values: '7x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="+Inf"}', values: '7x80'}
      - {series: 'mokv_memory_used_bytes{job="mokv", cluster="c", instance="a"}', values: '9000000x80'}
      - {series: 'mokv_memory_budget_bytes{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'mokv_store_memory_bytes{job="mokv", cluster="c", instance="a"}', values: '133x80'}
      - {series: 'mokv_store_memory_quota_bytes{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'mokv_raft_replication_lag_entries{job="mokv", cluster="c", instance="a", peer="a"}', values: '0x80'}
      - {series: 'mokv_connections{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_connections_max{job="mokv", cluster="c", instance="a"}', values: '8192x80'}
      - {series: 'grpc_server_handled_total{job="mokv", cluster="c", instance="a", grpc_code="OK"}', values: '2x80'}
      - {series: 'grpc_server_handled_total{job="mokv", cluster="c", instance="a", grpc_code="Canceled"}', values: '1x80'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}

  - name: a cluster of which no node answers has no leader
    interval: 15s
    input_series:
      - {series: 'up{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'up{job="mokv", cluster="c", instance="b"}', values: '0x80'}
      - {series: 'up{job="mokv", cluster="c", instance="c"}', values: '0x80'}
    promql_expr_test:
      - eval_time: 20m
        expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        exp_samples:
          - {labels: '{alertname="MokvNoLeader"}', value: 1}
          - {labels: '{alertname="MokvNodeDown"}', value: 3}

  - name: only a leader that stands still stops writes
    interval: 15s
    input_series:
      - {series: 'mokv_raft_is_leader{job="mokv", cluster="c", instance="a"}', values: '1x8'}
      - {series: 'mokv_raft_is_leader{job="mokv", cluster="c", instance="b"}', values: '0x8'}
      - {series: 'mokv_raft_stalled_seconds{job="mokv", cluster="c", instance="a"}', values: '0x4 15+15x3'}
      - {series: 'mokv_raft_stalled_seconds{job="mokv", cluster="c", instance="b"}', values: '0+15x8'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MokvNoProgress, exp_alerts: []}
      - eval_time: 2m
        alertname: MokvNoProgress
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: mökv c has a leader, but commits no writes
              runbook: docs/monitoring.md#mokvnoprogress

  - name: everything that can be wrong is
    interval: 15s
    input_series:
      - {series: 'up{job="mokv", cluster="c", instance="b"}', values: '0x80'}
      - {series: 'mokv_raft_has_leader{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="replica"}', values: '1x80'}
      - {series: 'mokv_raft_is_voter{job="mokv", cluster="c", instance="replica"}', values: '0x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="b"}', values: '1x80'}
      - {series: 'mokv_ready{job="mokv", cluster="c", instance="c"}', values: '1x80'}
      - {series: 'mokv_raft_voters{job="mokv", cluster="c", instance="a"}', values: '3x80'}
      - {series: 'mokv_raft_leader_changes_total{job="mokv", cluster="c", instance="a"}', values: '0+1x80'}
      - {series: 'mokv_log_disk_full{job="mokv", cluster="c", instance="a"}', values: '1x80'}
      - {series: 'mokv_problems{job="mokv", cluster="c", instance="a", kind="audit_log"}', values: '1x80'}
      - {series: 'mokv_problems{job="mokv", cluster="c", instance="a", kind="snapshot_transfer"}', values: '1x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="0.1"}', values: '0+1x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="1"}', values: '0+10x80'}
      - {series: 'mokv_log_fsync_duration_seconds_bucket{job="mokv", cluster="c", instance="a", le="+Inf"}', values: '0+10x80'}
      - {series: 'mokv_memory_used_bytes{job="mokv", cluster="c", instance="a"}', values: '240x80'}
      - {series: 'mokv_memory_budget_bytes{job="mokv", cluster="c", instance="a"}', values: '250x80'}
      - {series: 'mokv_store_memory_bytes{job="mokv", cluster="c", instance="a"}', values: '90x80'}
      - {series: 'mokv_store_memory_quota_bytes{job="mokv", cluster="c", instance="a"}', values: '100x80'}
      - {series: 'mokv_raft_replication_lag_entries{job="mokv", cluster="c", instance="a", peer="b"}', values: '20000x80'}
      - {series: 'mokv_connections{job="mokv", cluster="c", instance="a"}', values: '90x80'}
      - {series: 'mokv_connections_max{job="mokv", cluster="c", instance="a"}', values: '100x80'}
      - {series: 'mokv_tls_cert_expiry_timestamp_seconds{job="mokv", cluster="c", instance="a"}', values: '100000x80'}
      - {series: 'mokv_backup_healthy{job="mokv", cluster="c", instance="a"}', values: '0x80'}
      - {series: 'mokv_backup_age_seconds{job="mokv", cluster="c", instance="a"}', values: '600x80'}
      - {series: 'mokv_backup_verified_age_seconds{job="mokv", cluster="c", instance="a"}', values: '345600x80'}
      - {series: 'grpc_server_handled_total{job="mokv", cluster="c", instance="a", grpc_code="OK"}', values: '0+100x80'}
      - {series: 'grpc_server_handled_total{job="mokv", cluster="c", instance="a", grpc_code="Unavailable"}', values: '0+2x80'}
    alert_rule_test:
      - eval_time: 20m
        alertname: MokvNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: 'mökv c has no leader and rejects writes'
              runbook: docs/monitoring.md#mokvnoleader
      - eval_time: 20m
        alertname: MokvNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: b, job: mokv}
            exp_annotations:
              summary: mökv node b does not answer
              runbook: docs/monitoring.md#mokvnodedown
      - eval_time: 20m
        alertname: MokvNoFaultTolerance
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: mökv c will stop if one more node fails
              runbook: docs/monitoring.md#mokvnofaulttolerance
      - eval_time: 20m
        alertname: MokvNodeNotReady
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: mökv node a is running, but is not ready
              runbook: docs/monitoring.md#mokvnodenotready
      - eval_time: 20m
        alertname: MokvLeaderChangesOften
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: mökv c had 60 new leaders in 15 minutes
              runbook: docs/monitoring.md#mokvleaderchangesoften
      - eval_time: 20m
        alertname: MokvProblem
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv, kind: audit_log}
            exp_annotations:
              summary: mökv node a has a problem of the kind audit_log
              runbook: docs/monitoring.md#mokvproblem
      - eval_time: 20m
        alertname: MokvDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: 'mökv node a has a full disk and cannot store writes'
              runbook: docs/monitoring.md#mokvdiskfull
      - eval_time: 20m
        alertname: MokvDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a}
            exp_annotations:
              summary: the disk of mökv node a takes 990ms for a sync
              runbook: docs/monitoring.md#mokvdiskslow
      - eval_time: 20m
        alertname: MokvMemoryQuotaNear
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: mökv node a holds 90B, more than 85 % of its quota
              runbook: docs/monitoring.md#mokvmemoryquotanear
      - eval_time: 20m
        alertname: MokvMemoryBudgetNear
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: the process of mökv node a holds 240B, more than 90 % of its budget
              runbook: docs/monitoring.md#mokvmemorybudgetnear
      - eval_time: 20m
        alertname: MokvReplicationLags
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv, peer: b}
            exp_annotations:
              summary: mökv member b is 20000 log entries behind
              runbook: docs/monitoring.md#mokvreplicationlags
      - eval_time: 20m
        alertname: MokvConnectionsNear
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: mökv node a has 90 connections, more than 85 % of its limit
              runbook: docs/monitoring.md#mokvconnectionsnear
      - eval_time: 20m
        alertname: MokvCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: the certificate of mökv node a expires in 1d 3h 26m 40s
              runbook: docs/monitoring.md#mokvcertificateexpires
      - eval_time: 20m
        alertname: MokvErrors
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: more than 1 % of the calls to mökv c fail
              runbook: docs/monitoring.md#mokverrors
      - eval_time: 20m
        alertname: MokvBackupUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: the backup of mökv c is failing, or its health is unknown
              runbook: docs/monitoring.md#mokvbackupunhealthy
      - eval_time: 20m
        alertname: MokvBackupLate
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: a, job: mokv}
            exp_annotations:
              summary: changes on mökv node a have not reached the backup for 10m 0s
              runbook: docs/monitoring.md#mokvbackuplate
      - eval_time: 20m
        alertname: MokvBackupUnproven
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "the backup of mökv c has not passed a test restore for 4d 0h 0m 0s"
              runbook: docs/monitoring.md#mokvbackupunproven
