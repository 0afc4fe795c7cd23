//! Limits the memory held by partially received requests on the peer port. Each sender has its own budget, so one that
//! never finishes its requests can't block the others. Senders that aren't known members also share an overall budget,
//! because anyone can pose as many of them. This module only does the accounting.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

use mutex::lock;
use types::MemberId;

/// Who sent a request. Like etcd, we believe the member ID in the request's headers, so only client certificates can
/// keep impostors out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sender {
    /// A known member of the cluster.
    Member(MemberId),
    /// A sender that claims to belong to this cluster, but isn't a member as far as we know.
    UnknownMember(Option<IpAddr>),
    /// The sender of a request to a path outside of `/raft`. Such requests do not name their sender.
    Unidentified(Option<IpAddr>),
}

/// A group of senders that share a combined budget on top of their individual ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Member(MemberId),
    UnknownMembers,
    Unidentified,
}

impl Sender {
    fn class(self) -> Class {
        match self {
            Sender::Member(id) => Class::Member(id),
            Sender::UnknownMember(_) => Class::UnknownMembers,
            Sender::Unidentified(_) => Class::Unidentified,
        }
    }

    /// How many bytes of partially received requests one sender may have. A known member gets room for four requests,
    /// because it sends up to four at a time (etcd: rafthttp/pipeline.go, connPerPipeline).
    fn bytes_max(self) -> u64 {
        match self {
            Sender::Member(_) => 4 * NORMAL_REQUEST_BYTES_MAX,
            Sender::UnknownMember(_) => 2 * NORMAL_REQUEST_BYTES_MAX,
            Sender::Unidentified(_) => NORMAL_REQUEST_BYTES_MAX / 2,
        }
    }
}

impl Class {
    fn bytes_max(self) -> u64 {
        match self {
            Class::Member(_) | Class::UnknownMembers => 4 * NORMAL_REQUEST_BYTES_MAX,
            Class::Unidentified => 2 * NORMAL_REQUEST_BYTES_MAX,
        }
    }
}

/// Requests above this size count as large. A single raft message can be up to 512 MiB, which fits into no budget. Each
/// `Class` of senders may therefore have one large request at a time that is exempt from its budget.
const NORMAL_REQUEST_BYTES_MAX: u64 = 32 << 20;

/// Tracks the bytes that each sender has reserved for partially received requests.
#[derive(Debug, Default)]
pub(crate) struct ReceiveBudget(Mutex<Reserved>);

#[derive(Debug, Default)]
struct Reserved {
    bytes: BTreeMap<Sender, u64>,
    /// The classes of senders that currently have a large request in progress. Each class may only have one.
    large: Vec<Class>,
}

impl Reserved {
    fn by_class(&self, class: Class) -> u64 {
        let in_class = self.bytes.iter().filter(|(sender, _)| sender.class() == class);
        in_class.map(|(_, bytes)| bytes).sum()
    }
}

/// The part of the budget that one unfinished request has reserved. Dropping it releases the bytes.
pub(crate) struct Reservation<'a> {
    budget: &'a ReceiveBudget,
    sender: Sender,
    /// How many bytes of the request have arrived so far.
    request_bytes: u64,
    /// Bytes charged to the budget. This stops growing once the request counts as large.
    reserved_bytes: u64,
    is_large: bool,
}

impl<'a> Reservation<'a> {
    pub(crate) fn new(budget: &'a ReceiveBudget, sender: Sender) -> Reservation<'a> {
        Reservation {
            budget,
            sender,
            request_bytes: 0,
            reserved_bytes: 0,
            is_large: false,
        }
    }

    /// Reserves more bytes. Returns `false` if the budget does not allow it.
    pub(crate) fn grow(&mut self, bytes: u64) -> bool {
        self.request_bytes += bytes;
        if self.is_large {
            return true;
        }
        let class = self.sender.class();
        let mut reserved = lock(&self.budget.0);
        if self.request_bytes > NORMAL_REQUEST_BYTES_MAX {
            self.is_large = !reserved.large.contains(&class);
            if self.is_large {
                reserved.large.push(class);
            }
            return self.is_large;
        }
        if reserved.by_class(class) + bytes > class.bytes_max() {
            return false;
        }
        let by_sender = reserved.bytes.entry(self.sender).or_default();
        if *by_sender + bytes > self.sender.bytes_max() {
            return false;
        }
        *by_sender += bytes;
        self.reserved_bytes += bytes;
        true
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut reserved = lock(&self.budget.0);
        if self.is_large {
            let class = self.sender.class();
            reserved.large.retain(|large| *large != class);
        }
        if let Some(by_sender) = reserved.bytes.get_mut(&self.sender) {
            *by_sender -= self.reserved_bytes;
            if *by_sender == 0 {
                reserved.bytes.remove(&self.sender);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn at(last: u8) -> Option<IpAddr> {
        Some(Ipv4Addr::new(10, 0, 0, last).into())
    }

    /// Opens requests of `each` bytes until one is refused, and returns how many were accepted.
    fn fill<'a>(
        budget: &'a ReceiveBudget,
        sender: Sender,
        each: u64,
        held: &mut Vec<Reservation<'a>>,
    ) -> u64 {
        for count in 0.. {
            let mut reservation = Reservation::new(budget, sender);
            if !reservation.grow(each) {
                return count;
            }
            held.push(reservation);
        }
        unreachable!("the budget has no limit");
    }

    #[test]
    fn unfinished_requests_do_not_block_other_senders() {
        let budget = ReceiveBudget::default();
        let mut held = Vec::new();
        for (sender, count) in [
            (Sender::UnknownMember(at(1)), 64),
            (Sender::UnknownMember(at(2)), 64),
            // All unknown members share a combined budget as large as that of one known member. The two senders above
            // have used it up, so these get nothing.
            (Sender::UnknownMember(at(3)), 0),
            (Sender::UnknownMember(None), 0),
            (Sender::Member(MemberId(1)), 128),
            (Sender::Member(MemberId(2)), 128),
            (Sender::Unidentified(at(1)), 16),
            (Sender::Unidentified(at(2)), 16),
            (Sender::Unidentified(None), 16),
        ] {
            assert_eq!(fill(&budget, sender, MIB, &mut held), count, "{sender:?}");
        }
        held.clear();
        let reserved = lock(&budget.0);
        assert!(
            reserved.bytes.is_empty() && reserved.large.is_empty(),
            "{reserved:?}"
        );
    }

    #[test]
    fn each_class_may_have_one_large_request_beyond_its_budget() {
        let budget = ReceiveBudget::default();
        let sender = Sender::Member(MemberId(1));
        let mut large = Reservation::new(&budget, sender);
        assert!((0..500).all(|_| large.grow(MIB)), "a message may be large");
        let mut usual: Vec<_> = (0..3).map(|_| Reservation::new(&budget, sender)).collect();
        assert!(
            usual.iter_mut().all(|reservation| reservation.grow(32 * MIB)),
            "the member's other messages go on"
        );
        assert!(!usual[0].grow(1), "there is a large request already");
        assert!(Reservation::new(&budget, Sender::UnknownMember(None)).grow(500 * MIB));
        drop(large);
        let mut next = Reservation::new(&budget, sender);
        assert!(next.grow(32 * MIB) && next.grow(MIB));
    }
}
