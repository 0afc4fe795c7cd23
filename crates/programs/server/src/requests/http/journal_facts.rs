//! Describes this member's journal for `/doctor` and the console.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use doctor::{Database, Journal, JournalHalt, JournalMember};
use journal_protocol::{Engine, Halt};

use crate::requests::front_thread::Common;

/// How long we keep the facts about the database. Fetching them takes a connection of its own.
const DATABASE_AGE_MAX: Duration = Duration::from_secs(30);
/// The same for facts that show a standby to be missing, since the operator is probably fixing that right now.
const OUTAGE_AGE_MAX: Duration = Duration::from_secs(1);
/// How long the checks wait for new facts about the database, before they go on without them.
const DATABASE_WAIT_MAX: Duration = Duration::from_millis(300);

/// Returns `None` in Raft mode. This may block for [`DATABASE_WAIT_MAX`].
pub fn collect(common: &Common) -> Option<Journal> {
    let shared = &common.shared;
    let settings = common.config.journal.as_ref()?;
    let state = shared.journal.as_ref()?;
    let database = database(common, settings);
    let status = state.status();
    let data_dir = &common.config.data_dir;
    let members = status.members.iter().map(|row| JournalMember {
        id: row.id,
        name: row.profile.name.clone(),
        applied: row.applied,
        is_up: row.id == shared.member_id || shared.active_since(row.id).is_some(),
    });
    // The address of a member that has gone may now belong to one that has started without its data, and a damaged file
    // can't be saved. So each member only offers its own URL, if it has as much as any other.
    let most = Halt::member_with_most_data(&status.members);
    let own = status.members.iter().find(|row| {
        row.id == shared.member_id && row.has_lost_rows && Some(row.applied) == most.map(|most| most.applied)
    });
    let own = own.filter(|_| common.views.load().db.damage().is_none());
    let best = own.or(most);
    let url = own.and_then(|own| own.profile.client_urls.first());
    Some(Journal {
        url: settings.shown_url(),
        schema: settings.schema.clone(),
        data_dir: std::path::absolute(data_dir)
            .as_ref()
            .unwrap_or(data_dir)
            .display()
            .to_string(),
        needs_standby: settings.durability == config::Durability::Standby,
        has_simple_tokens: !common.config.auth_token.starts_with("jwt"),
        log_bytes: status.last.bytes.saturating_sub(status.snapshot_bytes),
        snapshot_after_bytes: settings.snapshot_bytes,
        members: members.collect(),
        problem: status.problem.clone().or(status.write_problem.clone()),
        halt: status.halt.map(|halt| match halt {
            Halt::Sealed if best.is_none() => JournalHalt::Sealed,
            Halt::Sealed | Halt::LostRows { .. } => JournalHalt::LostWrites {
                name: best.map(|best| best.profile.name.clone()).unwrap_or_default(),
                url: url.cloned().unwrap_or_default(),
            },
        }),
        // While the database is in trouble, what we knew about it is probably no longer true.
        database: database.filter(|_| status.problem.is_none() || status.halt.is_some()),
    })
}

fn database(common: &Common, settings: &config::Journal) -> Option<Database> {
    let findings = &common.metrics.findings;
    let known = findings.database.borrow().clone();
    let (at, known) = known.unzip();
    let lacks_standby = |it: &Database| it.standbys.is_empty() && !it.synchronous_standby_names.is_empty();
    let age_max = match known.as_ref().and_then(Option::as_ref).is_some_and(lacks_standby) {
        true => OUTAGE_AGE_MAX,
        false => DATABASE_AGE_MAX,
    };
    if at.is_some_and(|at| at.elapsed() < age_max) {
        return known.flatten();
    }
    let settings = settings.clone();
    let (reply, answer) = mpsc::channel();
    findings
        .database_query
        .start("journal-status", &findings.database, move || {
            let found = query(&settings);
            let _ = reply.send(found.clone());
            Some((Instant::now(), found))
        });
    // The check then says that it couldn't be made, which is better than passing on facts that may be hours old.
    let recent = known
        .flatten()
        .filter(|_| at.is_some_and(|at| at.elapsed() < DATABASE_AGE_MAX));
    answer.recv_timeout(DATABASE_WAIT_MAX).unwrap_or(recent)
}

fn query(settings: &config::Journal) -> Option<Database> {
    let mut engine = journal::Postgres::new(settings).ok()?;
    let server = engine.server_status().ok()?;
    let journal = engine.describe().ok()?;
    Some(Database {
        host: server.host,
        version: server.version,
        is_encrypted: server.is_encrypted,
        synchronous_standby_names: server.synchronous_standby_names,
        standbys: (server.standbys.into_iter().map(|standby| standby.name))
            .filter(|name| !["pg_receivewal", "pg_basebackup"].contains(&name.as_str()))
            .collect(),
        table_bytes: server.table_bytes,
        snapshots: journal.snapshots.len(),
        warnings: server.warnings,
        errors: server.errors,
    })
}
