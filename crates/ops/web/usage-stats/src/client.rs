//! Identifies the client behind a request. The identity is cached per connection, so each request only has to compare
//! the user name.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// User agents and error messages are cut to this length.
const NAME_BYTES_MAX: usize = 64;
/// The audit log has to tell users apart, so this is enough for any e-mail address or Kubernetes service account.
const USER_BYTES_MAX: usize = 512;

/// A client, meaning all connections with the same user, address and user agent. The client controls these strings, so
/// escape them before displaying them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Client {
    /// The user, or the common name of the certificate. May be empty.
    pub user: String,
    /// The IP address, or `None` for a Unix socket.
    pub address: Option<IpAddr>,
    /// The header `user-agent`. May be empty.
    pub agent: String,
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.user[..], self.address) {
            ("", None) => f.write_str("local client"),
            ("", Some(address)) => write!(f, "{address}"),
            (user, None) => f.write_str(user),
            (user, Some(address)) => write!(f, "{user} ({address})"),
        }
    }
}

/// The first `bytes_max` bytes.
pub(crate) fn cut(bytes: &[u8], bytes_max: usize) -> &[u8] {
    &bytes[..bytes.len().min(bytes_max)]
}

/// Converts bytes to a name of limited length, stopping at the first byte that isn't valid UTF-8.
pub fn name(bytes: &[u8]) -> String {
    text(bytes, NAME_BYTES_MAX)
}

fn text(bytes: &[u8], bytes_max: usize) -> String {
    let first = cut(bytes, bytes_max).utf8_chunks().next();
    first.map_or("", |chunk| chunk.valid()).to_owned()
}

/// A client, along with the state that one serving thread (a front thread) caches about it.
pub struct Sender {
    pub(crate) client: Arc<Client>,
    /// The user of the requests. Empty without authentication.
    user: Box<[u8]>,
    /// Caches the client's position in the recorder's batch, as (batch number, position).
    pub(crate) position: Cell<(u64, usize)>,
}

/// A connection of a client. Its requests may have different users.
pub struct Connection {
    anonymous: Rc<Sender>,
    last: RefCell<Rc<Sender>>,
}

impl Connection {
    /// Creates a connection. The certificate's `common_name` serves as the user name for requests that have no user.
    pub fn new(address: Option<IpAddr>, agent: &str, common_name: &str) -> Connection {
        let client = Client {
            user: text(common_name.as_bytes(), USER_BYTES_MAX),
            address: address.map(|address| address.to_canonical()),
            agent: name(agent.as_bytes()),
        };
        let anonymous = Sender::new(client, &[]);
        Connection {
            last: RefCell::new(anonymous.clone()),
            anonymous,
        }
    }

    /// Returns the sender for a request that `user` made on this connection. It allocates only if the user differs from
    /// the previous request's.
    #[inline]
    pub fn sender(&self, user: &[u8]) -> Rc<Sender> {
        if user.is_empty() {
            return self.anonymous.clone();
        }
        let user = cut(user, USER_BYTES_MAX);
        let mut last = self.last.borrow_mut();
        if *last.user != *user {
            let mut client = Client::clone(&last.client);
            client.user = text(user, USER_BYTES_MAX);
            *last = Sender::new(client, user);
        }
        last.clone()
    }
}

impl Sender {
    /// The client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    fn new(client: Client, user: &[u8]) -> Rc<Sender> {
        Rc::new(Sender {
            client: Arc::new(client),
            user: user.into(),
            position: Cell::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_service_account_keeps_its_name() {
        let user = format!("system:serviceaccount:{}:{}", "n".repeat(63), "a".repeat(253));
        assert_eq!(
            Connection::new(None, "", "")
                .sender(user.as_bytes())
                .client()
                .user,
            user
        );
        assert_eq!(Connection::new(None, "", &user).sender(b"").client().user, user);
    }
}
