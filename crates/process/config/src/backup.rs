//! The backup settings, still unparsed. The `backup` crate validates them when the server starts.

/// Each field holds the `--backup-*` flag of the same name.
#[derive(Clone)]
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
    pub key_file: String,
    pub rate_limit: String,
    pub work_dir: String,
}

/// Leaves out the fields, because some of them may hold a secret.
impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backup").finish_non_exhaustive()
    }
}
