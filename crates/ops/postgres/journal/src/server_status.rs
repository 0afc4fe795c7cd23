//! Examines the PostgreSQL server, for `mainstay journal status` and `doctor`.

use journal_protocol::Error;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connection::WITH_LOCK_TIMEOUT;
use crate::errors::{LOCK_NOT_AVAILABLE, NO_STANDBY, code_of, explain, two_primaries};
use crate::reports::{ServerStatus, Standby};
use crate::session::{COMMITS_ALONE, Session};
use crate::settings::Settings;
use crate::values::get;

/// PostgreSQL refuses writes shortly before the oldest unfrozen transaction ID is 2³¹ transactions old.
const XID_AGE_WARNING: i64 = 1_000_000_000;
const XID_AGE_ERROR: i64 = 1_800_000_000;
/// The tables may take twice as much as their content, plus this much, before we suspect that vacuum isn't working.
const DEAD_BYTES_MAX: i64 = 512 << 20;
/// A notification wakes all listeners in its database, which becomes noticeable with this many journals.
const JOURNALS_MAX: i64 = 10;

const VACUUM_ADVICE: &str = "Look for an old transaction in pg_stat_activity or pg_prepared_xacts, and for an abandoned slot in \
    pg_replication_slots, which keep vacuum from working";

pub(crate) async fn server_status(session: &Session, settings: &Settings) -> Result<ServerStatus, Error> {
    let server = read_server(session, settings).await?;
    let standbys = read_standbys(session, settings).await?;
    let content = read_content(session, settings).await;
    let mut status = ServerStatus {
        host: session.host.to_string(),
        version: get(&server, "version")?,
        is_encrypted: session.is_encrypted,
        table_bytes: get::<i64>(&server, "bytes")? as u64,
        synchronous_standby_names: get(&server, "names")?,
        standbys,
        warnings: Vec::new(),
        errors: Vec::new(),
    };
    check_standbys(get(&server, "alone")?, settings, &mut status);
    if get(&server, "is_read_only")? {
        let text =
            "the server refuses writes. Turn default_transaction_read_only off, unless its disk is full";
        status.errors.push(text.to_owned());
    }
    check_locks(session, settings, &mut status).await;
    check_rivals(session, settings, &mut status);
    check_wraparound(get(&server, "xid_age")?, &mut status);
    check_vacuum(&server, &content, &mut status)?;
    check_neighbours(get(&server, "journals")?, &content, &mut status);
    Ok(status)
}

async fn read_server(session: &Session, settings: &Settings) -> Result<Row, Error> {
    let query = format!(
        "SELECT split_part(current_setting('server_version'), ' ', 1) AS version, {COMMITS_ALONE} AS alone,
        current_setting('synchronous_standby_names') AS names, current_setting('autovacuum') = 'on' AS vacuums,
        current_setting('transaction_read_only') = 'on' AS is_read_only,
        (SELECT max(age(datfrozenxid))::int8 FROM pg_database) AS xid_age,
        (SELECT count(*) FROM pg_proc WHERE proname = 'journal_format') AS journals,
        (SELECT coalesce(sum(pg_total_relation_size(c.oid)), 0)::int8 FROM pg_class c JOIN pg_namespace n
         ON n.oid = relnamespace WHERE nspname = $1 AND relkind = 'r') AS bytes{WITH_LOCK_TIMEOUT}"
    );
    let name = [(&settings.schema as _, Type::TEXT)];
    let row = session.client.query_typed_one(&query, &name).await;
    row.map_err(|error| explain(&error, &session.host, &settings.schema))
}

async fn read_standbys(session: &Session, settings: &Settings) -> Result<Vec<Standby>, Error> {
    const QUERY: &str = "SELECT application_name, state, sync_state FROM pg_stat_replication ORDER BY 1";
    let rows = session.client.query_typed(QUERY, &[]).await;
    let rows = rows.map_err(|error| explain(&error, &session.host, &settings.schema))?;
    let mut standbys = Vec::new();
    for row in &rows {
        standbys.push(Standby {
            name: get::<Option<String>>(row, "application_name")?.unwrap_or_default(),
            state: get(row, "state")?,
            sync_state: get(row, "sync_state")?,
        });
    }
    Ok(standbys)
}

/// What the journal holds, as far as we can tell. There may be no journal yet.
#[derive(Default)]
struct Content {
    bytes: Option<i64>,
    members: Option<i64>,
}

async fn read_content(session: &Session, settings: &Settings) -> Content {
    let query = format!(
        "SELECT ((SELECT sum(size) - min(bytes) FROM {0}.snapshot)
         + (SELECT bytes FROM {0}.log ORDER BY number DESC LIMIT 1))::int8 AS bytes,
         (SELECT count(*) FROM {0}.member) AS members",
        settings.quoted_schema()
    );
    let Ok(row) = session.client.query_typed_one(&query, &[]).await else {
        return Content::default();
    };
    Content {
        bytes: get(&row, "bytes").ok(),
        members: get(&row, "members").ok(),
    }
}

fn check_standbys(commits_alone: bool, settings: &Settings, status: &mut ServerStatus) {
    let (needed, candidates) = synchronous_standbys(&status.synchronous_standby_names, &status.standbys);
    if settings.needs_standby && commits_alone {
        status.warnings.push(NO_STANDBY.to_owned());
    } else if !commits_alone && candidates < needed {
        status.warnings.push(format!(
            "a commit needs {needed} of the standbys in synchronous_standby_names, but {candidates} of those are connected, \
             so none can finish. Start a standby, or correct its application_name"
        ));
    }
}

/// Idle members don't notice a lock that only keeps writers out, so we try a write that changes nothing.
async fn check_locks(session: &Session, settings: &Settings, status: &mut ServerStatus) {
    let no_write = format!(
        "SET LOCAL lock_timeout = '100ms'; DELETE FROM {}.log WHERE false",
        settings.quoted_schema()
    );
    if let Err(error) = session.client.batch_execute(&no_write).await
        && code_of(&error) == LOCK_NOT_AVAILABLE
    {
        let explained = explain(&error, &session.host, &settings.schema);
        status.errors.push(explained.to_string());
    }
}

fn check_rivals(session: &Session, settings: &Settings, status: &mut ServerStatus) {
    for rival in &session.rivals {
        let can_commit = rival.server.has_standbys || (rival.server.commits_alone && !settings.needs_standby);
        let text = two_primaries(&session.host, &rival.host);
        if can_commit {
            status.errors.push(text);
        } else {
            status.warnings.push(text);
        }
    }
}

fn check_wraparound(xid_age: i64, status: &mut ServerStatus) {
    let text = format!(
        "{}% of the transaction IDs are used up, and at 100% the server refuses all writes to prevent a wraparound. \
         {VACUUM_ADVICE}, and then run VACUUM in the database with the highest age(datfrozenxid)",
        xid_age.saturating_mul(100) / i64::from(i32::MAX)
    );
    if xid_age > XID_AGE_ERROR {
        status.errors.push(text);
    } else if xid_age > XID_AGE_WARNING {
        status.warnings.push(text);
    }
}

fn check_vacuum(server: &Row, content: &Content, status: &mut ServerStatus) -> Result<(), Error> {
    let table_bytes: i64 = get(server, "bytes")?;
    if !get::<bool>(server, "vacuums")? {
        let text = "autovacuum is off, so the journal's tables grow without a limit. Set autovacuum=on";
        status.warnings.push(text.to_owned());
    } else if let Some(content_bytes) = content.bytes
        && (table_bytes - DEAD_BYTES_MAX) / 2 > content_bytes
    {
        status.warnings.push(format!(
            "the journal's tables take {} MiB for {} MiB of content. {VACUUM_ADVICE}",
            table_bytes >> 20,
            content_bytes >> 20
        ));
    }
    Ok(())
}

fn check_neighbours(journals: i64, content: &Content, status: &mut ServerStatus) {
    if journals >= JOURNALS_MAX && content.members.is_some_and(|members| members > 1) {
        status.warnings.push(format!(
            "{journals} journals share this database, so each write wakes the connections of all their members. Give \
             each cluster that has several members a database of its own"
        ));
    }
}

/// How many standbys a commit needs according to `synchronous_standby_names`, and how many of `connected` it names. Only a
/// privileged role could see that in `pg_stat_replication`.
fn synchronous_standbys(setting: &str, connected: &[Standby]) -> (usize, usize) {
    // The setting looks like `ANY 2 (a, b)`, `FIRST 2 (a, b)` or `2 (a, b)`. A bare list, `a, b`, needs one standby.
    let (head, list) = setting.split_once('(').unwrap_or(("", setting));
    let names = Vec::from_iter(list.split([',', ')']).map(|name| name.trim().trim_matches('"')));
    let is_named = |standby: &&Standby| {
        names
            .iter()
            .any(|name| *name == "*" || name.eq_ignore_ascii_case(&standby.name))
    };
    let needed = head
        .trim_matches(|it: char| !it.is_ascii_digit())
        .parse()
        .unwrap_or(1);
    (needed, connected.iter().filter(is_named).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standbys_count_if_the_setting_names_them() {
        let connected = ["db2", "pg_receivewal"].map(|name| Standby {
            name: name.to_owned(),
            ..Standby::default()
        });
        for (setting, expected) in [
            ("*", (1, 2)),
            ("db3", (1, 0)),
            ("ANY 2 (db1, \"DB2\")", (2, 1)),
            ("3(*)", (3, 2)),
        ] {
            assert_eq!(synchronous_standbys(setting, &connected), expected, "{setting}");
        }
    }
}
