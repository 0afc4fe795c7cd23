//! Renders `/metrics` in the Prometheus text format, using etcd's metric names so that existing dashboards keep
//! working.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use api::error::Code;
use api::version::ReleaseLine;
use config::{ALL_GATES, Gates};
use limits::Mode;
use listener::metrics::process::{Process, one, write_go, write_process};
use listener::metrics::text::{Text, label};
use member::counters::{Counter, LEASE_TTL_BUCKETS};
use mutex::lock;
use types::MemberId;

use crate::metrics::calls::{
    CODES, FrontMetrics, MethodCalls, NOT_PROMOTED, REQUESTS, ROUTES, ROUTES_SHOWN, RequestKind,
    VERSIONS_MAX, labels, route_of,
};
use crate::metrics::histogram::{Histogram, write_member, write_member_always};
use crate::metrics::{Metrics, figures};
use crate::requests::front_thread::Common;

pub fn page(common: &Common) -> String {
    let mut text = Text::default();
    let metrics = &*common.metrics;
    write_member_state(&mut text, common);
    write_members(&mut text, common);
    write_store(&mut text, common);
    write_watches(&mut text, common);
    write_leases(&mut text, common);
    write_memory(&mut text, &common.shared.memory);
    write_limits(&mut text, &common.shared, common.config.console.metrics);
    if let Some(status) = common.driver.auditor().audit_log.as_ref().map(|log| log.status()) {
        text.gauge(
            "mainstay_audit_log_behind",
            "Whether the audit log's output is failing or too slow.",
            u8::from(status.is_behind),
        );
        text.counter(
            "mainstay_audit_log_lost_entries_total",
            "Log entries that the audit log had no room for.",
            status.lost_entries,
        );
        text.counter(
            "mainstay_audit_log_lost_calls_total",
            "Reads and refusals that the audit log has only counted.",
            status.lost_calls,
        );
    }
    write_calls(&mut text, metrics);
    write_requests(&mut text, metrics);
    write_stages(&mut text, metrics);
    metrics.network.write(&mut text, common.shared.member_id);
    metrics.network.write_files(&mut text);
    write_health(&mut text, metrics);
    write_journal(&mut text, common);
    metrics.findings.write(&mut text, common.shared.journal.is_some());
    if let Some(backups) = &common.backups {
        lock(backups).write(&mut text);
    }
    if let Some(usage) = &common.usage {
        figures::write(&mut text, &usage.metrics(), common.config.console.metrics);
    }
    write_gates(&mut text, &common.config.gates);
    write_absent(&mut text, common.config.emulated);
    let process = Process::now();
    write_process(&mut text, &process);
    write_go(&mut text, &process, metrics.fronts.len());
    text.finish()
}

fn sum<T>(parts: &[T], of: impl Fn(&T) -> &Counter) -> u64 {
    parts.iter().map(|part| of(part).get()).sum()
}

fn load(number: &AtomicU64) -> u64 {
    number.load(Ordering::Relaxed)
}

#[rustfmt::skip]
fn write_memory(text: &mut Text, memory: &budget::Budget) {
    text.gauge("mainstay_client_memory_limit_bytes", "The memory that clients together may make the member hold.", memory.limit());
    text.head("mainstay_client_memory_bytes", "gauge", "The estimated memory that the member holds for clients.");
    for (purpose, name) in budget::Purpose::ALL {
        text.labelled("mainstay_client_memory_bytes", &format!("purpose=\"{name}\""), memory.total_for(purpose));
    }
    text.counter("mainstay_client_memory_refusals_total", "Requests, responses and watchers that were refused for lack of client memory.", memory.refusals());
    text.counter("mainstay_client_memory_evictions_total", "Connections that were closed to free client memory.", memory.evictions());
}

/// Anybody can read this page, so tenants are only named `with_names`. Otherwise, a pattern stands for its fullest tenant.
#[rustfmt::skip]
fn write_limits(text: &mut Text, shared: &member::Shared, with_names: bool) {
    const SERIES_MAX: usize = 50;
    let report = shared.limits_report();
    let mut series = BTreeMap::<String, (f64, bool)>::new();
    for row in report.rows.iter().filter(|row| row.mode != Mode::Reserve) {
        let name = label(if with_names { &row.prefix } else { &row.limit });
        let (used, is_hit) = series.entry(format!("limit=\"{name}\",mode=\"{}\"", Mode::ALL[row.mode as usize].1)).or_default();
        (*used, *is_hit) = (used.max(row.used), *is_hit || row.is_hit());
        if series.len() == SERIES_MAX {
            break;
        }
    }
    text.head("mainstay_limit_used_ratio", "gauge", "The use of the fullest limits, where 1 means full.");
    series.iter().for_each(|(labels, (used, _))| text.labelled("mainstay_limit_used_ratio", labels, used));
    text.head("mainstay_limit_hit", "gauge", "Whether a write has run into the limit in the last five minutes.");
    series.iter().for_each(|(labels, (_, is_hit))| text.labelled("mainstay_limit_hit", labels, u8::from(*is_hit)));
    text.head("mainstay_limits_refusals_total", "counter", "Writes that have run into a limit.");
    for (mode, name) in Mode::ALL {
        text.labelled("mainstay_limits_refusals_total", &format!("mode=\"{name}\""), shared.limits.refusals(mode));
    }
    text.head("mainstay_quota_reserve_refusing", "gauge", "The Kubernetes resources whose new objects are refused.");
    for row in report.rows.iter().filter(|row| row.mode == Mode::Reserve) {
        text.labelled("mainstay_quota_reserve_refusing", &format!("resource=\"{}\"", label(&row.limit)), 1);
    }
    text.counter("mainstay_emergency_compactions_total", "Compactions that the quota guard has proposed, so that writes could go on.", shared.counters.emergency_compactions.get());
}

#[rustfmt::skip]
fn write_member_state(text: &mut Text, common: &Common) {
    let shared = &common.shared;
    let fronts = &common.shared.front_counters;
    let raft_status = &shared.raft_status;
    let counters = &shared.counters;
    let leader = raft_status.leader();
    // The default quota is 2 GiB. A negative number disables the quota.
    let quota = match common.config.quota_backend_bytes {
        0 => 2 << 30,
        given => given.max(0),
    };
    text.gauge("etcd_server_has_leader", "Whether a leader is known.", u8::from(leader != MemberId::NONE));
    text.gauge("mainstay_disk_full", "Whether a disk is full, so that the member refuses writes.", u8::from(raft_status.a_disk_is_full()));
    text.gauge("mainstay_wal_stalled", "Whether a write to the WAL is hanging.", u8::from(raft_status.wal_is_stalled()));
    text.gauge("mainstay_data_file_stalled", "Whether a write to the data file is hanging.", u8::from(raft_status.data_file_is_stalled()));
    let rows = common.views.load().db.clone();
    let protected = match rows.is_protected() && !shared.is_outvoted() && counters.data_differs.get() == 0 {
        true => 1.0,
        false if rows.has_checksums() => 0.99,
        false => (counters.protected_bytes.get() as f64 / rows.size_in_use() as f64).min(0.99),
    };
    let repairs = mutex::lock(&common.metrics.findings.repaired_at).filter(|at| at.elapsed().as_secs() < 24 * 3600);
    text.gauge("mainstay_data_file_damaged", "Whether the data file is damaged.", u8::from(rows.damage().is_some()));
    text.gauge("mainstay_data_file_repaired", "Whether the member has repaired its data file recently.", u8::from(repairs.is_some()));
    text.gauge("mainstay_data_file_protected_ratio", "The share of the data file that has checksums. It stays below 1 until most voters have confirmed the data.", protected);
    text.counter("mainstay_data_file_scrubs_total", "Complete passes over the data file in search of damage.", counters.scrubs.get());
    text.gauge("mainstay_wal_damaged", "Whether the WAL has a damaged segment, so that a restart would fail.", counters.wal_damaged.get());
    text.counter("mainstay_wal_repairs_total", "Damaged WAL segments that have been set aside.", counters.wal_repairs.get());
    text.gauge("mainstay_data_differs", "Whether the last comparison found other data on another member, and no majority for this one.", counters.data_differs.get());
    text.gauge("mainstay_outvoted", "Whether the member serves no data because most voters have other data.", u8::from(shared.is_outvoted()));
    text.gauge("mainstay_sidelined", "Whether the member serves no data because it needs a damaged page.", u8::from(shared.is_sidelined()));
    text.head("mainstay_requests_failing", "gauge", "1 if the latest requests of a kind have failed, and 2 if they keep failing.");
    for (kind, state) in shared.request_failures.by_kind(common.clock.now()) {
        text.labelled("mainstay_requests_failing", &format!("kind=\"{kind}\""), state as u8);
    }
    text.gauge("mainstay_jobs_failing", "Background jobs whose last attempt has failed.", shared.chores.failing().len());
    text.gauge("mainstay_fenced", "Whether the member refuses writes because another cluster may have taken the place of its own.", u8::from(shared.is_fenced()));
    text.gauge("etcd_server_is_leader", "Whether this member is the leader.", u8::from(leader == shared.member_id));
    text.gauge("etcd_server_is_learner", "Whether this member is a learner.", u8::from(raft_status.is_learner()));
    text.gauge("mainstay_is_replica", "Whether this member is a read replica.", u8::from(shared.member_id.is_replica()));
    text.counter("etcd_server_leader_changes_seen_total", "Changes of the leader.", counters.leader_changes.get());
    // The next two names end in `_total` like counters, but etcd exports them as gauges, so we do too.
    text.gauge("etcd_server_proposals_committed_total", "The commit index of the raft log.", raft_status.committed());
    text.gauge("etcd_server_proposals_applied_total", "The applied index of the raft log.", shared.applied());
    text.gauge("etcd_server_proposals_pending", "Proposals that are not applied yet.", sum(fronts, |front| &front.proposals_pending));
    text.counter("etcd_server_proposals_failed_total", "Proposals that failed.", sum(fronts, |front| &front.proposals_failed));
    text.counter("etcd_server_slow_read_indexes_total", "Read index requests that had to be repeated.", sum(fronts, |front| &front.read_indexes_slow));
    text.counter("etcd_server_read_indexes_failed_total", "Read index requests that timed out.", sum(fronts, |front| &front.read_indexes_failed));
    text.counter("etcd_server_heartbeat_send_failures_total", "Heartbeats that this member sent late while it was the leader.", counters.heartbeats_late.get());
    text.gauge("etcd_server_snapshot_apply_in_progress_total", "Whether a snapshot from the leader is being installed.", counters.snapshots_applied_now.get());
    text.counter("etcd_server_learner_promote_successes", "Learners promoted.", counters.learners_promoted.get());
    text.gauge("etcd_server_quota_backend_bytes", "The quota of the data file in bytes.", quota);
}

#[rustfmt::skip]
fn write_journal(text: &mut Text, common: &Common) {
    let Some(journal) = &common.shared.journal else { return };
    let status = journal.status();
    let counters = &journal.counters;
    let is_connected = !common.shared.availability().lacks_journal() && status.write_problem.is_none();
    text.gauge("mainstay_journal_connected", "Whether the journal has confirmed a round in the last three seconds, and accepts writes.", u8::from(is_connected));
    text.gauge("mainstay_journal_halted", "Whether the journal is halted.", u8::from(status.halt.is_some()));
    text.gauge("mainstay_journal_log_bytes", "The size of the log since the journal's newest snapshot.", status.last.bytes.saturating_sub(status.snapshot_bytes));
    text.counter("mainstay_journal_failures_total", "Requests to the journal that failed or timed out.", counters.failures.get());
    text.counter("mainstay_journal_appended_rows_total", "Rows that this member has appended.", counters.rows_appended.get());
    text.counter("mainstay_journal_appended_bytes_total", "The size of those rows.", counters.bytes_appended.get());
    text.counter("mainstay_journal_snapshots_total", "Snapshots that this member has stored in the journal.", counters.snapshots_stored.get());
    text.counter("mainstay_journal_snapshot_failures_total", "Snapshots that it has failed to store.", counters.snapshots_failed.get());
    common.metrics.stages.journal_round.write(text, "mainstay_journal_round_duration_seconds", "How long confirmed rounds took.");
}

fn write_members(text: &mut Text, common: &Common) {
    let shared = &common.shared;
    let cluster_info = common.shared.cluster_info();
    let id = format!("{:x}", shared.member_id);
    one(
        text,
        "etcd_server_id",
        "The member's ID.",
        &format!("server_id=\"{id}\""),
    );
    let labels = format!("server_version=\"{}\"", shared.line.release());
    let help = "The etcd release that this member emulates.";
    one(text, "etcd_server_version", help, &labels);
    if let Some(version) = cluster_info.cluster_version {
        let labels = format!("cluster_version=\"{}.{}\"", version.major, version.minor);
        one(text, "etcd_cluster_version", "The cluster's version.", &labels);
    }
    if let Some(follower) = shared.raft_status.follower_ahead() {
        let help = "A follower that has committed entries which this leader lacks.";
        one(
            text,
            "mainstay_follower_ahead",
            help,
            &format!("Remote=\"{follower:x}\""),
        );
    }
    let name = "etcd_network_known_peers";
    text.head(name, "gauge", "The members of the cluster, including this one.");
    let members = cluster_info.members.iter().map(|member| (member.id, 1u8));
    // A journal's members get a new ID at every start, so the removed IDs would add series without end.
    let removed = cluster_info.removed.iter().filter(|_| shared.journal.is_none());
    for (member, is_present) in members.chain(removed.map(|removed| (*removed, 0))) {
        let labels = format!("Local=\"{id}\",Remote=\"{member:x}\"");
        text.labelled(name, &labels, is_present);
    }
}

#[rustfmt::skip]
fn write_store(text: &mut Text, common: &Common) {
    let view = common.views.load();
    let stages = &common.shared.counters;
    let fronts = &common.shared.front_counters;
    let auth_revision = state_machine::Shared::of(&view).map_or(1, |shared| shared.auth.revision());
    let ranges = stages.ranges.get() + sum(fronts, |front| &front.ranges);
    let txns = stages.txns.get() + sum(fronts, |front| &front.txns);
    text.gauge("etcd_mvcc_db_total_size_in_bytes", "The size of the data file.", view.db.size());
    text.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The bytes of the data file that are in use.", view.db.size_in_use());
    // We always report one open read transaction, because all readers share the newest view of the data file.
    text.gauge("etcd_mvcc_db_open_read_transactions", "Open views of the data file.", 1u8);
    text.gauge("etcd_debugging_mvcc_keys_total", "Keys in the store.", view.keys());
    text.gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values put.", stages.put_bytes.get());
    text.gauge("etcd_debugging_auth_revision", "The auth revision.", auth_revision);
    text.gauge("etcd_debugging_mvcc_current_revision", "The current revision.", view.revision);
    text.gauge("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction, -1 before the first.", view.compact_revision);
    if common.config.emulated == ReleaseLine::V3_5 {
        text.counter("etcd_debugging_mvcc_range_total", "Ranges read.", ranges);
    }
    text.counter("etcd_mvcc_range_total", "Ranges read.", ranges);
    text.counter("etcd_mvcc_put_total", "Keys put.", stages.puts.get());
    text.counter("etcd_mvcc_delete_total", "Delete operations.", stages.deletes.get());
    text.counter("etcd_mvcc_txn_total", "Transactions with more than one operation.", txns);
    text.counter("etcd_debugging_mvcc_db_compaction_keys_total", "Revisions that compactions deleted.", stages.compacted_rows.get());
}

#[rustfmt::skip]
fn write_watches(text: &mut Text, common: &Common) {
    let fronts = &common.shared.front_counters;
    text.gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams.", sum(fronts, |front| &front.watch_streams));
    text.gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", sum(fronts, |front| &front.watchers));
    text.gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that have not received all past events.", sum(fronts, |front| &front.watchers_behind));
    text.gauge("etcd_debugging_mvcc_pending_events_total", "Events that are queued for watchers.", sum(fronts, |front| &front.events_pending));
    text.counter("etcd_debugging_mvcc_events_total", "Events sent.", sum(fronts, |front| &front.events_sent));
    let metrics = &common.metrics;
    fronts_histogram(text, metrics, "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", "How long it took to prepare batches of events.", |front| &front.watch_events);
    fronts_histogram(text, metrics, "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "The same, divided by the number of events.", |front| &front.watch_per_event);
    fronts_histogram(text, metrics, "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", "How long it took to prepare other responses to watchers.", |front| &front.watch_control);
    fronts_histogram(text, metrics, "etcd_debugging_server_watch_send_loop_progress_duration_seconds", "How long it took to prepare progress notifications.", |front| &front.watch_progress);
}

fn fronts_histogram(
    text: &mut Text,
    metrics: &Metrics,
    name: &str,
    help: &str,
    of: impl Fn(&FrontMetrics) -> &Histogram,
) {
    text.head(name, "histogram", help);
    let parts: Vec<&Histogram> = metrics.fronts.iter().map(of).collect();
    write_member_always(text, name, "", &parts);
}

#[rustfmt::skip]
fn write_leases(text: &mut Text, common: &Common) {
    let stages = &common.shared.counters;
    text.counter("etcd_debugging_lease_granted_total", "Leases granted.", stages.leases_granted.get());
    text.counter("etcd_debugging_lease_revoked_total", "Leases revoked.", stages.leases_revoked.get());
    text.counter("etcd_debugging_lease_renewed_total", "Lease renewals.", stages.leases_renewed.get());
    text.counter("etcd_debugging_server_lease_expired_total", "Leases revoked because they expired.", stages.leases_expired.get());
    let name = "etcd_debugging_lease_ttl_total";
    text.head(name, "histogram", "TTLs of granted leases in seconds.");
    let mut total = 0;
    for (bucket, count) in stages.lease_ttls.iter().enumerate() {
        total += count.get();
        let bound = match bucket {
            LEASE_TTL_BUCKETS => "+Inf".to_string(),
            ..20 => (1u64 << bucket).to_string(),
            // Match Go, which formats numbers of a million or more with a two-digit exponent, such as `1.048576e+06`.
            _ => format!("{:e}", 1u64 << bucket).replace('e', "e+0"),
        };
        text.labelled(&format!("{name}_bucket"), &format!("le=\"{bound}\""), total);
    }
    text.plain(&format!("{name}_sum"), stages.lease_ttl_seconds.get());
    text.plain(&format!("{name}_count"), total);
}

fn write_calls(text: &mut Text, metrics: &Metrics) {
    let fronts = &metrics.fronts;
    // `RangeStream` was added in etcd 3.7. When we emulate an older release, its counters stay at 0.
    let routes: Vec<(usize, String)> = (0..ROUTES)
        .filter(|number| *number < ROUTES_SHOWN || sum(fronts, |front| &front.calls[*number].started) > 0)
        .map(|number| (number, labels(route_of(number))))
        .collect();
    let mut family = |name, help, of: fn(&MethodCalls) -> &Counter| {
        text.head(name, "counter", help);
        for (number, labels) in &routes {
            text.labelled(name, labels, sum(fronts, |front| of(&front.calls[*number])));
        }
    };
    family("grpc_server_started_total", "Calls that have started.", |calls| {
        &calls.started
    });
    let help = "Messages from clients.";
    family("grpc_server_msg_received_total", help, |calls| &calls.received);
    family("grpc_server_msg_sent_total", "Messages to clients.", |calls| {
        &calls.sent
    });
    let name = "grpc_server_handled_total";
    text.head(name, "counter", "Calls that have ended.");
    // Like etcd, export a series for every status code and method, even if its count is still 0.
    for code_number in 0..CODES {
        let code = Code::from_number(u32::try_from(code_number).unwrap_or(2)).name();
        for (number, labels) in &routes {
            let labels = format!("grpc_code=\"{code}\",{labels}");
            let count = sum(fronts, |front| &front.calls[*number].handled[code_number]);
            text.labelled(name, &labels, count);
        }
    }
    if fronts.iter().any(FrontMetrics::is_extensive) {
        let name = "grpc_server_handling_seconds";
        text.head(name, "histogram", "How long calls took.");
        for (number, labels) in &routes {
            let calls = fronts.iter().map(|front| &front.calls[*number]);
            let parts: Vec<&Histogram> = calls.filter_map(|calls| calls.handling.as_ref()).collect();
            write_member_always(text, name, labels, &parts);
        }
    }
    text.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Bytes of messages from clients.",
        sum(fronts, |front| &front.received_bytes),
    );
    text.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Bytes of messages to clients.",
        sum(fronts, |front| &front.sent_bytes),
    );
    let name = "etcd_server_learner_promote_failures";
    text.head(name, "counter", "Failed promotions of learners, by reason.");
    for (number, (_, reason)) in NOT_PROMOTED.iter().enumerate() {
        let count = sum(fronts, |front| &front.not_promoted[number]);
        if count > 0 {
            text.labelled(name, &format!("Reason=\"{reason}\""), count);
        }
    }
    write_versions(text, metrics);
}

fn write_versions(text: &mut Text, metrics: &Metrics) {
    let name = "etcd_server_client_requests_total";
    text.head(name, "counter", "Calls by client version.");
    let versions = lock(&metrics.versions);
    for number in 0..=VERSIONS_MAX {
        let version = versions.get(number).map_or("others", String::as_str);
        for (kind, kind_label) in ["unary", "stream"].into_iter().enumerate() {
            let count = sum(&metrics.fronts, |front| &front.by_version[number][kind]);
            if count > 0 {
                let version = label(version);
                let labels = format!("client_api_version=\"{version}\",type=\"{kind_label}\"");
                text.labelled(name, &labels, count);
            }
        }
    }
}

fn write_requests(text: &mut Text, metrics: &Metrics) {
    let name = "etcd_server_request_duration_seconds";
    text.head(name, "histogram", "How long requests took, including consensus.");
    let mut kinds: Vec<usize> = (0..REQUESTS).collect();
    kinds.sort_by_key(|kind| RequestKind::label(*kind));
    for success in [false, true] {
        for kind in &kinds {
            let parts = metrics.fronts.iter().map(|front| &front.requests);
            let parts = parts.chain([&metrics.stages.own_requests]);
            let parts: Vec<&Histogram> = parts.map(|kinds| &kinds[*kind][usize::from(success)]).collect();
            let label = RequestKind::label(*kind);
            let labels = format!("success=\"{success}\",type=\"{label}\"");
            write_member(text, name, &labels, &parts);
        }
    }
    let name = "etcd_server_range_duration_seconds";
    text.head(name, "histogram", "How long range reads took.");
    for success in [false, true] {
        let fronts = metrics.fronts.iter();
        let parts: Vec<&Histogram> = fronts.map(|front| &front.ranges[usize::from(success)]).collect();
        write_member(text, name, &format!("success=\"{success}\""), &parts);
    }
    let name = "etcd_server_apply_duration_seconds";
    text.head(name, "histogram", "How long it took to apply entries.");
    for (op, kinds) in state_machine::OpKind::ALL.iter().zip(&metrics.stages.apply) {
        for success in [false, true] {
            let labels = format!("op=\"{}\",success=\"{success}\",version=\"v3\"", op.label());
            write_member(text, name, &labels, &[&kinds[usize::from(success)]]);
        }
    }
    text.counter(
        "etcd_server_slow_apply_total",
        "Requests that took longer than --warning-apply-duration.",
        metrics.stages.slow_applies.load(Ordering::Relaxed) + sum(&metrics.fronts, |front| &front.slow_reads),
    );
}

#[rustfmt::skip]
fn write_stages(text: &mut Text, metrics: &Metrics) {
    let stages = &metrics.stages;
    let disk = &metrics.disk;
    disk.wal_fsync.write(text, "etcd_disk_wal_fsync_duration_seconds", "How long WAL syncs took.");
    disk.wal_write.write(text, "etcd_disk_wal_write_duration_seconds", "How long WAL writes took.");
    disk.snap_fsync.write(text, "etcd_snap_fsync_duration_seconds", "How long syncs of snapshot files took.");
    stages.commit.write(text, "etcd_disk_backend_commit_duration_seconds", "How long commits to the data file took.");
    stages.commit_write.write(text, "etcd_debugging_disk_backend_commit_write_duration_seconds", "The part of a commit that waited for the disk.");
    stages.commit_spill.write(text, "etcd_debugging_disk_backend_commit_spill_duration_seconds", "The part of a commit that prepared pages.");
    stages.commit_rebalance.write(text, "etcd_debugging_disk_backend_commit_rebalance_duration_seconds", "Always 0: the time for joining small pages is part of the spill duration.");
    stages.defrag.write(text, "etcd_disk_backend_defrag_duration_seconds", "How long defragmentations took.");
    stages.snap_save.write(text, "etcd_debugging_snap_save_total_duration_seconds", "How long it took to write snapshot files.");
    stages.snap_marshal.write(text, "etcd_debugging_snap_save_marshalling_duration_seconds", "How long it took to encode snapshot files.");
    stages.compact_index.write_millis(text, "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "How long the steps of compactions in the index took.");
    stages.compact_rows.write_millis(text, "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "How long the steps of compactions in the data file took.");
    stages.compaction.write_millis(text, "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "How long compactions took, including pauses.");
    text.gauge("etcd_debugging_mvcc_db_compaction_last", "When the last compaction ended, in seconds since 1970.", load(&stages.compaction_last));
    text.gauge("etcd_disk_defrag_inflight", "Whether the data file is being defragmented.", load(&stages.defrag_inflight));
    // Despite its name, this is a gauge in etcd.
    text.gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL.", load(&disk.wal_write_bytes));
    fronts_histogram(text, metrics, "etcd_mvcc_hash_duration_seconds", "How long it took to hash the data file.", |front| &front.hashes);
    fronts_histogram(text, metrics, "etcd_mvcc_hash_rev_duration_seconds", "How long it took to hash the keys up to a revision.", |front| &front.hashes_of_revisions);
    let name = "etcd_disk_backend_snapshot_duration_seconds";
    text.head(name, "histogram", "How long it took to send the data file to clients and members.");
    let to_clients = metrics.fronts.iter().map(|front| &front.snapshots);
    let parts: Vec<&Histogram> = to_clients.chain([metrics.network.data_files_sent()]).collect();
    write_member_always(text, name, "", &parts);
}

#[rustfmt::skip]
fn write_health(text: &mut Text, metrics: &Metrics) {
    text.counter("etcd_server_health_success", "Health checks that succeeded.", load(&metrics.health_success));
    text.counter("etcd_server_health_failures", "Health checks that failed.", load(&metrics.health_failures));
    let checks = lock(&metrics.checks).clone();
    let name = "etcd_server_healthcheck";
    text.head(name, "gauge", "Whether the last check succeeded.");
    for ((kind, check), checked) in &checks {
        text.labelled(name, &format!("name=\"{check}\",type=\"{kind}\""), u8::from(checked.ok));
    }
    let name = "etcd_server_healthchecks_total";
    text.head(name, "counter", "Health checks by result.");
    for ((kind, check), checked) in &checks {
        for (count, status) in checked.counts.iter().zip(["error", "success"]) {
            if *count > 0 {
                text.labelled(name, &format!("name=\"{check}\",status=\"{status}\",type=\"{kind}\""), *count);
            }
        }
    }
    text.gauge("promhttp_metric_handler_requests_in_flight", "Requests of this page that are in progress.", load(&metrics.pages[0]));
    let name = "promhttp_metric_handler_requests_total";
    text.head(name, "counter", "Requests of this page that have ended.");
    for (code, count) in [("200", load(&metrics.pages[1])), ("500", 0), ("503", 0)] {
        text.labelled(name, &format!("code=\"{code}\""), count);
    }
}

fn write_gates(text: &mut Text, gates: &Gates) {
    let name = "etcd_server_feature_enabled";
    text.head(name, "gauge", "Whether a feature gate is enabled.");
    for gate in ALL_GATES {
        let stage = gate.maturity.label();
        let labels = format!("name=\"{}\",stage=\"{stage}\"", gate.name);
        text.labelled(name, &labels, u8::from(gates.is_on(gate.name)));
    }
}

/// Writes zeros for etcd's metrics that have no meaning here, because dashboards and etcd's own tests expect them.
fn write_absent(text: &mut Text, line: ReleaseLine) {
    const NEVER: &str = "Kept for dashboards: always 0, this server has no such feature.";
    for name in [
        "etcd_grpc_proxy_cache_hits_total",
        "etcd_grpc_proxy_cache_keys_total",
        "etcd_grpc_proxy_cache_misses_total",
        "etcd_grpc_proxy_watchers_coalescing_total",
        "etcd_debugging_store_watchers",
    ] {
        text.gauge(name, NEVER, 0u8);
    }
    for name in [
        "etcd_grpc_proxy_events_coalescing_total",
        "etcd_debugging_store_expires_total",
        "etcd_debugging_store_watch_requests_total",
    ] {
        text.counter(name, NEVER, 0u8);
    }
    if line < ReleaseLine::V3_7 {
        for name in ["reads", "writes"] {
            let name = format!("etcd_debugging_store_{name}_total");
            text.head(&name, "counter", NEVER);
            text.labelled(&name, "action=\"set\"", 0u8);
        }
    }
}
