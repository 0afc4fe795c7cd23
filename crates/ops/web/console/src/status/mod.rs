//! The API calls behind the Overview and Cluster pages.
//!
//! `summary` runs `doctor`'s checks on a survey of all members, `verdict` words the result,
//! `observer` records events and time series in the background, and `charts` combines the series of all members.
//!
//! Any signed-in user may see these pages, just as any user may list the members. Only root sees key and user names,
//! settings, and the details of findings about machines.

pub(crate) mod charts;
mod observer;
mod summary;
mod verdict;

use std::time::Instant;

use mutex::lock;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::commands::Ctl;
use crate::context::Context;
use crate::error::Error;
use crate::events::EventKind;
use crate::peers::CACHE_AGE_MAX;
pub use observer::Observer;
pub use summary::REPORT;
pub(crate) use summary::report;

const OVERVIEW_EVENTS: usize = 8;
const EVENTS_DEFAULT: usize = 100;
const EVENTS_MAX: usize = 500;

#[derive(Deserialize)]
pub(crate) struct EventsRequest {
    kind: Option<EventKind>,
    from_ms: Option<u64>,
    /// The ID of the oldest event that the page already has.
    before: Option<u64>,
    limit: Option<usize>,
}

/// Returns the named fields of the survey of all members. The survey is cached and shared by all open consoles, and is
/// repeated first if the cached one is too old.
pub(crate) fn surveyed(context: &Context<'_>, fields: &[&str]) -> Value {
    let mut cached = lock(&context.state.survey);
    cached.take_if(|(ended, _)| ended.elapsed() >= CACHE_AGE_MAX);
    let (_, survey) = cached.get_or_insert_with(|| {
        let survey = summary::summarize(context.state, context.member);
        (Instant::now(), survey)
    });
    ["checked_ms", "verdict"]
        .iter()
        .chain(fields)
        .map(|field| {
            let restricted = survey["for_users"].get(field).filter(|_| !context.is_root());
            (*field, restricted.unwrap_or(&survey[field]).clone())
        })
        .collect()
}

pub(crate) fn health(context: &Context<'_>, _: IgnoredAny) -> Result<Value, Error> {
    let mut page = surveyed(context, &["role", "finding", "consoles"]);
    if !page["finding"].is_null() {
        Ctl::new(context, context.session.as_ref()).complete(&mut page["finding"]);
    }
    Ok(page)
}

pub(crate) fn overview(context: &Context<'_>, _: IgnoredAny) -> Result<Value, Error> {
    let mut page = surveyed(context, &["findings", "passed", "space", "members", "figures"]);
    let ctl = Ctl::new(context, context.session.as_ref());
    page["findings"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .for_each(|finding| ctl.complete(finding));
    if context.is_root() {
        add_growth(&mut page["findings"], &surveyed(context, &["growth"])["growth"]);
    }
    page["is_empty"] = json!(context.is_root() && context.view.keys() == 0);
    page["series"] = charts::totals(context);
    let events = lock(&context.state.events);
    let mut newest = events.visible(context.is_root());
    // Show only the latest compaction. Kubernetes compacts so often that nothing else would be left in the list.
    let compaction = newest
        .iter()
        .find(|event| event.kind == EventKind::Compaction)
        .map(|event| event.id);
    newest.retain(|event| event.kind != EventKind::Compaction || Some(event.id) == compaction);
    newest.truncate(OVERVIEW_EVENTS);
    page["events"] = json!(newest);
    Ok(page)
}

/// Adds the fastest-growing prefix to the most severe finding about space.
fn add_growth(findings: &mut Value, growth: &Value) -> Option<()> {
    let finding = findings
        .as_array_mut()?
        .iter_mut()
        .find(|finding| finding["page"] == "space")?;
    finding["growth"] = growth.get("evidence")?.clone();
    finding["steps"].as_array_mut()?.insert(0, growth["step"].clone());
    Some(())
}

pub(crate) fn cluster(context: &Context<'_>, _: IgnoredAny) -> Result<Value, Error> {
    Ok(surveyed(
        context,
        &[
            "members",
            "term",
            "latency_verdict",
            "last_backup_ms",
            "settings",
            "journal",
        ],
    ))
}

pub(crate) fn events(context: &Context<'_>, request: EventsRequest) -> Result<Value, Error> {
    let all = lock(&context.state.events);
    let mut events = all.visible(context.is_root());
    let since_ms = events.last().map(|event| event.at_ms);
    events.retain(|event| {
        request.kind.is_none_or(|kind| event.kind == kind)
            && request.from_ms.is_none_or(|from_ms| event.at_ms >= from_ms)
            && request.before.is_none_or(|id| event.id < id)
    });
    let limit = request.limit.unwrap_or(EVENTS_DEFAULT).min(EVENTS_MAX);
    let more = events.len() > limit;
    events.truncate(limit);
    Ok(json!({"since_ms": since_ms, "more": more, "events": events}))
}
