//! The input of the checks: everything that the caller has found out about a cluster.
//!
//! Facts can be missing, because a member may be down, run etcd or demand a login. Most fields are therefore optional,
//! and a check that lacks its facts is reported as skipped instead of passed.

use std::collections::BTreeMap;

use api::etcdserverpb::{AlarmType, StatusResponse};
use api::version::{ReleaseLine, Version};
use installation::Kind;
use types::{LogIndex, MemberId, Revision};

use crate::clock::ClockOffset;
use crate::finding::Finding;
use crate::host::{Files, Host, Preflight, Roster, Space};
use crate::metrics::{SOME_LEADER, Window};

/// The server flags that the checks may look up, besides [`SWITCHES`]. A test makes sure that members report them all.
pub const SETTINGS: &[&str] = &[
    "auto-compaction-retention",
    "election-timeout",
    "feature-gates",
    "heartbeat-interval",
    "limits-file",
    "max-request-bytes",
    "max-txn-ops",
    "quota-guard",
];

/// The quota of a member without `--quota-backend-bytes`.
const QUOTA_DEFAULT_BYTES: i64 = 2 << 30;

/// A cluster that is this many revisions ahead of another may have been recovered from it, because every recovery raises
/// the revision by at least twice as much.
pub const RECOVERY_LEAP: i64 = 500_000_000;

/// How many of [`Cluster::differing_keys`] a finding names.
pub const DIFFERING_KEYS_MAX: usize = 20;

/// The flags in [`Member::switches`].
pub const SWITCHES: &[&str] = &[
    "force-new-cluster",
    "pre-vote",
    "strict-reconfig-check",
    "unsafe-no-fsync",
];

/// A cluster, as its members describe it.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// The cluster's member list.
    pub members: Vec<Member>,
    /// Whether the log is in a journal, so that the members have no peers, no quorum and no WAL.
    pub has_journal: bool,
    /// Whether `members` may be incomplete, because only the running members could be discovered.
    pub may_lack_members: bool,
    /// Whether no member has shown us the member list, so that we couldn't contact the others.
    pub lacks_member_list: bool,
    /// The leader's commit index, or `None` if it is unknown. We first collect all statuses, then complete a
    /// linearizable read, and only then read this index. Raft therefore guarantees that no status has a higher index,
    /// unless the leader has lost data.
    pub leader_commit: Option<LogIndex>,
    /// The endpoints that don't lead to a member of this cluster.
    pub strangers: Vec<Stranger>,
    /// Reasons why the cluster as a whole could not be fully checked, each as a complete sentence.
    pub obstacles: Vec<String>,
    /// The largest prefixes in the store. `None` if the store has not been scanned, or if the caller may not see key
    /// names.
    pub space: Option<Space>,
    /// The use of the limits, with the refusals of all members. Empty if the caller may not see key names.
    pub limits: Vec<limits::Row>,
    /// The alarms, with the IDs of the members that have raised them. `None` if they are not known.
    pub alarms: Option<Vec<(MemberId, AlarmType)>>,
    /// Whether clients must log in. `None` if this is not known.
    pub needs_login: Option<bool>,
    /// What the members that run Mainstay have reported about one and the same log entry. Empty without a comparison.
    pub digests: BTreeMap<MemberId, api::comparison::Digest>,
    /// The keys whose current values differ between two members with different data. The search stops when it has
    /// more than [`DIFFERING_KEYS_MAX`]. `None` if there was no search.
    pub differing_keys: Option<Vec<Vec<u8>>>,
    /// Two linearizable reads, one after the other, of which the second has returned a lower revision. Each has the member
    /// that answered it. `None` if we have seen no such pair.
    pub revision_drop: Option<[(MemberId, Revision); 2]>,
    /// The number of leases. `None` if it is not known.
    pub leases: Option<usize>,
    /// The names of checks whose findings the caller wants to ignore on all members.
    pub ignored: Vec<String>,
    /// The results of `--preflight`, if it was given.
    pub preflight: Option<Preflight>,
    /// The results of reading the member's files for `--offline` or `--preflight`.
    pub files: Option<Files>,
    /// The facts that only `migrate check` collects.
    pub migration: Option<Migration>,
}

/// An entry of the member list, with everything that is known about that member.
#[derive(Debug, Clone, Default)]
pub struct Member {
    /// The member ID.
    pub id: MemberId,
    /// `--name`. Empty before the first start.
    pub name: String,
    /// The URLs for other members.
    pub peer_urls: Vec<String>,
    /// The URLs for clients.
    pub client_urls: Vec<String>,
    /// The URLs at which this member, and no other, has responded.
    pub reached_at: Vec<String>,
    /// Whether it is a learner, which has no vote.
    pub is_learner: bool,
    /// Its status. `None` if it did not respond.
    pub status: Option<StatusResponse>,
    /// Why it did not respond.
    pub error: String,
    /// What was at its client URLs instead.
    pub silence: Silence,
    /// Whether one of its client URLs is among the endpoints, so that the operator expects it to respond there.
    pub is_endpoint: bool,
    /// Whether a linearizable read through it has succeeded in time. `None` if none was tried.
    pub can_read: Option<bool>,
    /// Why this member could not be fully checked although it is running. The text is a clause that will be printed
    /// after the word "because".
    pub obstacle: Option<String>,
    /// The error from trying the member's advertised client URLs. Set if they don't work from this machine although the
    /// member has responded at another address.
    pub client_url_error: Option<String>,
    /// Its metrics. `None` if they could not be read.
    pub metrics: Option<Window>,
    /// The hash of its keys at a revision that all members have. `None` if it is not known.
    pub hash: Option<Hash>,
    /// The certificate that it shows to clients. `None` without TLS.
    pub certificate: Option<Certificate>,
    /// Whether a peer is connected to it, which proves that it is running even if we couldn't get its status.
    pub is_connected: bool,
    /// Whether its version supports read replicas, according to its peers. `None` if they haven't told us.
    pub knows_replicas: Option<bool>,
    /// The offset of its clock. `None` if it is not known.
    pub clock: Option<ClockOffset>,
    /// The member's machine and settings. `None` for a member that runs etcd, unless we are on its machine.
    pub host: Option<Host>,
    /// Its peer URLs according to the installation on this machine. Only set if `host` is `None`.
    pub installed_peer_urls: Option<PeerSettings>,
    /// For a member that runs etcd, the boolean flags on its command line, by name without leading dashes. Settings
    /// from its environment or configuration file are not known.
    pub switches: BTreeMap<String, String>,
    /// Whether it has stopped because the leader's log has diverged from its own. This is only known on the member's own
    /// machine.
    pub has_diverged: bool,
}

/// The peer URLs in a member's own settings, which may differ from those in the member list.
#[derive(Debug, Clone, Default)]
pub struct PeerSettings {
    /// `--initial-advertise-peer-urls`.
    pub advertised: Vec<String>,
    /// `--listen-peer-urls`.
    pub listening: Vec<String>,
}

/// What we found at a URL where no member has answered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Silence {
    /// We haven't tried the URL, or it leads to another member.
    #[default]
    Unknown,
    /// Nothing accepts connections, so the member has probably stopped.
    Closed,
    /// There was no response in time. The member may hang or be cut off, or its machine may be down.
    TimedOut,
    /// Something accepts connections, but our requests fail.
    Listening,
    /// The server is running, but has no data and waits for its cluster.
    Waiting,
    /// The server is replacing its damaged data file, and will then start as the same member.
    Repairing,
    /// The server belongs to a separate cluster.
    Replaced,
}

/// An endpoint that doesn't lead to a member of the cluster.
#[derive(Debug, Clone)]
pub struct Stranger {
    /// The endpoint.
    pub url: String,
    /// What is there.
    pub found: Found,
}

/// What is behind a [`Stranger`].
#[derive(Debug, Clone)]
pub enum Found {
    /// A member of a separate cluster.
    Foreign(ForeignMember),
    /// A server with the cluster's ID that isn't in the member list, probably because it was removed.
    Unlisted(MemberId),
    /// The member on this machine, which has this name. It doesn't respond, and isn't in the member list.
    LeftOut(String),
    /// No member. The text is the error, or the reason that a waiting server gives.
    Silent(Silence, String),
}

/// A member of a cluster that is separate from the one being checked.
#[derive(Debug, Clone)]
pub struct ForeignMember {
    /// Its name.
    pub name: String,
    /// The number of voters in its cluster.
    pub voters: usize,
    /// The revision of its store.
    pub revision: Revision,
    /// Whether it has a leader and isn't fenced.
    pub accepts_writes: bool,
}

/// The facts that are only collected for a migration.
#[derive(Debug, Clone, Default)]
pub struct Migration {
    /// The `etcdcluster` field of `/version`, such as `3.6.0` or `not_decided`. `None` if no member showed that page.
    pub cluster_version: Option<String>,
    /// Whether each member serves the v2 API. Members whose HTTP pages we couldn't reach are missing.
    pub serves_v2: BTreeMap<MemberId, bool>,
    /// Whether we know that all keys in the store belong to a Kubernetes API server.
    pub is_kubernetes_only: bool,
    /// The settings of those etcd members that run on this machine.
    pub local: BTreeMap<MemberId, LocalSettings>,
    /// The reasons why Mainstay would refuse to start with the settings on this machine.
    pub refusals: Vec<String>,
}

/// How the settings of an etcd member are written.
#[derive(Debug, Clone, Default)]
pub struct LocalSettings {
    /// The path of its configuration file, if it has one.
    pub file: Option<String>,
    /// The keys in that file, with nested keys written as `map.key`. Without a file, the flags that are set by
    /// environment variables.
    pub names: Vec<String>,
    /// `--emulated-version`, if it is set.
    pub emulated: Option<ReleaseLine>,
}

/// How much of its quota a member uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The bytes that count against the quota.
    pub used_bytes: u64,
    /// The quota, or `None` if there is no limit.
    pub quota_bytes: Option<u64>,
}

/// The hash of all keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hash {
    /// The revision that was hashed. Hashes of different revisions can't be compared.
    pub revision: Revision,
    /// The compact revision at the time. It must also be equal for two hashes to be comparable.
    pub compact_revision: Revision,
    /// The hash.
    pub hash: u32,
}

/// A certificate that a member shows to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Certificate {
    /// The number of days until it expires. Negative if it has expired.
    pub days: i64,
}

impl Member {
    /// The member's name, or its ID if it has no name.
    pub fn label(&self) -> String {
        match self.name.is_empty() {
            true => format!("{:x}", self.id),
            false => self.name.clone(),
        }
    }

    /// Its advertised and its listening peer URLs, if we know its settings.
    pub(crate) fn peer_settings(&self) -> Option<(&[String], &[String])> {
        match (&self.host, &self.installed_peer_urls) {
            (Some(host), _) => Some((&host.advertised_peer_urls, &host.listen_peer_urls)),
            (None, Some(urls)) => Some((&urls.advertised, &urls.listening)),
            (None, None) => None,
        }
    }

    /// The peer URLs that it advertises, if we know that the member list has none of its URLs.
    pub(crate) fn moved_to(&self) -> Option<&[String]> {
        let (advertised, listening) = self.peer_settings()?;
        let is_listed = |urls: &[String]| self.peer_urls.iter().any(|url| urls.contains(url));
        // `--initial-advertise-peer-urls` is ignored after the first start, so many installations leave it at its default.
        let is_unset = advertised.is_empty() || advertised == ["http://localhost:2380"];
        (!is_unset && !is_listed(advertised) && !is_listed(listening)).then_some(advertised)
    }

    /// Whether it is a learner other than a read replica.
    pub fn awaits_promotion(&self) -> bool {
        self.is_learner && !self.id.is_replica()
    }

    /// Whether we know that the member is running.
    pub fn is_up(&self) -> bool {
        self.status.is_some() || self.is_connected
    }

    /// Whether it refuses writes because another cluster may have taken the place of its own.
    pub fn is_fenced(&self) -> bool {
        self.metrics
            .as_ref()
            .is_some_and(|metrics| metrics.after.is_fenced())
    }

    /// Whether it has told us of a reason why writes through it must fail.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.leader == 0)
            || self.is_fenced()
            || self.has_gauge("mainstay_disk_full")
            || self.withholds_data()
            || self.metric("mainstay_journal_connected") == Some(0.0)
            || self.has_gauge("mainstay_journal_halted")
            || self.wal_is_stalled()
    }

    /// Whether a write to its WAL is hanging. The member's page tells us if we can't read its metrics.
    pub(crate) fn wal_is_stalled(&self) -> bool {
        self.has_gauge("mainstay_wal_stalled") || self.host.as_ref().is_some_and(|host| host.wal_is_stalled)
    }

    /// The same for its data file.
    pub(crate) fn data_file_is_stalled(&self) -> bool {
        self.has_gauge("mainstay_data_file_stalled")
            || self.host.as_ref().is_some_and(|host| host.data_file_is_stalled)
    }

    /// Whether a linearizable read through it has failed, although members like it should serve such reads.
    pub(crate) fn fails_to_read(&self) -> bool {
        self.can_read == Some(false)
            && !self.is_fenced()
            && !self.withholds_data()
            && !self.awaits_promotion()
    }

    fn withholds_data(&self) -> bool {
        self.has_gauge("mainstay_outvoted") || self.has_gauge("mainstay_sidelined")
    }

    /// Whether the member reports a value above zero for this metric.
    pub fn has_gauge(&self, name: &str) -> bool {
        self.metric(name) > Some(0.0)
    }

    /// The current value of a metric, summed over its labels.
    pub fn metric(&self, name: &str) -> Option<f64> {
        self.metrics.as_ref()?.now(name)
    }

    /// The value of a flag. `None` if the member does not report it.
    pub(crate) fn setting(&self, flag: &str) -> Option<&str> {
        debug_assert!(
            SETTINGS.contains(&flag) || SWITCHES.contains(&flag),
            "--{flag} is not in SETTINGS"
        );
        let settings = self.host.as_ref().map_or(&self.switches, |host| &host.settings);
        settings.get(flag).map(String::as_str)
    }

    /// Whether the member has started at least once.
    pub(crate) fn has_started(&self) -> bool {
        !self.name.is_empty()
    }

    /// The etcd release that the member reports, without a suffix such as `-rc.1`. `None` if it does not respond.
    pub fn release(&self) -> Option<Version> {
        self.status
            .as_ref()?
            .version
            .split(['-', '+'])
            .next()?
            .parse()
            .ok()
    }

    /// The space that the member uses. `None` if it does not respond.
    pub fn usage(&self) -> Option<Usage> {
        let status = self.status.as_ref()?;
        // etcd applies the quota to the whole data file, and Mainstay only to the part that is in use.
        let used = match self.is_mainstay() {
            Some(true) => status.db_size_in_use,
            _ => status.db_size,
        };
        // Older etcd releases report the quota only as a metric.
        let of_metrics = self.metric("etcd_server_quota_backend_bytes");
        let quotas = [status.db_size_quota, of_metrics.unwrap_or(0.0) as i64];
        let quota = quotas.into_iter().find(|quota| *quota != 0);
        Some(Usage {
            used_bytes: used.unsigned_abs(),
            quota_bytes: u64::try_from(quota.unwrap_or(QUOTA_DEFAULT_BYTES)).ok(),
        })
    }

    /// The share of its quota that the member uses. `None` if it has no limit or does not respond.
    pub fn used_share(&self) -> Option<f64> {
        let usage = self.usage()?;
        Some(usage.used_bytes as f64 / usage.quota_bytes? as f64)
    }

    /// Whether the member runs Mainstay. `None` if its metrics are not known.
    pub fn is_mainstay(&self) -> Option<bool> {
        let metrics = self.metrics.as_ref()?;
        Some(metrics.now("mainstay_build_info").is_some())
    }
}

impl Cluster {
    /// The members for which we have facts about their machine, each paired with those facts.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = (&Member, &Host)> {
        self.members
            .iter()
            .filter_map(|member| Some((member, member.host.as_ref()?)))
    }

    /// Whether the operator has chosen to ignore a finding. For a finding about a member, that member's own
    /// `--doctor-ignore` decides, if we know its value. Any other finding is ignored if any member's `--doctor-ignore`
    /// names its check.
    pub(crate) fn ignores(&self, finding: &Finding) -> bool {
        let has = |list: &[String]| list.iter().any(|check| check == finding.check);
        has(&self.ignored)
            || match self.hosts().find(|(member, _)| member.name == finding.member) {
                Some((_, host)) => has(&host.ignored),
                None => self.hosts().any(|(_, host)| has(&host.ignored)),
            }
    }

    /// How the named member is installed. If it hasn't told us, we assume that it is installed like the other members,
    /// or from our packages if no member has told us.
    pub(crate) fn kind_of(&self, name: &str) -> Kind {
        let mut kinds = self
            .hosts()
            .filter_map(|(member, host)| Some((member, host.kind.as_ref()?)));
        let any = kinds.next();
        match any
            .into_iter()
            .chain(kinds)
            .find(|(member, _)| member.name == name)
            .ok_or(any)
        {
            Ok((_, kind)) | Err(Some((_, kind @ (Kind::Systemd { .. } | Kind::StaticPod { .. })))) => {
                kind.clone()
            }
            // We only know another member's installation. Don't copy its pod name, container ID or PID, because the
            // suggested command would then act on the wrong member.
            Err(Some(_)) => Kind::Process { pid: None },
            Err(None) => Kind::Systemd {
                unit: "etcd".to_owned(),
            },
        }
    }

    /// The members that run etcd, or may run it because their program is unknown.
    pub fn etcd_members(&self) -> impl Iterator<Item = &Member> {
        self.members
            .iter()
            .filter(|member| member.is_mainstay() != Some(true))
    }

    /// The members with a vote.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// How many voters we know to be running.
    pub(crate) fn voters_up(&self) -> usize {
        self.voters().filter(|member| member.is_up()).count()
    }

    /// How many voters make a quorum.
    pub fn majority(&self) -> usize {
        quorum::majority(self.voters().count())
    }

    /// The leader, if the cluster has a quorum and a member has named it.
    pub fn leader(&self) -> Option<&Member> {
        // Believe the most advanced member, because a leader that is cut off may not know of its successor.
        let statuses = self.running().map(|(_, status)| status);
        let known = statuses.filter(|status| ![0, SOME_LEADER].contains(&status.leader));
        let newest = known.max_by_key(|status| (status.raft_term, status.raft_applied_index))?;
        let leader = self.members.iter().find(|member| member.id.0 == newest.leader);
        leader.filter(|_| self.has_quorum())
    }

    /// Whether the cluster has a leader with a quorum, or a member that can use the journal.
    ///
    /// A linearizable read proves that. Without one, a member's word isn't enough, because it goes on naming its old leader
    /// for a while.
    pub fn has_quorum(&self) -> bool {
        if self.members.iter().any(|member| member.can_read == Some(true)) {
            return true;
        }
        // A learner never starts an election, so it names the old leader for ever. A read replica forgets it.
        let mut led = self
            .running()
            .filter(|(member, status)| status.leader != 0 && !member.awaits_promotion());
        if self.has_journal || self.may_lack_members {
            return led.next().is_some();
        }
        if self.members.iter().any(Member::fails_to_read) {
            // The reads may merely have been slow, but only if the leader and a majority still stand by each other.
            let voters = Vec::from_iter(led.filter(|(member, _)| !member.is_learner));
            return voters.len() >= self.majority()
                && voters.iter().any(|(member, status)| member.id.0 == status.leader);
        }
        // A leader steps down when it loses its quorum. So a follower that can reach its leader has a quorum, even if that
        // includes members that it can't reach.
        let has_majority = self.voters_up() >= self.majority();
        let is_up = |id| id == SOME_LEADER || self.voters().any(|member| member.id.0 == id && member.is_up());
        led.any(|(member, status)| has_majority || status.leader != member.id.0 && is_up(status.leader))
    }

    /// What `--auto-cluster` knows, according to the leader if we have its facts. `None` in other modes, and for users
    /// without the root role.
    pub(crate) fn roster(&self) -> Option<&Roster> {
        let leader = self.leader().and_then(|leader| leader.host.as_ref());
        let mut hosts = leader.into_iter().chain(self.hosts().map(|(_, host)| host));
        hosts.find_map(|host| host.roster.as_ref())
    }

    /// Whether the member's server is running without data, as we or its peers have found.
    pub fn is_waiting(&self, member: &Member) -> bool {
        let mut listed = self.roster().into_iter().flat_map(|roster| &roster.listed);
        member.silence == Silence::Waiting
            || !member.is_up() && listed.any(|entry| entry.name == member.name && entry.is_waiting)
    }

    /// Whether any member has found that the server with this name belongs to a separate cluster.
    pub(crate) fn is_rival(&self, name: &str) -> bool {
        (self.hosts().flat_map(|(_, host)| host.rivals())).any(|rival| rival.is_listed && rival.name == name)
    }

    /// The members that respond, with their status.
    pub(crate) fn running(&self) -> impl Iterator<Item = (&Member, &StatusResponse)> {
        self.members
            .iter()
            .filter_map(|member| Some((member, member.status.as_ref()?)))
    }

    /// The highest applied index. `None` if no member responds.
    pub(crate) fn newest_applied(&self) -> Option<LogIndex> {
        self.running()
            .map(|(_, status)| LogIndex(status.raft_applied_index))
            .max()
    }

    /// The members whose metrics are known.
    pub(crate) fn measured(&self) -> impl Iterator<Item = (&Member, &Window)> {
        self.members
            .iter()
            .filter_map(|member| Some((member, member.metrics.as_ref()?)))
    }
}
