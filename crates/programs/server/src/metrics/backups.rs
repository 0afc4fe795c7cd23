//! Backup metrics. They contain no file or host names, because anyone can read the metrics page without logging in.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup::{Catalog, Error, Guard, Loss, State};
use listener::metrics::process::one;
use listener::metrics::text::Text;
use types::{LogIndex, Revision};

#[derive(Default)]
pub struct Status {
    /// The target's URL, for the console. It must not appear in a metric.
    pub target: String,
    pub guard: Arc<Guard>,
    pub cluster_id: u64,
    /// A summary of the last listing of the target, for the console.
    pub listing: Option<console::BackupListing>,
    /// Set by the console when somebody is looking at the listing, and cleared when a new listing begins.
    pub is_listing_wanted: bool,
    /// The end of the pause after the last listing that the console asked for.
    pub listing_lasts_until: Option<Instant>,
    /// Whether the last listing that the console asked for has failed.
    pub has_listing_failed: bool,
    pub interval: Duration,
    pub is_bucket: bool,
    pub is_encrypted: bool,
    /// The Unix times of the newest backup and the newest verified backup, whichever member took them. 0 if there is
    /// none.
    pub newest: i64,
    pub newest_verified: i64,
    pub damaged: usize,
    pub failures: u64,
    /// The cause of the last failure. Cleared when an attempt succeeds.
    pub failing: Option<&'static str>,
    pub log: LogStatus,
    /// The cause of the failure if the last heartbeat couldn't be written.
    pub heartbeat_failing: Option<&'static str>,
    /// The cause of the failure if the replacement records have been unreadable for a while.
    pub records_failing: Option<&'static str>,
    /// The losses that the target records.
    pub losses: Vec<Loss>,
    /// The newest data that the backup target held for this cluster before this process started.
    pub earlier: Option<doctor::EarlierData>,
    /// When `earlier` was saved, in seconds since the Unix epoch.
    pub earlier_time: i64,
    /// The newest data that the backup target holds under another cluster ID, if that is probably a former ID of this
    /// cluster.
    pub of_other_cluster: Option<doctor::EarlierData>,
}

/// The log archive, as this member knows it.
#[derive(Default)]
pub struct LogStatus {
    /// `None` without a log archive.
    pub interval: Option<Duration>,
    pub index: LogIndex,
    pub revision: Revision,
    /// The time of the oldest change that hasn't been uploaded to the backup target yet.
    pub waiting_since: Option<i64>,
    pub uploaded_bytes: u64,
    pub held_bytes: u64,
    pub hold_bytes: u64,
    pub gap_at: i64,
    pub failing: Option<&'static str>,
}

impl LogStatus {
    #[rustfmt::skip]
    fn write(&self, text: &mut Text) {
        let Some(interval) = self.interval else { return };
        let lag = self.waiting_since.map_or(0, |since| (backup::now() - since).max(0));
        text.gauge("mainstay_backup_log_interval_seconds", "The longest time until the upload of a change begins.", interval.as_secs());
        text.gauge("mainstay_backup_log_lag_seconds", "The age of the oldest change that this member has not found in the log archive, or 0.", lag);
        text.gauge("mainstay_backup_log_index", "The last raft index in the log archive, or 0.", self.index);
        text.gauge("mainstay_backup_log_revision", "The last revision in the log archive, or 0.", self.revision);
        text.counter("mainstay_backup_log_uploaded_bytes_total", "The size of the log files that this member has saved.", self.uploaded_bytes);
        text.gauge("mainstay_backup_log_held_bytes", "The size of the full WAL segments that wait for the log archive.", self.held_bytes);
        text.gauge("mainstay_backup_log_hold_limit_bytes", "The size up to which WAL segments wait for the log archive.", self.hold_bytes);
        text.gauge("mainstay_backup_log_gap_timestamp_seconds", "The end of the newest gap in the log archive, or 0.", self.gap_at);
    }
}

impl Status {
    pub fn is_listing_due(&self) -> bool {
        self.listing_lasts_until
            .is_none_or(|until| until <= Instant::now())
    }

    pub fn failed(&mut self, error: &Error) {
        self.failures += 1;
        self.failing = Some(error.cause());
    }

    pub fn log_failed(&mut self, error: &Error) {
        self.failures += 1;
        self.log.failing = Some(error.cause());
    }

    pub fn heartbeat_failed(&mut self, error: &Error) {
        self.failures += 1;
        self.heartbeat_failing = Some(error.cause());
    }

    /// Records the newest state that was saved to the backup target before this process started. `started_at` is a Unix
    /// time in seconds.
    pub fn note_earlier_data(&mut self, inventory: &backup::Inventory, started_at: i64) {
        let backups = || {
            inventory
                .catalog
                .complete()
                .map(|(entry, manifest)| (manifest.content.revision, entry.id.time))
        };
        let ends = inventory
            .spans()
            .into_iter()
            .map(|span| (span.to.revision, span.to.time));
        let newest = backups()
            .chain(ends)
            .filter(|(_, time)| *time <= started_at)
            .max();
        self.earlier_time = newest.map_or(0, |(_, time)| time);
        self.earlier = newest.map(|(revision, time)| doctor::EarlierData {
            revision: revision.0,
            was_emptied: backups().any(|(later, at)| later.0 <= 1 && at > time),
            // Data saved in the same second as this process started may have come from this process, so it doesn't
            // count as earlier data. The flag is provisional: `http::doctor_page` resets it unless this process has
            // founded a new cluster.
            is_refounded: time < started_at,
            is_recorded: false,
            other_cluster: None,
        });
    }

    /// The data that the cluster may have lost: first the recorded losses, and then whatever else we found under this
    /// cluster's ID or a former one.
    pub fn earlier_data(&self) -> Vec<doctor::EarlierData> {
        let recorded = self
            .losses
            .iter()
            .filter(|loss| !loss.is_accepted)
            .map(|loss| doctor::EarlierData {
                revision: loss.end.revision.0,
                was_emptied: loss.was_emptied,
                is_refounded: false,
                is_recorded: true,
                other_cluster: (loss.cluster_id != self.cluster_id).then_some(doctor::OtherCluster {
                    id: loss.cluster_id,
                    has_namesake: true,
                }),
            });
        let is_open = |earlier: &doctor::EarlierData| {
            let id = earlier.other_cluster.map_or(self.cluster_id, |other| other.id);
            !self.losses.iter().any(|loss| {
                // The last log file of a lost history may be dated after our start, and then `earlier` isn't its end.
                let is_past = id == self.cluster_id && loss.end.time >= self.earlier_time;
                let includes = loss.end.revision.0 == earlier.revision
                    || is_past && loss.end.revision.0 > earlier.revision;
                loss.is_accepted && loss.cluster_id == id && includes
            })
        };
        recorded
            .chain(
                self.earlier
                    .into_iter()
                    .chain(self.of_other_cluster)
                    .filter(is_open),
            )
            .collect()
    }

    /// Updates the times of the newest backups from a listing of the target.
    pub fn note_newest(&mut self, catalog: &Catalog) {
        // Ignore backups dated far in the future, which would make the newest backup look fresh even while backups
        // fail.
        let limit = backup::now().saturating_add_unsigned(self.interval.as_secs());
        (self.newest, self.newest_verified) = (0, 0);
        for (entry, manifest) in catalog.complete().filter(|(entry, _)| entry.id.time <= limit) {
            self.newest = entry.id.time;
            if manifest.comparison.verified {
                self.newest_verified = entry.id.time;
            }
        }
    }

    /// Updates the metrics from a listing of the target. Returns whether the number of damaged backups has changed.
    pub fn listed(&mut self, catalog: &Catalog) -> bool {
        self.note_newest(catalog);
        let damaged = catalog
            .entries
            .iter()
            .filter(|entry| matches!(entry.state, State::Damaged(_)))
            .count();
        std::mem::replace(&mut self.damaged, damaged) != damaged
    }

    #[rustfmt::skip]
    pub fn write(&self, text: &mut Text) {
        let kind = if self.is_bucket { "bucket" } else { "directory" };
        one(text, "mainstay_backup_info", "The settings of backups.", &format!("encrypted=\"{}\",kind=\"{kind}\"", self.is_encrypted));
        text.gauge("mainstay_backup_interval_seconds", "The time between two scheduled backups.", self.interval.as_secs());
        text.gauge("mainstay_backup_last_timestamp_seconds", "The time of the newest backup in the target, or 0.", self.newest);
        text.gauge("mainstay_backup_last_verified_timestamp_seconds", "The time of the newest verified backup in the target, or 0.", self.newest_verified);
        text.gauge("mainstay_backup_damaged", "Backups with an invalid manifest, or with a snapshot that is missing or has another size.", self.damaged);
        text.counter("mainstay_backup_failures_total", "Failed attempts of this member.", self.failures);
        self.log.write(text);
        if let Some(cause) = self.failing.or(self.log.failing).or(self.heartbeat_failing).or(self.records_failing) {
            one(text, "mainstay_backup_failing", "Present while the attempts of this member fail.", &format!("cause=\"{cause}\""));
        }
    }
}
