//! Replays the log files of a `Span` (a restorable stretch of history) on top of one of its backups. At each time sample,
//! the store's revision must equal the revision that the cluster had, so a replay that diverges is caught early.

use mvcc::Event;
use state_machine::author::Origin;
use types::{LogIndex, Revision};

use super::Restorer;
use crate::error::Error;
use crate::inventory::Span;
use crate::log::entries::Entries;
use crate::log::format::{Decoder, TimeSample};
use crate::log::name::LogFile;
use crate::point::Point;
use crate::replayer::Replayer;
use crate::snapshot::Snapshot;

const BATCH_ENTRIES_MAX: usize = 2000;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// A replay ends at this index or at this revision, whichever is first.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    pub(super) index: LogIndex,
    pub(super) revision: Revision,
}

impl Goal {
    pub(super) fn index(index: LogIndex) -> Goal {
        Goal {
            index,
            revision: Revision::MAX,
        }
    }

    pub(super) fn is_reached(&self, point: &Point) -> bool {
        point.index >= self.index || point.revision >= self.revision
    }
}

type Open<'a> = Box<dyn Fn(&LogFile) -> Result<Decoder, Error> + 'a>;

pub(super) struct Replay<'a> {
    pub(super) replayer: Replayer,
    /// The point that the replay has reached. Its fingerprint isn't filled in.
    pub(super) reached: Point,
    /// The fingerprint of the last entry, or 0 if it is unknown.
    pub(super) fingerprint: u64,
    entries: Entries<'a, Open<'a>>,
}

impl Restorer<'_> {
    /// Prepares a replay from a backup. `goal` is only used to compute the total for progress reports.
    pub(super) fn replay<'a>(
        &'a self,
        span: &Span<'a>,
        base: Point,
        snapshot: Snapshot,
        goal: Goal,
    ) -> Result<Replay<'a>, Error> {
        let needed = span
            .files
            .iter()
            .filter(|file| file.to.index > base.index && !goal.is_reached(&file.from));
        let total = needed.fold(0, |sum, file| file.bytes.saturating_add(sum));
        let open: Open<'a> = Box::new(move |file| {
            self.open(file)
                .inspect(|_| (self.progress)("replaying", file.bytes, total))
        });
        Ok(Replay {
            replayer: snapshot.into_replayer(self.work_dir)?,
            reached: Point {
                fingerprint: 0,
                ..base
            },
            fingerprint: base.fingerprint,
            entries: Entries::new(self.archive, &span.files, base, open),
        })
    }
}

impl Replay<'_> {
    /// Applies entries until `goal` is reached. Calls `on_event` for each event, passing the timestamp of the time sample
    /// that covers it. After [`Error::Damaged`] or [`Error::Fork`], the replayer still holds a valid earlier state of
    /// the cluster.
    pub(super) fn run(
        &mut self,
        goal: Goal,
        on_event: &mut dyn FnMut(i64, &Event, Option<&Origin>),
    ) -> Result<(), Error> {
        while !goal.is_reached(&self.reached) {
            let (batch, sample) = self.next_batch(goal)?;
            let last_good = self.reached.revision;
            let refuse = |text| {
                Error::Replay(format!(
                    "{text}; the last state before that is --revision={last_good}"
                ))
            };
            let events = match self.replayer.apply_until(&batch, goal.revision) {
                Err(Error::Replay(text)) => return Err(refuse(text)),
                events => events?,
            };
            let (index, _, revision) = self.replayer.position();
            if index == sample.index && revision != sample.revision {
                return Err(refuse(format!(
                    "the entry {index} leads to revision {revision}, but the cluster had {}",
                    sample.revision
                )));
            }
            let origins = self
                .replayer
                .origins
                .as_mut()
                .map(std::mem::take)
                .unwrap_or_default();
            (events.events.iter())
                .for_each(|event| on_event(sample.time, event, origins.get(&event.rev.main)));
            let last = batch.iter().rfind(|entry| entry.index == index);
            self.fingerprint = last.map_or(0, crate::fingerprint);
            self.reached = Point {
                index,
                revision,
                time: sample.time,
                fingerprint: 0,
            };
        }
        Ok(())
    }

    /// Reads the next batch of entries. A batch never extends past a time sample or the goal's index.
    fn next_batch(&mut self, goal: Goal) -> Result<(Vec<wal::Entry>, TimeSample), Error> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        loop {
            let missing = || Error::Replay(format!("the log files end at {}", self.reached));
            let next = self.entries.next_entry()?.ok_or_else(missing)?;
            let is_last = next.entry.index == next.sample.index.min(goal.index);
            bytes += next.entry.data.len();
            batch.push(next.entry);
            if is_last || batch.len() == BATCH_ENTRIES_MAX || bytes >= BATCH_BYTES_MAX {
                self.replayer.set_rules(next.rules);
                return Ok((batch, next.sample));
            }
        }
    }
}
