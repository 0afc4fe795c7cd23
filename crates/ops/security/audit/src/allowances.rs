//! Limits how many bytes of the audit log each client's failed calls may take, so that none can crowd out the others'.

use std::collections::HashMap;
use std::net::IpAddr;

const STRANGER_RATE: Rate = Rate {
    burst: 64 << 10,
    per_second: 250,
};
const USER_RATE: Rate = Rate {
    burst: 256 << 10,
    per_second: 1000,
};
/// A stranger may have many addresses, so beyond this many busy ones, the rest share one bucket.
const ADDRESSES_MAX: usize = 8;

/// The size of a token bucket and its refill rate, in bytes.
struct Rate {
    burst: u64,
    per_second: u64,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Client {
    User(String),
    /// A client without a user name. `None` is the shared bucket.
    Stranger(Option<IpAddr>),
}

/// For each client that has used some of its allowance, the Unix time in milliseconds at which its bucket is full again.
#[derive(Default)]
pub(crate) struct Allowances(HashMap<Client, u64>);

impl Allowances {
    /// The client to charge for a failed call, or `None` if its allowance is used up.
    pub fn admit(&mut self, user: &str, address: Option<IpAddr>, now_ms: u64) -> Option<Client> {
        self.0.retain(|_, full_at| *full_at > now_ms);
        let strangers = self
            .0
            .keys()
            .filter(|client| matches!(client, Client::Stranger(_)));
        let has_own_bucket =
            strangers.count() < ADDRESSES_MAX || self.0.contains_key(&Client::Stranger(address));
        let client = match user {
            "" if has_own_bucket => Client::Stranger(address),
            "" => Client::Stranger(None),
            user => Client::User(user.to_owned()),
        };
        let burst_ms = client.cost_ms(client.rate().burst);
        let full_at = self.0.entry(client.clone()).or_insert(now_ms);
        // A long line may overdraw the bucket. We cap that debt at one more burst, which also keeps a clock that is set
        // back from locking the client out.
        *full_at = (*full_at).min(now_ms + 2 * burst_ms);
        (*full_at < now_ms + burst_ms).then_some(client)
    }

    pub fn charge(&mut self, client: &Client, bytes: usize) {
        if let Some(full_at) = self.0.get_mut(client) {
            *full_at += client.cost_ms(bytes as u64);
        }
    }
}

impl Client {
    fn rate(&self) -> Rate {
        match self {
            Client::User(_) => USER_RATE,
            Client::Stranger(_) => STRANGER_RATE,
        }
    }

    fn cost_ms(&self, bytes: u64) -> u64 {
        bytes * 1000 / self.rate().per_second
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_only_uses_up_the_allowance_of_its_sender() {
        let mut allowances = Allowances::default();
        let mut lines = |user: &str, host: u8| {
            let mut write = || {
                let client = allowances.admit(user, Some([10, 0, 0, host].into()), 1)?;
                allowances.charge(&client, 1024);
                Some(())
            };
            (0..9999).map_while(|_| write()).count()
        };
        assert_eq!(
            [lines("eve", 1), lines("eve", 2), lines("", 1), lines("", 2)],
            [256, 0, 64, 64]
        );
        assert_eq!((3..200).map(|host| lines("", host)).sum::<usize>(), 7 * 64);
        assert_eq!(lines("alice", 1), 256);
    }
}
