//! Keeps a summary of the backup target for the console's Backups page.
//!
//! The archiver may list the target only once an hour, which is too rare for somebody who is watching the page. The
//! [`Lister`] therefore makes extra listings while the page is open, and after `backup now`. It runs one at a time and
//! pauses between them, so the load on the target doesn't depend on the number of requests. Its results never reach the
//! archiver.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use backup::{Action, Entry, Input, Inventory, Lane, Outcome, Point, State};
use console::{Backup, BackupGap, BackupListing, BackupPoint, BackupSpan};
use mutex::lock;

use super::workers::{Common, Report, Supervisor};
use crate::metrics::backups::Status;

/// The pause after a listing is `PAUSE_FACTOR` times as long as the listing took, but stays within these limits. A
/// large bucket, where a listing needs many paid requests, is thus listed less often.
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(600);
const PAUSE_FACTOR: u32 = 30;

/// Lists the target when the console or a command asks for it.
pub(super) struct Lister {
    supervisor: Supervisor,
    status: Arc<Mutex<Status>>,
    /// The earliest time for the next listing, or `None` while a listing is running.
    next_at: Option<Instant>,
}

impl Lister {
    pub(super) fn new(common: Arc<Common>, status: Arc<Mutex<Status>>) -> Lister {
        Lister {
            supervisor: Supervisor::new(Lane::Backup, common),
            status,
            next_at: Some(Instant::now()),
        }
    }

    /// Collects the result of the current listing, and starts another if one is wanted and the pause is over.
    pub(super) fn tick(&mut self, report: &mut Option<Report>, now: Instant) {
        if let Some(result) = self.supervisor.poll(report, now) {
            self.finish(result, now);
        }
        if self.next_at.is_some_and(|at| now >= at)
            && std::mem::take(&mut lock(&self.status).is_listing_wanted)
        {
            self.next_at = None;
            self.supervisor.run(Action::ListAll, now);
        }
    }

    fn finish(&mut self, result: Input, now: Instant) {
        self.next_at = Some(now + (self.supervisor.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
        match result {
            Input::Done(_, Ok(Outcome::Inventory(inventory))) => {
                publish(&self.status, &inventory);
                lock(&self.status).note_newest(&inventory.catalog);
            }
            _ => lock(&self.status).has_listing_failed = true,
        }
        lock(&self.status).listing_lasts_until = self.next_at;
    }
}

/// Makes a summary of `inventory` available to the console.
pub(super) fn publish(status: &Mutex<Status>, inventory: &Inventory) {
    let point = |point: Point| BackupPoint {
        at_ms: point.time.saturating_mul(1000),
        revision: point.revision,
    };
    let catalog = &inventory.catalog;
    let spans = inventory.spans();
    let gaps = inventory.gaps();
    let spans = newest(&spans).map(|span| BackupSpan {
        from: point(span.from),
        to: point(span.to),
    });
    let gaps = newest(&gaps).map(|gap| BackupGap {
        from: point(gap.from),
        to: point(gap.to),
        cause: gap.cause,
    });
    let verified = catalog
        .complete()
        .rfind(|(_, manifest)| manifest.comparison.verified);
    let listing = BackupListing {
        at_ms: backup::now().saturating_mul(1000),
        backups: newest(&catalog.entries).map(describe).collect(),
        count: catalog.entries.len(),
        last_verified: verified.map(|(entry, _)| describe(entry).point),
        spans: spans.collect(),
        gaps: gaps.collect(),
    };
    let mut status = lock(status);
    (status.listing, status.has_listing_failed) = (Some(listing), false);
}

fn newest<T>(all: &[T]) -> impl Iterator<Item = &T> {
    all.iter().skip(all.len().saturating_sub(BackupListing::ROWS_MAX))
}

fn describe(entry: &Entry) -> Backup {
    // Anyone who can write to the target can choose the texts in a manifest.
    let short = |text: &str| text.chars().take(100).collect::<String>();
    Backup {
        id: entry.id.short(),
        point: BackupPoint {
            at_ms: entry.id.time.saturating_mul(1000),
            revision: entry.id.revision,
        },
        state: match &entry.state {
            State::Complete(manifest) if manifest.comparison.verified => "verified",
            State::Complete(_) => "unverified",
            State::Unfinished => "unfinished",
            State::Damaged(_) => "damaged",
        },
        name: entry.name().map(short),
        member: entry.manifest().map(|manifest| short(&manifest.member)),
        bytes: entry.manifest().map(|manifest| manifest.stored_bytes),
    }
}
