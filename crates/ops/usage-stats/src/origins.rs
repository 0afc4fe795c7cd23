//! The time, author and cause of recent revisions.
//!
//! Every member learns the user name from the Raft entry, but only the member that received the request knows the
//! client's address and user agent. To save memory, consecutive revisions with the same value are stored as one *run*.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use api::clock::Instant;
use member::Cause;
use types::Revision;

use crate::client::{Client, name};
use crate::recorder::Batch;
use crate::timeline::Authored;

/// The maximum number of runs in each list, where a run is a range of revisions with the same value. At one run per
/// minute, this covers 22 days.
const RUNS_MAX: usize = 1 << 15;
/// The limit on the number of distinct clients that we remember as authors of revisions.
const CLIENTS_MAX: usize = 2048;

/// The facts about a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// When this member applied the revision, in Unix milliseconds. The time is rounded down to the second, or to the
    /// minute for older revisions.
    pub time: Option<u64>,
    /// The client that wrote the revision. Its address and user agent are only known on the member that received the
    /// request.
    pub by: Option<Client>,
    /// Set if the revision deleted keys because their lease expired or was revoked.
    pub cause: Option<&'static str>,
}

/// The longest time from the start of one check to the end of the next for which a member counts as having kept up. It
/// can't have applied a write any later than this. Checks are about a second apart, and the rest is for the network.
const LAG_MAX_MS: u64 = 1900;

/// Proof that a member was up to date: by the end of the check, it had applied all that its cluster had acknowledged
/// before the start.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// The start, in Unix milliseconds.
    pub start_ms: u64,
    /// The end, in Unix milliseconds.
    pub end_ms: u64,
    /// The member's revision after the check.
    pub revision: Revision,
    /// Whether the member was the only voter.
    pub is_alone: bool,
}

/// A run-length encoded map from revisions to values, as (first, last, value) in ascending order.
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
    /// The periods in which this member is known to have kept up with its cluster, as their first and last checks. At
    /// other times, it may have applied a revision long after the cluster had acknowledged it.
    current: VecDeque<(Check, Check)>,
    /// When each revision was applied, in Unix seconds.
    seconds: Runs<u64>,
    /// When each revision was applied, rounded down to the minute. More revisions share each value than in `seconds`,
    /// so a list of the same length reaches further back.
    minutes: Runs<u64>,
    users: Runs<(Option<Arc<Client>>, Cause)>,
    writers: Runs<Arc<Client>>,
    clients: BTreeSet<Arc<Client>>,
}

impl Origins {
    pub(crate) fn add_check(&mut self, check: Check) {
        // Missed checks don't matter if nothing was written meanwhile, or if nobody else could have written.
        let continues = |last: &Check| {
            check.end_ms <= last.start_ms + LAG_MAX_MS
                || last.revision == check.revision
                || last.is_alone && check.is_alone
        };
        match self.current.back_mut() {
            // The clock was set back, so the same times would stand for two states.
            Some((_, last)) if check.end_ms / 1000 < last.end_ms / 1000 => {
                (self.current, self.seconds, self.minutes) = Default::default();
            }
            Some((_, last)) if continues(last) => *last = check,
            _ => self.current.push_back((check, check)),
        }
        if self.current.len() == RUNS_MAX {
            self.current.pop_front();
        }
    }

    pub(crate) fn add_applied(&mut self, authors: &[Authored], unix_ms: impl Fn(Instant) -> u64) {
        for author in authors {
            if let Some(seconds) = author.at.map(|at| unix_ms(at) / 1000) {
                self.seconds.add(&author.revisions, seconds);
                self.minutes.add(&author.revisions, seconds / 60 * 60);
            }
            // Show no author for the end of a lease. The leader revokes expired leases as root, so showing that user
            // would be misleading.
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

    /// Interns a client, so that all runs share one copy. Returns `None` if the table is full.
    fn shared(&mut self, client: &Client) -> Option<Arc<Client>> {
        if self.clients.len() < CLIENTS_MAX && !self.clients.contains(client) {
            self.clients.insert(Arc::new(client.clone()));
        }
        self.clients.get(client).cloned()
    }

    /// The cluster's revision at the beginning of the Unix second `time`, if this member can tell.
    pub(crate) fn last_before(&self, time: u64) -> Option<Revision> {
        let (first, last) = (self.current.iter())
            .rfind(|(first, last)| (first.start_ms / 1000..=last.start_ms / 1000).contains(&time))?;
        let lists = [(&self.seconds.0, 1), (&self.minutes.0, 60)];
        let (runs, unit) = lists
            .into_iter()
            .find(|(runs, _)| runs.len() + 1 < RUNS_MAX || runs[0].2 < time)?;
        let next = runs.partition_point(|run| run.2 + unit <= time);
        let revision = match runs.get(next) {
            // We only remember the minute of these revisions, and `time` is within it.
            Some(run) if run.2 < time => return None,
            Some(run) => last.revision.min(run.0 - 1),
            None => last.revision,
        };
        // Revisions that arrived in a snapshot have no time, so we can't tell on which side of `time` they are.
        let follows_first = first.is_alone || first.end_ms.div_ceil(1000) <= time;
        let is_timed =
            follows_first && revision <= first.revision || next > 0 && runs[next - 1].1 >= revision;
        // What was applied just before the first check may have been a backlog.
        (is_timed && (revision >= first.revision || first.is_alone)).then_some(revision)
    }

    pub(crate) fn get(&self, revision: Revision) -> Origin {
        let seconds = self.seconds.get(revision).or(self.minutes.get(revision));
        let (user, cause) = self.users.get(revision).unwrap_or(&(None, Cause::Request));
        Origin {
            time: seconds.map(|seconds| seconds * 1000),
            by: self.writers.get(revision).or(user.as_ref()).map(|client| Client {
                // Prefer the user from the Raft entry. The thread that received the request doesn't know its user if
                // the request had to wait for its token to be checked.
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
