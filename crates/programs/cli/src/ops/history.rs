//! The command `history`, which shows who changed keys and when. A member supplies the changes since the last
//! compaction, and the backups the older ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use api::error::{AUTH_FAILED, PERMISSION_DENIED, USER_EMPTY};
use api::etcdserverpb as pb;
use audit::Origin;
use audit::changes::{METHOD, Page, Query, Row, difference};
use backup::{Change, ChangeKind, Search, Values, format_time};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use console_values::{Mask, Value};
use prost::Message;
use serde_json::{Map, json};
use tokio::runtime::Runtime;
use undo::Backups as _;

use super::backup::{Backups, CLUSTER_ID, KEY_FILE, TARGET, WORK_DIR};
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, Kind, Parsed, command, flag, key_range, switch, text_flag};
use crate::terminal::{BAD, FAINT, GOOD, NAME, WARNING, ago, paint, shown};
use crate::{EXIT_ERROR, Failure, json};

pub(crate) const HISTORY: Command = command(
    &["history"],
    "[options] <key> [range_end]",
    "Shows who changed or deleted keys, when, and how, newest first",
)
.flags(&[
    super::plan::PREFIX,
    switch("deleted", "List only deletions"),
    text_flag(
        "since",
        "How far back to go: a period such as 2d, or a time such as 2026-12-18T09:30:00Z",
    ),
    text_flag(
        "until",
        "Leave out the changes after this time, which has the same form",
    ),
    flag("limit", Kind::Int, "50", "The most changes to list, or 0 for all"),
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
    WORK_DIR,
]);

/// The changes are held in memory, so even `--limit=0` has a limit.
const ROWS_MAX: usize = 200_000;
/// The most bytes of keys in one query, which has to fit into a header.
const QUERY_BYTES_MAX: usize = 4096;
/// What protobuf adds to each of those keys.
const KEY_OVERHEAD_BYTES: usize = 3;

pub(crate) fn run(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    let parsed = &context.parsed;
    if !matches!(context.printer.format, Format::Simple | Format::Json) {
        return Err(context
            .printer
            .unsupported()
            .with_tip("use -w json, or leave out -w"));
    }
    let ([key] | [key, _]) = context.args() else {
        return Err(Failure::bad_args("give a key").with_tip(
            "for example, 'mainstay history app/config', or 'mainstay history app/ --prefix --since=1h'",
        ));
    };
    let limit =
        usize::try_from(parsed.int("limit")).map_err(|_| Failure::bad_args("--limit can't be negative"))?;
    let limit = if limit == 0 { ROWS_MAX } else { limit.min(ROWS_MAX) };
    let query = query_of(parsed, key, limit)?;
    let Found {
        mut rows, mut notes, ..
    } = find(context, runtime, &query)?;
    if rows.len() > limit {
        rows.truncate(limit);
        notes.push("There are more changes. --limit, --since and --until select others.".to_owned());
    }
    if context.printer.format == Format::Json {
        say!(
            "{}",
            json!({"changes": Vec::from_iter(rows.iter().map(to_json)), "notes": notes})
        );
        return Ok(());
    }
    if rows.is_empty() {
        let what = if query.only_deletions {
            "deletion"
        } else {
            "change"
        };
        let tip = if query.range_end.is_empty() {
            " For the keys that begin like this, add --prefix."
        } else {
            ""
        };
        notes.insert(0, format!("No {what} was found.{tip}"));
    }
    for group in rows.chunk_by(|one, next| (one.revision, &one.origin) == (next.revision, &next.origin)) {
        print_revision(group);
    }
    notes.iter().for_each(|text| note!("{text}"));
    Ok(())
}

/// Whether a valid time is like `2026-12-18T09:30:00.250Z`. The dot in a period such as `1.5h` doesn't count.
fn has_fraction_of_second(time: &str) -> bool {
    time.contains(':') && time.contains('.')
}

fn query_of(parsed: &Parsed, key: &str, limit: usize) -> Result<Query, Failure> {
    let (start, end) = key_range(parsed, key)?;
    let time = |flag| {
        let time = parsed
            .given(flag)
            .then(|| backup::parse_time(parsed.text(flag), backup::now()));
        time.transpose()
            .map_err(|error| Failure::bad_args(error.to_string()))
    };
    Ok(Query {
        key: start.into(),
        range_end: end.into(),
        since: time("since")?,
        // A query has whole seconds, so a time within a second includes all of it.
        until: time("until")?.map(|until| until + i64::from(has_fraction_of_second(parsed.text("until")))),
        only_deletions: parsed.is("deleted"),
        // One more shows whether the list is complete.
        limit: limit as u64 + 1,
        ..Query::default()
    })
}

/// The changes that we have found, newest first.
#[derive(Default)]
struct Found {
    rows: Vec<Row>,
    /// What may be missing.
    notes: Vec<String>,
    /// The remaining fields come from the member, if one has answered.
    cluster_id: Option<u64>,
    /// The revision up to which the member has discarded its changes.
    compacted: Option<i64>,
    mask: Mask,
}

/// Asks a member first, and then searches the backups if they are needed. With `--cluster-id`, only the backups count.
fn find(context: &Context, runtime: &Runtime, query: &Query) -> Result<Found, Failure> {
    let mut found = Found::default();
    if !context.parsed.given(CLUSTER_ID.name) {
        match from_any_member(context, runtime, query) {
            Ok(answer) if answer.compacted.is_none() => return Ok(answer),
            Ok(answer) => found = answer,
            Err(failure)
                if is_denial(&failure) || super::backup::setting(context, TARGET.name).is_empty() =>
            {
                return Err(failure);
            }
            Err(failure) => (found.notes).push(format!(
                "Only the backups were searched, because the cluster didn't answer: {}.",
                failure.text
            )),
        }
    }
    let is_recent = |revision: i64| found.compacted.is_none_or(|compacted| revision > compacted);
    let recent = found
        .rows
        .iter()
        .filter(|row| row.revision.is_some_and(is_recent));
    if recent.count() as u64 >= query.limit {
        return Ok(found);
    }
    let lost = (found.compacted)
        .map(|revision| format!("The cluster has discarded the changes up to revision {revision}."));
    // Downloading and replaying backups takes time, so we only do that unasked if we have no dated change to show.
    if query.since.is_none() && found.rows.iter().any(|row| row.origin.unix_ms.is_some()) {
        found.notes.extend(
            lost.map(|lost| format!("{lost} To search the backups too, add a period such as --since=7d.")),
        );
        return Ok(found);
    }
    let backups = match found.cluster_id {
        Some(id) => Backups::of_cluster(context, id),
        None => Backups::open(context),
    };
    let searched = backups.and_then(|backups| add_older(&mut found, &backups, query));
    match (searched, lost) {
        (Ok(()), _) => {}
        (Err(failure), Some(lost)) if !context.parsed.given(TARGET.name) => {
            found.notes.push(format!(
                "{lost} Only backups could have them, but {}.",
                failure.text
            ));
        }
        (Err(failure), _) => return Err(failure),
    }
    Ok(found)
}

/// Adds the changes from the backups. Without `--since`, each round searches further back, until one finds changes.
fn add_older(found: &mut Found, backups: &Backups<'_>, query: &Query) -> Result<(), Failure> {
    let starts = match query.since {
        Some(since) => vec![since],
        None => backups.search_starts(query.until.unwrap_or(backup::now())),
    };
    // What came before a fork may have been undone by a restore, and its revisions have been used again.
    let earliest = match backups.last_fork() {
        Some(fork) if found.cluster_id.is_some() => fork,
        _ => i64::MIN,
    };
    for start in starts {
        let since = start.max(earliest);
        let (older, notes) = from_backups(backups, query, since, found)?;
        let is_last_round = query.since.is_some() || since == earliest;
        if older.is_empty() && !is_last_round {
            continue;
        }
        found.notes.extend(notes);
        if !is_last_round {
            found.notes.push(format!(
                "The backups were only searched back to {}. --since goes further.",
                format_time(since)
            ));
        }
        merge(found, older);
        break;
    }
    Ok(())
}

/// Adds rows from the backups. The member may have listed some of them too, since a compaction keeps each key's last put.
fn merge(found: &mut Found, older: Vec<Row>) {
    let mut positions = BTreeMap::new();
    for (at, row) in found.rows.iter().enumerate() {
        positions.insert((row.revision, row.key.clone()), at);
    }
    for row in older {
        let Some(&at) = positions.get(&(row.revision, row.key.clone())) else {
            found.rows.push(row);
            continue;
        };
        // The backups know the previous value, but a full backup has no time or author, whereas the member may.
        let own = &mut found.rows[at];
        if own.origin.unix_ms.is_none() || own.origin == row.origin {
            *own = row;
        }
    }
    // A row whose revision is unknown goes where the member's history ends.
    found
        .rows
        .sort_by_key(|row| Reverse(row.revision.or(found.compacted)));
}

/// Whether the cluster has refused the user, in which case we look no further.
fn is_denial(failure: &Failure) -> bool {
    failure.is(&PERMISSION_DENIED) || failure.is(&AUTH_FAILED) || failure.is(&USER_EMPTY)
}

/// The endpoint that answers first may run etcd, so after a failure we try each of them in turn.
fn from_any_member(context: &Context, runtime: &Runtime, query: &Query) -> Result<Found, Failure> {
    let failure = match from_member(context, runtime, query.clone()) {
        Err(failure) if !is_denial(&failure) && context.endpoints.len() > 1 => failure,
        answer => return answer,
    };
    for endpoint in context.endpoints() {
        let mut pinned = context.clone();
        pinned.endpoints = vec![endpoint];
        if let Ok(found) = from_member(&pinned, runtime, query.clone()) {
            return Ok(found);
        }
    }
    Err(failure)
}

fn from_member(context: &Context, runtime: &Runtime, mut query: Query) -> Result<Found, Failure> {
    let member = super::plan::connect(context, runtime)?;
    let mut found = Found::default();
    // A linearizable read makes the member catch up, and fails with etcd's usual error if we lack a permission.
    let mut probe = pb::RangeRequest {
        key: query.key.clone().into(),
        range_end: query.range_end.clone().into(),
        count_only: true,
        ..Default::default()
    };
    let response = member.range(&probe).or_else(|_| {
        found.notes.push(
            "The member can't confirm that it is up to date, so the newest changes may be missing."
                .to_owned(),
        );
        probe.serializable = true;
        member.range(&probe)
    })?;
    found.cluster_id = response.header.map(|header| header.cluster_id);
    let limit = query.limit;
    loop {
        let page = ask(context, runtime, member.client.endpoint(), &query)?;
        found.compacted = page.compacted;
        found.mask = page.mask();
        found.rows.extend(page.rows);
        query.limit = limit.saturating_sub(found.rows.len() as u64);
        match page.next {
            Some(next) if query.limit > 0 => query.before = next.into(),
            _ => return Ok(found),
        }
    }
}

fn ask(context: &Context, runtime: &Runtime, endpoint: &str, query: &Query) -> Result<Page, Failure> {
    let encoded = BASE64.encode(query.encode_to_vec());
    let response = runtime.block_on(context.call_extension(endpoint, METHOD, &[("query", &encoded)]));
    match response.and_then(|page| serde_json::from_value(page).ok()) {
        Some(Page {
            error: Some(text), ..
        }) => Err(Failure::new(EXIT_ERROR, text)),
        Some(page) => Ok(page),
        None => Err(
            Failure::new(EXIT_ERROR, format!("{endpoint} doesn't tell its history"))
                .with_tip("it may run etcd or a proxy, so choose another member with --endpoints. If it is only busy, raise --command-timeout"),
        ),
    }
}

/// What a member tells us for the preview of `undo`.
#[derive(Default)]
pub(super) struct LastChanges {
    pub(super) by_key: BTreeMap<Vec<u8>, Row>,
    /// The member's rules for secrets.
    pub(super) mask: Mask,
}

/// The origin of the last change of each key, as far as the member at `endpoint` knows it.
pub(super) fn last_changes<'a>(
    context: &Context,
    runtime: &Runtime,
    endpoint: &str,
    keys: impl Iterator<Item = &'a Bytes>,
) -> LastChanges {
    let mut keys = keys.filter(|key| key.len() < QUERY_BYTES_MAX).peekable();
    let mut found = LastChanges::default();
    while keys.peek().is_some() {
        let mut query = Query::default();
        let mut bytes = 0;
        while let Some(key) = keys.next_if(|key| bytes + key.len() < QUERY_BYTES_MAX) {
            bytes += key.len() + KEY_OVERHEAD_BYTES;
            query.last_of.push(key.to_vec());
        }
        let Ok(page) = ask(context, runtime, endpoint, &query) else {
            break;
        };
        found.mask = page.mask();
        found
            .by_key
            .extend(page.rows.into_iter().map(|row| (row.key.clone(), row)));
    }
    found
}

/// The last changes in the backups since a time, up to the member's last compaction, and notes on what may be missing.
fn from_backups(
    backups: &Backups<'_>,
    query: &Query,
    since: i64,
    found: &Found,
) -> Result<(Vec<Row>, Vec<String>), Failure> {
    let search = Search {
        range: (&query.key, &query.range_end),
        since,
        only: query.only_deletions.then_some(ChangeKind::Delete),
        values: Values::Included,
    };
    let period = since..query.until.unwrap_or(i64::MAX);
    let mut last = VecDeque::new();
    let mut notes = backups.changes(search, &mut |recorded_at, change| {
        let is_in_period = period.contains(&change.time().unwrap_or(recorded_at));
        let is_in_cluster = match (change.revision, found.compacted) {
            (Some(revision), Some(compacted)) => revision.0 > compacted,
            _ => false,
        };
        if is_in_period && !is_in_cluster && !console_values::has_secret_name(&change.key) {
            last.push_back(change);
        }
        if last.len() as u64 > query.limit {
            last.pop_front();
        }
    })?;
    notes.extend(backups.gaps_since(since, found.compacted));
    let rows = last.into_iter().rev().map(|change| row_of(change, &found.mask));
    Ok((rows.collect(), notes))
}

fn row_of(change: Change, mask: &Mask) -> Row {
    let put = change.pair.as_deref().and_then(mvcc::Record::decode);
    let previous = change.previous.as_deref().and_then(mvcc::Record::decode);
    let version = put.as_ref().map_or(0, |put| put.version);
    let new = put.map(|put| Value::new(mask, &change.key, put.value));
    let old = previous.map(|put| Value::new(mask, &change.key, put.value));
    Row {
        difference: difference(version, old.as_ref(), new.as_ref()),
        revision: change.revision.map(|revision| revision.0),
        version,
        origin: change.origin,
        key: change.key,
    }
}

/// The author or the cause of a change, as the end of a sentence such as "deleted by alice".
fn by(origin: &Origin) -> Option<String> {
    let author = origin
        .author()
        .map(|author| format!("by {}", crate::screen::one_line(&author)));
    match (origin.cause.text(), author) {
        (Some(cause), Some(author)) => Some(format!("({cause} {author})")),
        (Some(cause), None) => Some(format!("({cause})")),
        (None, author) => author,
    }
}

/// Says who made a change, as in "deleted 3 minutes ago by alice".
pub(super) fn blame(row: &Row) -> Option<String> {
    let about = if row.origin.is_approximate { "about " } else { "" };
    let time = row
        .origin
        .unix_ms
        .map(|ms| format!("{about}{}", ago((ms / 1000) as i64)));
    let facts = Vec::from_iter(time.into_iter().chain(by(&row.origin)));
    (!facts.is_empty()).then(|| format!("{} {}", verb(row), facts.join(" ")))
}

fn verb(row: &Row) -> &'static str {
    match row.version {
        0 => "deleted",
        1 => "created",
        _ => "changed",
    }
}

fn print_revision(rows: &[Row]) {
    let first = &rows[0];
    let origin = &first.origin;
    let revision = first
        .revision
        .map_or("unknown".to_owned(), |revision| revision.to_string());
    let time = origin.unix_ms.map_or("at an unknown time".to_owned(), |ms| {
        let second = (ms / 1000) as i64;
        let about = if origin.is_approximate { "about " } else { "" };
        format!("{about}{} ({})", format_time(second), ago(second))
    });
    let author = by(origin).unwrap_or("no known author".to_owned());
    say!(
        "{}  {time}  {}",
        paint(WARNING, format!("revision {revision}")),
        paint(NAME, author)
    );
    for row in rows.iter().rev() {
        say!("  {} {}", verb(row), shown(&row.key));
        for line in &row.difference {
            let style = match line.chars().next() {
                Some('+') => GOOD,
                Some('-') => BAD,
                _ => FAINT,
            };
            say!("    {}", paint(style, line));
        }
    }
    say!("");
}

fn to_json(row: &Row) -> serde_json::Value {
    let mut object = Map::new();
    json::insert_bytes(&mut object, "key", &row.key);
    object.extend(origin_to_json(row));
    object.insert("difference".into(), json!(row.difference));
    object.into()
}

pub(super) fn origin_to_json(row: &Row) -> Map<String, serde_json::Value> {
    let origin = &row.origin;
    let text = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    let time = |ms: u64| format_time((ms / 1000) as i64).replace('Z', &format!(".{:03}Z", ms % 1000));
    let rest = json!({
        "revision": row.revision,
        "change": verb(row),
        "time": origin.unix_ms.map(time),
        "time_is_approximate": origin.is_approximate,
        "user": text(&origin.user),
        "certificate": text(&origin.certificate),
        "address": origin.address,
        "cause": origin.cause,
    });
    rest.as_object().cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_period_has_no_fraction_of_a_second() {
        let times = ["2026-12-18T09:30:00.250Z", "2026-12-18T09:30:00Z", "1.5h"];
        assert_eq!(times.map(super::has_fraction_of_second), [true, false, false]);
    }
}
