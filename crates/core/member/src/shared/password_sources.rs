//! Ranks the clients that send passwords, so that one client guessing passwords cannot delay everyone else's logins.
//! All front threads share the ranking, because a client may connect to any of them.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Mutex;

use mutex::lock;

/// All request counts are halved after this many requests, so that old activity fades.
const RECENT_MAX: u64 = 4096;

/// How many sources are remembered.
const SOURCES_MAX: usize = 16_384;

/// Where a password comes from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Source {
    /// `None` for a unix socket.
    network: Option<IpAddr>,
    /// The user name. It is empty if the user does not exist, so that a client cannot reset its `Rank`, which decides
    /// whose password is checked first, by inventing names.
    user: String,
}

impl Source {
    pub(crate) fn new(client: Option<IpAddr>, user: String) -> Source {
        let network = client.map(|address| match address.to_canonical() {
            // Group IPv6 clients by /64 prefix, because a host can choose the last 64 bits of its address.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        });
        Source { network, user }
    }
}

/// The priority of a source. Those that have sent a correct password in the past take turns with all the others. On each
/// side, the source with fewer recent requests goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rank {
    pub(crate) is_unknown: bool,
    pub(crate) requests: u32,
}

/// The ranks of all sources.
#[derive(Debug, Default)]
pub(crate) struct PasswordSources(Mutex<Sources>);

#[derive(Debug, Default)]
struct Sources {
    ranks: HashMap<Source, Rank>,
    requests: u64,
}

impl PasswordSources {
    /// Counts a request, and returns the rank of its source.
    pub(crate) fn count(&self, source: &Source) -> Rank {
        let mut sources = lock(&self.0);
        sources.requests += 1;
        if sources.requests.is_multiple_of(RECENT_MAX) {
            sources.ranks.retain(|_, rank| {
                rank.requests /= 2;
                rank.requests > 0 || !rank.is_unknown
            });
            if sources.ranks.len() > SOURCES_MAX {
                sources.ranks.clear();
            }
        }
        let rank = sources.ranks.entry(source.clone()).or_insert(Rank {
            is_unknown: true,
            requests: 0,
        });
        rank.requests += 1;
        *rank
    }

    /// Records that a source has given the right password.
    pub(crate) fn succeeded(&self, source: &Source) {
        if let Some(rank) = lock(&self.0).ranks.get_mut(source) {
            rank.is_unknown = false;
        }
    }
}
