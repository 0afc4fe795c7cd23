//! The time and author of each revision, in the files of `member/authors`.
//!
//! A file covers 65,536 revisions. It begins with a table that has a slot for each, followed by the distinct authors.
//! Numbers are little-endian.
//!
//! ```text
//! slot    | Unix ms: 6 | author's offset << 4 | timing << 2 | cause: 4 | author's checksum: 3 | slot's checksum: 3 |
//! author  | length: 1 | address | length: 1 | user | length: 1 | certificate |
//! ```
//!
//! Writing a slot again is harmless, and a slot with a wrong checksum counts as unknown. So the files need no recovery,
//! and are never synced: a power failure costs this member the last few seconds, which the others still have. The
//! checksums include the member's identity, so the slots of another cluster or member are ignored.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Mutex;

use mutex::lock;
use state_machine::author::{Cause, Origin, Proposal, address_of};
use types::Revision;

const SLOTS: i64 = 1 << 16;
const SLOT_BYTES: usize = 16;
const TABLE_BYTES: u64 = SLOTS as u64 * SLOT_BYTES as u64;
const AUTHOR_BYTES_MAX: usize = 3 * 256;
/// The newest files are kept even if their revisions are compacted, since `undo --at` can find those in the backups.
const FILES_MIN: i64 = 16;
/// How many revisions may wait in memory.
const PENDING_MAX: usize = 1 << 20;
/// [`Authors::cut`] stops searching once its score has fallen this far below the best. It has then passed so many
/// revisions from before the requested time that a better cut further back is unlikely.
const CONVINCING: i64 = 1000;

/// The fields of a slot, as the diagram above shows them.
const TIME: Bits = Bits { start: 0, len: 48 };
const CAUSE: Bits = Bits { start: 48, len: 2 };
const TIMING: Bits = Bits { start: 50, len: 2 };
const AUTHOR_OFFSET: Bits = Bits { start: 52, len: 28 };
const AUTHOR_CHECKSUM: Bits = Bits { start: 80, len: 24 };
const SLOT_CHECKSUM: Bits = Bits { start: 104, len: 24 };

/// The variants, in the order of their numbers in a slot.
const TIMINGS: [Timing; 3] = [Timing::Stamped, Timing::Approximate, Timing::Bound];
const CAUSES: [Cause; 4] = [
    Cause::Request,
    Cause::LeaseExpired,
    Cause::LeaseRevoked,
    Cause::LeaseEnded,
];

/// When a member has applied an entry without a stamp.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    /// The time.
    pub unix_ms: u64,
    /// Whether the member was keeping up with its cluster, so that the entry can't be much older.
    pub is_prompt: bool,
}

/// The state of the store at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The last revision from before that time.
    pub revision: Revision,
    /// Whether the next revision only has an approximate time.
    pub is_approximate: bool,
}

/// What a slot's time means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timing {
    /// The proposing member has put this time into the entry.
    Stamped,
    /// The entry has no stamp, but this member applied it promptly at this time.
    Approximate,
    /// An upper bound: the revision was written at some unknown earlier time.
    Bound,
}

#[derive(Clone, Copy)]
struct Time {
    unix_ms: u64,
    timing: Timing,
}

#[derive(Clone, Copy)]
struct Slot {
    time: Time,
    cause: Cause,
    author: StoredAuthor,
}

/// Where an author is in a file.
#[derive(Clone, Copy)]
struct StoredAuthor {
    offset: u64,
    checksum: u64,
}

/// The table of one member. Errors only make revisions unknown.
pub struct Authors {
    dir: PathBuf,
    identity: u64,
    pending: Mutex<Pending>,
    /// Lock this before `pending`.
    writer: Mutex<Option<Writer>>,
}

#[derive(Default)]
struct Pending {
    slots: Vec<PendingSlot>,
    /// The encoded authors share one buffer, so that a write needs no allocation.
    authors: Vec<u8>,
}

struct PendingSlot {
    revision: Revision,
    time: Time,
    cause: Cause,
    /// A part of [`Pending::authors`].
    author: Range<usize>,
}

/// The newest file.
struct Writer {
    number: i64,
    file: File,
    end: u64,
    /// The authors that this process has added.
    known: HashMap<Vec<u8>, StoredAuthor>,
}

impl Authors {
    /// Opens the table in `dir`. `identity` must change whenever the same revisions could stand for other writes.
    pub fn new(dir: PathBuf, identity: u64) -> Authors {
        Authors {
            dir,
            identity,
            pending: Mutex::default(),
            writer: Mutex::default(),
        }
    }

    /// Notes the origin of a new revision, in memory. `seen` is only called for an entry without a stamp.
    pub fn add(&self, revision: Revision, proposal: &Proposal<'_>, seen: impl FnOnce() -> Seen) {
        let (unix_ms, timing) = match proposal.stamp {
            Some(stamp) => (stamp.unix_ms, Timing::Stamped),
            None => match seen() {
                applied if applied.is_prompt => (applied.unix_ms, Timing::Approximate),
                applied => (applied.unix_ms, Timing::Bound),
            },
        };
        let Pending { slots, authors } = &mut *lock(&self.pending);
        if slots.len() >= PENDING_MAX {
            return;
        }
        let stamp = proposal.stamp.unwrap_or_default();
        let author_start = authors.len();
        let mut put = |bytes: &[u8]| {
            let len = u8::try_from(bytes.len()).unwrap_or(u8::MAX);
            authors.push(len);
            authors.extend_from_slice(&bytes[..len.into()]);
        };
        match stamp.address {
            Some(IpAddr::V4(address)) => put(&address.octets()),
            Some(IpAddr::V6(address)) => put(&address.octets()),
            None => put(&[]),
        }
        put(proposal.user);
        put(stamp.certificate);
        slots.push(PendingSlot {
            revision,
            time: Time { unix_ms, timing },
            cause: proposal.cause(),
            author: author_start..authors.len(),
        });
    }

    /// Notes that the store had reached `revision` at this time, unless more is known. Call this after a start or a
    /// snapshot, so that [`Authors::cut`] has an answer for the time before the next write. This reads a file.
    pub fn add_bound(&self, revision: Revision, unix_ms: u64) {
        if self.slot(revision).is_none() {
            let is_prompt = false;
            self.add(revision, &Proposal::default(), || Seen { unix_ms, is_prompt });
        }
    }

    /// Writes the new revisions to their files, and removes old files that only have revisions before `compacted`.
    ///
    /// # Errors
    /// If a file can't be written. Those revisions then remain unknown.
    pub fn flush(&self, compacted: Revision) -> io::Result<()> {
        let writer = &mut *lock(&self.writer);
        let Pending { slots, authors } = {
            let pending = &mut *lock(&self.pending);
            let next = Pending {
                slots: Vec::with_capacity(pending.slots.len()),
                authors: Vec::with_capacity(pending.authors.len()),
            };
            std::mem::replace(pending, next)
        };
        let are_adjacent = |one: &PendingSlot, next: &PendingSlot| {
            one.revision + 1 == next.revision && next.revision.0 % SLOTS != 0
        };
        for run in slots.chunk_by(are_adjacent) {
            let first = run[0].revision;
            let number = first.0 / SLOTS;
            // After an error, the writer may know authors that its file lacks, so we only put it back on success.
            let mut current = match writer.take() {
                Some(current) if current.number == number => current,
                _ => self.begin_file(number)?,
            };
            self.write_run(&mut current, run, &authors)?;
            if first.0 % SLOTS == 0 {
                self.remove_files_before((compacted.0 / SLOTS).min(number - FILES_MIN))?;
            }
            *writer = Some(current);
        }
        Ok(())
    }

    /// Writes the pending revisions, so that a read finds them. It removes no files, and an error only leaves those
    /// revisions unknown.
    fn flush_for_read(&self) {
        drop(self.flush(Revision::ZERO));
    }

    /// Writes adjacent slots, and those of their authors that the file doesn't have yet.
    fn write_run(&self, writer: &mut Writer, run: &[PendingSlot], authors: &[u8]) -> io::Result<()> {
        let mut table = Vec::with_capacity(run.len() * SLOT_BYTES);
        let mut added = Vec::new();
        let author_of = |slot: &PendingSlot| &authors[slot.author.clone()];
        // One author often makes many changes in a row, which then need only one lookup.
        for group in run.chunk_by(|one, next| author_of(one) == author_of(next)) {
            let author = writer.find_or_add(author_of(&group[0]), &mut added);
            for pending in group {
                debug_assert_eq!(
                    pending.revision.0 / SLOTS,
                    writer.number,
                    "a run stays within one file"
                );
                let slot = Slot {
                    time: pending.time,
                    cause: pending.cause,
                    author,
                };
                table.extend(self.encode(pending.revision, slot));
            }
        }
        let table_offset = (run[0].revision.0 % SLOTS) as u64 * SLOT_BYTES as u64;
        writer.file.write_all_at(&added, writer.end)?;
        writer.file.write_all_at(&table, table_offset)?;
        writer.end += added.len() as u64;
        Ok(())
    }

    fn remove_files_before(&self, oldest: i64) -> io::Result<()> {
        for old in self.numbers().into_iter().filter(|old| *old < oldest) {
            fs::remove_file(self.path(old))?;
        }
        Ok(())
    }

    /// Everything that this member knows about a revision. This reads a file.
    pub fn origin(&self, revision: Revision) -> Origin {
        let Some((slot, file)) = self.slot(revision) else {
            return Origin::default();
        };
        let mut bytes = [0; AUTHOR_BYTES_MAX];
        let len = file.read_at(&mut bytes, slot.author.offset).unwrap_or(0);
        let author = Author::parse(&bytes[..len], slot.author.checksum).unwrap_or_default();
        Origin {
            unix_ms: (slot.time.timing != Timing::Bound).then_some(slot.time.unix_ms),
            is_approximate: slot.time.timing == Timing::Approximate,
            user: String::from_utf8_lossy(author.user).into_owned(),
            certificate: String::from_utf8_lossy(author.certificate).into_owned(),
            address: address_of(author.address),
            cause: slot.cause,
        }
    }

    /// Finds the last revision from before `unix_ms` in a store at revision `newest`, if this member can tell.
    ///
    /// Stamps come from several clocks, so they needn't ascend. We choose the cut that leaves the fewest of them on the
    /// wrong side, and the earliest of those. One wrong clock therefore doesn't move the cut far.
    pub fn cut(&self, unix_ms: u64, newest: Revision) -> Option<Cut> {
        self.flush_for_read();
        let mut search = CutSearch::new(unix_ms, newest);
        let mut table = vec![0; TABLE_BYTES as usize];
        for number in self
            .numbers()
            .into_iter()
            .rev()
            .filter(|number| *number <= newest.0 / SLOTS)
        {
            let len = File::open(self.path(number)).and_then(|file| file.read_at(&mut table, 0));
            let (slots, _) = table[..len.unwrap_or(0)].as_chunks::<SLOT_BYTES>();
            for (at, bytes) in slots.iter().enumerate().rev() {
                let revision = Revision(number * SLOTS + at as i64);
                // No write creates revision 1, so it is visited separately below.
                if !(Revision(2)..=newest).contains(&revision) {
                    continue;
                }
                search.visit(revision, self.decode(revision, bytes).map(|slot| slot.time));
                if search.is_settled() {
                    return search.best;
                }
            }
        }
        // Every store begins at revision 1.
        let beginning = Time {
            unix_ms: 0,
            timing: Timing::Bound,
        };
        search.visit(Revision(1), Some(beginning));
        search.best
    }

    fn slot(&self, revision: Revision) -> Option<(Slot, File)> {
        self.flush_for_read();
        let file = File::open(self.path(revision.0 / SLOTS)).ok()?;
        let mut bytes = [0; SLOT_BYTES];
        let offset = u64::try_from(revision.0 % SLOTS).ok()? * SLOT_BYTES as u64;
        file.read_exact_at(&mut bytes, offset).ok()?;
        Some((self.decode(revision, &bytes)?, file))
    }

    fn begin_file(&self, number: i64) -> io::Result<Writer> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;
        let mut options = File::options();
        let file = options
            .write(true)
            .create(true)
            .mode(0o600)
            .open(self.path(number))?;
        Ok(Writer {
            number,
            end: file.metadata()?.len().max(TABLE_BYTES),
            file,
            known: HashMap::new(),
        })
    }

    fn path(&self, number: i64) -> PathBuf {
        self.dir.join(format!("{number:012x}"))
    }

    /// The numbers of all files, in ascending order.
    fn numbers(&self) -> Vec<i64> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let number = |entry: fs::DirEntry| i64::from_str_radix(entry.file_name().to_str()?, 16).ok();
        let mut numbers = Vec::from_iter(entries.filter_map(number).filter(|number| *number >= 0));
        numbers.sort_unstable();
        numbers
    }

    fn encode(&self, revision: Revision, slot: Slot) -> [u8; SLOT_BYTES] {
        let content = TIME.pack(slot.time.unix_ms.min(TIME.max()))
            | CAUSE.pack(slot.cause as u64)
            | TIMING.pack(slot.time.timing as u64)
            | AUTHOR_OFFSET.pack(slot.author.offset)
            | AUTHOR_CHECKSUM.pack(slot.author.checksum);
        (content | SLOT_CHECKSUM.pack(self.checksum(revision, content))).to_le_bytes()
    }

    fn decode(&self, revision: Revision, bytes: &[u8; SLOT_BYTES]) -> Option<Slot> {
        let all = u128::from_le_bytes(*bytes);
        let content = all & ((1 << SLOT_CHECKSUM.start) - 1);
        if all == 0 || SLOT_CHECKSUM.unpack(all) != self.checksum(revision, content) {
            return None;
        }
        Some(Slot {
            time: Time {
                unix_ms: TIME.unpack(all),
                timing: *TIMINGS.get(TIMING.unpack(all) as usize)?,
            },
            cause: CAUSES[CAUSE.unpack(all) as usize],
            author: StoredAuthor {
                offset: AUTHOR_OFFSET.unpack(all),
                checksum: AUTHOR_CHECKSUM.unpack(all),
            },
        })
    }

    /// The upper 24 bits of a CRC that also covers whose slot this is.
    fn checksum(&self, revision: Revision, content: u128) -> u64 {
        let place = u128::from(self.identity) << 64 | u128::from(revision.0 as u64);
        (crc32c::crc32c([place.to_le_bytes(), content.to_le_bytes()].as_flattened()) >> 8).into()
    }
}

impl Writer {
    /// Finds an encoded author in the file, or appends it to `added`, which the caller writes at the file's end.
    fn find_or_add(&mut self, author: &[u8], added: &mut Vec<u8>) -> StoredAuthor {
        if let Some(stored) = self.known.get(author) {
            return *stored;
        }
        let stored = StoredAuthor {
            offset: self.end + added.len() as u64,
            checksum: author_checksum(author),
        };
        added.extend_from_slice(author);
        self.known.insert(author.to_vec(), stored);
        stored
    }
}

/// The state of [`Authors::cut`], which visits the revisions from the newest to the oldest.
struct CutSearch {
    unix_ms: u64,
    /// How many of the visited revisions are later than the time, minus those that are earlier.
    score: i64,
    best_score: i64,
    /// The cut with that score, or `None` if a revision next to it is unknown.
    best: Option<Cut>,
    /// The cut just before the last visited revision, if we know on which side of the time that revision is.
    candidate: Option<Cut>,
}

impl CutSearch {
    fn new(unix_ms: u64, newest: Revision) -> CutSearch {
        CutSearch {
            unix_ms,
            score: 0,
            best_score: 0,
            best: None,
            candidate: Some(Cut {
                revision: newest,
                is_approximate: false,
            }),
        }
    }

    /// Judges the cut just after `revision`, and then adds the revision to the score. `time` is `None` if it is unknown.
    fn visit(&mut self, revision: Revision, time: Option<Time>) {
        let is_earlier = time.is_some_and(|time| time.unix_ms < self.unix_ms);
        let candidate = self.candidate.take();
        if self.score >= self.best_score {
            self.best_score = self.score;
            self.best = candidate.filter(|cut| cut.revision == revision && is_earlier);
        }
        // A bound that is later than the time doesn't tell us on which side the write was.
        if let Some(time) = time
            && (is_earlier || time.timing != Timing::Bound)
        {
            self.score += if is_earlier { -1 } else { 1 };
            self.candidate = Some(Cut {
                revision: revision - 1,
                is_approximate: time.timing != Timing::Stamped,
            });
        }
    }

    fn is_settled(&self) -> bool {
        self.best_score - self.score >= CONVINCING
    }
}

#[derive(Default)]
struct Author<'a> {
    address: &'a [u8],
    user: &'a [u8],
    certificate: &'a [u8],
}

impl Author<'_> {
    /// Reads the author at the start of `bytes`, if it has this checksum.
    fn parse(bytes: &[u8], checksum: u64) -> Option<Author<'_>> {
        let mut rest = bytes;
        let mut next = || {
            let len = *rest.split_off_first()?;
            rest.split_off(..len.into())
        };
        let author = Author {
            address: next()?,
            user: next()?,
            certificate: next()?,
        };
        let encoded = &bytes[..bytes.len() - rest.len()];
        (author_checksum(encoded) == checksum).then_some(author)
    }
}

/// The lower 24 bits of a CRC.
fn author_checksum(encoded: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(encoded)) & AUTHOR_CHECKSUM.max()
}

/// A bit field in a slot.
struct Bits {
    start: u32,
    len: u32,
}

impl Bits {
    fn max(&self) -> u64 {
        (1 << self.len) - 1
    }

    fn pack(&self, value: u64) -> u128 {
        u128::from(value & self.max()) << self.start
    }

    fn unpack(&self, slot: u128) -> u64 {
        (slot >> self.start) as u64 & self.max()
    }
}

#[cfg(test)]
mod tests {
    use state_machine::author::Stamp;

    use super::*;

    fn stamped(unix_ms: u64, user: &str) -> Proposal<'_> {
        let stamp = Stamp {
            unix_ms,
            address: Some([10, 0, 0, 7].into()),
            ..Stamp::default()
        };
        Proposal {
            user: user.as_bytes(),
            stamp: Some(stamp),
            ..Proposal::default()
        }
    }

    #[test]
    fn a_slot_keeps_the_format_of_version_1_2() {
        let slot = Slot {
            time: Time {
                unix_ms: 7,
                timing: Timing::Approximate,
            },
            cause: Cause::LeaseRevoked,
            author: StoredAuthor {
                offset: TABLE_BYTES,
                checksum: author_checksum(b"\x04\x0a\x00\x00\x07\x05alice\x00"),
            },
        };
        let encoded = Authors::new(PathBuf::new(), 1).encode(Revision(2), slot);
        assert_eq!(
            u128::from_le_bytes(encoded),
            0x3fd7_6c0e_5cb9_0100_0006_0000_0000_0007
        );
    }

    #[test]
    fn the_cut_is_only_known_between_two_known_revisions_and_outvotes_a_wrong_clock() {
        // Each word is a revision, starting at 2: a stamp, `~` for an approximate time, `<` for a bound, `?` for nothing.
        for (revisions, expected) in [
            ("", Some(1)),
            ("1 2 5 6", Some(3)),
            ("1 2", Some(3)),
            ("5 6", Some(1)),
            ("? 5", None),
            ("1 ? 5", None),
            ("1 ?", None),
            ("? 1 5 ? 7", Some(3)),
            ("? <2 5", Some(3)),
            ("1 <6 7", None),
            ("1 ~6 7", Some(2)),
            ("1 99 2 3 5", Some(5)),
            ("1 5 6 0 7", Some(2)),
            ("1 5 3 6", Some(2)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let authors = Authors::new(dir.path().to_owned(), 1);
            let mut newest = Revision(1);
            for word in revisions.split_whitespace() {
                newest += 1;
                if let Ok(unix_ms) = word.parse() {
                    authors.add(newest, &stamped(unix_ms, ""), || unreachable!());
                } else if let Ok(unix_ms) = word[1..].parse() {
                    let is_prompt = word.starts_with('~');
                    authors.add(newest, &Proposal::default(), || Seen { unix_ms, is_prompt });
                }
            }
            let expected = expected.map(|revision| Cut {
                revision: Revision(revision),
                is_approximate: revisions.contains('~'),
            });
            assert_eq!(authors.cut(4, newest), expected, "{revisions}");
        }
    }

    #[test]
    fn authors_survive_a_restart_but_not_damage_another_identity_or_old_age() {
        let dir = tempfile::tempdir().unwrap();
        let open = |identity| Authors::new(dir.path().to_owned(), identity);
        let authors = open(1);
        let revisions = [SLOTS - 2, SLOTS - 1, SLOTS, SLOTS + 1].map(Revision);
        for (revision, user) in revisions.into_iter().zip(["alice", "bob", "bob", ""]) {
            authors.add(revision, &stamped(7, user), || unreachable!());
        }
        authors.flush(Revision::ZERO).unwrap();
        let names = |authors: Authors| revisions.map(|at| authors.origin(at).author().unwrap_or_default());
        assert_eq!(
            names(open(1)),
            ["alice (10.0.0.7)", "bob (10.0.0.7)", "bob (10.0.0.7)", "10.0.0.7"]
        );
        assert_eq!(names(open(2)), [""; 4]);

        let file = File::options().write(true).open(authors.path(0)).unwrap();
        file.write_all_at(b"E", TABLE_BYTES + 6).unwrap();
        assert_eq!(names(open(1))[..2], ["", "bob (10.0.0.7)"]);

        for (file, compacted, left) in [(FILES_MIN + 1, 0, 0), (FILES_MIN + 2, SLOTS, 1)] {
            authors.add(Revision(file * SLOTS), &stamped(8, ""), || unreachable!());
            authors.flush(Revision(compacted)).unwrap();
            assert_eq!(authors.numbers()[0], left);
        }
    }
}
