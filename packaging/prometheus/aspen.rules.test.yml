# For `promtool test rules`: each alert fires when it should, and a healthy cluster is silent.
rule_files:
  - aspen.rules.yml

evaluation_interval: 1m

tests:
  - name: a healthy node, leading, under some load
    interval: 1m
    input_series:
      - {series: 'up{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'process_start_time_seconds{job="aspen", instance="a:8080"}', values: '1700000000x500'}
      - {series: 'aspen_node_phase{job="aspen", instance="a:8080", phase="serving"}', values: '1x500'}
      - {series: 'aspen_node_phase{job="aspen", instance="a:8080", phase="migrating"}', values: '0x500'}
      - {series: 'aspen_raft_has_leader{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_raft_quorum_age_seconds{job="aspen", instance="a:8080"}', values: '0.1x500'}
      - {series: 'aspen_raft_leader_changes_total{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_raft_member_lag_entries{job="aspen", instance="a:8080", member="2"}', values: '3x500'}
      - {series: 'aspen_raft_committed_index{job="aspen", instance="a:8080"}', values: '0+6000x500'}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="a:8080"}', values: '0+6000x500'}
      - {series: 'aspen_raft_member_reachable{job="aspen", instance="a:8080", member="2"}', values: '1x500'}
      - {series: 'aspen_raft_replication_stalled{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_members_differ{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_storage_damaged{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_last_scrub_timestamp_seconds{job="aspen", instance="a:8080"}', values: '0+60x500'}
      - {series: 'aspen_storage_locked{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_disk_stalled{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_disk_full{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_disk_free_bytes{job="aspen", instance="a:8080"}', values: '50e9x500'}
      - {series: 'aspen_disk_reserved_bytes{job="aspen", instance="a:8080"}', values: '67e6x500'}
      - {series: 'aspen_disk_size_bytes{job="aspen", instance="a:8080"}', values: '100e9x500'}
      - {series: 'aspen_storage_wal_bytes{job="aspen", instance="a:8080"}', values: '32e6x500'}
      - {series: 'aspen_log_sync_duration_seconds_bucket{job="aspen", instance="a:8080", le="0.001"}', values: '0+600x500'}
      - {series: 'aspen_log_sync_duration_seconds_bucket{job="aspen", instance="a:8080", le="+Inf"}', values: '0+600x500'}
      - {series: 'aspen_write_duration_seconds_bucket{job="aspen", instance="a:8080", le="0.01"}', values: '0+600x500'}
      - {series: 'aspen_write_duration_seconds_bucket{job="aspen", instance="a:8080", le="+Inf"}', values: '0+600x500'}
      - {series: 'aspen_http_requests_total{job="aspen", instance="a:8080", route="/api/kv/{key}", status="200"}', values: '0+600x500'}
      - {series: 'aspen_http_errors_total{job="aspen", instance="a:8080", code="unauthorized"}', values: '0+6x500'}
      - {series: 'aspen_http_errors_total{job="aspen", instance="a:8080", code="storage_failed"}', values: '0x500'}
      - {series: 'aspen_http_errors_total{job="aspen", instance="a:8080", code="too_many_connections"}', values: '0x500'}
      - {series: 'aspen_http_connections{job="aspen", instance="a:8080"}', values: '10x500'}
      - {series: 'aspen_http_connections_limit{job="aspen", instance="a:8080"}', values: '1024x500'}
      - {series: 'aspen_tls_certificate_expiry_timestamp_seconds{job="aspen", instance="a:8080", listener="http"}', values: '5000000x500'}
      - {series: 'aspen_backup_failures_total{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_last_backup_timestamp_seconds{job="aspen", instance="a:8080"}', values: '0x500'}
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 480m
        exp_samples: [{labels: '{}', value: 0}]

  - name: a node that is gone
    interval: 1m
    input_series:
      - {series: 'up{job="aspen", instance="a:8080"}', values: '1 0x20'}
    alert_rule_test:
      - {eval_time: 3m, alertname: AspenDown, exp_alerts: []}
      - eval_time: 10m
        alertname: AspenDown
        exp_alerts:
          - exp_labels: {job: aspen, instance: 'a:8080', severity: critical}
            exp_annotations:
              summary: 'Aspen on a:8080 does not answer'
              description: 'No metrics for 5 minutes. On its machine: systemctl status aspen-node'

  - name: a migration that goes on, and one that does not
    interval: 1m
    input_series:
      - {series: 'aspen_node_phase{job="aspen", instance="good:8080", phase="migrating"}', values: '1x60'}
      - {series: 'aspen_migration_progress_ratio{job="aspen", instance="good:8080"}', values: '0+0.01x60'}
      - {series: 'aspen_node_phase{job="aspen", instance="stuck:8080", phase="migrating"}', values: '1x60'}
      - {series: 'aspen_migration_progress_ratio{job="aspen", instance="stuck:8080"}', values: '0.4x60'}
    promql_expr_test:
      - expr: ALERTS{alertname="AspenMigrationStuck", alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - labels: 'ALERTS{alertname="AspenMigrationStuck", alertstate="firing", instance="stuck:8080", job="aspen", phase="migrating", severity="warning"}'
            value: 1

  - name: all that can be wrong at once
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="aspen", instance="a:8080"}', values: '1+60x500'}
      - {series: 'aspen_raft_has_leader{job="aspen", instance="a:8080"}', values: '0x500'}
      - {series: 'aspen_raft_quorum_age_seconds{job="aspen", instance="a:8080"}', values: '0+60x500'}
      - {series: 'aspen_raft_leader_changes_total{job="aspen", instance="a:8080"}', values: '0+1x500'}
      - {series: 'aspen_raft_member_lag_entries{job="aspen", instance="a:8080", member="2"}', values: '20000x500'}
      - {series: 'aspen_raft_committed_index{job="aspen", instance="a:8080"}', values: '20001x500'}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_raft_member_reachable{job="aspen", instance="a:8080", member="2"}', values: '0x500'}
      - {series: 'aspen_raft_replication_stalled{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_members_differ{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_storage_damaged{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_storage_repairs_total{job="aspen", instance="a:8080"}', values: '0x10 1x490'}
      - {series: 'aspen_last_scrub_timestamp_seconds{job="aspen", instance="a:8080"}', values: '-300000x500'}
      - {series: 'aspen_storage_locked{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_disk_stalled{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_disk_full{job="aspen", instance="a:8080"}', values: '1x500'}
      - {series: 'aspen_disk_free_bytes{job="aspen", instance="a:8080"}', values: '29e9-50e6x500'}
      - {series: 'aspen_disk_reserved_bytes{job="aspen", instance="a:8080"}', values: '67e6x500'}
      - {series: 'aspen_disk_size_bytes{job="aspen", instance="a:8080"}', values: '100e9x500'}
      - {series: 'aspen_storage_wal_bytes{job="aspen", instance="a:8080"}', values: '200e6x500'}
      - {series: 'aspen_log_sync_duration_seconds_bucket{job="aspen", instance="a:8080", le="0.25"}', values: '0x500'}
      - {series: 'aspen_log_sync_duration_seconds_bucket{job="aspen", instance="a:8080", le="1"}', values: '0+60x500'}
      - {series: 'aspen_log_sync_duration_seconds_bucket{job="aspen", instance="a:8080", le="+Inf"}', values: '0+60x500'}
      - {series: 'aspen_write_duration_seconds_bucket{job="aspen", instance="a:8080", le="1"}', values: '0x500'}
      - {series: 'aspen_write_duration_seconds_bucket{job="aspen", instance="a:8080", le="5"}', values: '0+60x500'}
      - {series: 'aspen_write_duration_seconds_bucket{job="aspen", instance="a:8080", le="+Inf"}', values: '0+60x500'}
      - {series: 'aspen_http_requests_total{job="aspen", instance="a:8080", route="/api/kv/{key}", status="200"}', values: '0+60x500'}
      - {series: 'aspen_http_requests_total{job="aspen", instance="a:8080", route="/api/kv/{key}", status="507"}', values: '0+60x500'}
      - {series: 'aspen_http_errors_total{job="aspen", instance="a:8080", code="unauthorized"}', values: '0+600x500'}
      - {series: 'aspen_http_errors_total{job="aspen", instance="a:8080", code="storage_failed"}', values: '0+1x500'}
      - {series: 'aspen_http_errors_total{job="aspen", instance="a:8080", code="too_many_connections"}', values: '0+60x500'}
      - {series: 'aspen_tls_certificate_expiry_timestamp_seconds{job="aspen", instance="a:8080", listener="http"}', values: '100000x500'}
      - {series: 'aspen_backup_failures_total{job="aspen", instance="a:8080"}', values: '0+1x500'}
      - {series: 'aspen_logging_lost_lines_total{job="aspen", instance="a:8080"}', values: '0+1x500'}
      - {series: 'aspen_migration_failed{job="aspen", instance="a:8080"}', values: '1x500'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 450m
        exp_samples:
          - {labels: '{alertname="AspenRestarts"}', value: 1}
          - {labels: '{alertname="AspenLogLinesLost"}', value: 1}
          - {labels: '{alertname="AspenMigrationFailed"}', value: 1}
          - {labels: '{alertname="AspenNoLeader"}', value: 1}
          - {labels: '{alertname="AspenLeaderWithoutMajority"}', value: 1}
          - {labels: '{alertname="AspenLeaderChanges"}', value: 1}
          - {labels: '{alertname="AspenMemberUnreachable"}', value: 1}
          - {labels: '{alertname="AspenReplicationStalled"}', value: 1}
          - {labels: '{alertname="AspenMemberBehind"}', value: 1}
          - {labels: '{alertname="AspenApplyBehind"}', value: 1}
          - {labels: '{alertname="AspenMembersDiffer"}', value: 1}
          - {labels: '{alertname="AspenStorageDamaged"}', value: 1}
          - {labels: '{alertname="AspenStorageWasDamaged"}', value: 1}
          - {labels: '{alertname="AspenScrubOld"}', value: 1}
          - {labels: '{alertname="AspenStorageLocked"}', value: 1}
          - {labels: '{alertname="AspenDiskStalled"}', value: 1}
          - {labels: '{alertname="AspenDiskFull"}', value: 1}
          - {labels: '{alertname="AspenDiskFillsUp"}', value: 1}
          - {labels: '{alertname="AspenWalLarge"}', value: 1}
          - {labels: '{alertname="AspenLogSyncSlow"}', value: 1}
          - {labels: '{alertname="AspenWritesSlow"}', value: 1}
          - {labels: '{alertname="AspenErrors"}', value: 1}
          - {labels: '{alertname="AspenStorageFailed"}', value: 1}
          - {labels: '{alertname="AspenRefusals"}', value: 1}
          - {labels: '{alertname="AspenConnectionsExhausted"}', value: 1}
          - {labels: '{alertname="AspenCertificateExpires"}', value: 1}
          - {labels: '{alertname="AspenBackupFailed"}', value: 1}

  - name: of four clusters, one has stopped its backups, one never had any, and one is a day old
    interval: 1m
    input_series:
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="a:8080", cluster_id="old"}', values: '1x50'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="shop", instance="a:8080"}', values: '1x50'}
      - {series: 'aspen_last_backup_timestamp_seconds{job="aspen", cluster="shop", instance="gone:8080"}', values: '-180000x5'}
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="gone:8080", cluster_id="old"}', values: '1x5'}
      - {series: 'process_start_time_seconds{job="aspen", cluster="shop", instance="a:8080"}', values: '-900000x50'}
      - {series: 'aspen_node_info{job="aspen", cluster="mail", instance="b:8080", cluster_id="none"}', values: '1x50'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="mail", instance="b:8080"}', values: '1x50'}
      - {series: 'process_start_time_seconds{job="aspen", cluster="mail", instance="b:8080"}', values: '-900000x50'}
      - {series: 'aspen_node_info{job="aspen", cluster="test", instance="c:8080", cluster_id="new"}', values: '1x50'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="test", instance="c:8080"}', values: '1x50'}
      - {series: 'process_start_time_seconds{job="aspen", cluster="test", instance="c:8080"}', values: '-86400x50'}
      - {series: 'aspen_node_info{job="aspen", cluster="web", instance="d:8080", cluster_id="good"}', values: '1x50'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="web", instance="d:8080"}', values: '1x50'}
      - {series: 'aspen_last_backup_timestamp_seconds{job="aspen", cluster="web", instance="d:8080"}', values: '0x50'}
      - {series: 'process_start_time_seconds{job="aspen", cluster="web", instance="d:8080"}', values: '-900000x50'}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="AspenBackupOld", cluster="shop"}', value: 1}
          - {labels: '{alertname="AspenBackupMissing", cluster="mail"}', value: 1}

  - name: after a restore, only the backups of the new cluster count
    interval: 1m
    input_series:
      - {series: 'aspen_node_info{job="aspen", instance="a:8080", cluster_id="replaced"}', values: '1x5 stale'}
      - {series: 'aspen_node_info{job="aspen", instance="a:8080", cluster_id="restored"}', values: '_x6 1x44'}
      - {series: 'aspen_raft_has_leader{job="aspen", instance="a:8080"}', values: '1x50'}
      - {series: 'aspen_last_backup_timestamp_seconds{job="aspen", instance="a:8080"}', values: '-172000x5 stale _x23 1800x20'}
      - {series: 'process_start_time_seconds{job="aspen", instance="a:8080"}', values: '-900000x5 360x44'}
    promql_expr_test:
      - expr: count by (alertname, cluster_id) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="AspenBackupMissing", cluster_id="restored"}', value: 1}
      - expr: count by (alertname, cluster_id) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: []

  - name: two clusters where there should be one, beside a cluster with a fenced node that leads itself
    interval: 1m
    input_series:
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="a:8080", cluster_id="one"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="shop", instance="a:8080"}', values: '1x10'}
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="b:8080", cluster_id="two"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="shop", instance="b:8080"}', values: '1x10'}
      - {series: 'aspen_last_backup_timestamp_seconds{job="aspen", cluster="shop", instance="a:8080"}', values: '0x10'}
      - {series: 'aspen_node_info{job="aspen", cluster="mail", instance="c:8080", cluster_id="three"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="mail", instance="c:8080"}', values: '1x10'}
      - {series: 'aspen_node_info{job="aspen", cluster="mail", instance="d:8080", cluster_id="four"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="mail", instance="d:8080"}', values: '1x10'}
      - {series: 'aspen_raft_membership{job="aspen", cluster="mail", instance="d:8080", membership="barred"}', values: '1x10'}
      - {series: 'aspen_raft_applied_index{job="aspen", cluster="mail", instance="d:8080"}', values: '2x10'}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="AspenTwoClusters", cluster="shop"}', value: 1}
          - {labels: '{alertname="AspenMemberFenced", cluster="mail"}', value: 1}

  - name: two clusters without the label cluster
    interval: 1m
    input_series:
      - {series: 'aspen_node_info{job="aspen", instance="a:8080", cluster_id="one"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", instance="a:8080"}', values: '1x10'}
      - {series: 'aspen_node_info{job="aspen", instance="b:8080", cluster_id="two"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", instance="b:8080"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="AspenTwoClusters", job="aspen"}', value: 1}

  - name: nodes that take no part are critical only in a cluster without a leader
    interval: 1m
    input_series:
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="a:8080", cluster_id="one"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="shop", instance="a:8080"}', values: '1x10'}
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="empty:8080", cluster_id="one"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="shop", instance="empty:8080"}', values: '0x10'}
      - {series: 'aspen_raft_membership{job="aspen", cluster="shop", instance="empty:8080", membership="barred"}', values: '1x10'}
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="removed:8080", cluster_id="one"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="shop", instance="removed:8080"}', values: '0x10'}
      - {series: 'aspen_raft_membership{job="aspen", cluster="shop", instance="removed:8080", membership="removed"}', values: '1x10'}
      - {series: 'aspen_raft_quorum_age_seconds{job="aspen", cluster="shop", instance="removed:8080"}', values: '60x10'}
      - {series: 'aspen_node_info{job="aspen", cluster="shop", instance="copying:8080", cluster_id="one"}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="shop", instance="copying:8080"}', values: '1x10'}
      - {series: 'aspen_raft_membership{job="aspen", cluster="shop", instance="copying:8080", membership="joining"}', values: '1x10'}
      - {series: 'aspen_node_info{job="aspen", cluster="mail", instance="alone:8080", cluster_id=""}', values: '1x10'}
      - {series: 'aspen_raft_has_leader{job="aspen", cluster="mail", instance="alone:8080"}', values: '0x10'}
      - {series: 'aspen_raft_membership{job="aspen", cluster="mail", instance="alone:8080", membership="joining"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="AspenMemberEmpty", instance="empty:8080"}', value: 1}
          - {labels: '{alertname="AspenMemberRemoved", instance="removed:8080"}', value: 1}
          - {labels: '{alertname="AspenMemberEmpty", instance="alone:8080"}', value: 1}
          - {labels: '{alertname="AspenNoLeader", instance="alone:8080"}', value: 1}

  - name: only a single node needs a backup for its repair
    interval: 1m
    input_series:
      - {series: 'aspen_raft_log_meets_backup{job="aspen", instance="single:8080"}', values: '0x30'}
      - {series: 'aspen_raft_members{job="aspen", instance="single:8080", kind="voter"}', values: '1x30'}
      - {series: 'aspen_raft_members{job="aspen", instance="single:8080", kind="learner"}', values: '0x30'}
      - {series: 'aspen_raft_log_meets_backup{job="aspen", instance="member:8080"}', values: '0x30'}
      - {series: 'aspen_raft_members{job="aspen", instance="member:8080", kind="voter"}', values: '1x30'}
      - {series: 'aspen_raft_members{job="aspen", instance="member:8080", kind="learner"}', values: '1x30'}
      - {series: 'aspen_raft_log_meets_backup{job="aspen", instance="backed-up:8080"}', values: '0x10 1x20'}
      - {series: 'aspen_raft_members{job="aspen", instance="backed-up:8080", kind="voter"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AspenRepairImpossible", instance="single:8080"}', value: 1}

  - name: a node that has refused a reload is not told to restart
    interval: 1m
    input_series:
      - {series: 'aspen_config_reload_refused{job="aspen", instance="refused:8080"}', values: '1x40'}
      - {series: 'aspen_config_restart_needed{job="aspen", instance="refused:8080"}', values: '1x40'}
      - {series: 'aspen_config_reload_refused{job="aspen", instance="waiting:8080"}', values: '0x40'}
      - {series: 'aspen_config_restart_needed{job="aspen", instance="waiting:8080"}', values: '1x40'}
      - {series: 'aspen_config_reload_refused{job="aspen", instance="restarted:8080"}', values: '0x40'}
      - {series: 'aspen_config_restart_needed{job="aspen", instance="restarted:8080"}', values: '1x20 0x20'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AspenReloadRefused", instance="refused:8080"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="AspenReloadRefused", instance="refused:8080"}', value: 1}
          - {labels: '{alertname="AspenRestartNeeded", instance="waiting:8080"}', value: 1}

  - name: restarts in one cluster do not excuse the elections of another
    interval: 1m
    input_series:
      - {series: 'aspen_raft_leader_changes_total{job="aspen", cluster="shop", instance="a:8080"}', values: '0x5 5x15'}
      - {series: 'aspen_raft_leader_changes_total{job="aspen", cluster="mail", instance="b:8080"}', values: '0x5 5x15'}
      - {series: 'process_start_time_seconds{job="aspen", cluster="mail", instance="b:8080"}', values: '0x5 300x15'}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="AspenLeaderChanges", cluster="shop"}', value: 1}

  - name: a nightly backup that failed before any node knew of it, and one that did not
    interval: 1m
    input_series:
      - {series: 'node_systemd_unit_state{name="aspen-backup.service", state="failed", instance="a:9100", job="node"}', values: '0x10 1x10'}
      - {series: 'node_systemd_unit_state{name="aspen-backup.service", state="failed", instance="b:9100", job="node"}', values: '0x20'}
    promql_expr_test:
      - expr: ALERTS{alertname="AspenBackupServiceFailed"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertname="AspenBackupServiceFailed", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: 'ALERTS{alertname="AspenBackupServiceFailed", alertstate="firing", instance="a:9100", job="node", name="aspen-backup.service", severity="warning", state="failed"}'
            value: 1

  - name: a watcher that found no slot
    interval: 1m
    input_series:
      - {series: 'aspen_http_errors_total{job="aspen", instance="a:8080", code="too_many_watchers"}', values: '0x10 1x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="AspenWatchersExhausted", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: ALERTS{alertname="AspenWatchersExhausted"}
        eval_time: 25m
        exp_samples: []

  - name: a member whose settings stay different, and one that is reloaded a little later
    interval: 1m
    input_series:
      - {series: 'aspen_raft_member_settings_differ{job="aspen", instance="a:8080", member="2"}', values: '0x2 1x5 0x20'}
      - {series: 'aspen_raft_member_settings_differ{job="aspen", instance="a:8080", member="3"}', values: '0x2 1x25'}
      - {series: 'aspen_raft_member_settings_differ{job="aspen", instance="b:8080", member="3"}', values: '0x2 1x25'}
    promql_expr_test:
      - expr: ALERTS{alertname="AspenMemberSettingsDiffer", alertstate="firing"}
        eval_time: 8m
        exp_samples: []
      - expr: ALERTS{alertname="AspenMemberSettingsDiffer"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="AspenMemberSettingsDiffer", alertstate="firing", job="aspen", member="3", severity="warning"}'
            value: 1
