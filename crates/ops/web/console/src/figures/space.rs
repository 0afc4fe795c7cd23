//! The API call behind the Space page. A user sees a prefix only if they may read all of it, and sees the totals only
//! if they may read all keys.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use usage_stats::{Census, Period, RankedKey, Tally, prefix};

use super::names;
use crate::cache::Cached;
use crate::context::Context;
use crate::error::{Error, Kind};

const ROWS_MAX: usize = 200;
/// A prefix is *small* if it has at most one part in this many of the space that it and its siblings use together.
const SMALL_SHARE: u64 = 20;
/// Small siblings are added up in one row if there are at least this many of them.
const SMALL_SIBLINGS_MIN: usize = 20;
/// We don't suggest freeing less space than this.
const ADVICE_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Deserialize)]
pub(crate) struct SpaceRequest {
    by: Option<By>,
    open: Option<String>,
    sort: Option<Sort>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum By {
    Prefix,
    Kind,
    Namespace,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Sort {
    Total,
    Keys,
    Bytes,
    OldBytes,
    GrowthHour,
    GrowthDay,
}

/// A row of the Space page, which adds up the space used by one or more prefixes.
#[derive(Default)]
struct Row<'a> {
    name: String,
    prefix: Option<&'a [u8]>,
    /// The name of the group that the user can open to see a breakdown of this row. `None` if the row has no breakdown.
    open: Option<&'a [u8]>,
    tally: Tally,
}

pub(crate) fn space(context: &Context<'_>, request: SpaceRequest) -> Result<Cached, Error> {
    let open = request
        .open
        .as_ref()
        .map(|open| URL_SAFE_NO_PAD.decode(open))
        .transpose();
    let open = open.map_err(|error| {
        Error::new(
            Kind::Invalid,
            "The address names an invalid row. Open the Space page again.",
        )
        .with_detail(error)
    })?;
    let make = || respond(context, &request, open.as_deref());
    Ok(context.state.figures.get(&context.caller, &request, make))
}

fn respond(context: &Context<'_>, request: &SpaceRequest, open: Option<&[u8]>) -> Value {
    let usage = context.member.usage();
    let space = usage.space();
    let empty = Census::default();
    let counted = space.census.as_deref();
    let census = counted.unwrap_or(&empty);
    let reads_all = may_read(context, &[], true);
    let visible = census.prefixes().filter(|(prefix, tally)| {
        (tally.total() > 0 || tally.growth(Period::Hour) != 0)
            && (reads_all || may_read(context, prefix, true))
    });
    let visible: Vec<_> = visible.collect();
    let mut rows = group(&visible, request.by.unwrap_or(By::Prefix), open);
    rows.sort_by_key(|row| Reverse(measure(&row.tally, request.sort.unwrap_or(Sort::Total))));
    let mut others = Row {
        name: "(others)".to_owned(),
        ..Row::default()
    };
    rows.drain(ROWS_MAX.min(rows.len())..)
        .for_each(|row| others.tally.add(&row.tally));
    if reads_all && open.is_none() {
        others.tally.add(&census.others);
    }
    let (file, advice) = counted
        .filter(|_| reads_all)
        .map(|census| file(context, census))
        .unzip();
    json!({
        "at": context.now_ms,
        "counted_at": counted.map(|census| usage.unix_ms(census.at)),
        "revision": counted.map(|census| census.revision),
        "progress": space.progress,
        "outdated": space.is_outdated,
        "restricted": !reads_all,
        "kubernetes": visible.iter().any(|(prefix, _)| prefix::kubernetes(prefix).is_some()),
        "file": file,
        "advice": advice.unwrap_or_default(),
        "hour_since": counted.map(|census| usage.unix_ms(census.since(Period::Hour))),
        "day_since": counted.map(|census| usage.unix_ms(census.since(Period::Day))),
        "rows": rows.iter().map(|row| describe(context, row)).collect::<Value>(),
        "others": (others.tally.total() > 0).then(|| describe(context, &others)),
        "largest": ranked(context, census.largest(), "bytes"),
        "most_revised": ranked(context, census.most_revised(), "revisions"),
    })
}

fn may_read(context: &Context<'_>, key: &[u8], is_prefix: bool) -> bool {
    let range_end = if is_prefix {
        client::prefix_end(key)
    } else {
        Vec::new()
    };
    context
        .check_read(&Bytes::copy_from_slice(key), &range_end.into())
        .is_ok()
}

/// The name of the group in which a prefix is shown. Catch-all groups have names in parentheses, so that they can't
/// clash with a Kubernetes name.
fn group_of<'a>(prefix: &'a [u8], tally: &Tally, by: By) -> &'a [u8] {
    match (by, prefix::kubernetes(prefix)) {
        (By::Prefix, _) => prefix::two_segments(prefix),
        (_, None) => b"(not Kubernetes)",
        (By::Kind, Some((resource, _))) => resource,
        (By::Namespace, _) if tally.is_folded() => b"(too many namespaces to count)",
        (By::Namespace, Some((_, []))) => b"(no namespace)",
        (By::Namespace, Some((_, namespace))) => namespace,
    }
}

/// Finds the parents that have many small prefixes, such as `/tenants/` with one prefix for each tenant, and returns
/// each parent with those prefixes. Listed one by one, they would look harmless even if together they fill the store. A
/// large sibling is left out, so that it keeps its own row.
fn crowds<'a>(prefixes: &[(&'a [u8], &Tally)]) -> BTreeMap<&'a [u8], BTreeSet<&'a [u8]>> {
    let mut families = BTreeMap::<&[u8], Vec<(&[u8], u64)>>::new();
    for &(prefix, tally) in prefixes {
        let parent = prefix::parent(prefix);
        // Kubernetes prefixes are already grouped by resource.
        if !parent.is_empty() && prefix::kubernetes(prefix).is_none() {
            families.entry(parent).or_default().push((prefix, tally.total()));
        }
    }
    let crowds = families.into_iter().map(|(parent, siblings)| {
        let total: u64 = siblings.iter().map(|(_, bytes)| bytes).sum();
        let small = siblings.iter().filter(|(_, bytes)| *bytes <= total / SMALL_SHARE);
        (parent, small.map(|(prefix, _)| *prefix).collect::<BTreeSet<_>>())
    });
    crowds
        .filter(|(_, small)| small.len() >= SMALL_SIBLINGS_MIN)
        .collect()
}

/// Adds up the prefixes into one row per group. If the user has opened a group (`open`), returns one row for each
/// prefix in that group instead.
fn group<'a>(prefixes: &[(&'a [u8], &Tally)], by: By, open: Option<&[u8]>) -> Vec<Row<'a>> {
    let mut rows = BTreeMap::<&[u8], Row<'a>>::new();
    let crowds = if by == By::Prefix {
        crowds(prefixes)
    } else {
        BTreeMap::new()
    };
    for &(prefix, tally) in prefixes {
        let parent = prefix::parent(prefix);
        let group = match crowds.get(parent).is_some_and(|small| small.contains(prefix)) {
            true => parent,
            false => group_of(prefix, tally, by),
        };
        let name = match (group, open) {
            (group, None) => group,
            (group, Some(open)) if group == open => prefix,
            _ => continue,
        };
        let row = rows.entry(name).or_insert_with(|| Row {
            name: names::prefix_name(name),
            prefix: (by == By::Prefix || open.is_some()).then_some(name),
            ..Row::default()
        });
        row.tally.add(tally);
        if name != prefix {
            row.open = Some(name);
        }
    }
    for (parent, small) in crowds.iter().filter(|_| open.is_none()) {
        if let Some(row) = rows.get_mut(parent) {
            row.name += &format!(" ({} small prefixes)", small.len());
        }
    }
    let mut rows: Vec<Row<'a>> = rows.into_values().collect();
    for at in 1..rows.len() {
        if let (Some(outer @ [_, ..]), Some(next)) = (rows[at - 1].prefix, rows[at].prefix)
            && next.starts_with(outer)
            && (open.is_some() || !crowds.contains_key(outer))
        {
            rows[at - 1].name += " (without longer prefixes)";
        }
    }
    rows
}

fn measure(tally: &Tally, sort: Sort) -> i64 {
    match sort {
        Sort::Total => tally.total() as i64,
        Sort::Keys => tally.keys as i64,
        Sort::Bytes => tally.bytes as i64,
        Sort::OldBytes => tally.old_bytes as i64,
        Sort::GrowthHour => tally.growth(Period::Hour),
        Sort::GrowthDay => tally.growth(Period::Day),
    }
}

fn describe(context: &Context<'_>, row: &Row<'_>) -> Value {
    let tally = &row.tally;
    let origin = crate::keys::parts::visible_origin(context, tally.last_revision);
    let by = origin.author();
    json!({
        "name": row.name,
        "prefix": row.prefix.map(names::key),
        "open": row.open.map(|open| URL_SAFE_NO_PAD.encode(open)),
        "keys": tally.keys,
        "bytes": tally.bytes,
        "old_revisions": tally.old_revisions,
        "old_bytes": tally.old_bytes,
        "total": tally.total(),
        "growth_hour": tally.growth(Period::Hour),
        "growth_day": tally.growth(Period::Day),
        "last_write": {"time": origin.unix_ms, "by": by.as_deref().or(origin.cause.text()).and_then(names::text)},
    })
}

fn ranked(context: &Context<'_>, keys: &[RankedKey], measure: &str) -> Value {
    let visible = keys
        .iter()
        .filter(|ranked| may_read(context, &ranked.key, ranked.is_cut));
    let rows = visible.map(|ranked| {
        let key = match ranked.is_cut {
            true => json!({"text": names::key_text(&ranked.key) + "…", "b64": null}),
            false => names::key(&ranked.key),
        };
        json!({"key": key, measure: ranked.value})
    });
    rows.collect()
}

/// A breakdown of the data file, and advice on making it smaller.
fn file(context: &Context<'_>, census: &Census) -> (Value, Vec<String>) {
    let db = &context.view.db;
    let total = census.total();
    // The totals come from an earlier scan of the store, while the file sizes are current. Clamp the totals so that the
    // parts add up to the size of the file.
    let live = total.bytes.min(db.size_in_use());
    let old = total.old_bytes.min(db.size_in_use() - live);
    let free = db.size().saturating_sub(db.size_in_use());
    let is_worth = |bytes: u64| bytes >= ADVICE_BYTES_MIN.max(db.size() / 10);
    let mut advice = Vec::new();
    if is_worth(old) {
        advice.push(format!(
            "A compaction would free about {} for new data.",
            gocompat::format_size(old)
        ));
    }
    if is_worth(free) {
        advice.push(format!(
            "A defragmentation would return about {} to the file system.",
            gocompat::format_size(free)
        ));
    }
    let parts = json!({
        "quota": state_machine::Quota::from_config(context.member.config().quota_backend_bytes).bytes_max(),
        "size": db.size(),
        "live": live,
        "old": old,
        "overhead": db.size_in_use() - live - old,
        "free": free,
    });
    (parts, advice)
}
