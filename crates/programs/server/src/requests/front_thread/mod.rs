//! Connects the client connections of one front thread with the member's `Frontend`.
//!
//! The server has one front thread per core, each with a single-threaded tokio runtime and its own frontend. Everything
//! in [`Front`] belongs to that thread and needs no locking. Other threads reach it only through its mailbox.
//!
//! The protocol code starts a call through [`Front`]. If the frontend can't answer at once, the call gets a token, and
//! its [`Owner`] is called back later by `rounds`, the task that exchanges messages with the stages. `call` wraps this
//! callback interface in futures, and `large_responses` streams big reads. `measure` and `counting` record metrics and
//! usage statistics, and `stopping` dismisses the clients.

pub mod call;
pub mod counting;
pub mod large_responses;
mod measure;
mod rounds;
pub mod stopping;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use api::error::Status;
use api::method::Method;
use bytes::Bytes;
use config::Config;
use logging::Log;
use member::Shared;
use member::frontend::{Context, Frontend, Outcome, PeerRequest, StreamPoll, StreamedResponse, Token};
use otlp::Tracer;
use slab::Slab;
use tokio::sync::Semaphore;

pub use self::large_responses::PieceSink;
use crate::clock::Clock;
use crate::driver::{Driver, LazyPool, Mailbox};
use crate::metrics::{FrontMetrics, Metrics};

/// How far a gRPC message may exceed `--max-request-bytes` (etcd: embed/config.go grpcOverheadBytes).
const OVERHEAD_BYTES: usize = 512 << 10;
/// How many bytes to take from a stream's responses at a time.
const STREAM_BATCH: usize = 64 << 10;

/// The originator of a call, such as a gRPC connection. The owner is called back when there is a response. In these
/// callbacks, `slot` is the owner's own number for the call.
pub trait Owner {
    /// Delivers the response for the call in `slot`, after which its token is no longer valid. If [`Context::delivery`]
    /// allows it, a large response comes in `pieces`, and `result` then lacks the keys and values.
    fn reply(
        &self,
        slot: usize,
        token: Token,
        result: Result<Bytes, Status>,
        pieces: Option<Box<StreamedResponse>>,
    );
    /// The stream in `slot` may have new responses.
    fn wake(&self, slot: usize);
    /// The connection to which usage statistics attribute the calls. If `None`, it is derived from each call's
    /// [`Context`].
    fn connection(&self) -> Option<&usage_stats::Connection> {
        None
    }
}

/// The result of starting a unary call, which either completes immediately or is still pending.
pub enum Started {
    /// The encoded response, or an error.
    Done(Result<Bytes, Status>),
    /// The [`Owner`] will receive the response with this token.
    Pending(Token),
}

/// The state that all front threads share.
pub struct Common {
    pub config: Config,
    /// The parts of the member that every thread may read.
    pub shared: Arc<Shared>,
    pub views: mvcc::ViewSource,
    pub driver: Arc<Driver>,
    pub clock: Clock,
    pub log: Log,
    pub metrics: Arc<Metrics>,
    /// `None` with `--console=off`.
    pub usage: Option<Arc<usage_stats::Usage>>,
    /// `None` unless `--enable-distributed-tracing` is given.
    pub tracer: Option<Arc<Tracer>>,
    /// `None` unless `--backup-target` is given.
    pub backups: Option<Arc<std::sync::Mutex<crate::metrics::backups::Status>>>,
    /// Limits the concurrent calls of the JSON gateway. etcd's gateway reaches its server over a single connection, so
    /// `--max-concurrent-streams` applies to all gateway calls together.
    pub gateway_calls: Semaphore,
    pub console: ::console::Console,
    /// One pool for each `console::Lane`.
    pub console_pools: [LazyPool; 3],
    /// Connects to the peer URLs of other members.
    pub dialer: rafthttp::Dialer,
    /// Responds to the questions of other members. `None` unless `--auto-cluster` is given.
    pub auto_cluster: Option<PeerHandler>,
    pub fencing: Arc<crate::background::fencing::Fencing>,
}

/// Turns the body of a request to the peer port into its response.
pub type PeerHandler = Box<dyn Fn(&[u8]) -> rafthttp::HttpResponse + Send + Sync>;

struct OpenCall {
    owner: Rc<dyn Owner>,
    slot: usize,
    /// The data for measuring the call's duration. Only set for a client's unary call.
    call: Option<MeasuredCall>,
    token: Token,
    /// The client and user that the usage statistics attribute the call to, or `None` if it isn't counted.
    sender: Option<Rc<usage_stats::Sender>>,
    /// The connection of the sender, unless the owner supplies it.
    connection: Option<usage_stats::Connection>,
    stream: Option<Box<counting::CountedStream>>,
    /// When the call's read was handed to a pool thread, if it was.
    read_at: Option<api::clock::Instant>,
}

/// The calls in progress, by token. Tokens are never reused, so a stale token cannot refer to another client's
/// call.
#[derive(Default)]
struct OpenCalls {
    slab: Slab<OpenCall>,
    admitted: u64,
}

/// The low bits of a token are the call's index in the slab. The high bits are a sequence number that makes it unique.
const INDEX_BITS: u32 = 24;

impl OpenCalls {
    fn admit(&mut self, owner: Rc<dyn Owner>, slot: usize, call: Option<MeasuredCall>) -> Token {
        let entry = self.slab.vacant_entry();
        let index = entry.key() as u64 & ((1 << INDEX_BITS) - 1);
        self.admitted += 1;
        let token = Token(self.admitted << INDEX_BITS | index);
        entry.insert(OpenCall {
            owner,
            slot,
            call,
            token,
            sender: None,
            connection: None,
            stream: None,
            read_at: None,
        });
        token
    }

    fn index(&self, token: Token) -> Option<usize> {
        let index = usize::try_from(token.0 & ((1 << INDEX_BITS) - 1)).ok()?;
        (self.slab.get(index)?.token == token).then_some(index)
    }

    fn get(&self, token: Token) -> Option<&OpenCall> {
        self.slab.get(self.index(token)?)
    }

    fn get_mut(&mut self, token: Token) -> Option<&mut OpenCall> {
        self.index(token).map(|index| &mut self.slab[index])
    }

    fn remove(&mut self, token: Token) -> Option<OpenCall> {
        self.index(token).map(|index| self.slab.remove(index))
    }
}

/// A unary call whose duration is measured.
#[derive(Clone)]
struct MeasuredCall {
    method: Method,
    message: Bytes,
    at: api::clock::Instant,
}

/// The state of one front thread, through which its client connections make calls.
pub struct Front {
    pub common: Arc<Common>,
    number: usize,
    frontend: RefCell<Frontend>,
    waiting: RefCell<OpenCalls>,
    /// `None` with `--console=off`.
    recorder: Option<RefCell<usage_stats::Recorder>>,
    mailbox: Arc<Mailbox>,
    /// Held while the metrics page is rendered, so that concurrent scrapes take turns.
    pub metrics_turn: tokio::sync::Mutex<()>,
    /// Makes connections that have a backlog of work take turns. See [`Front::next_busy_turn`].
    busy_turn: tokio::sync::Mutex<()>,
    stop: stopping::Stop,
    last_connection_number: Cell<u64>,
    /// When we last logged closing a connection to free its memory, in seconds since the clock started.
    eviction_logged_at: Cell<Option<u64>>,
}

impl Front {
    pub fn new(common: Arc<Common>, mut frontend: Frontend, mailbox: Arc<Mailbox>) -> Rc<Front> {
        frontend.attribute_requests();
        let fronts = common.shared.fronts;
        let slow_after = common.config.warning_apply_duration;
        let timeline = common.driver.timeline().cloned();
        Rc::new(Front {
            recorder: timeline
                .map(|timeline| usage_stats::Recorder::new(timeline, fronts, slow_after).into()),
            common,
            number: frontend.config().slot,
            frontend: RefCell::new(frontend),
            waiting: RefCell::default(),
            mailbox,
            metrics_turn: tokio::sync::Mutex::default(),
            busy_turn: tokio::sync::Mutex::default(),
            stop: stopping::Stop::default(),
            last_connection_number: Cell::new(0),
            eviction_logged_at: Cell::new(None),
        })
    }

    /// A new value for [`Context::connection`].
    pub fn next_connection_number(&self) -> u64 {
        self.last_connection_number.update(|number| number + 1);
        self.last_connection_number.get()
    }

    /// Called by a task that has a backlog of work, to wait until it may continue. Such busy tasks run one at a time,
    /// and all other tasks get to run in between. A small request therefore waits for at most one busy task's turn,
    /// however many connections are busy.
    pub async fn next_busy_turn(&self) {
        let has_others = self.busy_turn.try_lock().is_err();
        let _turn = self.busy_turn.lock().await;
        if has_others {
            // With several busy connections, this thread might never sleep. Yield the CPU, so that the threads that
            // write the WAL and apply entries don't have to wait milliseconds for our time slice to end.
            std::thread::yield_now();
        }
        poll_sockets().await;
    }

    pub fn now(&self) -> api::clock::Instant {
        self.common.clock.now()
    }

    /// The size limit for a request message, in bytes.
    pub fn message_bytes_max(&self) -> usize {
        let configured = self.common.config.max_request_bytes;
        configured.saturating_add(OVERHEAD_BYTES)
    }

    /// Whether the health service reports `SERVING`. An ordinary learner does not, because it refuses most requests.
    pub fn is_serving(&self) -> bool {
        let shared = &self.common.shared;
        shared.is_ready()
            && !shared.awaits_promotion()
            && shared.distrusts_data().is_none()
            && !self.is_stopping()
    }

    pub fn is_auth_enabled(&self) -> bool {
        self.frontend.borrow().is_auth_enabled()
    }

    /// See [`Frontend::user_of`].
    pub fn user_of(&self, context: &Context) -> Option<Arc<str>> {
        self.frontend.borrow_mut().user_of(context)
    }

    /// See [`Frontend::caller_of`].
    pub fn caller_of(&self, context: &Context) -> Option<state_machine::Caller> {
        self.frontend.borrow_mut().caller_of(context, self.now())
    }

    /// See [`Frontend::note_login`].
    pub fn note_login(&self, context: &Context, now: api::clock::Instant) {
        self.frontend.borrow().note_login(context, now);
    }

    /// See [`member::RequestFailures::refused_memory`].
    pub fn note_refused_memory(&self, memory: &budget::Budget) {
        let shared = &self.common.shared;
        shared
            .request_failures
            .refused_memory(memory, &shared.memory, self.now());
    }

    /// Logs that a connection was closed to free its memory. Many connections can be evicted at once, so this logs at
    /// most one line per second.
    pub fn log_eviction(&self, remote: Option<std::net::IpAddr>) {
        let second = self.now().since_start().as_secs();
        if self.eviction_logged_at.replace(Some(second)) != Some(second) {
            let text = "closed the connections that held the most memory; find the client, or raise --client-memory-limit";
            let line = self.common.log.warn(text);
            line.text("remote-addr", remote.map(|ip| ip.to_string()).unwrap_or_default())
                .num("limit-bytes", self.common.shared.memory.limit() as u64)
                .emit();
        }
    }

    /// The counters of this front thread.
    pub fn metrics(&self) -> &FrontMetrics {
        &self.common.metrics.fronts[self.number]
    }

    fn admit(&self, owner: &Rc<dyn Owner>, slot: usize, call: Option<MeasuredCall>) -> Token {
        self.waiting.borrow_mut().admit(owner.clone(), slot, call)
    }

    fn release(&self, token: Token) {
        self.waiting.borrow_mut().remove(token);
    }

    /// Starts a unary call.
    pub fn call(
        &self,
        owner: &Rc<dyn Owner>,
        slot: usize,
        method: Method,
        message: Bytes,
        context: Context,
    ) -> Started {
        let at = self.now();
        let measured = MeasuredCall {
            method,
            message: message.clone(),
            at,
        };
        let token = self.admit(owner, slot, Some(measured.clone()));
        self.note_connection(token, &context);
        let outcome = self
            .frontend
            .borrow_mut()
            .call(token, method, message, context, at);
        self.take_attributions(&mut self.frontend.borrow_mut());
        match outcome {
            Outcome::Done(result) => {
                let sender = self
                    .waiting
                    .borrow_mut()
                    .remove(token)
                    .and_then(|call| call.sender);
                let (path, end) = match self.record_immediate_response(&measured, &result) {
                    Some(end) => (usage_stats::Path::Read(at), end),
                    None => (usage_stats::Path::Other, at),
                };
                self.count(sender.as_deref(), &measured, &result, path, end, 0);
                Started::Done(result)
            }
            Outcome::Pending => {
                self.mailbox.notify();
                Started::Pending(token)
            }
        }
    }

    /// Starts a call that another member forwarded, like [`call`](Front::call).
    pub fn peer_call(
        &self,
        owner: &Rc<dyn Owner>,
        slot: usize,
        call: PeerRequest,
        context: Context,
    ) -> Started {
        let token = self.admit(owner, slot, None);
        let outcome = self
            .frontend
            .borrow_mut()
            .peer_call(token, call, &context, self.now());
        match outcome {
            Outcome::Done(result) => {
                self.release(token);
                Started::Done(result)
            }
            Outcome::Pending => {
                self.mailbox.notify();
                Started::Pending(token)
            }
        }
    }

    /// Abandons a call. Does nothing if its response has already been delivered.
    pub fn cancel(&self, token: Token) {
        self.frontend.borrow_mut().set_time(self.now());
        self.frontend.borrow_mut().cancel(token);
        self.mailbox.notify();
        self.count_and_release(token, None);
    }

    /// Holds back a call's write if that is still possible. Unlike a cancelled call, this one gets its response.
    pub fn give_up(&self, token: Token) {
        self.frontend.borrow_mut().give_up(token);
        self.mailbox.notify();
    }

    pub fn stream_open(
        &self,
        owner: &Rc<dyn Owner>,
        slot: usize,
        method: Method,
        context: Context,
    ) -> Result<Token, Status> {
        let token = self.admit(owner, slot, None);
        let now = self.now();
        self.note_connection(token, &context);
        self.count_stream(token, method, now);
        let opened = self
            .frontend
            .borrow_mut()
            .stream_open(token, method, context, now);
        self.mailbox.notify();
        match opened {
            Ok(()) => Ok(token),
            Err(status) => {
                self.release(token);
                Err(status)
            }
        }
    }

    /// Whether the stream accepts another request from its client.
    pub fn stream_is_ready(&self, token: Token) -> bool {
        self.frontend.borrow().stream_is_ready(token)
    }

    /// Passes a client's request message to the stream.
    pub fn stream_message(&self, token: Token, message: Bytes) {
        self.receive_views();
        self.frontend
            .borrow_mut()
            .stream_message(token, message.clone(), self.now());
        self.take_attributions(&mut self.frontend.borrow_mut());
        self.count_request(token, message);
        self.mailbox.notify();
    }

    /// Tells the frontend that the client will send no more requests on this stream.
    pub fn stream_finished(&self, token: Token) {
        self.frontend.borrow_mut().stream_finished(token, self.now());
        self.mailbox.notify();
    }

    /// Takes the responses that are ready to be sent on a stream. Once the result reports that the stream has ended,
    /// the token is no longer valid.
    pub fn stream_poll(&self, token: Token) -> StreamPoll {
        let now = self.now();
        let polled = self.frontend.borrow_mut().stream_poll(token, STREAM_BATCH, now);
        self.take_attributions(&mut self.frontend.borrow_mut());
        self.stream_polled(&polled, now);
        self.count_responses(token, &polled);
        if polled.end.is_some() {
            self.count_and_release(token, polled.end.as_ref());
        }
        self.mailbox.notify();
        polled
    }

    /// Closes a stream that the client has cancelled.
    pub fn stream_close(&self, token: Token) {
        self.frontend.borrow_mut().set_time(self.now());
        self.frontend.borrow_mut().stream_close(token);
        self.count_and_release(token, None);
        self.mailbox.notify();
    }

    /// Stops the member, because its data file cannot be read.
    pub fn fail(&self, error: &mvcc::Error) {
        self.frontend.borrow_mut().fail(error);
        self.mailbox.notify();
    }
}

/// Waits until the runtime has polled the sockets. This uses a separate task, because a `yield_now` in the calling task
/// would end early if anything else woke that task.
async fn poll_sockets() {
    let _ = tokio::task::spawn_local(tokio::task::yield_now()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    struct IgnoreAll;

    impl Owner for IgnoreAll {
        fn reply(
            &self,
            _slot: usize,
            _token: Token,
            _result: Result<Bytes, Status>,
            _: Option<Box<StreamedResponse>>,
        ) {
        }
        fn wake(&self, _slot: usize) {}
    }

    #[test]
    fn a_stale_token_does_not_refer_to_the_next_call() {
        let owner: Rc<dyn Owner> = Rc::new(IgnoreAll);
        let mut list = OpenCalls::default();
        let first = list.admit(owner.clone(), 1, None);
        assert!(list.remove(first).is_some());
        // The second call reuses the first call's slab index.
        let second = list.admit(owner, 2, None);
        assert_ne!(first, second);
        assert!(list.get(first).is_none() && list.remove(first).is_none());
        assert_eq!(list.get(second).map(|waiting| waiting.slot), Some(2));
    }
}
