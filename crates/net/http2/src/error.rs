//! The reasons for which a stream or a connection ends.

/// An error code (RFC 9113, 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A graceful close.
    NoError = 0,
    /// A protocol violation that has no more specific code.
    Protocol = 1,
    /// The server has given up on the stream. etcd's clients resume a watch after this code, but not after most others.
    Internal = 2,
    /// The client exceeded a flow-control window.
    FlowControl = 3,
    /// The client sent a frame after the end of its request.
    StreamClosed = 5,
    /// A frame has a wrong length.
    FrameSize = 6,
    /// The server has not processed the request, so the client may repeat it.
    RefusedStream = 7,
    /// The server will not complete the response.
    Cancel = 8,
    /// A header block cannot be decoded.
    Compression = 9,
    /// The client causes too much load.
    EnhanceYourCalm = 11,
}

/// A client error that is fatal to the whole connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    pub(crate) reason: Reason,
    pub(crate) text: &'static str,
}

impl Error {
    /// Creates an error. `reason` and `text` are sent to the client in a GOAWAY frame.
    pub const fn new(reason: Reason, text: &'static str) -> Error {
        Error { reason, text }
    }

    pub(crate) const fn protocol(text: &'static str) -> Error {
        Error::new(Reason::Protocol, text)
    }
}
