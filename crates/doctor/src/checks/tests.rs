//! Each check finds its problem in a cluster that has it, and nothing in a healthy one.

use api::etcdserverpb::{AlarmType, StatusResponse};

use super::CHECKS;
use crate::facts::{Certificate, Cluster, Hash, Member};
use crate::finding::Severity;
use crate::metrics::{Metrics, Window};
use crate::{examine, facts};

/// The metrics of a member of etcd that has run for two days, with `more` in the second reading. A later line replaces an earlier one.
fn window(more: &str) -> Option<Window> {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let page = format!(
        "process_start_time_seconds {}\nprocess_open_fds 40\nprocess_max_fds 1000\nmainstay_disk_full 0\n\
         etcd_server_quota_backend_bytes 2147483648\netcd_server_leader_changes_seen_total 2\n\
         etcd_debugging_mvcc_current_revision 1000000\netcd_debugging_mvcc_compact_revision 990000\netcd_debugging_mvcc_keys_total 20000\n\
         etcd_debugging_mvcc_db_compaction_last {}\netcd_debugging_mvcc_watcher_total 100\n\
         etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.004\"}} 1000\netcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.2\"}} 1000\netcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} 1000\n\
         etcd_disk_backend_commit_duration_seconds_bucket{{le=\"0.004\"}} 1000\netcd_disk_backend_commit_duration_seconds_bucket{{le=\"0.2\"}} 1000\netcd_disk_backend_commit_duration_seconds_bucket{{le=\"+Inf\"}} 1000\n\
         etcd_network_peer_round_trip_time_seconds_bucket{{To=\"2\",le=\"0.004\"}} 1000\n\
         etcd_network_peer_round_trip_time_seconds_bucket{{To=\"2\",le=\"0.2\"}} 1000\netcd_network_peer_round_trip_time_seconds_bucket{{To=\"2\",le=\"+Inf\"}} 1000\n\
         grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"Snapshot\"}} 1\n\
         grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"Range\"}} 5000\n",
        now - 2 * 24 * 3600,
        now - 300,
    );
    let series = |line: &&str| line.rsplit_once(' ').map(|(series, _)| series.to_owned());
    let replaced: Vec<_> = more.lines().filter_map(|line| series(&line)).collect();
    let kept = page
        .lines()
        .filter(|line| !series(line).is_some_and(|name| replaced.contains(&name)));
    let after: Vec<&str> = kept.chain(more.lines()).collect();
    Some(Window {
        before: Metrics::parse(&page),
        after: Metrics::parse(&after.join("\n")),
    })
}

fn member(id: u64) -> Member {
    Member {
        id,
        name: format!("m{id}"),
        peer_urls: vec![format!("https://10.0.0.{id}:2380")],
        client_urls: vec![format!("https://10.0.0.{id}:2379")],
        status: Some(StatusResponse {
            version: "3.7.4".into(),
            leader: 1,
            raft_applied_index: 1_000_000,
            db_size: 500 << 20,
            db_size_in_use: 400 << 20,
            db_size_quota: 2 << 30,
            ..Default::default()
        }),
        metrics: window(""),
        hash: Some(Hash {
            revision: 9,
            compact_revision: 5,
            hash: 77,
        }),
        certificate: Some(Certificate { days: 200 }),
        ..Default::default()
    }
}

fn healthy() -> Cluster {
    Cluster {
        members: (1..=3).map(member).collect(),
        alarms: Some(Vec::new()),
        needs_login: Some(false),
        leases: Some(10),
    }
}

fn status(cluster: &mut Cluster, at: usize) -> &mut StatusResponse {
    cluster.members[at].status.as_mut().unwrap()
}

type Change = fn(&mut Cluster);

/// For each check a problem, the severity, and words of the text.
const PROBLEMS: &[(&str, Severity, &str, Change)] = &[
    ("no-leader", Severity::Error, "no leader", |c| {
        (0..3).for_each(|at| status(c, at).leader = 0)
    }),
    (
        "member-down",
        Severity::Error,
        "m3 does not respond: refused. If one more",
        |c| {
            (c.members[2].status, c.members[2].error) = (None, "refused".into());
        },
    ),
    ("member-down", Severity::Warning, "continues without it", |c| {
        c.members.extend([member(4), member(5)]);
        c.members[4].status = None;
    }),
    (
        "member-unstarted",
        Severity::Warning,
        "https://10.0.0.3:2380",
        |c| c.members[2].name.clear(),
    ),
    (
        "member-behind",
        Severity::Warning,
        "m2 is 6000 entries behind",
        |c| status(c, 1).raft_applied_index -= 6000,
    ),
    ("learner-ready", Severity::Warning, "m3 has caught up", |c| {
        c.members[2].is_learner = true
    }),
    ("data-differs", Severity::Error, "m3, and of m1 and m2", |c| {
        c.members[2].hash.as_mut().unwrap().hash = 1
    }),
    ("elections", Severity::Warning, "changed 60 times", |c| {
        c.members[1].metrics = window("etcd_server_leader_changes_seen_total 60");
    }),
    ("versions", Severity::Note, "m1 runs 3.6.9", |c| {
        status(c, 0).version = "3.6.9".into()
    }),
    ("settings-differ", Severity::Warning, "quotas differ", |c| {
        c.members[0].metrics = window("etcd_server_quota_backend_bytes 1000");
    }),
    ("member-single", Severity::Note, "one voter", |c| {
        c.members.truncate(1)
    }),
    ("member-even", Severity::Note, "even", |c| c.members.truncate(2)),
    ("member-many", Severity::Note, "more than seven", |c| {
        c.members = (1..=9).map(member).collect()
    }),
    ("alarm", Severity::Error, "NOSPACE: its quota is used up", |c| {
        c.alarms = Some(vec![(2, AlarmType::Nospace)]);
        status(c, 1).db_size_quota = 500 << 20;
    }),
    ("alarm", Severity::Error, "now uses only 24 % of its quota", |c| {
        c.alarms = Some(vec![(2, AlarmType::Nospace)]);
    }),
    ("alarm", Severity::Error, "CORRUPT", |c| {
        c.alarms = Some(vec![(2, AlarmType::Corrupt)])
    }),
    ("quota", Severity::Warning, "m1 uses 80 %", |c| {
        status(c, 0).db_size_quota = 625 << 20
    }),
    ("fragmented", Severity::Note, "300 MiB of the 500 MiB", |c| {
        status(c, 0).db_size_in_use = 200 << 20
    }),
    (
        "compaction",
        Severity::Warning,
        "1000000 revisions of 20000 keys",
        |c| {
            c.members[0].metrics =
                window("etcd_debugging_mvcc_compact_revision 0\netcd_debugging_mvcc_db_compaction_last 0");
        },
    ),
    ("disk-full", Severity::Error, "The disk of m2 is full", |c| {
        c.members[1].metrics = window("mainstay_disk_full 1")
    }),
    ("disk-sync", Severity::Warning, "m1 takes 198 ms", |c| {
        c.members[0].metrics = window(
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.2\"} 3000\netcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 3000",
        );
    }),
    ("disk-commit", Severity::Note, "data file", |c| {
        c.members[0].metrics = window(
            "etcd_disk_backend_commit_duration_seconds_bucket{le=\"0.2\"} 3000\netcd_disk_backend_commit_duration_seconds_bucket{le=\"+Inf\"} 3000",
        );
    }),
    ("open-files", Severity::Warning, "900 of 1000", |c| {
        c.members[0].metrics = window("process_open_fds 900")
    }),
    (
        "round-trip",
        Severity::Warning,
        "from m1 to m2 and back takes 1",
        |c| {
            c.members[0].metrics = window(
                "etcd_network_peer_round_trip_time_seconds_bucket{To=\"2\",le=\"0.2\"} 3000\n\
             etcd_network_peer_round_trip_time_seconds_bucket{To=\"2\",le=\"+Inf\"} 3000",
            );
        },
    ),
    ("unsteady", Severity::Warning, "12 messages from m1 to m3", |c| {
        c.members[0].metrics = window("etcd_network_peer_sent_failures_total{To=\"3\"} 12");
    }),
    ("certificate", Severity::Warning, "m1 expires in 6 days", |c| {
        c.members[0].certificate = Some(Certificate { days: 6 })
    }),
    ("certificate", Severity::Error, "has expired", |c| {
        c.members[0].certificate = Some(Certificate { days: -1 })
    }),
    ("client-access", Severity::Warning, "http://10.0.0.1:2379", |c| {
        c.members[0].client_urls = vec!["http://10.0.0.1:2379".into()]
    }),
    ("peer-access", Severity::Warning, "http://10.0.0.1:2380", |c| {
        c.members[0].peer_urls = vec!["http://10.0.0.1:2380".into()]
    }),
    ("backup", Severity::Warning, "2 days", |c| {
        let none = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Snapshot\"} 0";
        c.members
            .iter_mut()
            .for_each(|member| member.metrics = window(none));
    }),
    ("failed-calls", Severity::Error, "10 % of the calls to m1", |c| {
        c.members[0].metrics = window(
            "grpc_server_handled_total{grpc_code=\"Unavailable\",grpc_method=\"Put\"} 50\n\
             grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\"} 450",
        );
    }),
    ("leases", Severity::Warning, "200000 leases", |c| {
        c.leases = Some(200_000)
    }),
    ("watchers", Severity::Note, "20000 watches", |c| {
        c.members[0].metrics = window("etcd_debugging_mvcc_watcher_total 20000")
    }),
    ("one-sided", Severity::Note, "m1 serves 100 %", |c| {
        c.members[0].metrics =
            window("grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Range\"} 9000");
    }),
];

#[test]
fn a_healthy_cluster_has_no_findings_and_no_check_lacks_facts() {
    let report = examine(&healthy());
    assert_eq!(report.findings, []);
    assert_eq!(
        (report.skipped.as_slice(), report.passed),
        (&[][..], CHECKS.len())
    );
}

#[test]
fn each_problem_is_found() {
    for check in CHECKS {
        assert!(
            PROBLEMS.iter().any(|(name, ..)| *name == check.name),
            "{} has no test",
            check.name
        );
    }
    for (name, severity, words, change) in PROBLEMS {
        let mut cluster = healthy();
        change(&mut cluster);
        let found = examine(&cluster).findings;
        let is_meant = |finding: &&crate::Finding| finding.check == *name && finding.text.contains(words);
        let finding = found
            .iter()
            .find(is_meant)
            .unwrap_or_else(|| panic!("{name}: {found:#?}"));
        assert_eq!(finding.severity, *severity, "{name}");
        assert!(!finding.steps.is_empty(), "{name} has no next step");
    }
}

#[test]
fn a_negative_quota_is_no_limit() {
    let mut cluster = healthy();
    status(&mut cluster, 0).db_size_quota = -1;
    status(&mut cluster, 0).db_size = 9 << 30;
    status(&mut cluster, 0).db_size_in_use = 8 << 30;
    assert_eq!(examine(&cluster).findings, []);
}

#[test]
fn a_cluster_that_does_not_respond_is_reported() {
    let unknown = |id| Member {
        status: None,
        metrics: None,
        hash: None,
        certificate: None,
        error: "refused".into(),
        ..member(id)
    };
    let cluster = facts::Cluster {
        members: (1..=3).map(unknown).collect(),
        ..Default::default()
    };
    let report = examine(&cluster);
    assert_eq!(report.findings.len(), 3);
    assert!(
        report.findings[0]
            .text
            .contains("No member can be reached from here")
    );
    assert!(report.skipped.contains(&"no-leader"));
    assert!(report.skipped.contains(&"alarm"));
}

#[test]
fn a_member_is_removed_only_while_there_is_a_leader() {
    let removes = |leader: u64| {
        let mut cluster = healthy();
        cluster.members[2].status = None;
        (0..2).for_each(|at| status(&mut cluster, at).leader = leader);
        let steps = examine(&cluster)
            .findings
            .into_iter()
            .flat_map(|finding| finding.steps);
        steps
            .into_iter()
            .any(|step| step.command.contains("member replace"))
    };
    assert!(removes(1));
    assert!(!removes(0));
}
