//! Serves one HTTP/2 connection in a single task, which reads requests, calls the frontend and writes responses. gRPC
//! calls need no task or timer of their own, which keeps unary calls cheap. Each HTTP request gets its own task.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use budget::{Budget, Purpose};
use http2::{Head, Stream};
use listener::connection::{Handler, Settings, Task, Turn};
use tokio::io::{AsyncRead, AsyncWrite};

use super::admit::ConnectionPolicy;
use super::calls::Calls;
use super::debug;
use crate::requests::front_thread::Front;

/// The estimated memory of a stream whose call has ended, but whose response the client hasn't read yet. Long responses
/// are charged separately.
const ENDED_STREAM_BYTES: usize = 5 << 10;

/// Serves one connection until it ends.
pub async fn serve<S>(front: Rc<Front>, socket: S, policy: ConnectionPolicy, memory: Budget)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let config = &front.common.config;
    let settings = Settings {
        streams_max: config.max_concurrent_streams,
        ping_interval_min: policy.counts_pings().then_some(config.grpc_keepalive_min_time),
        keepalive_interval: config.grpc_keepalive_interval,
        keepalive_timeout: config.grpc_keepalive_timeout,
    };
    let mut buffers = memory.reserve(Purpose::Connections, 0);
    let mut task = Task::new(socket, Calls::new(front.clone(), policy, memory), settings);
    let mut stopped = pin!(front.stopped());
    let mut closed = pin!(front.closed());
    let mut is_stopping = false;
    let mut lingering = None;
    // Poll both once to register our waker, so that this task is woken at each step of a stop.
    let _ = poll_fn(|cx| Poll::Ready([stopped.as_mut().poll(cx), closed.as_mut().poll(cx)])).await;
    let mut poll_turn = |cx: &mut Context<'_>| {
        if front.is_stopping() && !std::mem::replace(&mut is_stopping, true) {
            task.shut_down();
        }
        if front.is_closing() {
            task.handler.end_streams();
        }
        let turn = task.poll_turn(cx);
        let open = task.connection().open_streams();
        let ended = open.saturating_sub(task.handler.len());
        buffers.set(task.connection().buffered_bytes() + ended * ENDED_STREAM_BYTES);
        let lingers = is_stopping && open > 0 && open <= task.handler.endless_streams();
        lingering = lingers.then(|| lingering.take().unwrap_or_else(|| front.linger()));
        turn
    };
    // An error means that the client has disconnected, so it simply ends the loop.
    while let Ok(Turn::CutShort) = poll_fn(&mut poll_turn).await {
        front.next_busy_turn().await;
    }
    task.close().await;
}

impl Handler for Calls {
    fn open(&mut self, head: Head, stream: Stream) {
        debug::print_headers(&head);
        Calls::open(self, head, stream);
    }

    fn is_crowded(&self) -> bool {
        self.memory.is_crowded()
    }

    fn begin_turn(&mut self) {
        Calls::begin_turn(self);
    }

    fn is_turn_over(&self) -> bool {
        Calls::is_turn_over(self)
    }

    fn run(&mut self, cx: &mut Context<'_>) -> bool {
        Calls::run(self, cx)
    }
}
