//! The API call behind the Backups page. Only root may use it, because it names the backup target.
//!
//! The handler never touches the target. It shows the summary that the server made of its last listing, together with
//! the findings and the metrics of all members.

use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::commands::Ctl;
use crate::context::Context;
use crate::error::Error;
use crate::status::surveyed;

pub(crate) fn backups(context: &Context<'_>, _: IgnoredAny) -> Result<Value, Error> {
    let mut survey = surveyed(context, &["findings", "backups"]);
    let ctl = Ctl::new(context, context.session.as_ref());
    let mut findings = survey["findings"].take();
    if let Some(findings) = findings.as_array_mut() {
        findings.retain(|finding| finding["page"] == "backups");
        findings.iter_mut().for_each(|finding| ctl.complete(finding));
    }
    // The members take turns at uploading, and each learns of the others' uploads only later. The smallest lag is
    // therefore the true one.
    let members = survey["backups"].as_array().into_iter().flatten();
    let lags = members.filter_map(|member| member["lag_seconds"].as_f64());
    Ok(json!({
        "revision": context.view.revision,
        "status": context.member.backups(),
        "lag_seconds": lags.reduce(f64::min),
        "members": survey["backups"],
        "findings": findings,
    }))
}
