//! Cancels the snapshot downloads of read replicas before they can stop the cluster's writes.
//!
//! While the leader sends its data file, it can't reuse the pages that the download still needs, and those pages count
//! against its quota. That risk is worth taking for a voter, but not for a replica, which simply starts over.

use std::io;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use mutex::lock;

type Chunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// Downloads are cancelled once held pages fill this percentage of the room that the data leaves below the quota.
const ROOM_PERCENT_MAX: u64 = 75;

/// The downloads that are under way.
#[derive(Default)]
pub struct ReplicaDownloads(Mutex<Vec<Weak<Mutex<Option<Chunks>>>>>);

impl ReplicaDownloads {
    /// Makes a download cancellable. It then lets go of the data file at once, even if its receiver is frozen.
    pub fn register(&self, chunks: Chunks) -> Chunks {
        let download = Arc::new(Mutex::new(Some(chunks)));
        let mut downloads = lock(&self.0);
        downloads.retain(|download| download.strong_count() > 0);
        downloads.push(Arc::downgrade(&download));
        Box::new(std::iter::from_fn(move || match &mut *lock(&download) {
            Some(chunks) => chunks.next(),
            None => Some(Err(io::Error::other(
                "cancelled to keep the data file below its quota",
            ))),
        }))
    }

    /// Cancels all downloads if `occupied`, which includes the held pages, comes too close to `quota`. All sizes are in
    /// bytes. Returns whether a download was cancelled.
    pub fn protect_quota(&self, in_use: u64, occupied: u64, quota: u64) -> bool {
        let held = occupied.saturating_sub(in_use);
        let room = quota.saturating_sub(in_use);
        if room == 0 || held <= room / 100 * ROOM_PERCENT_MAX {
            return false;
        }
        let downloads: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        // We must not wait for a disk read, so a download that is busy with one is left for the next call.
        let cancelled = downloads
            .iter()
            .filter_map(|download| download.try_lock().ok()?.take());
        cancelled.count() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_lets_go_of_the_file_only_if_that_protects_the_quota() {
        for (in_use, occupied, is_cancelled) in [
            (600, 900, false),
            (600, 901, true),
            (990, 990, false),
            (1000, 1500, false),
        ] {
            let downloads = ReplicaDownloads::default();
            let file = Arc::new(Bytes::new());
            let held = file.clone();
            let mut chunks =
                downloads.register(Box::new(std::iter::repeat_with(move || Ok((*held).clone()))));
            assert_eq!(downloads.protect_quota(in_use, occupied, 1000), is_cancelled);
            assert_eq!(Arc::strong_count(&file) == 1, is_cancelled);
            assert_eq!(chunks.next().unwrap().is_err(), is_cancelled);
        }
    }
}
