//! The errors of the store.

/// An error of the store.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The client asked for a compacted revision.
    #[error("required revision has been compacted")]
    Compacted,
    /// The client asked for a revision that does not exist yet.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// A page is not in memory, and the caller does not want to wait for the disk ([`bbolt::Wait::Refuse`]). Repeat
    /// the call with `Wait::Block` on a thread that may wait.
    #[error("a page of the data file is not in memory")]
    WouldBlock,
    /// The read exceeded the budget set with [`crate::Reader::with_file_budget`]. Nothing was changed.
    #[error("the read needs more of the data file than its budget allows")]
    OverBudget,
    /// A row of the data file is damaged. The member must stop.
    #[error("bucket {bucket:?}, key {key}: {why}")]
    Corrupt {
        /// The bucket of the row.
        bucket: &'static str,
        /// The first 64 bytes of the row's key, in hex.
        key: String,
        /// The defect.
        why: String,
    },
    /// The data file cannot be read or written.
    #[error(transparent)]
    Backend(bbolt::Error),
}

impl From<bbolt::Error> for Error {
    fn from(error: bbolt::Error) -> Error {
        match error {
            bbolt::Error::WouldBlock => Error::WouldBlock,
            other => Error::Backend(other),
        }
    }
}

impl Error {
    /// Whether the data file is damaged or missing.
    pub fn is_damage(&self) -> bool {
        match self {
            Error::Backend(error) => error.is_damage(),
            error => matches!(error, Error::Corrupt { .. }),
        }
    }

    /// Whether one page of the data file is damaged, and the file has [taken note](bbolt::Db::damage). The other pages
    /// are still usable, so only the work that needs this page has to fail.
    pub fn is_damaged_page(&self) -> bool {
        matches!(self, Error::Backend(bbolt::Error::Corrupt { .. }))
    }

    /// The error for a damaged row.
    pub(crate) fn corrupt(bucket: &'static str, key: &[u8], why: impl Into<String>) -> Error {
        let shown = &key[..key.len().min(64)];
        let key = shown.iter().map(|byte| format!("{byte:02x}")).collect();
        Error::Corrupt {
            bucket,
            key,
            why: why.into(),
        }
    }
}
