//! Calls the journal's functions, and decides whether a commit can be trusted.
//!
//! PostgreSQL reports success for some commits that no standby has. If the wait is cancelled, it adds a warning, so any
//! warning fails the call. If `synchronous_standby_names` is emptied during the wait, it says nothing at all, so that
//! setting is read again after the commit. We never cancel a query ourselves: at the deadline, we close the socket.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use futures_util::future::{join, join_all};
use journal_protocol::{Error, ErrorKind};
use mutex::lock;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::Row;

use crate::dial::{self, Notifications, Session};
use crate::errors::{self, code_of, explain, misconfigured, unavailable};
use crate::settings::Settings;
use crate::values::{Argument, get};

/// The format of the tables in `schema.sql`.
const FORMAT: i32 = 1;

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

/// A connection to the primary, which is opened when it is needed and closed after any failure.
pub(crate) struct Connection {
    pub(crate) settings: Settings,
    session: Option<Session>,
    /// Whether the session has been found to have a journal's schema in our format.
    is_checked: bool,
    /// For each host, the calls that have failed there since a call last succeeded anywhere.
    failures: Vec<u32>,
    notifications: Option<Notifications>,
}

impl Connection {
    pub(crate) fn new(settings: Settings, notifications: Option<Notifications>) -> Connection {
        Connection {
            failures: vec![0; settings.hosts.len()],
            settings,
            session: None,
            is_checked: false,
            notifications,
        }
    }

    /// Runs `work` on the session, within `timeout`.
    pub(crate) async fn with_session<T>(
        &mut self,
        timeout: Duration,
        work: impl AsyncFnOnce(&Session, &Settings) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + timeout;
        let session = match self.session.take().filter(|session| !session.client.is_closed()) {
            Some(session) => session,
            None => {
                self.is_checked = false;
                let until = deadline.min(Instant::now() + self.settings.connect_timeout);
                dial::primary(&self.settings, &self.failures, self.notifications.as_ref(), until).await?
            }
        };
        let result = timeout_at(deadline, work(&session, &self.settings)).await.unwrap_or_else(|_| {
            let message = format!(
                "PostgreSQL at {} hasn't answered within {timeout:?}. Check the server, and that its synchronous \
                 standbys are connected",
                session.host
            );
            Err(Error::new(ErrorKind::TimedOut, message))
        });
        if result.is_ok() {
            self.failures.fill(0);
            self.session = Some(session);
        } else {
            for (host, failures) in self.settings.hosts.iter().zip(&mut self.failures) {
                *failures = failures.saturating_add((*host == session.host).into());
            }
        }
        result
    }

    /// Sends the calls together, and returns one row for each. `commit` applies to the last call.
    pub(crate) async fn call(
        &mut self,
        calls: &[Call<'_>],
        commit: Commit,
        timeout: Duration,
    ) -> Result<Vec<Row>, Error> {
        let is_open = self
            .session
            .as_ref()
            .is_some_and(|session| !session.client.is_closed());
        let (must_check, listens) = (!(is_open && self.is_checked), self.notifications.is_some());
        let work = async |session: &Session, settings: &Settings| {
            if must_check {
                check_format(session, settings).await?;
                if listens {
                    // Some poolers refuse this, and notifications only save time.
                    drop(
                        session
                            .client
                            .batch_execute(&format!("LISTEN {}", settings.quoted_schema()))
                            .await,
                    );
                }
            }
            run(session, settings, calls, commit).await
        };
        let result = self.with_session(timeout, work).await;
        self.is_checked = result.is_ok();
        result
    }
}

pub(crate) async fn check_format(session: &Session, settings: &Settings) -> Result<(), Error> {
    let (host, schema) = (&session.host, &settings.schema);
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

async fn run(
    session: &Session,
    settings: &Settings,
    calls: &[Call<'_>],
    commit: Commit,
) -> Result<Vec<Row>, Error> {
    const AFTERWARDS: &str = "SELECT current_setting('synchronous_standby_names') AS standbys, pg_postmaster_start_time() AS server";
    let (client, schema) = (&session.client, settings.quoted_schema());
    // The statements are unnamed, which poolers in transaction mode need. They go out in the order of their first poll.
    let rows = join_all(calls.iter().map(async |call| {
        let mut query = format!(
            "SELECT *, pg_postmaster_start_time() AS server FROM {schema}.{}(",
            call.function
        );
        for number in 1..=call.arguments.len() {
            _ = write!(query, "{}${number}", if number > 1 { "," } else { "" });
        }
        query.push(')');
        let arguments: Vec<_> = call.arguments.iter().map(Argument::typed).collect();
        client.query_typed_one(&query, &arguments).await
    }));
    let afterwards = async {
        match commit == Commit::Synchronous && settings.needs_standby {
            true => client.query_typed_one(AFTERWARDS, &[]).await.map(Some),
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
                    return Err(unavailable(format!(
                        "PostgreSQL at {}: {}",
                        session.host,
                        errors::STANDBY_IS_SILENT
                    )));
                }
            }
            return Err(explain(&error, &session.host, &settings.schema));
        }
    };
    if let Some(warning) = lock(&session.warning).take() {
        return Err(unavailable(format!("PostgreSQL at {}: {warning}", session.host)));
    }
    if let Some(row) = &afterwards
        && get::<&str>(row, "standbys")?.is_empty()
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
