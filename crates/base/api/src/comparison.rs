//! The messages with which members compare their data. They are our own, and travel in a field that etcd skips.
//! docs/decisions/damage.md explains the comparison.

/// The field of a log entry's `RequestHeader` that holds a [`Report`].
pub const REPORT_FIELD: u32 = 2046;

/// A summary of the replicated state after one log entry, which is the same on all healthy members.
///
/// Members of different releases compare these numbers, so a release that computes them differently needs another
/// [`REPORT_FIELD`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Digest {
    /// The revision of the store.
    #[prost(int64, tag = 1)]
    pub revision: i64,
    /// A CRC-32C of every version of every key that a client can still read.
    #[prost(fixed32, tag = 2)]
    pub keys: u32,
    /// The same of the leases.
    #[prost(fixed32, tag = 3)]
    pub leases: u32,
    /// The same of the users and roles, and of whether they are in force.
    #[prost(fixed32, tag = 4)]
    pub auth: u32,
    /// The same of the members and their alarms.
    #[prost(fixed32, tag = 5)]
    pub members: u32,
}

impl Digest {
    /// Names the parts in which any of `others` differs from this one, as in "revision, keys".
    pub fn differences(&self, others: impl Iterator<Item = Digest> + Clone) -> String {
        let differs = |part: fn(&Digest) -> i64| others.clone().any(|other| part(&other) != part(self));
        let parts = [
            differs(|digest| digest.revision).then_some("revision"),
            differs(|digest| digest.keys.into()).then_some("keys"),
            differs(|digest| digest.leases.into()).then_some("leases"),
            differs(|digest| digest.auth.into()).then_some("users or roles"),
            differs(|digest| digest.members.into()).then_some("members or alarms"),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(", ")
    }
}

/// One member's part in a comparison. An empty report begins a new comparison.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Report {
    /// The index of the entry that began the comparison.
    #[prost(uint64, tag = 1)]
    pub index: u64,
    /// The member that reports.
    #[prost(fixed64, tag = 2)]
    pub member_id: u64,
    /// Its state after that entry, or `None` if it couldn't read all of it.
    #[prost(message, optional, tag = 3)]
    pub digest: Option<Digest>,
    /// Whether an earlier comparison has outvoted it.
    #[prost(bool, tag = 4)]
    pub is_outvoted: bool,
}

/// The response to a `HashKV` call with the metadata `mainstay-compare: true`. An ordinary response decodes as an empty list.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Reports {
    /// One for each member that has reported in time.
    #[prost(message, repeated, tag = 2046)]
    pub reports: Vec<Report>,
}
