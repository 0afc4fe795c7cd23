//! Sends large responses without stalling the front thread or buffering them whole.
//!
//! When a response is too large to buffer, the frontend returns an *outline* (the response with its key-value pairs
//! left empty) and a [`StreamedResponse`] that yields the encoded response in pieces. Each piece is read on a pool
//! thread, and only when the client is ready for it, so a slow client causes backpressure instead of memory growth.
//! Very large responses are also decoded for the server log on a pool thread.

use std::time::Duration;

use api::error::Status;
use bytes::Bytes;
use member::JobKind;
use member::frontend::StreamedResponse;

use super::{Common, Front};

/// How often a response that is waiting for its client switches to the newest view of the store. Holding an old view
/// prevents pages from being reused, which makes the data file grow.
const MOVE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a response may keep an old view once its revision has been compacted.
const COMPACTED_MAX: Duration = Duration::from_secs(60);
/// It has to let go sooner if this percentage of the quota is occupied, and readers hold the second one.
const CROWDED_PERCENT: u64 = 90;
const HELD_PERCENT: u64 = 5;
/// Responses of at least this size are decoded on a pool thread. Smaller ones take only a few milliseconds.
const LARGE_BYTES_MIN: usize = 32 << 20;

/// The client that receives the pieces of a [`StreamedResponse`].
pub trait PieceSink {
    /// Waits until the client accepts another piece. Returns false if the client has gone.
    async fn wait_for_capacity(&mut self) -> bool;

    fn send_piece(&mut self, piece: Bytes);
}

impl Front {
    /// Sends a large response piece by piece. Each piece comes from `read`, which runs on a pool thread once the client
    /// has accepted the previous piece.
    ///
    /// Returns false if the response is incomplete. The caller must then abort it, so that the client can't mistake it
    /// for a complete response.
    pub async fn send_pieces(
        &self,
        mut response: Box<StreamedResponse>,
        mut read: impl FnMut(&mut StreamedResponse) -> Result<Option<Bytes>, mvcc::Error> + Send + 'static,
        sink: &mut impl PieceSink,
    ) -> bool {
        let mut moved_at = self.now();
        let is_complete = loop {
            let now = self.now();
            if response.move_to(self.common.views.load()) {
                moved_at = now;
            } else if now - moved_at > COMPACTED_MAX
                || (now - moved_at > MOVE_INTERVAL && self.do_readers_fill_quota())
            {
                let text = "canceled a response that its client reads too slowly; its revision is compacted";
                let bytes = response.total_bytes() as u64;
                self.common.log.warn(text).num("total-bytes", bytes).emit();
                break false;
            }
            let wait_max = response.patience().unwrap_or(MOVE_INTERVAL);
            let is_open = tokio::time::timeout(wait_max, sink.wait_for_capacity()).await;
            if response.note_wait(self.now() - now) {
                self.mailbox.notify();
            }
            match is_open {
                Ok(true) => {}
                Ok(false) => break false,
                Err(_) => continue,
            }
            let reading = self.in_background(move || (read(&mut response), response, read));
            let Some(returned) = reading.await else {
                break false;
            };
            let result;
            (result, response, read) = returned;
            if let Some(error) = result.as_ref().err().filter(|error| !error.is_damaged_page()) {
                self.fail(error);
            }
            match result {
                Ok(Some(piece)) => sink.send_piece(piece),
                end => break end.is_ok(),
            }
        };
        // Only a limited number of large reads run at once. This one is done, so wake the frontend in case another is
        // waiting to start.
        self.mailbox.notify();
        is_complete
    }

    fn do_readers_fill_quota(&self) -> bool {
        let view = self.common.views.load();
        let quota = state_machine::Quota::from_config(self.common.config.quota_backend_bytes).bytes_max();
        quota
            .zip(view.db.size_occupied())
            .is_some_and(|(quota, occupied)| {
                let held = occupied.saturating_sub(view.db.size_in_use());
                occupied >= quota / 100 * CROWDED_PERCENT && held >= quota / 100 * HELD_PERCENT
            })
    }

    /// Runs `work` on a thread for large reads. Returns `None` if the member stops first.
    pub async fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = tokio::sync::oneshot::channel();
        let job = move || drop(done.send(work()));
        self.common.driver.front_job(JobKind::LargeRead, job);
        result.await.ok()
    }

    /// Runs `inspect` on the response. For a small response it runs immediately, and for a large one it runs on one of
    /// the pool threads that handle large reads.
    pub fn inspect_response(
        &self,
        result: &Result<Bytes, Status>,
        inspect: impl FnOnce(&Common, &Result<Bytes, Status>) + Send + 'static,
    ) {
        if result.as_ref().map_or(0, Bytes::len) < LARGE_BYTES_MIN {
            return inspect(&self.common, result);
        }
        let common = self.common.clone();
        let result = result.clone();
        let job = move || inspect(&common, &result);
        self.common.driver.front_job(JobKind::LargeRead, job);
    }
}

/// The fields of a `RangeResponse` that the server log needs. Decoding them allocates nothing.
#[derive(prost::Message)]
pub struct RangeSummary {
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<()>,
    #[prost(int64, tag = "4")]
    pub count: i64,
}
