//! `journal status`, which shows what the database knows about a journal.

use journal::{Postgres, ServerStatus};
use journal_protocol::{Description, Engine, Halt, MemberRow};
use journal_transfer::lost_writes;
use serde_json::{Value, json};

use crate::context::Context;
use crate::context::print::Format;
use crate::ops::backup::print;
use crate::text::bytes;
use crate::{Failure, table};

pub(super) fn status(context: &Context, settings: &config::Journal) -> Result<(), Failure> {
    let mut engine = Postgres::new(settings)?;
    let journal = engine.describe()?;
    let server = engine.server_status()?;
    let draw = match context.printer.format {
        Format::Table => |head: &[&str], rows: Vec<Vec<String>>| table::render(head, &rows),
        _ => table::aligned,
    };
    print(
        context,
        &to_json(&journal, &server),
        &to_text(&journal, &server, draw),
    );
    Ok(())
}

/// How many entries the member had not applied at its last report, which is up to a second old.
fn lag(journal: &Description, member: &MemberRow) -> u64 {
    journal.last.index.0.saturating_sub(member.applied.0)
}

/// The log that a new member has to replay.
fn bytes_since_snapshot(journal: &Description) -> u64 {
    let newest = journal
        .snapshots
        .first()
        .map_or(0, |newest| newest.position.bytes);
    journal.last.bytes.saturating_sub(newest)
}

/// The reason for a halt, as a name for scripts and as an explanation.
fn halt(journal: &Description) -> Option<(&'static str, String)> {
    if let Some(explanation) = lost_writes(journal) {
        return Some(("lost_rows", explanation));
    }
    journal
        .halt
        .map(|_| ("sealed", Halt::Sealed.explain(&journal.members)))
}

fn to_json(journal: &Description, server: &ServerStatus) -> Value {
    let members = journal.members.iter().map(|member| {
        json!({
            "id": format!("{:x}", member.id),
            "name": member.profile.name,
            "client_urls": member.profile.client_urls,
            "version": member.profile.version.to_string(),
            "is_leader": member.id == journal.last.leader,
            "applied_index": member.applied.0,
            "lag": lag(journal, member),
            "has_lost_rows": member.has_lost_rows,
        })
    });
    let snapshots = journal.snapshots.iter().map(|snapshot| {
        json!({"index": snapshot.position.index.0, "row": snapshot.position.row, "bytes": snapshot.size})
    });
    json!({
        "cluster_id": format!("{:x}", journal.cluster_id),
        "halt": halt(journal).map(|(reason, explanation)| json!({"reason": reason, "explanation": explanation})),
        "log": {
            "first_row": journal.first_row,
            "last_row": journal.last.row,
            "index": journal.last.index.0,
            "term": journal.last.term.0,
            "bytes_since_snapshot": bytes_since_snapshot(journal),
        },
        "snapshots": snapshots.collect::<Vec<_>>(),
        "members": members.collect::<Vec<_>>(),
        "server": server,
    })
}

fn to_text(
    journal: &Description,
    server: &ServerStatus,
    draw: fn(&[&str], Vec<Vec<String>>) -> String,
) -> String {
    let list = |items: Vec<String>| {
        if items.is_empty() {
            "none".to_owned()
        } else {
            items.join(", ")
        }
    };
    let snapshots = (journal.snapshots.iter())
        .map(|snapshot| format!("{} at entry {}", bytes(snapshot.size), snapshot.position.index));
    let standbys = server
        .standbys
        .iter()
        .map(|standby| match (&standby.state, &standby.sync_state) {
            (Some(state), Some(sync_state)) => format!("{} ({state}, {sync_state})", standby.name),
            _ => standby.name.clone(),
        });
    let mut standbys = list(standbys.collect());
    if !server.synchronous_standby_names.is_empty() {
        standbys += &format!("; commits wait for {}", server.synchronous_standby_names);
    }
    let halt = halt(journal);
    let state = if halt.is_some() {
        "HALTED"
    } else {
        "open for writes"
    };
    let mut text = format!("Cluster    {:x}, {state}\n", journal.cluster_id);
    text += &format!(
        "Database   PostgreSQL {} at {}, {} TLS, {} in the journal's tables\n",
        server.version,
        server.host,
        if server.is_encrypted { "with" } else { "without" },
        bytes(server.table_bytes)
    );
    text += &format!("Standbys   {standbys}\n");
    text += &format!(
        "Log        rows {} to {}, up to entry {}; {} since the last snapshot\n",
        journal.first_row,
        journal.last.row,
        journal.last.index,
        bytes(bytes_since_snapshot(journal))
    );
    text += &format!("Snapshots  {}\n\n", list(snapshots.collect()));
    let members = journal.members.iter().map(|member| {
        let role = match member.has_lost_rows {
            true => "ahead of the journal",
            false if member.id == journal.last.leader => "leader",
            false => "member",
        };
        vec![
            format!("{:x}", member.id),
            member.profile.name.clone(),
            member.profile.client_urls.join(","),
            role.to_owned(),
            member.applied.to_string(),
            lag(journal, member).to_string(),
        ]
    });
    text += &match journal.members.is_empty() {
        true => {
            "No member is running. To start one, run 'mainstay' with the same journal settings.".to_owned()
        }
        false => draw(
            &["id", "name", "client urls", "role", "applied", "lag"],
            members.collect(),
        ),
    };
    for error in &server.errors {
        text += &format!("\n\nError: {error}.");
    }
    for warning in &server.warnings {
        text += &format!("\n\nWarning: {}.", warning.trim_end_matches('.'));
    }
    if let Some((_, explanation)) = halt {
        text += &format!("\n\nHalted: {explanation}.");
    }
    text
}

#[cfg(test)]
mod tests {
    use journal_protocol::{Caller, Position, Profile, Resume, Tables};

    use super::*;

    #[test]
    fn a_member_with_lost_writes_shows_even_in_a_sealed_journal() {
        for is_sealed in [false, true] {
            let mut tables = Tables::default();
            let cluster_id = journal_transfer::create(&mut tables, &crate::ops::journal::Operator)
                .unwrap()
                .cluster_id;
            if is_sealed {
                tables.seal().unwrap();
            }
            let last = tables.describe().unwrap().last;
            let position = Position {
                row: last.row + 1,
                index: types::LogIndex(last.index.0 + 1),
                ..last
            };
            let resume = Resume {
                caller: Caller {
                    cluster_id,
                    member: types::MemberId(2),
                    epoch: 1,
                    position,
                },
                profile: Profile {
                    name: "m2".to_owned(),
                    client_urls: Vec::new(),
                    version: api::version::ReleaseLine::V3_7.version(),
                },
                is_new: true,
                replaces: None,
                opens_gate: true,
            };
            tables.resume(&resume).unwrap();
            let journal = tables.describe().unwrap();
            let server = ServerStatus::default();
            assert_eq!(to_json(&journal, &server)["halt"]["reason"], "lost_rows");
            let text = to_text(&journal, &server, table::aligned);
            assert!(
                text.contains("HALTED") && text.contains("ahead of the journal"),
                "{text}"
            );
        }
    }
}
