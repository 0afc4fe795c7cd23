# Prometheus alerting rules for Mainstay, explained in docs/guides/monitoring.md.
#
# The rules match every scrape job with "etcd" or "mainstay" in its name, such as "kube-etcd" in kube-prometheus-stack.
# Targets belong to the same cluster if they agree in the label "job" and in the optional "namespace" and "cluster".
#
# Each runbook link is a path in Mainstay's repository. The monitoring guide shows how to turn the paths into URLs.
# The Helm chart rewrites the links and the job pattern as plain text, so spell them the same way in every rule.
groups:
  - name: mainstay
    rules:
      # Fires for six hours after one of several clusters has disappeared, and for as long as there is none at all.
      - alert: EtcdMetricsAbsent
        expr: >
          group by (cluster, namespace, job) (last_over_time(up{job=~".*(etcd|mainstay).*"}[6h]))
          unless group by (cluster, namespace, job) (up{job=~".*(etcd|mainstay).*"})
          or on () absent(up{job=~".*(etcd|mainstay).*"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            Prometheus has no targets for
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.job "any cluster" }},
            so none of the other alerts can fire.
          description: >-
            Check that the members still exist, and that their scrape job has "etcd" or "mainstay" in its name. If you
            have removed the cluster on purpose, silence this alert for six hours.
          runbook_url: docs/guides/monitoring.md#collecting-metrics-with-prometheus

      - alert: EtcdMemberDown
        expr: up{job=~".*(etcd|mainstay).*"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot reach member {{ $labels.instance }}.
          description: >-
            Read the end of its server log and start it again. Until it is back, the cluster can tolerate one failure
            fewer. If its data is lost, replace the member, unless it uses a journal and so needs no data to start.
          runbook_url: docs/runbooks/lost-member.md

      # Service discovery drops a pod that was deleted or can't be scheduled, so EtcdMemberDown doesn't notice it.
      - alert: EtcdMemberMissing
        expr: >
          max by (cluster, namespace, job) (sum without (Remote) (etcd_network_known_peers{job=~".*(etcd|mainstay).*"}))
          - count by (cluster, namespace, job) (up{job=~".*(etcd|mainstay).*"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            Prometheus has no target for {{ $value }} of the members of
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }}.
          description: >-
            Run "etcdctl doctor" to see whether a member is down, for example because its pod cannot be scheduled. If
            all members are running, add the missing ones to the scrape job.
          runbook_url: docs/runbooks/lost-member.md

      - alert: EtcdMemberWaiting
        expr: mainstay_auto_cluster_waiting{job=~".*(etcd|mainstay).*"} == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is waiting to form or join a cluster, and serves no requests.
          description: >-
            Its server log and its /readyz page say what it is waiting for. Don't delete any data or backups to end the
            wait, because they may be the only copy.
          runbook_url: docs/guides/auto-cluster.md#when-a-member-waits

      # A waiting member has no leader either, but a recovery from quorum loss would be the wrong remedy. The
      # same goes for the member of a journal, which has the next two rules instead.
      - alert: EtcdNoLeader
        expr: >
          etcd_server_has_leader{job=~".*(etcd|mainstay).*"} == 0
          unless mainstay_auto_cluster_waiting{job=~".*(etcd|mainstay).*"} == 1
          unless mainstay_journal_connected{job=~".*(etcd|mainstay).*"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} has no leader, so writes and linearizable reads through it fail.
          description: >-
            Its server log names the members that it cannot reach. Start those members or repair the network. Recover
            the cluster only if half of the members or more are lost for good.
          runbook_url: docs/runbooks/quorum-loss.md

      - alert: EtcdJournalUnavailable
        expr: >
          mainstay_journal_connected{job=~".*(etcd|mainstay).*"} == 0
          unless mainstay_journal_halted{job=~".*(etcd|mainstay).*"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Member {{ $labels.instance }} cannot use its journal, so writes and linearizable reads through it fail.
          description: >-
            Run "etcdctl doctor" to see why. Usually PostgreSQL is down or has no synchronous standby. The members
            resume by themselves once it is repaired, so don't restart them.
          runbook_url: docs/runbooks/journal.md#the-journal-is-unavailable

      - alert: EtcdJournalHalted
        expr: max by (cluster, namespace, job) (mainstay_journal_halted{job=~".*(etcd|mainstay).*"}) == 1
        labels: {severity: critical}
        annotations:
          summary: >-
            The journal of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} is halted, and accepts no
            writes.
          description: >-
            Don't delete any pods or data directories, because they may have the only copy of writes that PostgreSQL
            has lost. Run "etcdctl doctor", which prints the commands that bring those writes back.
          runbook_url: docs/runbooks/journal.md#the-journal-is-halted

      - alert: EtcdJournalSlow
        expr: >
          histogram_quantile(0.99,
          rate(mainstay_journal_round_duration_seconds_bucket{job=~".*(etcd|mainstay).*"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} waits up to {{ $value | humanizeDuration }} for its journal.
          description: >-
            Every write and linearizable read waits as long. Check the WAL disks of the PostgreSQL primary and its
            standbys, the other load on that server, and the network.
          runbook_url: docs/runbooks/journal.md#the-journal-is-slow

      - alert: EtcdPeerUnreachable
        expr: rate(etcd_network_peer_sent_failures_total{job=~".*(etcd|mainstay).*"}[2m]) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} cannot send messages to member {{ $labels.To }}.
          description: >-
            Check that the other member is running, that its peer port (usually 2380) is reachable, and that the peer
            certificates are valid.
          runbook_url: docs/guides/troubleshooting.md#running-doctor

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
          description: >-
            A slow network delays writes and can cause elections. Check for congestion. If the members are simply far
            apart, raise --heartbeat-interval and --election-timeout.
          runbook_url: docs/guides/hardware.md#network

      - alert: EtcdLeaderChanges
        # With a journal, writes need no leader.
        expr: >
          increase(etcd_server_leader_changes_seen_total{job=~".*(etcd|mainstay).*"}[15m]) >= 4
          unless mainstay_journal_connected{job=~".*(etcd|mainstay).*"}
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes.
          description: >-
            Writes pause during each election. Run "etcdctl doctor" to look for the usual causes, which are a slow disk,
            a slow network and a shortage of CPU time.
          runbook_url: docs/guides/troubleshooting.md#slow-requests

      - alert: EtcdSlowWalDisk
        expr: >
          histogram_quantile(0.99,
          rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(etcd|mainstay).*"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: WAL syncs on {{ $labels.instance }} take up to {{ $value | humanizeDuration }}.
          description: >-
            A write must be synced on a majority of the members before it succeeds. Move other workloads off this disk,
            or move the WAL to a faster one.
          runbook_url: docs/guides/hardware.md#disks

      - alert: EtcdSlowDataDisk
        expr: >
          histogram_quantile(0.99,
          rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*(etcd|mainstay).*"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Commits to the data file on {{ $labels.instance }} take up to {{ $value | humanizeDuration }}.
          description: >-
            Mainstay buffers changes in memory until the disk catches up, so its memory use will grow. Move other
            workloads off this disk, or use a faster one.
          runbook_url: docs/guides/hardware.md#disks

      - alert: EtcdDiskFull
        expr: mainstay_disk_full{job=~".*(etcd|mainstay).*"} == 1
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is refusing writes because its disk is full.
          description: >-
            Enlarge the disk, or delete files outside the data directory. Deleting keys, compacting and defragmenting
            will not work yet, because they need disk space too.
          runbook_url: docs/runbooks/full-database.md#the-disk-is-full

      - alert: EtcdDataDamaged
        expr: >
          mainstay_data_file_damaged{job=~".*(etcd|mainstay).*"} == 1
          or mainstay_wal_damaged{job=~".*(etcd|mainstay).*"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} has a damaged data file or WAL, and hasn't been able to repair it.
          description: Its log says what it is waiting for. Don't restart it if it is still serving.
          runbook_url: docs/runbooks/corruption.md

      - alert: EtcdDatabaseAlmostFull
        # Mainstay applies the quota to the space in use, whereas etcd applies it to the whole file. 0 means no quota.
        expr: >
          (etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|mainstay).*"}
          and ignoring (version) mainstay_build_info{job=~".*(etcd|mainstay).*"}
          or etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|mainstay).*"}
          unless ignoring (version) mainstay_build_info{job=~".*(etcd|mainstay).*"})
          / (etcd_server_quota_backend_bytes{job=~".*(etcd|mainstay).*"} > 0) > 0.9
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The database on {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its quota.
          description: >-
            Writes will fail at 100%. Delete keys that you do not need and compact old revisions, or raise
            --quota-backend-bytes. Members that run etcd must also be defragmented.
          runbook_url: docs/runbooks/full-database.md

      - alert: EtcdResourceFillsDatabase
        expr: mainstay_quota_reserve_refusing{job=~".*(etcd|mainstay).*"} == 1
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is refusing new {{ $labels.resource }}, because they are filling the database.
          description: Stop whatever creates these objects, and delete those that you do not need.
          runbook_url: docs/runbooks/full-database.md

      - alert: EtcdHistoryCutShort
        expr: increase(mainstay_emergency_compactions_total{job=~".*(etcd|mainstay).*"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} is discarding recent history to keep the database writable.
          description: Watchers that fall behind have to start over. "mainstay top" shows who writes the most.
          runbook_url: docs/runbooks/full-database.md

      - alert: EtcdAuditLogIncomplete
        expr: >
          mainstay_audit_log_behind{job=~".*(etcd|mainstay).*"} == 1
          or increase(mainstay_audit_log_lost_entries_total{job=~".*(etcd|mainstay).*"}[1h]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The audit log of {{ $labels.instance }} is falling behind, or has left out changes.
          description: Its disk is full, failing or slow. Writes go on, and the other members' logs have the same changes.
          runbook_url: docs/guides/history.md#gaps

      - alert: EtcdLimitReached
        expr: >
          mainstay_limit_hit{job=~".*(etcd|mainstay).*", mode="enforce"} == 1
          or mainstay_limit_used_ratio{job=~".*(etcd|mainstay).*", mode="enforce"} > 0.9
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The limit on {{ $labels.limit }} is reached or nearly reached on {{ $labels.instance }}.
          description: To see who is being refused, run "mainstay top limits".
          runbook_url: docs/guides/configuration.md#limits-for-prefixes-and-tenants

      - alert: EtcdDefragmentationUseful
        expr: >
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|mainstay).*"}
          / etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|mainstay).*"} < 0.5
          and etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|mainstay).*"} > 1e9
        for: 1h
        labels: {severity: info}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the data file on {{ $labels.instance }} is in use.
          description: To return the unused space to the file system, run "etcdctl defrag" on one member at a time.
          runbook_url: docs/runbooks/full-database.md

      - alert: EtcdProposalsFailing
        expr: increase(etcd_server_proposals_failed_total{job=~".*(etcd|mainstay).*"}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanize }} writes have failed to commit on {{ $labels.instance }} in 15 minutes.
          description: Run "etcdctl doctor" to see whether the cluster has been without a leader or is overloaded.
          runbook_url: docs/guides/troubleshooting.md

      - alert: EtcdProposalsPending
        expr: etcd_server_proposals_pending{job=~".*(etcd|mainstay).*"} > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanize }} writes are waiting to be committed on {{ $labels.instance }}.
          description: >-
            Clients are writing faster than the cluster can keep up. Run "etcdctl top clients" to find the busiest ones,
            and "etcdctl doctor" to check the disks and the network.
          runbook_url: docs/guides/troubleshooting.md#slow-requests

      # Streams are left out, because a watch that ends with an error is routine.
      - alert: EtcdRequestsFailing
        expr: >
          sum by (cluster, namespace, job, instance) (rate(grpc_server_handled_total{job=~".*(etcd|mainstay).*",
          grpc_code=~"Unknown|Unavailable|Internal|DataLoss|DeadlineExceeded|ResourceExhausted",
          grpc_type="unary"}[5m]))
          / sum by (cluster, namespace, job, instance) (rate(grpc_server_handled_total{job=~".*(etcd|mainstay).*",
          grpc_type="unary"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} are failing.
          description: >-
            The dashboard's "Failed requests" panel shows the gRPC codes. Look up the errors that your clients report.
          runbook_url: docs/reference/errors.md#errors-that-clients-receive

      # The next two rules skip the checks that have their own rule in this file, so that you are alerted only once.
      - alert: EtcdDoctorError
        expr: >
          mainstay_doctor_findings{job=~".*(etcd|mainstay).*", severity="error",
          check!~"no-leader|member-down|disk-full|disk-sync|journal-halted|journal-connection"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.check }} check reports an error on {{ $labels.instance }}.
          description: Run "etcdctl doctor", which describes the problem and shows the commands that fix it.
          runbook_url: docs/guides/troubleshooting.md

      - alert: EtcdDoctorWarning
        expr: >
          mainstay_doctor_findings{job=~".*(etcd|mainstay).*", severity="warning",
          check!~"member-down|elections|unsteady|round-trip|disk-commit|open-files|journal-slow"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.check }} check reports a warning on {{ $labels.instance }}.
          description: Run "etcdctl doctor", which describes the problem and shows the commands that fix it.
          runbook_url: docs/guides/troubleshooting.md

      - alert: EtcdFewFileDescriptors
        expr: process_open_fds{job=~".*(etcd|mainstay).*"} / process_max_fds{job=~".*(etcd|mainstay).*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors.
          description: >-
            It will soon refuse new connections. Look for clients that leak connections, or raise the limit (LimitNOFILE
            in a systemd unit).
          runbook_url: docs/guides/troubleshooting.md

      # The last three rules need the backup metrics, so these two fire when those metrics are absent. Delete both if
      # you back up the cluster with another tool.
      - alert: EtcdBackupsOff
        expr: >
          group by (cluster, namespace, job) (mainstay_build_info{job=~".*(etcd|mainstay).*"})
          unless group by (cluster, namespace, job) (mainstay_backup_info{job=~".*(etcd|mainstay).*"})
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: >-
            No member of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} is configured to take
            backups.
          description: >-
            Set --backup-target on every member. If it used to be set, check whether a tool such as kubeadm has
            rewritten the settings.
          runbook_url: docs/runbooks/missing-backups.md#no-member-has-a-backup-target

      - alert: EtcdBackupMetricsAbsent
        expr: >
          group by (cluster, namespace, job) (last_over_time(mainstay_backup_info{job=~".*(etcd|mainstay).*"}[1d])
          or mainstay_auto_cluster_waiting{job=~".*(etcd|mainstay).*"} == 1)
          and group by (cluster, namespace, job) (up{job=~".*(etcd|mainstay).*"})
          unless group by (cluster, namespace, job) (mainstay_backup_info{job=~".*(etcd|mainstay).*"}
          or mainstay_build_info{job=~".*(etcd|mainstay).*"})
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: >-
            No member of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} reports on its backups, so
            they have probably stopped.
          description: >-
            Check whether all members are down or waiting, whether they have gone back to etcd, and whether Prometheus
            drops the metrics whose names begin with "mainstay_".
          runbook_url: docs/runbooks/missing-backups.md#the-backup-metrics-have-vanished

      - alert: EtcdBackupOld
        expr: >
          time() - max by (cluster, namespace, job)
          (mainstay_backup_last_verified_timestamp_seconds{job=~".*(etcd|mainstay).*"})
          > 2 * max by (cluster, namespace, job) (mainstay_backup_interval_seconds{job=~".*(etcd|mainstay).*"})
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: >-
            Cluster {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} has no verified backup from the
            last two backup intervals.
          description: Run "etcdctl doctor" to find out why, and "mainstay backup list" to see which backups exist.
          runbook_url: docs/runbooks/missing-backups.md#the-newest-backup-is-too-old

      - alert: EtcdLogArchiveLate
        expr: >
          min by (cluster, namespace, job) (mainstay_backup_log_lag_seconds{job=~".*(etcd|mainstay).*"})
          > 3 * max by (cluster, namespace, job) (mainstay_backup_log_interval_seconds{job=~".*(etcd|mainstay).*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Recent changes to {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} have not reached the
            log archive.
          description: >-
            These changes would be lost if you had to restore from the backup now. Run "etcdctl doctor" to find out why
            the uploads are late.
          runbook_url: docs/runbooks/missing-backups.md#the-log-archive-is-late

      - alert: EtcdBackupFailing
        expr: mainstay_backup_failing{job=~".*(etcd|mainstay).*"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Backups are failing on {{ $labels.instance }} (cause "{{ $labels.cause }}").
          description: Search its server log for "backup failed" to see the full error.
          runbook_url: docs/runbooks/missing-backups.md#backups-are-failing
