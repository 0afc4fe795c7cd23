//! The commands `backup find` and `backup get`, which read keys from backups. They never change a key that exists.

use api::etcdserverpb as pb;
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::mvccpb::KeyValue;
use backup::{ChangeKind, Entry, History, State, format_time};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use client::Client;
use prost::Message;
use serde_json::json;
use tokio::runtime::Runtime;

use super::{Backups, CLUSTER_ID, FROM, IDENTITY, TARGET, WORK_DIR, failed, print_rows};
use crate::Failure;
use crate::ctl::kv::key_range;
use crate::ctl::{Context, decode};
use crate::flags::{Command, Flag, Kind, command, flag, switch};
use crate::progress::Progress;
use crate::text::quote;

const PREFIX: Flag = switch("prefix", "all keys that begin with the given one");

pub(in crate::ctl) const FIND: Command = command(
    &["backup", "find"],
    "[options] <key> [range_end]",
    "Lists the changes of keys in the backups, each with the revision for 'backup get'",
)
.flags(&[
    TARGET,
    CLUSTER_ID,
    IDENTITY,
    WORK_DIR,
    PREFIX,
    switch("deleted", "list only deletions"),
    flag(
        "since",
        Kind::Text,
        "1d",
        "read the backups of this time span, and the one before it",
    ),
]);
pub(in crate::ctl) const GET: Command = command(
    &["backup", "get"],
    "[options] <key> [range_end]",
    "Reads keys from a backup, and can write the missing ones to the cluster",
)
.flags(&[
    TARGET,
    CLUSTER_ID,
    IDENTITY,
    WORK_DIR,
    PREFIX,
    FROM,
    flag(
        "rev",
        Kind::Int,
        "0",
        "read this revision, from a backup that has it",
    ),
    switch("print-value-only", "print only the values"),
    switch("put", "show which of the keys are missing in the cluster"),
    switch("yes", "with --put: create the missing keys, without leases"),
]);

pub(super) fn find(backups: &Backups<'_>, key: &str) -> Result<(), Failure> {
    let (parsed, identities) = (&backups.context.parsed, backups.identities()?);
    let (start, end) = key_range(parsed, key)?;
    let span = backup::parse_seconds(parsed.text("since"))
        .ok_or_else(|| Failure::bad_args("--since is a duration such as 12h or 7d"))?;
    let entries = backups.catalog.entries.iter();
    let entries: Vec<&Entry> = entries
        .filter(|entry| !matches!(entry.state, State::Unfinished))
        .collect();
    let first = entries
        .iter()
        .rposition(|entry| entry.id.time < backup::now() - span && entry.manifest().is_some());
    let (mut history, mut rows, mut outcome) = (History::default(), Vec::new(), Ok(()));
    for entry in &entries[first.unwrap_or(0)..] {
        // The other backups may still have the key.
        let snapshot = match backups.fetch_for_use(entry, &identities) {
            Ok(snapshot) => snapshot,
            Err(failure) => {
                outcome = Err(failure.wrapped("the list is incomplete: ", ""));
                continue;
            }
        };
        for change in history.advance(&snapshot, (&start, &end)).map_err(failed)? {
            let kind = match change.kind {
                ChangeKind::Put if parsed.is("deleted") => continue,
                ChangeKind::Put => "put",
                ChangeKind::Delete => "deleted",
            };
            let time = format_time(entry.id.time);
            let value = json!({
                "before": time,
                "revision": change.revision,
                "change": kind,
                "readable_at": change.readable_at,
                "key": BASE64.encode(&change.key),
            });
            let revision = change
                .revision
                .map_or("compacted".to_owned(), |revision| revision.to_string());
            let flag = change.readable_at.map(|revision| format!("--rev={revision}"));
            rows.push((
                value,
                vec![
                    time,
                    revision,
                    kind.to_owned(),
                    flag.unwrap_or_default(),
                    shown(&change.key),
                ],
            ));
        }
    }
    if rows.is_empty() && outcome.is_ok() {
        eprintln!(
            "No change was found. A longer --since reads older backups. For a change after the latest one, run 'backup now' first."
        );
    }
    print_rows(
        backups.context,
        &["before", "revision", "change", "get with", "key"],
        rows,
    );
    outcome
}

pub(super) fn get(backups: &Backups<'_>, runtime: &Runtime, key: &str) -> Result<(), Failure> {
    let (context, parsed) = (backups.context, &backups.context.parsed);
    if parsed.is("yes") && !parsed.is("put") {
        return Err(Failure::bad_args("--yes needs --put"));
    }
    let (start, end) = key_range(parsed, key)?;
    let wanted = Some(parsed.int("rev")).filter(|revision| *revision > 0);
    let entry = match wanted {
        Some(revision) if !parsed.given(FROM.name) => with_revision(backups, revision)?,
        _ => backups.catalog.select(parsed.text(FROM.name))?,
    };
    eprintln!(
        "Reading the backup {} of {}",
        entry.id.short(),
        format_time(entry.id.time)
    );
    let snapshot = backups.fetch_for_use(entry, &backups.identities()?)?;
    let pairs = snapshot
        .range((&start, &end), wanted.unwrap_or(entry.id.revision))
        .map_err(failed)?;
    let kvs = pairs
        .into_iter()
        .map(|pair| decode(&pair))
        .collect::<Result<Vec<KeyValue>, _>>()?;
    if parsed.is("put") {
        return runtime.block_on(put_missing(context, &kvs));
    }
    let header = pb::ResponseHeader {
        cluster_id: backups.archive.cluster_id,
        revision: entry.id.revision,
        ..Default::default()
    };
    let response = pb::RangeResponse {
        header: Some(header),
        count: kvs.len() as i64,
        kvs,
        more: false,
    };
    context.printer.get(&response.encode_to_vec())
}

/// The newest backup that has a revision. A verified one is preferred.
fn with_revision<'a>(backups: &'a Backups<'_>, revision: i64) -> Result<&'a Entry, Failure> {
    let all = || backups.catalog.complete();
    let fitting = all().filter(|(entry, manifest)| {
        (manifest.content.compact_revision..=entry.id.revision).contains(&revision)
    });
    if let Some((entry, _)) = fitting.max_by_key(|(_, manifest)| manifest.comparison.verified) {
        return Ok(entry);
    }
    let earlier = all()
        .map(|(entry, _)| entry.id.revision)
        .filter(|found| *found < revision)
        .max();
    Err(
        failed(format!("no backup has revision {revision}")).with_tip(match earlier {
            Some(earlier) => format!("the closest earlier one is --rev={earlier}"),
            None => "'backup list' shows the revisions of the backups".to_owned(),
        }),
    )
}

async fn put_missing(context: &Context, kvs: &[KeyValue]) -> Result<(), Failure> {
    if kvs.is_empty() {
        return Err(failed("the backup has no such key at this revision")
            .with_tip("'backup find KEY --deleted' shows the value for --rev"));
    }
    let (client, writes) = (context.connect().await?, context.parsed.is("yes"));
    let (mut rows, mut outcome) = (Vec::new(), Ok(()));
    let mut progress = Progress::of_keys(if writes { "writing" } else { "comparing" });
    progress.set_total(kvs.len() as u64);
    for kv in kvs {
        let result = match create(context, &client, kv, writes).await {
            Ok(false) => "exists",
            Ok(true) if writes => "created",
            Ok(true) => "missing",
            Err(failure) => {
                outcome = Err(failure.wrapped(
                    &format!("stopped at {}: ", shown(&kv.key)),
                    "; it is safe to repeat this command",
                ));
                break;
            }
        };
        let value = json!({"result": result, "key": BASE64.encode(&kv.key), "had_lease": kv.lease != 0});
        let note = if kv.lease != 0 && result != "exists" {
            " (loses its lease)"
        } else {
            ""
        };
        rows.push((value, vec![format!("{result}{note}"), shown(&kv.key)]));
        progress.add(1);
    }
    print_rows(context, &["result", "key"], rows);
    if !writes {
        eprintln!("Nothing was written. Add --yes to create the missing keys.");
    }
    if kvs.iter().any(|kv| kv.key.starts_with(b"/registry/")) {
        eprintln!("Kubernetes deletes an object again if its owner is missing, so restore owners first.");
    }
    outcome
}

/// Returns whether a key was missing. With `writes`, the same transaction creates it.
async fn create(context: &Context, client: &Client, kv: &KeyValue, writes: bool) -> Result<bool, Failure> {
    let put = pb::PutRequest {
        key: kv.key.clone(),
        value: kv.value.clone(),
        ..Default::default()
    };
    let put = pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(put)),
    };
    let is_missing = pb::Compare {
        key: kv.key.clone(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![is_missing],
        success: writes.then_some(put).into_iter().collect(),
        failure: Vec::new(),
    };
    Ok(decode::<pb::TxnResponse>(&context.call(client, "KV/Txn", &txn).await?)?.succeeded)
}

/// A key as text. It is quoted if it has spaces or unusual bytes.
fn shown(key: &[u8]) -> String {
    match key.iter().all(u8::is_ascii_graphic) {
        true => String::from_utf8_lossy(key).into_owned(),
        false => quote(key),
    }
}
