//! Sends a large response as one gRPC message, piece by piece.

use std::future::poll_fn;
use std::rc::Rc;

use bytes::Bytes;
use listener::framing::Piece;
use member::frontend::StreamedResponse;

use super::sender::Sender;
use crate::requests::front_thread::{Front, PieceSink};

/// Sends a response piece by piece and then ends the call. If sending stops early, dropping `sender` resets the stream.
pub(super) async fn send(front: Rc<Front>, mut sender: Sender, pieces: Box<StreamedResponse>) {
    sender.send(Piece::only_prefix(pieces.total_bytes()));
    if front
        .send_pieces(pieces, StreamedResponse::read_next, &mut sender)
        .await
    {
        sender.end(&Ok(()));
    }
}

impl PieceSink for Sender {
    async fn wait_for_capacity(&mut self) -> bool {
        poll_fn(|cx| self.stream.poll_capacity(cx)).await;
        !self.stream.is_reset()
    }

    fn send_piece(&mut self, piece: Bytes) {
        self.send(Piece::raw(piece));
    }
}
