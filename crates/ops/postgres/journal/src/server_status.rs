//! Examines the PostgreSQL server, for `mainstay journal status` and `doctor`.

use journal_protocol::Error;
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

const HOLDERS: &str = "Look for an old transaction in pg_stat_activity or pg_prepared_xacts, and for an abandoned slot in \
    pg_replication_slots, which keep vacuum from working";

pub(crate) async fn server_status(session: &Session, settings: &Settings) -> Result<ServerStatus, Error> {
    const STANDBYS: &str = "SELECT application_name, state, sync_state FROM pg_stat_replication ORDER BY 1";
    let query = format!(
        "SELECT split_part(current_setting('server_version'), ' ', 1) AS version, {COMMITS_ALONE} AS alone,
        current_setting('synchronous_standby_names') AS names, current_setting('autovacuum') = 'on' AS vacuums,
        current_setting('transaction_read_only') = 'on' AS is_read_only,
        (SELECT max(age(datfrozenxid))::int8 FROM pg_database) AS xid_age,
        (SELECT count(*) FROM pg_proc WHERE proname = 'journal_format') AS journals,
        (SELECT coalesce(sum(pg_total_relation_size(c.oid)), 0)::int8 FROM pg_class c JOIN pg_namespace n
         ON n.oid = relnamespace WHERE nspname = $1 AND relkind = 'r') AS bytes{WITH_LOCK_TIMEOUT}"
    );
    let content = format!(
        "SELECT ((SELECT sum(size) - min(bytes) FROM {0}.snapshot)
         + (SELECT bytes FROM {0}.log ORDER BY number DESC LIMIT 1))::int8 AS bytes,
         (SELECT count(*) FROM {0}.member) AS members",
        settings.quoted_schema()
    );
    let client = &session.client;
    let name = [(&settings.schema as _, Type::TEXT)];
    let failed = |error| explain(&error, &session.host, &settings.schema);
    let server = client.query_typed_one(&query, &name).await.map_err(failed)?;
    let standbys = client.query_typed(STANDBYS, &[]).await.map_err(failed)?;
    let standbys = standbys.iter().map(|row| {
        Ok(Standby {
            name: get::<Option<String>>(row, "application_name")?.unwrap_or_default(),
            state: get(row, "state")?,
            sync_state: get(row, "sync_state")?,
        })
    });
    let standbys = standbys.collect::<Result<Vec<_>, Error>>()?;
    let (is_alone, xid_age, table_bytes): (bool, i64, i64) = (
        get(&server, "alone")?,
        get(&server, "xid_age")?,
        get(&server, "bytes")?,
    );
    // There may be no journal yet.
    let content = client.query_typed_one(&content, &[]).await.ok();
    let [content, members] = ["bytes", "members"].map(|name| get::<i64>(content.as_ref()?, name).ok());
    let names: String = get(&server, "names")?;
    let (needed, candidates) = synchronous_standbys(&names, &standbys);

    let mut warnings = Vec::new();
    let mut errors = Vec::new();
    if settings.needs_standby && is_alone {
        warnings.push(NO_STANDBY.to_owned());
    } else if !is_alone && candidates < needed {
        warnings.push(format!(
            "a commit needs {needed} of the standbys in synchronous_standby_names, but {candidates} of those are connected, \
             so none can finish. Start a standby, or correct its application_name"
        ));
    }
    if get(&server, "is_read_only")? {
        errors.push(
            "the server refuses writes. Turn default_transaction_read_only off, unless its disk is full"
                .to_owned(),
        );
    }
    // Idle members don't notice a lock that only keeps writers out.
    let no_write = format!(
        "SET LOCAL lock_timeout = '100ms'; DELETE FROM {}.log WHERE false",
        settings.quoted_schema()
    );
    if let Err(error) = client.batch_execute(&no_write).await
        && code_of(&error) == LOCK_NOT_AVAILABLE
    {
        errors.push(failed(error).to_string());
    }
    for rival in &session.rivals {
        let can_commit = rival.server.has_standbys || rival.server.commits_alone && !settings.needs_standby;
        (if can_commit { &mut errors } else { &mut warnings })
            .push(two_primaries(&session.host, &rival.host));
    }
    if xid_age > XID_AGE_WARNING {
        (if xid_age > XID_AGE_ERROR { &mut errors } else { &mut warnings }).push(format!(
            "{}% of the transaction IDs are used up, and at 100% the server refuses all writes to prevent a wraparound. \
             {HOLDERS}, and then run VACUUM in the database with the highest age(datfrozenxid)",
            xid_age * 100 / i64::from(i32::MAX)
        ));
    }
    if !get::<bool>(&server, "vacuums")? {
        warnings.push(
            "autovacuum is off, so the journal's tables grow without a limit. Set autovacuum=on".to_owned(),
        );
    } else if let Some(content) = content.filter(|content| (table_bytes - DEAD_BYTES_MAX) / 2 > *content) {
        warnings.push(format!(
            "the journal's tables take {} MiB for {} MiB of content. {HOLDERS}",
            table_bytes >> 20,
            content >> 20
        ));
    }
    if let journals @ JOURNALS_MAX.. = get(&server, "journals")?
        && members > Some(1)
    {
        warnings.push(format!(
            "{journals} journals share this database, so each write wakes the connections of all their members. Give \
             each cluster that has several members a database of its own"
        ));
    }
    Ok(ServerStatus {
        host: session.host.to_string(),
        version: get(&server, "version")?,
        is_encrypted: session.is_encrypted,
        table_bytes: table_bytes as u64,
        synchronous_standby_names: names,
        standbys,
        warnings,
        errors,
    })
}

/// How many standbys a commit needs according to `synchronous_standby_names`, and how many of `connected` it names. Only a
/// privileged role could see that in `pg_stat_replication`.
fn synchronous_standbys(setting: &str, connected: &[Standby]) -> (usize, usize) {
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
