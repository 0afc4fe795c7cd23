//! Drives an HTTP/2 connection over a socket.
//!
//! The `http2` crate does no I/O, so this module supplies the socket and the timers for keepalive and stalled streams.
//! Each *turn* reads some input, runs the calls that are ready, and writes all their responses together. Turns are
//! limited in size so that a busy connection can't starve the others on its thread. The member and the gRPC proxy share
//! this code, and differ only in their [`Handler`].

use std::future::{Future, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use http::{Request, Uri, Version};
use http2::{Connection, Event, Head, HeaderBlock, Limits, Stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::Sleep;

use crate::pings::Strikes;
use crate::pongs::Pongs;

/// The maximum size of a request's headers, in bytes. grpc-go allows 16 MiB, but no real client needs that much, and
/// header compression would let an attacker reach it with a few bytes on the wire.
pub const HEADERS_MAX: u32 = 64 << 10;

/// The maximum number of open streams per connection. grpc-go has no limit by default. We need a limit because a client
/// can open a stream with fewer than 20 bytes, and each stream costs us about 2 KiB of memory.
const STREAMS_MAX: u32 = 1 << 16;

/// The size of the buffer for one socket read. The buffer is on the stack, so an idle connection uses no memory for it.
const READ_BYTES: usize = 32 << 10;

/// The ping interval if `--grpc-keepalive-interval` or `--grpc-keepalive-timeout` is 0. In that case etcd sets no
/// policy (embed/etcd.go), so grpc-go's default applies (internal/transport/defaults.go).
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
/// The ping timeout that goes with [`KEEPALIVE_INTERVAL`].
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a closing connection may take to write its final frames.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum amount of input to read and discard while closing a connection. A client that is only receiving
/// responses sends far less than this.
const LAST_READ_BYTES_MAX: u64 = 64 << 10;

/// While a connection is short of memory, streams that have been waiting for the client this long are reset.
const STALL_MAX: Duration = Duration::from_secs(1);

/// The flags that apply to a connection.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// `--max-concurrent-streams`
    pub streams_max: u32,
    /// `--grpc-keepalive-min-time`, or `None` if the client may ping at any rate.
    pub ping_interval_min: Option<Duration>,
    /// `--grpc-keepalive-interval`
    pub keepalive_interval: Duration,
    /// `--grpc-keepalive-timeout`
    pub keepalive_timeout: Duration,
}

/// Serves the requests of one connection.
///
/// The connection works in turns, each with a limited budget, so that it can't starve other connections on its thread.
/// A handler that spawns a task for each request doesn't need to implement the methods that deal with turns.
pub trait Handler {
    /// Starts to serve a request.
    fn open(&mut self, head: Head, stream: Stream);

    /// Whether the connection holds so much memory that its calls may soon be refused.
    fn is_crowded(&self) -> bool;

    /// Called at the start of each turn, to renew the handler's work budget.
    fn begin_turn(&mut self) {}

    /// Whether the handler has used up its work budget for this turn, so that further requests have to wait for the
    /// next turn.
    fn is_turn_over(&self) -> bool {
        false
    }

    /// Runs the requests that can make progress. Returns true if the turn ended before all of them had run.
    fn run(&mut self, _cx: &mut Context<'_>) -> bool {
        false
    }
}

/// Why [`Task::poll_turn`] ended a turn. If the task has to wait for the client or the handler, it returns `Pending`
/// instead.
pub enum Turn {
    /// Work is left for the next turn.
    CutShort,
    /// The connection has ended.
    Last,
}

/// An HTTP/2 connection with its socket and its handler.
pub struct Task<S, H> {
    socket: S,
    connection: Connection,
    /// Serves the requests.
    pub handler: H,
    /// When the last bytes arrived.
    last_read: Instant,
    keepalive: Keepalive,
    pongs: Pongs,
    /// Fires at the next check for stalled streams. Only set while [`Handler::is_crowded`].
    stall_timer: Option<Pin<Box<Sleep>>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin, H: Handler> Task<S, H> {
    /// Begins a connection. The client's preface must still be unread in `socket`.
    pub fn new(socket: S, handler: H, settings: Settings) -> Task<S, H> {
        let (interval, timeout) = match (settings.keepalive_interval, settings.keepalive_timeout) {
            (Duration::ZERO, _) | (_, Duration::ZERO) => (KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT),
            // grpc-go's server pings at most once a second: server.go KeepaliveParams.
            (interval, timeout) => (interval.max(Duration::from_secs(1)), timeout),
        };
        Task {
            socket,
            connection: Connection::new(Limits {
                streams_max: match settings.streams_max {
                    // In grpc-go, 0 means that there is no limit, so we apply only our own upper bound.
                    0 => STREAMS_MAX,
                    given => given.min(STREAMS_MAX),
                },
                header_bytes_max: HEADERS_MAX,
            }),
            handler,
            last_read: Instant::now(),
            keepalive: Keepalive::new(interval, timeout),
            pongs: Pongs::new(settings.ping_interval_min.map(Strikes::new)),
            stall_timer: None,
        }
    }

    /// The connection, for example to find out how much memory it holds.
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Starts a graceful shutdown: the client is asked to stop sending requests, and the open ones may finish.
    pub fn shut_down(&mut self) {
        self.connection.shut_down();
    }

    /// Reads requests, runs the calls, and writes all their responses together. An error means that the client has gone.
    pub fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Turn>> {
        let has_old_events = self.connection.has_events();
        self.connection.begin_turn();
        let waits_for_input = !has_old_events && self.poll_read(cx)?.is_pending();
        self.handler.begin_turn();
        while !self.handler.is_turn_over()
            && let Some(event) = self.connection.next_event()
        {
            self.handle(event);
        }
        let has_new_calls = self.handler.is_turn_over();
        let has_ready_calls = self.handler.run(cx);
        if !has_new_calls && !has_ready_calls {
            self.connection.set_stalled_streams_aside();
        }
        self.shed_stalled_streams(cx);
        if self
            .keepalive
            .has_timed_out(&mut self.connection, self.last_read, cx)
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.pongs.poll_delayed(&mut self.connection, cx);
        let _ = poll_flush(&mut self.connection, &mut self.socket, cx)?;
        if self.connection.is_finished() {
            return Poll::Ready(Ok(Turn::Last));
        }
        let has_work = self.connection.end_turn(cx.waker()) || has_new_calls || has_ready_calls;
        match has_work || (!waits_for_input && self.connection.wants_input()) {
            true => Poll::Ready(Ok(Turn::CutShort)),
            false => Poll::Pending,
        }
    }

    /// Resets stalled streams while the connection is short of memory. A proxy puts many clients on one connection, so
    /// without this, one client's stalled streams could use up the memory and cause the other clients' calls to be
    /// refused.
    fn shed_stalled_streams(&mut self, cx: &mut Context<'_>) {
        while self
            .stall_timer
            .as_mut()
            .is_none_or(|timer| timer.as_mut().poll(cx).is_ready())
        {
            self.stall_timer = None;
            if self.connection.open_streams() < 2 || !self.handler.is_crowded() {
                return;
            }
            self.connection.reset_stalled_streams();
            self.stall_timer = Some(Box::pin(tokio::time::sleep(STALL_MAX)));
        }
    }

    /// Reads until the connection wants no more input.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        while self.connection.wants_input() {
            let mut buffer = ReadBuf::uninit(&mut buffer);
            ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.last_read = Instant::now();
            self.connection.receive(buffer.filled());
        }
        Poll::Ready(Ok(()))
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Request(head, stream) => self.handler.open(head, stream),
            Event::Ping(payload) => self
                .pongs
                .handle_ping(&mut self.connection, payload, self.last_read),
        }
    }

    /// Sends the last frames, which may say why the connection ends.
    pub async fn close(self) {
        let _ = tokio::time::timeout(LAST_WRITE_TIMEOUT, self.write_last_frames()).await;
    }

    async fn write_last_frames(mut self) -> io::Result<()> {
        // Close the connection before dropping the handler, which would otherwise reset each open call. The client must
        // see a lost connection instead of individual resets.
        self.connection.close();
        drop(self.handler);
        poll_fn(|cx| poll_flush(&mut self.connection, &mut self.socket, cx)).await?;
        self.socket.shutdown().await?;
        // Drain the input. Data arriving at a closed socket triggers a TCP reset, which discards unsent responses.
        tokio::io::copy(&mut self.socket.take(LAST_READ_BYTES_MAX), &mut tokio::io::sink())
            .await
            .map(drop)
    }
}

fn poll_flush(
    connection: &mut Connection,
    socket: &mut (impl AsyncWrite + Unpin),
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let mut socket = Pin::new(socket);
    ready!(connection.poll_write(|slices| match slices {
        // Write a single slice without vectored I/O, because the `send` system call is cheaper than `writev`.
        [slice] => socket.as_mut().poll_write(cx, slice),
        _ => socket.as_mut().poll_write_vectored(cx, slices),
    }))?;
    // Flush, because a TLS socket may still be buffering bytes that the kernel hasn't accepted yet.
    socket.poll_flush(cx)
}

/// Pings the client after `--grpc-keepalive-interval` without incoming bytes, and waits `--grpc-keepalive-timeout`
/// for a response.
struct Keepalive {
    interval: Duration,
    timeout: Duration,
    pinged: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl Keepalive {
    fn new(interval: Duration, timeout: Duration) -> Keepalive {
        Keepalive {
            interval,
            timeout,
            pinged: None,
            timer: Box::pin(tokio::time::sleep(interval)),
        }
    }

    /// Sends the ping if it is due, and returns whether the response is overdue.
    fn has_timed_out(
        &mut self,
        connection: &mut Connection,
        last_read: Instant,
        cx: &mut Context<'_>,
    ) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            if self.pinged.is_some_and(|pinged| last_read >= pinged) {
                self.pinged = None;
            }
            let next = match self.pinged {
                Some(_) => return true,
                None if now.saturating_duration_since(last_read) >= self.interval => {
                    connection.ping();
                    self.pinged = Some(now);
                    now + self.timeout
                }
                None => last_read + self.interval,
            };
            self.timer.as_mut().reset(next.into());
        }
        false
    }
}

/// Converts a request to the types of the `http` crate. Returns `None` if the method or the URI is malformed.
pub fn http_request<B>(head: Head, body: B) -> Option<Request<B>> {
    let mut uri = Uri::builder().path_and_query(head.get(":path")?);
    if let Some((_, authority)) = head.fields().find(|(name, _)| name == b":authority") {
        uri = uri.scheme(head.get(":scheme")?).authority(authority);
    }
    let mut request = Request::builder()
        .version(Version::HTTP_2)
        .method(head.get(":method")?)
        .uri(uri.build().ok()?);
    for (name, value) in head.fields().filter(|(name, _)| !name.starts_with(b":")) {
        request = request.header(name, value);
    }
    request.body(body).ok()
}

/// Adds all fields of `headers`.
pub fn with_headers(block: HeaderBlock, headers: &http::HeaderMap) -> HeaderBlock {
    headers
        .iter()
        .fold(block, |block, (name, value)| block.with(name.as_str(), value))
}
