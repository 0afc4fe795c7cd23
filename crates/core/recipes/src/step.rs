//! The interface between a call and its driver. The driver passes in an [`Input`], and gets back a [`Step`] that says
//! what to do next.

use std::time::Duration;

use api::error::{self, Code, Status};
use api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use api::method::Method;
use bytes::Bytes;
use prost::Message;
use types::LeaseId;

/// Something that has happened to a call.
#[derive(Clone, Debug)]
pub enum Input {
    /// The call begins.
    Start,
    /// The outcome of [`Next::Request`]. A request that timed out may already have been applied, or may be applied
    /// later.
    Response(Result<Bytes, Status>),
    /// The next message from the watch stream that [`Next::Watch`] opened, or the error that ended the stream.
    Watched(Result<WatchResponse, Status>),
    /// A [`Next::Pause`] is over.
    Resumed,
    /// The caller has left, or its deadline has passed. This comes at most once, and never after [`Step::end`].
    Cancelled,
}

/// Whether every member of the cluster is known to run this implementation of locks and elections. If some may run
/// etcd, a call has to be more careful about deleting its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cluster {
    /// All members run this implementation, which always writes a caller's key before granting it the lock or
    /// leadership.
    Uniform,
    /// Some members may be etcd, which can grant a lock or leadership to a retried call without rewriting its key.
    Mixed,
}

/// The reaction of a call to an [`Input`].
#[derive(Debug)]
pub struct Step {
    /// Encoded responses for the caller.
    pub messages: Vec<Bytes>,
    /// The status that the caller gets after the messages, if its call ends here.
    pub end: Option<Result<(), Status>>,
    /// What the driver has to do.
    pub next: Next,
}

/// The action that a call needs from its driver. Every action except `KeepWaiting` replaces the previous request, watch
/// or pause.
#[derive(Debug)]
pub enum Next {
    /// Send a request to the member.
    Request(Request),
    /// Open one stream with these watchers.
    Watch(Vec<WatchCreateRequest>),
    /// Go on with the request or stream that is in progress.
    KeepWaiting,
    /// Wait for this long.
    Pause(Duration),
    /// Drop the call.
    Done,
}

/// A unary request to the member, on behalf of the caller.
#[derive(Clone, Debug)]
pub struct Request {
    /// The method.
    pub method: Method,
    /// The encoded request.
    pub message: Bytes,
}

impl From<Next> for Step {
    fn from(next: Next) -> Step {
        Step {
            messages: Vec::new(),
            end: None,
            next,
        }
    }
}

impl Step {
    pub(crate) fn request(method: Method, message: &impl Message) -> Step {
        let message = message.encode_to_vec().into();
        Next::Request(Request { method, message }).into()
    }

    pub(crate) fn success(response: &impl Message) -> Step {
        Step {
            messages: vec![response.encode_to_vec().into()],
            end: Some(Ok(())),
            next: Next::Done,
        }
    }

    /// Ends the call with an error. The status code normally becomes `Unknown`, because etcd's lock and election
    /// services lose the original code too. If the error means that this member can't serve requests right now, we keep
    /// the code so that the client tries another member.
    pub(crate) fn failure(status: Status) -> Step {
        let code = if is_turned_away(&status) {
            status.code
        } else {
            Code::Unknown
        };
        Step {
            end: Some(Err(Status { code, ..status })),
            ..Next::Done.into()
        }
    }
}

/// The logic of one method.
pub(crate) trait Recipe {
    /// Returns the first step. `granted` is the lease that was created for the call, if the caller didn't provide one.
    fn start(&mut self, granted: Option<LeaseId>) -> Step;

    fn step(&mut self, input: Input, cluster: Cluster) -> Step;
}

/// Whether the error means that this member can't serve the request at the moment, because it has no leader, is a
/// learner, or hasn't caught up since it started. Such a request was never proposed.
pub(crate) fn is_turned_away(status: &Status) -> bool {
    [error::NO_LEADER, error::NOT_CAUGHT_UP, error::NO_CONNECTION, error::TOO_FULL_TO_CATCH_UP].contains(status)
        // Compare only the message here, because this error's status code differs between etcd releases.
        || status.message == error::NOT_SUPPORTED_FOR_LEARNER.message
}

pub(crate) fn decode<M: Message + Default>(response: Result<Bytes, Status>) -> Result<M, Status> {
    M::decode(response?).map_err(|error| Status::with(Code::Internal, error.to_string()))
}

/// Builds an error that comes from the lock or election logic itself. Go's gRPC gives these errors the code `Unknown`.
pub(crate) const fn unknown(text: &'static str) -> Status {
    Status::new(Code::Unknown, text)
}
