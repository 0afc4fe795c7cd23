//! Streams the JSON of a large read in pieces, producing the same text as converting the whole response would.
//!
//! We first convert the *outline*, which is the response with its key-value pairs left empty, so its JSON has `{}` in
//! place of each pair. As the pairs are read, they replace these placeholders in order. Counting braces is safe because
//! keys and values are base64-encoded.

use std::rc::Rc;

use api::error::{self, Status};
use api::method::Method;
use bytes::Bytes;
use listener::route::Route;
use member::frontend::StreamedResponse;
use tokio::sync::mpsc;

use super::body::Body;
use super::protojson;
use crate::requests::front_thread::{Front, PieceSink};

const PLACEHOLDER: &str = "{}";

/// Starts a task that sends the response, and returns its body.
pub(super) async fn body(
    front: Rc<Front>,
    route: Route,
    outline: Bytes,
    pieces: Box<StreamedResponse>,
) -> Result<Body, Status> {
    let convert = move || protojson::response(route, outline);
    let outline = front.in_background(convert).await.ok_or(error::STOPPED)??;
    let mut text = Text { outline, sent: 0 };
    let (mut sender, receiver) = mpsc::channel(1);
    tokio::task::spawn_local(async move {
        let read = move |pieces: &mut StreamedResponse| text.read_next(pieces);
        if front.send_pieces(pieces, read, &mut sender).await {
            let _ = sender.send(None).await;
        }
    });
    Ok(Body::pieces(receiver))
}

impl PieceSink for mpsc::Sender<Option<Bytes>> {
    async fn wait_for_capacity(&mut self) -> bool {
        self.reserve().await.is_ok()
    }

    fn send_piece(&mut self, piece: Bytes) {
        // `wait_for_capacity` has found room and nobody else sends on this channel, so this only fails if the client
        // has disconnected.
        let _ = self.try_send(Some(piece));
    }
}

struct Text {
    outline: String,
    /// Our position in the outline (the JSON with `{}` in place of each key-value pair). Everything before it has been
    /// sent.
    sent: usize,
}

impl Text {
    fn read_next(&mut self, pieces: &mut StreamedResponse) -> Result<Option<Bytes>, mvcc::Error> {
        let rest = &self.outline[self.sent..];
        let (Some(start), Some(pairs)) = (rest.find(PLACEHOLDER), pieces.read_next_pairs()?) else {
            self.sent = self.outline.len();
            return Ok((!rest.is_empty()).then(|| rest.to_owned().into()));
        };
        let list = protojson::response(Route::Member(Method::Range), pairs).map_err(|status| {
            mvcc::Error::Corrupt {
                bucket: "key",
                key: "of a range".to_owned(),
                why: format!("is not an encoded pair: {}", status.message),
            }
        })?;
        let pairs = list.trim_start_matches(r#"{"kvs":["#).trim_end_matches("]}");
        let placeholders = pairs.matches('{').count() * (PLACEHOLDER.len() + ",".len()) - ",".len();
        self.sent += start + placeholders;
        Ok(Some([&rest[..start], pairs].concat().into()))
    }
}
