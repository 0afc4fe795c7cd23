//! The API call that shows the limits on prefixes. Each member counts its own refusals, so we add up their reports.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::context::Context;
use crate::error::Error;
use crate::source::{Member, PeerState};

const ROWS_MAX: usize = 2000;

#[derive(Deserialize)]
pub(crate) struct LimitsRequest {}

pub(crate) fn limits(context: &Context<'_>, _: LimitsRequest) -> Result<Value, Error> {
    let own = context.member.shared().limits_report();
    let mut rows = own.rows.to_vec();
    let mut is_partial = false;
    for peer in context.ask_peers::<Vec<limits::Row>>("limits") {
        match (peer.state, peer.value) {
            (PeerState::Reported, Some(theirs)) => rows.extend(theirs),
            _ => is_partial = true,
        }
    }
    let mut rows = limits::merge(rows);
    rows.truncate(ROWS_MAX);
    let mut advice = Vec::new();
    if let Some(problem) = &own.problem {
        advice.push(format!("The previous limits stay in force. {problem}."));
    }
    if is_partial && !rows.is_empty() {
        let text = "Some members don't share their refusals with this one. 'mainstay doctor' asks them all.";
        advice.push(text.to_owned());
    }
    Ok(json!({"rows": rows, "advice": advice}))
}

/// The limits at which this member has refused writes, as a report for another member's console.
pub(crate) fn report(member: &dyn Member) -> Value {
    let report = member.shared().limits_report();
    json!(Vec::from_iter(
        report.rows.iter().filter(|row| row.refusals > 0).take(ROWS_MAX)
    ))
}
