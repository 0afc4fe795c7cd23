//! The API call behind the charts, which puts the time series of all members on one time axis.
//!
//! A member loses its series when it stops, which is just when an operator wants to see them. Every member therefore
//! keeps a copy of the other members' series. It updates the copy in the background, and whenever a page needs it.

use doctor::Severity;
use mutex::lock;
use serde::Deserialize;
use serde_json::{Value, json};

use super::surveyed;
use crate::cache::Cached;
use crate::context::Context;
use crate::error::Error;
use crate::events::EventKind;
use crate::peers::CACHE_AGE_MAX;
use crate::series::{Axis, Period, Report, Series};
use crate::source::{Member, PeerState};
use crate::state::State;
use crate::wire::Id;

/// The number of events that are marked in the charts.
const EVENTS_MAX: usize = 100;
/// The charts end this long before the present. Otherwise, the newest point could be missing for a member that is
/// running, because we asked it just before it took the sample.
const DELAY_MS: u64 = CACHE_AGE_MAX.as_millis() as u64 + 1000;

#[derive(Debug, Deserialize)]
pub(crate) struct ChartsRequest {
    period: Option<Period>,
}

/// This member's series, as a report for another member's console.
pub(crate) fn report(state: &State, member: &dyn Member, period: Period) -> Value {
    json!(lock(&state.series).report(period, member.now_ms()))
}

/// Updates our copy of the other members' series for one period.
pub(crate) fn copy_from_peers(state: &State, member: &dyn Member, period: Period) {
    let reports = state.peers.ask::<Report>(member, period.report());
    let mut copies = lock(&state.peer_series);
    copies.retain(|id, _| reports.iter().any(|peer| peer.id == *id));
    for peer in reports
        .into_iter()
        .filter(|peer| peer.state == PeerState::Reported)
    {
        if let Some((report, at_ms)) = peer.value.zip(peer.at_ms) {
            copies.entry(peer.id).or_default().merge(period, &report, at_ms);
        }
    }
}

pub(crate) fn charts(context: &Context<'_>, request: ChartsRequest) -> Result<Cached, Error> {
    let make = || respond(context, request.period.unwrap_or_default());
    Ok(context.state.figures.get(&context.caller, &request, make))
}

fn respond(context: &Context<'_>, period: Period) -> Value {
    copy_from_peers(context.state, context.member, period);
    let survey = surveyed(context, &["members"]);
    let rows = survey["members"].as_array().map_or(&[][..], Vec::as_slice);
    let own = lock(&context.state.series);
    let copies = lock(&context.state.peer_series);
    let mut all = vec![(context.member.shared().member_id, &*own)];
    all.extend(copies.iter().map(|(id, series)| (*id, series)));
    let axis = Axis::new(period, end_ms(context), all.iter().map(|(_, series)| *series));
    let members = rows.iter().map(|row| {
        let series = all.iter().find(|(id, _)| row["id"] == json!(Id(id.0)));
        json!({"id": row["id"], "name": row["name"], "series": series.map(|(_, series)| axis.columns(series))})
    });
    let members: Value = members.collect();
    drop((own, copies));

    let events = lock(&context.state.events);
    let mut marked = events.visible(context.is_root());
    // Routine events such as compactions would cover the chart, and hide the ones that explain it.
    marked.retain(|event| {
        let is_routine = matches!(
            event.kind,
            EventKind::Compaction | EventKind::Snapshot | EventKind::Console
        );
        (!is_routine || event.severity > Severity::Note)
            && axis.times.first().is_some_and(|start| event.at_ms >= *start)
    });
    marked.truncate(EVENTS_MAX);
    json!({
        "at_ms": axis.times,
        "step_ms": period.step_ms(),
        "members": members,
        // The first member to reach its quota stops the writes of the whole cluster.
        "quota_bytes": rows.iter().filter_map(|row| row["quota_bytes"].as_u64()).min(),
        "events": marked,
    })
}

/// The last hour of the whole cluster, for the Overview page.
pub(super) fn totals(context: &Context<'_>) -> Value {
    copy_from_peers(context.state, context.member, Period::Hour);
    let own = lock(&context.state.series);
    let copies = lock(&context.state.peer_series);
    let all: Vec<&Series> = copies.values().chain([&*own]).collect();
    let axis = Axis::new(Period::Hour, end_ms(context), all.iter().copied());
    let mut totals = axis.totals(&all);
    (totals["at_ms"], totals["step_ms"]) = (json!(axis.times), json!(Period::Hour.step_ms()));
    totals
}

fn end_ms(context: &Context<'_>) -> u64 {
    context.now_ms.saturating_sub(DELAY_MS)
}
