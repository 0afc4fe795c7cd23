//! Sends the response of a call.

use std::borrow::Cow;
use std::sync::LazyLock;

use api::error::Status;
use budget::Budget;
use bytes::Buf;
use http::StatusCode;
use http2::{HeaderBlock, Stream};
use listener::connection::with_headers;
use listener::framing::Piece;
use listener::status;

/// The headers and trailers of nearly all responses, encoded once.
static DEFAULT_HEADERS: LazyLock<HeaderBlock> =
    LazyLock::new(|| ResponseEncoding::default().headers(StatusCode::OK));
static OK_TRAILERS: LazyLock<HeaderBlock> = LazyLock::new(|| with_status(HeaderBlock::default(), &Ok(())));

/// The encoding of a response, which mirrors the encoding of the request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseEncoding {
    /// The part of the content type after `application/grpc+`.
    pub(super) subtype: Option<Box<str>>,
    /// Whether to compress responses. As in grpc-go, we assume that a client that sends compressed messages can also
    /// read them (server.go, processUnaryRPC).
    pub(super) compressed: bool,
}

impl ResponseEncoding {
    /// A response that consists only of a status.
    pub(super) fn trailers_only(&self, http: StatusCode, result: &Result<(), Status>) -> HeaderBlock {
        with_status(self.headers(http), result)
    }

    fn headers(&self, http: StatusCode) -> HeaderBlock {
        let headers = HeaderBlock::response(http.as_u16());
        match &self.subtype {
            Some(subtype) => headers.with("content-type", format!("application/grpc+{subtype}")),
            None => headers.with("content-type", "application/grpc"),
        }
    }

    fn headers_before_messages(&self) -> Cow<'static, HeaderBlock> {
        match (&self.subtype, self.compressed) {
            (None, false) => Cow::Borrowed(&DEFAULT_HEADERS),
            (_, false) => Cow::Owned(self.headers(StatusCode::OK)),
            (_, true) => Cow::Owned(self.headers(StatusCode::OK).with("grpc-encoding", "gzip")),
        }
    }
}

/// Sends a call's responses on its HTTP/2 stream. The response headers go out with the first message.
pub(super) struct Sender {
    pub(super) stream: Stream,
    encoding: ResponseEncoding,
    has_sent_headers: bool,
    /// The budget to charge for compressed messages, since the frontend only accounts for the uncompressed originals.
    /// `None` without compression.
    compressed: Option<Budget>,
}

impl Sender {
    pub(super) fn new(stream: Stream, encoding: ResponseEncoding, memory: &Budget) -> Sender {
        Sender {
            stream,
            compressed: encoding.compressed.then(|| memory.clone()),
            encoding,
            has_sent_headers: false,
        }
    }

    pub(super) fn send(&mut self, piece: Piece) {
        if !std::mem::replace(&mut self.has_sent_headers, true) {
            self.stream.send_headers(&self.encoding.headers_before_messages());
        }
        self.stream.send_data(match &self.compressed {
            Some(memory) if piece.is_compressible() => {
                let mut piece = piece.compressed();
                Piece::raw(memory.hold(piece.copy_to_bytes(piece.remaining())))
            }
            _ => piece,
        });
    }

    pub(super) fn end(self, result: &Result<(), Status>) {
        let last_block = match (self.has_sent_headers, result) {
            (true, Ok(())) => &*OK_TRAILERS,
            (true, Err(_)) => &with_status(HeaderBlock::default(), result),
            (false, _) => &self.encoding.trailers_only(StatusCode::OK, result),
        };
        self.stream.end(Some(last_block));
    }
}

fn with_status(block: HeaderBlock, result: &Result<(), Status>) -> HeaderBlock {
    with_headers(block, &status::trailers(result))
}
