//! Collects facts from the members' HTTP pages, which can be fetched without a leader or a login.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::etcdserverpb::AlarmType;
use client::Config;
use client::page::{self, Page};
use doctor::{Certificate, ClockOffset, Metrics, PageFacts};
use futures_util::future::join_all;
use types::{LogIndex, MemberId};

use crate::Failure;
use crate::context::{Context, within};

/// How many times we read a server's `Date` header to measure its clock. The header only has whole seconds, so we need
/// several readings to find the moment when the second changes.
const CLOCK_READINGS: u32 = 10;

/// Reads when the server's certificate expires, or returns `None` if the endpoint doesn't use TLS.
pub(super) async fn certificate(context: &Context, config: &Config) -> Result<Option<Certificate>, Failure> {
    // Return early if the endpoint doesn't use TLS. This has to come before we set `insecure_skip_verify` below,
    // because that setting turns on TLS for an endpoint without a scheme.
    if config
        .security
        .for_endpoints(&config.endpoints, "http/1.1")?
        .is_none()
    {
        return Ok(None);
    }
    // Skip verification, since it would fail for an expired certificate. This is safe because we send nothing.
    let mut unchecked = config.clone();
    unchecked.security.info.insecure_skip_verify = true;
    let connection = within(context.timeout(), async { Ok(client::open(&unchecked).await?) }).await?;
    Ok(connection.certificate_expiry.map(|expiry| Certificate {
        days: (expiry - now()).div_euclid(24 * 3600),
    }))
}

/// Reads the active alarm from the `/health` page. The page doesn't say which member raised the alarm, so we report
/// member ID 0.
pub(super) async fn alarms(context: &Context, url: &str) -> Option<Vec<(MemberId, AlarmType)>> {
    let config = context.config(vec![url.to_owned()]);
    let page = fetch(context, &config, "/health?serializable=true").await.ok()?;
    let health: serde_json::Value = serde_json::from_str(&page.body).ok()?;
    let alarm = health["reason"]
        .as_str()?
        .strip_prefix("ALARM ")
        .and_then(AlarmType::from_str_name);
    Some(alarm.map(|alarm| (MemberId::NONE, alarm)).into_iter().collect())
}

/// Whether the member can serve a linearizable read, which proves that its cluster has a quorum. Asking for the leader
/// wouldn't be enough, because a leader that has lost its quorum still calls itself the leader for a while.
pub(crate) async fn has_quorum(context: &Context, config: &Config) -> bool {
    let page = fetch(context, config, "/health?exclude=NOSPACE&exclude=CORRUPT").await;
    page.is_ok_and(|page| page.is_ok())
}

/// Returns the leader's commit index, if the leader is among `members`.
///
/// The index covers everything that was committed before this call, because we make a linearizable read first. That
/// read fails on a deposed leader, and on a newly elected leader it waits for the first commit.
pub(crate) async fn leader_commit(context: &Context, members: Vec<Config>) -> Option<LogIndex> {
    let asked = members.into_iter().map(|config| async move {
        if !has_quorum(context, &config).await {
            return None;
        }
        metrics(context, &config).await.ok()?.leader_commit()
    });
    join_all(asked).await.into_iter().flatten().max()
}

/// Measures a server's clock offset. Returns `None` if it sends no date, or if a clock jumped during the measurement.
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

/// Fetches the facts from the member's `/doctor` page. Returns `None` if that fails, as it does for etcd.
pub(super) async fn facts(context: &Context, config: &Config) -> Option<PageFacts> {
    let page = fetch(context, config, "/doctor").await.ok()?;
    let mut page: serde_json::Value = serde_json::from_str(&page.body).ok()?;
    serde_json::from_value(page.get_mut("facts")?.take()).ok()
}

/// Extracts the safety-related flags from an etcd member's command line, which Go publishes at `/debug/vars`. The rest
/// of the command line is discarded, because it may contain secrets.
pub(super) async fn switches(context: &Context, config: &Config) -> Option<BTreeMap<String, String>> {
    let page: serde_json::Value =
        serde_json::from_str(&fetch(context, config, "/debug/vars").await.ok()?.body).ok()?;
    let words = page["cmdline"]
        .as_array()?
        .iter()
        .filter_map(|word| word.as_str()?.strip_prefix('-'));
    let switches = words.filter_map(|word| {
        let word = word.trim_start_matches('-');
        let (name, value) = word.split_once('=').unwrap_or((word, "true"));
        let is_on = ["1", "t", "true"].contains(&value.to_lowercase().as_str());
        let is_wanted = [
            "unsafe-no-fsync",
            "force-new-cluster",
            "strict-reconfig-check",
            "pre-vote",
        ]
        .contains(&name);
        is_wanted.then(|| (name.to_owned(), is_on.to_string()))
    });
    Some(switches.collect())
}

pub(super) async fn fetch(context: &Context, config: &Config, path: &str) -> Result<Page, Failure> {
    within(context.timeout(), async { Ok(page::fetch(config, path).await?) }).await
}

/// Seconds since 1970.
fn now() -> i64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}
