//! The commands `backup find` and `backup get`, which read keys from backups. They never change a key that exists.

use std::collections::{BTreeMap, BTreeSet};

use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use backup::{Change, ChangeKind, Entry, Moment, Snapshot, format_time};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost::Message;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use types::Revision;
use undo::{Outcome, Plan, Skip};

use super::{Backups, CLUSTER_ID, FROM, KEY_FILE, TARGET, WORK_DIR, failed, print_rows};
use crate::Failure;
use crate::context::{Context, decode};
use crate::flags::key_range;
use crate::flags::{Command, Flag, Kind, command, flag, switch};
use crate::moment::{AT, BEFORE, BEFORE_CHANGE, REVISION};
use crate::ops::plan::{self, ALLOW_EMPTY, check_empty};
use crate::terminal::{count, shown};

/// Limits the results of `find`, which are buffered in memory at about a kilobyte each.
const CHANGES_MAX: usize = 500_000;

const PREFIX: Flag = switch("prefix", "Select all keys that begin with the given key");

pub(crate) const FIND: Command = command(
    &["backup", "find"],
    "[options] <key> [range_end]",
    "Searches the backups for changes to keys, and shows when each change happened and which revision to pass \
     to 'backup get'",
)
// `history` has taken its place.
.hidden()
.flags(&[
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
    WORK_DIR,
    PREFIX,
    switch("deleted", "List only deletions"),
    flag(
        "since",
        Kind::Text,
        "1d",
        "How far back to search: a period such as 1d, or a time such as 2026-12-18T09:30:00Z",
    ),
]);
pub(crate) const GET: Command = command(
    &["backup", "get"],
    "[options] <key> [range_end]",
    "Reads keys from a backup or a past state. To put them back into the cluster, use 'mainstay undo'",
)
.flags(&[
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
    WORK_DIR,
    PREFIX,
    FROM,
    AT,
    REVISION,
    BEFORE,
    BEFORE_CHANGE,
    flag(
        "rev",
        Kind::Int,
        "0",
        "Like --revision, but can also be combined with --from",
    ),
    switch("print-value-only", "Print the values without their keys"),
    // These two flags came before `mainstay undo`, and are kept for the scripts that use them.
    switch(
        "put",
        "Show which of these keys are missing from the cluster. Add --yes to restore them",
    )
    .hidden(),
    switch(
        "yes",
        "With --put, create the missing keys, without their leases. Existing keys are never changed",
    )
    .hidden(),
    ALLOW_EMPTY.hidden(),
]);

pub(super) fn find(backups: &Backups<'_>, key: &str) -> Result<(), Failure> {
    let parsed = &backups.context.parsed;
    let (start, end) = key_range(parsed, key)?;
    let since = backup::parse_time(parsed.text("since"), backup::now())
        .map_err(|error| Failure::bad_args(error.to_string()))?;
    let only_deleted = parsed.is("deleted");
    let mut rows = Vec::new();
    let mut damage = backups.with_restorer(|restorer| {
        restorer.find((&start, &end), since, &mut |time, change| {
            if rows.len() <= CHANGES_MAX && (change.kind == ChangeKind::Delete || !only_deleted) {
                rows.push(change_row(time, &change));
            }
        })
    })?;
    if rows.len() > CHANGES_MAX {
        return Err(failed(format!("there are more than {CHANGES_MAX} changes"))
            .with_tip("use a longer prefix, --deleted, or a shorter --since"));
    }
    for gap in backups.inventory.gaps().iter().filter(|gap| gap.to.time >= since) {
        match gap.cause {
            "lost-file" => damage.push(format!("There is a gap {gap}.")),
            _ => note!("Changes may be missing {gap}."),
        }
    }
    if let Some(newest) = backups
        .inventory
        .newest()
        .filter(|_| rows.is_empty() && damage.is_empty())
    {
        note!(
            "No change was found up to {newest}. For a later one, run 'mainstay backup now' first. For an older one, use a longer --since."
        );
    }
    merge_deletions(&mut rows);
    print_rows(
        backups.context,
        &["before", "revision", "change", "get with", "key"],
        rows,
    );
    match damage.is_empty() {
        true => Ok(()),
        false => Err(failed(format!(
            "the list may be incomplete. {}",
            damage.join(" ")
        ))),
    }
}

/// Shows a deletion of many keys as one row. JSON output still has an entry for each key.
fn merge_deletions(rows: &mut [(Value, Vec<String>)]) {
    const KEY: usize = 4;
    for group in rows.chunk_by_mut(|one, next| one.0["change"] == "deleted" && one.1[..KEY] == next.1[..KEY])
    {
        let total = count(group.len(), "key");
        if let [first, .., last] = group {
            first.1[KEY] = format!("{} ... {} ({total})", first.1[KEY], last.1[KEY]);
            group[1..].iter_mut().for_each(|row| row.1.clear());
        }
    }
}

fn change_row(time: i64, change: &Change) -> (Value, Vec<String>) {
    let kind = match change.kind {
        ChangeKind::Put => "put",
        ChangeKind::Delete => "deleted",
    };
    let value = json!({
        "before": format_time(time),
        "revision": change.revision,
        "change": kind,
        "readable_at": change.readable_at,
        "key": BASE64.encode(&change.key),
    });
    let revision = change
        .revision
        .map_or("compacted".to_owned(), |revision| revision.to_string());
    let flag = change.readable_at.map(|revision| format!("--rev={revision}"));
    (
        value,
        vec![
            format_time(time),
            revision,
            kind.to_owned(),
            flag.unwrap_or_default(),
            shown(&change.key),
        ],
    )
}

pub(super) fn get(backups: &Backups<'_>, runtime: &Runtime, key: &str) -> Result<(), Failure> {
    let context = backups.context;
    let parsed = &backups.context.parsed;
    if parsed.is("yes") && !parsed.is("put") {
        return Err(Failure::bad_args("--yes needs --put"));
    }
    if plan::is_root(key) && (key.is_empty() || parsed.is("prefix")) {
        check_empty(
            context,
            "the key is empty or only a slash, so this could bring back keys anywhere in the cluster",
        )?;
    }
    let (start, end) = key_range(parsed, key)?;
    if let (true, Some(Moment::BeforeChange(changed))) = (parsed.is("put"), backups.moment()?) {
        check_archived(backups, runtime, &changed)?;
    }
    let (snapshot, revision) = select(backups)?;
    let pairs = snapshot.range((&start, &end), revision).map_err(failed)?;
    let kvs = pairs
        .into_iter()
        .map(|pair| decode(&pair))
        .collect::<Result<Vec<KeyValue>, _>>()?;
    if parsed.is("put") {
        return put_missing(context, runtime, &kvs);
    }
    let header = pb::ResponseHeader {
        cluster_id: backups.archive.cluster_id,
        revision: snapshot.content.revision.0,
        ..Default::default()
    };
    let response = pb::RangeResponse {
        header: Some(header),
        count: kvs.len() as i64,
        kvs,
        more: false,
    };
    crate::screen::print_data(!context.program.is_ours());
    context.printer.get(&response.encode_to_vec())
}

/// Fails if `key` has changed in the cluster since the last archived write. `--before-change` only sees archived
/// changes, so it would silently pick an older change than the user meant.
fn check_archived(backups: &Backups<'_>, runtime: &Runtime, key: &[u8]) -> Result<(), Failure> {
    let context = backups.context;
    let request = pb::RangeRequest {
        key: key.to_vec().into(),
        ..Default::default()
    };
    let response = runtime.block_on(async {
        context
            .call(&context.connect().await?, "KV/Range", &request)
            .await
    })?;
    let present: pb::RangeResponse = decode(&response)?;
    let archived_revision = backups
        .inventory
        .newest()
        .map_or(Revision::ZERO, |newest| newest.revision);
    if present.header.is_none_or(|header| {
        header.cluster_id != backups.archive.cluster_id || Revision(header.revision) <= archived_revision
    }) {
        return Ok(());
    }
    let latest = backups.restore(&Moment::Latest)?.snapshot;
    let pairs = latest
        .range((key, &[]), latest.content.revision)
        .map_err(failed)?;
    let archived = pairs
        .into_iter()
        .map(|pair| decode(&pair))
        .collect::<Result<Vec<KeyValue>, _>>()?;
    match archived == present.kvs {
        true => Ok(()),
        false => Err(failed("the target does not have the last change of the key yet")
            .with_tip("wait for the next upload of the log archive, or give --revision")),
    }
}

/// Loads the backup or point in time that the flags of `backup get` select, and returns it with the revision to read
/// at.
fn select(backups: &Backups<'_>) -> Result<(Snapshot, Revision), Failure> {
    let parsed = &backups.context.parsed;
    let wanted = Some(parsed.int("rev"))
        .filter(|revision| *revision > 0)
        .map(Revision);
    let moment = wanted.map(Moment::Revision).or(backups.moment_or_latest()?);
    let read = |entry: &Entry, revision: Option<Revision>| {
        note!(
            "Reading the backup {} of {}",
            entry.id.short(),
            format_time(entry.id.time)
        );
        Ok((
            backups.fetch_for_use(entry)?,
            revision.unwrap_or(entry.id.revision),
        ))
    };
    let Some(moment) = moment.filter(|_| !parsed.given(FROM.name)) else {
        return read(backups.inventory.select(parsed.text(FROM.name))?, wanted);
    };
    match (backups.restore(&moment), moment) {
        (Ok(restored), _) => {
            let point = restored.point();
            note!("Reading the state of {point}");
            Ok((restored.snapshot, point.revision))
        }
        (Err(failure), Moment::Revision(revision)) => {
            read(with_revision(backups, revision).ok_or(failure)?, Some(revision))
        }
        (Err(failure), Moment::Before(next)) => {
            read(with_revision(backups, next - 1).ok_or(failure)?, Some(next - 1))
        }
        (Err(failure), _) => Err(failure),
    }
}

/// The newest backup whose history contains `revision`, preferring verified backups.
pub(super) fn with_revision<'a>(backups: &'a Backups<'_>, revision: Revision) -> Option<&'a Entry> {
    let fitting = backups.inventory.catalog.complete().filter(|(entry, manifest)| {
        (manifest.content.compact_revision..=entry.id.revision).contains(&revision)
    });
    Some(
        fitting
            .max_by_key(|(_, manifest)| manifest.comparison.verified)?
            .0,
    )
}

fn put_missing(context: &Context, runtime: &Runtime, kvs: &[KeyValue]) -> Result<(), Failure> {
    if kvs.is_empty() {
        return Err(failed("there was no such key at this revision")
            .with_tip("'mainstay history KEY --deleted' shows the revision for --before"));
    }
    let member = plan::connect(context, runtime)?;
    let writes = context.parsed.is("yes");
    let mut plan = Plan::default();
    let mut present = BTreeSet::new();
    let names = Vec::from_iter(kvs.iter().map(|kv| &kv.key[..]));
    member.look_up(&names, |kv| present.extend([kv.key]))?;
    for kv in kvs.iter().filter(|kv| !present.contains(&kv.key)) {
        match undo::obstacle(kv, None) {
            Some(skip) => plan.skipped.push((kv.key.clone(), skip)),
            None => plan.put(
                KeyValue {
                    lease: 0,
                    ..kv.clone()
                },
                None,
            ),
        }
    }
    let outcome = if writes {
        plan::write(&mut plan, &member)
    } else {
        Ok(())
    };
    let skipped = plan
        .skipped
        .iter()
        .map(|(key, skip)| (key, Outcome::Skipped(*skip)));
    let steps = plan.steps.iter().map(|step| (&step.wanted.key, step.outcome));
    let outcomes: BTreeMap<_, _> = skipped.chain(steps).collect();
    let row = |kv: &KeyValue| {
        let lease = if kv.lease == 0 { "" } else { " (loses its lease)" };
        let (result, note) = match outcomes.get(&kv.key) {
            None | Some(Outcome::Skipped(Skip::Changed)) => ("exists", String::new()),
            Some(Outcome::Skipped(skip)) => ("skipped", format!(": {skip}")),
            Some(Outcome::Planned) => ("missing", lease.to_owned()),
            Some(Outcome::Done) => ("created", lease.to_owned()),
        };
        let value = json!({"result": result, "key": BASE64.encode(&kv.key), "had_lease": kv.lease != 0});
        (value, vec![format!("{result}{note}"), shown(&kv.key)])
    };
    let rows = kvs.iter().map(row).collect();
    print_rows(context, &["result", "key"], rows);
    if !writes {
        note!("Nothing was written. Add --yes to create the missing keys.");
    }
    if kvs.iter().any(|kv| kv.key.starts_with(b"/registry/")) {
        note!("Kubernetes deletes an object again if its owner is missing, so restore owners first.");
    }
    outcome.map_err(|failure| failure.wrapped("", "; it is safe to repeat this command"))
}
