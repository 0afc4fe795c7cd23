//! The facts about a cluster that the checks read.

use std::collections::BTreeMap;

use api::etcdserverpb::{AlarmType, StatusResponse};
use installation::Kind;
use types::{LogIndex, MemberId, Revision};

use crate::clock::ClockOffset;
use crate::finding::Finding;
use crate::host::{Files, Host, Preflight, Space};
use crate::metrics::Window;

/// A cluster, as its members describe it.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// The members in the list of the cluster.
    pub members: Vec<Member>,
    /// Whether the list has only the members that run.
    pub may_lack_members: bool,
    /// The commit index of the leader after a linearizable read that began after all statuses were read. In Raft, no
    /// status can then have a higher index. `None` if it is not known.
    pub leader_commit: Option<LogIndex>,
    /// Whether a majority of the voters is silent and a linearizable read fails. A survivor may still name a leader then.
    pub has_lost_quorum: bool,
    /// What kept the caller from checking the cluster as a whole, each as a sentence.
    pub obstacles: Vec<String>,
    /// What fills the store. `None` if it has not been counted, or the caller may not see key names.
    pub space: Option<Space>,
    /// The alarms, with the IDs of the members that have raised them. `None` if they are not known.
    pub alarms: Option<Vec<(MemberId, AlarmType)>>,
    /// Whether clients must log in. `None` if this is not known.
    pub needs_login: Option<bool>,
    /// The number of leases. `None` if it is not known.
    pub leases: Option<usize>,
    /// The checks whose findings the caller accepts, on all members.
    pub ignored: Vec<String>,
    /// `None` except for `--preflight`.
    pub preflight: Option<Preflight>,
    /// `None` except for `--offline`.
    pub files: Option<Files>,
}

/// A member in the list of the cluster.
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
    /// Whether it has no vote yet.
    pub is_learner: bool,
    /// Its status. `None` if it did not respond.
    pub status: Option<StatusResponse>,
    /// Why it did not respond.
    pub error: String,
    /// What kept the caller from checking a member that runs, as the end of a sentence.
    pub obstacle: Option<String>,
    /// Why its advertised client URLs are of no use from here, although it has responded elsewhere.
    pub client_url_error: Option<String>,
    /// Its metrics. `None` if they could not be read.
    pub metrics: Option<Window>,
    /// The hash of its keys at a revision that all members have. `None` if it is not known.
    pub hash: Option<Hash>,
    /// The certificate that it shows to clients. `None` without TLS.
    pub certificate: Option<Certificate>,
    /// Whether a peer is connected to it. This shows that it runs if it could not be asked for its status.
    pub is_connected: bool,
    /// The offset of its clock. `None` if it is not known.
    pub clock: Option<ClockOffset>,
    /// Its machine and settings. `None` for a member of etcd.
    pub host: Option<Host>,
    /// The switches on the command line of a member of etcd, by their names without dashes. Its variables and its
    /// configuration file remain unknown.
    pub switches: BTreeMap<String, String>,
    /// Whether it has stopped because the leader had another history. Only its own machine knows that.
    pub has_met_other_history: bool,
}

/// The hash of all keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hash {
    /// Hashes of different revisions cannot be compared.
    pub revision: Revision,
    /// The same holds for different compact revisions.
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
    /// The name, or the ID of a member that has none.
    pub fn label(&self) -> String {
        match self.name.is_empty() {
            true => format!("{:x}", self.id),
            false => self.name.clone(),
        }
    }

    /// Whether the member is known to run.
    pub fn is_up(&self) -> bool {
        self.status.is_some() || self.is_connected
    }

    /// The value of a flag. `None` if the member does not report it.
    pub(crate) fn setting(&self, flag: &str) -> Option<&str> {
        let settings = self.host.as_ref().map_or(&self.switches, |host| &host.settings);
        settings.get(flag).map(String::as_str)
    }

    /// Whether the member has started at least once.
    pub(crate) fn has_started(&self) -> bool {
        !self.name.is_empty()
    }

    /// Whether the member runs Mainstay. `None` if its metrics are not known.
    pub fn is_mainstay(&self) -> Option<bool> {
        let metrics = self.metrics.as_ref()?;
        Some(metrics.now("mainstay_build_info").is_some())
    }
}

impl Cluster {
    /// The members whose machine is known.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = (&Member, &Host)> {
        self.members
            .iter()
            .filter_map(|member| Some((member, member.host.as_ref()?)))
    }

    /// A member that reports its `--doctor-ignore` decides on the findings about itself. Any member can accept the others.
    pub(crate) fn ignores(&self, finding: &Finding) -> bool {
        let has = |list: &[String]| list.iter().any(|check| check == finding.check);
        has(&self.ignored)
            || match self.hosts().find(|(member, _)| member.name == finding.member) {
                Some((_, host)) => has(&host.ignored),
                None => self.hosts().any(|(_, host)| has(&host.ignored)),
            }
    }

    /// How the named member is installed. If it can't tell, it is assumed to be installed like the others, and like our
    /// packages if none of them can tell either.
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
            // The name of a pod or the ID of a container or process would select the wrong member.
            Err(Some(_)) => Kind::Process { pid: None },
            Err(None) => Kind::Systemd {
                unit: "etcd".to_owned(),
            },
        }
    }

    /// The members with a vote.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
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
