//! Finds the primary among the hosts of the URL.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, select_ok};
use futures_util::stream::{FuturesUnordered, StreamExt};
use journal_protocol::{Error, ErrorKind, retry_pause};
use mutex::lock;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::errors::unavailable;
use crate::resolver::Resolver;
use crate::session::{Notifications, Server, Session};
use crate::settings::{Host, Settings};

/// How long to wait for the other hosts once a primary has answered. One of them may have replaced it.
const OTHERS_PATIENCE: Duration = Duration::from_millis(250);
/// The same if a second primary could accept writes too.
const RIVALS_PATIENCE: Duration = Duration::from_secs(3);
/// The shortest pause before we ask the other hosts again while one is silent, since one may be promoted in its place.
const PROBE_PAUSE: Duration = Duration::from_millis(400);
/// A host that is silent for this long gets further attempts, unless connecting is known to take longer.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// How long a notification may take to pass through a pooler, besides the round trips.
const NOTIFICATION_PATIENCE: Duration = Duration::from_millis(500);
/// After this many failures, a primary loses its turn even to one with an older timeline. It may be a standby that was
/// promoted by mistake.
const FAILURES_PER_TURN: u32 = 3;
/// How many failures we remember.
const FAILURES_MAX: usize = 32;

/// What we know about the hosts from earlier connections.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) settings: Arc<Settings>,
    /// The server of each call that has failed since a call last succeeded, oldest first.
    pub(crate) failures: VecDeque<Server>,
    /// How long the last connection took to open.
    pub(crate) connect_time: Duration,
    /// `None` if we don't want notifications.
    pub(crate) notifications: Option<Notifications>,
    /// Whether a pooler has turned out to pass notifications on.
    pub(crate) pooler_notifies: Option<bool>,
    resolver: Resolver,
    /// The latest error from each host, during the current search.
    errors: Arc<Mutex<Vec<Option<Error>>>>,
}

/// Decides between several primaries. The fields are compared from top to bottom, and the lowest rank wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    lacks_standby: bool,
    /// See [`FAILURES_PER_TURN`].
    turns_lost: u32,
    timeline: Reverse<u32>,
    failures: u32,
    place_in_url: Option<usize>,
}

impl Dialer {
    pub(crate) fn new(settings: Arc<Settings>, notifications: Option<Notifications>) -> Dialer {
        Dialer {
            failures: VecDeque::new(),
            connect_time: Duration::ZERO,
            errors: Arc::new(Mutex::new(vec![None; settings.hosts.len()])),
            settings,
            notifications,
            pooler_notifies: None,
            resolver: Resolver::default(),
        }
    }

    /// Connects to all hosts at once, and keeps the primary with the lowest [`Rank`]. A replaced primary can't confirm a
    /// round, so a wrong choice only costs time.
    pub(crate) async fn primary(self) -> Result<Session, Error> {
        let began = Instant::now();
        let count = self.settings.hosts.len();
        let end = began + self.settings.connect_timeout;
        // An attempt that has a session hands it over by `end`.
        let mut deadline = end + OTHERS_PATIENCE;
        lock(&self.errors).fill(None);
        let mut attempts =
            FuturesUnordered::from_iter((0..count).map(|at| self.attempt(at, Duration::ZERO, end)));
        let mut primaries = Vec::new();
        let mut is_silent = vec![true; count];
        while is_silent.contains(&true)
            && let Ok(Some((at, result))) = timeout_at(deadline, attempts.next()).await
        {
            is_silent[at] = false;
            // How much longer we wait for the hosts that are still silent.
            let patience = match result {
                Ok(session) => {
                    let patience = self.patience(&session).max(OTHERS_PATIENCE);
                    primaries.push(session);
                    patience
                }
                Err(error) => {
                    let is_retryable = error.kind != ErrorKind::Misconfigured;
                    lock(&self.errors)[at] = Some(error);
                    if is_retryable {
                        attempts.push(self.attempt(at, retry_pause(began.elapsed()).max(PROBE_PAUSE), end));
                        continue;
                    }
                    self.silence_limit()
                }
            };
            deadline = deadline.min(Instant::now() + patience);
        }
        drop(attempts);
        let mut session = self.best(primaries).ok_or_else(|| self.problem())?;
        if session.is_pooled && self.notifications.is_some() {
            session.pooler_notifies = match self.pooler_notifies {
                None => self.try_notification(&session).await,
                known => known,
            };
        }
        Ok(session)
    }

    pub(crate) fn note_failure(&mut self, session: &Session) {
        self.failures.push_back(session.server);
        if self.failures.len() > FAILURES_MAX {
            self.failures.pop_front();
        }
    }

    fn rank(&self, session: &Session) -> Rank {
        let server = &session.server;
        // A new primary counts as another server once its standbys have found it, so it isn't blamed for their absence.
        let failures = self.failures.iter().filter(|it| *it == server).count() as u32;
        Rank {
            lacks_standby: server.lacks_standby(&self.settings),
            turns_lost: failures / FAILURES_PER_TURN,
            timeline: Reverse(server.timeline),
            failures,
            place_in_url: self.settings.hosts.iter().position(|host| *host == session.host),
        }
    }

    /// Picks one of the primaries, and records the others as its rivals.
    fn best(&self, mut primaries: Vec<Session>) -> Option<Session> {
        primaries.sort_by_key(|session| self.rank(session));
        primaries.into_iter().reduce(|mut best, other| {
            best.note_rival(other);
            best
        })
    }

    /// How long to wait for other primaries once we have `found` one. We can't wait for ever, because a dead server looks
    /// the same as a slow one.
    fn patience(&self, found: &Session) -> Duration {
        // If a server may commit without a standby, only we can keep the members from writing to two primaries.
        let least = match found.server.commits_alone && !self.settings.needs_standby {
            true => RIVALS_PATIENCE + found.connect_time,
            false => Duration::ZERO,
        };
        // The more often this very server has failed us, the longer a slow successor is worth waiting for.
        let rank = self.rank(found);
        let doubts = 2 * rank.failures.min(10) + u32::from(rank.lacks_standby);
        least.max(OTHERS_PATIENCE * doubts)
    }

    /// How long a host may take to answer before we consider it silent.
    fn silence_limit(&self) -> Duration {
        SILENT_AFTER.max(2 * self.connect_time)
    }

    /// Says why the search hasn't found a primary so far.
    pub(crate) fn problem(&self) -> Error {
        let errors = lock(&self.errors);
        if let Some(error) = errors
            .iter()
            .flatten()
            .find(|error| error.kind == ErrorKind::Misconfigured)
        {
            return error.clone();
        }
        let reasons = errors
            .iter()
            .zip(&self.settings.hosts)
            .map(|(error, host)| match error {
                Some(error) => error.message.clone(),
                None => format!("{host} doesn't answer"),
            });
        unavailable(format!(
            "can't reach a primary PostgreSQL server ({}). Check that it is running, and that --journal lists it",
            Vec::from_iter(reasons).join("; ")
        ))
    }

    /// Connects to host number `at` after `pause`, and returns that number with the result.
    ///
    /// A host that doesn't answer may just be slow, or its name or address may move to another server meanwhile. So we
    /// keep waiting for the first connection, and make one short attempt after the other beside it.
    async fn attempt(&self, at: usize, pause: Duration, end: Instant) -> (usize, Result<Session, Error>) {
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let host = &self.settings.hosts[at];
        let limit = self.silence_limit();
        let further = async {
            let mut begin = Instant::now() + limit;
            loop {
                sleep_until(begin).await;
                begin = Instant::now() + limit;
                if let Ok(Ok(first)) = timeout(limit, self.open(host)).await {
                    return first;
                }
            }
        };
        let (session, others) = tokio::select! {
            result = self.open(host) => match result {
                Ok(first) => first,
                Err(error) => return (at, Err(error)),
            },
            first = further => first,
        };
        let mut others = FuturesUnordered::from_iter(others);
        let until = end.min(Instant::now() + self.patience(&session));
        let mut primaries = vec![session];
        while let Ok(Some(result)) = timeout_at(until, others.next()).await {
            primaries.extend(result);
        }
        (at, Ok(self.best(primaries).expect("one primary has answered")))
    }

    /// Tries all addresses of a host, because one name may stand for the primary and its standbys. Returns the first primary,
    /// and the attempts that are still open.
    async fn open<'a>(
        &'a self,
        host: &'a Host,
    ) -> Result<(Session, Vec<BoxFuture<'a, Result<Session, Error>>>), Error> {
        let began = Instant::now();
        let addresses: Vec<Option<SocketAddr>> = match host.address {
            Some(address) => vec![Some((address, host.port).into())],
            None if host.socket_path().is_some() => vec![None],
            None => {
                let found = self.resolver.resolve(&host.name).await;
                let mut found = found.map_err(|error| unavailable(format!("{host}: {error}")))?;
                found.iter_mut().for_each(|address| address.set_port(host.port));
                found.into_iter().map(Some).collect()
            }
        };
        if addresses.is_empty() {
            return Err(unavailable(format!("{host} has no address")));
        }
        let mut attempts = Vec::<BoxFuture<'a, _>>::new();
        for address in addresses {
            attempts.push(Box::pin(async move {
                let mut session =
                    Session::open(&self.settings, host, address, self.notifications.as_ref()).await?;
                session.connect_time = began.elapsed();
                Ok(session)
            }));
        }
        select_ok(attempts).await
    }

    /// Finds out whether a pooler passes notifications on. One in transaction mode doesn't, and would log a warning for
    /// each of them, so we ask on a channel that is never used again. Returns `None` if the test is inconclusive.
    async fn try_notification(&self, session: &Session) -> Option<bool> {
        let channel = &session.test_channel;
        let test = async {
            if session
                .client
                .batch_execute(&format!("LISTEN {channel}"))
                .await
                .is_err()
            {
                return Some(false);
            }
            let (other, _) = self.open(&session.host).await.ok()?;
            other
                .client
                .batch_execute(&format!("NOTIFY {channel}"))
                .await
                .ok()?;
            let arrival = timeout(
                NOTIFICATION_PATIENCE + session.connect_time,
                session.tested.notified(),
            )
            .await;
            drop(session.client.batch_execute(&format!("UNLISTEN {channel}")).await);
            Some(arrival.is_ok())
        };
        timeout(SILENT_AFTER + 4 * session.connect_time, test)
            .await
            .ok()?
    }
}
