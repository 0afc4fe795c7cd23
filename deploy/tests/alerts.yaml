# Unit tests for the alerting rules. Run them with `promtool test rules deploy/tests/alerts.yaml`.
#
# Most tests list all firing alerts at some moment, so they also fail if a rule fires when it shouldn't. Each has a
# series that stays just below the threshold, or a healthy cluster next to the broken one.
rule_files:
  - ../helm/mainstay/files/alerts.yaml
evaluation_interval: 1m

tests:
  - name: the usual job names match, and other jobs do not
    interval: 1m
    input_series:
      - {series: 'up{job="etcd"}', values: 0x5}
      - {series: 'up{job="kube-etcd"}', values: 0x5}
      - {series: 'up{job="mainstay"}', values: 0x5}
      - {series: 'up{job="shop/store-mainstay"}', values: 0x5}
      - {series: 'up{job="node"}', values: 0x5}
    promql_expr_test:
      - eval_time: 2m
        expr: &firing 'sum without (alertstate) (ALERTS{alertstate="firing"})'
        exp_samples: []
      - eval_time: 3m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdMemberDown", severity="critical", job="etcd"}', value: 1}
          - {labels: '{alertname="EtcdMemberDown", severity="critical", job="kube-etcd"}', value: 1}
          - {labels: '{alertname="EtcdMemberDown", severity="critical", job="mainstay"}', value: 1}
          - {labels: '{alertname="EtcdMemberDown", severity="critical", job="shop/store-mainstay"}', value: 1}

  - name: there is no scrape job
    interval: 1m
    input_series:
      - {series: 'up{job="node"}', values: 1x15}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing, exp_samples: []}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdMetricsAbsent", severity="critical"}', value: 1}

  - name: one of two clusters disappears
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", namespace="a"}', values: 1x400}
      - {series: 'up{job="etcd", namespace="b"}', values: 1 stale}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdMetricsAbsent", severity="critical", job="etcd", namespace="b"}', value: 1}
      - {eval_time: 365m, expr: *firing, exp_samples: []}

  - name: a member has no target, but a removed member needs none
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", namespace="a"}', values: 1x6}
      - {series: 'etcd_network_known_peers{job="etcd", namespace="a", Remote="1"}', values: 1x6}
      - {series: 'etcd_network_known_peers{job="etcd", namespace="a", Remote="2"}', values: 1x6}
      - {series: 'up{job="etcd", namespace="b"}', values: 1x6}
      - {series: 'etcd_network_known_peers{job="etcd", namespace="b", Remote="1"}', values: 1x6}
      - {series: 'etcd_network_known_peers{job="etcd", namespace="b", Remote="2"}', values: 0x6}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing, exp_samples: []}
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdMemberMissing", severity="critical", job="etcd", namespace="a"}', value: 1}

  - name: a journal is unavailable or halted, and nobody is told to recover a quorum
    interval: 1m
    input_series:
      - {series: 'mainstay_journal_connected{job="etcd", namespace="down"}', values: 0x6}
      - {series: 'mainstay_journal_halted{job="etcd", namespace="down"}', values: 0x6}
      - {series: 'etcd_server_has_leader{job="etcd", namespace="down"}', values: 0x6}
      - series: 'mainstay_doctor_findings{job="etcd", namespace="down", check="journal-connection", severity="error"}'
        values: 1x6
      - {series: 'mainstay_journal_connected{job="etcd", namespace="halted", instance="a"}', values: 0x6}
      - {series: 'mainstay_journal_halted{job="etcd", namespace="halted", instance="a"}', values: 1x6}
      - {series: 'mainstay_journal_halted{job="etcd", namespace="halted", instance="b"}', values: 1x6}
      - {series: 'mainstay_journal_connected{job="etcd", namespace="well"}', values: 1x6}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", namespace="well"}', values: 0+2x6}
    promql_expr_test:
      - eval_time: 0m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdJournalHalted", severity="critical", job="etcd", namespace="halted"}', value: 1}
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdJournalHalted", severity="critical", job="etcd", namespace="halted"}', value: 1}
          - labels: '{alertname="EtcdJournalUnavailable", severity="critical", job="etcd", namespace="down"}'
            value: 1

  - name: a journal is slow
    interval: 1m
    input_series:
      - {series: 'up{job="etcd"}', values: 1x15}
      - {series: 'mainstay_journal_round_duration_seconds_bucket{job="etcd", instance="a", le="0.256"}', values: 0x15}
      - {series: 'mainstay_journal_round_duration_seconds_bucket{job="etcd", instance="a", le="+Inf"}', values: 0+9x15}
      - {series: 'mainstay_journal_round_duration_seconds_bucket{job="etcd", instance="b", le="0.128"}', values: 0x15}
      - {series: 'mainstay_journal_round_duration_seconds_bucket{job="etcd", instance="b", le="+Inf"}', values: 0+9x15}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing, exp_samples: []}
      - eval_time: 12m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdJournalSlow", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: a member has no leader
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_server_has_leader{job="etcd", instance="a"}', values: 1 0 0}
      - {series: 'etcd_server_has_leader{job="etcd", instance="b"}', values: 1 0 1}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing, exp_samples: []}
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdNoLeader", severity="critical", job="etcd", instance="a"}', value: 1}

  - name: a waiting member is not a lost quorum, and takes no backups
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_server_has_leader{job="etcd", instance="a"}', values: 0x40}
      - {series: 'mainstay_auto_cluster_waiting{job="etcd", instance="a"}', values: 1x40}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing, exp_samples: []}
      - eval_time: 3m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdMemberWaiting", severity="critical", job="etcd", instance="a"}', value: 1}
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdMemberWaiting", severity="critical", job="etcd", instance="a"}', value: 1}
          - {labels: '{alertname="EtcdBackupMetricsAbsent", severity="critical", job="etcd"}', value: 1}

  - name: messages to a peer keep failing
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_network_peer_sent_failures_total{job="etcd", instance="a", To="1"}', values: 0+60x10}
      - {series: 'etcd_network_peer_sent_failures_total{job="etcd", instance="b", To="1"}', values: 0 60x10}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing, exp_samples: []}
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - labels: '{alertname="EtcdPeerUnreachable", severity="warning", job="etcd", instance="a", To="1"}'
            value: 1

  - name: a tenth of the round trips are slow
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="a", le="0.1024"}'
        values: 0+90x15
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="a", le="0.2048"}'
        values: 0+100x15
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="a", le="+Inf"}'
        values: 0+100x15
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="b", le="0.1024"}'
        values: 0+100x15
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="b", le="0.2048"}'
        values: 0+100x15
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="b", le="+Inf"}'
        values: 0+100x15
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdSlowNetwork", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: a tenth of the WAL syncs are slow
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="0.256"}', values: 0+90x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="1.024"}', values: 0+100x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="+Inf"}', values: 0+100x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="b", le="0.256"}', values: 0+100x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="b", le="1.024"}', values: 0+100x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="b", le="+Inf"}', values: 0+100x15}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdSlowWalDisk", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: a tenth of the commits are slow
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="a", le="0.128"}'
        values: 0+90x15
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="a", le="0.512"}'
        values: 0+100x15
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="a", le="+Inf"}'
        values: 0+100x15
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="b", le="0.128"}'
        values: 0+100x15
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="b", le="0.512"}'
        values: 0+100x15
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="b", le="+Inf"}'
        values: 0+100x15
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdSlowDataDisk", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: the leader keeps changing
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="a"}', values: 1x15 2 3 4 5}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="b"}', values: 1x15 2 3 4 4}
    promql_expr_test:
      - {eval_time: 18m, expr: *firing, exp_samples: []}
      - eval_time: 19m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdLeaderChanges", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: a disk is full
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'mainstay_disk_full{job="etcd", instance="a"}', values: 0 1}
      - {series: 'mainstay_disk_full{job="etcd", instance="b"}', values: 0 0}
    promql_expr_test:
      - {eval_time: 0m, expr: *firing, exp_samples: []}
      - eval_time: 1m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdDiskFull", severity="critical", job="etcd", instance="a"}', value: 1}

  - name: damage that isn't repaired within minutes
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'mainstay_data_file_damaged{job="etcd", instance="a"}', values: 1x10}
      - {series: 'mainstay_data_file_damaged{job="etcd", instance="b"}', values: 1 1 0x8}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing, exp_samples: []}
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdDataDamaged", severity="critical", job="etcd", instance="a"}', value: 1}

  - name: limits that refuse writes, and history that is cut short
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'mainstay_quota_reserve_refusing{job="etcd", instance="a"}', values: 1x10}
      - {series: 'mainstay_emergency_compactions_total{job="etcd", instance="a"}', values: 0 1x9}
      - {series: 'mainstay_limit_used_ratio{job="etcd", instance="a", mode="enforce"}', values: 0.95x10}
      - {series: 'mainstay_limit_hit{job="etcd", instance="a", mode="warn"}', values: 1x10}
      - {series: 'mainstay_audit_log_behind{job="etcd", instance="a"}', values: 1x10}
    promql_expr_test:
      - eval_time: 3m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdResourceFillsDatabase", severity="critical", job="etcd", instance="a"}', value: 1}
          - {labels: '{alertname="EtcdAuditLogIncomplete", severity="warning", job="etcd", instance="a"}', value: 1}
          - {labels: '{alertname="EtcdHistoryCutShort", severity="warning", job="etcd", instance="a"}', value: 1}
          - {labels: '{alertname="EtcdLimitReached", severity="warning", job="etcd", instance="a", mode="enforce"}', value: 1}

  - name: the quota applies to the space in use, or to the file under etcd
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", namespace="full"}', values: 91x12}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", namespace="full"}', values: 95x12}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", namespace="full"}', values: 100x12}
      - {series: 'mainstay_build_info{job="etcd", namespace="full", version="1"}', values: 1x12}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", namespace="sparse"}', values: 89x12}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", namespace="sparse"}', values: 95x12}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", namespace="sparse"}', values: 100x12}
      - {series: 'mainstay_build_info{job="etcd", namespace="sparse", version="1"}', values: 1x12}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", namespace="runs-etcd"}', values: 50x12}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", namespace="runs-etcd"}', values: 95x12}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", namespace="runs-etcd"}', values: 100x12}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", namespace="no-quota"}', values: 91x12}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", namespace="no-quota"}', values: 95x12}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", namespace="no-quota"}', values: 0x12}
      - {series: 'mainstay_build_info{job="etcd", namespace="no-quota", version="1"}', values: 1x12}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing, exp_samples: []}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: '{alertname="EtcdDatabaseAlmostFull", severity="critical", job="etcd", namespace="full"}'
            value: 1
          - labels: '{alertname="EtcdDatabaseAlmostFull", severity="critical", job="etcd", namespace="runs-etcd"}'
            value: 1

  - name: a large file is mostly unused
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="a"}', values: 9e8x70}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="a"}', values: 2e9x70}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="b"}', values: 11e8x70}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="b"}', values: 2e9x70}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="small"}', values: 1e8x70}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="small"}', values: 9e8x70}
    promql_expr_test:
      - {eval_time: 59m, expr: *firing, exp_samples: []}
      - eval_time: 60m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdDefragmentationUseful", severity="info", job="etcd", instance="a"}', value: 1}

  - name: proposals fail
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_server_proposals_failed_total{job="etcd", instance="a"}', values: 0x15 6}
      - {series: 'etcd_server_proposals_failed_total{job="etcd", instance="b"}', values: 0x15 4}
    promql_expr_test:
      - {eval_time: 15m, expr: *firing, exp_samples: []}
      - eval_time: 16m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdProposalsFailing", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: proposals pile up
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'etcd_server_proposals_pending{job="etcd", instance="a"}', values: 6x20}
      - {series: 'etcd_server_proposals_pending{job="etcd", instance="b"}', values: 5x20}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing, exp_samples: []}
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdProposalsPending", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: requests fail through no fault of the client
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - series: 'grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_code="OK"}'
        values: 0+94x15
      - series: 'grpc_server_handled_total{job="etcd", instance="a", grpc_type="unary", grpc_code="Unavailable"}'
        values: 0+6x15
      - series: 'grpc_server_handled_total{job="etcd", instance="b", grpc_type="unary", grpc_code="OK"}'
        values: 0+96x15
      - series: 'grpc_server_handled_total{job="etcd", instance="b", grpc_type="unary", grpc_code="Unavailable"}'
        values: 0+4x15
      - series: 'grpc_server_handled_total{job="etcd", instance="b", grpc_type="unary", grpc_code="NotFound"}'
        values: 0+9x15
      - series: 'grpc_server_handled_total{job="etcd", instance="b", grpc_type="bidi_stream", grpc_code="Unavailable"}'
        values: 0+50x15
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdRequestsFailing", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: doctor has findings, some of which have rules of their own
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'mainstay_doctor_findings{job="etcd", check="alarm", severity="error"}', values: 1x40}
      - {series: 'mainstay_doctor_findings{job="etcd", check="quota", severity="error"}', values: 0x40}
      - {series: 'mainstay_doctor_findings{job="etcd", check="no-leader", severity="error"}', values: 1x40}
      - {series: 'mainstay_doctor_findings{job="etcd", check="certificate", severity="warning"}', values: 1x40}
      - {series: 'mainstay_doctor_findings{job="etcd", check="elections", severity="warning"}', values: 1x40}
      - {series: 'mainstay_doctor_findings{job="etcd", check="clock", severity="note"}', values: 1x40}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing, exp_samples: []}
      - eval_time: 29m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdDoctorError", severity="critical", job="etcd", check="alarm"}', value: 1}
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdDoctorError", severity="critical", job="etcd", check="alarm"}', value: 1}
          - {labels: '{alertname="EtcdDoctorWarning", severity="warning", job="etcd", check="certificate"}', value: 1}

  - name: file descriptors run out
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'process_open_fds{job="etcd", instance="a"}', values: 81x12}
      - {series: 'process_open_fds{job="etcd", instance="b"}', values: 80x12}
      - {series: 'process_max_fds{job="etcd", instance="a"}', values: 100x12}
      - {series: 'process_max_fds{job="etcd", instance="b"}', values: 100x12}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing, exp_samples: []}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdFewFileDescriptors", severity="warning", job="etcd", instance="a"}', value: 1}

  - name: the backup settings disappear from one of two clusters
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", cluster="b"}', values: 1x40}
      - {series: 'mainstay_build_info{job="etcd", cluster="a"}', values: 1x40}
      - {series: 'mainstay_backup_info{job="etcd", cluster="a"}', values: 1x40}
      - {series: 'mainstay_build_info{job="etcd", cluster="b"}', values: 1x40}
      - {series: 'mainstay_backup_info{job="etcd", cluster="b"}', values: 1 stale}
    promql_expr_test:
      - {eval_time: 30m, expr: *firing, exp_samples: []}
      - eval_time: 31m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdBackupsOff", severity="critical", job="etcd", cluster="b"}', value: 1}

  - name: one cluster goes back to etcd, and another has always run it
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", namespace="a"}', values: 1x40}
      - {series: 'mainstay_build_info{job="etcd", namespace="a"}', values: 1x40}
      - {series: 'mainstay_backup_info{job="etcd", namespace="a"}', values: 1x40}
      - {series: 'up{job="etcd", namespace="b"}', values: 1x40}
      - {series: 'mainstay_build_info{job="etcd", namespace="b"}', values: 1 stale}
      - {series: 'mainstay_backup_info{job="etcd", namespace="b"}', values: 1 stale}
      - {series: 'up{job="etcd", namespace="c"}', values: 1x40}
    promql_expr_test:
      - {eval_time: 30m, expr: *firing, exp_samples: []}
      - eval_time: 31m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdBackupMetricsAbsent", severity="critical", job="etcd", namespace="b"}', value: 1}

  - name: the newest backup of any member counts, but not that of another cluster
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'mainstay_backup_interval_seconds{job="etcd", namespace="a"}', values: 600x60}
      - series: 'mainstay_backup_last_verified_timestamp_seconds{job="etcd", namespace="a", instance="1"}'
        values: 0x60
      - series: 'mainstay_backup_last_verified_timestamp_seconds{job="etcd", namespace="a", instance="2"}'
        values: 0+60x60
      - {series: 'mainstay_backup_interval_seconds{job="etcd", namespace="b"}', values: 600x60}
      - {series: 'mainstay_backup_last_verified_timestamp_seconds{job="etcd", namespace="b"}', values: 60x60}
    promql_expr_test:
      - {eval_time: 51m, expr: *firing, exp_samples: []}
      - eval_time: 52m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdBackupOld", severity="critical", job="etcd", namespace="b"}', value: 1}
    alert_rule_test:
      - eval_time: 52m
        alertname: EtcdBackupOld
        exp_alerts:
          - exp_labels: {severity: critical, job: etcd, namespace: b}
            exp_annotations:
              summary: Cluster b/etcd has no verified backup from the last two backup intervals.
              description: Run "etcdctl doctor" to find out why, and "mainstay backup list" to see which backups exist.
              runbook_url: docs/runbooks/missing-backups.md#the-newest-backup-is-too-old

  - name: the lowest archive lag of any member counts, but not that of another cluster
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'mainstay_backup_log_interval_seconds{job="etcd", namespace="a"}', values: 60x6}
      - {series: 'mainstay_backup_log_lag_seconds{job="etcd", namespace="a", instance="1"}', values: 900x6}
      - {series: 'mainstay_backup_log_lag_seconds{job="etcd", namespace="a", instance="2"}', values: 180x6}
      - {series: 'mainstay_backup_log_interval_seconds{job="etcd", namespace="b"}', values: 60x6}
      - {series: 'mainstay_backup_log_lag_seconds{job="etcd", namespace="b"}', values: 181x6}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing, exp_samples: []}
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="EtcdLogArchiveLate", severity="warning", job="etcd", namespace="b"}', value: 1}

  - name: backups keep failing
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: 1x100}
      - {series: 'mainstay_backup_failing{job="etcd", instance="a", cause="denied"}', values: 1x40}
      - {series: 'mainstay_backup_failing{job="etcd", instance="b", cause="denied"}', values: 1x20 stale}
    promql_expr_test:
      - {eval_time: 29m, expr: *firing, exp_samples: []}
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - labels: '{alertname="EtcdBackupFailing", severity="warning", job="etcd", instance="a", cause="denied"}'
            value: 1
