//! Calls the journal's functions, and decides whether a commit can be trusted.
//!
//! PostgreSQL reports success for some commits that no standby has. If the wait is cancelled, it adds a warning, and that
//! warning fails the call. If `synchronous_standby_names` is emptied during the wait, it says nothing at all, so that
//! setting is read again after the commit. We never cancel a query ourselves: at the deadline, we just stop waiting.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use futures_util::future::{join, join_all};
use journal_protocol::{Error, ErrorKind, OVERDUE_AFTER};
use mutex::lock;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Row;

use crate::dial::Dialer;
use crate::errors::{self, code_of, explain, misconfigured, unavailable};
use crate::session::{COMMITS_ALONE, Notifications, Session, Task};
use crate::settings::Settings;
use crate::values::{Argument, get};

/// The format of the tables in `schema.sql`.
const FORMAT: i32 = 1;

/// The function that adds a row to the log.
pub(crate) const APPEND: &str = "append";

/// Keeps a statement from waiting for a lock long after we have given up on it, where its function has no timeout of its
/// own. PostgreSQL evaluates this condition before anything else.
pub(crate) const WITH_LOCK_TIMEOUT: &str = " WHERE (SELECT set_config('lock_timeout', '3s', true)) <> ''";

/// Makes the server notice a connection that we have closed during a network fault. It would otherwise hold a slot for hours.
const PROBE_CLIENT: &str =
    "SET tcp_keepalives_idle = 2; SET tcp_keepalives_interval = 2; SET tcp_keepalives_count = 60; ";

/// How often a member looks for a second primary, if nothing else would keep its own from accepting writes.
const LOOK_AROUND_EVERY: Duration = Duration::from_secs(30);

/// How long an idle session may take to answer, besides the round trips.
const SPARE_PATIENCE: Duration = Duration::from_millis(50);

/// The call of one function, which is one transaction.
pub(crate) struct Call<'a> {
    pub(crate) function: &'static str,
    pub(crate) arguments: Vec<Argument<'a>>,
}

/// Whether a commit must survive a failover.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Commit {
    Synchronous,
    Asynchronous,
}

/// A connection to the primary, which is opened when it is needed and replaced after any failure.
pub(crate) struct Connection {
    pub(crate) settings: Arc<Settings>,
    dialer: Dialer,
    /// The search for a primary. It outlasts a request's deadline, so that a slow login succeeds in the end.
    search: Option<Task<Result<Session, Error>>>,
    session: Option<Session>,
    /// The session that has last failed, until we have another one. It may be the only one to be had, for example because
    /// the stall that made it fail has also used up the server's `max_connections`.
    spare: Option<Session>,
    /// Ends once a new connection would be refused, or would lead to another server than the session's.
    lookout: Option<Task<()>>,
    /// Whether the session has been found to have a journal's schema in our format.
    is_checked: bool,
    /// Whether any call has succeeded so far.
    has_served: bool,
    /// How long the last successful request took.
    last_took: Duration,
    /// How long the current session took to open, until somebody takes this value.
    pub(crate) opened_in: Option<Duration>,
}

impl Connection {
    /// Only a running member's main connection has `notifications`. Its requests don't wait for a connection beyond their
    /// deadline, and end early if the server has been replaced.
    pub(crate) fn new(settings: Settings, notifications: Option<Notifications>) -> Connection {
        let settings = Arc::new(settings);
        Connection {
            dialer: Dialer::new(settings.clone(), notifications),
            settings,
            search: None,
            session: None,
            spare: None,
            lookout: None,
            is_checked: false,
            has_served: false,
            last_took: Duration::ZERO,
            opened_in: None,
        }
    }

    /// Runs `work` on the session, within `limit` from the moment when there is one, unless a large response is still arriving.
    pub(crate) async fn with_session<T>(
        &mut self,
        limit: Duration,
        work: impl AsyncFnOnce(&Session, &Settings) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let settings = self.settings.clone();
        let is_main = self.dialer.notifications.is_some();
        let session = match self.session.take().filter(|session| !session.client.is_closed()) {
            Some(session) => session,
            None => {
                self.lookout = None;
                let found = timeout(if is_main { limit } else { Duration::MAX }, self.connect()).await;
                let session = match found.unwrap_or_else(|_| Err(self.dialer.problem())) {
                    Ok(session) => session,
                    Err(error) => self.revive_spare().await.ok_or(error)?,
                };
                self.spare = None;
                (self.is_checked, self.opened_in) = (false, Some(session.connect_time));
                session
            }
        };
        if is_main && !settings.needs_standby && self.lookout.is_none() {
            self.lookout = Some(Task(tokio::spawn(look_around(
                self.dialer.clone(),
                session.server.started,
            ))));
        }
        let began = Instant::now();
        let host = &session.host;
        let result = tokio::select! {
            biased;
            result = work(&session, &settings) => result,
            () = session.stalls_for(limit) => {
                let message = format!(
                    "PostgreSQL at {host} hasn't answered within {limit:.1?}. Check the server, and that its \
                     synchronous standbys are connected"
                );
                Err(Error::new(ErrorKind::TimedOut, message))
            }
            successor = self.find_successor(&session), if is_main => {
                (self.opened_in, self.session) = (Some(successor.connect_time), Some(successor));
                Err(unavailable(format!("PostgreSQL at {host} has been replaced in a failover")))
            }
        };
        if result.is_ok() {
            self.dialer.failures.clear();
            (self.session, self.search, self.last_took) = (Some(session), None, began.elapsed());
        } else {
            self.lookout = None;
            self.dialer.note_failure(&session);
            // Closing the socket is what keeps an append from arriving long after its clients have given up.
            if is_main && self.session.is_none() && !session.is_appending.load(Ordering::Relaxed) {
                self.spare = Some(session);
            }
        }
        result
    }

    /// Takes the spare session if it has finished its old statements.
    async fn revive_spare(&mut self) -> Option<Session> {
        let spare = self.spare.as_mut()?;
        let patience = SPARE_PATIENCE + spare.connect_time;
        let answer = timeout(patience, spare.refresh(&self.dialer.settings)).await;
        self.spare.take_if(|_| matches!(answer, Ok(Ok(()))))
    }

    /// Waits for the current search, or begins one. The search goes on if the caller stops waiting.
    async fn connect(&mut self) -> Result<Session, Error> {
        let search = self
            .search
            .get_or_insert_with(|| Task(tokio::spawn(self.dialer.clone().primary())));
        let found = (&mut search.0).await;
        self.search = None;
        let session = found.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        self.dialer.connect_time = session.connect_time;
        self.dialer.pooler_notifies = session.pooler_notifies.or(self.dialer.pooler_notifies);
        Ok(session)
    }

    /// Looks for a server that has taken the place of ours, once a request is overdue. The member then reaches the gate
    /// of the new primary in time, however long it would have waited for a slow one.
    async fn find_successor(&mut self, ours: &Session) -> Session {
        loop {
            sleep(OVERDUE_AFTER + self.last_took.min(OVERDUE_AFTER)).await;
            if let Ok(found) = self.connect().await
                && found.server.started != ours.server.started
                && found.server.timeline >= ours.server.timeline
            {
                return found;
            }
        }
    }

    /// Sends the calls together, and returns one row for each. `commit` applies to the last call.
    pub(crate) async fn call(
        &mut self,
        calls: &[Call<'_>],
        commit: Commit,
        limit: Duration,
    ) -> Result<Vec<Row>, Error> {
        if self.lookout.take_if(|lookout| lookout.0.is_finished()).is_some() {
            self.session = None;
        }
        let is_open = self
            .session
            .as_ref()
            .is_some_and(|session| !session.client.is_closed());
        let must_check = !(is_open && self.is_checked);
        let is_main = self.dialer.notifications.is_some();
        let is_starting = is_main && !self.has_served;
        let work = async |session: &Session, settings: &Settings| {
            // A new member can't tell which primary the others use. After a failover, the old one soon loses its standbys.
            if is_starting
                && settings.needs_standby
                && let Some(rival) = session
                    .rivals
                    .iter()
                    .find(|it| !it.server.lacks_standby(settings))
            {
                return Err(unavailable(errors::two_primaries(&session.host, &rival.host)));
            }
            if must_check {
                check_format(session, settings).await?;
                if is_main && (!session.is_pooled || session.pooler_notifies == Some(true)) {
                    let probes = if session.is_pooled { "" } else { PROBE_CLIENT };
                    let script = format!("{probes}LISTEN {}", settings.quoted_schema());
                    // Both only save time, so we can do without them.
                    drop(session.client.batch_execute(&script).await);
                }
            }
            run(session, settings, calls, commit, is_main).await
        };
        let result = self.with_session(limit, work).await;
        self.is_checked = result.is_ok();
        self.has_served |= result.is_ok();
        result
    }
}

/// Returns once the hosts no longer lead to the one primary that has `started` at that time.
async fn look_around(dialer: Dialer, started: SystemTime) {
    loop {
        sleep(LOOK_AROUND_EVERY).await;
        if let Ok(found) = dialer.clone().primary().await
            && (found.server.started != started || check_server(&found, &dialer.settings).is_err())
        {
            return;
        }
    }
}

pub(crate) async fn check_format(session: &Session, settings: &Settings) -> Result<(), Error> {
    let host = &session.host;
    let schema = &settings.schema;
    let query = format!("SELECT * FROM {}.journal_format()", settings.quoted_schema());
    let row = session.client.query_typed_one(&query, &[]).await;
    let row = row.map_err(|error| explain(&error, host, schema))?;
    if get::<i32>(&row, "format")? != FORMAT {
        return Err(misconfigured(format!(
            "the journal in the schema {schema:?} at {host} was created by a newer Mainstay, so use that version"
        )));
    }
    match get::<Option<&str>>(&row, "schema")? == Some(schema) {
        true => Ok(()),
        false => Err(misconfigured(format!(
            "the schema {schema:?} at {host} has been renamed, but a journal only works under its original name. Rename \
             it back, and use `mainstay journal snapshot` and `import` to move it"
        ))),
    }
}

/// Refuses a server that, when we logged in, could have confirmed a commit which other members would never see.
fn check_server(session: &Session, settings: &Settings) -> Result<(), Error> {
    let is_alone = session.server.commits_alone;
    if settings.needs_standby && is_alone {
        return Err(unavailable(errors::NO_STANDBY));
    }
    // When `synchronous_standby_names` has just been set, commits only begin to wait once the checkpointer has noticed.
    if session.server.lacks_standby(settings) {
        return Err(errors::standby_is_silent(&session.host));
    }
    // Where commits need a standby, only one primary can make any.
    let mut rivals = session.rivals.iter().filter(|_| !settings.needs_standby);
    match rivals.find(|rival| is_alone || rival.server.commits_alone) {
        Some(rival) => Err(unavailable(errors::two_primaries(&session.host, &rival.host))),
        None => Ok(()),
    }
}

async fn run(
    session: &Session,
    settings: &Settings,
    calls: &[Call<'_>],
    commit: Commit,
    is_main: bool,
) -> Result<Vec<Row>, Error> {
    if commit == Commit::Synchronous {
        check_server(session, settings)?;
    }
    let client = &session.client;
    let schema = settings.quoted_schema();
    // The functions of a round choose for themselves. For the others, this column has the last word, since it comes after the call.
    let waits = match commit == Commit::Synchronous && !is_main {
        true => ", set_config('synchronous_commit', 'on', true)",
        false => "",
    };
    // The statements are unnamed, which poolers in transaction mode need. They go out in the order of their first poll.
    let rows = join_all(calls.iter().map(async |call| {
        let mut query = format!(
            "SELECT *, pg_postmaster_start_time() AS server{waits} FROM {schema}.{}(",
            call.function
        );
        for number in 1..=call.arguments.len() {
            _ = write!(query, "{}${number}", if number > 1 { "," } else { "" });
        }
        query.push(')');
        query.push_str(if is_main { "" } else { WITH_LOCK_TIMEOUT });
        let arguments: Vec<_> = call.arguments.iter().map(Argument::typed).collect();
        let appends = call.function == APPEND;
        session.is_appending.fetch_or(appends, Ordering::Relaxed);
        let row = client.query_typed_one(&query, &arguments).await;
        session.is_appending.fetch_and(!appends, Ordering::Relaxed);
        row
    }));
    let afterwards = async {
        match commit == Commit::Synchronous && settings.needs_standby {
            true => {
                let query = format!("SELECT {COMMITS_ALONE} AS alone, pg_postmaster_start_time() AS server");
                client.query_typed_one(&query, &[]).await.map(Some)
            }
            false => Ok(None),
        }
    };
    let (rows, afterwards) = join(rows, afterwards).await;
    let rows: Result<Vec<Row>, _> = rows.into_iter().collect();
    let (rows, afterwards) = match rows.and_then(|rows| Ok((rows, afterwards?))) {
        Ok(results) => results,
        Err(error) => {
            if code_of(&error) == errors::LOCK_NOT_AVAILABLE {
                let unblock = format!("SELECT {schema}.unblock() AS waits");
                if let Ok(row) = client.query_typed_one(&unblock, &[]).await
                    && get(&row, "waits")?
                {
                    return Err(errors::standby_is_silent(&session.host));
                }
            }
            return Err(explain(&error, &session.host, &settings.schema));
        }
    };
    if let Some(warning) = lock(&session.warning).take() {
        return Err(unavailable(format!("PostgreSQL at {}: {warning}", session.host)));
    }
    if let Some(row) = &afterwards
        && get(row, "alone")?
    {
        return Err(unavailable(errors::NO_STANDBY));
    }
    // Behind a pooler, each statement may have gone to another server.
    let servers = rows
        .iter()
        .chain(&afterwards)
        .map(|row| get::<SystemTime>(row, "server"));
    let servers = servers.collect::<Result<Vec<_>, _>>()?;
    match servers.windows(2).all(|pair| pair[0] == pair[1]) {
        true => Ok(rows),
        false => Err(unavailable("the PostgreSQL server has changed during a request")),
    }
}
