//! Resolves the host names of peers. Each lookup runs on its own thread, with at most one per name, so an unresponsive
//! name server only delays the peers whose names it serves. Retrying a failed lookup is left to the caller.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use mutex::lock;
use tokio::sync::watch;

/// The maximum number of concurrent lookups, including hung ones. Each member has only a few names.
const LOOKUPS_MAX: usize = 64;
/// How long a result is cached: long enough for simultaneous connection attempts to share a lookup, and short enough to
/// find a member soon after its address changes.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The addresses of a name; `None` if the look-up failed.
type Addresses = Option<Arc<[IpAddr]>>;
type Lookup = Arc<dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync>;

/// A host name resolver with a short-lived cache.
#[derive(Clone)]
pub(crate) struct Resolver {
    lookup: Lookup,
    cache: Arc<Mutex<BTreeMap<String, Entry>>>,
}

enum Entry {
    Running(watch::Receiver<Option<Addresses>>),
    Cached(Instant, Addresses),
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Names")
    }
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver::with(Arc::new(|name: &str| {
            let found = (name, 0).to_socket_addrs()?;
            Ok(found.map(|address| address.ip()).collect())
        }))
    }
}

impl Resolver {
    pub(crate) fn with(lookup: Lookup) -> Resolver {
        Resolver {
            lookup,
            cache: Arc::default(),
        }
    }

    /// Returns the addresses of a host. It waits as long as the system's resolver does, so the caller must set a
    /// timeout.
    pub(crate) async fn resolve(&self, host: &str) -> Result<Arc<[IpAddr]>, String> {
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(Arc::new([address]));
        }
        let mut result = match self.look_up(host)? {
            Entry::Cached(_, result) => return result.ok_or_else(|| no_such_host(host)),
            Entry::Running(result) => result,
        };
        let result = result.wait_for(Option::is_some).await;
        let result = result.ok().and_then(|result| result.clone().flatten());
        result.ok_or_else(|| no_such_host(host))
    }

    /// Returns the cached result for `host`, or the lookup that is already running for it. If there is neither, starts
    /// a new lookup.
    fn look_up(&self, host: &str) -> Result<Entry, String> {
        let mut cache = lock(&self.cache);
        cache.retain(|_, entry| match entry {
            Entry::Running(_) => true,
            Entry::Cached(since, _) => since.elapsed() < CACHE_TTL,
        });
        match cache.get(host) {
            Some(Entry::Running(result)) => return Ok(Entry::Running(result.clone())),
            Some(Entry::Cached(since, result)) => return Ok(Entry::Cached(*since, result.clone())),
            None => {}
        }
        let is_running = |entry: &&Entry| matches!(entry, Entry::Running(_));
        if cache.values().filter(is_running).count() >= LOOKUPS_MAX {
            return Err(format!("dial tcp: lookup {host}: too many look-ups at a time"));
        }
        let (sender, result) = watch::channel(None);
        let resolver = self.clone();
        let name = host.to_owned();
        thread::Builder::new()
            .name("lookup".into())
            .spawn(move || {
                let found = (resolver.lookup)(&name).ok().filter(|found| !found.is_empty());
                let found: Addresses = found.map(Arc::from);
                let entry = Entry::Cached(Instant::now(), found.clone());
                lock(&resolver.cache).insert(name, entry);
                sender.send_replace(Some(found));
            })
            .map_err(|error| format!("dial tcp: lookup {host}: {error}"))?;
        cache.insert(host.to_owned(), Entry::Running(result.clone()));
        Ok(Entry::Running(result))
    }
}

fn no_such_host(host: &str) -> String {
    format!("dial tcp: lookup {host}: no such host")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    fn run<T>(what: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(what)
    }

    /// A resolver with a look-up function that returns at once, except for names that begin with "stuck". These wait
    /// until the channel is closed.
    fn partly_stuck() -> (Resolver, Arc<AtomicUsize>, mpsc::SyncSender<()>) {
        let (release, stuck) = mpsc::sync_channel(0);
        let stuck = Mutex::new(Some(stuck));
        let lookups = Arc::new(AtomicUsize::new(0));
        let count = lookups.clone();
        let stuck = Arc::new(stuck);
        let resolver = Resolver::with(Arc::new(move |name: &str| {
            count.fetch_add(1, Ordering::SeqCst);
            match name {
                "missing" => return Err(io::Error::other("no such host")),
                _ if name.starts_with("stuck") => drop(lock(&stuck).as_ref().map(mpsc::Receiver::recv)),
                _ => {}
            }
            Ok(vec!["192.0.2.7".parse().unwrap()])
        }));
        (resolver, lookups, release)
    }

    #[test]
    fn a_look_up_that_hangs_delays_no_other_name() {
        let (resolver, lookups, release) = partly_stuck();
        run(async {
            let waiting: Vec<_> = (0..100)
                .map(|_| tokio::task::unconstrained(resolver.resolve("stuck")))
                .collect();
            let mut waiting: Vec<_> = waiting.into_iter().map(Box::pin).collect();
            for wait in &mut waiting {
                let polled = std::future::poll_fn(|cx| std::task::Poll::Ready(wait.as_mut().poll(cx))).await;
                assert!(polled.is_pending());
            }
            let found = resolver.resolve("other").await.unwrap();
            assert_eq!(found[..], ["192.0.2.7".parse::<IpAddr>().unwrap()]);
            drop(release);
            for wait in waiting {
                assert!(wait.await.is_ok());
            }
            assert_eq!(lookups.load(Ordering::SeqCst), 2, "one look-up for each name");
        });
    }

    #[test]
    fn the_number_of_look_ups_is_limited() {
        let (resolver, lookups, release) = partly_stuck();
        for number in 0..LOOKUPS_MAX {
            assert!(resolver.look_up(&format!("stuck{number}")).is_ok());
        }
        let error = run(resolver.resolve("other")).unwrap_err();
        assert!(error.contains("too many look-ups"), "{error}");
        assert!(
            run(resolver.resolve("::1")).is_ok(),
            "an address needs no look-up"
        );
        drop(release);
        run(async {
            for number in 0..LOOKUPS_MAX {
                assert!(resolver.resolve(&format!("stuck{number}")).await.is_ok());
            }
            assert!(resolver.resolve("other").await.is_ok());
            let error = resolver.resolve("missing").await.unwrap_err();
            assert_eq!(error, "dial tcp: lookup missing: no such host");
        });
        assert_eq!(lookups.load(Ordering::SeqCst), LOOKUPS_MAX + 2);
    }
}
