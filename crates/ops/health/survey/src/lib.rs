//! Asks the members of a cluster how they are, and records the evidence. It changes nothing and judges
//! nothing: the verdict is `doctor`'s, and `recover` and the membership planners decide for themselves what counts as
//! lost.
//!
//! A client's survey has two phases. The [`Sweep`] contacts the endpoints and every URL that their member lists reveal. It does so
//! concurrently, so that several hanging members cost only one timeout. [`Sweep::examine`] then tries a linearizable read
//! through each member and reads its metrics again, which shows what is happening right now.
//!
//! `contact` talks to one URL, `comparison` compares the keys, and [`pages`] reads the HTTP pages that need neither a leader nor a login.
//! [`inside`] is for a member that surveys its own cluster.

mod comparison;
mod contact;
mod error;
mod examine;
pub mod inside;
pub mod pages;
mod patience;
mod sweep;

use std::time::Duration;

pub use contact::{authorization, host};
pub use doctor::Silence;
pub use error::{Error, Silent};
pub use examine::{Depth, SHORT_WINDOW};
pub use sweep::Sweep;

/// How to reach a cluster.
#[derive(Clone)]
pub struct Options {
    /// The endpoints to begin with, the certificates and the user.
    pub client: client::Config,
    /// How long a member may take to respond. During an outage, a whole survey takes a little over twice this long.
    pub patience: Duration,
    /// The timeout for slow requests, such as hashing the keys.
    pub timeout: Duration,
}

impl Options {
    fn endpoints(&self) -> &[String] {
        &self.client.endpoints
    }

    /// The user to log in as at `url`.
    fn identity_at(&self, url: &str) -> Option<&client::Identity> {
        let identity = self.client.identity.as_ref();
        identity.filter(|_| !self.client.would_expose_login(url))
    }

    /// The settings for connecting to these URLs instead of the endpoints.
    fn config(&self, endpoints: Vec<String>) -> client::Config {
        self.client.for_advertised(endpoints)
    }
}
