//! Collects facts from the HTTP pages of members. These need neither a leader nor a login.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::etcdserverpb::AlarmType;
use client::Config;
use client::page::{self, Page};
use doctor::{Certificate, ClockOffset, Cluster, Member, Metrics, PageFacts, Window};
use futures_util::future::join_all;
use types::{LogIndex, MemberId};

use crate::Failure;
use crate::ctl::print::Format;
use crate::ctl::{Context, within};

/// The metrics are read twice, so that the second reading shows what happens now.
const WINDOW: Duration = Duration::from_secs(10);

/// The `Date` header has whole seconds. This many readings within a second show when it changes.
const CLOCK_READINGS: u32 = 10;

/// A longer member list on a page is cut, because each member causes connections.
const MEMBERS_MAX: usize = 256;

/// Reads the certificate, the metrics, the machine and the clock of each member.
pub(super) async fn observe(context: &Context, members: &mut [Member]) {
    let reachable: Vec<_> = members
        .iter_mut()
        .filter(|member| !member.client_urls.is_empty())
        .collect();
    if context.printer.format == Format::Simple {
        note!("Looking at the members for {} seconds ...", WINDOW.as_secs());
    }
    join_all(reachable.into_iter().map(|member| async {
        if let Err(failure) = observe_one(context, member).await {
            member.error = failure.text;
        }
    }))
    .await;
}

async fn observe_one(context: &Context, member: &mut Member) -> Result<(), Failure> {
    // The same moment for all members, so that their second readings can be compared.
    let end = tokio::time::Instant::now() + WINDOW;
    let config = context.config(member.client_urls.clone());
    member.certificate = certificate(context, &config).await?;
    let before = metrics(context, &config).await?;
    if let Some(other) = before.member_id().filter(|id| *id != member.id) {
        member.error = format!("its client URL leads to the member {other:x}");
        return Ok(());
    }
    let second_reading = async {
        tokio::time::sleep_until(end).await;
        metrics(context, &config).await
    };
    let (facts, clock, after) =
        tokio::join!(facts(context, &config), clock(context, &config), second_reading);
    member.host = facts.map(|facts| facts.host);
    member.clock = clock.ok().flatten();
    member.metrics = Some(Window {
        before,
        after: after?,
    });
    Ok(())
}

/// `None` without TLS.
async fn certificate(context: &Context, config: &Config) -> Result<Option<Certificate>, Failure> {
    // For an endpoint without a scheme, the setting below would turn TLS on.
    if config
        .security
        .for_endpoints(&config.endpoints, "http/1.1")?
        .is_none()
    {
        return Ok(None);
    }
    // A handshake that checks the certificate fails if it has expired. This connection sends nothing.
    let mut unchecked = config.clone();
    unchecked.security.info.insecure_skip_verify = true;
    let connection = within(context.timeout(), async { Ok(client::open(&unchecked).await?) }).await?;
    Ok(connection.certificate_expiry.map(|expiry| Certificate {
        days: (expiry - now()).div_euclid(24 * 3600),
    }))
}

/// The facts about a cluster that refuses requests with `failure`. `None` if no endpoint has the metrics of a member.
pub(super) async fn cluster(context: &Context, failure: &Failure) -> Option<Cluster> {
    let endpoints = join_all(context.endpoints().into_iter().map(|url| async move {
        let config = context.config(vec![url.clone()]);
        let metrics = metrics(context, &config).await.ok()?;
        Some(Endpoint {
            id: metrics.member_id()?,
            facts: facts(context, &config).await,
            url,
            metrics,
        })
    }));
    let endpoints: Vec<Endpoint> = endpoints.await.into_iter().flatten().collect();
    let first = endpoints.first()?;
    note!(
        "Requests fail: {}. This report uses only metrics and health pages.",
        failure.text
    );
    let mut cluster = match endpoints.iter().find_map(|endpoint| endpoint.facts.as_ref()) {
        Some(facts) => facts.cluster(),
        None => Cluster {
            alarms: alarms(context, &first.url).await,
            ..of_etcd(&endpoints)
        },
    };
    cluster.members.truncate(MEMBERS_MAX);
    // An endpoint may be a metrics URL, because a member that starts without a quorum may serve nothing else.
    let advertised: Vec<_> = cluster
        .members
        .iter()
        .map(|member| member.client_urls.clone())
        .collect();
    for member in &mut cluster.members {
        member.error = "no endpoint leads to it, and no member is connected to it".to_owned();
        if let Some(endpoint) = endpoints.iter().find(|endpoint| endpoint.id == member.id) {
            member.client_urls = vec![endpoint.url.clone()];
        }
    }
    observe(context, &mut cluster.members).await;
    let windows = cluster
        .members
        .iter()
        .filter_map(|member| member.metrics.as_ref());
    let connected: BTreeSet<MemberId> = windows.flat_map(|window| window.after.active_peers()).collect();
    for (member, urls) in cluster.members.iter_mut().zip(advertised) {
        member.status = member.metrics.as_ref().and_then(|window| window.after.status());
        member.is_learner |= member.status.as_ref().is_some_and(|status| status.is_learner);
        member.is_connected = connected.contains(&member.id);
        if !urls.is_empty() {
            member.client_urls = urls;
        }
    }
    Some(cluster)
}

/// An element of `--endpoints` that leads to a member.
struct Endpoint {
    url: String,
    id: MemberId,
    metrics: Metrics,
    facts: Option<PageFacts>,
}

/// The members that the metrics mention. Their IDs take the place of their names.
fn of_etcd(endpoints: &[Endpoint]) -> Cluster {
    let ids = endpoints.iter().flat_map(|Endpoint { id, metrics, .. }| {
        metrics.known_peers().chain(metrics.active_peers()).chain([*id])
    });
    let members = BTreeSet::from_iter(ids).into_iter().map(|id| Member {
        id,
        name: format!("{id:x}"),
        ..Member::default()
    });
    Cluster {
        members: members.collect(),
        may_lack_members: endpoints
            .iter()
            .all(|endpoint| endpoint.metrics.known_peers().next().is_none()),
        ..Cluster::default()
    }
}

/// The alarm that `/health` names. The page does not say which member has raised it, so the member ID is 0.
async fn alarms(context: &Context, url: &str) -> Option<Vec<(MemberId, AlarmType)>> {
    let config = context.config(vec![url.to_owned()]);
    let page = fetch(context, &config, "/health?serializable=true").await.ok()?;
    let health: serde_json::Value = serde_json::from_str(&page.body).ok()?;
    let alarm = health["reason"]
        .as_str()?
        .strip_prefix("ALARM ")
        .and_then(AlarmType::from_str_name);
    Some(alarm.map(|alarm| (MemberId::NONE, alarm)).into_iter().collect())
}

/// Whether a linearizable read succeeds. A leader that has lost its quorum still reports itself for a while.
pub(crate) async fn has_quorum(context: &Context, config: &Config) -> bool {
    let page = fetch(context, config, "/health?exclude=NOSPACE&exclude=CORRUPT").await;
    page.is_ok_and(|page| page.is_ok())
}

/// The commit index of the leader among these members. It includes all entries that were committed before the call: the
/// linearizable read fails on a deposed leader, and waits for the first commit of a new one.
pub(crate) async fn leader_commit(context: &Context, members: Vec<Config>) -> Option<LogIndex> {
    let asked = members.into_iter().map(|config| async move {
        if !has_quorum(context, &config).await {
            return None;
        }
        metrics(context, &config).await.ok()?.leader_commit()
    });
    join_all(asked).await.into_iter().flatten().max()
}

/// Measures the clock of a server. `None` if it sends no date, or if a clock was set during the measurement.
pub(super) async fn clock(context: &Context, config: &Config) -> Result<Option<ClockOffset>, Failure> {
    const SECOND: Duration = Duration::from_secs(1);
    let mut known: Option<ClockOffset> = None;
    for _ in 0..CLOCK_READINGS {
        let sent = SystemTime::now();
        let date = fetch(context, config, "/version").await?.date;
        let read = date.map(|date| ClockOffset::measured(sent, date, SystemTime::now(), SECOND));
        known = read.and_then(|read| read.intersect(known.unwrap_or(read)));
        if known.is_none() {
            break;
        }
        tokio::time::sleep(SECOND / CLOCK_READINGS).await;
    }
    Ok(known)
}

async fn metrics(context: &Context, config: &Config) -> Result<Metrics, Failure> {
    within(context.timeout(), async {
        Ok(Metrics::parse(&page::get(config, "/metrics").await?))
    })
    .await
}

/// `None` for a member of etcd.
async fn facts(context: &Context, config: &Config) -> Option<PageFacts> {
    let page = fetch(context, config, "/doctor").await.ok()?;
    let mut page: serde_json::Value = serde_json::from_str(&page.body).ok()?;
    serde_json::from_value(page.get_mut("facts")?.take()).ok()
}

async fn fetch(context: &Context, config: &Config, path: &str) -> Result<Page, Failure> {
    within(context.timeout(), async { Ok(page::fetch(config, path).await?) }).await
}

/// Seconds since 1970.
fn now() -> i64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}
