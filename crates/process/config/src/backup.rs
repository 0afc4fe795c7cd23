//! The settings of backups, as text. The crate `backup` checks them when the server starts.

/// Each field is the flag of the same name after `--backup-`.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Backup {
    pub target: String,
    pub interval: String,
    pub log_interval: String,
    pub log_hold: String,
    pub retention: String,
    pub keep: String,
    pub prune: bool,
    pub encrypt_to: String,
    pub work_dir: String,
}
