//! The identity of a client. A connection remembers it, so that a request only compares the name of its user.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Names of users and user agents are cut to this length.
pub(crate) const NAME_BYTES_MAX: usize = 64;

/// All connections with the same user, address and user agent. The client chooses the texts: escape them for display.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Client {
    /// The user, or the common name of the certificate. May be empty.
    pub user: String,
    /// `None` on a unix socket, or if another member took the request.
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

/// A name of limited length. It ends before the first byte that is not UTF-8.
pub fn name(bytes: &[u8]) -> String {
    let first = cut(bytes, NAME_BYTES_MAX).utf8_chunks().next();
    first.map_or("", |chunk| chunk.valid()).to_owned()
}

/// A client, as one front thread knows it.
pub struct Sender {
    pub(crate) client: Arc<Client>,
    /// The user of the requests. Empty without authentication.
    user: Box<[u8]>,
    /// The number of a batch, and the position of the client in it.
    pub(crate) position: Cell<(u64, usize)>,
}

/// A connection of a client. Its requests may have different users.
pub struct Connection {
    anonymous: Rc<Sender>,
    last: RefCell<Rc<Sender>>,
}

impl Connection {
    /// `common_name` stands for the user in requests without one.
    pub fn new(address: Option<IpAddr>, agent: &str, common_name: &str) -> Connection {
        let client = Client {
            user: name(common_name.as_bytes()),
            address: address.map(|address| address.to_canonical()),
            agent: name(agent.as_bytes()),
        };
        let anonymous = Sender::new(client, &[]);
        Connection {
            last: RefCell::new(anonymous.clone()),
            anonymous,
        }
    }

    /// The sender of a request of `user`. Allocates only if the user has changed.
    #[inline]
    pub fn sender(&self, user: &[u8]) -> Rc<Sender> {
        if user.is_empty() {
            return self.anonymous.clone();
        }
        let (user, mut last) = (cut(user, NAME_BYTES_MAX), self.last.borrow_mut());
        if *last.user != *user {
            let mut client = Client::clone(&last.client);
            client.user = name(user);
            *last = Sender::new(client, user);
        }
        last.clone()
    }
}

impl Sender {
    fn new(client: Client, user: &[u8]) -> Rc<Sender> {
        Rc::new(Sender {
            client: Arc::new(client),
            user: user.into(),
            position: Cell::default(),
        })
    }
}
