//! Tests that each check reports its problem in a cluster that has that problem, and reports nothing in a healthy
//! cluster.

use std::collections::BTreeSet;

use api::etcdserverpb::{AlarmType, StatusResponse};
use types::{LogIndex, MemberId, Revision};

use super::CHECKS;
use crate::facts::{Certificate, Cluster, Hash, Member};
use crate::finding::Severity;
use crate::metrics::{Metrics, Window};
use crate::{CertificateFile, ClockOffset, FileSystem, Files, Host, Preflight, Report, Scope, Share, facts};
use crate::{
    Found, Health, Impact, LocalSettings, Migration, Readiness, Roster, RosterEntry, Silence, Stranger,
    assess,
};

const SCOPES: [Scope; 5] = [
    Scope::Cluster,
    Scope::Member,
    Scope::Preflight,
    Scope::Offline,
    Scope::Migration,
];

fn examine(cluster: &Cluster) -> Report {
    crate::examine(cluster, Scope::Cluster)
}

/// The metrics of an etcd member that has been running for two days. The lines in `more` are added to the second
/// reading, where they replace any series of the same name.
fn window(more: &str) -> Option<Window> {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let page = format!(
        "process_start_time_seconds {}\nprocess_open_fds 40\nprocess_max_fds 1000\nmainstay_disk_full 0\n\
         mainstay_data_file_damaged 0\nmainstay_data_file_protected_ratio 1\n\
         etcd_server_quota_backend_bytes 2147483648\netcd_server_leader_changes_seen_total 2\n\
         etcd_debugging_mvcc_current_revision 1000000\netcd_debugging_mvcc_compact_revision 990000\netcd_debugging_mvcc_keys_total 20000\n\
         etcd_debugging_mvcc_db_compaction_last {}\netcd_debugging_mvcc_watcher_total 100\n\
         etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.004\"}} 1000\netcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.2\"}} 1000\netcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} 1000\n\
         etcd_disk_backend_commit_duration_seconds_bucket{{le=\"0.004\"}} 1000\netcd_disk_backend_commit_duration_seconds_bucket{{le=\"0.2\"}} 1000\netcd_disk_backend_commit_duration_seconds_bucket{{le=\"+Inf\"}} 1000\n\
         etcd_network_peer_round_trip_time_seconds_bucket{{To=\"2\",le=\"0.004\"}} 1000\n\
         etcd_network_peer_round_trip_time_seconds_bucket{{To=\"2\",le=\"0.2\"}} 1000\netcd_network_peer_round_trip_time_seconds_bucket{{To=\"2\",le=\"+Inf\"}} 1000\n\
         etcd_server_request_duration_seconds_bucket{{type=\"Put\",le=\"0.1\"}} 0\n\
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
        id: MemberId(id),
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
            revision: Revision(9),
            compact_revision: Revision(5),
            hash: 77,
        }),
        certificate: Some(Certificate { days: 200 }),
        clock: clock(-0.1, 0.1),
        host: Some(healthy_host(id)),
        ..Default::default()
    }
}

fn healthy() -> Cluster {
    Cluster {
        members: (1..=3).map(member).collect(),
        alarms: Some(Vec::new()),
        needs_login: Some(false),
        leases: Some(10),
        may_lack_members: false,
        leader_commit: Some(LogIndex(1_000_000)),
        ignored: Vec::new(),
        preflight: Some(Preflight {
            sync_seconds: Some(0.009),
            ..Preflight::default()
        }),
        files: Some(Files::default()),
        migration: Some(Migration {
            cluster_version: Some("3.7.0".into()),
            local: [(MemberId(1), LocalSettings::default())].into(),
            ..Migration::default()
        }),
        ..Cluster::default()
    }
}

fn status(cluster: &mut Cluster, at: usize) -> &mut StatusResponse {
    cluster.members[at].status.as_mut().unwrap()
}

/// A machine whose numbers are only just on the healthy side of each threshold.
fn healthy_host(id: u64) -> Host {
    let settings = [
        ("election-timeout", "1000"),
        ("unsafe-no-fsync", "false"),
        ("force-new-cluster", "false"),
        ("pre-vote", "true"),
    ];
    Host {
        boot_id: id.to_string(),
        file_systems: vec![FileSystem {
            path: "/data".into(),
            magic: 0xef53,
            is_empty_dir: false,
            free_bytes: Share {
                part: 11 << 30,
                total: 4 << 40,
            },
            data_file_bytes: 10 << 30,
        }],
        memory_bytes: per_mille(790),
        throttled_periods: per_mille(49),
        certificates: vec![CertificateFile {
            flag: "peer-cert-file".into(),
            path: "/p.crt".into(),
            expiry: in_days(30.5),
            ..CertificateFile::default()
        }],
        open_client_urls: vec!["http://127.0.0.1:2379".into(), "unix://socket".into()],
        settings: settings.map(|(flag, value)| pair(flag, value)).into(),
        ..Host::default()
    }
}

fn pair(one: &str, other: &str) -> (String, String) {
    (one.into(), other.into())
}

fn per_mille(part: u64) -> Option<Share> {
    Some(Share {
        part: part << 20,
        total: 1000 << 20,
    })
}

fn in_days(days: f64) -> Option<i64> {
    Some((super::now() + days * 86_400.0) as i64)
}

fn clock(seconds_min: f64, seconds_max: f64) -> Option<ClockOffset> {
    Some(ClockOffset {
        seconds_min,
        seconds_max,
    })
}

fn host(cluster: &mut Cluster) -> &mut Host {
    cluster.members[0].host.as_mut().unwrap()
}

fn set(cluster: &mut Cluster, flag: &str, value: &str) {
    host(cluster).settings.insert(flag.into(), value.into());
}

fn stop(cluster: &mut Cluster, at: usize, silence: Silence) {
    let member = &mut cluster.members[at];
    (member.status, member.metrics, member.host, member.silence) = (None, None, None, silence);
}

/// Gives m1 an `--auto-cluster` list of this length, in which nothing answers beyond the third name.
fn list(cluster: &mut Cluster, length: usize) {
    let entry = |id| RosterEntry {
        name: format!("m{id}"),
        error: (id > 3).then(|| "refused".to_owned()),
        ..RosterEntry::default()
    };
    host(cluster).roster = Some(Roster {
        rivals: Vec::new(),
        listed: (1..=length).map(entry).collect(),
        note: String::new(),
    });
}

fn add_stranger(cluster: &mut Cluster, accepts_writes: bool) {
    let revision = Revision(5);
    cluster.strangers.push(Stranger {
        url: "https://other:2379".into(),
        found: Found::Foreign(crate::ForeignMember {
            name: "other".into(),
            voters: 1,
            revision,
            accepts_writes,
        }),
    });
}

fn preflight(cluster: &mut Cluster) -> &mut Preflight {
    cluster.preflight.as_mut().unwrap()
}

/// Gives m2 hourly backups. `ages` holds the age in hours of the newest backup and of the newest verified backup.
fn with_backups(cluster: &mut Cluster, ages: [f64; 2], more: &str) {
    let [last, verified] = ages.map(|hours| (super::now().floor() - hours * 3600.0).max(0.0));
    cluster.members[1].metrics = window(&format!(
        "mainstay_backup_interval_seconds 3600\nmainstay_backup_last_timestamp_seconds {last}\n\
         mainstay_backup_last_verified_timestamp_seconds {verified}\n{more}"
    ));
}

#[test]
fn scheduled_backups_replace_saved_snapshots() {
    let mut cluster = healthy();
    let no_snapshot = r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Snapshot"} 0"#;
    cluster
        .members
        .iter_mut()
        .for_each(|member| member.metrics = window(no_snapshot));
    with_backups(&mut cluster, [1.5; 2], no_snapshot);
    assert_eq!(examine(&cluster).findings, []);
}

fn with_earlier_data(cluster: &mut Cluster, revision: i64, is_refounded: bool) {
    status(cluster, 0).header.get_or_insert_default().revision = revision;
    host(cluster).earlier_data.push(crate::EarlierData {
        revision: 6,
        was_emptied: false,
        is_refounded,
        is_recorded: false,
        other_cluster: None,
    });
}

fn with_other_cluster(cluster: &mut Cluster, revision: i64, has_namesake: bool) {
    with_earlier_data(cluster, revision, false);
    host(cluster).earlier_data.last_mut().unwrap().other_cluster = Some(crate::OtherCluster {
        id: 0xab,
        has_namesake,
    });
}

#[test]
fn an_unrelated_cluster_with_a_higher_revision_is_no_finding() {
    let mut cluster = healthy();
    with_other_cluster(&mut cluster, 5, false);
    assert_eq!(examine(&cluster).findings, []);
}

#[test]
fn only_the_gap_of_an_etcd_member_can_be_accepted() {
    let gaps: [(&str, Change, bool); 3] = [
        ("runs-etcd", run_etcd, false),
        ("member-down", |c| c.members[2].status = None, true),
        ("unchecked", |c| c.members[2].obstacle = Some("x".into()), true),
    ];
    assert!(!examine(&healthy()).is_incomplete());
    for (check, change, remains) in gaps {
        let mut cluster = healthy();
        change(&mut cluster);
        assert!(examine(&cluster).is_incomplete(), "{check}");
        cluster.ignored = vec![check.into()];
        assert_eq!(examine(&cluster).is_incomplete(), remains, "{check}");
    }
}

fn add_replica(cluster: &mut Cluster) {
    cluster.members.push(Member {
        id: MemberId(4).to_replica(),
        is_learner: true,
        metrics: window("mainstay_build_info 1\nmainstay_is_replica 1\netcd_server_quota_backend_bytes 0"),
        ..member(4)
    });
}

#[test]
fn a_replica_is_only_a_note_but_blocks_the_way_back() {
    let mut cluster = healthy();
    for member in &mut cluster.members {
        member.metrics = window("mainstay_build_info 1\nmainstay_is_replica 0");
    }
    assert_eq!(assess(&cluster).verdict, Readiness::Migrated);
    add_replica(&mut cluster);
    let findings = examine(&cluster).findings;
    assert_eq!(Vec::from_iter(findings.iter().map(|it| it.check)), ["replicas"]);
    assert_eq!(assess(&cluster).verdict, Readiness::NotReady);
}

fn run_etcd(cluster: &mut Cluster) {
    cluster.members[2].host = None;
}

#[test]
fn one_cause_is_one_finding() {
    let mut cluster = healthy();
    cluster.alarms = Some((1..=3).map(|id| (MemberId(id), AlarmType::Nospace)).collect());
    cluster.space = Some(crate::Space {
        prefixes: vec![("/big/".into(), 400 << 20)],
        old_bytes: 300 << 20,
    });
    for at in 0..3 {
        status(&mut cluster, at).db_size_quota = 500 << 20;
        cluster.members[at]
            .host
            .as_mut()
            .unwrap()
            .settings
            .insert("pre-vote".into(), "false".into());
    }
    let findings = examine(&cluster).merged().findings;
    assert_eq!(findings.len(), 2, "{findings:#?}");
    assert!(
        findings[0].steps[0]
            .text
            .contains("/big/ (400 MiB). A compaction frees about 300 MiB")
    );
    assert!(findings[1].text.ends_with("The same applies to m2 and m3."));
}

#[test]
fn commands_fit_the_installation_and_never_name_another_members_container() {
    use installation::Kind;
    let container = Kind::Container {
        is_podman: false,
        id: "abc".into(),
    };
    let unit = Kind::Systemd { unit: "store".into() };
    for (kind, own, of_other) in [
        (unit, "systemctl cat store", "systemctl status store"),
        (container, "docker inspect abc", ""),
    ] {
        let mut cluster = healthy();
        host(&mut cluster).kind = Some(kind);
        set(&mut cluster, "pre-vote", "false");
        cluster.members[2].status = None;
        let findings = examine(&cluster).findings;
        let commands: Vec<&str> = findings
            .iter()
            .map(|finding| finding.steps[0].command.as_str())
            .collect();
        assert_eq!(commands, [of_other, own]);
    }
}

/// Turns the cluster into two members of a journal, with their caches in RAM. The lines in `more` are added to both
/// readings of m1's metrics. Returns m1's view of the journal.
fn with_journal<'a>(cluster: &'a mut Cluster, more: &str) -> &'a mut crate::Journal {
    cluster.has_journal = true;
    cluster.members.truncate(2);
    for (member, more) in cluster.members.iter_mut().zip([more, ""]) {
        let healthy = ["mainstay_journal_connected 1", "mainstay_journal_halted 0"];
        let kept = healthy
            .into_iter()
            .filter(|line| !more.contains(&line[..line.len() - 1]));
        let page = kept.chain([more]).collect::<Vec<_>>().join("\n");
        member.metrics = window(&page);
        member.peer_urls.clear();
        let host = member.host.as_mut().unwrap();
        host.file_systems[0].magic = 0x0102_1994;
        host.journal = Some(crate::Journal {
            needs_standby: true,
            has_simple_tokens: true,
            log_bytes: 1190 << 20,
            database: Some(crate::Database {
                standbys: vec!["a".into(), "b".into()],
                ..crate::Database::default()
            }),
            ..crate::Journal::default()
        });
    }
    host(cluster).journal.as_mut().unwrap()
}

#[test]
fn a_journal_gets_no_advice_about_raft() {
    let mut cluster = healthy();
    // A burst that only the second reading shows is no lag.
    with_journal(&mut cluster, "etcd_server_proposals_committed_total 5001");
    let report = examine(&cluster);
    assert_eq!((report.findings, report.skipped), (vec![], vec![]));
    for (metrics, check) in [
        ("", "journal-connection"),
        ("mainstay_journal_halted 1", "journal-halted"),
    ] {
        with_journal(&mut cluster, &format!("mainstay_journal_connected 0\n{metrics}"));
        (status(&mut cluster, 0).leader, cluster.members[1].status) = (0, None);
        let findings = examine(&cluster).findings;
        let checks: Vec<_> = findings.iter().map(|it| (it.check, it.severity)).collect();
        assert_eq!(
            checks,
            [(check, Severity::Error), ("member-down", Severity::Warning)]
        );
        assert!(findings[1].steps[1].text.starts_with("Keep its data"));
        let text = format!("{findings:?}");
        assert!(
            !text.contains("quorum") && !text.contains("member replace"),
            "{text}"
        );
    }
}

#[test]
fn lost_writes_are_only_fetched_from_a_url_that_is_sure_to_have_them() {
    let cases: [(Change, &str); 3] = [
        (|_| {}, " rescue.db"),
        (|c| c.needs_login = Some(true), " /data/member/snap/db"),
        (
            |c| c.members[1].client_urls = c.members[0].client_urls.clone(),
            " /data/member/snap/db",
        ),
    ];
    for (change, file) in cases {
        let (mut cluster, (name, url)) = (healthy(), pair("m1", "https://10.0.0.1:2379"));
        let journal = with_journal(&mut cluster, "mainstay_journal_halted 1");
        (journal.halt, journal.data_dir) =
            (Some(crate::JournalHalt::LostWrites { name, url }), "/data".into());
        change(&mut cluster);
        let step = &examine(&cluster).findings[0].steps[1];
        assert!(step.command.ends_with(file), "{step:?}");
    }
}

#[test]
fn a_damaged_data_file_is_not_offered_for_import() {
    let mut cluster = healthy();
    let (name, url) = pair("m1", "");
    let metrics = "mainstay_journal_halted 1\nmainstay_data_file_damaged 1";
    with_journal(&mut cluster, metrics).halt = Some(crate::JournalHalt::LostWrites { name, url });
    let advice = format!("{:?}", examine(&cluster).findings);
    assert!(advice.contains("import that file"), "{advice}");
    assert!(!advice.contains("member/snap/db"), "{advice}");
}

#[test]
fn different_limits_need_no_restart() {
    for (flag, needs_restart) in [("limits-file", false), ("max-txn-ops", true)] {
        let mut cluster = healthy();
        for member in &mut cluster.members {
            let settings = &mut member.host.as_mut().unwrap().settings;
            settings.insert(flag.into(), member.id.0.to_string());
        }
        let finding = &examine(&cluster).findings[0];
        assert_eq!(finding.check, "settings-differ");
        assert_eq!(finding.steps[1].text.contains("restart"), needs_restart);
    }
}

type Change = fn(&mut Cluster);

/// Each case names a check, the expected severity, a phrase from the finding, and the change that causes it.
const PROBLEMS: &[(&str, Severity, &str, Change)] = &[
    (
        "split",
        Severity::Error,
        "m1 refuses writes, because a recovery",
        |c| {
            c.members[0].host.as_mut().unwrap().fenced_for =
                Some(fence::Reason::Replaced(types::ClusterId(7)))
        },
    ),
    (
        "split",
        Severity::Error,
        "m3 is in the cluster 7 at revision 9",
        |c| {
            let rival = fence::Rival {
                name: "m3".into(),
                cluster_id: types::ClusterId(7),
                revision: Some(types::Revision(9)),
                is_listed: true,
                ..Default::default()
            };
            let roster = &mut c.members[0].host.as_mut().unwrap().roster;
            roster.get_or_insert_default().rivals.push(rival);
        },
    ),
    ("journal-halted", Severity::Error, "has lost writes", |c| {
        let (name, url) = pair("m2", "https://10.0.0.2:2379");
        with_journal(c, "mainstay_journal_halted 1").halt = Some(crate::JournalHalt::LostWrites { name, url })
    }),
    ("journal-halted", Severity::Error, "has sealed it", |c| {
        with_journal(c, "mainstay_journal_halted 1").halt = Some(crate::JournalHalt::Sealed)
    }),
    ("journal-connection", Severity::Error, "is: no standby.", |c| {
        with_journal(c, "mainstay_journal_connected 0").problem = Some("no standby".into())
    }),
    ("journal-behind", Severity::Warning, "5001 entries", |c| {
        with_journal(c, "etcd_server_proposals_committed_total 5001");
        let metrics = c.members[0].metrics.as_mut().unwrap();
        metrics.before = metrics.after.clone();
    }),
    ("journal-slow", Severity::Warning, "m1 waits", |c| {
        let name = "mainstay_journal_round_duration_seconds_bucket";
        with_journal(
            c,
            &format!("{name}{{le=\"0.25\"}} 0\n{name}{{le=\"0.5\"}} 100\n{name}{{le=\"+Inf\"}} 100"),
        );
    }),
    ("journal-snapshots", Severity::Warning, "1.2 GiB", |c| {
        with_journal(c, "").log_bytes = 1210 << 20
    }),
    ("journal-database", Severity::Warning, "attention: x.", |c| {
        with_journal(c, "").database.as_mut().unwrap().warnings = vec!["x".into()]
    }),
    ("journal-database", Severity::Note, "only one standby", |c| {
        with_journal(c, "")
            .database
            .as_mut()
            .unwrap()
            .standbys
            .truncate(1)
    }),
    ("journal-database", Severity::Note, "without a standby", |c| {
        with_journal(c, "").needs_standby = false
    }),
    ("journal-tokens", Severity::Note, "simple tokens", |c| {
        with_journal(c, "");
        c.needs_login = Some(true);
    }),
    ("journal-single", Severity::Note, "only one member", |c| {
        with_journal(c, "");
        c.members.truncate(1);
    }),
    ("no-leader", Severity::Error, "There is no leader", |c| {
        c.members[1].can_read = Some(false);
        (c.members[0].status, c.members[2].status) = (None, None);
    }),
    ("member-down", Severity::Error, "m3 does not respond", |c| {
        stop(c, 2, Silence::Replaced)
    }),
    (
        "member-unavailable",
        Severity::Warning,
        "m2 has lost contact",
        |c| status(c, 1).leader = 0,
    ),
    (
        "member-missing",
        Severity::Warning,
        "m4 is in the --auto-cluster list",
        |c| list(c, 4),
    ),
    (
        "endpoints",
        Severity::Error,
        "belong to different clusters",
        |c| add_stranger(c, true),
    ),
    (
        "peer-access",
        Severity::Warning,
        "any client's certificate",
        |c| (c.needs_login, host(c).takes_clients_for_peers) = (Some(true), true),
    ),
    (
        "unchecked",
        Severity::Warning,
        "m1 was not fully checked, because x",
        |c| (c.members[0].obstacle, c.ignored) = (Some("x".into()), vec!["unchecked".into()]),
    ),
    ("client-url", Severity::Note, "from here: x", |c| {
        c.members[0].client_url_error = Some("x".into())
    }),
    ("peer-url", Severity::Warning, "https://10.0.0.9:2380", |c| {
        host(c).advertised_peer_urls = vec!["https://10.0.0.9:2380".into()]
    }),
    ("peer-url", Severity::Warning, "m3 advertises", |c| {
        run_etcd(c);
        c.members[2].installed_peer_urls = Some(facts::PeerSettings {
            advertised: vec!["https://10.0.0.9:2380".into()],
            listening: vec!["https://0.0.0.0:2380".into()],
        })
    }),
    ("backup-stopped", Severity::Error, "used to make", |c| {
        host(c).backup_marker = Some("/m".into())
    }),
    ("backup-volatile", Severity::Error, "overlay", |c| {
        host(c).backup_file_system = Some(FileSystem {
            magic: 0x794c_7630,
            ..FileSystem::default()
        })
    }),
    ("backup-ahead", Severity::Error, "without its data", |c| {
        with_earlier_data(c, 1, false)
    }),
    ("backup-ahead", Severity::Error, "at revision 99", |c| {
        with_earlier_data(c, 99, true)
    }),
    ("backup-ahead", Severity::Error, "cluster ID ab", |c| {
        with_other_cluster(c, 1, true)
    }),
    ("backup-ahead", Severity::Error, "started without its data", |c| {
        with_other_cluster(c, 1, false);
        with_earlier_data(c, 1, false);
    }),
    ("backup-ahead", Severity::Warning, "of the cluster ab", |c| {
        with_other_cluster(c, 1, false)
    }),
    ("backup-volatile", Severity::Error, "emptyDir", |c| {
        host(c).backup_file_system = Some(FileSystem {
            magic: 0xef53,
            is_empty_dir: true,
            ..FileSystem::default()
        })
    }),
    ("runs-etcd", Severity::Note, "m3 runs etcd", run_etcd),
    ("unsafe-no-fsync", Severity::Error, "m3 has", |c| {
        run_etcd(c);
        c.members[2].switches = [pair("unsafe-no-fsync", "true")].into();
    }),
    ("etcd-release", Severity::Error, "3.5.9", |c| {
        with_release(c, "3.5.9")
    }),
    ("etcd-release", Severity::Error, "could not go back", |c| {
        with_release(c, "3.4.40")
    }),
    (
        "etcd-release",
        Severity::Error,
        "only replace etcd 3.5 to 3.7",
        |c| with_release(c, "3.8.0-alpha.0"),
    ),
    ("cluster-version", Severity::Error, "undecided", |c| {
        migration(c).cluster_version = Some("not_decided".into())
    }),
    ("cluster-version", Severity::Error, "undecided", |c| {
        migration(c).cluster_version = Some("3.0.0".into())
    }),
    (
        "cluster-version",
        Severity::Error,
        "cluster version is 3.6",
        |c| migration(c).cluster_version = Some("3.6.0".into()),
    ),
    ("cluster-version", Severity::Error, "other than 3.7", |c| {
        local(c).emulated = Some(api::version::ReleaseLine::V3_6)
    }),
    ("v2-api", Severity::Error, "m2 serves", |c| {
        migration(c).serves_v2 = [(MemberId(2), true)].into()
    }),
    (
        "etcd-settings",
        Severity::Warning,
        "ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME",
        |c| local(c).names = vec!["experimental-corrupt-check-time".into()],
    ),
    ("etcd-settings", Severity::Error, "discard old revisions", |c| {
        with_release(c, "3.5.37");
        (local(c).file, local(c).names) = (Some("/e.yaml".into()), vec!["auto-compaction-retention".into()]);
    }),
    ("release-auth", Severity::Error, "m1 runs etcd 3.6.5 with", |c| {
        with_release(c, "3.6.5");
        c.needs_login = Some(true);
    }),
    ("anonymous-calls", Severity::Warning, "etcd 3.6.5 lets", |c| {
        with_release(c, "3.6.5");
        c.needs_login = Some(true);
    }),
    ("release-nospace", Severity::Error, "at 76% of", |c| {
        with_release(c, "3.6.5");
        status(c, 1).db_size = (2 << 30) / 100 * 76;
    }),
    ("release-learner", Severity::Warning, "m3 is a learner", |c| {
        with_release(c, "3.6.11");
        c.members[2].is_learner = true;
    }),
    ("downtime", Severity::Warning, "fewer than three", |c| {
        c.members.truncate(2)
    }),
    ("data-lost", Severity::Error, "m3 has stopped", |c| {
        (c.members[2].status, c.members[2].has_diverged) = (None, true)
    }),
    ("backup-ahead", Severity::Warning, "at revision 99", |c| {
        with_earlier_data(c, 99, false);
        host(c).earlier_data[0].is_recorded = true;
    }),
    ("backup-ahead", Severity::Warning, "older data", |c| {
        with_earlier_data(c, 5, false)
    }),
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
    ("replicas", Severity::Note, "read replicas (m4)", add_replica),
    (
        "replicas-unsupported",
        Severity::Error,
        "m1 runs etcd",
        add_replica,
    ),
    ("replicas-unsupported", Severity::Error, "m2 runs etcd", |c| {
        add_replica(c);
        c.members[1].metrics = window("etcd_server_has_leader 1");
    }),
    ("learner-ready", Severity::Warning, "m3 has caught up", |c| {
        c.members[2].is_learner = true
    }),
    ("data-lost", Severity::Error, "m3 may have the only copy", |c| {
        status(c, 2).raft_applied_index += 1
    }),
    ("data-lost", Severity::Error, "lacks entries that m3 has", |c| {
        c.members[0].metrics = window(r#"mainstay_follower_ahead{Remote="3"} 1"#)
    }),
    ("data-differs", Severity::Error, "m3 versus m1 and m2", |c| {
        c.members[2].hash.as_mut().unwrap().hash = 1
    }),
    ("data-differs", Severity::Error, "keys differ: a, \\x1b", |c| {
        c.members[2].hash.as_mut().unwrap().hash = 1;
        c.differing_keys = Some(vec![b"a".into(), b"\x1b".into()]);
    }),
    ("data-differs", Severity::Error, "and m3 at revision 7", |c| {
        c.revision_drop = Some([(MemberId(2), Revision(9)), (MemberId(3), Revision(7))]);
    }),
    ("data-damaged", Severity::Error, "damaged WAL segment", |c| {
        c.members[1].metrics = window("mainstay_wal_damaged 1");
    }),
    ("elections", Severity::Warning, "changed 60 times", |c| {
        c.members[1].metrics = window("etcd_server_leader_changes_seen_total 60");
    }),
    ("backup-old", Severity::Warning, "for 3 h", |c| {
        with_backups(c, [3.0; 2], "")
    }),
    ("backup-old", Severity::Error, "for 48 h", |c| {
        with_backups(c, [f64::INFINITY; 2], "")
    }),
    ("backup-unverified", Severity::Warning, "not verified", |c| {
        with_backups(c, [0.0, 1.0], "")
    }),
    ("backup-failing", Severity::Warning, "refuses", |c| {
        with_backups(c, [0.0; 2], r#"mainstay_backup_failing{cause="denied"} 1"#)
    }),
    ("backup-damaged", Severity::Warning, "2 of the", |c| {
        with_backups(c, [0.0; 2], "mainstay_backup_damaged 2")
    }),
    ("backup-gap", Severity::Warning, "ended 3 h ago", |c| {
        with_backups(
            c,
            [0.0; 2],
            &format!(
                "mainstay_backup_log_gap_timestamp_seconds {}",
                super::now() - 10_800.0
            ),
        )
    }),
    ("log-late", Severity::Warning, "last 10 min", |c| {
        with_backups(
            c,
            [0.0; 2],
            "mainstay_backup_log_interval_seconds 60\nmainstay_backup_log_lag_seconds 600",
        )
    }),
    ("log-held", Severity::Warning, "holding 610 MiB", |c| {
        with_backups(
            c,
            [0.0; 2],
            "mainstay_backup_log_held_bytes 64e7\nmainstay_backup_log_hold_limit_bytes 1e9",
        )
    }),
    ("backup-plain", Severity::Note, "not encrypted", |c| {
        with_backups(
            c,
            [0.0; 2],
            r#"mainstay_backup_info{encrypted="false",kind="bucket"} 1"#,
        )
    }),
    ("versions", Severity::Note, "m1 runs 3.6.9", |c| {
        status(c, 0).version = "3.6.9".into()
    }),
    (
        "settings-differ",
        Severity::Warning,
        "--quota-backend-bytes differs: m1 has 1000, m2",
        |c| {
            c.members[0].metrics = window("etcd_server_quota_backend_bytes 1000");
        },
    ),
    ("member-single", Severity::Note, "one voter", |c| {
        c.members.truncate(1)
    }),
    ("member-even", Severity::Note, "even", |c| c.members.truncate(2)),
    ("member-many", Severity::Note, "more than seven", |c| {
        c.members = (1..=9).map(member).collect()
    }),
    ("alarm", Severity::Error, "because its quota is used up", |c| {
        c.alarms = Some(vec![(MemberId(2), AlarmType::Nospace)]);
        status(c, 1).db_size_quota = 500 << 20;
    }),
    ("alarm", Severity::Error, "now uses only 24 % of its quota", |c| {
        c.alarms = Some(vec![(MemberId(2), AlarmType::Nospace)]);
    }),
    ("alarm", Severity::Error, "running member uses only 24 %", |c| {
        c.alarms = Some(vec![(MemberId(2), AlarmType::Nospace)]);
        c.members[1].status = None;
    }),
    ("alarm", Severity::Error, "The former member 63", |c| {
        c.alarms = Some(vec![(MemberId(0x63), AlarmType::Nospace)]);
    }),
    ("alarm", Severity::Error, "CORRUPT", |c| {
        c.alarms = Some(vec![(MemberId(2), AlarmType::Corrupt)])
    }),
    ("quota", Severity::Warning, "m1 uses 80 %", |c| {
        status(c, 0).db_size_quota = 625 << 20
    }),
    (
        "quota-forecast",
        Severity::Error,
        "m2 will reach its quota in about 28 min",
        |c| {
            c.members[0].host.as_mut().unwrap().growth_bytes_per_second = Some(-1.0);
            c.members[1].host.as_mut().unwrap().growth_bytes_per_second = Some(f64::from(1 << 20));
        },
    ),
    ("no-good-copy", Severity::Error, "Every voter", |c| {
        for member in &mut c.members {
            member.metrics = window("mainstay_data_file_damaged 1");
        }
    }),
    ("data-damaged", Severity::Error, "m2 has a damaged page", |c| {
        c.members[1].metrics = window("mainstay_data_file_damaged 1")
    }),
    ("data-damaged", Severity::Error, "so it serves no data", |c| {
        c.members[1].metrics = window("mainstay_data_file_damaged 0\nmainstay_outvoted 1")
    }),
    ("data-damaged", Severity::Error, "it only votes", |c| {
        c.members[1].metrics = window("mainstay_data_file_damaged 1\nmainstay_sidelined 1")
    }),
    ("data-damaged", Severity::Error, "Both the WAL and", |c| {
        c.members[1].metrics =
            window("mainstay_data_file_damaged 1\nmainstay_sidelined 1\nmainstay_wal_damaged 1")
    }),
    ("data-differs", Severity::Error, "differ in their leases", |c| {
        c.digests.entry(MemberId(1)).or_default().leases = 1;
        c.digests.entry(MemberId(2)).or_default().leases = 2;
    }),
    ("data-damaged", Severity::Warning, "m2 has repaired", |c| {
        c.members[1].metrics = window("mainstay_data_file_damaged 0\nmainstay_data_file_repaired 1")
    }),
    (
        "quota-reserve",
        Severity::Error,
        "New reports.x.io are being refused",
        |c| c.members[1].metrics = window("mainstay_quota_reserve_refusing{resource=\"reports.x.io\"} 1"),
    ),
    ("audit-log", Severity::Warning, "m2 is falling behind", |c| {
        c.members[1].metrics = window("mainstay_audit_log_behind 1")
    }),
    (
        "requests-failing",
        Severity::Error,
        "large writes of clients of m2 keep",
        |c| c.members[1].metrics = window(r#"mainstay_requests_failing{kind="large writes"} 2"#),
    ),
    (
        "requests-failing",
        Severity::Warning,
        "latest reads through m2",
        |c| c.members[1].metrics = window(r#"mainstay_requests_failing{kind="reads"} 1"#),
    ),
    (
        "job-failing",
        Severity::Warning,
        "m2 fails to purge files: no",
        |c| c.members[1].host.as_mut().unwrap().failing_jobs = [("purge files".into(), "no".into())].into(),
    ),
    ("limits", Severity::Note, "/a/ uses 85 % of its limit", |c| {
        let (prefix, used) = ("/a/".to_owned(), 0.85);
        c.limits.push(::limits::Row {
            prefix,
            used,
            ..Default::default()
        })
    }),
    ("unprotected", Severity::Note, "m2 isn't protected", |c| {
        c.members[1].metrics = window("mainstay_data_file_protected_ratio 0.4")
    }),
    ("disk-stalled", Severity::Error, "data disk of m1", |c| {
        c.members[0].host.as_mut().unwrap().data_file_is_stalled = true
    }),
    ("disk-stalled", Severity::Error, "disk of m1", |c| {
        c.members[0].host.as_mut().unwrap().wal_is_stalled = true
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
    ("round-trip", Severity::Warning, "from m1 to m2 takes 1", |c| {
        c.members[0].metrics = window(
            "etcd_network_peer_round_trip_time_seconds_bucket{To=\"2\",le=\"0.2\"} 3000\n\
             etcd_network_peer_round_trip_time_seconds_bucket{To=\"2\",le=\"+Inf\"} 3000",
        );
    }),
    ("unsteady", Severity::Warning, "12 messages from m1 to m3", |c| {
        c.members[0].metrics = window("etcd_network_peer_sent_failures_total{To=\"3\"} 12");
    }),
    (
        "unsteady",
        Severity::Warning,
        "m1 cannot reach m3 at https://10.0.0.3:2380",
        |c| {
            let page = "etcd_network_known_peers{Remote=\"2\"} 1\netcd_network_active_peers{Remote=\"2\"} 1\n\
                    etcd_network_known_peers{Remote=\"3\"} 1\netcd_network_active_peers{Remote=\"3\"} 0";
            c.members[0].metrics = window(page).map(|Window { after, .. }| Window {
                before: after.clone(),
                after,
            });
        },
    ),
    ("certificate", Severity::Warning, "m1 expires in 6 days", |c| {
        c.members[0].certificate = Some(Certificate { days: 6 })
    }),
    ("certificate", Severity::Error, "has expired", |c| {
        c.members[0].certificate = Some(Certificate { days: -1 })
    }),
    ("client-access", Severity::Warning, "http://10.0.0.1:2379", |c| {
        c.members[0].host = None;
        c.members[0].client_urls = vec!["http://10.0.0.1:2379".into()]
    }),
    ("peer-access", Severity::Warning, "http://10.0.0.1:2380", |c| {
        c.members[0].host = None;
        c.members[0].peer_urls = vec!["http://10.0.0.1:2380".into()]
    }),
    ("backup", Severity::Warning, "2 days", |c| {
        let none = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Snapshot\"} 0";
        c.members
            .iter_mut()
            .for_each(|member| member.metrics = window(none));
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
    ("disk-free", Severity::Warning, "only 9 GiB free in /data", |c| {
        host(c).file_systems[0].free_bytes.part = 9 << 30
    }),
    ("disk-free", Severity::Warning, "only 11 GiB", |c| {
        host(c).file_systems[0].data_file_bytes = 12 << 30
    }),
    ("disk-free", Severity::Error, "only 1 GiB", |c| {
        host(c).file_systems[0].free_bytes.part = 1 << 30
    }),
    ("disk-kind", Severity::Warning, "network file system", |c| {
        host(c).file_systems[0].magic = 0x6969
    }),
    ("memory-limit", Severity::Warning, "810 MiB", |c| {
        host(c).memory_bytes = per_mille(810)
    }),
    ("memory-limit", Severity::Error, "960 MiB", |c| {
        host(c).memory_bytes = per_mille(960)
    }),
    ("cpu-throttled", Severity::Warning, "m1 in 6 %", |c| {
        host(c).throttled_periods = per_mille(60)
    }),
    ("file-rights", Severity::Warning, "read /p.key", |c| {
        host(c).exposed_paths.push("/p.key".into())
    }),
    ("set-aside", Severity::Note, "keeps old data", |c| {
        host(c).set_aside.push(crate::SetAside::default())
    }),
    ("same-host", Severity::Warning, "m1 and m3", |c| {
        host(c).boot_id = "3".into()
    }),
    (
        "clock",
        Severity::Note,
        "m2's clock is at least 0.6 s ahead",
        |c| c.members[1].clock = clock(0.7, 0.9),
    ),
    ("clock", Severity::Warning, "1.9 s ahead of m2's", |c| {
        c.members[1].clock = clock(-3.0, -2.0)
    }),
    (
        "settings-differ",
        Severity::Warning,
        "m1 has 5000, m2 has 1000",
        |c| set(c, "election-timeout", "5000"),
    ),
    ("unsafe-no-fsync", Severity::Error, "power failure", |c| {
        set(c, "unsafe-no-fsync", "true")
    }),
    ("force-new-cluster", Severity::Error, "splits", |c| {
        set(c, "force-new-cluster", "true")
    }),
    ("checks-off", Severity::Note, "--pre-vote=false", |c| {
        set(c, "pre-vote", "false")
    }),
    ("certificate", Severity::Note, "in 29 days. Peers", |c| {
        host(c).certificates[0].expiry = in_days(29.5)
    }),
    ("certificate-name", Severity::Warning, "for https://a:1", |c| {
        host(c).certificates[0].uncovered_urls.push("https://a:1".into())
    }),
    (
        "certificate-algorithm",
        Severity::Note,
        "in --peer-cert-file.",
        |c| host(c).certificates[0].uses_ml_dsa = true,
    ),
    ("certificate-file", Severity::Error, "/p.crt: gone", |c| {
        host(c).certificates[0].error = Some("gone".into())
    }),
    ("client-access", Severity::Warning, "https://0.0.0.0:1", |c| {
        host(c).open_client_urls.push("https://0.0.0.0:1".into())
    }),
    ("peer-access", Severity::Warning, "https://[::]:1", |c| {
        host(c).open_peer_urls.push("https://[::]:1".into())
    }),
    (
        "slow-calls",
        Severity::Warning,
        "Put requests to m1 take 199",
        |c| {
            c.members[0].metrics =
                window("etcd_server_request_duration_seconds_bucket{type=\"Put\",le=\"0.2\"} 500")
        },
    ),
    ("disk-sync", Severity::Note, "in a test", |c| {
        preflight(c).sync_seconds = Some(0.02)
    }),
    ("start-settings", Severity::Error, "wrong", |c| {
        preflight(c).contradictions.push("wrong".into())
    }),
    ("ports", Severity::Error, "on a: b", |c| {
        preflight(c).unusable_urls.push(pair("a", "b"))
    }),
    ("names", Severity::Error, "does not resolve: b", |c| {
        preflight(c).unresolved_urls.push(pair("a", "b"))
    }),
    ("data-dir", Severity::Error, "use a: b", |c| {
        preflight(c).unusable_directories.push(pair("a", "b"))
    }),
    ("peers", Severity::Note, "respond: b", |c| {
        preflight(c).unreachable_peers.push(pair("a", "b"))
    }),
    ("files", Severity::Error, "damaged", |c| {
        c.files.as_mut().unwrap().problems.push("damaged".into())
    }),
];

#[test]
fn a_healthy_cluster_has_no_findings_and_no_check_lacks_facts() {
    for scope in SCOPES {
        let report = crate::examine(&healthy(), scope);
        assert_eq!(report.findings, []);
        assert_eq!(
            (report.skipped.as_slice(), report.passed),
            (&[][..], scope.checks(false).count())
        );
    }
}

/// The programs that findings may ask the operator to run.
const PROGRAMS: &str = "cat chmod df dmesg etcdctl findmnt iostat ip journalctl kubeadm kubectl mainstay namei \
    openssl ping rm sed ss systemctl timedatectl";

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
        let found = SCOPES
            .map(|scope| crate::examine(&cluster, scope).findings)
            .concat();
        let is_meant = |finding: &&crate::Finding| finding.check == *name && finding.text.contains(words);
        let finding = found
            .iter()
            .find(is_meant)
            .unwrap_or_else(|| panic!("{name}: {found:#?}"));
        assert_eq!(finding.severity, *severity, "{name}");
        assert!(!finding.summary.starts_with(' '), "{name} names nobody");
        assert!(
            ["unchecked", "endpoints", "unprotected"].contains(name)
                || finding.steps.iter().any(|step| !step.command.is_empty()),
            "{name} has no command"
        );
        // The alerts and doctor's exit code go by severities, so they must not be milder than the verdict.
        let least = match finding.impact {
            Impact::None => Severity::Note,
            Impact::Risk | Impact::Reduced => Severity::Warning,
            Impact::Outage => Severity::Error,
        };
        assert!(finding.severity >= least, "{name}");
        // Check that each command starts with a known program. A step's command and its explanation are both strings,
        // so the compiler wouldn't notice if they were swapped.
        for step in found.iter().flat_map(|finding| &finding.steps) {
            let program = step
                .command
                .split(' ')
                .find(|word| !word.contains('='))
                .unwrap_or_default();
            assert!(
                program.is_empty() || PROGRAMS.split(' ').any(|known| known == program),
                "{name}: `{}` does not look like a command",
                step.command
            );
        }
    }
}

#[test]
fn a_member_that_was_left_out_is_told_where_its_cluster_is() {
    let mut cluster = healthy();
    // `rejoin` would refuse the URL of a member without a leader.
    cluster.members[0].status.as_mut().unwrap().leader = 0;
    cluster.members[1].reached_at = vec!["http://m2:2379".into()];
    cluster.strangers.push(Stranger {
        url: "http://m4:2379".into(),
        found: Found::LeftOut("m4".into()),
    });
    let findings = crate::examine(&cluster, SCOPES[0]).findings;
    let finding = findings.iter().find(|it| it.text.starts_with("m4")).unwrap();
    let commands = Vec::from_iter(finding.steps.iter().map(|step| &*step.command));
    assert_eq!(commands, ["mainstay rejoin", "mainstay rejoin http://m2:2379"]);
}

#[test]
fn the_verdict_follows_from_the_findings() {
    use Health::*;
    fn gauge(cluster: &mut Cluster, members: &[usize], name: &str) {
        members
            .iter()
            .for_each(|at| cluster.members[*at].metrics = window(&format!("{name} 1")));
    }
    fn only_for_peers(cluster: &mut Cluster, at: usize) {
        (cluster.members[at].status, cluster.members[at].is_connected) = (None, true);
    }
    /// Gives the leader a connection to the member with this ID.
    fn connect(cluster: &mut Cluster, id: u64) {
        gauge(
            cluster,
            &[0],
            &format!("etcd_network_active_peers{{Remote=\"{id}\"}}"),
        );
    }
    fn reads(cluster: &mut Cluster, results: [bool; 3]) {
        (cluster.members.iter_mut().zip(results)).for_each(|(member, result)| member.can_read = Some(result));
    }
    #[rustfmt::skip]
    let states: &[(Health, &str, Change)] = &[
        (Healthy, "", |_| {}),
        (Healthy, "", |c| set(c, "unsafe-no-fsync", "true")),
        (Healthy, "", |c| status(c, 0).db_size_quota = 625 << 20),
        (Healthy, "", |c| { only_for_peers(c, 1); connect(c, 2) }),
        (Healthy, "", |c| { c.members[2].is_learner = true; reads(c, [true, true, false]); connect(c, 3) }),
        (Healthy, "", |c| c.members[0].metrics = window("grpc_server_handled_total{grpc_code=\"Unavailable\"} 900")),
        (Degraded, "m2 has lost contact", |c| { only_for_peers(c, 1); connect(c, 3) }),
        (Degraded, "m3 has lost contact", |c| { c.members[2].is_learner = true; connect(c, 2) }),
        (Degraded, "m2 is running, but", |c| { only_for_peers(c, 1); connect(c, 2); c.members[1].silence = Silence::Listening }),
        (Degraded, "disk of m2 doesn't respond", |c| { gauge(c, &[1], "mainstay_wal_stalled 1\nmainstay_build_info"); c.members[1].host = None }),
        (Healthy, "", |c| { status(c, 0).db_size_quota = 550 << 20; c.ignored.push("quota".into()) }),
        (Degraded, "nearly full", |c| status(c, 0).db_size_quota = 550 << 20),
        (Degraded, "certificate reports an error for m1", |c| c.members[0].certificate = Some(Certificate { days: -1 })),
        (Degraded, "m3 doesn't respond", |c| { stop(c, 2, Silence::Closed); c.ignored.push("member-down".into()) }),
        (Degraded, "m3 is waiting", |c| stop(c, 2, Silence::Waiting)),
        (Degraded, "m2 didn't finish a read", |c| reads(c, [true, false, true])),
        (Degraded, "m1 didn't finish a read", |c| reads(c, [false; 3])),
        (Degraded, "m2 is running, but", |c| {
            (c.members[1].status, c.members[1].is_connected, c.members[1].is_endpoint) = (None, true, true)
        }),
        (Degraded, "m4 is listed", |c| list(c, 4)),
        (Degraded, "Only 3 of the 5", |c| c.members[0].metrics = window("mainstay_auto_cluster_listed_members 5")),
        (Degraded, "disk of m2 is full", |c| gauge(c, &[1], "mainstay_disk_full")),
        (Degraded, "disk of m1 doesn't respond", |c| host(c).wal_is_stalled = true),
        (Degraded, "separate cluster", |c| add_stranger(c, false)),
        (Unavailable, "separate cluster", |c| add_stranger(c, true)),
        (Unavailable, "disk of m1 is full", |c| gauge(c, &[0, 1], "mainstay_disk_full")),
        (Unavailable, "disk of m1 is full", |c| { gauge(c, &[0], "mainstay_disk_full"); c.members.truncate(1) }),
        (Unavailable, "m1, m2 and m3 refuse", |c| { gauge(c, &[0, 1, 2], "mainstay_fenced"); reads(c, [false; 3]) }),
        (Unavailable, "Only 1 of 3", |c| (1..3).for_each(|at| stop(c, at, Silence::Closed))),
        (Unavailable, "There is no leader", |c| (0..3).for_each(|at| status(c, at).leader = 0)),
        (Unavailable, "NOSPACE", |c| c.alarms = Some(vec![(MemberId(2), AlarmType::Nospace)])),
    ];
    for (at, (health, words, change)) in states.iter().enumerate() {
        let mut cluster = healthy();
        change(&mut cluster);
        let verdict = examine(&cluster).verdict;
        let first = verdict.problems.first().map_or("", String::as_str);
        let is_right =
            verdict.health == *health && first.contains(words) && first.is_empty() == words.is_empty();
        assert!(is_right, "state {at}: {verdict:?}");
    }
}

#[test]
fn an_address_is_freed_for_the_member_that_has_moved_there() {
    for (check, has_started) in [("member-down", true), ("member-unstarted", false)] {
        let mut cluster = healthy();
        stop(&mut cluster, 2, Silence::Closed);
        if !has_started {
            cluster.members[2].name.clear();
        }
        let urls = cluster.members[2].peer_urls.clone();
        host(&mut cluster).advertised_peer_urls = urls;
        let report = examine(&cluster);
        let finding = report.findings.iter().find(|finding| finding.check == check);
        let steps = format!("{:?}", finding.unwrap().steps);
        let (_, after) = steps.split_once("member remove 3").unwrap();
        assert!(after.contains("member update 1"), "{steps}");

        stop(&mut cluster, 1, Silence::Closed);
        cluster.members[0].status.as_mut().unwrap().leader = 0;
        let findings = format!("{:?}", examine(&cluster).findings);
        for unwanted in ["member update", "member remove", "Start it with an empty"] {
            assert!(!findings.contains(unwanted), "{findings}");
        }
    }
}

#[test]
fn an_unstarted_member_that_the_quorum_needs_can_only_be_started() {
    let mut cluster = healthy();
    (1..3).for_each(|at| stop(&mut cluster, at, Silence::Closed));
    cluster.members[2].name.clear();
    cluster.members[0].status.as_mut().unwrap().leader = 0;
    let findings = format!("{:?}", examine(&cluster).findings);
    assert!(findings.contains("Start it with an empty"), "{findings}");
    assert!(!findings.contains("member remove"), "{findings}");
}

#[test]
fn only_stopped_members_are_to_be_started() {
    use Silence::*;
    for (silences, wanted, unwanted) in [
        (
            [Closed, Closed],
            "start the stopped members: m2 and m3",
            "Waiting",
        ),
        ([Waiting, Closed], "start the stopped members: m3.", "Waiting"),
        ([TimedOut, Listening], "the network of m2 and m3", "start"),
        ([Waiting, Waiting], "on the machine of m1", "by itself"),
        ([Waiting, Replaced], "on the machine of m1", "by itself"),
    ] {
        let mut cluster = healthy();
        (1..)
            .zip(silences)
            .for_each(|(at, silence)| stop(&mut cluster, at, silence));
        let steps = examine(&cluster).findings.remove(0).steps;
        let advice = String::from_iter(steps.into_iter().map(|step| step.text));
        assert!(
            advice.contains(wanted) && !advice.contains(unwanted),
            "{silences:?}: {advice}"
        );
    }
}

#[test]
fn a_restart_is_not_blamed_on_the_network() {
    for (breaks, is_reported) in [(0, true), (1, false), (5, true)] {
        let mut cluster = healthy();
        cluster.members[0].metrics = window(&format!(
            "etcd_network_peer_sent_failures_total{{To=\"3\"}} 12\n\
             etcd_network_disconnected_peers_total{{Remote=\"3\"}} {breaks}"
        ));
        assert_eq!(
            examine(&cluster).findings.len(),
            usize::from(is_reported),
            "{breaks}"
        );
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
        host: None,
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
fn the_leader_that_only_a_learner_names_does_not_count() {
    let mut cluster = healthy();
    cluster.members[0].status = None;
    status(&mut cluster, 1).leader = 0;
    cluster.members[2].is_learner = true;
    let findings = examine(&cluster).findings;
    assert!(
        findings
            .iter()
            .any(|finding| finding.text.starts_with("There is no leader"))
    );
}

#[test]
fn no_check_advises_a_membership_change_without_a_leader() {
    let changes = ["add", "remove", "replace", "promote", "update"].map(|verb| format!("member {verb} "));
    let mut advising = BTreeSet::new();
    for (.., change) in PROBLEMS {
        let mut cluster = healthy();
        change(&mut cluster);
        for member in &mut cluster.members {
            member.can_read = None;
            member.status.iter_mut().for_each(|status| status.leader = 0);
        }
        assert!(!cluster.has_quorum());
        for finding in SCOPES
            .iter()
            .flat_map(|scope| crate::examine(&cluster, *scope).findings)
        {
            let mut commands = finding.steps.iter().map(|step| &step.command);
            if commands.any(|it| changes.iter().any(|change| it.contains(change)) && !it.ends_with("--help"))
            {
                advising.insert(finding.check);
            }
        }
    }
    assert!(advising.is_empty(), "{advising:?}");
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

#[test]
fn states_that_only_resemble_a_problem_have_no_findings() {
    let states: [Change; 7] = [
        // The leader can appear to lag if its status was read before the others.
        |c| status(c, 0).raft_applied_index -= 50,
        // A deposed leader can lag too. It can't serve a linearizable read, so `leader_commit` is unknown.
        |c| (status(c, 0).raft_applied_index, c.leader_commit) = (999_950, None),
        |c| c.members[1].clock = clock(-0.1, 9.0),
        |c| {
            (c.members[1].status, c.members[1].is_connected) = (None, true);
            c.members[0].metrics = window("etcd_network_active_peers{Remote=\"2\"} 1");
        },
        |c| host(c).file_systems[0].free_bytes = Share::default(),
        |c| host(c).throttled_periods = Some(Share { part: 9, total: 10 }),
        |c| {
            host(c).boot_id = "2".into();
            c.members[0].peer_urls = vec!["http://localhost:2380".into()];
        },
    ];
    for change in states {
        let mut cluster = healthy();
        change(&mut cluster);
        assert_eq!(examine(&cluster).findings, []);
    }
}

#[test]
fn a_member_cannot_ignore_the_findings_about_another_one() {
    let mut cluster = healthy();
    cluster.members.truncate(2);
    for member in &mut cluster.members {
        member.host.as_mut().unwrap().memory_bytes = per_mille(990);
    }
    host(&mut cluster).ignored = vec!["memory-limit".into(), "member-even".into()];
    let report = examine(&cluster);
    assert_eq!((report.findings.len(), report.ignored.len()), (1, 2));
    assert_eq!(report.findings[0].member, "m2");
    cluster.ignored = vec!["memory-limit".into()];
    assert_eq!(examine(&cluster).findings, []);
}

#[test]
fn a_path_is_one_word_of_a_command() {
    let mut cluster = healthy();
    host(&mut cluster).exposed_paths.push("/a b'; reboot".into());
    assert_eq!(
        examine(&cluster).findings[0].steps[0].command,
        r"chmod o-rwx '/a b'\''; reboot'"
    );
}

#[test]
fn only_the_metrics_of_a_leader_have_its_commit_index() {
    for (is_leader, expected) in [(0, None), (1, Some(LogIndex(1_234_567)))] {
        let page =
            format!("etcd_server_is_leader {is_leader}\netcd_server_proposals_committed_total 1.234567e+06");
        assert_eq!(Metrics::parse(&page).leader_commit(), expected);
    }
    assert_eq!(Metrics::parse("etcd_server_is_leader 1").leader_commit(), None);
}

fn migration(cluster: &mut Cluster) -> &mut Migration {
    cluster.migration.as_mut().unwrap()
}

fn local(cluster: &mut Cluster) -> &mut LocalSettings {
    migration(cluster).local.get_mut(&MemberId(1)).unwrap()
}

fn with_release(cluster: &mut Cluster, release: &str) {
    (0..cluster.members.len()).for_each(|at| status(cluster, at).version = release.into());
    migration(cluster).cluster_version = Some(format!("{}.0", &release[..3]));
}

#[test]
fn an_old_patch_release_is_only_reported_where_its_difference_can_matter() {
    let kubernetes: Change = |c| migration(c).is_kubernetes_only = true;
    let other: Change = |_| {};
    let login: Change = |c| (migration(c).is_kubernetes_only, c.needs_login) = (true, Some(true));
    let learner: Change = |c| {
        migration(c).is_kubernetes_only = true;
        c.members.push(Member {
            is_learner: true,
            ..member(4)
        });
    };
    let single: Change = |c| {
        c.members.truncate(1);
        c.needs_login = Some(true);
    };
    let migrated: Change = |c| {
        c.needs_login = Some(true);
        c.members
            .iter_mut()
            .for_each(|it| it.metrics = window("mainstay_build_info 1"));
    };
    for (change, releases, expected) in [
        (
            kubernetes,
            "3.5.12 3.5.15 3.5.16 3.5.21 3.5.24 3.6.0 3.6.4 3.6.5 3.6.8 3.7.0",
            "",
        ),
        (kubernetes, "3.4.40 3.5.11", "etcd-release"),
        (other, "3.5.32 3.6.13 3.7.0", "release-nospace"),
        (other, "3.5.33 3.6.14 3.7.1", ""),
        (login, "3.5.27", "release-auth anonymous-calls release-nospace"),
        (login, "3.5.28 3.5.29", "release-auth release-nospace"),
        (login, "3.5.30 3.5.35", "release-nospace"),
        (login, "3.6.8", "release-auth anonymous-calls"),
        (login, "3.6.9 3.6.10", "release-auth"),
        (login, "3.5.36 3.6.11 3.7.0", ""),
        (learner, "3.5.30 3.6.11", "release-learner"),
        (learner, "3.5.31 3.6.12", ""),
        (single, "3.6.9", "downtime"),
        (migrated, "3.6.5", ""),
    ] {
        for release in releases.split(' ') {
            let mut cluster = healthy();
            change(&mut cluster);
            with_release(&mut cluster, release);
            let findings = assess(&cluster).report.findings;
            let checks: Vec<&str> = findings.iter().map(|finding| finding.check).collect();
            assert_eq!(checks.join(" "), expected, "{release}");
        }
    }
}

#[test]
fn a_migration_is_only_ready_if_the_facts_that_matter_are_known() {
    let cases: [(Change, Readiness); 8] = [
        (|_| {}, Readiness::Ready),
        (
            |c| c.members.iter_mut().for_each(|it| it.host = None),
            Readiness::Ready,
        ),
        (|c| c.alarms = None, Readiness::Incomplete),
        (|c| migration(c).cluster_version = None, Readiness::Incomplete),
        (|c| status(c, 1).version = "?".into(), Readiness::Incomplete),
        (
            |c| c.members[1].obstacle = Some("x".into()),
            Readiness::Incomplete,
        ),
        (
            |c| {
                with_release(c, "3.6.5");
                c.needs_login = None;
            },
            Readiness::Incomplete,
        ),
        // `doctor` only warns about this, because five members can lose another one.
        (
            |c| {
                c.members.extend([member(4), member(5)]);
                c.members[4].status = None;
            },
            Readiness::NotReady,
        ),
    ];
    for (at, (change, verdict)) in cases.into_iter().enumerate() {
        let mut cluster = healthy();
        change(&mut cluster);
        assert_eq!(assess(&cluster).verdict, verdict, "case {at}");
    }
}
