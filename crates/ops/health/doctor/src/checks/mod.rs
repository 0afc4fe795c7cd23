//! The list of all checks, and which of them run in each [`Scope`].
//!
//! A check is a function from the facts to a list of findings. It returns an empty list if all is well, and `None` if
//! it lacks the facts to decide. To add a check, define it in the file for its subject, list it in [`CHECKS`], and add
//! a case to `PROBLEMS` in the tests.
//!
//! Start the text of a finding with the member's name where that reads well, so that equal findings about several
//! members can be merged. If the finding means that the cluster isn't healthy, say so with `Finding::causes`.

mod audit;
mod availability;
mod backup;
mod certificates;
mod damage;
mod disk;
mod journal;
mod limits;
mod machine;
mod members;
mod migration;
mod network;
mod replicas;
mod safety;
mod settings;
mod space;
mod split;
mod stopped;
mod symptoms;
mod usage;

#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use installation::quote as quoted;

use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Impact, Severity};
use crate::host::Host;

pub use availability::UNAVAILABLE_NAME;
pub use machine::volatile;
pub use members::{DATA_DIFFERS_NAME, UNCHECKED_NAME};
pub use space::seconds_until_full;

/// One check that `doctor` can run.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    /// The name in the output, which stays the same between releases.
    pub name: &'static str,
    /// What the check looks for, and its thresholds. `doctor --explain` prints this text.
    pub about: &'static str,
    /// Runs the check. Returns `None` if the facts that it needs are missing.
    pub(crate) run: fn(&Cluster) -> Option<Vec<Finding>>,
}

impl Check {
    /// Marks a finding as this check's. An error makes the cluster degraded even if the check hasn't said so.
    pub(crate) fn claim(&self, finding: Finding) -> Finding {
        let finding = Finding {
            check: self.name,
            ..finding
        };
        let is_exempt = WITHOUT_IMPACT.iter().any(|check| check.name == self.name);
        if finding.impact > Impact::None || finding.severity < Severity::Error || is_exempt {
            return finding;
        }
        let summary = match finding.member.as_str() {
            "" => format!("The check {} reports an error.", self.name),
            member => format!("The check {} reports an error for {member}.", self.name),
        };
        finding.causes(Impact::Risk, summary)
    }
}

/// All checks. The most important ones are first.
pub const CHECKS: &[Check] = &[
    stopped::FILES,
    stopped::SETTINGS,
    stopped::PORTS,
    stopped::NAMES,
    stopped::DIRECTORY,
    stopped::PEERS,
    journal::HALTED,
    journal::CONNECTION,
    split::SPLIT,
    split::ENDPOINTS,
    availability::NO_LEADER,
    members::DATA_LOST,
    damage::NO_GOOD_COPY,
    backup::STARTED_EMPTY,
    availability::DOWN,
    availability::UNAVAILABLE,
    availability::MISSING,
    members::UNCHECKED,
    members::RUNS_ETCD,
    damage::DAMAGED,
    members::DATA_DIFFERS,
    replicas::UNSUPPORTED,
    space::ALARM,
    disk::FULL,
    disk::STALLED,
    limits::RESERVE,
    symptoms::REQUESTS,
    space::QUOTA,
    space::FORECAST,
    limits::LIMITS,
    audit::LOG,
    symptoms::JOBS,
    machine::FREE,
    machine::MEMORY,
    settings::FORCE_NEW,
    settings::NO_FSYNC,
    certificates::EXPIRY,
    certificates::FILE,
    certificates::NAME,
    certificates::ALGORITHM,
    machine::KIND,
    machine::SAME_HOST,
    machine::CPU,
    disk::SYNC,
    disk::COMMIT,
    journal::DATABASE,
    journal::SLOW,
    journal::BEHIND,
    journal::SNAPSHOTS,
    members::BEHIND,
    members::ELECTIONS,
    members::UNSTARTED,
    members::PEER_URL,
    members::CLIENT_URL,
    members::LEARNER_READY,
    members::VERSIONS,
    settings::DIFFER,
    settings::CHECKS_OFF,
    machine::CLOCK,
    machine::RIGHTS,
    machine::SET_ASIDE,
    damage::UNPROTECTED,
    network::ROUND_TRIP,
    network::UNSTEADY,
    safety::CLIENT_ACCESS,
    safety::PEER_ACCESS,
    safety::BACKUP,
    backup::STOPPED,
    backup::VOLATILE,
    backup::OLD,
    backup::FAILING,
    backup::UNVERIFIED,
    backup::DAMAGED,
    backup::PLAIN,
    backup::GAP,
    backup::LOG_LATE,
    backup::LOG_HELD,
    space::COMPACTION,
    space::FRAGMENTED,
    usage::SLOW_CALLS,
    usage::LEASES,
    usage::WATCHERS,
    usage::ONE_SIDED,
    disk::OPEN_FILES,
    journal::TOKENS,
    journal::SINGLE,
    members::SINGLE,
    members::EVEN,
    members::MANY,
    replicas::PRESENT,
    migration::RELEASE,
    migration::CLUSTER_VERSION,
    migration::V2_API,
    migration::SETTINGS,
    migration::PERMISSIONS,
    migration::NO_SPACE,
    migration::LEARNER,
    migration::ANONYMOUS,
    migration::DOWNTIME,
];

/// The checks that compare members or send requests to them. A member can't run these on its own, so `GET /doctor`
/// leaves them out.
const ONLY_CLUSTER: &[Check] = &[
    split::ENDPOINTS,
    availability::UNAVAILABLE,
    members::UNCHECKED,
    members::RUNS_ETCD,
    members::CLIENT_URL,
    members::DATA_LOST,
    members::DATA_DIFFERS,
    members::BEHIND,
    members::LEARNER_READY,
    members::VERSIONS,
    replicas::PRESENT,
    settings::DIFFER,
    machine::SAME_HOST,
    safety::BACKUP,
    usage::LEASES,
    usage::ONE_SIDED,
];

/// The checks whose errors don't change the verdict. The first three are about unsafe settings, with which the cluster
/// runs as it was told to. The others measure over a period, which differs between `status`, `doctor` and the console.
const WITHOUT_IMPACT: &[Check] = &[
    settings::NO_FSYNC,
    settings::FORCE_NEW,
    backup::VOLATILE,
    disk::SYNC,
];

/// The checks that only apply to a journal.
const ONLY_JOURNAL: &[Check] = &[
    journal::HALTED,
    journal::CONNECTION,
    journal::DATABASE,
    journal::SLOW,
    journal::BEHIND,
    journal::SNAPSHOTS,
    journal::TOKENS,
    journal::SINGLE,
];

/// The checks of things that a journal's members don't have: peers, a quorum, a WAL, a log archive, and a data directory
/// that has to last.
const ONLY_RAFT: &[Check] = &[
    stopped::FILES,
    stopped::PEERS,
    split::SPLIT,
    availability::NO_LEADER,
    availability::MISSING,
    members::DATA_LOST,
    members::RUNS_ETCD,
    members::BEHIND,
    members::ELECTIONS,
    members::UNSTARTED,
    members::PEER_URL,
    members::LEARNER_READY,
    members::SINGLE,
    members::EVEN,
    members::MANY,
    replicas::PRESENT,
    replicas::UNSUPPORTED,
    settings::FORCE_NEW,
    settings::CHECKS_OFF,
    machine::KIND,
    machine::SAME_HOST,
    disk::SYNC,
    network::ROUND_TRIP,
    network::UNSTEADY,
    safety::PEER_ACCESS,
    backup::GAP,
    backup::LOG_LATE,
    backup::LOG_HELD,
];

const ONLY_PREFLIGHT: &[Check] = &[
    stopped::SETTINGS,
    stopped::PORTS,
    stopped::NAMES,
    stopped::DIRECTORY,
    stopped::PEERS,
];

const ONLY_MIGRATION: &[Check] = &[
    migration::RELEASE,
    migration::CLUSTER_VERSION,
    migration::V2_API,
    migration::SETTINGS,
    migration::PERMISSIONS,
    migration::NO_SPACE,
    migration::LEARNER,
    migration::ANONYMOUS,
    migration::DOWNTIME,
];

/// The checks of the cluster as a whole that a migration depends on. There is no verdict unless all of them could run.
pub(crate) const MIGRATION_OF_CLUSTER: &[Check] = &[
    split::ENDPOINTS,
    availability::NO_LEADER,
    availability::DOWN,
    members::UNSTARTED,
    members::BEHIND,
    members::UNCHECKED,
    space::ALARM,
    space::QUOTA,
    migration::RELEASE,
    migration::CLUSTER_VERSION,
    migration::PERMISSIONS,
    migration::NO_SPACE,
];

/// The other general checks that `migrate check` runs if it has the facts, most of which come from a member's machine.
const ALSO_MIGRATION: &[Check] = &[
    stopped::FILES,
    members::DATA_LOST,
    members::DATA_DIFFERS,
    replicas::UNSUPPORTED,
    replicas::PRESENT,
    machine::FREE,
    settings::FORCE_NEW,
    certificates::EXPIRY,
    certificates::FILE,
];

/// The checks whose findings always count as errors in a migration.
pub(crate) const MIGRATION_BLOCKERS: &[Check] = &[
    availability::DOWN,
    members::UNSTARTED,
    members::BEHIND,
    replicas::PRESENT,
    certificates::FILE,
];

/// The checks whose findings mean that something could not be checked.
pub(crate) const GAPS: &[Check] = &[members::UNCHECKED, availability::DOWN, members::RUNS_ETCD];

const OF_FILES: &[Check] = &[stopped::FILES];

/// The checks that need only the directories of a member.
const OF_DIRECTORIES: &[Check] = &[machine::FREE, machine::KIND, machine::RIGHTS, machine::SET_ASIDE];

/// The checks of a running member that `--preflight` can also run before the member starts.
const ALSO_PREFLIGHT: &[Check] = &[
    backup::VOLATILE,
    settings::FORCE_NEW,
    settings::NO_FSYNC,
    settings::CHECKS_OFF,
    certificates::EXPIRY,
    certificates::FILE,
    certificates::NAME,
    certificates::ALGORITHM,
    disk::SYNC,
    machine::CLOCK,
    safety::CLIENT_ACCESS,
    safety::PEER_ACCESS,
];

/// What a report examines. This determines which checks are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All members, as a client sees them.
    Cluster,
    /// The cluster as one member sees it: `GET /doctor`.
    Member,
    /// A machine before the start of its member.
    Preflight,
    /// The directories of a stopped member.
    Offline,
    /// A cluster whose etcd members are about to be replaced.
    Migration,
}

impl Scope {
    /// The checks of this scope for a cluster with or without a journal, in the order of [`CHECKS`].
    pub fn checks(self, has_journal: bool) -> impl Iterator<Item = &'static Check> {
        let others = if has_journal { ONLY_RAFT } else { ONLY_JOURNAL };
        let applies = move |check: &Check| others.iter().all(|other| other.name != check.name);
        CHECKS
            .iter()
            .filter(move |check| self.has(check) && applies(check))
    }

    /// Whether a check runs in this scope.
    pub fn has(self, check: &Check) -> bool {
        let is_in = |lists: &[&[Check]]| {
            lists
                .iter()
                .copied()
                .flatten()
                .any(|other| other.name == check.name)
        };
        match self {
            Scope::Cluster => !is_in(&[ONLY_PREFLIGHT, ONLY_MIGRATION, OF_FILES]),
            Scope::Member => !is_in(&[ONLY_PREFLIGHT, ONLY_MIGRATION, OF_FILES, ONLY_CLUSTER]),
            Scope::Preflight => is_in(&[ONLY_PREFLIGHT, OF_FILES, OF_DIRECTORIES, ALSO_PREFLIGHT]),
            Scope::Offline => is_in(&[OF_FILES, OF_DIRECTORIES]),
            Scope::Migration => is_in(&[ONLY_MIGRATION, MIGRATION_OF_CLUSTER, ALSO_MIGRATION]),
        }
    }
}

/// Runs a check on each member for which we have facts about its machine. Returns `None` if there is no such member.
fn on_hosts<'a, I: Iterator<Item = Finding>>(
    cluster: &'a Cluster,
    check: impl Fn(&'a Member, &'a Host) -> I,
) -> Option<Vec<Finding>> {
    cluster.hosts().next()?;
    Some(
        cluster
            .hosts()
            .flat_map(|(member, host)| check(member, host))
            .collect(),
    )
}

/// Runs `check` on each item of `facts`, and collects the findings. Returns `None` if `facts` is empty, which marks the
/// check as skipped.
fn each<T>(facts: impl Iterator<Item = T>, check: impl FnMut(T) -> Option<Finding>) -> Option<Vec<Finding>> {
    let mut facts = facts.peekable();
    facts.peek()?;
    Some(facts.filter_map(check).collect())
}

/// Seconds since 1970.
fn now() -> f64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or(Duration::ZERO).as_secs_f64()
}

/// Formats a duration in milliseconds, such as `38 ms`, with one decimal place below 10 ms.
fn milliseconds(seconds: f64) -> String {
    let milliseconds = seconds * 1000.0;
    match milliseconds < 10.0 {
        true => format!("{milliseconds:.1} ms"),
        false => format!("{milliseconds:.0} ms"),
    }
}

/// Lists members by name, as in "m1, m2 and m3".
fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let mut labels = Vec::from_iter(members.into_iter().map(Member::label));
    match labels.pop() {
        Some(last) if !labels.is_empty() => format!("{} and {last}", labels.join(", ")),
        last => last.unwrap_or_default(),
    }
}

/// A client URL of the member, quoted for the shell.
fn url_of(member: &Member) -> String {
    quoted(
        member
            .reached_at
            .iter()
            .chain(&member.client_urls)
            .next()
            .map_or("", String::as_str),
    )
}

/// The command that lists a member's client connections on its machine.
fn list_clients(member: &Member) -> String {
    let port = member
        .client_urls
        .iter()
        .find_map(|url| url.rsplit_once(':')?.1.parse::<u16>().ok());
    format!("ss -tn state established 'sport = :{}'", port.unwrap_or(2379))
}

/// Whether other machines can reach a URL.
fn is_remote(url: &str) -> bool {
    let address = url
        .strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"));
    address.is_some_and(|address| {
        !["localhost:", "127.", "[::1]"]
            .iter()
            .any(|host| address.starts_with(host))
    })
}
