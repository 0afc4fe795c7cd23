//! `/doctor`: runs the checks of `etcdctl doctor` on what this member knows, without sending requests or reading keys.
//! The same results feed the console, the `mainstay_doctor_findings` metric and the `doctor` command.
//!
//! The checks run on demand and their result is cached, so they cost an idle member nothing. They get a thread of their
//! own, because a hung file system must not block a front thread or a pool.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use doctor::{Access, Finding, Metrics, PageFacts, Scope, Window};
use http::HeaderMap;
use serde_json::json;
use survey::inside::Examined;

use super::{journal_facts, metrics_page};
use crate::metrics::Examination;
use crate::requests::evidence;
use crate::requests::front_thread::{Common, Front};

/// How long `/doctor` caches a result, which limits the work that clients can cause.
const PAGE_AGE_MAX: Duration = Duration::from_secs(1);
/// How long `/metrics` caches a result.
const METRIC_AGE_MAX: Duration = Duration::from_secs(30);
/// How long `/doctor` waits for the checks.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// How long a call from the `doctor` command waits for the checks. If they take longer, we respond without the
/// information about the host.
const CALL_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long the console caches a result, and how long it waits for a new one. The wait is short because a peer that
/// asks for our report gives up after a second.
const CONSOLE_AGE_MAX: Duration = Duration::from_secs(4);
const CONSOLE_WAIT_MAX: Duration = Duration::from_millis(500);
/// The shortest time between two stored readings of the metrics.
const READING_EVERY: Duration = Duration::from_secs(60);
/// Stored metric readings older than this are discarded, because they no longer reflect the member's current state.
const READING_AGE_MAX: Duration = Duration::from_secs(10 * 60);
/// The most limits that the `doctor` command is told about.
const LIMITS_MAX: usize = 100;

/// The body of `/doctor`. `None` if the checks do not finish in time.
pub async fn page(common: &Arc<Common>, has_details: bool) -> Option<Bytes> {
    let mut last = common.metrics.findings.last.subscribe();
    if refresh(common, PAGE_AGE_MAX) {
        tokio::time::timeout(WAIT_MAX, last.changed()).await.ok()?.ok()?;
    }
    last.borrow().as_ref().map(|last| match has_details {
        true => last.page.clone(),
        false => last.public_page.clone(),
    })
}

/// Responds to [`doctor::EXAMINE_METHOD`]. It works without a quorum, since that is when an operator needs it most.
pub async fn call(
    front: &Rc<Front>,
    headers: &HeaderMap,
    connection: console::Connection,
) -> serde_json::Value {
    let checked = crate::requests::console::run(front, console::Lane::Quick, None, move |local| {
        let access = local.common.console.access(local, &connection);
        let is_root = matches!(access, Ok(Access::Root));
        (access, is_root.then(|| space(&local.common)).flatten())
    });
    let common = &front.common;
    let mut page = json!({});
    let (access, space) = match checked.await {
        Some((Ok(access), space)) => (access, space),
        Some((Err(error), _)) => {
            page["is_wrong_password"] = json!(error.kind == console::Kind::SignIn);
            page["refusal"] = json!(error)["message"].take();
            (Access::Anonymous, None)
        }
        None => {
            page["refusal"] = json!("The member has too many requests.");
            (Access::Anonymous, None)
        }
    };
    if access > Access::Anonymous {
        let mut last = common.metrics.findings.last.subscribe();
        let is_current = !refresh(common, PAGE_AGE_MAX)
            || tokio::time::timeout(CALL_WAIT_MAX, last.changed()).await.is_ok();
        let host = last.borrow().as_ref().map(|last| last.facts.host.clone());
        let host = host.filter(|_| is_current && access == Access::Root);
        let report = common.shared.limits_report();
        let limits = report
            .rows
            .iter()
            .filter(|_| access == Access::Root && common.shared.is_ready());
        page["facts"] = json!(PageFacts {
            space,
            limits: limits.take(LIMITS_MAX).cloned().collect(),
            ..evidence::facts(common, host)
        });
        let _turn = front.metrics_turn.lock().await;
        tokio::task::yield_now().await;
        page["metrics"] = json!(metrics_page::page(common));
    }
    page["access"] = json!(access);
    page["member_id"] = json!(common.shared.member_id);
    page["process"] = json!(common.fencing.process);
    page["cluster_id"] = json!(common.shared.cluster_id);
    let backups = common.backups.as_ref();
    if let Some(status) =
        backups.filter(|_| access > Access::Anonymous && headers.contains_key(doctor::NEW_BACKUP))
    {
        mutex::lock(status).is_listing_wanted = true;
    }
    page["used_backup_target"] = json!(backups.and_then(|status| mutex::lock(status).guard.digest_if_used()));
    page["now_ms"] = json!(crate::clock::unix_ms());
    page
}

/// The key prefixes that use the most space. Returns `None` until the member has caught up with the cluster, because
/// until then the caller's access may have been checked against outdated users and roles.
fn space(common: &Common) -> Option<doctor::Space> {
    let space = common
        .usage
        .as_ref()
        .filter(|_| common.shared.is_ready())?
        .space();
    let census = space.census.filter(|_| !space.is_outdated)?;
    let groups = census.by_two_segments().into_iter();
    let mut prefixes: Vec<_> = groups
        .map(|(prefix, tally)| (format!("\"{}\"", prefix.escape_ascii()), tally.total()))
        .collect();
    prefixes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    prefixes.truncate(3);
    Some(doctor::Space {
        prefixes,
        old_bytes: census.total().old_bytes,
    })
}

/// Refreshes the doctor's results that the console shows. If the checks hang, the console keeps showing the previous
/// results.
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

/// Starts the checks if the last result is older than `age_max`. Returns true if the caller can expect a new result.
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
    let host = host(common);
    let shared = &common.shared;
    let facts = evidence::facts(common, Some(host.clone()));
    let readings = common
        .metrics
        .findings
        .last
        .borrow()
        .as_ref()
        .map(|last| last.readings.clone());
    let mut readings = readings.unwrap_or_default();
    let window = window(&mut readings, &metrics_page::page(common), Instant::now());
    let mut cluster = evidence::cluster(common);
    if let Some(own) = cluster
        .members
        .iter_mut()
        .find(|member| member.id == shared.member_id)
    {
        own.status = window.after.status();
        own.metrics = Some(window.clone());
        own.host = Some(host.clone());
    }
    let report = doctor::examine(&cluster, Scope::Member);
    let mut page = json!(report);
    page["facts"] = json!(facts);
    let withheld = |findings: &[Finding]| findings.iter().map(Finding::withheld).collect::<Vec<_>>();
    let mut public = json!(report);
    (public["findings"], public["ignored"]) = (
        json!(withheld(&report.findings)),
        json!(withheld(&report.ignored)),
    );
    Examination {
        public_page: format!("{public}\n").into(),
        ended: Instant::now(),
        page: format!("{page}\n").into(),
        report,
        facts: Examined {
            host,
            metrics: window,
        },
        readings,
    }
}

fn host(common: &Common) -> doctor::Host {
    // Don't compare the member's data with the backups until it has caught up. Before that, it is normal for its data
    // to be older than the backups.
    let backups = common.backups.as_ref().filter(|_| common.shared.is_ready());
    let fence = common.fencing.current();
    // The lock must not be held while we read files, because the disk may hang.
    let roster = mutex::lock(&common.metrics.findings.roster).clone();
    let mut process = doctor_host::of_this_process(&common.config);
    process
        .settings
        .insert("limits-file".to_owned(), common.shared.limits.rules().summary());
    doctor::Host {
        failing_jobs: (common.shared.chores.failing().into_iter())
            .map(|(task, error)| (task.to_owned(), error))
            .collect(),
        fenced_for: fence.reason(),
        evicted: fence.standing.evicted,
        roster,
        earlier_data: backups
            .into_iter()
            .flat_map(|status| mutex::lock(status).earlier_data())
            .map(|earlier| doctor::EarlierData {
                is_refounded: earlier.is_refounded
                    && common.metrics.findings.has_founded_cluster.get().is_some(),
                ..earlier
            })
            .collect(),
        backup_target: (common.config.backup.as_ref())
            .map(|backup| (backup.target.clone(), common.shared.cluster_id)),
        growth_bytes_per_second: common.console.growth_bytes_per_second(),
        wal_is_stalled: common.shared.raft_status.wal_is_stalled(),
        data_file_is_stalled: common.shared.raft_status.data_file_is_stalled(),
        journal: journal_facts::collect(common),
        ..process
    }
}

/// Pairs the current metrics page with an earlier copy, so that the checks can see how the metrics have changed. We use
/// a copy that is at least a minute old if there is one, no matter how often this is called.
fn window(readings: &mut Vec<(Instant, String)>, page: &str, now: Instant) -> Window {
    // To save memory, drop the series whose value is 0, which is most of them. The checks treat a missing counter as 0.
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
        let start = Instant::now();
        let mut readings = Vec::new();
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
