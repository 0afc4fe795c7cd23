//! Chooses where a command of `mainstay` connects if the user has named no cluster: to the member that is installed on
//! this machine, and to the default endpoint only if there is none. Neither stands in for the other when it is down,
//! because they may be different clusters, and if both exist, the user has to choose.

use client::{Client, Config};

use crate::Failure;
use crate::context::Context;
use crate::ops::doctor::installed;

/// Returns the context with which the command should run.
///
/// A member may have several URLs, and we pick one, because `snapshot save` refuses more and `defrag` would repeat itself.
pub(super) async fn choose(context: Context) -> Result<Context, Failure> {
    // Under etcd's names, etcd's commands keep etcd's default.
    let is_ours = context.is_native() || matches!(context.parsed.command.path, ["history" | "undo"]);
    if !is_ours || finds_its_own_endpoints(&context) {
        return Ok(context);
    }
    let (at_member, Some(member)) = installed::daily_connection(&context) else {
        return Ok(context);
    };
    let urls = &at_member.endpoints;
    let Some(first) = urls.first() else {
        return Ok(context);
    };
    let default_url = urls.iter().find(|url| is_default_address(url));
    if first.starts_with("http://") && default_url.is_some() {
        // The default endpoint is this member.
        return Ok(context);
    }
    if default_url.is_none() {
        if connects(&context).await {
            return Err(Failure::bad_args(format!(
                "this machine has a member at {first}, but a server also answers at 127.0.0.1:2379. Choose one with \
                 --endpoints or ETCDCTL_ENDPOINTS"
            )));
        }
        note!("The settings come from {}.", member.origin);
    }
    let at = |url: &String| Context {
        endpoints: vec![url.clone()],
        ..at_member.clone()
    };
    if urls.len() > 1 {
        // Prefer the default address, since an advertised URL may lead to a load balancer.
        for url in default_url.into_iter().chain(urls) {
            let candidate = at(url);
            if connects(&candidate).await {
                return Ok(candidate);
            }
        }
    }
    Ok(at(first))
}

/// These commands need more of the installed member than a connection, or must be told which member to act on.
fn finds_its_own_endpoints(context: &Context) -> bool {
    match context.parsed.command.path {
        ["backup", "now"] => !context.parsed.given("backup-target"),
        ["backup" | "journal" | "migrate", _] => true,
        ["status" | "doctor"] => true,
        ["recover" | "rejoin" | "repair" | "unfence"] => true,
        _ => false,
    }
}

fn is_default_address(url: &str) -> bool {
    url.ends_with("://127.0.0.1:2379") || url.ends_with("://localhost:2379")
}

/// Makes one attempt to connect, without logging in.
async fn connects(context: &Context) -> bool {
    let config = Config {
        identity: None,
        ..context.config(context.endpoints())
    };
    let attempt = tokio::time::timeout(context.timeout(), Client::connect(&config, None));
    matches!(attempt.await, Ok(Ok(_)))
}
