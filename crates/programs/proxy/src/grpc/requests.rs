//! Reads the messages that a client sends in one call, enforcing the size limit before allocating memory for them.

use std::future::poll_fn;
use std::rc::Rc;

use api::error::{Code, REQUEST_TOO_MANY_REQUESTS, Status};
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use http::HeaderMap;
use http2::Stream;
use listener::framing::{Joiner, check_encoding};
use prost::Message;

use crate::grpc::reply::Outbox;

/// The size limit for a request message. This is grpc-go's default, which etcd's proxy also uses.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The stream of request messages in one client call.
pub struct Requests {
    stream: Rc<Stream>,
    joiner: Joiner,
    encoding: Option<String>,
    has_ended: bool,
    /// The memory reserved for the receive buffer. It stays at the size of the longest message so far, because the
    /// buffer never shrinks.
    memory: Reservation,
}

impl Requests {
    pub fn new(headers: &HeaderMap, stream: Rc<Stream>, memory: &Budget) -> Result<Requests, Status> {
        let encoding = headers.get("grpc-encoding").and_then(|value| value.to_str().ok());
        check_encoding(encoding)?;
        Ok(Requests {
            stream,
            joiner: Joiner::default(),
            encoding: encoding.map(str::to_owned),
            has_ended: false,
            memory: memory.reserve(Purpose::Requests, 0),
        })
    }

    /// Returns the next message, or `None` at the end of the stream. It first waits for room in `responses`, which
    /// applies backpressure to a client that sends requests without reading the responses.
    pub async fn next<M: Message + Default>(&mut self, responses: &Outbox) -> Result<Option<M>, Status> {
        // This error message matches grpc-go's.
        const INVALID: Status = Status::new(
            Code::Internal,
            "grpc: failed to unmarshal the received message: proto: cannot parse invalid wire-format data",
        );
        responses.wait_for_room().await;
        let message = self.next_encoded().await?;
        message.map(M::decode).transpose().map_err(|_| INVALID)
    }

    async fn next_encoded(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let message = self.joiner.next(MESSAGE_BYTES_MAX, self.encoding.as_deref())?;
            // Only the current request can be refused for lack of memory. Requests queued behind it count towards the
            // budget but are never refused, because they pile up during normal backpressure, and refusing one would end
            // the stream. HTTP/2 flow control limits how many there can be.
            let refusable = message.as_ref().map_or(self.joiner.left(), Bytes::len);
            let held = message.as_ref().map_or(0, Bytes::len) + self.joiner.left();
            self.memory
                .try_set(refusable.max(self.memory.bytes()))
                .map_err(|_| REQUEST_TOO_MANY_REQUESTS)?;
            self.memory.set(held.max(self.memory.bytes()));
            if message.is_some() {
                return Ok(message);
            }
            if self.has_ended {
                return match self.joiner.left() {
                    0 => Ok(None),
                    _ => Err(Status::new(Code::Internal, "unexpected EOF")),
                };
            }
            if self.joiner.left() > 0 {
                self.stream.await_rest();
            }
            match poll_fn(|cx| self.stream.poll_data(cx)).await {
                Ok(None) => self.has_ended = true,
                Ok(Some(data)) => self.joiner.push(data),
                Err(_) => return Err(Status::new(Code::Canceled, "context canceled")),
            }
        }
    }

    /// Reads the single request message of a call that has no request stream.
    pub async fn only(&mut self) -> Result<Bytes, Status> {
        self.stream.await_rest();
        self.next_encoded()
            .await?
            .ok_or(Status::new(Code::Internal, "the request has no message"))
    }
}
