//! Reading and writing HTTP bodies. Incoming bodies are subject to a size limit and a minimum transfer rate, so that a
//! slow or hostile sender can't tie up this member's resources.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
#[cfg(not(test))]
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc::Receiver;

#[cfg(test)]
use self::tests::Instant;
use crate::io::READ_TIMEOUT;
use crate::receive_budget::{ReceiveBudget, Reservation, Sender};

/// The never-ending response body that carries a raft message stream.
pub(crate) type StreamBody = Pin<Box<dyn Body<Data = Bytes, Error = io::Error>>>;

/// The body of a request or response that this member sends.
pub(crate) enum Outbound {
    /// A body that is already in memory, as a single chunk. `None` if there is nothing left to send.
    Full(Option<Bytes>),
    /// The chunks of a file, which another thread reads. An error breaks the connection.
    File(Receiver<io::Result<Bytes>>),
    /// The never-ending body of a raft message stream.
    Stream(StreamBody),
}

impl Outbound {
    pub(crate) fn full(bytes: impl Into<Bytes>) -> Outbound {
        Outbound::Full(Some(bytes.into()).filter(|bytes| !bytes.is_empty()))
    }
}

impl Body for Outbound {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match &mut *self {
            Outbound::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Outbound::File(chunks) => chunks
                .poll_recv(cx)
                .map(|chunk| chunk.map(|chunk| chunk.map(Frame::data))),
            Outbound::Stream(chunks) => chunks.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Outbound::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Outbound::Full(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |b| b.len() as u64)),
            Outbound::File(_) | Outbound::Stream(_) => SizeHint::default(),
        }
    }
}

/// Why reading a body failed. The messages of the first three variants match Go's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("i/o timeout")]
    Timeout,
    #[error("unexpected EOF")]
    Cut,
    #[error("http: request body too large")]
    TooLarge,
    #[error("the body arrives too slowly")]
    TooSlow,
    #[error("too many bytes of unfinished requests")]
    OverBudget,
    #[error("{0}")]
    Other(String),
}

impl From<hyper::Error> for ReadError {
    fn from(error: hyper::Error) -> ReadError {
        match error.is_incomplete_message() || error.is_closed() || error.is_body_write_aborted() {
            true => ReadError::Cut,
            false => ReadError::Other(error.to_string()),
        }
    }
}

/// The minimum transfer rate for a body. A slower sender would tie up memory, a permit or a thread for too long. The
/// rate is measured only over the time that we spend waiting for the sender, so a slow disk on our side doesn't count
/// against it.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The time over which the speed is measured.
const PACE_SPAN: Duration = Duration::from_secs(20);

/// Measures the speed of a body.
#[derive(Default)]
pub(crate) struct Pace {
    waited: Duration,
    bytes: u64,
}

impl Pace {
    /// Records the size of a chunk and how long we waited for it. Fails if the sender is below the minimum transfer
    /// rate.
    fn record(&mut self, waited: Duration, bytes: usize) -> Result<(), ReadError> {
        self.waited += waited;
        self.bytes += bytes as u64;
        if self.waited < PACE_SPAN {
            return Ok(());
        }
        if self.bytes < BYTES_PER_SECOND_MIN * self.waited.as_secs() {
            return Err(ReadError::TooSlow);
        }
        *self = Pace::default();
        Ok(())
    }
}

/// Reads the next chunk of a body, or `None` at its end. The chunk must arrive within [`READ_TIMEOUT`].
pub(crate) async fn next_chunk<B>(body: &mut B) -> Result<Option<Bytes>, ReadError>
where
    B: Body<Data = Bytes> + Unpin,
    ReadError: From<B::Error>,
{
    loop {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
        let frame = tokio::time::timeout(READ_TIMEOUT, frame).await;
        let Some(frame) = frame.map_err(|_| ReadError::Timeout)? else {
            return Ok(None);
        };
        if let Ok(data) = frame?.into_data() {
            return Ok(Some(data));
        }
    }
}

/// Like [`next_chunk`], but also enforces the minimum transfer rate. Not for streams, which may be idle.
pub(crate) async fn next_chunk_in_time<B>(body: &mut B, pace: &mut Pace) -> Result<Option<Bytes>, ReadError>
where
    B: Body<Data = Bytes> + Unpin,
    ReadError: From<B::Error>,
{
    let start = Instant::now();
    let chunk = next_chunk(body).await?;
    pace.record(start.elapsed(), chunk.as_ref().map_or(0, Bytes::len))?;
    Ok(chunk)
}

/// As [`read_all`], with the received bytes counted against a budget.
pub(crate) async fn read_within<B>(
    body: &mut B,
    bytes_max: u64,
    reservation: &mut Reservation<'_>,
) -> Result<Bytes, ReadError>
where
    B: Body<Data = Bytes> + Unpin,
    ReadError: From<B::Error>,
{
    let mut all = BytesMut::new();
    let mut pace = Pace::default();
    while let Some(chunk) = next_chunk_in_time(body, &mut pace).await? {
        if all.len() as u64 + chunk.len() as u64 > bytes_max {
            return Err(ReadError::TooLarge);
        }
        if !reservation.grow(chunk.len() as u64) {
            return Err(ReadError::OverBudget);
        }
        all.extend_from_slice(&chunk);
    }
    Ok(all.freeze())
}

/// Reads a whole body of at most `bytes_max` bytes.
pub(crate) async fn read_all<B>(body: &mut B, bytes_max: u64) -> Result<Bytes, ReadError>
where
    B: Body<Data = Bytes> + Unpin,
    ReadError: From<B::Error>,
{
    let unshared = ReceiveBudget::default();
    read_within(
        body,
        bytes_max,
        &mut Reservation::new(&unshared, Sender::Unidentified(None)),
    )
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        /// The time on a clock that only [`Trickle`] advances.
        static NOW: Cell<Duration> = Cell::default();
    }

    pub(super) struct Instant(Duration);

    impl Instant {
        pub(super) fn now() -> Instant {
            Instant(NOW.get())
        }

        pub(super) fn elapsed(&self) -> Duration {
            NOW.get() - self.0
        }
    }

    #[test]
    fn the_speed_of_a_body_is_measured_over_twenty_seconds() {
        let mut trickle = Pace::default();
        let second = Duration::from_secs(1);
        let ended = (0..60).position(|_| trickle.record(second, 1).is_err());
        assert_eq!(ended, Some(19));
        let mut slow = Pace::default();
        for _ in 0..600 {
            slow.record(second, 40_000).unwrap();
        }
        let mut after_a_burst = Pace::default();
        after_a_burst.record(second, 100 << 20).unwrap();
        let ended = (0..60).position(|_| after_a_burst.record(second, 1).is_err());
        assert_eq!(ended, Some(38), "bytes of earlier spans do not count");
    }

    /// A body that gets a chunk of `bytes` bytes each second.
    struct Trickle {
        chunks: usize,
        bytes: usize,
    }

    impl Body for Trickle {
        type Data = Bytes;
        type Error = hyper::Error;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
            if self.chunks == 0 {
                return Poll::Ready(None);
            }
            NOW.set(NOW.get() + Duration::from_secs(1));
            self.chunks -= 1;
            Poll::Ready(Some(Ok(Frame::data(vec![0; self.bytes].into()))))
        }
    }

    #[test]
    fn a_large_body_that_arrives_too_slowly_is_refused() {
        let read = |chunks: usize, bytes: usize| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()
                .unwrap();
            runtime.block_on(async {
                let mut body = Trickle { chunks, bytes };
                let read = read_all(&mut body, 16 << 20).await;
                (read.map(|all| all.len()), body.chunks)
            })
        };
        assert_eq!(
            read(10, 1),
            (Ok(10), 0),
            "a body that ends within 20 s may be slow"
        );
        assert_eq!(read(100, 40_000), (Ok(4_000_000), 0));
        assert_eq!(read(100, 1), (Err(ReadError::TooSlow), 80));
    }
}
