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
//! checksums include the member's identity, so the slots of another history are ignored.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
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
/// How many revisions from before a time convince us that no earlier one is from after it.
const CONVINCING: i64 = 1000;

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
    Stamped,
    Approximate,
    /// The revision was written at an unknown time before.
    Bound,
}

#[derive(Clone, Copy)]
struct Slot {
    unix_ms: u64,
    timing: Timing,
    cause: Cause,
    author_offset: u64,
    author_sum: u32,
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
    /// Here, an author's offset is a position in `authors`.
    slots: Vec<(Revision, Slot)>,
    authors: Vec<u8>,
}

/// The newest file.
struct Writer {
    number: i64,
    file: File,
    end: u64,
    /// The offset and checksum of the authors that this process has added.
    known: HashMap<Vec<u8>, (u64, u32)>,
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
        let (unix_ms, timing) = match proposal.stamp.ok_or_else(seen) {
            Ok(stamp) => (stamp.unix_ms, Timing::Stamped),
            Err(seen) if seen.is_prompt => (seen.unix_ms, Timing::Approximate),
            Err(seen) => (seen.unix_ms, Timing::Bound),
        };
        let Pending { slots, authors } = &mut *lock(&self.pending);
        if slots.len() >= PENDING_MAX {
            return;
        }
        let stamp = proposal.stamp.unwrap_or_default();
        let author_offset = authors.len() as u64;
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
        let slot = Slot {
            unix_ms,
            timing,
            cause: proposal.cause(),
            author_offset,
            author_sum: 0,
        };
        slots.push((revision, slot));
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
        for run in slots.chunk_by(|(one, _), (next, _)| *one + 1 == *next && next.0 % SLOTS != 0) {
            let number = run[0].0.0 / SLOTS;
            let first = run[0].0.0 % SLOTS;
            let mut current = match writer.take().filter(|writer| writer.number == number) {
                Some(current) => current,
                None => self.begin_file(number)?,
            };
            let mut table = Vec::with_capacity(run.len() * SLOT_BYTES);
            let mut added = Vec::new();
            let mut last: (&[u8], _) = (&[], (0, 0));
            for (revision, slot) in run {
                let author = &authors[slot.author_offset as usize..];
                let author = &author[..parts(author).map_or(0, |(_, len)| len)];
                if author != last.0 {
                    let known = current.known.get(author).copied().unwrap_or_else(|| {
                        let new = (current.end + added.len() as u64, crc32c::crc32c(author));
                        added.extend_from_slice(author);
                        *current.known.entry(author.to_vec()).or_insert(new)
                    });
                    last = (author, known);
                }
                let (author_offset, author_sum) = last.1;
                table.extend(self.encode(
                    *revision,
                    Slot {
                        author_offset,
                        author_sum,
                        ..*slot
                    },
                ));
            }
            current.file.write_all_at(&added, current.end)?;
            current
                .file
                .write_all_at(&table, first as u64 * SLOT_BYTES as u64)?;
            current.end += added.len() as u64;
            if first == 0 {
                let oldest = (compacted.0 / SLOTS).min(number - FILES_MIN);
                for old in self.numbers().into_iter().filter(|old| *old < oldest) {
                    fs::remove_file(self.path(old))?;
                }
            }
            *writer = Some(current);
        }
        Ok(())
    }

    /// Everything that this member knows about a revision. This reads a file.
    pub fn origin(&self, revision: Revision) -> Origin {
        let Some((slot, file)) = self.slot(revision) else {
            return Origin::default();
        };
        let mut bytes = [0; AUTHOR_BYTES_MAX];
        let len = file.read_at(&mut bytes, slot.author_offset).unwrap_or(0);
        let is_intact = |(_, len): &(_, usize)| crc32c::crc32c(&bytes[..*len]) << 8 == slot.author_sum << 8;
        let ([address, user, certificate], _) = parts(&bytes[..len]).filter(is_intact).unwrap_or_default();
        Origin {
            unix_ms: (slot.timing != Timing::Bound).then_some(slot.unix_ms),
            is_approximate: slot.timing == Timing::Approximate,
            user: String::from_utf8_lossy(user).into_owned(),
            certificate: String::from_utf8_lossy(certificate).into_owned(),
            address: address_of(address),
            cause: slot.cause,
        }
    }

    /// Finds the last revision from before `unix_ms` in a store at revision `newest`, if this member can tell.
    ///
    /// Stamps come from several clocks, so they needn't ascend. We choose the cut that leaves the fewest of them on the
    /// wrong side, and the earliest of those. One wrong clock therefore doesn't move the cut far.
    pub fn cut(&self, unix_ms: u64, newest: Revision) -> Option<Cut> {
        drop(self.flush(Revision::ZERO));
        // `score` counts the revisions above the cut that are later than the time, minus those that are earlier.
        let mut score = 0;
        let mut best = (0, None);
        let mut above = Some((newest + 1, Timing::Stamped));
        let mut step = |revision: Revision, slot: Option<(u64, Timing)>| {
            let is_earlier = slot.is_some_and(|(time, _)| time < unix_ms);
            if score >= best.0 {
                let next = above.filter(|(next, _)| *next == revision + 1 && is_earlier);
                let cut = next.map(|(_, timing)| Cut {
                    revision,
                    is_approximate: timing != Timing::Stamped,
                });
                best = (score, cut);
            }
            let known = slot.filter(|(_, timing)| is_earlier || *timing != Timing::Bound);
            above = known.map(|(_, timing)| (revision, timing));
            score += known.map_or(0, |_| if is_earlier { -1 } else { 1 });
            score > best.0 - CONVINCING
        };
        let mut table = vec![0; TABLE_BYTES as usize];
        for number in self
            .numbers()
            .into_iter()
            .rev()
            .filter(|number| *number <= newest.0 / SLOTS)
        {
            let len = File::open(self.path(number)).and_then(|file| file.read_at(&mut table, 0));
            for (at, bytes) in table[..len.unwrap_or(0)].as_chunks().0.iter().enumerate().rev() {
                let revision = Revision(number * SLOTS + at as i64);
                let slot = || {
                    self.decode(revision, bytes)
                        .map(|slot| (slot.unix_ms, slot.timing))
                };
                if (Revision(2)..=newest).contains(&revision) && !step(revision, slot()) {
                    return best.1;
                }
            }
        }
        // Every store begins at revision 1.
        step(Revision(1), Some((0, Timing::Bound)));
        best.1
    }

    fn slot(&self, revision: Revision) -> Option<(Slot, File)> {
        drop(self.flush(Revision::ZERO));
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
        let place = slot.author_offset << 4 | (slot.timing as u64) << 2 | slot.cause as u64;
        let content = u128::from(slot.unix_ms.min((1 << 48) - 1))
            | u128::from(place as u32) << 48
            | u128::from(slot.author_sum & 0xff_ffff) << 80;
        (content | self.checksum(revision, content) << 104).to_le_bytes()
    }

    fn decode(&self, revision: Revision, bytes: &[u8; SLOT_BYTES]) -> Option<Slot> {
        let all = u128::from_le_bytes(*bytes);
        let content = all & ((1 << 104) - 1);
        let place = (all >> 48) as u32 as usize;
        let slot = Slot {
            unix_ms: content as u64 & ((1 << 48) - 1),
            timing: *[Timing::Stamped, Timing::Approximate, Timing::Bound].get(place >> 2 & 3)?,
            cause: CAUSES[place & 3],
            author_offset: place as u64 >> 4,
            author_sum: (content >> 80) as u32,
        };
        (all != 0 && all >> 104 == self.checksum(revision, content)).then_some(slot)
    }

    fn checksum(&self, revision: Revision, content: u128) -> u128 {
        let place = u128::from(self.identity) << 64 | u128::from(revision.0 as u64);
        (crc32c::crc32c([place.to_le_bytes(), content.to_le_bytes()].as_flattened()) >> 8).into()
    }
}

/// Splits the author at the start of `bytes` into its parts, and returns its length too.
fn parts(bytes: &[u8]) -> Option<([&[u8]; 3], usize)> {
    let mut rest = bytes;
    let mut next = || {
        let len = *rest.split_off_first()?;
        rest.split_off(..len.into())
    };
    let parts = [next()?, next()?, next()?];
    Some((parts, bytes.len() - rest.len()))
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
    fn authors_survive_a_restart_but_not_damage_another_history_or_old_age() {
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
