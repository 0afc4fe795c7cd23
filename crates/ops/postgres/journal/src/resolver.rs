//! Looks up host names, and keeps their addresses for the time when DNS is down (RFC 8767).
//!
//! We drop a connection as soon as it stalls, so without this, any network fault would last until DNS is back.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dns_lookup::{AddrInfoHints, LookupError, LookupErrorKind, SockType, getaddrinfo};
use mutex::lock;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// How long we wait for DNS before we use the last addresses.
const PATIENCE: Duration = Duration::from_secs(1);
/// How many addresses of one host name we try.
const ADDRESSES_MAX: usize = 8;

/// The last addresses of each name in the URL.
#[derive(Clone, Default)]
pub(crate) struct Resolver(Arc<Mutex<HashMap<String, Vec<SocketAddr>>>>);

impl Resolver {
    /// The addresses of `name`, with the port 0.
    pub(crate) async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let look_up = |name: &str| {
            let hints = AddrInfoHints {
                socktype: SockType::Stream.into(),
                ..AddrInfoHints::default()
            };
            let found = getaddrinfo(Some(name), None, Some(hints))?.flatten();
            Ok(found.map(|info| info.sockaddr).take(ADDRESSES_MAX).collect())
        };
        self.resolve_with(name, look_up).await
    }

    async fn resolve_with(
        &self,
        name: &str,
        look_up: impl FnOnce(&str) -> Result<Vec<SocketAddr>, LookupError> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let last = lock(&self.0).get(name).cloned();
        let (known, name) = (self.0.clone(), name.to_owned());
        // An answer that comes too late for this call still counts for the next.
        let lookup = spawn_blocking(move || {
            let found = look_up(&name);
            let mut known = lock(&known);
            match &found {
                Ok(addresses) => drop(known.insert(name, addresses.clone())),
                Err(error) if matches!(error.kind(), LookupErrorKind::Again) => {
                    return known.get(&name).cloned().map_or(found, Ok);
                }
                // A name may have been deleted in order to keep us away from a former primary.
                Err(_) => drop(known.remove(&name)),
            }
            found
        });
        let found = match last {
            Some(last) => timeout(PATIENCE, lookup).await.unwrap_or(Ok(Ok(last))),
            None => lookup.await,
        };
        Ok(found??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// glibc's codes for a DNS server that doesn't work, and for a name that doesn't exist.
    const EAI_AGAIN: i32 = -3;
    const EAI_NONAME: i32 = -2;

    fn address(last_byte: u8) -> Vec<SocketAddr> {
        vec![([10, 0, 0, last_byte], 0).into()]
    }

    #[tokio::test]
    async fn addresses_outlast_a_failure_of_dns_but_not_their_name() {
        let resolver = Resolver::default();
        for (answer, expected) in [
            (Err(EAI_AGAIN), None),
            (Ok(1), Some(1)),
            (Ok(2), Some(2)),
            (Err(EAI_AGAIN), Some(2)),
            (Err(EAI_NONAME), None),
            (Err(EAI_AGAIN), None),
        ] {
            let look_up = move |_: &str| answer.map(address).map_err(LookupError::new);
            let found = resolver.resolve_with("db", look_up).await;
            assert_eq!(found.ok(), expected.map(address), "{answer:?}");
        }
    }

    #[tokio::test]
    async fn a_lookup_that_hangs_gives_the_last_addresses() {
        let resolver = Resolver::default();
        resolver.resolve_with("db", |_| Ok(address(1))).await.unwrap();
        let (_sender, never) = std::sync::mpsc::channel();
        let found = resolver.resolve_with("db", move |_| Ok(never.recv().unwrap_or_default()));
        assert_eq!(found.await.unwrap(), address(1));
    }
}
