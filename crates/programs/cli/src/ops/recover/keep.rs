//! `recover --keep`: tells a cluster that it is the one to continue.

use serde_json::json;

use crate::Failure;
use crate::context::Context;
use crate::context::print::Format;
use crate::ops::backup::failed;
use crate::ops::doctor::installed;

pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    let mut others = super::RECOVER.flags.iter().filter(|flag| flag.name != "keep");
    if others.any(|flag| context.parsed.given(flag.name)) || !context.args().is_empty() {
        return Err(Failure::bad_args(
            "--keep can't be combined with other options of this command",
        ));
    }
    // The usual endpoints may lead to both clusters.
    let [endpoint] = &context.endpoints[..] else {
        return Err(Failure::bad_args("--keep needs exactly one endpoint")
            .with_tip("give the client URL of one member of the cluster that you want to keep"));
    };
    let context = &installed::with_certificates(context, endpoint);
    let Some(page) = context.call_extension(endpoint, doctor::KEEP_METHOD, &[]).await else {
        return Err(failed(format!(
            "{endpoint} doesn't respond, needs other certificates, or runs etcd or an older Mainstay"
        ))
        .with_tip("check the connection with 'mainstay status'"));
    };
    if let Some(refusal) = page["refusal"].as_str() {
        return Err(failed(format!("nothing was changed: {refusal}")));
    }
    let was_fenced = page["was_fenced"] == true;
    match was_fenced {
        _ if context.printer.format == Format::Json => say!("{}", json!({"was_fenced": was_fenced})),
        true => say!(
            "{endpoint} accepts writes again, and the other members of its cluster will follow.\n\
             If another cluster had taken its place, stop that cluster's members, and run this on each:\n  \
             mainstay recover --rejoin {endpoint}"
        ),
        false => {
            say!("{endpoint} already accepts writes, and has recorded that you want to keep its cluster.")
        }
    }
    Ok(())
}
