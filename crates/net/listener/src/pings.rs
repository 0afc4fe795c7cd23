//! Disconnects clients that ping too often, by the rule of grpc-go's server (internal/transport/http2_server.go handlePing).

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::frames::{ACK, END_STREAM, FrameScanner, kind, too_many_pings};

/// How many early pings are allowed.
const STRIKES_MAX: u32 = 2;

/// The least time between pings while no stream is open: grpc-go's default.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);

/// The least time between pings if `--grpc-keepalive-min-time` is 0. In that case etcd sets no policy, and this default of
/// grpc-go applies (internal/transport/defaults.go).
const PING_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);

/// The number of early pings.
#[derive(Debug)]
pub struct Strikes {
    interval_min: Duration,
    last: Option<Instant>,
    count: u32,
}

impl Strikes {
    /// `interval_min` is the value of `--grpc-keepalive-min-time`.
    pub fn new(interval_min: Duration) -> Strikes {
        Strikes {
            interval_min: match interval_min {
                Duration::ZERO => PING_INTERVAL_MIN,
                given => given,
            },
            last: None,
            count: 0,
        }
    }

    /// Records a ping. Returns true if the connection must end. If a frame of a stream was sent since the last
    /// ping, the count starts again at zero, because the client may be measuring the connection.
    pub fn ping(&mut self, now: Instant, sent_since_last: bool, idle: bool) -> bool {
        let last = self.last.replace(now);
        if sent_since_last {
            self.count = 0;
            return false;
        }
        let interval = if idle {
            IDLE_PING_INTERVAL
        } else {
            self.interval_min
        };
        if last.is_some_and(|last| now.saturating_duration_since(last) < interval) {
            self.count += 1;
        }
        self.count > STRIKES_MAX
    }
}

/// The socket of an HTTP/2 server that ends the connection of a client that pings too often.
pub struct PingLimit<S> {
    socket: S,
    incoming: FrameScanner,
    outgoing: FrameScanner,
    strikes: Strikes,
    /// The streams that the client has opened and the server has not ended.
    open: BTreeSet<u32>,
    last_stream: u32,
    /// A frame of a stream was sent since the last ping.
    has_sent: bool,
    /// The rest of the last frame. `Some` means that the connection ends.
    goaway: Option<Bytes>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> PingLimit<S> {
    /// Wraps a socket whose client begins with the preface of HTTP/2.
    pub fn new(socket: S, strikes: Strikes) -> PingLimit<S> {
        PingLimit {
            socket,
            incoming: FrameScanner::of_client(),
            outgoing: FrameScanner::of_server(),
            strikes,
            open: BTreeSet::new(),
            last_stream: 0,
            has_sent: false,
            goaway: None,
        }
    }

    /// Returns whether the client may go on.
    fn note_received(&mut self, bytes: &[u8], now: Instant) -> bool {
        let mut is_over = false;
        self.incoming.scan(bytes, |kind, flags, stream| match kind {
            kind::HEADERS if stream > self.last_stream => {
                self.last_stream = stream;
                self.open.insert(stream);
            }
            kind::RST_STREAM => {
                self.open.remove(&stream);
            }
            kind::PING if flags & ACK == 0 => {
                let has_sent = std::mem::take(&mut self.has_sent);
                is_over |= self.strikes.ping(now, has_sent, self.open.is_empty());
            }
            _ => {}
        });
        !is_over
    }

    fn note_sent(&mut self, bufs: &[IoSlice<'_>], count: usize) {
        self.outgoing.scan_slices(bufs, count, |kind, flags, stream| {
            let is_message = matches!(kind, kind::DATA | kind::HEADERS);
            self.has_sent |= is_message;
            if kind == kind::RST_STREAM || (is_message && flags & END_STREAM != 0) {
                self.open.remove(&stream);
            }
        });
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for PingLimit<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.goaway.is_none() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.socket).poll_read(cx, buf))?;
            if this.note_received(&buf.filled()[before..], Instant::now()) {
                return Poll::Ready(Ok(()));
            }
            buf.set_filled(before);
            // A client that has received half of a frame cannot receive another one.
            this.goaway = Some(match this.outgoing.is_between_frames() {
                true => too_many_pings(this.last_stream),
                false => Bytes::new(),
            });
        }
        while let Some(rest) = this.goaway.as_mut().filter(|rest| !rest.is_empty()) {
            let written = ready!(Pin::new(&mut this.socket).poll_write(cx, rest))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            rest.advance(written);
        }
        ready!(Pin::new(&mut this.socket).poll_flush(cx))?;
        // The server sees the end of the connection.
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for PingLimit<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.goaway.is_some() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, bufs))?;
        self.note_sent(bufs, written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::frames::tests::frame;
    use crate::socket::PREFACE;

    #[test]
    fn the_third_early_ping_ends_a_connection() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut strikes = Strikes::new(Duration::from_secs(5));
        let pings = [0, 1, 2, 3].map(|second| strikes.ping(at(second), false, false));
        assert_eq!(pings, [false, false, false, true]);

        let mut strikes = Strikes::new(Duration::from_secs(5));
        let pings = [0, 5, 10, 15, 20].map(|second| strikes.ping(at(second), false, false));
        assert_eq!(pings, [false; 5]);

        let mut strikes = Strikes::new(Duration::ZERO);
        let pings = [0, 299, 598, 897].map(|second| strikes.ping(at(second), false, false));
        assert_eq!(pings, [false, false, false, true], "the default is five minutes");

        // With frames in between any rate is allowed. Without an open stream the interval is two hours.
        let mut strikes = Strikes::new(Duration::from_secs(5));
        assert!((0..10).all(|second| !strikes.ping(at(second), true, false)));
        let pings = [100, 110, 120].map(|second| strikes.ping(at(second), false, true));
        assert_eq!(pings, [false, false, true]);
    }

    /// A client that sends `pings` pings after `frames`, and what it receives.
    fn received(frames: &[u8], response: &[u8], pings: usize) -> Vec<u8> {
        let ping = frame(kind::PING, 0, 0, &[0; 8]);
        let (mut client, server) = tokio::io::duplex(64 << 10);
        let mut server = PingLimit::new(server, Strikes::new(Duration::from_secs(3600)));
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            client.write_all(&[PREFACE, frames].concat()).await.unwrap();
            let mut buffer = [0; 1024];
            assert!(server.read(&mut buffer).await.unwrap() > 0);
            server.write_all(response).await.unwrap();
            // The first ping after a response is always allowed.
            for number in 0..pings {
                client.write_all(&ping).await.unwrap();
                let read = server.read(&mut buffer).await.unwrap();
                assert_eq!(read == 0, number + 1 == pings, "ping {number}");
            }
            assert!(server.write_all(b"more").await.is_err());
            drop(server);
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            received.split_off(response.len())
        })
    }

    #[test]
    fn a_client_that_pings_too_often_learns_why_its_connection_ends() {
        let request = frame(kind::HEADERS, 4, 5, &[1; 20]);
        let data = frame(kind::DATA, 0, 5, &[1; 20]);
        let goaway = received(&request, &data, 4);
        assert_eq!(goaway[..9], [0, 0, 22, kind::GOAWAY, 0, 0, 0, 0, 0]);
        assert_eq!(goaway[9..17], [0, 0, 0, 5, 0, 0, 0, 11], "stream and code");
        assert_eq!(&goaway[17..], b"too_many_pings");
        // Nothing can follow the first half of a frame.
        assert_eq!(received(&request, &data[..15], 4), b"");
    }

    #[test]
    fn a_client_may_ping_less_often_without_a_call() {
        let (start, hour) = (Instant::now(), Duration::from_secs(3600));
        let ping = frame(kind::PING, 0, 0, &[0; 8]);
        // Streams: none, one that is open, ended by the server, reset by the client, reset by the server.
        let open = frame(kind::HEADERS, 4, 1, &[]);
        let reset = frame(kind::RST_STREAM, 0, 1, &[0; 4]);
        for (from_client, from_server, is_allowed) in [
            (vec![], vec![], false),
            (open.clone(), vec![], true),
            (open.clone(), frame(kind::HEADERS, END_STREAM, 1, &[]), false),
            ([open.clone(), reset.clone()].concat(), vec![], false),
            (open, reset, false),
        ] {
            let mut socket = PingLimit::new(tokio::io::empty(), Strikes::new(hour));
            assert!(socket.note_received(&[PREFACE, &from_client].concat(), start));
            socket.note_sent(&[IoSlice::new(&from_server)], from_server.len());
            let may_go_on = (0..5).all(|count| socket.note_received(&ping, start + count * hour));
            assert_eq!(may_go_on, is_allowed, "{from_client:?} {from_server:?}");
        }
    }
}
