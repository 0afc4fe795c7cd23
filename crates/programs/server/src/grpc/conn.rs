//! Serves one HTTP/2 connection in a single task, which reads requests, calls the front and writes responses. gRPC
//! calls need no task or timer of their own, which keeps unary calls cheap. Each HTTP request gets its own task.

use std::future::{Future, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use http2::{Connection, Event, Limits};
use listener::limits::{HEADERS_MAX, STREAMS_MAX};
use listener::pings::Strikes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::Sleep;

use super::admit::ConnectionPolicy;
use super::calls::Calls;
use super::debug;
use super::pongs::Pongs;
use crate::front_thread::Front;

/// The size of one read. The buffer is on the stack, so an idle connection has none.
const READ_BYTES: usize = 32 << 10;

/// When the server pings if `--grpc-keepalive-interval` or `--grpc-keepalive-timeout` is 0. In that case embed/etcd.go sets
/// no policy, and this default of grpc-go applies (internal/transport/defaults.go).
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
/// How long the server then waits for a response.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the last write may take before the connection is closed.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most bytes that are read and dropped after it. A client that only receives sends far fewer.
const LAST_READ_BYTES_MAX: u64 = 64 << 10;

/// Serves one connection until it ends.
pub async fn serve<S>(front: Rc<Front>, socket: S, policy: ConnectionPolicy)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let config = &front.common.config;
    let strikes = policy
        .counts_pings()
        .then(|| Strikes::new(config.grpc_keepalive_min_time));
    let (interval, timeout) = match (config.grpc_keepalive_interval, config.grpc_keepalive_timeout) {
        (Duration::ZERO, _) | (_, Duration::ZERO) => (KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT),
        // grpc-go's server pings at most once a second: server.go KeepaliveParams.
        (interval, timeout) => (interval.max(Duration::from_secs(1)), timeout),
    };
    let mut task = Task {
        socket,
        connection: Connection::new(Limits {
            streams_max: config.max_concurrent_streams.min(STREAMS_MAX),
            header_bytes_max: HEADERS_MAX,
        }),
        calls: Calls::new(front.clone(), policy),
        last_read: Instant::now(),
        keepalive: Keepalive::new(interval, timeout),
        pongs: Pongs::new(strikes),
    };
    let mut stopped = pin!(front.stopped());
    let mut is_stopping = false;
    // One poll is enough to wake this task when the server stops.
    let _ = poll_fn(|cx| Poll::Ready(stopped.as_mut().poll(cx))).await;
    let mut poll_turn = |cx: &mut Context<'_>| {
        if front.is_stopping() && !std::mem::replace(&mut is_stopping, true) {
            task.connection.shut_down();
            task.calls.end_streams();
        }
        task.poll_turn(cx)
    };
    // An error means that the client has gone.
    while let Ok(Turn::CutShort) = poll_fn(&mut poll_turn).await {
        front.next_busy_turn().await;
    }
    let _ = tokio::time::timeout(LAST_WRITE_TIMEOUT, task.close()).await;
}

/// The end of a turn after which the connection does not wait for its client or for the member.
enum Turn {
    /// Work is left for the next turn.
    CutShort,
    /// The connection has ended.
    Last,
}

struct Task<S> {
    socket: S,
    connection: Connection,
    calls: Calls,
    /// When the last bytes arrived.
    last_read: Instant,
    keepalive: Keepalive,
    pongs: Pongs,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Task<S> {
    /// Reads requests, runs the calls, and writes all their responses together.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Turn>> {
        let has_old_events = self.connection.has_events();
        self.connection.begin_turn();
        let waits_for_input = !has_old_events && self.poll_read(cx)?.is_pending();
        self.calls.begin_turn();
        while !self.calls.is_turn_over()
            && let Some(event) = self.connection.next_event()
        {
            self.handle(event);
        }
        let has_new_calls = self.calls.is_turn_over();
        let has_ready_calls = self.calls.run(cx);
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
            Event::Request(head, stream) => {
                debug::print_headers(&head);
                self.calls.open(head, stream);
            }
            Event::Ping { payload, is_idle } => {
                self.pongs
                    .handle_ping(&mut self.connection, payload, is_idle, self.last_read)
            }
        }
    }

    /// Sends the last frames, which may say why the connection ends.
    async fn close(mut self) -> io::Result<()> {
        // The client must see a lost connection, and not the reset of each call.
        self.connection.close();
        drop(self.calls);
        poll_fn(|cx| poll_flush(&mut self.connection, &mut self.socket, cx)).await?;
        self.socket.shutdown().await?;
        // A frame that reaches a closed socket resets it, and the kernel then drops the responses that it still holds.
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
        // `send` costs the kernel less than `writev`.
        [slice] => socket.as_mut().poll_write(cx, slice),
        _ => socket.as_mut().poll_write_vectored(cx, slices),
    }))?;
    // An encrypted socket may still hold bytes that the kernel did not accept.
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
