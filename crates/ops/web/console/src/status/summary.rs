//! Runs `doctor`'s checks on a survey of all members, for the pages to show. The result is cached and shared by all
//! users, so it includes a separate, restricted version for users without the root role.

use std::collections::BTreeMap;

use api::etcdserverpb::AlarmType;
use doctor::{Cluster, Finding, Health, Scope, Severity};
use member::Availability;
use mutex::lock;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use survey::inside::Examined;
use types::{LogIndex, MemberId};

use super::verdict;
use crate::peers::PeerReport;
use crate::source::{Member, PeerState};
use crate::state::State;
use crate::wire::{Id, Key, escape};

/// The name under which other members request a member's status.
pub const REPORT: &str = "status";

type Report = survey::inside::Report<Extra>;

/// The part of a member's report that is only displayed.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Extra {
    mainstay_version: String,
    console_url: Option<String>,
    /// The mean time of a write in each stage.
    stages: Vec<Stage>,
    /// The requests per second of the member's clients.
    rates: Option<usage_stats::Counts<f64>>,
}

#[derive(Serialize, Deserialize)]
struct Stage {
    name: String,
    ms: f64,
}

/// A member with its last known report.
struct Row {
    facts: doctor::Member,
    report: PeerReport<Report>,
    /// How many committed entries the member has not applied yet.
    behind: Option<u64>,
}

pub(crate) fn report(_: &State, member: &dyn Member) -> Value {
    json!(own_report(member))
}

fn own_report(member: &dyn Member) -> Report {
    let config = member.config();
    let shared = member.shared();
    let view = member.view();
    let [writes, _] = member.usage().latency(usage_stats::Window::Minute);
    // If the member has separate URLs for HTTP, its advertised URLs serve only gRPC, so they don't lead to the console.
    let url = config
        .advertise_client_urls
        .first()
        .filter(|_| config.listen_client_http_urls.is_empty());
    let stages = writes.iter().map(|(stage, took)| Stage {
        name: stage.label().to_owned(),
        ms: took.as_secs_f64() * 1e3,
    });
    Report {
        version: shared.line.release().to_string(),
        leader: shared.raft_status.leader(),
        applied: shared.applied(),
        revision: view.revision,
        used_bytes: view.db.size_in_use(),
        file_bytes: view.db.size(),
        quota_bytes: match config.quota_backend_bytes {
            0 => Some(::state_machine::QUOTA_DEFAULT_BYTES),
            given => u64::try_from(given).ok(),
        },
        examined: member.examined(),
        extra: Extra {
            mainstay_version: env!("CARGO_PKG_VERSION").to_owned(),
            console_url: url.map(|url| format!("{url}/console/")),
            stages: stages.collect(),
            rates: Some(member.usage().rates()),
        },
    }
}

pub(super) fn summarize(state: &State, member: &dyn Member) -> Value {
    let shared = member.shared();
    let (cluster, rows) = collect(state, member);
    let leader = shared.raft_status.leader();
    let availability = shared.availability();
    let is_cut_off = cluster.may_lack_members;
    let mut checked = doctor::examine(&cluster, Scope::Cluster);
    let is_available = availability == Availability::Available && !shared.is_fenced();
    let verdict = verdict::describe(&cluster, &checked, is_available);
    let is_outage = checked.verdict.health == Health::Unavailable;
    if is_outage {
        // The forecast extrapolates from writes that are no longer happening.
        checked
            .findings
            .retain(|finding| finding.check != "quota-forecast");
    }
    let own = rows.iter().find(|row| row.facts.id == shared.member_id);
    let report = own.and_then(Row::current);
    let others = rows.iter().filter(|row| row.facts.id != shared.member_id);
    let consoles = others.filter_map(|row| Some(json!({"name": row.facts.name, "url": row.console_url()?})));
    let members = rows
        .iter()
        .map(|row| row.describe(own, leader, is_cut_off, state));
    let full_in = cluster
        .members
        .iter()
        .filter_map(doctor::seconds_until_full)
        .reduce(f64::min)
        .filter(|_| !is_outage);
    let restricted = restricted_findings(&cluster, &checked.findings);
    let for_users = json!({
        "finding": restricted.first().filter(|finding| finding.severity > Severity::Note).map(describe),
        "findings": restricted.iter().map(describe).collect::<Value>(),
        "settings": [],
        "journal": null,
    });
    json!({
        "for_users": for_users,
        "checked_ms": member.now_ms(),
        "verdict": verdict,
        "figures": figures(&rows),
        "backups": rows.iter().map(Row::backups).collect::<Value>(),
        "journal": own.and_then(Row::examined).and_then(|examined| examined.host.journal.as_ref()),
        "role": own.map(|own| own.role(leader)),
        "term": shared.raft_status.term(),
        "finding": checked.findings.first().filter(|finding| finding.severity > Severity::Note).map(describe),
        "findings": checked.findings.iter().map(describe).collect::<Value>(),
        "growth": growth(member, &checked.findings),
        "passed": checked.passed,
        "members": members.collect::<Value>(),
        "consoles": consoles.collect::<Value>(),
        "space": {
            "used_bytes": report.map(|report| report.used_bytes),
            "file_bytes": report.map(|report| report.file_bytes),
            "quota_bytes": report.and_then(|report| report.quota_bytes),
            "full_in_ms": full_in.map(|seconds| (seconds * 1e3) as u64),
        },
        "latency_verdict": latency_verdict(&rows, &checked.findings),
        "last_backup_ms": member.snapshots().last_backup_ms,
        "settings": settings(&rows),
    })
}

/// The findings for users without the root role, who must not see facts about machines. To find out which findings
/// depend on such facts, we run the checks again without them, and withhold the details of every finding that is missing
/// from this second run.
fn restricted_findings(cluster: &Cluster, findings: &[Finding]) -> Vec<Finding> {
    let mut hostless = cluster.clone();
    hostless.members.iter_mut().for_each(|member| member.host = None);
    let public = doctor::examine(&hostless, Scope::Cluster).findings;
    let restrict = |finding: &Finding| {
        let same = public
            .iter()
            .find(|other| (other.check, &other.text) == (finding.check, &finding.text));
        same.cloned().unwrap_or_else(|| finding.withheld())
    };
    findings.iter().map(restrict).collect()
}

/// Adds the reports of all members to what this one knows. The members and their rows are sorted by name.
fn collect(state: &State, member: &dyn Member) -> (Cluster, Vec<Row>) {
    let shared = member.shared();
    // To measure a member's lag, we compare it with a commit index that was read before the member made its report.
    // With a later index, the time that our request takes would look like lag.
    let committed_before = shared.raft_status.committed();
    let mut reports: Vec<PeerReport<Report>> = state.peers.ask(member, REPORT);
    let newest = reports
        .iter()
        .filter_map(|report| Some(report.value.as_ref()?.applied))
        .fold(committed_before, LogIndex::max);
    reports.push(PeerReport {
        id: shared.member_id,
        name: member.config().name.clone(),
        value: Some(own_report(member)),
        at_ms: Some(member.now_ms()),
        state: PeerState::Reported,
    });
    reports.sort_by(|one, other| one.name.cmp(&other.name));
    let mut cluster = member.cluster();
    let mut rows = Vec::new();
    for report in reports {
        let Some(listed) = cluster.members.iter().find(|listed| listed.id == report.id) else {
            continue;
        };
        let mut facts = listed.clone();
        let behind = match (report.state, &report.value) {
            (PeerState::Reported, Some(current)) => {
                // Our own report was made last, so it can be compared with all that the others had applied.
                let committed = if facts.id == shared.member_id {
                    newest
                } else {
                    committed_before
                };
                let behind = committed.since(current.applied);
                current.add_to(&mut facts, newest - behind);
                Some(behind)
            }
            _ => behind_in_journal(shared, facts.id),
        };
        rows.push(Row {
            facts,
            report,
            behind,
        });
    }
    cluster.members = rows.iter().map(|row| row.facts.clone()).collect();
    (cluster, rows)
}

/// How far a member's last heartbeat is behind the most advanced one. Heartbeats are up to a second apart, so this
/// includes up to a second's worth of writes.
fn behind_in_journal(shared: &member::Shared, id: MemberId) -> Option<u64> {
    let status = shared.journal.as_ref()?.status();
    let newest = status.members.iter().map(|row| row.applied).max()?;
    Some(newest.since(status.members.iter().find(|row| row.id == id)?.applied))
}

impl Row {
    /// The report, unless it is from an earlier survey.
    fn current(&self) -> Option<&Report> {
        self.report
            .value
            .as_ref()
            .filter(|_| self.report.state == PeerState::Reported)
    }

    fn examined(&self) -> Option<&Examined> {
        self.report.value.as_ref()?.examined.as_ref()
    }

    fn console_url(&self) -> Option<String> {
        let url = match self.report.state {
            PeerState::NoPeers => format!("{}/console/", self.facts.client_urls.first()?),
            _ => self.report.value.as_ref()?.extra.console_url.clone()?,
        };
        Some(url).filter(|url| url.starts_with("http://") || url.starts_with("https://"))
    }

    fn role(&self, leader: MemberId) -> &'static str {
        match &self.facts {
            member if member.id == leader => "leader",
            member if member.id.is_replica() => "replica",
            member if member.is_learner => "learner",
            _ => "follower",
        }
    }

    /// This member's part in the backups, according to its metrics.
    fn backups(&self) -> Value {
        let metrics = self.facts.metrics.as_ref();
        let metric = |name| metrics?.now(name);
        let state = match metrics {
            None => "unknown",
            Some(_) if metric("mainstay_backup_interval_seconds").is_none() => "off",
            Some(_) if metric("mainstay_backup_failing").is_some() => "failing",
            Some(_) => "ok",
        };
        json!({
            "name": self.report.name,
            "state": state,
            "failures": metric("mainstay_backup_failures_total"),
            "lag_seconds": metric("mainstay_backup_log_lag_seconds"),
            "uploaded_bytes": metric("mainstay_backup_log_uploaded_bytes_total"),
        })
    }

    fn quantile_ms(&self, histogram: &str, label: &str, share: f64) -> Option<f64> {
        Some(self.examined()?.metrics.quantile(histogram, label, share)? * 1e3)
    }

    fn describe(&self, own: Option<&Row>, leader: MemberId, is_cut_off: bool, state: &State) -> Value {
        let facts = &self.facts;
        let id = facts.id;
        let report = self.report.value.as_ref();
        let metric = |name| self.examined()?.metrics.now(name);
        let round_trip = |own: &Row| {
            own.quantile_ms(
                "etcd_network_peer_round_trip_time_seconds",
                &format!("To=\"{id:x}\""),
                0.5,
            )
        };
        let certificates = self
            .examined()
            .into_iter()
            .flat_map(|examined| &examined.host.certificates);
        let presence = match facts.is_up() {
            true => "up",
            false if is_cut_off => "unknown",
            false if facts.name.is_empty() => "unstarted",
            false => "down",
        };
        json!({
            "id": Id(id.0),
            "name": facts.label(),
            "is_self": own.is_some_and(|own| own.facts.id == id),
            "role": matches!(presence, "up" | "unstarted").then(|| self.role(leader)),
            "state": presence,
            "down_since_ms": lock(&state.down_since_ms).get(&id).filter(|_| !facts.is_up()),
            "report": self.report.state,
            "reported_ms": self.report.at_ms,
            "version": report.map(|report| &report.version),
            "mainstay_version": report.map(|report| &report.extra.mainstay_version),
            "peer_urls": facts.peer_urls,
            "client_urls": facts.client_urls,
            "console_url": self.console_url(),
            "started_ms": metric("process_start_time_seconds").map(|seconds| (seconds * 1e3) as u64),
            "behind": self.behind,
            "round_trip_ms": own.filter(|_| facts.is_up()).and_then(round_trip),
            "wal_sync_p99_ms": self.quantile_ms("etcd_disk_wal_fsync_duration_seconds", "", 0.99),
            "journal_round_p99_ms": self.quantile_ms("mainstay_journal_round_duration_seconds", "", 0.99),
            "commit_p99_ms": self.quantile_ms("etcd_disk_backend_commit_duration_seconds", "", 0.99),
            "used_bytes": report.map(|report| report.used_bytes),
            "file_bytes": report.map(|report| report.file_bytes),
            "quota_bytes": report.and_then(|report| report.quota_bytes),
            "memory_bytes": metric("process_resident_memory_bytes"),
            "certificate_expires_ms": certificates.filter_map(|file| file.expiry?.checked_mul(1000)).min(),
            "stages": report.map_or(&[][..], |report| &report.extra.stages),
        })
    }
}

/// The current load of the whole cluster. `without` names the members whose requests are missing from it.
fn figures(rows: &[Row]) -> Value {
    let rates = |row: &Row| row.current()?.extra.rates;
    let without = rows
        .iter()
        .filter(|row| rates(row).is_none() && !row.report.name.is_empty());
    let watchers = rows.iter().filter_map(|row| {
        let metrics = row.facts.metrics.as_ref()?;
        metrics.now("etcd_debugging_mvcc_watcher_total")
    });
    json!({
        "writes": rows.iter().filter_map(rates).map(|rates| rates.writes).sum::<f64>(),
        "reads": rows.iter().filter_map(rates).map(|rates| rates.reads).sum::<f64>(),
        "errors": rows.iter().filter_map(rates).map(|rates| rates.errors).sum::<f64>(),
        "watchers": watchers.reduce(|sum, count| sum + count),
        "used_bytes": rows.iter().filter_map(|row| Some(row.current()?.used_bytes)).max(),
        "without": without.map(|row| &row.report.name).collect::<Vec<_>>(),
    })
}

/// Converts a finding to JSON, and adds the name of the console page that has more details.
fn describe(finding: &Finding) -> Value {
    let mut described = json!(finding);
    described["growth"] = Value::Null;
    described["page"] = json!(page(finding));
    described
}

fn page(finding: &Finding) -> &'static str {
    match finding.check {
        "alarm" if finding.alarm != Some(AlarmType::Corrupt) => "space",
        "quota" | "quota-forecast" | "compaction" | "fragmented" => "space",
        "slow-calls" | "watchers" | "one-sided" => "traffic",
        check if check.starts_with("backup") || check.starts_with("log-") => "backups",
        _ => "cluster",
    }
}

/// If there is a finding about space, returns the prefix that grew most and advice on stopping it. Only root may see
/// this.
fn growth(member: &dyn Member, findings: &[Finding]) -> Option<Value> {
    if !findings.iter().any(|finding| page(finding) == "space") {
        return None;
    }
    let growth = member
        .usage()
        .grew_most()
        .filter(|growth| !growth.prefix.is_empty())?;
    let writer = member
        .authors()
        .origin(growth.last_revision)
        .author()
        .map(|client| format!(" The last write came from {}.", escape(client.as_bytes())));
    // Deleting Kubernetes objects behind the API server's back would skip their finalizers.
    let tool = if usage_stats::prefix::kubernetes(&growth.prefix).is_some() {
        " with kubectl"
    } else {
        ""
    };
    let prefix = escape(&growth.prefix);
    let writer = writer.unwrap_or_default();
    let text =
        format!("Stop the clients that write to {prefix}, and delete unneeded data there{tool}.{writer}");
    Some(json!({
        "evidence": {"prefix": Key(growth.prefix.into()), "bytes": growth.bytes, "since_ms": growth.since},
        "step": {"command": "", "text": text},
    }))
}

/// Explains where write latency comes from. The explanation is the worst finding about a disk or the network. If there
/// is no such finding, it names the longest stage of a write on the slowest member.
fn latency_verdict(rows: &[Row], findings: &[Finding]) -> Option<String> {
    let is_cause = |finding: &&Finding| {
        finding.severity > Severity::Note && matches!(finding.check, "disk-sync" | "round-trip")
    };
    if let Some(finding) = findings.iter().find(is_cause) {
        let part = if finding.check == "disk-sync" {
            "disk"
        } else {
            "network"
        };
        return Some(format!(
            "The {part} of {} is slow. {}",
            finding.member, finding.text
        ));
    }
    let timed = rows.iter().filter_map(|row| {
        let stages = &row.current()?.extra.stages;
        let longest = stages.iter().max_by(|one, other| one.ms.total_cmp(&other.ms))?;
        let total_ms: f64 = stages.iter().map(|stage| stage.ms).sum();
        Some((total_ms, &row.report.name, longest))
    });
    let (ms, name, stage) = timed.max_by(|one, other| one.0.total_cmp(&other.0))?;
    let percent = stage.ms / ms * 100.0;
    (ms > 0.0).then(|| {
        format!(
            "A write through {name} takes {ms:.1} ms on average, and spends {percent:.0} % of that \
        time in the stage \"{}\".",
            stage.name
        )
    })
}

fn settings(rows: &[Row]) -> Value {
    let mut by_name: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for (row, report) in rows
        .iter()
        .filter_map(|row| Some((row, row.report.value.as_ref()?)))
    {
        let flags = report
            .examined
            .iter()
            .flat_map(|examined| &examined.host.settings);
        let mut own: BTreeMap<&str, &String> = flags.map(|(name, value)| (name.as_str(), value)).collect();
        // Show the effective quota, because the flag may be 0, which means the default.
        let quota = report
            .quota_bytes
            .map_or("none".to_owned(), |bytes| bytes.to_string());
        own.extend([
            ("quota-backend-bytes", &quota),
            ("emulated-version", &report.version),
            ("version", &report.extra.mainstay_version),
        ]);
        for (name, value) in own {
            by_name
                .entry(name)
                .or_default()
                .push(json!({"member": row.report.name, "value": value}));
        }
    }
    let settings = by_name.into_iter().map(|(name, values)| {
        let differs = values.windows(2).any(|pair| pair[0]["value"] != pair[1]["value"]);
        json!({"name": name, "differs": differs, "values": values})
    });
    settings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_keeps_the_fields_that_version_1_2_sends() {
        let sent = json!({
            "version": "3.7.0", "mainstay_version": "1.2.0", "console_url": "http://m1:2379/console/",
            "leader": u64::MAX, "applied": 7, "revision": 3,
            "used_bytes": 10, "file_bytes": 20, "quota_bytes": null,
            "stages": [{"name": "WAL", "ms": 1.5}], "examined": null,
            "rates": usage_stats::Counts::<f64>::default(),
        });
        let report: Report = serde_json::from_str(&sent.to_string()).unwrap();
        assert_eq!(json!(report), sent);
        assert!(serde_json::from_str::<Report>("{}").is_ok());
    }
}
