//! The response to a large read, which is never in memory as a whole.
//!
//! A gRPC message begins with its length. So the pairs are read twice: once to measure them, and then piece by piece, as
//! fast as the client accepts them. The pair of a revision never changes, so both passes read the same bytes.

use std::collections::VecDeque;
use std::sync::Arc;

use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use mvcc::{Rev, View, Wait};
use state_machine::wire::message_len;
use types::Revision;

use super::Context;
use super::encode::{self, RangeTail};
use super::read::{ANSWER_BYTES_MAX, Failure, Incomplete};
use super::read_queue::Permit;

/// A piece ends with the pair that makes it this long. It is shorter if the member has very little client memory.
const PIECE_BYTES: usize = 256 << 10;
/// Longer responses are built in one piece only while all unsent ones fit into this much memory. That takes less CPU
/// time, because each page is read once.
const WHOLE_BYTES_MAX: usize = 32 << 20;

/// How a caller can deliver a large response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Delivery {
    /// Only in one piece.
    #[default]
    Whole,
    /// In one piece while the member has memory to spare, and otherwise in [`Pieces`].
    Either,
    /// Always in [`Pieces`]. A conversion to JSON, for example, needs several times the memory of its input.
    Pieces,
}

/// The client of a read, as far as it matters for the memory of the response.
#[derive(Clone, Debug, Default)]
pub(super) struct Recipient {
    pub(super) memory: Budget,
    pub(super) delivery: Delivery,
}

impl Recipient {
    pub(super) fn of(context: &Context) -> Recipient {
        Recipient {
            memory: context.memory.clone(),
            delivery: context.delivery,
        }
    }

    /// The longest response that may be built in one piece now, or `None` if there is no other way.
    pub(super) fn whole_bytes_max(&self) -> Option<usize> {
        let spare = WHOLE_BYTES_MAX
            .min(self.memory.limit() / 32)
            .saturating_sub(self.memory.total_for(Purpose::Responses));
        match self.delivery {
            Delivery::Whole => None,
            Delivery::Either => Some(spare.max(piece_bytes(&self.memory))),
            Delivery::Pieces => Some(piece_bytes(&self.memory)),
        }
    }
}

/// The length of a piece. No shorter response is divided.
pub(super) fn piece_bytes(memory: &Budget) -> usize {
    PIECE_BYTES.min(memory.limit() / 128)
}

/// The rest of a response. The pieces, one after the other, are the encoded message.
pub struct Pieces {
    pieces: VecDeque<Piece>,
    total_bytes: usize,
    /// A view that has all revisions of the pieces.
    view: Arc<View>,
    oldest_revision: Revision,
    _reservation: Reservation,
    pub(super) permit: Option<Permit>,
}

enum Piece {
    /// Fields other than pairs.
    Encoded(Bytes),
    /// Pairs that were read before the response became too large.
    EncodedPairs(Bytes),
    Pairs {
        revs: Vec<Rev>,
        keys_only: bool,
        bytes: usize,
    },
}

impl Pieces {
    /// Measures the unread pairs of `read`, which is a result of `view`. May wait for the disk.
    pub(super) fn measure(view: Arc<View>, read: &Incomplete, memory: &Budget) -> Result<Pieces, Failure> {
        let mut pieces = VecDeque::new();
        if let Some(succeeded) = read.succeeded {
            pieces.push_back(Piece::Encoded(encode::read_txn_response(
                read.header,
                succeeded,
                &[],
            )));
        }
        for (result, &keys_only) in read.results.iter().zip(&read.keys_only) {
            let mut tail = read.tail_of(result);
            let head = RangeTail {
                header: tail.header.take(),
                ..RangeTail::default()
            };
            let mut range = vec![Piece::Encoded(encode::range_response(&[], &head))];
            if !result.kvs.is_empty() {
                let pairs = encode::range_response(&result.kvs, &RangeTail::default());
                range.push(Piece::EncodedPairs(pairs));
            }
            range.extend(split(&view, &result.unread, keys_only, piece_bytes(memory))?);
            range.push(Piece::Encoded(encode::range_response(&[], &tail)));
            if read.succeeded.is_some() {
                let mut prefix = Vec::new();
                encode::put_range_op_prefix(&mut prefix, range.iter().map(Piece::len).sum());
                pieces.push_back(Piece::Encoded(prefix.into()));
            }
            pieces.extend(range);
        }
        let total_bytes = pieces.iter().map(Piece::len).sum();
        if total_bytes > ANSWER_BYTES_MAX {
            return Err(Failure::TooLarge(total_bytes));
        }
        let longest = pieces.iter().map(Piece::len).max().unwrap_or(0);
        let bytes = longest + pieces.iter().map(Piece::memory_bytes).sum::<usize>();
        Ok(Pieces {
            _reservation: memory.try_reserve(Purpose::Responses, memory.cap(bytes))?,
            pieces,
            total_bytes,
            view,
            oldest_revision: read.oldest_revision,
            permit: None,
        })
    }

    /// The length of the whole message.
    pub fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    /// Whether other large reads may be waiting for the end of this response.
    pub fn has_permit(&self) -> bool {
        self.permit.is_some()
    }

    /// Lets another large read start at the next poll of the frontend. Call it if the client is slow.
    pub fn release_permit(&mut self) {
        self.permit = None;
    }

    /// Continues on a newer view, so that the pages of the old one can be reused. Returns false and keeps the old view if
    /// the revision of the read is compacted in the newer one.
    pub fn move_to(&mut self, newer: Arc<View>) -> bool {
        let is_readable = newer.reader().check_revision(self.oldest_revision).is_ok();
        if is_readable {
            self.view = newer;
        }
        is_readable
    }

    /// Reads the next piece, or returns `None` at the end. May wait for the disk.
    ///
    /// # Errors
    /// The data file cannot be read. The member must stop.
    pub fn read_next(&mut self) -> Result<Option<Bytes>, mvcc::Error> {
        let (revs, keys_only) = match self.pieces.pop_front() {
            None => return Ok(None),
            Some(Piece::Encoded(bytes) | Piece::EncodedPairs(bytes)) => return Ok(Some(bytes)),
            Some(Piece::Pairs { revs, keys_only, .. }) => (revs, keys_only),
        };
        let mut kvs = vec![Bytes::new(); revs.len()];
        self.view
            .reader()
            .visit_records(&revs, keys_only, Wait::Block, |position, kv| {
                kvs[position] = kv;
                true
            })?;
        Ok(Some(encode::range_response(&kvs, &RangeTail::default())))
    }

    /// Like [`Pieces::read_next`], but skips the pieces without pairs. The result is a `RangeResponse` with only pairs,
    /// which belong to one range.
    pub fn read_next_pairs(&mut self) -> Result<Option<Bytes>, mvcc::Error> {
        while let Some(Piece::Encoded(_)) = self.pieces.front() {
            self.pieces.pop_front();
        }
        self.read_next()
    }
}

impl std::fmt::Debug for Pieces {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Pieces").field(&self.total_bytes).finish()
    }
}

impl Piece {
    fn len(&self) -> usize {
        match self {
            Piece::Encoded(bytes) | Piece::EncodedPairs(bytes) => bytes.len(),
            Piece::Pairs { bytes, .. } => *bytes,
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Piece::Encoded(bytes) | Piece::EncodedPairs(bytes) => bytes.len(),
            Piece::Pairs { revs, .. } => size_of_val(&revs[..]),
        }
    }
}

/// Measures the pairs of `revs`, and divides them into pieces.
fn split(view: &View, revs: &[Rev], keys_only: bool, piece_bytes: usize) -> Result<Vec<Piece>, mvcc::Error> {
    let mut lengths = vec![0; revs.len()];
    view.reader()
        .visit_records(revs, keys_only, Wait::Block, |position, kv| {
            lengths[position] = message_len(2, kv.len());
            true
        })?;
    let (mut pieces, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (end, length) in (1..).zip(lengths) {
        bytes += length;
        if bytes >= piece_bytes || end == revs.len() {
            pieces.push(Piece::Pairs {
                revs: revs[start..end].to_vec(),
                keys_only,
                bytes,
            });
            (start, bytes) = (end, 0);
        }
    }
    Ok(pieces)
}
