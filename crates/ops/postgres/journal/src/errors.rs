//! Turns failures into errors that say what to do, and decides whether waiting can help.

use journal_protocol::{Error, ErrorKind};

pub(crate) const NO_STANDBY: &str = "PostgreSQL has no synchronous standby, so a failover could lose acknowledged writes. \
    Set synchronous_standby_names and max_wal_senders, or use --journal-durability=server if there is only one server or \
    the service replicates its disks";

/// We only repeat this much of a server's message.
const TEXT_CHARS_MAX: usize = 500;

/// The SQLSTATE of a lock timeout.
pub(crate) const LOCK_NOT_AVAILABLE: &str = "55P03";

/// The SQLSTATE of a login that pg_hba.conf doesn't allow.
pub(crate) const HBA_REJECTS: &str = "28000";

/// The SQLSTATEs for a function or a table that doesn't exist, or that our role may not use.
pub(crate) const NOT_INSTALLED: [&str; 3] = ["42883", "42P01", "42501"];

pub(crate) fn misconfigured(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Misconfigured, message)
}

pub(crate) fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, message)
}

pub(crate) fn unexpected() -> Error {
    unavailable("the journal's tables or functions have been changed by hand, and no longer work")
}

pub(crate) fn standby_is_silent(host: &dyn std::fmt::Display) -> Error {
    unavailable(format!(
        "PostgreSQL at {host}: commits are waiting for a synchronous standby. Check that the standbys are running and \
         connected, and that this server hasn't been replaced in a failover"
    ))
}

pub(crate) fn two_primaries(one: &dyn std::fmt::Display, other: &dyn std::fmt::Display) -> String {
    format!(
        "both {one} and {other} are primaries, so members could write to different ones. Stop the one that shouldn't be, \
         and rebuild it as a standby"
    )
}

pub(crate) fn tls_failed(host: &dyn std::fmt::Display, error: &dyn std::fmt::Display) -> Error {
    misconfigured(format!(
        "TLS with PostgreSQL at {host} has failed: {error}. Check sslrootcert, sslcert and sslkey in --journal, and that \
         the server's certificate names this host"
    ))
}

pub(crate) fn code_of(error: &tokio_postgres::Error) -> &str {
    error.code().map_or("", |code| code.code())
}

/// Explains an error from `host`, where the journal should be in `schema`.
pub(crate) fn explain(error: &tokio_postgres::Error, host: &dyn std::fmt::Display, schema: &str) -> Error {
    let text = match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(source)) => format!("{error}: {source}"),
        (None, None) => error.to_string(),
    };
    let text = String::from_iter(text.chars().take(TEXT_CHARS_MAX));
    let refusal = |advice: &str| misconfigured(format!("PostgreSQL at {host}: {text}. {advice}"));
    let obstacle = |advice: &str| unavailable(format!("PostgreSQL at {host}: {text}. {advice}"));
    let wrong_password = "Check the user and the password in --journal, or --journal-password-file. A ~/.pgpass is only \
                          used if nobody else can read it";
    match code_of(error) {
        "MS001" | "3F000" | "42883" | "42P01" => misconfigured(format!(
            "there is no journal in the schema {schema:?} at {host}. Check --journal and --journal-schema. For a new \
             cluster, run `mainstay journal create` first, but restore a journal that has been dropped"
        )),
        "MS002" => refusal("A crash would then destroy the journal, so set fsync=on"),
        "MS003" => unavailable(NO_STANDBY),
        "MS004" => refusal(
            "Run ALTER ROLE ... SET default_transaction_isolation = 'read committed' for the journal's role",
        ),
        "28P01" => refusal(wrong_password),
        // PgBouncer reports failed logins as violations of the protocol.
        "08P01" if text.contains("authentication failed") => refusal(wrong_password),
        "" if text.contains("password missing") => refusal(wrong_password),
        "" if text.contains("channel binding") => refusal(
            "channel_binding=require needs TLS, and a server that checks the password with scram-sha-256",
        ),
        // With TLS 1.3, the server only rejects our certificate after the handshake.
        "" if text.contains("received fatal alert") => tls_failed(host, &text),
        HBA_REJECTS => refusal("Check the user and sslmode in --journal, and the server's pg_hba.conf"),
        "3D000" => refusal("Check the database in --journal, or create it"),
        "42501" => refusal(&format!(
            "The role must own the schema {schema:?}. Check --journal-schema, or have an administrator create the schema \
             with CREATE SCHEMA ... AUTHORIZATION ..."
        )),
        "42P07" | "42723" | "42710" => {
            refusal("The schema is used for something else, so choose another --journal-schema")
        }
        "25006" => obstacle("Check default_transaction_read_only, and whether the server's disk is full"),
        "53100" => obstacle("Free some space on the server's disk"),
        "53300" => obstacle("Each member needs one connection, and a second one for snapshots"),
        LOCK_NOT_AVAILABLE => obstacle(
            "Another session has locked the journal's tables. If this lasts, find that session in pg_locks and end it",
        ),
        _ => unavailable(format!("PostgreSQL at {host}: {text}")),
    }
}
