//! Collects facts from the members' HTTP pages, which can be fetched without a leader or a login.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::etcdserverpb::AlarmType;
use client::Config;
use client::page::{self, Page};
use doctor::{Certificate, ClockOffset, Metrics, PageFacts, Silence};
use futures_util::future::join_all;
use tokio::net::UnixStream;
use types::{LogIndex, MemberId};

use crate::error::{Error, Silent, within};

/// How many times we read a server's `Date` header to measure its clock. The header only has whole seconds, so we need
/// several readings to find the moment when the second changes.
const CLOCK_READINGS: u32 = 10;

/// Fetches a page from the first endpoint of `config`, whatever its HTTP status is.
///
/// # Errors
/// If no member answers within the dial timeout and `limit`. We [`knock`] first, so that a certificate problem can't
/// make a running member look stopped.
pub async fn fetch(config: &Config, path: &str, limit: Duration) -> Result<Page, Silent> {
    knock(&config.endpoints[0], config.dial_timeout).await?;
    page(config, path, limit).await.map_err(|error| Silent {
        silence: match error {
            Error::Waiting(ref reason) => kind_of_wait(reason),
            _ => Silence::Listening,
        },
        reason: error.to_string(),
    })
}

/// Tells from the reason that a waiting server gives whether it has lost its data, or is only repairing it.
pub(crate) fn kind_of_wait(reason: &str) -> Silence {
    match reason.starts_with(page::REPAIRING) {
        true => Silence::Repairing,
        false => Silence::Waiting,
    }
}

/// Opens a plain connection to a URL, and closes it again.
///
/// # Errors
/// If nothing accepts the connection within `limit`.
pub async fn knock(url: &str, limit: Duration) -> Result<(), Silent> {
    let connect = async {
        match url.split_once("://").unwrap_or(("", url)) {
            ("unix" | "unixs", path) => UnixStream::connect(path).await.map(drop),
            (_, address) => client::connect_tcp(address.trim_end_matches('/')).await.map(drop),
        }
    };
    let (silence, reason) = match tokio::time::timeout(limit, connect).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => (Silence::Closed, gocompat::of_system(&error)),
        Err(_) => (Silence::TimedOut, "timed out".to_owned()),
    };
    Err(Silent { silence, reason })
}

/// Fetches a page, and fails with [`Error::Waiting`] if the server has no data yet.
pub(crate) async fn page(config: &Config, path: &str, limit: Duration) -> Result<Page, Error> {
    within(limit, async {
        let page = page::fetch(config, path).await?;
        if !page.is_from_waiting_server() {
            return Ok(page);
        }
        let page = page::fetch(config, "/readyz")
            .await
            .ok()
            .filter(Page::is_from_waiting_server);
        Err(Error::Waiting(page.map_or(page::WAITING.to_owned(), |page| {
            page.body.trim().to_owned()
        })))
    })
    .await
}

/// Reads when the server's certificate expires, or returns `None` if the endpoint doesn't use TLS.
pub(crate) async fn certificate(config: &Config, limit: Duration) -> Result<Option<Certificate>, Error> {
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
    let connection = within(limit, async { Ok(client::open(&unchecked).await?) }).await?;
    Ok(connection.certificate_expiry.map(|expiry| Certificate {
        days: (expiry - now()).div_euclid(24 * 3600),
    }))
}

/// Reads the active alarm from the `/health` page. The page doesn't say which member raised the alarm, so we report
/// member ID 0.
pub(crate) async fn alarms(config: &Config, limit: Duration) -> Option<Vec<(MemberId, AlarmType)>> {
    let page = page(config, "/health?serializable=true", limit).await.ok()?;
    let health: serde_json::Value = serde_json::from_str(&page.body).ok()?;
    let alarm = health["reason"]
        .as_str()?
        .strip_prefix("ALARM ")
        .and_then(AlarmType::from_str_name);
    Some(alarm.map(|alarm| (MemberId::NONE, alarm)).into_iter().collect())
}

/// Whether the member can serve a linearizable read, which proves that its cluster has a quorum. Asking for the leader
/// wouldn't be enough, because a leader that has lost its quorum still calls itself the leader for a while.
pub async fn has_quorum(config: &Config, limit: Duration) -> bool {
    let page = page(config, "/health?exclude=NOSPACE&exclude=CORRUPT", limit).await;
    page.is_ok_and(|page| page.is_ok())
}

/// Returns the leader's commit index, if the leader is among `members`.
///
/// The index covers everything that was committed before this call, because we make a linearizable read first. That
/// read fails on a deposed leader, and on a newly elected leader it waits for the first commit.
pub async fn leader_commit(members: Vec<Config>, limit: Duration) -> Option<LogIndex> {
    let asked = members.into_iter().map(|config| async move {
        if !has_quorum(&config, limit).await {
            return None;
        }
        Metrics::parse(&page(&config, "/metrics", limit).await.ok()?.body).leader_commit()
    });
    join_all(asked).await.into_iter().flatten().max()
}

/// Measures a server's clock offset. Returns `None` if it sends no date, or if a clock jumped during the measurement.
///
/// # Errors
/// If the server doesn't respond.
pub async fn clock(config: &Config, limit: Duration) -> Result<Option<ClockOffset>, Error> {
    const SECOND: Duration = Duration::from_secs(1);
    let mut known: Option<ClockOffset> = None;
    for _ in 0..CLOCK_READINGS {
        let sent = SystemTime::now();
        let date = page(config, "/version", limit).await?.date;
        let read = date.map(|date| ClockOffset::measured(sent, date, SystemTime::now(), SECOND));
        known = read.and_then(|read| read.intersect(known.unwrap_or(read)));
        if known.is_none() {
            break;
        }
        tokio::time::sleep(SECOND / CLOCK_READINGS).await;
    }
    Ok(known)
}

/// Fetches the facts from the member's `/doctor` page. Returns `None` if that fails, as it does for etcd.
pub(crate) async fn facts(config: &Config, limit: Duration) -> Option<PageFacts> {
    let page = page(config, "/doctor", limit).await.ok()?;
    let mut page: serde_json::Value = serde_json::from_str(&page.body).ok()?;
    serde_json::from_value(page.get_mut("facts")?.take()).ok()
}

/// Extracts the safety-related flags from an etcd member's command line, which Go publishes at `/debug/vars`. The rest
/// of the command line is discarded, because it may contain secrets.
pub(crate) async fn switches(config: &Config, limit: Duration) -> Option<BTreeMap<String, String>> {
    let page: serde_json::Value =
        serde_json::from_str(&page(config, "/debug/vars", limit).await.ok()?.body).ok()?;
    let words = page["cmdline"]
        .as_array()?
        .iter()
        .filter_map(|word| word.as_str()?.strip_prefix('-'));
    let switches = words.filter_map(|word| {
        let word = word.trim_start_matches('-');
        let (name, value) = word.split_once('=').unwrap_or((word, "true"));
        let is_on = ["1", "t", "true"].contains(&value.to_lowercase().as_str());
        let is_wanted = doctor::SWITCHES.contains(&name);
        is_wanted.then(|| (name.to_owned(), is_on.to_string()))
    });
    Some(switches.collect())
}

/// Seconds since 1970.
fn now() -> i64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}
