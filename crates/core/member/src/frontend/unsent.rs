//! Counts the memory of read responses that their clients have not received yet.
//!
//! No read waits for this memory, so a client that stops reading cannot delay another one. While memory is short, large
//! responses are read in pieces. A connection has its reads refused only if it holds much memory itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::read_queue::Permits;

/// Shorter responses are neither counted nor refused. The number of streams of a connection limits their memory.
pub(super) const COUNTED_BYTES_MIN: usize = 4 << 10;
/// The longest response that is always built in one piece.
pub(super) const SMALL_BYTES_MAX: usize = 256 << 10;
/// The memory of a member for longer responses in one piece. They need less CPU time, because each page is read once.
const WHOLE_BYTES_MAX: usize = 32 << 20;
/// A connection with more unsent bytes has its reads refused.
const CONNECTION_BYTES_MAX: usize = 256 << 20;
/// If the member has more unsent bytes, the limit of each connection is [`CONNECTION_BYTES_MIN`].
const MEMBER_BYTES_MAX: usize = 512 << 20;
const CONNECTION_BYTES_MIN: usize = 1 << 20;

/// The unsent bytes of one connection, and those of its member. It also stands for the connection in the queues of
/// large reads.
#[derive(Debug, Default)]
pub struct Unsent {
    connection: AtomicUsize,
    member: Arc<AtomicUsize>,
    is_json: bool,
    /// The connection's own permits for large reads.
    pub(super) read_permits: Arc<Permits>,
}

impl Unsent {
    /// The count of a new connection. All connections share `member`.
    pub fn new(member: Arc<AtomicUsize>) -> Arc<Unsent> {
        Arc::new(Unsent {
            member,
            ..Unsent::default()
        })
    }

    /// Like [`Unsent::new`], for the JSON gateway. A conversion needs several times the memory of its input, so all large
    /// responses are read in pieces.
    pub fn for_json(member: Arc<AtomicUsize>) -> Arc<Unsent> {
        Arc::new(Unsent {
            member,
            is_json: true,
            ..Unsent::default()
        })
    }

    /// Whether the connection must receive earlier responses before it gets another counted one.
    pub fn is_full(&self) -> bool {
        let own = self.connection.load(Ordering::Relaxed);
        own > CONNECTION_BYTES_MAX
            || own > CONNECTION_BYTES_MIN && self.member.load(Ordering::Relaxed) > MEMBER_BYTES_MAX
    }

    /// The longest response that may be built in one piece now.
    pub(super) fn whole_bytes_max(&self) -> usize {
        let free = WHOLE_BYTES_MAX.saturating_sub(self.member.load(Ordering::Relaxed));
        match self.is_json {
            true => SMALL_BYTES_MAX,
            false => free.max(SMALL_BYTES_MAX),
        }
    }

    /// Counts `bytes` until the result is dropped.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.connection.fetch_add(bytes, Ordering::Relaxed);
        self.member.fetch_add(bytes, Ordering::Relaxed);
        Reservation {
            unsent: Arc::clone(self),
            bytes,
        }
    }

    /// Returns the same bytes, and counts them until their last slice is dropped.
    pub fn count(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Counted {
            _reservation: self.reserve(bytes.len()),
            bytes,
        })
    }
}

#[derive(Debug)]
pub(super) struct Reservation {
    unsent: Arc<Unsent>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for budget in [&self.unsent.connection, &*self.unsent.member] {
            let reserved = budget.fetch_sub(self.bytes, Ordering::Relaxed);
            assert!(
                self.bytes <= reserved,
                "a response budget must not release more than was reserved"
            );
        }
    }
}

struct Counted {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
