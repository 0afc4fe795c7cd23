//! The errors that the console's API returns. They never contain a stored value.

use api::error::{self, Code, Status};
use http::StatusCode;
use serde::Serialize;

/// A request that was refused or has failed.
#[derive(Clone, Debug, Serialize)]
pub struct Error {
    /// The class of the error, which determines the HTTP status and how the web page reacts.
    pub kind: Kind,
    /// What went wrong and what to do, in sentences for the user.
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
    /// The key, lease, member or path in the request does not exist.
    NotFound,
    /// The key has changed since the client read it.
    Conflict,
    /// The revision is compacted.
    Compacted,
    /// The request exceeds a size limit.
    TooLarge,
    /// The client should try again later.
    Busy,
    /// An internal error occurred on the member.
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

const COMPACTED: &str = "This revision has been removed by a compaction. Choose a newer revision.";

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        let (kind, message) = match status.code {
            _ if status == error::COMPACTED => (Kind::Compacted, COMPACTED),
            _ if status == error::REQUEST_TOO_LARGE => {
                (Kind::TooLarge, "The request is larger than --max-request-bytes.")
            }
            _ if status == error::NO_SPACE => (
                Kind::Unavailable,
                "The cluster is out of space and is refusing writes. See the Overview page for what to do.",
            ),
            Code::PermissionDenied => (Kind::Denied, "Your roles do not permit this request."),
            Code::NotFound => (Kind::NotFound, "What you asked for no longer exists."),
            Code::ResourceExhausted => (Kind::Busy, "The member is overloaded. Try again later."),
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
                (Kind::Invalid, "The member refused the request.")
            }
            _ => (
                Kind::Unavailable,
                "The cluster did not confirm the request. If it was a change, it may still take effect. Check the \
                 cluster's health on the Overview page.",
            ),
        };
        Error::new(kind, message).with_detail(status.message)
    }
}

impl From<mvcc::Error> for Error {
    fn from(error: mvcc::Error) -> Error {
        let (kind, message) = match error {
            mvcc::Error::Compacted => (Kind::Compacted, COMPACTED),
            mvcc::Error::FutureRevision => (Kind::Invalid, "This member has not reached that revision yet."),
            _ => (Kind::Internal, "The member cannot read its data file."),
        };
        Error::new(kind, message).with_detail(error)
    }
}
