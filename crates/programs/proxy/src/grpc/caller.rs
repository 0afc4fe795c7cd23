//! The context of a client's call, such as its auth token and deadline, and the headers that pass it on to a member.

use std::time::Duration;

use api::error::{INVALID_AUTH_TOKEN, Status};
use budget::Budget;
use client::REQUIRE_LEADER;
use http::HeaderMap;
use listener::status::{DEADLINE_EXCEEDED, parse_timeout};
use tokio::time::Instant;

/// The size limit for an auth token. A longer token could exceed a member's header size limit, and the member would
/// then close the connection that all our clients share.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// What the proxy knows about the client that made a call.
#[derive(Clone, Default)]
pub struct Caller {
    /// The client's auth token. The proxy forwards it without checking it.
    pub token: Option<String>,
    /// Whether the call must fail while the cluster has no leader.
    pub requires_leader: bool,
    pub deadline: Option<Instant>,
    /// The memory budget of the client's connection. While the proxy is receiving a response from a member, the
    /// response counts against this budget.
    pub memory: Budget,
}

impl Caller {
    /// Reads the headers of a call.
    pub fn of(headers: &HeaderMap, memory: &Budget) -> Result<Caller, Status> {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let timeout = header("grpc-timeout").map(parse_timeout).transpose()?;
        let token = header("token").filter(|token| !token.is_empty());
        if token.is_some_and(|token| token.len() > TOKEN_BYTES_MAX) {
            return Err(INVALID_AUTH_TOKEN);
        }
        Ok(Caller {
            token: token.map(str::to_owned),
            requires_leader: header("hasleader") == Some("true"),
            deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            memory: memory.clone(),
        })
    }

    /// The context for a call that the proxy makes on its own behalf.
    pub fn proxy(timeout: Duration) -> Caller {
        Caller {
            deadline: Instant::now().checked_add(timeout),
            ..Caller::default()
        }
    }

    /// The gRPC headers with which to forward this call to a member.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        let mut metadata = Vec::new();
        if let Some(token) = &self.token {
            metadata.push(("token", token.clone()));
        }
        if self.requires_leader {
            metadata.push((REQUIRE_LEADER.0, REQUIRE_LEADER.1.to_owned()));
        }
        if let Some(deadline) = self.deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            metadata.push(("grpc-timeout", timeout(left)));
        }
        metadata
    }

    /// Runs `work`, and fails if the call's deadline passes first.
    pub async fn within<T>(&self, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        match self.deadline {
            None => work.await,
            Some(at) => tokio::time::timeout_at(at, work)
                .await
                .unwrap_or(Err(DEADLINE_EXCEEDED)),
        }
    }
}

/// Formats the remaining time as a `grpc-timeout` header value, which is up to eight digits and a unit.
fn timeout(left: Duration) -> String {
    const MAX: u128 = 99_999_999;
    let units = [
        (left.as_micros(), "u"),
        (left.as_millis(), "m"),
        (u128::from(left.as_secs()), "S"),
    ];
    let fits = units.into_iter().find(|(count, _)| *count <= MAX);
    let (count, unit) = fits.unwrap_or((MAX, "S"));
    format!("{count}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_has_at_most_eight_digits() {
        for (left, expect) in [
            (Duration::ZERO, "0u"),
            (Duration::from_millis(1500), "1500000u"),
            (Duration::from_secs(100), "100000m"),
            (Duration::from_secs(100_000), "100000S"),
            (Duration::MAX, "99999999S"),
        ] {
            assert_eq!(timeout(left), expect);
            assert!(parse_timeout(expect).is_ok());
        }
    }
}
