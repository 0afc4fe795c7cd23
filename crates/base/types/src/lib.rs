//! Types for the numbers that must not be mixed up.
//!
//! Each type wraps the integer that etcd uses on the wire and on disk. Protobuf messages keep their bare integers, so
//! wrap a number where you parse it (`LogIndex(entry.index)`) and unwrap it where you encode it (`index.0`). Between
//! those two places, the compiler rejects a term that is passed as an index, or a lease ID that is passed as a revision.
//!
//! [`LogIndex`], [`Term`] and [`Revision`] are positions in a sequence. You can add a count to a position, and
//! subtracting two positions gives a count. Overflow behaves as it does for the integer.
//!
//! ```
//! use types::{LogIndex, MemberId};
//!
//! let applied = LogIndex(7);
//! let committed = LogIndex(10);
//! assert_eq!(committed - applied, 3);
//! assert_eq!(applied + 3, committed);
//! assert_eq!(applied.since(committed), 0);
//! assert_eq!(format!("{:x}", MemberId(255)), "ff");
//! ```
//!
//! [`ClusterId`], [`MemberId`] and [`LeaseId`] do not implement `Display`, because etcd prints them in hexadecimal in
//! some places and in decimal in others. Write `{id:x}` or `id.0` to choose.

mod lookup;

use std::fmt;
use std::ops::{Add, AddAssign, Sub, SubAssign};

pub use lookup::Lookup;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($int:ty): $($format:ident),*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        $(impl fmt::$format for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, f)
            }
        })*
    };
}

macro_rules! position {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        number!($(#[$doc])* $name($int): Debug, Display, LowerHex);

        impl $name {
            /// Zero, which comes before the first valid position in the sequence.
            pub const ZERO: Self = Self(0);
            /// The largest position, for ranges without an upper bound.
            pub const MAX: Self = Self(<$int>::MAX);

            /// How far this position is ahead of `earlier`, or 0 if it is not ahead.
            #[inline]
            pub fn since(self, earlier: Self) -> $int {
                if self > earlier { self.0.saturating_sub(earlier.0) } else { 0 }
            }

            /// Adds a count, or returns `None` on overflow. Use it for positions from a peer or a file.
            #[inline]
            pub fn checked_add(self, count: $int) -> Option<Self> {
                self.0.checked_add(count).map(Self)
            }

            /// Adds a count, stopping at the bounds of the integer.
            #[inline]
            pub fn saturating_add(self, count: $int) -> Self {
                Self(self.0.saturating_add(count))
            }

            /// Subtracts a count, stopping at the bounds of the integer.
            #[inline]
            pub fn saturating_sub(self, count: $int) -> Self {
                Self(self.0.saturating_sub(count))
            }

            /// The positions `self..end`.
            #[inline]
            pub fn until(self, end: Self) -> impl DoubleEndedIterator<Item = Self> + Clone {
                (self.0..end.0).map(Self)
            }

            /// The positions `self..=last`.
            #[inline]
            pub fn through(self, last: Self) -> impl DoubleEndedIterator<Item = Self> + Clone {
                (self.0..=last.0).map(Self)
            }
        }

        impl Add<$int> for $name {
            type Output = Self;
            #[inline]
            fn add(self, count: $int) -> Self {
                Self(self.0 + count)
            }
        }

        impl Sub<$int> for $name {
            type Output = Self;
            #[inline]
            fn sub(self, count: $int) -> Self {
                Self(self.0 - count)
            }
        }

        impl Sub for $name {
            type Output = $int;
            #[inline]
            fn sub(self, earlier: Self) -> $int {
                self.0 - earlier.0
            }
        }

        impl AddAssign<$int> for $name {
            #[inline]
            fn add_assign(&mut self, count: $int) {
                self.0 += count;
            }
        }

        impl SubAssign<$int> for $name {
            #[inline]
            fn sub_assign(&mut self, count: $int) {
                self.0 -= count;
            }
        }
    };
}

position! {
    /// The position of an entry in the Raft log. The first entry has index 1.
    LogIndex(u64)
}

position! {
    /// A Raft term. Each term has at most one leader.
    Term(u64)
}

position! {
    /// A revision of the key-value store, as clients see it. An empty store is at revision 1, and each transaction that
    /// changes keys adds one. In a request, 0 or less usually means "the current revision".
    Revision(i64)
}

number! {
    /// Identifies a cluster. Separate clusters can have the same ID, for example after `--force-new-cluster`.
    ClusterId(u64): Debug, LowerHex
}

number! {
    /// Identifies a member within its cluster.
    MemberId(u64): Debug, LowerHex
}

number! {
    /// Identifies a lease. Clients may choose the ID, so it can be negative.
    LeaseId(i64): Debug, LowerHex
}

impl MemberId {
    /// The ID that stands for "no member". For example, it is the leader ID while an election is in progress.
    pub const NONE: MemberId = MemberId(0);

    const REPLICA_PREFIX: u64 = 0x4ead_0000_0000_0000;
    const REPLICA_BITS: u64 = 0xff_ffff;

    /// Whether this is the ID of a read replica, a learner that serves clients and never becomes a voter.
    ///
    /// In hexadecimal, these IDs begin with `4ead000000`. The ID is the only record of the role, because it is the one
    /// attribute that etcd's files and messages are sure to keep (see docs/decisions/read-replicas.md). Other IDs are
    /// hashes, and have this prefix once in a trillion.
    pub const fn is_replica(self) -> bool {
        self.0 & !MemberId::REPLICA_BITS == MemberId::REPLICA_PREFIX
    }

    /// The replica ID that has the same low 24 bits as this ID.
    #[must_use]
    pub const fn to_replica(self) -> MemberId {
        MemberId(MemberId::REPLICA_PREFIX | self.0 & MemberId::REPLICA_BITS)
    }
}

impl LeaseId {
    /// The ID that stands for "no lease", so a key with this ID never expires. In a request to grant a lease, it asks
    /// the member to choose an ID.
    pub const NONE: LeaseId = LeaseId(0);
}
