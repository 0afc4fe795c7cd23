//! The format of `GET /doctor` and of [`EXAMINE_METHOD`].

use api::etcdserverpb::AlarmType;
use serde::{Deserialize, Serialize};
use types::MemberId;

use crate::facts::{Cluster, Member};
use crate::host::{Host, Space};

/// The gRPC method with which `mainstay doctor` asks a member for its diagnostic page and its metrics. The single
/// response message is the page as JSON.
///
/// Unlike `GET /doctor`, this method works on client URLs that serve only gRPC, and keeps talking to the same member
/// behind a load balancer. Passwords are sent with HTTP basic authentication, because a normal login needs a quorum.
pub const EXAMINE_METHOD: &str = "/mainstay.Doctor/Examine";

/// The metadata key with which `backup now` tells [`EXAMINE_METHOD`] that it has added a backup. The member then lists its
/// target again, so that its metrics include that backup.
pub const NEW_BACKUP: &str = "new-backup";

/// The gRPC method that translates between times and revisions, for `mainstay undo`. It authenticates like
/// [`EXAMINE_METHOD`], and takes its arguments from the metadata.
///
/// `at` is a time in Unix seconds, and `revisions` lists up to 16 revisions, separated by commas. The response is a JSON
/// object in which `revision` is the store's revision at that time, and `times` has the Unix second of each listed
/// revision. Whatever the member doesn't know is null. `is_approximate` is set if `revision` rests on writes without a
/// stamp. The member doesn't check that it is up to date, so make a linearizable read first.
pub const TIMES_METHOD: &str = "/mainstay.Doctor/Times";

/// The gRPC method behind `mainstay unfence`. It authenticates like [`EXAMINE_METHOD`], and needs the root role.
/// The response is a JSON object with either the boolean `was_fenced` or the text `refusal`.
pub const UNFENCE_METHOD: &str = "/mainstay.Doctor/Unfence";

/// How much a client may learn about a member. Everybody is root while authentication is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Sees only the IDs, which etcd's response headers reveal anyway.
    Anonymous,
    /// Everything that `Anonymous` sees, plus the member list, the alarms and the metrics.
    User,
    /// Everything that `User` sees, plus the machine, the settings and the largest prefixes.
    Root,
}

/// The `facts` field of a member's `/doctor` page. It holds everything that `mainstay doctor` needs from the member
/// besides its metrics.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PageFacts {
    /// The member list.
    pub members: Vec<Listed>,
    /// The leader that the member knows. [`MemberId::NONE`] if it knows none.
    pub leader: MemberId,
    /// The active alarms, each as a member ID and the numeric value of an `AlarmType`.
    pub alarms: Vec<(MemberId, i32)>,
    /// Whether the log is in a journal.
    pub has_journal: bool,
    /// The members whose heartbeats are arriving in the journal.
    pub heartbeats: Vec<MemberId>,
    /// Whether clients must log in.
    pub needs_login: bool,
    /// Facts about the machine of the member that serves the page. They are only sent to root.
    pub host: Option<Host>,
    /// A breakdown of what takes up space in the store. It is only sent to root, and only in the response to
    /// [`EXAMINE_METHOD`].
    pub space: Option<Space>,
    /// The limits that most need attention. They are sent in the same cases as `space`.
    pub limits: Vec<limits::Row>,
}

/// An element of the member list. The fields are those of [`Member`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct Listed {
    pub id: MemberId,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

impl From<Listed> for Member {
    fn from(listed: Listed) -> Member {
        Member {
            id: listed.id,
            name: listed.name,
            peer_urls: listed.peer_urls,
            client_urls: listed.client_urls,
            is_learner: listed.is_learner,
            ..Member::default()
        }
    }
}

impl PageFacts {
    /// Builds a `Cluster` from this page. It lists the members, but has no facts about their state yet.
    pub fn cluster(&self) -> Cluster {
        let members = self.members.iter().cloned().map(Member::from);
        let alarms = self
            .alarms
            .iter()
            .filter_map(|(id, alarm)| Some((*id, AlarmType::try_from(*alarm).ok()?)));
        Cluster {
            members: members.collect(),
            has_journal: self.has_journal,
            alarms: Some(alarms.collect()),
            needs_login: Some(self.needs_login),
            ..Cluster::default()
        }
    }
}
