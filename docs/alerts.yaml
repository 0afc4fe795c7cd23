# Prometheus alerting rules for Mainstay, explained in docs/guides/monitoring.md.
#
# The rules match every scrape job with "etcd" or "mainstay" in its name, such as "kube-etcd" in kube-prometheus-stack,
# and treat each job as one cluster. Each "runbook" annotation names a page of Mainstay's documentation.
groups:
  - name: etcd
    rules:
      - alert: EtcdMetricsAbsent
        expr: absent(up{job=~".*(etcd|mainstay).*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no scrape job for the cluster, so none of the other alerts can fire.
          action: Add a scrape job with "etcd" or "mainstay" in its name, or change the job pattern in these rules.
          runbook: docs/guides/monitoring.md

      - alert: EtcdMemberDown
        expr: up{job=~".*(etcd|mainstay).*"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot reach member {{ $labels.instance }}.
          action: >-
            Read the end of its server log and start it again. Until it is back, the cluster can tolerate one failure
            fewer. If its data is lost, replace the member.
          runbook: docs/runbooks/lost-member.md

      - alert: EtcdNoLeader
        expr: etcd_server_has_leader{job=~".*(etcd|mainstay).*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} has no leader, so writes and linearizable reads through it fail.
          action: >-
            Its server log names the members that it cannot reach. Start those members or repair the network. Recover
            the cluster only if half of the members or more are lost for good.
          runbook: docs/runbooks/quorum-loss.md

      - alert: EtcdPeerUnreachable
        expr: rate(etcd_network_peer_sent_failures_total{job=~".*(etcd|mainstay).*"}[2m]) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} cannot send messages to member {{ $labels.To }}.
          action: >-
            Check that the other member is running, that its peer port (usually 2380) is reachable, and that the peer
            certificates are valid.
          runbook: docs/guides/troubleshooting.md

      - alert: EtcdSlowNetwork
        expr: >
          histogram_quantile(0.99,
          rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*(etcd|mainstay).*"}[5m])) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Round trips from {{ $labels.instance }} to member {{ $labels.To }} take up to
            {{ $value | humanizeDuration }}.
          action: >-
            A slow network delays writes and can cause elections. Check for congestion. If the members are simply far
            apart, raise --heartbeat-interval and --election-timeout.
          runbook: docs/guides/hardware.md

      - alert: EtcdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*(etcd|mainstay).*"}[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes.
          action: >-
            Writes pause during each election. Run "etcdctl doctor" to look for the usual causes, which are a slow disk,
            a slow network and a shortage of CPU time.
          runbook: docs/guides/troubleshooting.md

      - alert: EtcdSlowWalDisk
        expr: >
          histogram_quantile(0.99,
          rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(etcd|mainstay).*"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: WAL syncs on {{ $labels.instance }} take up to {{ $value | humanizeDuration }}.
          action: >-
            A write must be synced on a majority of the members before it succeeds. Move other workloads off this disk,
            or move the WAL to a faster one.
          runbook: docs/guides/hardware.md

      - alert: EtcdSlowDataDisk
        expr: >
          histogram_quantile(0.99,
          rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*(etcd|mainstay).*"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Commits to the data file on {{ $labels.instance }} take up to {{ $value | humanizeDuration }}.
          action: >-
            Mainstay buffers changes in memory until the disk catches up, so its memory use will grow. Move other
            workloads off this disk, or use a faster one.
          runbook: docs/guides/hardware.md

      - alert: EtcdDiskFull
        expr: mainstay_disk_full{job=~".*(etcd|mainstay).*"} == 1
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is refusing writes because its disk is full.
          action: >-
            Enlarge the disk, or delete files outside the data directory. Deleting keys, compacting and defragmenting
            will not work yet, because they need disk space too.
          runbook: docs/runbooks/full-database.md

      - alert: EtcdDatabaseAlmostFull
        # Mainstay applies the quota to the space in use, whereas etcd applies it to the whole file.
        expr: >
          (etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|mainstay).*"}
          and on (job, instance) mainstay_build_info
          or etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|mainstay).*"}
          unless on (job, instance) mainstay_build_info)
          / etcd_server_quota_backend_bytes{job=~".*(etcd|mainstay).*"} > 0.9
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The database on {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its quota.
          action: >-
            Writes will fail at 100%. Delete keys that you do not need and compact old revisions, or raise
            --quota-backend-bytes. Members that run etcd must also be defragmented.
          runbook: docs/runbooks/full-database.md

      - alert: EtcdDefragmentationUseful
        expr: >
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|mainstay).*"}
          / etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|mainstay).*"} < 0.5
          and etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|mainstay).*"} > 1e9
        for: 1h
        labels: {severity: info}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the data file on {{ $labels.instance }} is in use.
          action: To return the unused space to the file system, run "etcdctl defrag" on one member at a time.
          runbook: docs/runbooks/full-database.md

      - alert: EtcdProposalsFailing
        expr: increase(etcd_server_proposals_failed_total{job=~".*(etcd|mainstay).*"}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanize }} writes have failed to commit on {{ $labels.instance }} in 15 minutes.
          action: Run "etcdctl doctor" to see whether the cluster has been without a leader or is overloaded.
          runbook: docs/guides/troubleshooting.md

      - alert: EtcdProposalsPending
        expr: etcd_server_proposals_pending{job=~".*(etcd|mainstay).*"} > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanize }} writes are waiting to be committed on {{ $labels.instance }}.
          action: >-
            Clients are writing faster than the cluster can keep up. Run "etcdctl top clients" to find the busiest ones,
            and "etcdctl doctor" to check the disks and the network.
          runbook: docs/guides/troubleshooting.md

      - alert: EtcdRequestsFailing
        expr: >
          sum by (job, instance) (rate(grpc_server_handled_total{job=~".*(etcd|mainstay).*",
          grpc_code=~"Unknown|Unavailable|Internal|DataLoss|DeadlineExceeded"}[5m]))
          / sum by (job, instance) (rate(grpc_server_handled_total{job=~".*(etcd|mainstay).*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} are failing.
          action: >-
            Group grpc_server_handled_total by method and code to see which requests fail, and look up the errors that
            your clients report.
          runbook: docs/reference/errors.md

      # The next two rules skip the checks that have their own rule in this file, so that you are alerted only once.
      - alert: EtcdDoctorError
        expr: >
          mainstay_doctor_findings{job=~".*(etcd|mainstay).*", severity="error",
          check!~"no-leader|member-down|disk-full|disk-sync|failed-calls"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.check }} check reports an error on {{ $labels.instance }}.
          action: Run "etcdctl doctor", which describes the problem and shows the commands that fix it.
          runbook: docs/guides/troubleshooting.md

      - alert: EtcdDoctorWarning
        expr: >
          mainstay_doctor_findings{job=~".*(etcd|mainstay).*", severity="warning",
          check!~"member-down|elections|unsteady|round-trip|disk-commit|open-files"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.check }} check reports a warning on {{ $labels.instance }}.
          action: Run "etcdctl doctor", which describes the problem and shows the commands that fix it.
          runbook: docs/guides/troubleshooting.md

      - alert: EtcdFewFileDescriptors
        expr: process_open_fds{job=~".*(etcd|mainstay).*"} / process_max_fds{job=~".*(etcd|mainstay).*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors.
          action: >-
            It will soon refuse new connections. Look for clients that leak connections, or raise the limit (LimitNOFILE
            in a systemd unit).
          runbook: docs/guides/troubleshooting.md

      # A member without a backup target exports no backup metrics, which would silence the three rules after this one.
      # Delete this rule if you back up the cluster with another tool.
      - alert: EtcdBackupsOff
        expr: >
          count by (job) (mainstay_build_info{job=~".*(etcd|mainstay).*"})
          unless count by (job) (mainstay_backup_info{job=~".*(etcd|mainstay).*"})
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: No member of cluster {{ $labels.job }} is configured to take backups.
          action: >-
            Set --backup-target on every member. If it used to be set, check whether a tool such as kubeadm has
            rewritten the settings.
          runbook: docs/guides/backups.md

      - alert: EtcdBackupOld
        expr: >
          time() - max by (job) (mainstay_backup_last_verified_timestamp_seconds{job=~".*(etcd|mainstay).*"})
          > 2 * max by (job) (mainstay_backup_interval_seconds{job=~".*(etcd|mainstay).*"})
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no verified backup from the last two backup intervals.
          action: Run "etcdctl doctor" to find out why, and "mainstay backup list" to see which backups exist.
          runbook: docs/guides/backups.md

      - alert: EtcdLogArchiveLate
        expr: >
          min by (job) (mainstay_backup_log_lag_seconds{job=~".*(etcd|mainstay).*"})
          > 3 * max by (job) (mainstay_backup_log_interval_seconds{job=~".*(etcd|mainstay).*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Recent changes to cluster {{ $labels.job }} have not reached the log archive.
          action: >-
            These changes would be lost if you had to restore from the backup now. Run "etcdctl doctor" to find out why
            the uploads are late.
          runbook: docs/guides/backups.md

      - alert: EtcdBackupFailing
        expr: mainstay_backup_failing{job=~".*(etcd|mainstay).*"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Backups are failing on {{ $labels.instance }} (cause "{{ $labels.cause }}").
          action: Search its server log for "backup failed" to see the full error.
          runbook: docs/guides/backups.md
