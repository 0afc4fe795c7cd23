//! The proxy's connections to the members. Most messages are forwarded without being decoded. This layer only retries
//! a call that a member has refused unread, because only the client knows whether its request is safe to repeat.

use api::error::{Code, NO_CONNECTION, REQUEST_TOO_MANY_REQUESTS, Status};
use api::method::{Method, Shape};
use api::version::ReleaseLine;
use budget::Purpose;
use bytes::Bytes;
use client::{Config, Lane, Pool, Stream};
use listener::route::{Recipe, Route};
use prost::Message;

use crate::grpc::caller::Caller;

/// The memory charged for a stream to a member, excluding its key range and token.
pub const STREAM_BYTES: usize = 8 << 10;
/// How often we try again after a member has refused a call unread.
const RETRIES_MAX: usize = 3;

/// The connections to the members.
pub struct Members {
    pool: Pool,
    /// The maximum request size, from `--max-send-bytes`.
    request_bytes_max: usize,
}

impl Members {
    pub fn new(config: Config, request_bytes_max: usize) -> Result<Members, client::Error> {
        Ok(Members {
            pool: Pool::new(config)?,
            request_bytes_max,
        })
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.pool.endpoints()
    }

    pub fn set_endpoints(&self, endpoints: &[String]) {
        self.pool.set_endpoints(endpoints);
    }

    /// Sends a request and returns the only response.
    pub async fn unary(&self, path: &str, message: Bytes, caller: &Caller) -> Result<Bytes, Status> {
        for _ in 0..RETRIES_MAX {
            match self.attempt(path, message.clone(), caller).await {
                Err(status) if status == NO_CONNECTION => {}
                result => return result,
            }
        }
        self.attempt(path, message, caller).await
    }

    async fn attempt(&self, path: &str, message: Bytes, caller: &Caller) -> Result<Bytes, Status> {
        let work = async {
            let mut stream = self.open(path, message, caller).await?;
            let bytes = caller.memory.cap(stream.next_length().await?.unwrap_or(0));
            // If there is no memory for the response, we can safely refuse a read, because it has no side effects.
            // Other calls may already have taken effect, so their responses are always accepted.
            let _memory = match path == Method::Range.path() {
                true => caller.memory.try_reserve(Purpose::Responses, bytes),
                false => Ok(caller.memory.reserve(Purpose::Responses, bytes)),
            }
            .map_err(|_| REQUEST_TOO_MANY_REQUESTS)?;
            let mut response = None;
            while let Some(next) = stream.next().await? {
                response = Some(next);
            }
            response.ok_or(Status::new(Code::Internal, "the response has no message"))
        };
        caller.within(work).await
    }

    /// Like `unary`, but encodes the request and decodes the response.
    pub async fn request<R: Message + Default>(
        &self,
        path: &str,
        message: &impl Message,
        caller: &Caller,
    ) -> Result<R, Status> {
        let response = self.unary(path, message.encode_to_vec().into(), caller).await?;
        decode(response)
    }

    /// Sends a request and returns the stream of responses.
    pub async fn open(&self, path: &str, message: Bytes, caller: &Caller) -> Result<Stream, Status> {
        let length = message.len();
        let max = self.request_bytes_max;
        if length > max {
            return Err(Status::with(
                Code::ResourceExhausted,
                format!("trying to send message larger than max ({length} vs. {max})"),
            ));
        }
        let mut stream = self.duplex(path, caller).await?;
        stream.send_encoded(message)?;
        stream.finish()?;
        Ok(stream)
    }

    /// Opens a bidirectional streaming call.
    pub async fn duplex(&self, path: &str, caller: &Caller) -> Result<Stream, Status> {
        let lane = match Route::find(path, ReleaseLine::V3_7) {
            Ok(Route::Member(Method::LeaseKeepAlive)) => Lane::Renewals,
            Ok(Route::Recipe(Recipe::Lock | Recipe::Campaign)) => Lane::Lasting,
            Ok(route) if route.shape() != Shape::Unary => Lane::Lasting,
            _ => Lane::Short,
        };
        let metadata = caller.metadata();
        let metadata: Vec<(&str, &str)> = metadata.iter().map(|(name, value)| (*name, &**value)).collect();
        self.pool.stream(lane, path, &metadata).await
    }
}

/// Decodes a response from a member.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| {
        Status::with(
            Code::Internal,
            format!("a member sent an invalid message: {error}"),
        )
    })
}
