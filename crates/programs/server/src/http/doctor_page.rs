//! `/doctor`: the checks of `etcdctl doctor`, on the facts that this member has. It sends no request and reads no key.
//!
//! The checks run only after a request for `/doctor`, `/metrics` or the console, so they cost an idle member nothing. They run on a thread of
//! their own, one at a time: a file system that hangs must block neither a front thread nor a pool.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use doctor::{ClockOffset, Listed, Metrics, PageFacts, Scope, Window};
use serde_json::json;
use types::MemberId;

use super::metrics_page;
use crate::front_thread::Common;
use crate::metrics::Examination;

/// `/doctor` repeats a result for this long, which limits the work that clients can cause.
const PAGE_AGE_MAX: Duration = Duration::from_secs(1);
/// The same for `/metrics`.
const METRIC_AGE_MAX: Duration = Duration::from_secs(30);
/// How long `/doctor` waits for the checks.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// The same two limits for the console. Another member waits only a second for its report.
const CONSOLE_AGE_MAX: Duration = Duration::from_secs(4);
const CONSOLE_WAIT_MAX: Duration = Duration::from_millis(500);
/// The shortest time between two stored readings of the metrics.
const READING_EVERY: Duration = Duration::from_secs(60);
/// An older reading says nothing about the present.
const READING_AGE_MAX: Duration = Duration::from_secs(10 * 60);

/// The body of `/doctor`. `None` if the checks do not finish in time.
pub async fn page(common: &Arc<Common>) -> Option<Bytes> {
    let mut last = common.metrics.findings.last.subscribe();
    if refresh(common, PAGE_AGE_MAX) {
        tokio::time::timeout(WAIT_MAX, last.changed()).await.ok()?.ok()?;
    }
    last.borrow().as_ref().map(|last| last.page.clone())
}

/// Updates the facts that the console reads. It continues with the old ones if the checks hang.
pub async fn refresh_console(common: &Arc<Common>) {
    let mut last = common.metrics.findings.last.subscribe();
    if refresh(common, CONSOLE_AGE_MAX) {
        let _ = tokio::time::timeout(CONSOLE_WAIT_MAX, last.changed()).await;
    }
}

/// Updates `mainstay_doctor_findings` for the next request of `/metrics`.
pub fn refresh_metric(common: &Arc<Common>) {
    refresh(common, METRIC_AGE_MAX);
}

/// Returns whether the last result is too old, and starts the checks in that case.
fn refresh(common: &Arc<Common>, age_max: Duration) -> bool {
    let findings = &common.metrics.findings;
    if findings
        .last
        .borrow()
        .as_ref()
        .is_some_and(|last| last.ended.elapsed() < age_max)
    {
        return false;
    }
    let common = common.clone();
    findings
        .checks
        .start("doctor", &findings.last, move || Some(examine(&common)));
    true
}

fn examine(common: &Common) -> Examination {
    let (facts, shared) = (facts(common), &common.shared);
    let readings = common
        .metrics
        .findings
        .last
        .borrow()
        .as_ref()
        .map(|last| last.readings.clone());
    let mut readings = readings.unwrap_or_default();
    let window = window(&mut readings, &metrics_page::page(common), Instant::now());
    let mut cluster = facts.cluster();
    for peer in cluster
        .members
        .iter_mut()
        .filter(|member| member.id != shared.member_id)
    {
        peer.is_connected = shared.active_since(peer.id).is_some();
        peer.error = format!("{} has no connection to it", common.config.name);
        peer.clock = common.metrics.network.clock_of(peer.id);
    }
    if let Some(own) = cluster
        .members
        .iter_mut()
        .find(|member| member.id == shared.member_id)
    {
        own.name.clone_from(&common.config.name);
        own.status = window.after.status();
        own.metrics = Some(window.clone());
        own.clock = Some(ClockOffset::default());
        own.host = Some(facts.host.clone());
    }
    let report = doctor::examine(&cluster, Scope::Member);
    let mut page = json!(report);
    page["facts"] = json!(facts);
    Examination {
        ended: Instant::now(),
        page: format!("{page}\n").into(),
        report,
        facts: console::Examined {
            host: facts.host,
            metrics: window,
        },
        readings,
    }
}

fn facts(common: &Common) -> PageFacts {
    let host = doctor::Host {
        growth_bytes_per_second: common.console.growth_bytes_per_second(),
        wal_is_stalled: common.shared.raft_status.wal_is_stalled(),
        data_file_is_stalled: common.shared.raft_status.data_file_is_stalled(),
        ..doctor_host::of_this_process(&common.config)
    };
    let info = common.shared.cluster_info();
    let members = info.members.iter().map(|member| Listed {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
    });
    PageFacts {
        members: members.collect(),
        alarms: info
            .alarms
            .iter()
            .map(|alarm| (MemberId(alarm.member_id), alarm.alarm))
            .collect(),
        needs_login: state_machine::Shared::of(&common.views.load())
            .is_some_and(|shared| shared.auth.is_enabled()),
        host,
    }
}

/// Pairs a metrics page with one that is at least a minute older, if there is one. Frequent requests do not shorten the window.
fn window(readings: &mut Vec<(Instant, String)>, page: &str, now: Instant) -> Window {
    // Most series are counters at 0. The checks treat a missing counter as 0.
    let lines = page.split_inclusive('\n').filter(|line| !line.starts_with('#'));
    let is_set = |line: &&str| !line.ends_with(" 0\n");
    readings.retain(|(at, _)| now - *at < READING_AGE_MAX);
    if readings.last().is_none_or(|(at, _)| now - *at >= READING_EVERY) {
        readings.drain(..readings.len().saturating_sub(1));
        readings.push((now, lines.clone().filter(is_set).collect()));
    }
    let current: String = lines
        .filter(|line| is_set(line) || !line.starts_with("grpc_"))
        .collect();
    Window {
        before: Metrics::parse(readings.first().map_or("", |(_, page)| page)),
        after: Metrics::parse(&current),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_begins_between_one_and_ten_minutes_ago() {
        let (start, mut readings) = (Instant::now(), Vec::new());
        for (second, before) in [
            (1, 1),
            (30, 1),
            (61, 1),
            (62, 1),
            (121, 61),
            (400, 121),
            (2000, 2000),
        ] {
            let found = window(
                &mut readings,
                &format!("a {second}\nb 0\n"),
                start + Duration::from_secs(second),
            );
            assert_eq!(found.before.lines(), [format!("a {before}")]);
            assert_eq!(found.after.lines().len(), 2);
        }
    }
}
