//! After a power failure, some disks return an old version of the data file because a sync was lost. If the WAL has all
//! entries that the file lacks, the member must start as usual. Otherwise it may refuse to start.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::version::ReleaseLine;
use disk::mem::{CrashMode, MemDisk};
use disk::{Disk, Open};
use types::{LogIndex, MemberId, Term};
use wal::{Record, Records};

use crate::corruption_scenario;
use crate::coverage::Counter;
use crate::disk_corruption::{self, Corruption};
use crate::faults::{self, Fault};
use crate::simulation::{Event, Simulation};
use crate::state_checker::StateChecker;
use crate::wal_checker::WalContent;

/// A copy of a member's data file.
#[derive(Debug)]
pub struct OldDataFile {
    id: MemberId,
    line: ReleaseLine,
    content: Vec<u8>,
    /// The applied index of the file.
    applied: LogIndex,
}

/// Begins the fault by saving a copy of a member's data file. When the fault ends, this outdated copy replaces the real
/// file.
pub(crate) fn begin(sim: &mut Simulation, node_index: usize) {
    let node = &mut sim.nodes[node_index];
    let Some(id) = node.id().filter(|_| node.health.is_healthy()) else {
        return;
    };
    let path = node.config.db_path();
    // Copy only synced data, because unsynced pages may come from different commits.
    let synced = node.disk.crash(0, CrashMode::LoseUnsynced);
    let Some((content, applied)) = disk_corruption::content(&synced, &path).zip(applied(&synced, &path))
    else {
        return;
    };
    node.old_data_file = Some(OldDataFile {
        id,
        line: node.config.line,
        content,
        applied,
    });
    let span = Duration::from_millis(sim.rng.u64(100..6000));
    sim.after(span, Event::EndFault(Fault::OldDataFile(node_index)));
}

/// Crashes the machine and replaces the data file by the old copy.
pub(crate) fn end(sim: &mut Simulation, node_index: usize) {
    let node = &mut sim.nodes[node_index];
    let Some(old) = node.old_data_file.take() else {
        return;
    };
    // Skip the fault if the member has since been replaced or has changed release, because the saved copy would then
    // belong to another member or might have another format.
    let is_same = node.id() == Some(old.id) && node.config.line == old.line;
    if sim.settling || !is_same || !node.health.is_healthy() {
        return;
    }
    let log = Gap::read(&node.disk, &node.config.wal_dir(), old.applied);
    let must_start = log.is_filled(&sim.state_checker);
    if !must_start && !corruption_scenario::may_corrupt(sim, node_index) {
        return;
    }
    sim.crash(node_index, None);
    let delay = Duration::from_millis(sim.rng.u64(10..3000));
    sim.after(delay, Event::Start(node_index));
    let node = &sim.nodes[node_index];
    let path = node.config.db_path();
    node.disk.set_space(None);
    node.disk.lack_no_room();
    if let Err(error) = replace(&node.disk, &path, &old.content) {
        return sim.fail(format!(
            "m{node_index}: the old data file cannot be written: {error}"
        ));
    }
    let description = format!(
        "has applied entry {}, the newest snapshot is at {}",
        old.applied, log.snapshot
    );
    if must_start {
        let count = match log.snapshot > old.applied {
            true => Counter::DataFilesBehindSnapshot,
            false => Counter::DataFilesSetBack,
        };
        return faults::report(
            sim,
            count,
            format!("the data file of m{node_index} {description}"),
        );
    }
    let before = WalContent::read(&node.disk, &node.config.wal_dir());
    let corruption = Corruption {
        path,
        description,
        undetectable: false,
    };
    corruption_scenario::record_damage(sim, node_index, old.id, Some(before), &corruption);
}

fn replace(disk: &MemDisk, path: &Path, content: &[u8]) -> std::io::Result<()> {
    let file = disk.open(path, Open::Truncate)?;
    file.write_at(content, 0)?;
    disk.settle();
    Ok(())
}

/// The applied index of a data file.
fn applied(disk: &MemDisk, path: &Path) -> Option<LogIndex> {
    let disk: Arc<dyn Disk> = disk.shared();
    let options = bbolt::Options {
        read_only: true,
        ..bbolt::Options::default()
    };
    let db = bbolt::Db::open(&disk, path, options).ok()?;
    let (index, _) = mvcc::schema::consistent_index(&db.snapshot()).ok()?;
    Some(index)
}

/// The part of the WAL between an old data file's applied index and the newest snapshot record.
struct Gap {
    /// The newest snapshot record at or before the file's applied index. The member replays the WAL from there.
    from: Option<LogIndex>,
    /// The index of the newest snapshot record.
    snapshot: LogIndex,
    /// The terms of the entries in the WAL, by index.
    terms: BTreeMap<LogIndex, Term>,
    /// Whether a snapshot record or the data file has term 1, as it would after a restore. In that case the member
    /// doesn't use the WAL to bring an old file up to date.
    looks_restored: bool,
}

impl Gap {
    fn read(disk: &MemDisk, wal_dir: &Path, applied: LogIndex) -> Gap {
        let disk = disk.crash(0, CrashMode::KeepAll);
        let (mut snapshots, mut commit) = (Vec::new(), LogIndex::ZERO);
        let (mut terms, mut looks_restored) = (BTreeMap::new(), false);
        if let Ok(mut records) = Records::open(&disk, wal_dir) {
            while let Ok(Some(located)) = records.next() {
                match located.record() {
                    Ok(Record::Entry(entry)) => {
                        terms.split_off(&entry.index);
                        terms.insert(entry.index, entry.term);
                    }
                    Ok(Record::State(state)) => commit = state.commit,
                    Ok(Record::Snapshot(snapshot)) => {
                        looks_restored |= snapshot.index > LogIndex::ZERO && snapshot.term == Term(1);
                        snapshots.push(snapshot.index);
                    }
                    _ => {}
                }
            }
        }
        snapshots.retain(|snapshot| *snapshot <= commit);
        Gap {
            looks_restored: looks_restored || terms.get(&applied) == Some(&Term(1)),
            from: snapshots
                .iter()
                .copied()
                .filter(|snapshot| *snapshot <= applied)
                .max()
                // As in etcd, a replay can only begin at a record whose index a segment still covers.
                .filter(|from| Records::open_from(&disk, wal_dir, *from).is_ok()),
            snapshot: snapshots.into_iter().max().unwrap_or_default(),
            terms,
        }
    }

    /// Whether the WAL holds the committed version of every entry that the old data file lacks. A follower that caught
    /// up from a snapshot may instead still have old, uncommitted entries at those indexes.
    fn is_filled(&self, state_checker: &StateChecker) -> bool {
        let is_right = |index: LogIndex| {
            let committed = state_checker.entry_terms(index).map(|(term, _)| term);
            committed.is_some() && self.terms.get(&index).copied() == committed
        };
        self.from
            .filter(|from| *from == self.snapshot || !self.looks_restored)
            .is_some_and(|from| (from + 1).through(self.snapshot).all(is_right))
    }
}
