//! Streams the response to a large read in pieces, so that it is never in memory as a whole.
//!
//! A gRPC message begins with its length, so we read the key-value pairs twice: first to measure them, and then piece by
//! piece, as fast as the client accepts them. A stored revision never changes, so both passes see the same bytes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bbolt::Location;
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use mvcc::{Rev, View, Wait};
use state_machine::wire::{message_len, put_prefix};
use types::Revision;

use super::encode::{self, RangeTail};
use super::read::{ANSWER_BYTES_MAX, Failure, Incomplete};
use super::read_queue::Permit;

/// The target size of a piece, in bytes. A member with very little client memory uses smaller pieces.
const PIECE_BYTES: usize = 256 << 10;
/// The member-wide allowance, in bytes, for buffering large responses. Beyond it they are streamed, which costs more CPU
/// time because pages are read repeatedly.
const WHOLE_BYTES_MAX: usize = 32 << 20;
/// A streamed response holds one of the few permits for large reads, and loses that permit if its client keeps it
/// waiting too long. The allowed wait grows by this much for each [`PIECE_BYTES`] read so far, up to 250 ms in total. A
/// client that accepts no data therefore hardly delays other reads.
const PATIENCE_PER_PIECE: Duration = Duration::from_millis(10);
const PATIENT_PIECES_MAX: usize = 25;

/// Pairs of at least this average size are read again by their offsets. Smaller pairs share a page with many others, which
/// the same piece often needs too.
const LOCATED_BYTES_MIN: usize = 2 << 10;

/// The forms in which a caller can deliver a large response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Delivery {
    /// Only as a single buffer.
    #[default]
    Whole,
    /// As a single buffer while the member has memory to spare, and otherwise as a [`StreamedResponse`].
    Either,
    /// Always as a [`StreamedResponse`]. This is for callers that would need too much memory to process a whole
    /// response at once. Converting one to JSON, for example, takes several times its size.
    Pieces,
}

/// Whose budget pays for a response, and how the response can be delivered.
#[derive(Clone, Debug, Default)]
pub(super) struct Recipient {
    pub(super) memory: Budget,
    pub(super) delivery: Delivery,
}

impl Recipient {
    /// The size up to which a response may currently be buffered whole, instead of being streamed. `None` if the caller
    /// can't accept a streamed response, so that there is no such threshold.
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

/// The target size of a piece, in bytes. Smaller responses are never streamed.
pub(super) fn piece_bytes(memory: &Budget) -> usize {
    PIECE_BYTES.min(memory.limit() / 128)
}

/// The unsent part of a large response. Concatenating its pieces gives the encoded message.
pub struct StreamedResponse {
    pieces: VecDeque<Part>,
    total_bytes: usize,
    read_bytes: usize,
    /// The total time spent waiting for the client.
    waited: Duration,
    /// The view of the store that the pieces are read from. None of the revisions that the response needs are compacted
    /// in it.
    view: Arc<View>,
    /// The state of the data file in which the pairs were measured. It keeps pages from being reused, so we only hold it
    /// while the client keeps up.
    measured: Option<bbolt::Snapshot>,
    oldest_revision: Revision,
    _reservation: Reservation,
    pub(super) permit: Option<Permit>,
}

/// One piece of the response, either already encoded or still to be read.
enum Part {
    /// Encoded fields other than key-value pairs.
    Encoded(Bytes),
    /// The pairs that had already been read when the response turned out to be too large.
    EncodedPairs(Bytes),
    /// Pairs that still have to be read, and their encoded size.
    Pairs {
        revs: Vec<Rev>,
        /// The location and length of each pair in the measured file, or nothing.
        places: Vec<(Location, usize)>,
        keys_only: bool,
        bytes: usize,
    },
}

impl StreamedResponse {
    /// Prepares a streamed response for the incomplete `read`, by measuring the key-value pairs that are still to be
    /// read from `view`. This may wait for the disk.
    pub(super) fn measure(
        view: Arc<View>,
        read: &Incomplete,
        memory: &Budget,
    ) -> Result<StreamedResponse, Failure> {
        let mut pieces = VecDeque::new();
        if let Some(succeeded) = read.succeeded {
            pieces.push_back(Part::Encoded(encode::read_txn_response(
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
            let mut range = vec![Part::Encoded(encode::range_response(&[], &head))];
            if !result.kvs.is_empty() {
                let pairs = encode::range_response(&result.kvs, &RangeTail::default());
                range.push(Part::EncodedPairs(pairs));
            }
            range.extend(split(&view, &result.unread, keys_only, piece_bytes(memory))?);
            range.push(Part::Encoded(encode::range_response(&[], &tail)));
            if read.succeeded.is_some() {
                let mut prefix = Vec::new();
                encode::put_range_op_prefix(&mut prefix, range.iter().map(Part::len).sum());
                pieces.push_back(Part::Encoded(prefix.into()));
            }
            pieces.extend(range);
        }
        let total_bytes = pieces.iter().map(Part::len).sum();
        if total_bytes > ANSWER_BYTES_MAX {
            return Err(Failure::TooLarge(total_bytes));
        }
        let longest = pieces.iter().map(Part::len).max().unwrap_or(0);
        let bytes = longest + pieces.iter().map(Part::memory_bytes).sum::<usize>();
        Ok(StreamedResponse {
            _reservation: memory.try_reserve(Purpose::Responses, memory.cap(bytes))?,
            pieces,
            total_bytes,
            read_bytes: 0,
            waited: Duration::ZERO,
            measured: Some(view.db.clone()),
            view,
            oldest_revision: read.oldest_revision,
            permit: None,
        })
    }

    /// The length of the whole message.
    pub fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    /// How much longer the response may wait for its client before it loses its permit (one of the limited slots for
    /// large reads). Returns `None` if it has no permit.
    pub fn patience(&self) -> Option<Duration> {
        let pieces = (self.read_bytes / PIECE_BYTES).clamp(1, PATIENT_PIECES_MAX) as u32;
        (self.permit.is_some()).then(|| (PATIENCE_PER_PIECE * pieces).saturating_sub(self.waited))
    }

    /// Records time spent waiting for the client. Returns true if this made the response give up its permit (its slot
    /// for a large read). The next poll of the frontend can then start another large read.
    pub fn note_wait(&mut self, wait: Duration) -> bool {
        self.waited += wait;
        self.patience() == Some(Duration::ZERO) && self.permit.take().is_some()
    }

    /// Switches to a newer view, so that the pages of the old view can be reused. Returns false and keeps the old view
    /// if the requested revision has been compacted since.
    pub fn move_to(&mut self, newer: Arc<View>) -> bool {
        // A compaction may rewrite the whole file, whose old pages we must not hold meanwhile.
        let is_compacted = newer.reader().compact_revision() != self.view.reader().compact_revision();
        self.measured.take_if(|_| self.permit.is_none() || is_compacted);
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
        self.read_bytes += self.pieces.front().map_or(0, Part::len);
        let (revs, keys_only) = match self.pieces.pop_front() {
            None => return Ok(None),
            Some(Part::Encoded(bytes) | Part::EncodedPairs(bytes)) => return Ok(Some(bytes)),
            Some(Part::Pairs {
                revs,
                places,
                keys_only,
                bytes,
            }) => match &self.measured {
                Some(file) if !places.is_empty() => return read_located(file, &places, bytes).map(Some),
                _ => (revs, keys_only),
            },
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

    /// Like [`StreamedResponse::read_next`], but skips the pieces without pairs. Each result is a
    /// `RangeResponse` that contains nothing but pairs, all from the same range.
    pub fn read_next_pairs(&mut self) -> Result<Option<Bytes>, mvcc::Error> {
        while let Some(Part::Encoded(_)) = self.pieces.front() {
            self.pieces.pop_front();
        }
        self.read_next()
    }
}

impl std::fmt::Debug for StreamedResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("StreamedResponse")
            .field(&self.total_bytes)
            .finish()
    }
}

impl Part {
    fn len(&self) -> usize {
        match self {
            Part::Encoded(bytes) | Part::EncodedPairs(bytes) => bytes.len(),
            Part::Pairs { bytes, .. } => *bytes,
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Part::Encoded(bytes) | Part::EncodedPairs(bytes) => bytes.len(),
            Part::Pairs { revs, places, .. } => size_of_val(&revs[..]) + size_of_val(&places[..]),
        }
    }
}

/// Encodes a piece of `bytes` bytes by reading its pairs straight into it.
fn read_located(
    file: &bbolt::Snapshot,
    places: &[(Location, usize)],
    bytes: usize,
) -> Result<Bytes, mvcc::Error> {
    let mut out = Vec::with_capacity(bytes);
    for &(location, len) in places {
        put_prefix(&mut out, 2, len);
        let start = out.len();
        out.resize(start + len, 0);
        file.read_located(&mut out[start..], location)?;
    }
    Ok(out.into())
}

/// Measures the encoded key-value pairs at `revs`, and groups them into pieces of about `piece_bytes`.
fn split(view: &View, revs: &[Rev], keys_only: bool, piece_bytes: usize) -> Result<Vec<Part>, mvcc::Error> {
    let mut places = vec![(None, 0); revs.len()];
    let mut seen = 0;
    let mut seen_bytes = 0;
    view.reader()
        .locate_records(revs, keys_only, Wait::Block, |position, kv, offset| {
            // A location costs a checksum, which would be wasted on a list of small pairs.
            (seen, seen_bytes) = (seen + 1, seen_bytes + kv.len());
            let offset = offset.filter(|_| 2 * seen_bytes >= seen * LOCATED_BYTES_MIN);
            places[position] = (offset.map(|offset| Location::new(&kv, offset)), kv.len());
            true
        })?;
    let mut pieces = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (end, (_, len)) in (1..).zip(&places) {
        bytes += message_len(2, *len);
        if bytes >= piece_bytes || end == revs.len() {
            let places = &places[start..end];
            let located = (bytes >= places.len() * LOCATED_BYTES_MIN).then(|| {
                places
                    .iter()
                    .map(|(location, len)| Some(((*location)?, *len)))
                    .collect()
            });
            pieces.push(Part::Pairs {
                places: located.flatten().unwrap_or_default(),
                revs: revs[start..end].to_vec(),
                keys_only,
                bytes,
            });
            (start, bytes) = (end, 0);
        }
    }
    Ok(pieces)
}
