//! The errors of a connection attempt.

use api::error::Status;

/// Why connecting to a member failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The settings of the client are invalid.
    #[error("{0}")]
    Settings(String),
    /// The endpoint cannot be reached, and another attempt would fail, too.
    #[error("{0}")]
    Unreachable(String),
    /// There was no connection before the deadline.
    #[error("context deadline exceeded")]
    TimedOut {
        /// The endpoint that failed last, and its error.
        last: String,
    },
    /// The server rejected the user name and password.
    #[error("{0}")]
    Identity(Status),
    /// An operation that is attempted only once, such as fetching a page, failed.
    #[error("{0}")]
    Failed(String),
}
