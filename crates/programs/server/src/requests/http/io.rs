//! The type of a connection that hyper has upgraded to another protocol.

/// An upgraded connection, wrapped so that it implements tokio's I/O traits.
pub type Upgraded = hyper_util::rt::TokioIo<hyper::upgrade::Upgraded>;
