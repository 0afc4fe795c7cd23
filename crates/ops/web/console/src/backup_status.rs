//! What the server tells the console about backups, through [`crate::Member::backups`].

use serde::Serialize;
use types::Revision;

/// A member's backup settings, and what it last found in the target.
#[derive(Clone, Debug, Serialize)]
pub struct Backups {
    /// The target's URL, without options or credentials.
    pub target: String,
    /// Whether new backups are encrypted.
    pub is_encrypted: bool,
    /// The time between two full backups.
    pub interval_seconds: u64,
    /// The time between two uploads to the log archive, or `None` if the log archive is off.
    pub log_interval_seconds: Option<u64>,
    /// `None` until the target has been listed successfully.
    pub listing: Option<BackupListing>,
    /// Whether the last attempt to list the target failed.
    pub has_listing_failed: bool,
}

/// A summary of the contents of the backup target. Each list has its newest [`BackupListing::ROWS_MAX`] items, oldest
/// first.
#[derive(Clone, Debug, Serialize)]
pub struct BackupListing {
    /// When the target was listed, in Unix milliseconds.
    pub at_ms: i64,
    /// The full backups.
    pub backups: Vec<Backup>,
    /// The number of full backups, including those that aren't in the list.
    pub count: usize,
    /// The newest backup that a quorum has verified.
    pub last_verified: Option<BackupPoint>,
    /// The periods in which any second can be restored.
    pub spans: Vec<BackupSpan>,
    /// The periods that the log archive doesn't cover.
    pub gaps: Vec<BackupGap>,
}

impl BackupListing {
    /// The limit on the length of each list.
    pub const ROWS_MAX: usize = 200;
}

/// A state of the store.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BackupPoint {
    /// Its time, in Unix milliseconds.
    pub at_ms: i64,
    /// Its revision.
    pub revision: Revision,
}

/// A full backup.
#[derive(Clone, Debug, Serialize)]
pub struct Backup {
    /// The short ID that the `backup` commands accept.
    pub id: String,
    /// The state that it holds.
    #[serde(flatten)]
    pub point: BackupPoint,
    /// `verified`, `unverified`, `unfinished` or `damaged`.
    pub state: &'static str,
    /// The name that an operator has given to it.
    pub name: Option<String>,
    /// The member whose data was copied.
    pub member: Option<String>,
    /// Its size in the target.
    pub bytes: Option<u64>,
}

/// A period in which any second can be restored.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BackupSpan {
    /// The oldest state.
    pub from: BackupPoint,
    /// The newest state.
    pub to: BackupPoint,
}

/// A period that the log archive doesn't cover.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BackupGap {
    /// The last state before the gap.
    pub from: BackupPoint,
    /// The first state after the gap.
    pub to: BackupPoint,
    /// `lost-file`, `not-archived` or `fork`.
    pub cause: &'static str,
}
