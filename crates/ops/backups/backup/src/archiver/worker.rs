//! Carries out the actions of the [`crate::Archiver`]. It makes no decisions, and every call may block.

use std::ops::Range;

use types::LogIndex;
use wal::CommittedReader;

use super::protocol::{Action, Outcome};
use crate::archive::Archive;
use crate::checksum::OnProgress;
use crate::draft::{Cluster, Draft};
use crate::error::Error;
use crate::log::format::{Header, without_content};
use crate::log::name::Folder;
use crate::replayer::Rules;
use crate::settings::Settings;

/// Everything that an action needs.
pub struct Worker<'a> {
    /// The target.
    pub archive: &'a Archive,
    /// The settings of the member.
    pub settings: &'a Settings,
    /// The member and its peers.
    pub cluster: &'a dyn Cluster,
    /// The member's WAL. Keep the reader between actions, because it remembers its position.
    pub wal: &'a mut CommittedReader,
    /// The member settings that affect the results of entries, and that a replay therefore has to reproduce.
    pub rules: Rules,
    /// Returns the index ranges of entries that had no effect, such as refused writes, in ascending order. These
    /// entries are uploaded without their content.
    pub void_entries: &'a dyn Fn() -> Vec<Range<LogIndex>>,
    /// Receives the progress of a backup.
    pub progress: OnProgress<'a>,
    /// Called with the local copy of the data before it is uploaded.
    pub on_draft: &'a dyn Fn(&Draft),
}

impl Worker<'_> {
    /// Carries out one action.
    pub fn run(&mut self, action: Action) -> Result<Outcome, Error> {
        match action {
            Action::FindEnd(known) => self.archive.log_end(known.as_ref()).map(Outcome::End),
            Action::ReadEntry(index, sample) => {
                let entries = self
                    .wal
                    .read(index, (sample.index, sample.term))
                    .map_err(Error::Wal)?;
                let entry = entries.and_then(|mut entries| entries.next()).transpose();
                entry.map(Outcome::Entry).map_err(Error::Wal)
            }
            Action::ListBackups => self.archive.catalog().map(Outcome::Catalog),
            Action::Upload {
                folder,
                from,
                samples,
            } => {
                let rules = self.rules;
                self.upload(folder, &Header { from, samples, rules })
            }
            Action::ListAll => self.archive.inventory().map(Outcome::Inventory),
            Action::BackUp => self.back_up(),
            Action::Prune(now) => self.prune(now),
            Action::ExchangeRecords(known) => self.archive.exchange_records(known).map(Outcome::Standing),
            Action::RecordLoss(loss) => self
                .archive
                .record_loss(loss)
                .map(|()| Outcome::LossRecorded(loss)),
            Action::FindHeartbeat => self.archive.last_heartbeat().map(Outcome::LastHeartbeat),
            Action::Beat(beat) => self
                .archive
                .store_heartbeat(beat, self.settings.prunes)
                .map(Outcome::HeartbeatStored),
        }
    }

    fn upload(&mut self, folder: Folder, header: &Header) -> Result<Outcome, Error> {
        let mut entries = None;
        if let Some(last) = header.samples.last() {
            let read = self.wal.read(header.from.index + 1, (last.index, last.term));
            entries = read.map_err(Error::Wal)?;
            if entries.is_none() {
                return Ok(Outcome::EntriesMissing);
            }
        }
        let void = (self.void_entries)();
        let strip = |entry: wal::Entry| {
            let run = void.get(void.partition_point(|run| run.end <= entry.index));
            match run.is_some_and(|run| run.contains(&entry.index)) {
                true => without_content(entry),
                false => entry,
            }
        };
        let entries = &mut entries.into_iter().flatten().map(|entry| entry.map(strip));
        let Settings {
            options,
            work_dir,
            prunes,
            ..
        } = self.settings;
        let file = self
            .archive
            .store_log(folder, header, entries, &options.recipients, work_dir)?;
        if *prunes {
            // Ignore errors. A receipt only records that a log file exists, so a leftover receipt is harmless, and it
            // is deleted when that file expires.
            let _ = self.archive.delete_receipts_before(&file);
        }
        Ok(Outcome::Uploaded(file))
    }

    fn back_up(&self) -> Result<Outcome, Error> {
        let draft = Draft::take(self.cluster, &self.settings.work_dir, self.progress)?;
        (self.on_draft)(&draft);
        let entry = self
            .archive
            .store(&draft, &self.settings.options, self.progress)?;
        Ok(Outcome::BackedUp {
            id: entry.id,
            bytes: draft.snapshot.content.bytes,
            stored_bytes: entry.manifest().map_or(0, |manifest| manifest.stored_bytes),
            comparison: draft.comparison,
        })
    }

    fn prune(&self, now: i64) -> Result<Outcome, Error> {
        let mut deleted = Vec::new();
        if let Some(policy) = &self.settings.options.policy {
            let inventory = self.archive.inventory()?;
            let times: Vec<i64> = inventory
                .catalog
                .complete()
                .map(|(entry, _)| entry.id.time)
                .collect();
            let time = self.settings.schedule.prune_time(&times, now);
            for (entry, reasons) in inventory.plan(policy, time) {
                if reasons.is_empty() {
                    self.archive.delete(entry)?;
                    deleted.push(entry.id);
                }
            }
            self.archive
                .delete_log(&inventory, &inventory.expired_log(policy, time))?;
        }
        Ok(Outcome::Pruned(deleted))
    }
}
