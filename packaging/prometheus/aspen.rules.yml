# Alert rules for Aspen nodes, for `rule_files:` of Prometheus. They expect the nodes to be scraped
# as job "aspen" (docs/operate/monitoring.md shows how). Checked by `promtool check rules`, and by
# `promtool test rules aspen.rules.test.yml` beside this file.
#
# "critical" is for what keeps requests from being served or data from being safe, and cannot wait
# for the morning; "warning" is for what becomes that if nobody looks.
groups:
  - name: aspen
    rules:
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

      - alert: AspenMigrationStuck
        expr: >
          aspen_node_phase{job="aspen", phase=~"migrating|serving"} == 1
          and on (instance) aspen_migration_progress_ratio{job="aspen"}
          and on (instance) changes(aspen_migration_progress_ratio{job="aspen"}[15m]) == 0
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

      - alert: AspenNoLeader
        expr: aspen_raft_has_leader{job="aspen"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Aspen on {{ $labels.instance }} knows no leader, or was elected and reaches no majority"
          description: "Writes and linearizable reads get 503. See which nodes run and whether they reach each other: /readyz?verbose on each."

      - alert: AspenLeaderWithoutMajority
        expr: aspen_raft_quorum_age_seconds{job="aspen"} > 10
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The leader on {{ $labels.instance }} reaches no majority"
          description: "Last confirmed {{ $value | humanizeDuration }} ago. Writes wait."

      # A restart hands the lead over, so each node that was restarted raises the limit by two.
      - alert: AspenLeaderChanges
        expr: >
          increase(aspen_raft_leader_changes_total{job="aspen"}[15m]) > 4
          unless increase(aspen_raft_leader_changes_total{job="aspen"}[15m])
          <= on (job) group_left 4 + 2 * count by (job) (changes(process_start_time_seconds{job="aspen"}[15m]) > 0)
        labels:
          severity: warning
        annotations:
          summary: "The leader of {{ $labels.instance }}'s cluster changes often"
          description: "{{ $value | humanize }} times in 15 minutes: a network, a disk or a processor stalls longer than raft.election_timeout_ms."

      - alert: AspenMemberUnreachable
        expr: aspen_raft_member_reachable{job="aspen"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.member }} does not answer the leader"
          description: "As the leader on {{ $labels.instance }} sees it. Look whether it runs and whether the two reach each other; until then one failure less is survived."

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
          description: "As the leader on {{ $labels.instance }} sees it. It is down, cannot be reached, or its disk is slow; while it is behind, one failure less is survived."

      - alert: AspenApplyBehind
        expr: aspen_raft_committed_index{job="aspen"} - aspen_raft_applied_index{job="aspen"} > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} is {{ $value | humanize }} entries behind in applying"
          description: "Reads on it are old and the log cannot be shortened. Its disk is slow or full."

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
          description: "Something reads an old state for long: fuser -v state-machine.db names it. Beyond 500 MB the node is unhealthy."

      - alert: AspenLogSyncSlow
        expr: >
          histogram_quantile(0.99, sum by (instance, le)
          (rate(aspen_log_sync_duration_seconds_bucket{job="aspen"}[10m]))) > 0.25
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The disk under the Raft log on {{ $labels.instance }} is slow"
          description: "1 of 100 syncs takes longer than {{ $value | humanizeDuration }}. Every write waits for one."

      - alert: AspenWritesSlow
        expr: >
          histogram_quantile(0.99, sum by (instance, le)
          (rate(aspen_write_duration_seconds_bucket{job="aspen"}[10m]))) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Writes on {{ $labels.instance }} are slow"
          description: "1 of 100 takes longer than {{ $value | humanizeDuration }}."

      - alert: AspenErrors
        expr: >
          sum by (instance) (rate(aspen_http_requests_total{job="aspen", route=~"/api/(kv|raw).*|/read|/write", status=~"5.."}[10m]))
          / sum by (instance) (rate(aspen_http_requests_total{job="aspen", route=~"/api/(kv|raw).*|/read|/write"}[10m])) > 0.05
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: "aspen_http_errors_total tells by code what is answered."

      - alert: AspenStorageFailed
        expr: increase(aspen_http_errors_total{job="aspen", code=~"storage_failed|data_corrupt|copy_corrupt", status!="503"}[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The storage of Aspen on {{ $labels.instance }} fails"
          description: "Look at the log (journalctl -t aspen-node -p err -x) and the disk (journalctl -k)."

      - alert: AspenRefusals
        expr: sum by (instance, code) (rate(aspen_http_errors_total{job="aspen", code=~"unauthorized|forbidden|host_not_allowed"}[10m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Aspen on {{ $labels.instance }} refuses {{ $value | humanize }} requests a second: {{ $labels.code }}"
          description: "A client has a wrong token or address, or somebody guesses."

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

      - alert: AspenBackupOld
        expr: >
          time() - max by (job) (max_over_time(aspen_last_backup_timestamp_seconds{job="aspen"}[14d])) > 2 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The newest backup of Aspen is {{ $value | humanizeDuration }} old"
          description: "There was none since of any node that was verified. On the machine that makes them: systemctl status aspen-backup"

      - alert: AspenBackupFailed
        expr: increase(aspen_backup_failures_total{job="aspen"}[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A backup of Aspen on {{ $labels.instance }} broke off"
          description: "What the client has is not complete. Take it again: aspenctl backup"

      - alert: AspenBackupServiceFailed
        expr: node_systemd_unit_state{name=~"aspen-backup(@.+)?[.]service", state="failed"} == 1
        labels:
          severity: warning
        annotations:
          summary: "The last nightly backup of Aspen on {{ $labels.instance }} failed"
          description: "See why with journalctl -u 'aspen-backup*', then take it again: systemctl start aspen-backup"

      - alert: AspenMemberSettingsDiffer
        expr: max by (job, member) (aspen_raft_member_settings_differ{job="aspen"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.member }} of Aspen protects less than other members, differs from them, or is not reached by all"
          description: "aspenctl status names the difference; docs/operate/troubleshooting.md, \"When settings differ\", says what to do."
