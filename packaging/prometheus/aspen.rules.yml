# Alert rules for Aspen nodes, for `rule_files:` of Prometheus. They expect the nodes to be scraped
# as job "aspen" (docs/operate/monitoring.md shows how). If there are several clusters, the target label
# "cluster" must tell them apart. Checked by `promtool check rules`, and by
# `promtool test rules aspen.rules.test.yml` beside this file.
#
# "critical" is for what keeps requests from being served or data from being safe, and cannot wait
# for the morning; "warning" is for what becomes that if nobody looks.
groups:
  - name: aspen
    rules:
      # A series for each cluster that has a running member.
      - record: cluster_id:aspen_raft_has_leader:max
        expr: >
          max by (job, cluster, cluster_id) (
          aspen_node_info{job="aspen", cluster_id!=""}
          * on (job, cluster, instance) group_left () aspen_raft_has_leader{job="aspen"}
          unless on (job, cluster, instance) aspen_raft_membership{job="aspen", membership=~"joining|removed|barred"} == 1)

      # Recorded, because the member that has made the backup may be gone.
      - record: cluster_id:aspen_last_backup_timestamp_seconds:max
        expr: >
          max by (job, cluster, cluster_id) (
          aspen_node_info{job="aspen"}
          * on (job, cluster, instance) group_left () aspen_last_backup_timestamp_seconds{job="aspen"})

      - alert: AspenDown
        expr: up{job="aspen"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Aspen on {{ $labels.instance }} does not answer"
          description: "No metrics for 5 minutes. On its machine: systemctl status aspen-node"

      - alert: AspenRestarts
        expr: changes(process_start_time_seconds{job="aspen"}[30m]) > 2
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} keeps being started"
          description: "{{ $value }} starts in 30 minutes. Why: journalctl -t aspen-node -p err -x"

      - alert: AspenLogLinesLost
        expr: increase(aspen_logging_lost_lines_total{job="aspen"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The log of Aspen on {{ $labels.instance }} lacks lines"
          description: "{{ $value | humanize }} in 15 minutes. The node serves; its log does not take what it says. On its machine: systemctl status systemd-journald, df -h /var/log"

      - alert: AspenReloadRefused
        expr: aspen_config_reload_refused{job="aspen"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} has refused its configuration"
          description: "It serves with the old settings, and would probably not start again. aspenctl status says why. Fix that, and run: systemctl reload aspen-node"

      - alert: AspenRestartNeeded
        expr: aspen_config_restart_needed{job="aspen"} == 1 unless aspen_config_reload_refused{job="aspen"} == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} needs a restart to apply changed settings"
          description: "aspenctl status names them. Restart one node at a time, for example with aspenctl rolling-restart."

      - alert: AspenMigrationStuck
        expr: >
          aspen_node_phase{job="aspen", phase=~"migrating|serving"} == 1
          and on (job, cluster, instance) aspen_migration_progress_ratio{job="aspen"}
          and on (job, cluster, instance) changes(aspen_migration_progress_ratio{job="aspen"}[15m]) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The migration on {{ $labels.instance }} does not go on"
          description: "It stands at the same percentage for half an hour. Look at the disk: journalctl -k, iostat -x 1"

      - alert: AspenMigrationFailed
        expr: aspen_migration_failed{job="aspen"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The live migration on {{ $labels.instance }} has failed"
          description: "The node serves, but makes no backup, and its Raft log grows. aspenctl status says why. Then: aspenctl wait-migration --retry"

      # While the others have a leader, a node that takes no part gets only the alert that names the cause.
      - alert: AspenNoLeader
        expr: >
          aspen_raft_has_leader{job="aspen"} == 0
          unless on (job, cluster, instance) (aspen_raft_membership{job="aspen", membership=~"joining|removed|barred"} == 1
          and on (job, cluster) cluster_id:aspen_raft_has_leader:max == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Aspen on {{ $labels.instance }} knows no leader, or was elected and reaches no majority"
          description: "Writes and linearizable reads get 503. Start the missing voters, or fix the network between them. aspenctl status says which they are, and what to do if they are lost."

      - alert: AspenLeaderWithoutMajority
        expr: >
          aspen_raft_quorum_age_seconds{job="aspen"} > 10
          unless on (job, cluster, instance) aspen_raft_membership{job="aspen", membership=~"joining|removed|barred"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The leader on {{ $labels.instance }} reaches no majority"
          description: "Last confirmed {{ $value | humanizeDuration }} ago. Writes wait. Start the missing voters, or fix the network between them; aspenctl status says which they are."

      - alert: AspenTwoClusters
        expr: count by (job, cluster) (cluster_id:aspen_raft_has_leader:max == 1) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The nodes of Aspen{{ with $labels.cluster }} ({{ . }}){{ end }} form {{ $value }} clusters, each with a leader"
          description: "A write reaches only one of them. aspenctl status lists them; stop the nodes of all but one (docs/operate/disaster-recovery.md, \"Two clusters\"). If they are meant to be separate, give their targets different values of the label cluster."

      - alert: AspenMemberEmpty
        expr: >
          aspen_raft_membership{job="aspen", membership=~"joining|barred"} == 1
          and on (job, cluster, instance) aspen_raft_has_leader{job="aspen"} == 0
          unless on (job, cluster, instance) aspen_raft_applied_index{job="aspen"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} has no data: its disk is lost or not mounted, or it was never added"
          description: "It takes no part in its cluster. Mount the disk and restart the node, or replace the member with aspenctl join FILE --replace (docs/operate/disaster-recovery.md, \"Lost disk\"). Add a new node with aspenctl members add."

      - alert: AspenMemberFenced
        expr: >
          aspen_raft_membership{job="aspen", membership="barred"} == 1
          and on (job, cluster, instance) aspen_raft_applied_index{job="aspen"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} is fenced: its data is lost or outdated, it runs twice, or its cluster was replaced"
          description: "It takes no part in its cluster. aspenctl status on its machine names the cause and the command, usually: aspenctl join FILE --replace"

      - alert: AspenMemberRemoved
        expr: aspen_raft_membership{job="aspen", membership="removed"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} was removed from its cluster, and still runs"
          description: "Run systemctl disable --now aspen-node there, and remove the target. To add it again, run: aspenctl members add"

      # A restart hands the lead over, so each node that was restarted raises the limit by two.
      - alert: AspenLeaderChanges
        expr: >
          increase(aspen_raft_leader_changes_total{job="aspen"}[15m]) > 4
          unless increase(aspen_raft_leader_changes_total{job="aspen"}[15m])
          <= on (job, cluster) group_left 4 + 2 * count by (job, cluster) (changes(process_start_time_seconds{job="aspen"}[15m]) > 0)
        labels:
          severity: warning
        annotations:
          summary: "The leader of {{ $labels.instance }}'s cluster changes often"
          description: "{{ $value | humanize }} times in 15 minutes: a network, a disk or a processor stalls longer than raft.election_timeout_ms. Fix that, or raise the timeout on all nodes."

      - alert: AspenMemberUnreachable
        expr: aspen_raft_member_reachable{job="aspen"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.member }} does not answer the leader"
          description: "As the leader on {{ $labels.instance }} sees it. Until it does, one failure less is survived. aspenctl status on its machine says whether it is down or fenced, and what to do. Otherwise check the network between the two."

      - alert: AspenReplicationStalled
        expr: aspen_raft_replication_stalled{job="aspen"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} cannot replicate"
          description: "Its large packets do not reach the other members, so it cannot lead. Check the MTU and the firewalls between the nodes."

      - alert: AspenMemberBehind
        expr: aspen_raft_member_lag_entries{job="aspen"} > 10000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.member }} is {{ $value | humanize }} entries behind"
          description: "As the leader on {{ $labels.instance }} sees it. It is down, cannot be reached, or its disk is slow; while it is behind, one failure less is survived. Run aspenctl status on its machine, and check its disk with iostat -x 1."

      - alert: AspenApplyBehind
        expr: aspen_raft_committed_index{job="aspen"} - aspen_raft_applied_index{job="aspen"} > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} is {{ $value | humanize }} entries behind in applying"
          description: "Reads on it are old and the log cannot be shortened. Its disk is slow or full: check it with iostat -x 1 and df -h."

      - alert: AspenMembersDiffer
        expr: aspen_members_differ{job="aspen"} == 1
        labels:
          severity: critical
        annotations:
          summary: "The cluster of Aspen on {{ $labels.instance }} holds different data on different nodes"
          description: "/health names them. Keep the data of all; docs/operate/troubleshooting.md, \"When members differ\", says how to find the node that is wrong and to replace it."

      - alert: AspenStorageDamaged
        expr: aspen_storage_damaged{job="aspen"} == 1
        labels:
          severity: critical
        annotations:
          summary: "The data of Aspen on {{ $labels.instance }} is corrupt"
          description: "A member repairs itself; /health says whether it can. Check the disk. docs/operate/disaster-recovery.md says how to recover if no member is intact."

      # A repair may be over between two scrapes.
      - alert: AspenStorageWasDamaged
        expr: >
          increase(aspen_storage_repairs_total{job="aspen"}[1d]) > 0
          or increase(aspen_storage_disk_errors_total{job="aspen"}[1d]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The data of Aspen on {{ $labels.instance }} was corrupt or unreadable within the last day"
          description: "It is intact again. Unless somebody has edited it, check the disk (journalctl -k, smartctl) and the memory."

      # A member of a larger cluster is repaired from the others, and a corrupt node makes no backup.
      - alert: AspenRepairImpossible
        expr: >
          aspen_raft_log_meets_backup{job="aspen"} == 0
          and on (job, cluster, instance) sum by (job, cluster, instance) (aspen_raft_members{job="aspen"}) == 1
          unless aspen_storage_damaged{job="aspen"} == 1
          unless on (job, cluster, instance) aspen_raft_membership{job="aspen", membership=~"joining|removed|barred"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} could not be repaired without losing writes"
          description: "It is a single node, and its Raft log does not go back to a backup. Make one: systemctl start aspen-backup. If this happens again, free disk space, or make backups more often."

      - alert: AspenScrubOld
        expr: >
          time() - aspen_last_scrub_timestamp_seconds{job="aspen"} > 3 * 86400
          or (time() - min_over_time(process_start_time_seconds{job="aspen"}[3d]) > 3 * 86400
              and aspen_storage_damaged{job="aspen"}
              unless aspen_last_scrub_timestamp_seconds{job="aspen"})
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "The data of Aspen on {{ $labels.instance }} was not checked for {{ $value | humanizeDuration }}"
          description: "Corruption could go unnoticed. Run aspenctl scrub, and check raft.scrub_seconds and raft.compare_seconds."

      - alert: AspenStorageLocked
        expr: aspen_storage_locked{job="aspen"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Another process keeps Aspen on {{ $labels.instance }} from writing to its database"
          description: "/health names the lock and, where it may, the process. End its transaction, or the process."

      - alert: AspenDiskStalled
        expr: max_over_time(aspen_disk_stalled{job="aspen"}[5m]) == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of Aspen on {{ $labels.instance }} does not answer, or takes seconds for a sync"
          description: "Another node leads if one can; until the disk answers, one failure less is survived. Look at the kernel's log (dmesg) and at iostat -x 1."

      - alert: AspenDiskFull
        expr: aspen_disk_full{job="aspen"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Aspen on {{ $labels.instance }} takes no writes: its disk is full"
          description: "Free some space (df -h); writes are taken again without a restart."

      - alert: AspenDiskFillsUp
        expr: >
          predict_linear(aspen_disk_free_bytes{job="aspen"}[6h], 24 * 3600) < aspen_disk_reserved_bytes{job="aspen"}
          and aspen_disk_free_bytes{job="aspen"} < 0.3 * aspen_disk_size_bytes{job="aspen"}
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The disk of Aspen on {{ $labels.instance }} will be full within a day"
          description: "Move old backups to another machine, or make it larger. A backup lets a single node shorten its log."

      - alert: AspenWalLarge
        expr: aspen_storage_wal_bytes{job="aspen"} > 100e6
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The write-ahead log on {{ $labels.instance }} has {{ $value | humanize }}B"
          description: "Something reads an old state for long: fuser -v state-machine.db names it. End that read, and run aspenctl checkpoint. Beyond 500 MB the node is unhealthy."

      - alert: AspenLogSyncSlow
        expr: >
          histogram_quantile(0.99, sum by (job, cluster, instance, le)
          (rate(aspen_log_sync_duration_seconds_bucket{job="aspen"}[10m]))) > 0.25
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The disk under the Raft log on {{ $labels.instance }} is slow"
          description: "1 of 100 syncs takes longer than {{ $value | humanizeDuration }}. Every write waits for one. Find what else uses the disk (iostat -x 1), or move the data to a faster one."

      - alert: AspenWritesSlow
        expr: >
          histogram_quantile(0.99, sum by (job, cluster, instance, le)
          (rate(aspen_write_duration_seconds_bucket{job="aspen"}[10m]))) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Writes on {{ $labels.instance }} are slow"
          description: "1 of 100 takes longer than {{ $value | humanizeDuration }}. Check the disks of the voters (iostat -x 1) and the network between them, or reduce the load."

      - alert: AspenErrors
        expr: >
          sum by (job, cluster, instance) (rate(aspen_http_requests_total{job="aspen", route=~"/api/(kv|raw).*|/read|/write", status=~"5.."}[10m]))
          / sum by (job, cluster, instance) (rate(aspen_http_requests_total{job="aspen", route=~"/api/(kv|raw).*|/read|/write"}[10m])) > 0.05
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: "aspen_http_errors_total has the error codes, and aspenctl status says what to do."

      - alert: AspenStorageFailed
        expr: increase(aspen_http_errors_total{job="aspen", code=~"storage_failed|data_corrupt|copy_corrupt", status!="503"}[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The storage of Aspen on {{ $labels.instance }} fails"
          description: "Look at the log (journalctl -t aspen-node -p err -x) and the disk (journalctl -k)."

      - alert: AspenRefusals
        expr: sum by (job, cluster, instance, code) (rate(aspen_http_errors_total{job="aspen", code=~"unauthorized|forbidden|host_not_allowed"}[10m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} refuses {{ $value | humanize }} requests a second: {{ $labels.code }}"
          description: "A client has a wrong token or address, or somebody guesses. aspen_http_denied_total names the client: correct its token, or its permissions."

      - alert: AspenConnectionsExhausted
        expr: >
          increase(aspen_http_errors_total{job="aspen", code="too_many_connections"}[10m]) > 0
          or aspen_http_connections{job="aspen"} > 0.9 * (aspen_http_connections_limit{job="aspen"} > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} has nearly as many connections as it may"
          description: "ss -tnp shows who holds them. Clients should keep a few; else raise http.max_connections."

      - alert: AspenWatchersExhausted
        expr: increase(aspen_http_errors_total{job="aspen", code="too_many_watchers"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} has refused watchers"
          description: "Watchers may hold half of the connections. ss -tnp shows who holds them; if all are needed, raise http.max_connections."

      - alert: AspenCertificateExpires
        expr: aspen_tls_certificate_expiry_timestamp_seconds{job="aspen"} - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "A certificate of Aspen on {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "The one for {{ $labels.listener }}. If aspenctl has generated it, run aspenctl renew, and see why aspen-renew.timer has not. Else put a newer one in place and run systemctl reload aspen-node."

      # A night is missing, even if the clocks have changed and the backup takes an hour.
      - alert: AspenBackupOld
        expr: >
          time() - max_over_time(cluster_id:aspen_last_backup_timestamp_seconds:max[14d]) > 27 * 3600
          and cluster_id:aspen_raft_has_leader:max
        labels:
          severity: warning
        annotations:
          summary: "The newest backup of the Aspen cluster {{ $labels.cluster_id }}{{ with $labels.cluster }} ({{ . }}){{ end }} is {{ $value | humanizeDuration }} old"
          description: "No member has had a verified backup since. On the machine that makes them, see why with journalctl -u 'aspen-backup*', and run: systemctl start aspen-backup"

      # A new installation has until its first night is over.
      - alert: AspenBackupMissing
        expr: >
          max by (job, cluster, cluster_id) (
          aspen_node_info{job="aspen"} * on (job, cluster, instance) group_left ()
          (time() - min_over_time(process_start_time_seconds{job="aspen"}[2d]))) > 26 * 3600
          and cluster_id:aspen_raft_has_leader:max
          unless max_over_time(cluster_id:aspen_last_backup_timestamp_seconds:max[14d])
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The Aspen cluster {{ $labels.cluster_id }}{{ with $labels.cluster }} ({{ . }}){{ end }} has no backup"
          description: "No member knows of a verified one. On a member, run systemctl enable --now aspen-backup.timer, and then: systemctl start aspen-backup"

      - alert: AspenBackupFailed
        expr: increase(aspen_backup_failures_total{job="aspen"}[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A backup of Aspen on {{ $labels.instance }} failed"
          description: "It broke off, or its hook failed. See why with journalctl -u 'aspen-backup*', and take it again: systemctl start aspen-backup"

      - alert: AspenBackupServiceFailed
        expr: node_systemd_unit_state{name=~"aspen-backup(@.+)?[.]service", state="failed"} == 1
        labels:
          severity: warning
        annotations:
          summary: "The last nightly backup of Aspen on {{ $labels.instance }} failed"
          description: "See why with journalctl -u 'aspen-backup*', then take it again: systemctl start aspen-backup"

      - alert: AspenMemberSettingsDiffer
        expr: max by (job, cluster, member) (aspen_raft_member_settings_differ{job="aspen"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.member }} of Aspen{{ with $labels.cluster }} ({{ . }}){{ end }} protects less than other members, differs from them, or is not reached by all"
          description: "aspenctl status names the difference; docs/operate/troubleshooting.md, \"When settings differ\", says what to do."
