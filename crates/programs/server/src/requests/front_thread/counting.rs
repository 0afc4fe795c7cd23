//! Records calls and streams in the front thread's usage statistics, which the console shows, and in the audit log. Does
//! nothing if both are off.

use api::clock::Instant;
use api::error::{Code, Status};
use api::method::{Method, Shape};
use bytes::Bytes;
use member::frontend::{Attribution, Context, Frame, Frontend, StreamPoll, Token};
use prost::Message;
use usage_stats::{Connection, Counts, Path, Sender, Watchers};

use super::{Front, MeasuredCall, OpenCall};

const CANCELED: Status = Status::new(Code::Canceled, "the client cancelled the request");

/// The counters of an open stream.
pub(super) struct CountedStream {
    /// Set if the stream has only a single request. Such a stream is counted as one call when it ends.
    call: Option<MeasuredCall>,
    method: Method,
    bytes_out: usize,
}

/// Describes the client connection on which a request arrived.
pub fn connection(context: &Context, agent: &str) -> Connection {
    let (address, common_name) = context.source();
    Connection::new(address, agent, common_name.unwrap_or_default())
}

impl OpenCall {
    fn set_user(&mut self, user: &[u8]) {
        let connection = self.connection.as_ref().or(self.owner.connection());
        self.sender = connection.map(|connection| connection.sender(user));
    }
}

impl Front {
    /// Whether anybody wants to know who makes the calls.
    pub fn is_observed(&self) -> bool {
        self.recorder.is_some() || self.common.driver.auditor().audit_log.is_some()
    }

    /// Attributes a new call to its connection, until the frontend names its user. The member's internal calls have none,
    /// and aren't counted.
    pub(super) fn note_connection(&self, token: Token, context: &Context) {
        if let Some(call) = self.waiting.borrow_mut().get_mut(token) {
            let agent = context.agent.as_ref().filter(|_| self.is_observed());
            call.connection = agent.map(|agent| connection(context, agent));
            call.set_user(b"");
        }
    }

    pub(super) fn take_attributions(&self, frontend: &mut Frontend) {
        while let Some(attribution) = frontend.next_attribution() {
            let mut calls = self.waiting.borrow_mut();
            match attribution {
                Attribution::User(token, user) => calls
                    .get_mut(token)
                    .into_iter()
                    .for_each(|call| call.set_user(&user)),
                Attribution::Watcher(token, request, permitted) => {
                    if let Some(sender) = calls.get(token).and_then(|call| call.sender.as_ref()) {
                        let result = permitted.as_ref().map(|()| &[][..]);
                        (self.common.driver.auditor()).called(
                            sender.client(),
                            Method::Watch,
                            &request.encode_to_vec(),
                            result,
                        );
                    }
                }
            }
        }
    }

    pub(super) fn count(
        &self,
        sender: Option<&Sender>,
        call: &MeasuredCall,
        result: &Result<Bytes, Status>,
        path: Path,
        end: Instant,
        streamed_bytes: usize,
    ) {
        // A stream gets its line before it sends anything, because it may never end.
        let has_line = call.method.shape() == Shape::ServerStream && streamed_bytes > 0;
        if let Some(sender) = sender.filter(|_| !has_line) {
            let result = result.as_deref();
            (self.common.driver.auditor()).called(sender.client(), call.method, &call.message, result);
        }
        if let (Some(recorder), Some(sender)) = (&self.recorder, sender) {
            let call = usage_stats::Call {
                method: call.method,
                request: &call.message,
                result: result.as_deref(),
                bytes_out: streamed_bytes + result.as_ref().map_or(0, Bytes::len),
                start: call.at,
                end,
                path,
            };
            recorder.borrow_mut().call(sender, &call);
        }
    }

    /// Counts a cancelled call or a finished stream, and frees its token. `end` is `None` if the client cancelled.
    pub(super) fn count_and_release(&self, token: Token, end: Option<&Result<(), Status>>) {
        let Some(waiting) = self.waiting.borrow_mut().remove(token) else {
            return;
        };
        let (call, bytes) = match &waiting.stream {
            Some(stream) => (&stream.call, stream.bytes_out),
            None => (&waiting.call, 0),
        };
        if let (None, Some(stream), Some(sender), Some(Err(status))) =
            (call, &waiting.stream, &waiting.sender, end)
        {
            (self.common.driver.auditor()).called(sender.client(), stream.method, &[], Err(status));
        }
        if let (Some(call), Some(sender)) = (call, &waiting.sender) {
            let result = end.cloned().unwrap_or(Err(CANCELED)).map(|()| Bytes::new());
            self.count(Some(sender), call, &result, Path::Other, self.now(), bytes);
        }
    }

    pub(super) fn count_stream(&self, token: Token, method: Method, at: Instant) {
        if let (true, Some(waiting)) = (self.is_observed(), self.waiting.borrow_mut().get_mut(token)) {
            let message = Bytes::new();
            waiting.stream = Some(Box::new(CountedStream {
                call: (method.shape() == Shape::ServerStream).then_some(MeasuredCall { method, message, at }),
                method,
                bytes_out: 0,
            }));
        }
    }

    pub(super) fn count_request(&self, token: Token, message: Bytes) {
        let mut list = self.waiting.borrow_mut();
        let Some(OpenCall {
            sender,
            stream: Some(stream),
            ..
        }) = list.get_mut(token)
        else {
            return;
        };
        match &mut stream.call {
            Some(call) if call.message.is_empty() => call.message = message,
            // The frontend ignores any further request.
            Some(_) => {}
            None => self.count_messages(sender.as_deref(), 1, message.len(), 0),
        }
    }

    pub(super) fn count_responses(&self, token: Token, polled: &StreamPoll) {
        if let Some(waiting) = self.waiting.borrow_mut().get_mut(token)
            && let Some(stream) = &mut waiting.stream
            && !polled.frames.is_empty()
        {
            let bytes: usize = polled.frames.iter().map(Frame::len).sum();
            if let (Some(call), Some(sender), 0) = (&stream.call, &waiting.sender, stream.bytes_out) {
                (self.common.driver.auditor()).called(sender.client(), call.method, &call.message, Ok(&[]));
            }
            match stream.call {
                Some(_) => stream.bytes_out += bytes,
                None => self.count_messages(waiting.sender.as_deref(), 0, 0, bytes),
            }
        }
    }

    fn count_messages(&self, sender: Option<&Sender>, reads: u64, bytes_in: usize, bytes_out: usize) {
        if let (Some(recorder), Some(sender)) = (&self.recorder, sender) {
            let counts = Counts {
                reads,
                bytes_in: bytes_in as u64,
                bytes_out: bytes_out as u64,
                ..Counts::default()
            };
            recorder.borrow_mut().stream(sender, counts);
        }
    }

    pub(super) fn list_watchers(&self, frontend: &Frontend, key: Option<&[u8]>) -> Watchers {
        let waiting = self.waiting.borrow();
        Watchers::of(frontend, key, |token| waiting.get(token)?.sender.clone())
    }
}
