//! The `unfence` command, which tells a fenced cluster to accept writes all the same.

use serde_json::json;

use crate::Failure;
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, command};
use crate::ops::backup::failed;
use crate::ops::doctor::installed;

pub(crate) const UNFENCE: Command = command(
    &["unfence"],
    "",
    "Lets a fenced cluster accept writes again, without affecting any other cluster",
);

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    if !context.args().is_empty() {
        return Err(
            Failure::bad_args("unfence takes no arguments").with_tip("choose the member with --endpoints")
        );
    }
    // The usual endpoints may lead to both clusters.
    let [endpoint] = &context.endpoints[..] else {
        return Err(Failure::bad_args("unfence needs exactly one endpoint")
            .with_tip("give the client URL of one member of the cluster that you want to keep"));
    };
    let context = &installed::with_certificates(context, endpoint);
    let Some(page) = context
        .call_extension(endpoint, doctor::UNFENCE_METHOD, &[])
        .await
    else {
        return Err(failed(format!(
            "{endpoint} doesn't respond, needs other certificates, or runs etcd or an older Mainstay"
        ))
        .with_tip("check the connection with 'mainstay status'"));
    };
    if let Some(refusal) = page["refusal"].as_str() {
        return Err(failed(format!("nothing was changed: {refusal}")));
    }
    let was_fenced = page["was_fenced"] == true;
    if context.printer.format == Format::Json {
        say!("{}", json!({"was_fenced": was_fenced}));
        return Ok(());
    }
    let scheme = if endpoint.contains("://") {
        ""
    } else if installed::has_tls_flags(context) {
        "https://"
    } else {
        "http://"
    };
    match was_fenced {
        true => say!(
            "{endpoint} accepts writes again, and the other members of its cluster will follow.\n\
             If another cluster has taken its place, that one goes on serving too. Stop its members, and run this on each:\n  \
             mainstay rejoin {scheme}{endpoint}"
        ),
        false => say!("{endpoint} isn't fenced, so nothing was changed."),
    }
    Ok(())
}
