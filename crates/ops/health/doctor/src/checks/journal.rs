//! Checks of a cluster whose log is in PostgreSQL: whether the members can use the journal, and how well.
//!
//! Where possible, a check decides by the metrics, which every user may read, and only adds details from [`Journal`].

use gocompat::format_size;
use installation::Kind;

use super::damage::DAMAGED_GAUGE;
use super::{Check, each, milliseconds, quoted};
use crate::facts::{Cluster, Found, Member, Silence};
use crate::finding::{Action, Finding, Impact, Severity};
use crate::host::{Journal, JournalHalt};
use crate::metrics::Metrics;

const STATUS: &str = "mainstay journal status";
const IMPORT: &str = "mainstay journal import --replace --bump-revision 1000000000";
const THEN_START: &str = "The members then exit, and must be started again";
const WITH_SETTINGS: &str = "with the members' --journal flags or ETCD_JOURNAL variables";

fn journal_of(member: &Member) -> Option<&Journal> {
    member.host.as_ref()?.journal.as_ref()
}

fn journals(cluster: &Cluster) -> impl Iterator<Item = &Journal> {
    cluster.members.iter().filter_map(journal_of)
}

/// Keeps the first finding of a check whose subject all members share.
fn once(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.truncate(1);
    findings
}

pub(super) const HALTED: Check = Check {
    name: "journal-halted",
    about: "Reports an error if the journal accepts no more writes, either because PostgreSQL has lost writes that it \
            had confirmed, or because an export has sealed it.",
    run: |cluster| {
        let found = each(cluster.measured(), |(_, metrics)| {
            let halts = journals(cluster).filter_map(|journal| journal.halt.as_ref());
            let halt = halts
                .min_by_key(|halt| matches!(halt, JournalHalt::LostWrites { url, .. } if url.is_empty()));
            (metrics.now("mainstay_journal_halted")? > 0.0).then(|| halted(cluster, halt))
        });
        found.map(once)
    },
};

fn halted(cluster: &Cluster, halt: Option<&JournalHalt>) -> Finding {
    let finding = |why: &str| {
        let text = format!("The journal is halted{why}. Writes and linearizable reads are failing.");
        Finding::new(Severity::Error, "", text)
            .causes(Impact::Outage, "The journal is halted, so reads and writes fail.")
    };
    let lost = ", because PostgreSQL has lost writes that it had confirmed, as happens after an asynchronous \
                failover or a restore";
    let finding = match halt {
        Some(JournalHalt::Sealed) => finding(", because 'mainstay journal snapshot --seal' or an unfinished import has sealed it")
            .advise("If the data has moved to another cluster, point the clients there and stop these members.")
            .run(
                "mainstay journal snapshot sealed.db",
                format!("{WITH_SETTINGS}, if you want to use this journal again as it is"),
            )
            .run("mainstay journal import --replace sealed.db", "afterwards"),
        Some(JournalHalt::LostWrites { name, .. }) if name.is_empty() => give_up(finding(lost).advise(
            "No running member has those writes. If a stopped one does, start it. Keep all data directories, including \
             the files that were set aside, and check whether your backups have more than the journal.",
        )),
        // Only a member with an intact file offers its URL.
        Some(JournalHalt::LostWrites { name, url }) if url.is_empty() && is_damaged(cluster, name) => {
            give_up(finding(lost).advise(format!(
                "{name} has the lost writes, but its data file is damaged, so don't import that file. Keep all data \
                 directories, start any stopped members, and check whether another member or your backups have more \
                 than the journal."
            )))
        }
        Some(JournalHalt::LostWrites { name, url }) => rescue(finding(lost), cluster, name, url),
        None => finding("")
            .advise("Keep the data directories of all members, because they may have the only copy of some writes.")
            .run(STATUS, format!("{WITH_SETTINGS}, to see the reason and the remedy")),
    };
    finding.advise("See docs/runbooks/journal.md.")
}

/// Adds the steps that make a new journal from the data of the member called `name`.
fn rescue(finding: Finding, cluster: &Cluster, name: &str, url: &String) -> Finding {
    let finding = finding.advise(format!(
        "{name} has the lost writes. Don't delete its data directory or its pod, and don't roll out any changes. The \
         journal may have taken other writes since the loss. In that case, the import below refuses to discard them, \
         and explains your choices."
    ));
    // Logging in is a write, and a URL that several members share may lead to the wrong one.
    let sharing = cluster
        .members
        .iter()
        .filter(|member| member.client_urls.contains(url));
    if cluster.needs_login == Some(false) && sharing.count() == 1 {
        let save = format!(
            "ETCDCTL_ENDPOINTS={} etcdctl snapshot save rescue.db",
            quoted(url)
        );
        return finding.run(save, format!("saves the data of {name}")).run(
            format!("{IMPORT} rescue.db"),
            format!("{WITH_SETTINGS}. {THEN_START}"),
        );
    }
    // All pods of a Deployment have the same data directory.
    let is_pod = matches!(
        cluster.hosts().find_map(|(_, host)| host.kind.as_ref()),
        Some(Kind::Pod { .. })
    );
    let mut alike = cluster
        .members
        .iter()
        .filter(|member| member.name == name || is_pod);
    let (dir, hint) = match alike.find_map(journal_of) {
        Some(journal) => (journal.data_dir.as_str(), ""),
        None => ("DATA_DIR", "DATA_DIR is its --data-dir. "),
    };
    let finding = finding.run(
        format!("{IMPORT} {}", quoted(&format!("{dir}/member/snap/db"))),
        format!("on the machine or in the pod of {name}, {WITH_SETTINGS}. {hint}{THEN_START}"),
    );
    if !url.is_empty() {
        return finding;
    }
    give_up(finding.advise(
        "The process that had the lost writes hasn't responded, or its data file is damaged. If that file is lost for \
         good, all that you can do is to give up those writes, and continue with what the journal has:",
    ))
}

/// Whether the member called `name` has reported damage in its data file.
fn is_damaged(cluster: &Cluster, name: &str) -> bool {
    let mut namesakes = cluster.members.iter().filter(|member| member.name == name);
    namesakes.any(|member| member.has_gauge(DAMAGED_GAUGE))
}

/// Adds the steps that make a new journal without the lost writes.
fn give_up(finding: Finding) -> Finding {
    finding
        .run(
            "mainstay journal snapshot journal.db",
            format!("{WITH_SETTINGS}, only if you have to give the writes up"),
        )
        .run(
            format!("{IMPORT} --discard-writes journal.db"),
            format!("afterwards, {WITH_SETTINGS}. {THEN_START}"),
        )
}

pub(super) const CONNECTION: Check = Check {
    name: "journal-connection",
    about: "Reports an error if a member has been unable to read from PostgreSQL or write to it for three seconds, \
            for example because the database is down, is full or has no synchronous standby.",
    run: |cluster| {
        let of_members = each(cluster.measured(), |(member, metrics)| {
            if metrics.now("mainstay_journal_connected")? > 0.0
                || metrics.now("mainstay_journal_halted")? > 0.0
            {
                return None;
            }
            let problem = journal_of(member).and_then(|journal| journal.problem.as_ref());
            let reason = problem.map_or(String::new(), |it| {
                format!(" The reason is: {}.", it.trim_end_matches('.'))
            });
            let requests = match member.status.as_ref().is_some_and(|status| status.leader != 0) {
                true => "writes",
                false => "writes and linearizable reads",
            };
            let text = format!(
                "{} can't use the journal, so {requests} through it are failing.{reason}",
                member.label()
            );
            Some(
                Finding::new(Severity::Error, &member.name, text)
                    .causes(Impact::Reduced, format!("{} can't use the journal.", member.label()))
                    .run(STATUS, format!("{WITH_SETTINGS}, to see the primary and its standbys"))
                    .advise(
                        "Repair PostgreSQL or the way to it. The members resume by themselves, so don't restart \
                         them. See docs/runbooks/journal.md.",
                    ),
            )
        });
        let strangers = cluster
            .strangers
            .iter()
            .filter_map(|stranger| match &stranger.found {
                Found::Silent(Silence::Waiting, reason) => Some(starting(&stranger.url, reason)),
                _ => None,
            });
        Some(of_members?.into_iter().chain(strangers).collect())
    },
};

/// The finding for a process that waits for the journal. `reason` is what it says about that.
fn starting(name: &str, reason: &str) -> Finding {
    Finding::new(
        Severity::Warning,
        "",
        format!("{name} says: {}.", reason.trim_end_matches('.')),
    )
    .causes(Impact::Reduced, format!("{name} is waiting for the journal."))
    .run(
        STATUS,
        format!("{WITH_SETTINGS}, to see the primary and its standbys"),
    )
    .advise("It continues by itself once it can, so don't restart it. See docs/runbooks/journal.md.")
}

pub(super) const BEHIND: Check = Check {
    name: "journal-behind",
    about: "Reports a warning if a member stays more than 5,000 entries behind the journal, because its reads are slow \
            and its watch events are late.",
    run: |cluster| {
        let lag = |metrics: &Metrics| {
            let index = |name| metrics.sum(name).unwrap_or(0.0);
            index("etcd_server_proposals_committed_total") - index("etcd_server_proposals_applied_total")
        };
        each(cluster.measured(), |(member, metrics)| {
            let behind = lag(&metrics.after);
            (behind.min(lag(&metrics.before)) > super::members::BEHIND_MAX as f64).then(|| {
                let text = format!(
                    "{} is {behind} entries behind the journal, so its reads are slow or stale and its watch events \
                     arrive late.",
                    member.label()
                );
                Finding::new(Severity::Warning, &member.name, text)
                    .run(STATUS, format!("{WITH_SETTINGS}, to see whether it is catching up"))
                    .advise(
                        "Every member applies every write, so more members won't help. Give this one more CPU time \
                         or a faster disk.",
                    )
            })
        })
    },
};

pub(super) const SLOW: Check = Check {
    name: "journal-slow",
    about: "Measures the rounds to PostgreSQL, which every write and linearizable read has to wait for. Reports a note \
            above 50 ms (99th percentile) and a warning above 250 ms.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            let took = metrics.p99("mainstay_journal_round_duration_seconds", "")?;
            let severity = Severity::above(took.seconds, [0.05, 0.25, f64::INFINITY])?;
            let text = format!(
                "{} waits {} for PostgreSQL (99th percentile {}), and so does every write and linearizable read.",
                member.label(),
                milliseconds(took.seconds),
                if took.is_recent {
                    "right now"
                } else {
                    "since startup"
                }
            );
            Some(
                Finding::new(severity, &member.name, text)
                    .run(STATUS, format!("{WITH_SETTINGS}, to see the primary and its standbys"))
                    .advise(
                        "Check the WAL disks of the primary and its standbys, the other load on that server, and \
                         the network.",
                    ),
            )
        })
    },
};

pub(super) const SNAPSHOTS: Check = Check {
    name: "journal-snapshots",
    about: "Reports a warning if the log since the journal's last snapshot is three times as long as it should be. \
            Until there is a new snapshot, the tables keep growing and new members start slowly.",
    run: |cluster| {
        let known = cluster
            .running()
            .filter_map(|(member, status)| Some((journal_of(member)?, status)));
        let found = each(known, |(journal, status)| {
            let due = (journal.snapshot_after_bytes as f64).max(status.db_size_in_use as f64);
            // The minimum keeps a low --journal-snapshot-bytes from turning every burst into a finding.
            (journal.log_bytes as f64 > 3.0 * due.max(f64::from(64 << 20))).then(|| {
                let text = format!(
                    "The journal has gained {} since its last snapshot, so its tables keep growing and new members \
                     start slowly.",
                    format_size(journal.log_bytes)
                );
                Finding::new(Severity::Warning, "", text)
                    .run("etcdctl endpoint status --cluster -w table", "shows the leader, which stores the snapshots")
                    .control(Action::Log("snapshot"), "on the leader's machine, to see why they fail")
            })
        });
        found.map(once)
    },
};

pub(super) const DATABASE: Check = Check {
    name: "journal-database",
    about: "Checks PostgreSQL's standbys, its transaction IDs and the size of the journal's tables, and looks for a second \
            primary. Having only one standby, or none with --journal-durability=server, is a note.",
    run: |cluster| {
        let (journal, database) = journals(cluster).find_map(|it| Some((it, it.database.as_ref()?)))?;
        let note = match database.standbys.len() {
            _ if !journal.needs_standby && database.synchronous_standby_names.is_empty() => Some(
                "PostgreSQL confirms writes without a standby, as --journal-durability=server allows. Unless it \
                 replicates its disk, a failover or the loss of that disk loses acknowledged writes.",
            ),
            1 if journal.needs_standby => {
                Some("PostgreSQL has only one standby, so all writes stop whenever that standby is down.")
            }
            _ => None,
        };
        let errors = database.errors.iter().map(|text| (Severity::Error, text));
        let warnings = database.warnings.iter().map(|text| (Severity::Warning, text));
        let warnings = errors.chain(warnings).map(|(severity, warning)| {
            let text = format!(
                "PostgreSQL at {} needs attention: {}.",
                database.host,
                warning.trim_end_matches('.')
            );
            (severity, text)
        });
        let all = warnings.chain(note.map(|text| (Severity::Note, text.to_owned())));
        let findings = all.map(|(severity, text)| {
            Finding::new(severity, "", text)
                .run(
                    STATUS,
                    format!("{WITH_SETTINGS}, to see the primary and its standbys"),
                )
                .advise("See \"Setting up PostgreSQL\" in docs/guides/journal.md.")
        });
        Some(findings.collect())
    },
};

pub(super) const TOKENS: Check = Check {
    name: "journal-tokens",
    about: "Reports a note if the members of a journal use simple tokens, which new members don't know.",
    run: |cluster| {
        let needs_login = cluster.needs_login?;
        let found = each(journals(cluster), |journal| {
            let text = "The cluster uses simple tokens, so clients have to log in again when they move to a new member.";
            (needs_login && journal.has_simple_tokens).then(|| {
                Finding::new(Severity::Note, "", text)
                    .control(Action::Settings, "on each machine")
                    .advise("Switch to JWT with --auth-token. See docs/guides/security.md.")
            })
        });
        found.map(once)
    },
};

pub(super) const SINGLE: Check = Check {
    name: "journal-single",
    about: "Reports a note if a journal has only one member. Its data is safe, but nobody serves it during a restart.",
    run: |cluster| {
        let text = "The cluster has only one member, so it is unavailable while that member restarts.";
        let finding = Finding::new(Severity::Note, "", text)
            .run("etcdctl member list -w table", "shows the members")
            .advise("For high availability, start a second member with the same --journal.");
        (!cluster.may_lack_members).then(|| Vec::from_iter((cluster.members.len() == 1).then_some(finding)))
    },
};

/// The finding of `member-down`. Without a quorum to lose, it is never more than a warning.
pub(super) fn member_down(cluster: &Cluster, member: &Member) -> Finding {
    if cluster.is_waiting(member) {
        return starting(&member.label(), &member.error);
    }
    let (effect, advice) = match cluster.running().any(|(_, status)| status.leader != 0) {
        true => (
            "The other members don't depend on it.",
            "Start it again, or start another member in its place. It leaves the member list after a minute.",
        ),
        false => (
            "It may still be running, because load balancers hide members that can't use the journal.",
            "Keep its data directory or its pod until the journal works again.",
        ),
    };
    let text = format!("{} does not respond: {}. {effect}", member.label(), member.error);
    Finding::new(Severity::Warning, &member.name, text)
        .control(
            Action::Status,
            "on its machine. Its log should say what went wrong",
        )
        .advise(advice)
}
