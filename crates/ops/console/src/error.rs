//! The errors of the API. They never contain a value of the store.

use api::error::{self, Code, Status};
use http::StatusCode;
use serde::Serialize;

/// A request that was refused or has failed.
#[derive(Clone, Debug, Serialize)]
pub struct Error {
    /// Selects the HTTP status and the reaction of the page.
    pub kind: Kind,
    /// The problem and the next step, in sentences.
    pub message: String,
    /// The exact text of the underlying error. May be empty.
    pub detail: String,
}

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The request is malformed.
    Invalid,
    /// The client has no session, or its password is wrong.
    SignIn,
    /// The user or the origin lacks a permission.
    Denied,
    /// Editing is off.
    ReadOnly,
    /// The subject does not exist.
    NotFound,
    /// The subject has changed since the client read it.
    Conflict,
    /// The revision is compacted.
    Compacted,
    /// The request exceeds a size limit.
    TooLarge,
    /// The client should try again later.
    Busy,
    /// The member has failed.
    Internal,
    /// The cluster did not respond.
    Unavailable,
}

impl Error {
    /// An error without detail.
    pub fn new(kind: Kind, message: impl Into<String>) -> Error {
        Error {
            kind,
            message: message.into(),
            detail: String::new(),
        }
    }

    /// Adds the text of the underlying error.
    #[must_use]
    pub fn with_detail(self, detail: impl ToString) -> Error {
        Error {
            detail: detail.to_string(),
            ..self
        }
    }
}

impl Kind {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Kind::Invalid => StatusCode::BAD_REQUEST,
            Kind::SignIn => StatusCode::UNAUTHORIZED,
            Kind::Denied | Kind::ReadOnly => StatusCode::FORBIDDEN,
            Kind::NotFound => StatusCode::NOT_FOUND,
            Kind::Conflict => StatusCode::CONFLICT,
            Kind::Compacted => StatusCode::GONE,
            Kind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Kind::Busy => StatusCode::TOO_MANY_REQUESTS,
            Kind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Kind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

const COMPACTED: &str = "A compaction has removed this revision. Choose a newer one.";

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        let (kind, message) = match status.code {
            _ if status == error::COMPACTED => (Kind::Compacted, COMPACTED),
            _ if status == error::REQUEST_TOO_LARGE => {
                (Kind::TooLarge, "The request is larger than --max-request-bytes.")
            }
            _ if status == error::NO_SPACE => (
                Kind::Unavailable,
                "The cluster has no space for writes. See Overview.",
            ),
            Code::PermissionDenied => (Kind::Denied, "The roles of this user do not permit the request."),
            Code::NotFound => (Kind::NotFound, "The subject of the request no longer exists."),
            Code::ResourceExhausted => (Kind::Busy, "The member is overloaded. Try again later."),
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
                (Kind::Invalid, "The member refused the request.")
            }
            _ => (
                Kind::Unavailable,
                "The cluster did not confirm the request. A change may still take effect. See Overview.",
            ),
        };
        Error::new(kind, message).with_detail(status.message)
    }
}

impl From<mvcc::Error> for Error {
    fn from(error: mvcc::Error) -> Error {
        let (kind, message) = match error {
            mvcc::Error::Compacted => (Kind::Compacted, COMPACTED),
            mvcc::Error::FutureRevision => (Kind::Invalid, "This member does not have this revision yet."),
            _ => (Kind::Internal, "The member cannot read its data file."),
        };
        Error::new(kind, message).with_detail(error)
    }
}
