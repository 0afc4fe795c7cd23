//! The requests that a running member sends on its main connection, one at a time, and their responses.

use api::version::Version;
use bytes::Bytes;
use types::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term};

use crate::row::{Hash, Position, Row};

/// A request of the journal stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// See [`Resume`].
    Resume(Resume),
    /// See [`Round`].
    Round(Round),
}

/// Who sends a request, and what it has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The cluster that the member belongs to.
    pub cluster_id: ClusterId,
    /// The member. Each process has a new ID.
    pub member: MemberId,
    /// A fencing token. Each [`Resume`] raises it, and the engine refuses rounds with any other value.
    pub epoch: u64,
    /// The last row that the member has confirmed.
    pub position: Position,
}

/// The first request of a member, and the one that follows any failure. It is a single transaction with a synchronous
/// commit, whatever its response, because a member acts on that response for good: a replaced primary must be able
/// neither to dismiss a member nor to halt it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resume {
    /// The sender, with its new epoch.
    pub caller: Caller,
    /// What the list of members shows about the sender.
    pub profile: Profile,
    /// Whether the sender may not be listed yet. Otherwise a missing member row means that it was removed.
    pub is_new: bool,
    /// The previous process on the sender's data directory, which can be removed because it has certainly ended.
    pub replaces: Option<MemberId>,
    /// Opens the gate even though some members haven't shown their position to this server.
    pub opens_gate: bool,
}

/// The facts about a member that don't change while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// `--name`.
    pub name: String,
    /// `--advertise-client-urls`.
    pub client_urls: Vec<String>,
    /// The etcd release line that it emulates, as `X.Y.0`.
    pub version: Version,
}

/// Two transactions that are sent together.
///
/// The *append step* adds a row. It commits asynchronously, so that no shared lock is held while a disk or a standby
/// works. The *confirm step* reads the new rows and commits synchronously. It must write to the engine's own log even if
/// it changes nothing, or its commit would wait for nobody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// The sender.
    pub caller: Caller,
    /// Without it, the round has only a confirm step.
    pub append: Option<Append>,
    /// Sent about once a second, as part of the confirm step. The response then includes an [`Overview`].
    pub report: Option<Report>,
    /// The confirm step returns rows until their data reaches this size. With 0, it returns none.
    pub bytes_max: usize,
}

/// A batch to append, with everything that the engine needs to know about it. The engine never decodes `data`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The encoded [`crate::Batch`].
    pub data: Bytes,
    /// The SHA-256 of `data`.
    pub digest: Hash,
    /// The number of entries.
    pub entries: u32,
    /// The leases that the batch grants or renews.
    pub leases: Vec<LeaseId>,
    /// If set, the batch is refused unless this is still the current term.
    pub term: Option<Term>,
    /// See [`crate::Batch::new_leader`].
    pub new_leader: Option<MemberId>,
    /// The leases that the batch revokes because they have expired.
    pub expiries: Option<Expiries>,
}

/// Leases that the leader has found expired. They may only be revoked if nobody has granted or renewed them since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiries {
    /// The leases.
    pub leases: Vec<LeaseId>,
    /// The last row that the leader had *applied* when it decided.
    pub decided_at: u64,
}

/// A member's heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The last entry that it has applied.
    pub applied: LogIndex,
    /// The hash from its last compaction, for the corruption check.
    pub compaction: Option<CompactionHash>,
    /// The members to remove from the list: silent ones if the sender leads, or the sender itself when it stops. The
    /// engine may skip one whose row is locked.
    pub evicts: Vec<MemberId>,
}

/// The hash of the revisions that a compaction has visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionHash {
    /// The revision of the compaction.
    pub revision: Revision,
    /// The revision of the compaction before it.
    pub compact_revision: Revision,
    /// The hash.
    pub hash: u32,
}

/// The engine's answer. Except for [`Response::MustResume`], it may only be delivered after a synchronous commit has
/// succeeded without a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// A round has succeeded.
    Confirmed(Box<Confirmed>),
    /// One of the request's checks has failed, and a [`Resume`] will tell why. The append step may have succeeded.
    MustResume,
    /// The new epoch is in force, and the member can go on with rounds.
    Resumed {
        /// Identifies the server process, so it changes with each restart or failover.
        server: u64,
    },
    /// The server is not the one that the journal last ran on, and some members haven't shown their position to it yet.
    GateClosed,
    /// The member's position is before the first row that is kept, so it needs a snapshot.
    Trimmed,
    /// The journal accepts no more rounds. The list of members shows who has the most data.
    Halted(Halt, Vec<MemberRow>),
    /// The member has been removed.
    Removed,
    /// Another member's ID has the same [`crate::ID_BITS`].
    IdTaken,
    /// The journal now belongs to another cluster ID.
    Replaced,
}

/// The result of a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmed {
    /// The result of the append step, if there was one.
    pub appended: Option<Appended>,
    /// What the confirm step has read.
    pub rows: Rows,
    /// Present if the round had a [`Report`].
    pub overview: Option<Overview>,
}

/// A part of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rows {
    /// The rows that follow the caller's position, in order.
    pub rows: Vec<Row>,
    /// The end of the log, which is beyond `rows` if they reached the size limit.
    pub last: Position,
}

/// The result of an append step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Appended {
    /// The batch became the row with this number. It isn't safe until a confirm step has returned it.
    Row(u64),
    /// Nothing was appended, because another term has begun.
    TermEnded,
    /// Nothing was appended, because these leases of [`Expiries`] were granted or renewed after the decision, or because
    /// the rows that would tell are trimmed.
    Renewed(Vec<LeaseId>),
}

/// What members need to know about each other and about snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overview {
    /// The members in ascending order of ID, after the report was recorded.
    pub members: Vec<MemberRow>,
    /// [`Position::bytes`] of the newest snapshot.
    pub snapshot_bytes: u64,
}

/// A member, as the engine lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRow {
    /// Its ID.
    pub id: MemberId,
    /// Its name, URLs and version.
    pub profile: Profile,
    /// Counts its reports and resumes. Others judge it by whether this number moves, so no clocks are compared.
    pub heartbeat: u64,
    /// The epoch of its last resume. While that keeps rising, the member's requests are failing.
    pub epoch: u64,
    /// The applied index from its last report, or the index of its position if it has resumed since.
    pub applied: LogIndex,
    /// From its last report.
    pub compaction: Option<CompactionHash>,
    /// Whether it has confirmed rows that the journal no longer has.
    pub has_lost_rows: bool,
}

/// Why a journal accepts no more rounds. Only replacing the journal ends a halt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// The engine has lost confirmed rows, for example in an asynchronous failover.
    LostRows {
        /// The position of the first member that noticed, as (row, index).
        member: (u64, LogIndex),
        /// The end of the log at that time, as (row, index).
        journal: (u64, LogIndex),
    },
    /// `mainstay journal snapshot --seal` has stopped all writes.
    Sealed,
}

impl Halt {
    /// The member that has the most of the lost rows, or the last of several. The journal may have newer writes that this
    /// member lacks.
    pub fn member_with_most_data(members: &[MemberRow]) -> Option<&MemberRow> {
        let ahead = members.iter().filter(|member| member.has_lost_rows);
        ahead.max_by_key(|member| member.applied)
    }

    /// The names of all members that have as much as [`Halt::member_with_most_data`], as in `a and b`.
    pub fn holders(members: &[MemberRow]) -> Option<String> {
        let most = Halt::member_with_most_data(members)?.applied;
        let holders = members
            .iter()
            .rev()
            .filter(|member| member.has_lost_rows && member.applied == most);
        let mut names = Vec::from_iter(holders.map(|member| member.profile.name.as_str()));
        names.dedup();
        Some(names.join(" and "))
    }

    /// Says what has happened and what to do about it. The log, `doctor` and `journal status` all show this text.
    pub fn explain(&self, members: &[MemberRow]) -> String {
        let Halt::LostRows { member, journal } = self else {
            return "the journal was sealed, by a snapshot with --seal or by an import that hasn't finished. Unless its data has \
                    moved to another cluster, you can use it again as it is: run `mainstay journal snapshot sealed.db`, and \
                    then `mainstay journal import --replace sealed.db`"
                .to_owned();
        };
        let best = Halt::member_with_most_data(members).map(|member| &member.profile);
        let name =
            Halt::holders(members).unwrap_or_else(|| "the member that has halted the journal".to_owned());
        let url = best.and_then(|best| best.client_urls.first());
        format!(
            "the database has lost writes that it had confirmed, as happens after an asynchronous failover or a restore: \
             a member had reached entry {}, but the journal lacks that and ends at entry {}. The lost writes are on \
             {name}, so delete no data directory. To bring them back, run `mainstay snapshot save --endpoints={} \
             rescue.db` and then, with the members' journal settings, `mainstay journal import --replace --bump-revision \
             1000000000 rescue.db`. Nobody can log in with a password while the journal is halted, so if you need one, \
             import the file member/snap/db from that member's data directory instead of rescue.db. If the journal has \
             taken other writes since the loss, the import refuses to discard them, and explains your choices",
            member.1,
            journal.1,
            url.map_or("URL", String::as_str),
        )
    }
}
