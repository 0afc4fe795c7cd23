# Prometheus alerts for a cluster, explained in monitoring.md. They expect the job name "etcd".
groups:
  - name: etcd
    rules:
      - alert: EtcdMemberDown
        expr: up{job="etcd"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: The member {{ $labels.instance }} does not respond.
          action: Look at the end of its server log. A cluster of three stops working when another member is lost.

      - alert: EtcdNoLeader
        expr: etcd_server_has_leader{job="etcd"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The member {{ $labels.instance }} has no leader, so writes and linearizable reads fail.
          action: The server log names the members that cannot be reached. Start them, or repair the network.

      - alert: EtcdPeerUnreachable
        expr: rate(etcd_network_peer_sent_failures_total{job="etcd"}[2m]) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The member {{ $labels.instance }} cannot send messages to the member {{ $labels.To }}.
          action: Check the network between them, port 2380, and the certificates.

      - alert: EtcdSlowNetwork
        expr: histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job="etcd"}[5m])) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Messages from {{ $labels.instance }} to the member {{ $labels.To }} take {{ $value | humanizeDuration }}.
          action: Each write waits for a quorum. If the distance cannot change, raise --heartbeat-interval and --election-timeout.

      - alert: EtcdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="etcd"}[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: The member {{ $labels.instance }} saw {{ $value | humanize }} new leaders in 15 minutes.
          action: Look for a slow disk, a slow network, or a machine without CPU time.

      - alert: EtcdSlowWalDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The WAL disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync.
          action: Every write waits for this disk. Give it to etcd alone, or use a faster one.

      - alert: EtcdSlowDataDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job="etcd"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The data file of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to commit.
          action: Writes do not wait for it, but the member needs more memory until it catches up.

      - alert: EtcdDiskFull
        expr: mainstay_disk_full{job="etcd"} == 1
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full, so the member refuses writes.
          action: Free space outside the data directory. Deletions, compactions and defragmentation need space as well.

      - alert: EtcdDatabaseAlmostFull
        # The quota limits the part in use. For members that run etcd it limits the whole file.
        expr: >
          (etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd"} and on (instance) mainstay_build_info
          or etcd_mvcc_db_total_size_in_bytes{job="etcd"} unless on (instance) mainstay_build_info)
          / etcd_server_quota_backend_bytes{job="etcd"} > 0.9
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The data of {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of the quota.
          action: Compact old revisions and defragment, or raise --quota-backend-bytes. A full member refuses writes.

      - alert: EtcdDefragmentationUseful
        expr: >
          etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd"} / etcd_mvcc_db_total_size_in_bytes{job="etcd"} < 0.5
          and etcd_mvcc_db_total_size_in_bytes{job="etcd"} > 1e9
        for: 1h
        labels: {severity: info}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the data file of {{ $labels.instance }} is in use.
          action: Run etcdctl defrag on one member after the other.

      - alert: EtcdProposalsFailing
        expr: increase(etcd_server_proposals_failed_total{job="etcd"}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: The member {{ $labels.instance }} failed to commit {{ $value | humanize }} writes in 15 minutes.
          action: Look for a lost leader or an overloaded cluster.

      - alert: EtcdProposalsPending
        expr: etcd_server_proposals_pending{job="etcd"} > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: On {{ $labels.instance }}, {{ $value | humanize }} writes wait to be committed.
          action: Clients write faster than the cluster can store. Look for a slow disk or network.

      - alert: EtcdRequestsFailing
        expr: >
          sum by (job, instance) (rate(grpc_server_handled_total{job="etcd",
          grpc_code=~"Unknown|Unavailable|Internal|DataLoss|DeadlineExceeded"}[5m]))
          / sum by (job, instance) (rate(grpc_server_handled_total{job="etcd"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: On {{ $labels.instance }}, {{ $value | humanizePercentage }} of the requests fail.
          action: The metric grpc_server_handled_total has the methods and the codes.

      # The next two rules leave out the checks that other rules of this file cover.
      - alert: EtcdDoctorError
        expr: >
          mainstay_doctor_findings{job="etcd", severity="error",
          check!~"no-leader|member-down|disk-full|disk-sync|failed-calls"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The check {{ $labels.check }} reports an error on {{ $labels.instance }}.
          action: Run mainstay doctor, or read /doctor of the member. Both show the next step.

      - alert: EtcdDoctorWarning
        expr: >
          mainstay_doctor_findings{job="etcd", severity="warning",
          check!~"member-down|elections|unsteady|round-trip|disk-commit|open-files"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The check {{ $labels.check }} reports a warning on {{ $labels.instance }}.
          action: Run mainstay doctor, or read /doctor of the member. Both show the next step.

      - alert: EtcdFewFileDescriptors
        expr: process_open_fds{job="etcd"} / process_max_fds{job="etcd"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The member {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          action: New connections will be refused soon. Look for clients that leave connections open, or raise LimitNOFILE.

      - alert: EtcdBackupOld
        expr: >
          time() - max by (job) (mainstay_backup_last_verified_timestamp_seconds{job="etcd"})
          > 2 * max by (job) (mainstay_backup_interval_seconds{job="etcd"})
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: The cluster has saved no verified backup for two intervals.
          action: Run "etcdctl doctor" and "mainstay backup list".

      - alert: EtcdLogArchiveLate
        expr: >
          min by (job) (mainstay_backup_log_lag_seconds{job="etcd"})
          > 3 * max by (job) (mainstay_backup_log_interval_seconds{job="etcd"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Changes do not reach the log archive.
          action: Run "etcdctl doctor" and "mainstay backup list".

      - alert: EtcdBackupFailing
        expr: mainstay_backup_failing{job="etcd"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The backups of {{ $labels.instance }} fail, with the cause "{{ $labels.cause }}".
          action: Look for "backup failed" in its server log.
