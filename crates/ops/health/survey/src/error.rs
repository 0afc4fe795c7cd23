//! The ways in which a survey, or one of its requests, can fail.

use std::time::Duration;

use api::error::{self, Status};
use doctor::Silence;

/// Why a request or a whole survey has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A Mainstay member has rejected the password. Holds its advice.
    #[error("{}", error::AUTH_FAILED.message)]
    WrongPassword(String),
    /// An endpoint is a gRPC proxy, which hides the members.
    #[error("this endpoint is a gRPC proxy")]
    Proxy,
    /// The TLS settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// A member has responded with an error.
    #[error("{}", .0.message)]
    Refused(Status),
    /// The server has no data, and waits for its cluster. Holds the reason that it gives.
    #[error("{0}")]
    Waiting(String),
    /// There was no response in time.
    #[error("no response in time")]
    TimedOut,
    /// A request has failed for another reason.
    #[error("{0}")]
    Failed(String),
    /// No member has responded at all. Holds what happened at each URL.
    #[error("nothing was checked, because no member responds: {}", reasons(.0))]
    NoMember(Vec<Silent>),
}

/// A URL at which no member has answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Silent {
    /// What is there instead.
    pub silence: Silence,
    /// The error, or the reason that a waiting server gives.
    pub reason: String,
}

fn reasons(urls: &[Silent]) -> String {
    Vec::from_iter(urls.iter().map(|url| url.reason.as_str())).join("; ")
}

impl Error {
    /// Whether this is a mistake in the command line, which the operator has to fix before a survey can be of any use.
    pub(crate) fn is_fatal(&self) -> bool {
        matches!(self, Error::WrongPassword(_) | Error::Proxy) || self.is(&error::AUTH_FAILED)
    }

    /// Whether a member has refused because we aren't logged in, or our user lacks the permission.
    pub(crate) fn needs_login(&self) -> bool {
        self.is(&error::USER_EMPTY) || self.is(&error::PERMISSION_DENIED)
    }

    pub(crate) fn is(&self, known: &Status) -> bool {
        matches!(self, Error::Refused(status) if error::from_message(&status.message).as_ref() == Some(known))
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        match error {
            client::Error::Settings(text) => Error::Settings(text),
            client::Error::Identity(status) => Error::Refused(status),
            client::Error::Unreachable(text)
            | client::Error::Failed(text)
            | client::Error::TimedOut { last: text } => Error::Failed(text),
        }
    }
}

pub(crate) async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(limit, request)
        .await
        .unwrap_or(Err(Error::TimedOut))
}
