//! The rows of the log, their byte layout, and the hash chain that links them.

use bytes::{Buf, BufMut, Bytes};
use sha2::{Digest, Sha256};
use types::{ClusterId, LeaseId, LogIndex, Lookup, MemberId, Term};
use wal::{Entry, EntryKind};

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// A batch holds at most this many bytes, unless it consists of a single larger entry. It is also the most that one
/// request reads, unless the first row alone is larger.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// The largest entry, whatever `--max-request-bytes` says. Members refuse a response with a much larger row.
pub const ENTRY_BYTES_MAX: usize = 128 << 20;

/// What a row costs the engine besides its data, in bytes. It counts towards [`Position::bytes`], so that a log of tiny
/// rows gets trimmed too.
pub const ROW_OVERHEAD_BYTES: u64 = 200;

/// The first byte of a batch.
const FORMAT: u8 = 1;

/// The state of the log after one of its rows. Because of `chain`, it identifies the entire history up to that row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The row's number. Rows are numbered from 0, without gaps.
    pub row: u64,
    /// The SHA-256 of the previous row's chain hash, followed by the SHA-256 of this row's data.
    pub chain: Hash,
    /// The index of the last entry. A row that only renews leases doesn't change it.
    pub index: LogIndex,
    /// The current term.
    pub term: Term,
    /// The leader of that term. `MemberId::NONE` until the first election.
    pub leader: MemberId,
    /// The size of all rows so far, including trimmed ones: their data plus [`ROW_OVERHEAD_BYTES`] each.
    pub bytes: u64,
}

/// A row as the engine returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// See [`Position::row`].
    pub number: u64,
    /// See [`Position::chain`].
    pub chain: Hash,
    /// An encoded [`Batch`]. The engine may leave it empty for the row that the same round has appended.
    pub data: Bytes,
}

/// What one member appends at once. Its entries have no index or term yet, since those depend on where the row lands.
///
/// ```text
/// format (1) │ author (8) │ number (8) │ new leader or 0 (8) │ renewals (4) │ entries (4)
/// for each renewal:  lease ID (8)
/// for each entry:    0 = normal, 1 = membership change (1) │ length (4) │ data, as in the WAL
/// ```
///
/// Integers are big-endian, and the sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The member that appended it.
    pub author: MemberId,
    /// Counts the author's batches, so that it can recognize one whose outcome it didn't learn.
    pub number: u64,
    /// If set, the batch begins the next term with this leader, and its only entry is the term's empty first entry.
    pub new_leader: Option<MemberId>,
    /// The leases whose timers restart once the entries have been applied.
    pub renewals: Vec<LeaseId>,
    /// The kind and the data of each entry.
    pub entries: Vec<(EntryKind, Bytes)>,
}

/// A row that doesn't continue the log. Nothing from there on may be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("row {row} of the journal is damaged: {reason}")]
pub struct Damage {
    /// The number of the row.
    pub row: u64,
    /// What is wrong with it.
    pub reason: &'static str,
}

impl Position {
    /// Row 0 of a new journal, whose first snapshot is at `index` and `term`. That row has no data.
    pub fn first(cluster_id: ClusterId, index: LogIndex, term: Term) -> Position {
        Position {
            chain: Sha256::digest(cluster_id.0.to_be_bytes()).into(),
            index,
            term,
            ..Position::default()
        }
    }

    /// The position after one more row, with `entries` entries and `len` bytes of data whose SHA-256 is `digest`.
    pub fn after(&self, digest: &Hash, len: usize, entries: u32, new_leader: Option<MemberId>) -> Position {
        let chain = Sha256::new().chain_update(self.chain).chain_update(digest);
        Position {
            row: self.row.saturating_add(1),
            chain: chain.finalize().into(),
            index: LogIndex(self.index.0.saturating_add(entries.into())),
            term: Term(self.term.0.saturating_add(new_leader.is_some().into())),
            leader: new_leader.unwrap_or(self.leader),
            bytes: self.bytes.saturating_add(len as u64 + ROW_OVERHEAD_BYTES),
        }
    }

    /// The beginning of the chain hash, which an engine remembers after it has trimmed the row.
    pub fn fingerprint(&self) -> [u8; 8] {
        std::array::from_fn(|at| self.chain[at])
    }

    /// Compares this position with the fingerprint that an engine has for its row.
    pub fn matches(&self, fingerprint: Option<&[u8]>) -> Lookup<()> {
        match fingerprint {
            Some(fingerprint) if fingerprint == self.fingerprint() => Lookup::Found(()),
            Some(_) => Lookup::Absent,
            None => Lookup::Unknown(format!("the journal doesn't remember row {}", self.row)),
        }
    }

    /// Checks that `row` is the next row, moves past it, and returns its batch.
    ///
    /// # Errors
    ///
    /// Fails without moving if the row is out of order, has the wrong chain hash, or can't be decoded.
    pub fn advance(&mut self, row: &Row) -> Result<Batch, Damage> {
        let damage = |reason| Damage {
            row: self.row.saturating_add(1),
            reason,
        };
        if Some(row.number) != self.row.checked_add(1) {
            return Err(damage("it is missing"));
        }
        let batch = Batch::decode(row.data.clone());
        let (entries, new_leader) = batch
            .as_ref()
            .map_or((0, None), |batch| (batch.entries.len() as u32, batch.new_leader));
        let next = self.after(&Batch::digest(&row.data), row.data.len(), entries, new_leader);
        if next.chain != row.chain {
            return Err(damage("its chain hash doesn't match its data"));
        }
        let batch = batch
            .ok_or_else(|| damage("this version of Mainstay can't read it, so try a newer one first"))?;
        *self = next;
        Ok(batch)
    }
}

impl Batch {
    /// The SHA-256 of an encoded batch.
    pub fn digest(data: &[u8]) -> Hash {
        Sha256::digest(data).into()
    }

    /// The entries with their indexes and term. `position` is the position after this batch's row.
    pub fn entries_at(&self, position: &Position) -> impl Iterator<Item = Entry> {
        let first = position.index + 1 - self.entries.len() as u64;
        let term = position.term;
        let numbered = self.entries.iter().zip(0u64..);
        numbered.map(move |((kind, data), offset)| Entry {
            kind: *kind,
            term,
            index: first + offset,
            data: data.clone(),
        })
    }

    /// Encodes the batch as the data of a row.
    pub fn encode(&self) -> Bytes {
        let entries: usize = self.entries.iter().map(|(_, data)| 5 + data.len()).sum();
        let mut out = Vec::with_capacity(33 + 8 * self.renewals.len() + entries);
        out.put_u8(FORMAT);
        out.put_u64(self.author.0);
        out.put_u64(self.number);
        out.put_u64(self.new_leader.unwrap_or(MemberId::NONE).0);
        out.put_u32(self.renewals.len() as u32);
        out.put_u32(self.entries.len() as u32);
        for lease in &self.renewals {
            out.put_i64(lease.0);
        }
        for (kind, data) in &self.entries {
            out.put_u8(u8::from(*kind != EntryKind::Normal));
            out.put_u32(data.len() as u32);
            out.put_slice(data);
        }
        out.into()
    }

    /// Decodes the data of a row. Returns `None` if it isn't exactly one batch.
    pub fn decode(mut data: Bytes) -> Option<Batch> {
        if data.try_get_u8().ok()? != FORMAT {
            return None;
        }
        let mut batch = Batch {
            author: MemberId(data.try_get_u64().ok()?),
            number: data.try_get_u64().ok()?,
            new_leader: Some(MemberId(data.try_get_u64().ok()?)).filter(|id| *id != MemberId::NONE),
            ..Batch::default()
        };
        let renewals = data.try_get_u32().ok()?;
        let entries = data.try_get_u32().ok()?;
        for _ in 0..renewals {
            batch.renewals.push(LeaseId(data.try_get_i64().ok()?));
        }
        for _ in 0..entries {
            let kind = match data.try_get_u8().ok()? {
                0 => EntryKind::Normal,
                1 => EntryKind::ConfChange,
                _ => return None,
            };
            let len = data.try_get_u32().ok()? as usize;
            if len > data.len() {
                return None;
            }
            // Copy the entry, because the store keeps slices of it. A key that lives long would otherwise keep its whole
            // row in memory.
            batch.entries.push((kind, Bytes::copy_from_slice(&data[..len])));
            data.advance(len);
        }
        data.is_empty().then_some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch() -> Batch {
        Batch {
            author: MemberId(0xa1),
            number: 2,
            new_leader: None,
            renewals: vec![LeaseId(-2)],
            entries: vec![
                (EntryKind::Normal, Bytes::from_static(b"put")),
                (EntryKind::ConfChange, Bytes::from_static(b"c")),
            ],
        }
    }

    /// Journals outlive the version that wrote them, so the layout must not change by accident.
    #[test]
    fn the_layout_is_fixed() {
        let hex: String = batch()
            .encode()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let expected = "01 00000000000000a1 0000000000000002 0000000000000000 00000001 00000002 \
                        fffffffffffffffe 00 00000003 707574 01 00000001 63";
        assert_eq!(hex, expected.replace(' ', ""));
    }

    #[test]
    fn any_change_to_a_row_is_noticed() {
        let start = Position::first(ClusterId(7), LogIndex(10), Term(1));
        let data = batch().encode();
        let end = start.after(&Batch::digest(&data), data.len(), 2, None);
        let row = |data: Vec<u8>| Row {
            number: 1,
            chain: end.chain,
            data: data.into(),
        };
        let mut position = start;
        for at in 0..data.len() {
            let mut changed = data.to_vec();
            changed[at] ^= 0x80;
            assert_eq!(position.advance(&row(changed)).unwrap_err().row, 1);
            assert!(position.advance(&row(data[..at].to_vec())).is_err());
        }
        assert_eq!(position.advance(&row(data.to_vec())), Ok(batch()));
        assert_eq!(position, end);
        let indexes: Vec<u64> = batch().entries_at(&end).map(|entry| entry.index.0).collect();
        assert_eq!(indexes, [11, 12]);
        assert!(position.advance(&row(data.to_vec())).is_err(), "a repeated row");
    }
}
