//! The type of a connection that hyper has upgraded to another protocol.

/// An upgraded connection with tokio's traits.
pub type Upgraded = hyper_util::rt::TokioIo<hyper::upgrade::Upgraded>;
