//! Runs staggered, overlapping connection attempts ("Happy Eyeballs", RFC 8305), so that an unresponsive address or
//! endpoint doesn't hold up the next one.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::net::{TcpStream, lookup_host};

/// How long to wait for one address of a host before also trying the next. Matches `FallbackDelay` in Go's
/// `net.Dialer`.
const ADDRESS_HEAD_START: Duration = Duration::from_millis(300);

/// A series of connection attempts that may overlap. Each attempt starts when an earlier attempt finishes, or after a
/// delay of `head_start`, whichever comes first.
pub(crate) struct Attempts<F> {
    untried: VecDeque<F>,
    open: Vec<Pin<Box<F>>>,
    head_start: Duration,
}

impl<F: Future> Attempts<F> {
    pub(crate) fn new(attempts: impl IntoIterator<Item = F>, head_start: Duration) -> Attempts<F> {
        Attempts {
            untried: attempts.into_iter().collect(),
            open: Vec::new(),
            head_start,
        }
    }

    /// Waits for any attempt to finish and returns its result. Returns `None` once all attempts are done.
    pub(crate) async fn next(&mut self) -> Option<F::Output> {
        loop {
            self.open.extend(self.untried.pop_front().map(Box::pin));
            if self.open.is_empty() {
                return None;
            }
            let ended = poll_fn(|cx| {
                for (at, attempt) in self.open.iter_mut().enumerate() {
                    if let Poll::Ready(result) = attempt.as_mut().poll(cx) {
                        return Poll::Ready((at, result));
                    }
                }
                Poll::Pending
            });
            if let Ok((at, result)) = tokio::time::timeout(self.head_start, ended).await {
                drop(self.open.remove(at));
                return Some(result);
            }
        }
    }
}

/// Runs one attempt for each address of a host, 300 ms apart, and returns the first success.
///
/// # Errors
/// Returns the last error if all attempts fail, or `None` if `attempts` is empty.
pub async fn first_success<T, E>(attempts: Vec<impl Future<Output = Result<T, E>>>) -> Result<T, Option<E>> {
    let mut attempts = Attempts::new(attempts, ADDRESS_HEAD_START);
    let mut failure = None;
    while let Some(result) = attempts.next().await {
        match result {
            Ok(connected) => return Ok(connected),
            Err(error) => failure = Some(error),
        }
    }
    Err(failure)
}

/// Connects to any address of `host:port`.
///
/// # Errors
/// The host is unknown, or all of its addresses have failed.
pub async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let attempts = lookup_host(address).await?.map(TcpStream::connect).collect();
    let connected = first_success(attempts).await;
    connected.map_err(|error| error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_address_does_not_block_the_others() {
        let attempt =
            |result: Option<Result<u8, u8>>| poll_fn(move |_| result.map_or(Poll::Pending, Poll::Ready));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        for (results, expected) in [
            (vec![None, Some(Err(1)), Some(Ok(2)), Some(Ok(3))], Ok(2)),
            (vec![Some(Err(1)), Some(Err(2))], Err(Some(2))),
            (vec![], Err(None)),
        ] {
            let attempts = results.into_iter().map(attempt).collect();
            assert_eq!(runtime.block_on(first_success(attempts)), expected);
        }
    }
}
