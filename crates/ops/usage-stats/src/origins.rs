//! The time, author and cause of recent revisions.
//!
//! Every member learns the user from the entry. Only the member that took the request knows the client. Consecutive
//! revisions with the same facts share one run.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use member::Cause;
use types::Revision;

use crate::client::{Client, name};
use crate::recorder::Batch;
use crate::timeline::Authored;

/// The length of each list of runs. With one run per minute, it covers 22 days.
const RUNS_MAX: usize = 1 << 15;
/// The number of different clients in all runs.
const CLIENTS_MAX: usize = 2048;

/// The facts about a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// When this member applied it, in Unix milliseconds: to within two seconds, or a minute for older revisions.
    pub time: Option<u64>,
    /// The author. Only the member that took the request knows more than the user.
    pub by: Option<Client>,
    /// Set if the end of a lease has deleted the keys.
    pub cause: Option<&'static str>,
}

/// The first and last revision of each run, in ascending order, with their fact.
struct Runs<T>(VecDeque<(Revision, Revision, T)>);

impl<T> Default for Runs<T> {
    fn default() -> Self {
        Runs(VecDeque::new())
    }
}

impl<T: PartialEq> Runs<T> {
    fn add(&mut self, revisions: &RangeInclusive<Revision>, fact: T) {
        let (first, last) = (*revisions.start(), *revisions.end());
        let position = match self.0.back_mut() {
            Some(run) if run.1 + 1 == first && run.2 == fact => return run.1 = last,
            Some(run) if run.1 >= first => self.0.partition_point(|run| run.1 < first),
            _ => self.0.len(),
        };
        self.0.insert(position, (first, last, fact));
        if self.0.len() == RUNS_MAX {
            self.0.pop_front();
        }
    }

    fn get(&self, revision: Revision) -> Option<&T> {
        let run = self.0.get(self.0.partition_point(|run| run.1 < revision))?;
        (run.0 <= revision).then_some(&run.2)
    }
}

#[derive(Default)]
pub(crate) struct Origins {
    /// Seconds of the member's clock.
    seconds: Runs<u64>,
    /// The same, rounded down to minutes.
    minutes: Runs<u64>,
    users: Runs<(Option<Arc<Client>>, Cause)>,
    writers: Runs<Arc<Client>>,
    clients: BTreeSet<Arc<Client>>,
}

impl Origins {
    pub(crate) fn add_applied(&mut self, authors: &[Authored]) {
        for author in authors {
            if let Some(seconds) = author.at.map(|at| at.since_start().as_secs()) {
                self.seconds.add(&author.revisions, seconds);
                self.minutes.add(&author.revisions, seconds / 60 * 60);
            }
            // The leader revokes expired leases in the name of root.
            let user = match (author.user(), author.cause) {
                ([], _) | (_, Cause::LeaseExpired | Cause::LeaseEnded) => None,
                (user, _) => self.shared(&Client {
                    user: name(user),
                    ..Client::default()
                }),
            };
            self.users.add(&author.revisions, (user, author.cause));
        }
    }

    pub(crate) fn add_written(&mut self, batches: &[Batch]) {
        if self.clients.len() > CLIENTS_MAX * 3 / 4 {
            self.writers.0.drain(..self.writers.0.len() / 8);
            self.clients.retain(|client| Arc::strong_count(client) > 1);
        }
        let mut written = Vec::new();
        for batch in batches {
            let mut clients = vec![None; batch.clients.len()];
            for (revisions, position) in &batch.written {
                let share = || self.shared(batch.clients[*position].client.as_ref()?);
                if let Some(client) = clients[*position].get_or_insert_with(share) {
                    written.push((revisions, client.clone()));
                }
            }
        }
        written.sort_by_key(|(revisions, _)| *revisions.start());
        for (revisions, client) in written {
            self.writers.add(revisions, client);
        }
    }

    /// The one copy of a client for all runs. `None` if there are too many.
    fn shared(&mut self, client: &Client) -> Option<Arc<Client>> {
        if self.clients.len() < CLIENTS_MAX && !self.clients.contains(client) {
            self.clients.insert(Arc::new(client.clone()));
        }
        self.clients.get(client).cloned()
    }

    pub(crate) fn get(&self, revision: Revision, unix_ms: impl Fn(Instant) -> u64) -> Origin {
        let seconds = self.seconds.get(revision).or(self.minutes.get(revision));
        let (user, cause) = self.users.get(revision).unwrap_or(&(None, Cause::Request));
        Origin {
            time: seconds.map(|seconds| unix_ms(Instant::from_start(Duration::from_secs(*seconds)))),
            by: self.writers.get(revision).or(user.as_ref()).map(|client| Client {
                // The front thread does not know the user of a request that has waited for its token.
                user: user.as_ref().unwrap_or(client).user.clone(),
                ..Client::clone(client)
            }),
            cause: match cause {
                Cause::Request => None,
                Cause::LeaseExpired => Some("lease expired"),
                Cause::LeaseRevoked => Some("lease revoked"),
                Cause::LeaseEnded => Some("lease expired or revoked"),
            },
        }
    }
}
