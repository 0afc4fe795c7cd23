//! Surveys the cluster that the operator means: the one behind the endpoints, or that of the member on this machine.

use std::pin::pin;
use std::time::Duration;

use doctor::Cluster;
use futures_util::future::{Either, select};
use installation::Installation;
use survey::{Depth, Error, Options, Silence, Sweep};
use tokio::time::{Instant, sleep, timeout};

use super::installed;
use crate::context::Context;
use crate::{Cause, EXIT_BAD_CONNECTION, EXIT_ERROR, Failure};

/// How long a member may take to respond, unless `--command-timeout` is given.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// How long to wait for the locally installed member before contacting its peers as well.
const HEAD_START: Duration = Duration::from_millis(200);

/// Returns the facts about the cluster, and the connection settings with which we reached it. `member` is the member
/// installed on this machine, if the endpoints in `context` were taken from its settings. If that member is down, we
/// contact its peers instead.
pub(super) async fn cluster(
    context: Context,
    member: Option<Installation>,
    patience: Duration,
    depth: Depth<'_>,
) -> Result<(Context, Cluster), Failure> {
    let start = Instant::now();
    let options = |context: &Context| Options {
        client: context.config(context.endpoints()),
        patience,
        timeout: context.timeout(),
    };
    let own = async { Sweep::run(&options(&context), start).await };
    let of_peers = async {
        let member = member.as_ref()?;
        sleep(HEAD_START).await;
        let mut context = context.clone();
        context.endpoints = other_endpoints(&context, member, patience).await;
        let sweep = Sweep::run(&options(&context), start).await;
        Some((context, sweep))
    };
    let (mut own, of_peers) = match select(pin!(own), pin!(of_peers)).await {
        Either::Left((own, _)) if !own.is_empty() => (own, None),
        Either::Left((own, of_peers)) => (own, of_peers.await),
        Either::Right((of_peers, own)) => (own.await, of_peers),
    };
    let (context, sweep, silent) = match of_peers.filter(|_| own.is_empty()) {
        Some((context, sweep)) if !sweep.is_empty() => {
            note!("The member on this machine does not respond, so the other members are asked.");
            (context, sweep, member.as_ref())
        }
        Some((_, sweep)) => {
            let is_stopped = matches!(own.no_member(), Error::NoMember(urls) if urls.iter().all(|url| url.silence == Silence::Closed));
            own.add_failures(sweep);
            return Err(failure(own.no_member(), member.as_ref().filter(|_| is_stopped)));
        }
        None => (context.clone(), own, None),
    };
    let mut options = options(&context);
    let mut sweep = sweep;
    // A member with data ignores --join and --initial-cluster, so one that has founded a cluster by mistake stays alone.
    if let Some(member) = member.as_ref().filter(|_| sweep.is_alone() && silent.is_none()) {
        let others = other_endpoints(&context, member, patience).await;
        if !others.is_empty() {
            options.client.endpoints.extend(others);
            sweep = Sweep::run(&options, start).await;
        }
    }
    let cluster = sweep.examine(&options, depth).await;
    let mut cluster = cluster.map_err(|error| failure(error, None))?;
    if let Some(member) = silent {
        installed::note_if_unlisted(&mut cluster, member);
    }
    installed::note_local_facts(&mut cluster, member.as_ref());
    Ok((context, cluster))
}

/// The client URLs to which the installed member's files and settings lead, apart from its own.
async fn other_endpoints(context: &Context, member: &Installation, patience: Duration) -> Vec<String> {
    let others = timeout(
        patience / 2,
        installed::other_endpoints(context, &member.config, patience / 16),
    )
    .await;
    let mut urls = context.safe_for_login(others.unwrap_or_default());
    urls.extend(member.config.join.endpoints.clone());
    urls.sort();
    urls.dedup();
    urls
}

/// Adds advice to the error of a survey. `member` is the member on this machine, if it has stopped.
fn failure(error: Error, member: Option<&Installation>) -> Failure {
    let failure = Failure::new(EXIT_ERROR, error.to_string());
    let urls = match error {
        Error::NoMember(urls) => urls,
        Error::WrongPassword(advice) => return failure.with_code(EXIT_BAD_CONNECTION).with_tip(advice),
        Error::Proxy => return failure.with_tip("give the client URL of a member in --endpoints"),
        Error::Settings(text) => return client::Error::Settings(text).into(),
        Error::Refused(status) => return status.into(),
        Error::Waiting(_) | Error::TimedOut | Error::Failed(_) => return failure,
    };
    let has = |silence| urls.iter().any(|url| url.silence == silence);
    let tip = match member {
        Some(member) if recovery::check::has_met_other_history(&member.config.data_dir) => {
            "the member on this machine may have the only copy of the data: run 'mainstay recover --dry-run' here".to_owned()
        }
        _ if urls.iter().any(|url| url.reason.contains(client::page::WAITING_FOR_JOURNAL)) => {
            "a member that is waiting for its journal continues by itself, so don't restart it. Run 'mainstay journal \
             status' with its settings, and see docs/runbooks/journal.md".to_owned()
        }
        _ if has(Silence::Repairing) => {
            "a member that is repairing its data file needs another member or its backups, and its log says what it is \
             waiting for. See docs/runbooks/corruption.md".to_owned()
        }
        _ if has(Silence::Waiting) && !has(Silence::Closed) => {
            "servers that wait without data are running already, and each says above what it is waiting for. If no \
             member has data any more, run 'mainstay recover --dry-run' on one of them, which looks for backups".to_owned()
        }
        _ if !has(Silence::Closed) => {
            "the members may hang, be out of reach or need other certificates. Their logs should say more".to_owned()
        }
        Some(member) if would_found_cluster(&member.config) => format!(
            "the member on this machine has no data, so starting it could create a new, empty cluster. If it has had data \
             before, run '{}' first",
            member.command("recover --dry-run")
        ),
        Some(member) => {
            format!(
                "first start the stopped members, and run '{}' for one that stops again. On this machine: {}",
                member.command("recover --dry-run"),
                member.start()
            )
        }
        _ => "first start the stopped members, or give the client URLs of all members in --endpoints".to_owned(),
    };
    let cause = if has(Silence::TimedOut) {
        Cause::TimedOut
    } else {
        Cause::Other
    };
    failure.with_tip(tip).with_cause(cause)
}

fn would_found_cluster(config: &config::Config) -> bool {
    let wal_dir = config
        .wal_dir
        .clone()
        .unwrap_or(config.data_dir.join("member/wal"));
    let asks_others =
        config.auto_cluster.is_some() || config.journal.is_some() || !config.join.endpoints.is_empty();
    !asks_others && matches!(wal::exists(&disk::RealDisk, &wal_dir), Ok(false))
}
