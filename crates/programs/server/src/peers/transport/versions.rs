//! While this member is the leader, polls the other members for their versions, from which it decides the cluster
//! version (etcd: etcdserver/cluster_util.go, getMembersVersions). On every member, the same task also keeps
//! `peer_kinds` up to date.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use api::url::Url;
use api::version::Version;
use gocompat::quote;
use logging::Log;
use member::{RaftRequest, Router, ToApply, ToRaft};
use mutex::lock;
use rafthttp::{Call, HttpResponse, TransportTask};
use serde_json::Value;
use types::{MemberId, Term};

use super::Peers;
use crate::background::fencing::{Fencing, STANDING_HEADER};
use crate::driver::Driver;

/// How often the leader polls the members' versions (etcd: server.go, monitorVersionInterval).
const ROUND_INTERVAL: Duration = Duration::from_secs(4);
/// How often this task checks for a new leader or member.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a member may take to respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The term, the leader and the member IDs. If any of them changes, we poll the versions again immediately.
type ClusterState = (Term, MemberId, Vec<MemberId>);

/// Creates the task that polls the members' versions. It runs on the transport's thread, and also keeps an eye on the
/// downloads of read replicas.
pub fn task(peers: Arc<Peers>) -> TransportTask {
    Box::new(move |_| {
        Box::pin(async move {
            let mut last_round: Option<(ClusterState, Instant)> = None;
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let Some(driver) = peers.driver.upgrade() else {
                    return;
                };
                let shared = &peers.options.shared;
                if let Some(transport) = driver.transport() {
                    driver.peer_kinds.refresh(shared, transport);
                }
                peers.protect_quota(&driver);
                let term = shared.raft_status.term();
                let leader = shared.raft_status.leader();
                let cluster_info = shared.cluster_info();
                let members: Vec<MemberId> = cluster_info.members.iter().map(|member| member.id).collect();
                let leads = leader == shared.member_id;
                if members.len() < 2 || !leads && !shared.is_fenced() {
                    last_round = None;
                    continue;
                }
                let state = (term, leader, members);
                let is_due = last_round
                    .as_ref()
                    .is_none_or(|(before, at)| *before != state || at.elapsed() >= ROUND_INTERVAL);
                if is_due {
                    last_round = Some((state, Instant::now()));
                    match leads {
                        true => request_versions(&driver, &peers),
                        false => warn_leader(&driver, &peers, leader),
                    }
                }
            }
        })
    })
}

/// Asks a member for its version. The request and the response both say what their sender knows of other clusters.
fn version_call(fencing: &Fencing) -> Call {
    Call {
        headers: vec![(STANDING_HEADER.to_owned(), fencing.header())],
        ..Call::get("/version", REQUEST_TIMEOUT)
    }
}

/// Tells the leader what a fenced follower knows. The leader's own polls miss a follower whose name now leads elsewhere.
///
/// etcd knows no fences, and would go on serving its clients, so we take the leadership from it.
fn warn_leader(driver: &Arc<Driver>, peers: &Peers, leader: MemberId) {
    let Some(transport) = driver.transport() else {
        return;
    };
    for url in transport.urls_of(leader) {
        let driver = Arc::downgrade(driver);
        let fencing = peers.options.fencing.clone();
        let to = peers.options.shared.member_id;
        transport.call(url, version_call(&fencing), move |response| {
            let is_unaware =
                response.is_ok_and(|it| version_of(&it).is_some() && it.header(STANDING_HEADER).is_none());
            let is_replaced = fencing.current().standing.is_replaced();
            if let Some(driver) = driver.upgrade().filter(|_| is_unaware && is_replaced) {
                driver.to_raft(ToRaft::Requests(vec![RaftRequest::TransferLeader { to }]));
                driver.run_stages();
            }
        });
    }
}

/// The versions received so far in one round of polling, and how many responses are still missing.
struct Round {
    versions: BTreeMap<MemberId, Version>,
    missing: usize,
}

fn request_versions(driver: &Arc<Driver>, peers: &Peers) {
    let Some(transport) = driver.transport() else {
        return;
    };
    let cluster_info = peers.options.shared.cluster_info();
    let others: Vec<(MemberId, Vec<Url>)> = cluster_info
        .members
        .iter()
        .filter(|member| member.id != peers.options.shared.member_id)
        .map(|member| (member.id, transport.urls_of(member.id)))
        .collect();
    let round = Arc::new(Mutex::new(Round {
        versions: BTreeMap::new(),
        missing: others.len(),
    }));
    for (id, urls) in others {
        let round = round.clone();
        let driver = Arc::downgrade(driver);
        let driver_of_round = driver.clone();
        let done = move |version: Option<Version>| {
            let mut round = lock(&round);
            round.missing -= 1;
            if let Some(version) = version {
                round.versions.insert(id, version);
            }
            if round.missing == 0
                && let Some(driver) = driver.upgrade()
            {
                driver.to_apply(ToApply::PeerVersions(std::mem::take(&mut round.versions)));
                driver.run_stages();
            }
        };
        let request = VersionRequest {
            driver: driver_of_round.clone(),
            log: peers.options.log.clone(),
            fencing: peers.options.fencing.clone(),
            id,
        };
        request.send(urls.into(), Box::new(done), "it has no URL".to_owned());
    }
}

/// Requests the version of one member, one URL after the other (etcd: cluster_util.go, getVersion).
struct VersionRequest {
    driver: Weak<Driver>,
    log: Log,
    fencing: Arc<Fencing>,
    id: MemberId,
}

type Done = Box<dyn FnOnce(Option<Version>) + Send>;

impl VersionRequest {
    fn send(self, mut urls: VecDeque<Url>, done: Done, last: String) {
        let hex = format!("{:x}", self.id);
        let driver = self.driver.upgrade();
        let transport = driver.as_ref().and_then(|driver| driver.transport());
        let (Some(url), Some(transport)) = (urls.pop_front(), transport) else {
            let line = self.log.warn("failed to get version");
            line.text("remote-member-id", &hex).error(last).emit();
            return done(None);
        };
        let address = format!("{url}/version");
        transport.call(url, version_call(&self.fencing), move |response| {
            let (text, error) = match response {
                Ok(response) => match version_of(&response) {
                    Some(version) => {
                        self.fencing
                            .hear(response.header(STANDING_HEADER).unwrap_or_default());
                        return done(Some(version));
                    }
                    None => {
                        let error = format!("the response has no version, status {}", response.status);
                        ("failed to unmarshal response", error)
                    }
                },
                Err(error) => {
                    let error = format!("Get {}: {error}", quote(&address));
                    ("failed to reach the peer URL", error)
                }
            };
            let line = self.log.warn(text).text("address", &address);
            line.text("remote-member-id", &hex).error(&error).emit();
            self.send(urls, done, error);
        });
    }
}

fn version_of(response: &HttpResponse) -> Option<Version> {
    let value: Value = serde_json::from_slice(&response.body).ok()?;
    let version = value["etcdserver"].as_str().filter(|_| response.status == 200)?;
    version.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_read_from_the_response_of_every_release_line() {
        let version = |status, body: &'static str| {
            version_of(&HttpResponse {
                status,
                body: body.into(),
                ..HttpResponse::default()
            })
        };
        assert_eq!(
            version(200, r#"{"etcdserver":"3.5.33","etcdcluster":"3.5.0"}"#),
            Some(Version::new(3, 5, 33))
        );
        assert_eq!(
            version(
                200,
                r#"{"etcdserver":"3.7.1","etcdcluster":"not_decided","storage":"3.5.0"}"#
            ),
            Some(Version::new(3, 7, 1))
        );
        assert_eq!(version(404, r#"{"etcdserver":"3.7.1"}"#), None);
        for body in ["", "[]", "{}", r#"{"etcdserver":"what"}"#] {
            assert_eq!(version(200, body), None, "{body}");
        }
    }
}
