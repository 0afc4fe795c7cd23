//! Sends a large response piece by piece. A pool thread reads the next piece when the client has accepted the last one.

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use member::frontend::Pieces;
use serving::framing::Piece;

use super::sender::Sender;
use crate::front::Front;

/// How often a response that waits for its client moves to the newest view. The data file grows while an old one is in use.
const MOVE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a response may keep an old view after a compaction of its revision.
const COMPACTED_MAX: Duration = Duration::from_secs(60);

/// Sends the message and ends the call. An early return resets the stream, so no client takes a part for the whole.
pub(super) async fn send(front: Rc<Front>, mut sender: Sender, mut pieces: Box<Pieces>) {
    sender.send(Piece::only_prefix(pieces.total_bytes()));
    let mut moved_at = front.now();
    while !sender.stream.is_reset() {
        if pieces.move_to(front.common.views.load()) {
            moved_at = front.now();
        } else if front.now() - moved_at > COMPACTED_MAX {
            let line = front
                .common
                .log
                .warn("canceled a response that its client reads too slowly; its revision is compacted");
            return line.num("total-bytes", pieces.total_bytes() as u64).emit();
        }
        let capacity = poll_fn(|cx| sender.stream.poll_capacity(cx));
        if tokio::time::timeout(MOVE_INTERVAL, capacity).await.is_err() {
            continue;
        }
        let Some((piece, rest)) = front.in_background(move || (pieces.read_next(), pieces)).await else {
            return;
        };
        pieces = rest;
        match piece {
            Ok(Some(piece)) => sender.send(Piece::raw(piece)),
            Ok(None) => return sender.end(&Ok(())),
            Err(error) => return front.fail(&error),
        }
    }
}
