//! Sends a large response piece by piece. A pool thread reads the next piece when the client has accepted the last one.

use std::time::Duration;

use bytes::Bytes;
use member::frontend::Pieces;

use super::Front;

/// How often a response that waits for its client moves to the newest view. The data file grows while an old one is in use.
const MOVE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a response may keep an old view after a compaction of its revision.
const COMPACTED_MAX: Duration = Duration::from_secs(60);
/// A response gives up its permit when it has waited this long for its client in total, so that a slow or frozen client
/// delays other reads only briefly.
const PERMIT_WAIT_MAX: Duration = Duration::from_millis(250);

/// The destination of the pieces.
pub trait PieceSink {
    /// Waits until the client accepts another piece. Returns false if the client has gone.
    async fn wait_for_capacity(&mut self) -> bool;

    fn send_piece(&mut self, piece: Bytes);
}

impl Front {
    /// Sends the results of `read` up to its `None`. Returns false if the response is incomplete. The caller must then
    /// abort it, so that no client takes a part for the whole.
    pub async fn send_pieces(
        &self,
        pieces: Box<Pieces>,
        read: impl FnMut(&mut Pieces) -> Result<Option<Bytes>, mvcc::Error> + Send + 'static,
        sink: &mut impl PieceSink,
    ) -> bool {
        let is_complete = self.send_pieces_and_free_permit(pieces, read, sink).await;
        // Another large read may start now.
        self.mailbox.notify();
        is_complete
    }

    async fn send_pieces_and_free_permit(
        &self,
        mut pieces: Box<Pieces>,
        mut read: impl FnMut(&mut Pieces) -> Result<Option<Bytes>, mvcc::Error> + Send + 'static,
        sink: &mut impl PieceSink,
    ) -> bool {
        let (mut moved_at, mut patience) = (self.now(), PERMIT_WAIT_MAX);
        loop {
            if pieces.move_to(self.common.views.load()) {
                moved_at = self.now();
            } else if self.now() - moved_at > COMPACTED_MAX {
                self.common
                    .log
                    .warn("canceled a response that its client reads too slowly; its revision is compacted")
                    .num("total-bytes", pieces.total_bytes() as u64)
                    .emit();
                return false;
            }
            let wait_max = if pieces.has_permit() {
                patience
            } else {
                MOVE_INTERVAL
            };
            let waited_from = self.now();
            let is_open = tokio::time::timeout(wait_max, sink.wait_for_capacity()).await;
            patience = patience.saturating_sub(self.now() - waited_from);
            if patience.is_zero() && pieces.has_permit() {
                pieces.release_permit();
                self.mailbox.notify();
            }
            match is_open {
                Ok(true) => {}
                Ok(false) => return false,
                Err(_) => continue,
            }
            let reading = self.in_background(move || (read(&mut pieces), pieces, read));
            let Some(returned) = reading.await else {
                return false;
            };
            let result;
            (result, pieces, read) = returned;
            match result {
                Ok(Some(piece)) => sink.send_piece(piece),
                Ok(None) => return true,
                Err(error) => {
                    self.fail(&error);
                    return false;
                }
            }
        }
    }
}
