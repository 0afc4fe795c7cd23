//! Closes an established TLS connection when the other side's certificate is revoked. Watch and peer connections can
//! last for months, so checking only during the handshake is not enough.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tls::Side;
use tls::rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// How often each connection looks at the revocation list.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// A TLS stream whose reads and writes fail once the other side's certificate has been revoked.
pub struct Revocable<S> {
    /// The stream.
    pub stream: S,
    /// The state of the periodic revocation check, or `None` if no revocation list is configured.
    check: Option<Check>,
}

struct Check {
    is_revoked: Box<dyn Fn() -> bool + Send + Sync>,
    timer: Pin<Box<Sleep>>,
}

impl<S> Revocable<S> {
    /// Wraps a stream after its handshake. `shown` returns the certificates that the other side has presented.
    pub fn new<C: Send + Sync + 'static>(
        stream: S,
        side: &Arc<Side<C>>,
        shown: impl FnOnce(&S) -> Option<&[CertificateDer<'static>]>,
    ) -> Revocable<S> {
        let shown = shown(&stream).filter(|_| !side.info().crl_file.is_empty());
        let check = shown.map(|shown| {
            let side = side.clone();
            let shown = shown.to_vec();
            Check {
                is_revoked: Box::new(move || side.is_revoked(&shown)),
                timer: Box::pin(tokio::time::sleep(CHECK_INTERVAL)),
            }
        });
        Revocable { stream, check }
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Some(check) = &mut self.check
            && check.timer.as_mut().poll(cx).is_ready()
        {
            if (check.is_revoked)() {
                return Err(io::Error::other(
                    "the certificate of the other side has been revoked",
                ));
            }
            check.timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
