//! Logs in to one server, and finds out what it is.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use journal_protocol::Error;
use mutex::lock;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::error::Severity;
use tokio_postgres::{AsyncMessage, Client};

use crate::errors::{HBA_REJECTS, code_of, explain, unavailable};
use crate::settings::{Host, Settings};
use crate::socket::{Failure, Negotiated, Socket};
use crate::values::get;

/// Whether commits wait for no standby, in SQL. Without WAL senders, PostgreSQL ignores the names.
pub(crate) const COMMITS_ALONE: &str =
    "(current_setting('synchronous_standby_names') = '' OR current_setting('max_wal_senders') = '0')";

/// A shorter password isn't masked in error messages, because it would match harmless words.
const MASKED_PASSWORD_BYTES_MIN: usize = 6;

/// A request only misses its deadline if less than this has arrived in that time. A row can't be read in parts, so a member
/// behind a thin link would otherwise never get past a large one.
const PROGRESS_BYTES_MIN: usize = 64 << 10;

/// Holds the row number of the latest notification.
pub(crate) type Notifications = watch::Sender<u64>;

/// An open session on a primary. Dropping it closes the socket, and never cancels a query.
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) host: Host,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) server: Server,
    /// The other hosts that were primaries too when we connected.
    pub(crate) rivals: Vec<Rival>,
    pub(crate) is_encrypted: bool,
    pub(crate) is_pooled: bool,
    /// Whether the pooler passes notifications on, if we know.
    pub(crate) pooler_notifies: Option<bool>,
    pub(crate) connect_time: Duration,
    /// The first warning about a wait for a standby that nobody has looked at.
    pub(crate) warning: Arc<Mutex<Option<String>>>,
    /// Whether an append may not have reached the server yet.
    pub(crate) is_appending: AtomicBool,
    /// A channel of this session's own, whose notifications wake `tested`.
    pub(crate) test_channel: String,
    pub(crate) tested: Arc<Notify>,
    /// How many bytes of rows have arrived so far.
    row_bytes: Arc<AtomicUsize>,
    _reader: Task<()>,
}

/// A primary, as it was at the login.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Server {
    /// Identifies the server's process.
    pub(crate) started: SystemTime,
    /// Each promotion raises it. It is 0 if the URL has only one host.
    pub(crate) timeline: u32,
    pub(crate) commits_alone: bool,
    pub(crate) has_standbys: bool,
}

impl Server {
    /// Whether it had no standby that could have confirmed a commit, although `settings` demand one.
    pub(crate) fn lacks_standby(&self, settings: &Settings) -> bool {
        settings.needs_standby && (self.commits_alone || !self.has_standbys)
    }
}

/// A second primary.
pub(crate) struct Rival {
    /// Its host, or its address if it shares a name with ours.
    pub(crate) host: String,
    pub(crate) server: Server,
}

/// A task that ends when it is dropped.
pub(crate) struct Task<T>(pub(crate) JoinHandle<T>);

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Session {
    /// Returns once `limit` has passed without any progress in a large response.
    pub(crate) async fn stalls_for(&self, limit: Duration) {
        loop {
            let before = self.row_bytes.load(Ordering::Relaxed);
            tokio::time::sleep(limit).await;
            if self.row_bytes.load(Ordering::Relaxed).wrapping_sub(before) < PROGRESS_BYTES_MIN {
                return;
            }
        }
    }

    /// Asks the server again about its standbys, which may have returned since the login.
    pub(crate) async fn refresh(&mut self, settings: &Settings) -> Result<(), Error> {
        let row = self.client.query_typed_one(&server_query(settings), &[]).await;
        let row = row.map_err(|error| unavailable(error.to_string()))?;
        self.server.commits_alone = get(&row, "alone")?;
        self.server.has_standbys = get(&row, "has_standbys")?;
        Ok(())
    }

    /// Records another session's server as a rival, unless it is ours under another name.
    pub(crate) fn note_rival(&mut self, other: Session) {
        self.rivals.extend(
            other
                .rivals
                .into_iter()
                .filter(|rival| rival.server.started != self.server.started),
        );
        if other.server.started != self.server.started {
            let host = match other.address {
                Some(address) if other.host == self.host => address.to_string(),
                _ => other.host.to_string(),
            };
            self.rivals.push(Rival {
                host,
                server: other.server,
            });
        }
    }

    /// Connects to `address`, or without one, to the host's Unix socket. Fails for a standby.
    pub(crate) async fn open(
        settings: &Settings,
        host: &Host,
        address: Option<SocketAddr>,
        notifications: Option<&Notifications>,
    ) -> Result<Session, Error> {
        let attempt = |uses_tls| log_in(settings, host, address, uses_tls, notifications.cloned());
        let first_rejection = match attempt(settings.attempts[0]).await {
            Err(Failure::Rejected(error)) => error,
            result => return result.map_err(Failure::into_error),
        };
        let Some(&uses_tls) = settings.attempts.get(1) else {
            return Err(first_rejection);
        };
        match attempt(uses_tls).await {
            Err(Failure::Rejected(_)) => Err(first_rejection),
            result => result.map_err(Failure::into_error),
        }
    }
}

async fn log_in(
    settings: &Settings,
    host: &Host,
    address: Option<SocketAddr>,
    uses_tls: bool,
    notifications: Option<Notifications>,
) -> Result<Session, Failure> {
    let mut login = settings.login_for(host)?;
    // A server that has asked for the password in clear text could quote it.
    let password = String::from_utf8_lossy(login.get_password().unwrap_or_default()).into_owned();
    let failed = |error| {
        let mut error = explain(&error, host, &settings.schema);
        if password.len() >= MASKED_PASSWORD_BYTES_MIN {
            error.message = error.message.replace(&password, "********");
        }
        error
    };
    let socket = Socket::open(settings, host, address, uses_tls).await?;
    let is_encrypted = socket.is_encrypted;
    let announced_pid = socket.meter.pid.clone();
    let row_bytes = socket.meter.row_bytes.clone();
    // The socket has already negotiated TLS, so these two settings keep `tokio-postgres` from asking the server again.
    login.ssl_mode(if is_encrypted {
        SslMode::Require
    } else {
        SslMode::Disable
    });
    login.ssl_negotiation(SslNegotiation::Direct);
    // A second attempt would be no different on a Unix socket, or if the server has just declined TLS.
    let has_tls_choice = address.is_some() && is_encrypted == uses_tls;
    let (client, mut connection) = match login.connect_raw(socket, Negotiated).await {
        Ok(connected) => connected,
        Err(error) if code_of(&error) == HBA_REJECTS && has_tls_choice => {
            return Err(Failure::Rejected(failed(error)));
        }
        Err(error) => return Err(failed(error).into()),
    };
    let warning = Arc::new(Mutex::new(None));
    let tested = Arc::new(Notify::new());
    let test_channel = format!("mainstay_test_{:x}", RandomState::new().hash_one(()));
    let inbox = Inbox {
        channel: settings.schema.clone(),
        notifications,
        warning: warning.clone(),
        test_channel: test_channel.clone(),
        tested: tested.clone(),
    };
    // As a plain future, the connection would only log notices. This task records a warning before it passes on the end
    // of the statement that has caused it.
    let reader = Task(tokio::spawn(async move {
        while let Some(Ok(message)) = std::future::poll_fn(|context| connection.poll_message(context)).await {
            inbox.handle_message(message);
        }
    }));
    let query = server_query(settings);
    let row = client.query_typed_one(&query, &[]).await.map_err(failed)?;
    let timeline = get::<Option<&str>>(&row, "timeline")?;
    let timeline = timeline.ok_or_else(|| unavailable(format!("{host} is a standby")))?;
    // Warnings during the login, such as one about collations, say nothing about our commits.
    lock(&warning).take();
    Ok(Session {
        client,
        host: host.clone(),
        address,
        server: Server {
            started: get(&row, "started")?,
            timeline: u32::from_str_radix(timeline, 16).unwrap_or(0),
            commits_alone: get(&row, "alone")?,
            has_standbys: get(&row, "has_standbys")?,
        },
        rivals: Vec::new(),
        is_encrypted,
        // A pooler makes up the process ID that it announces at the login.
        is_pooled: get::<i32>(&row, "pid")? != announced_pid.load(Ordering::Relaxed),
        pooler_notifies: None,
        connect_time: Duration::ZERO,
        warning,
        is_appending: AtomicBool::new(false),
        test_channel,
        tested,
        row_bytes,
        _reader: reader,
    })
}

/// The query for the facts in a [`Server`]. Its timeline is null on a standby.
fn server_query(settings: &Settings) -> String {
    // Some hosted services don't have the WAL functions, but they also have only one address.
    let has_choice = settings.hosts.len() > 1;
    let timeline = match has_choice {
        true => "left(pg_walfile_name(pg_current_wal_lsn()), 8)",
        false => "''",
    };
    let has_standbys = match has_choice || settings.needs_standby {
        true => "EXISTS (SELECT FROM pg_stat_replication)",
        false => "false",
    };
    format!(
        "SELECT CASE WHEN NOT pg_is_in_recovery() THEN {timeline} END AS timeline, {has_standbys} AS has_standbys,
         {COMMITS_ALONE} AS alone, pg_postmaster_start_time() AS started, pg_backend_pid() AS pid"
    )
}

/// Where the messages go that the server sends without being asked. See [`Session`] for the fields.
struct Inbox {
    /// The channel on which the journal announces new rows.
    channel: String,
    notifications: Option<Notifications>,
    warning: Arc<Mutex<Option<String>>>,
    test_channel: String,
    tested: Arc<Notify>,
}

impl Inbox {
    fn handle_message(&self, message: AsyncMessage) {
        match message {
            // Other warnings, such as those about wraparound, have the same SQLSTATE, and the texts may be translated.
            AsyncMessage::Notice(notice)
                if notice.parsed_severity().is_none_or(|it| it == Severity::Warning)
                    && notice.file().is_none_or(|file| file.ends_with("syncrep.c")) =>
            {
                lock(&self.warning).get_or_insert_with(|| notice.message().to_owned());
            }
            // A pooler may pass on what was meant for another journal.
            AsyncMessage::Notification(notification) if notification.channel() == self.channel => {
                if let (Some(latest), Ok(row)) = (&self.notifications, notification.payload().parse()) {
                    latest.send_replace(row);
                }
            }
            AsyncMessage::Notification(notification) if notification.channel() == self.test_channel => {
                self.tested.notify_one()
            }
            _ => {}
        }
    }
}
