//! Whether a member can take part in writes, as it sees itself.

/// The first reason that keeps a member from accepting writes, if any. Alarms and fences aren't included, because
/// they concern the whole cluster. Health pages, metrics and the console all use this, so that none of them has to work out what a missing
/// leader means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// It knows a leader, and can write to its disks.
    Available,
    /// Its journal accepts no more writes.
    JournalHalted,
    /// Its journal hasn't confirmed a round recently.
    JournalUnreachable,
    /// It can read its journal, but not append to it.
    JournalReadOnly,
    /// A write to its WAL is hanging.
    WalStalled,
    /// It has no leader, and no space for its WAL.
    WalFull,
    /// It has no leader.
    NoLeader,
    /// It knows a leader, but one of its disks is full.
    DiskFull,
}

impl Availability {
    /// Whether the member can't use its journal. It then can't tell which of the other members are running.
    pub fn lacks_journal(self) -> bool {
        matches!(
            self,
            Availability::JournalHalted | Availability::JournalUnreachable
        )
    }

    /// Explains why the member can't append to its log, unless a missing leader is all that it knows. The text names no
    /// hosts or users, so anybody may read it.
    pub fn log_failure(self) -> Option<&'static str> {
        match self {
            Availability::JournalHalted => {
                Some("the journal is halted; run mainstay doctor to see what to do")
            }
            Availability::JournalUnreachable => {
                Some("the journal is unavailable; run mainstay doctor to see why")
            }
            Availability::JournalReadOnly => {
                Some("writes to the journal fail; run mainstay doctor to see why")
            }
            Availability::WalStalled => Some("the WAL disk does not respond"),
            Availability::WalFull => Some("no space left for the WAL"),
            Availability::Available | Availability::NoLeader | Availability::DiskFull => None,
        }
    }
}
