//! The survey that a member makes of its own cluster, for `/doctor` and the console.
//!
//! A member can't sweep its cluster as a client does, because it has neither a client certificate nor a password. It
//! starts from what its own connections show ([`cluster`]). The console then adds the [`Report`] that each of the others
//! sends over its peer URL.

use api::etcdserverpb::{ResponseHeader, StatusResponse};
use doctor::{ClockOffset, Cluster, Host, Member, PageFacts, Window};
use serde::{Deserialize, Serialize};
use types::{LogIndex, MemberId, Revision};

/// The quota in the status of a member that has none.
const NO_QUOTA: i64 = -1;

/// The member that makes the survey.
pub struct Surveyor<'a> {
    /// Its ID.
    pub id: MemberId,
    /// Its `--name`, which the member list lacks until it has started.
    pub name: &'a str,
    /// Whether it is cut off from its journal, and so can't tell which of the others are running.
    pub lacks_journal: bool,
}

/// What a member knows about another without asking it.
pub struct Link {
    /// See [`Member::is_connected`].
    pub is_connected: bool,
    /// See [`Member::knows_replicas`].
    pub knows_replicas: Option<bool>,
    /// The offset of the other member's clock.
    pub clock: Option<ClockOffset>,
}

/// Describes the cluster as `surveyor` sees it, given its own `facts`. No member has a status yet.
pub fn cluster(surveyor: &Surveyor<'_>, facts: &PageFacts, link_to: impl Fn(MemberId) -> Link) -> Cluster {
    let mut cluster = facts.cluster();
    cluster.may_lack_members = surveyor.lacks_journal;
    for member in &mut cluster.members {
        if member.id == surveyor.id {
            member.name = surveyor.name.to_owned();
            member.clock = Some(ClockOffset::default());
            continue;
        }
        let link = link_to(member.id);
        member.is_connected = link.is_connected;
        member.knows_replicas = link.knows_replicas;
        member.clock = link.clock;
        member.error = match facts.has_journal {
            true => "its heartbeats in the journal have stopped".to_owned(),
            false => format!("{} has no connection to it", surveyor.name),
        };
    }
    cluster
}

/// One member's report about itself. Missing fields get default values, because the member may run another release.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report<Extra> {
    /// The etcd release that it acts as.
    pub version: String,
    /// The leader that it knows.
    pub leader: MemberId,
    /// The last entry that it has applied.
    pub applied: LogIndex,
    /// The revision of its store.
    pub revision: Revision,
    /// The part of its data file that is in use.
    pub used_bytes: u64,
    /// The size of its data file.
    pub file_bytes: u64,
    /// `None` if it has no quota.
    pub quota_bytes: Option<u64>,
    /// `None` if its own checks haven't finished lately.
    pub examined: Option<Examined>,
    /// What the caller wants to display, but no check reads.
    #[serde(flatten)]
    pub extra: Extra,
}

/// The facts from a member's own checks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Examined {
    /// Its machine and its settings.
    pub host: Host,
    /// Its metrics now, and about a minute ago.
    pub metrics: Window,
}

impl<Extra> Report<Extra> {
    /// Records this report as the evidence about `member`.
    ///
    /// Reports are made at different moments, so comparing their indexes would show a lag that doesn't exist. The caller
    /// therefore passes the index that the member has `applied` at one moment that is the same for all.
    pub fn add_to(&self, member: &mut Member, applied: LogIndex) {
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        member.status = Some(StatusResponse {
            header: Some(ResponseHeader {
                revision: self.revision.0,
                ..ResponseHeader::default()
            }),
            version: self.version.clone(),
            leader: self.leader.0,
            raft_applied_index: applied.0,
            db_size: signed(self.file_bytes),
            db_size_in_use: signed(self.used_bytes),
            db_size_quota: self.quota_bytes.map_or(NO_QUOTA, signed),
            ..StatusResponse::default()
        });
        if let Some(examined) = &self.examined {
            member.metrics = Some(examined.metrics.clone());
            member.host = Some(examined.host.clone());
        }
    }
}
