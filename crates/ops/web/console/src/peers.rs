//! Fetches reports from the other members over their peer URLs.
//!
//! The browser only ever talks to one member, which gathers the figures of the others on its behalf. Results are cached
//! briefly, and the last report of an unreachable member is kept so that the console can still show it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use member::MemberInfo;
use mutex::lock;
use serde::de::DeserializeOwned;
use types::MemberId;

use crate::source::{Member, PeerState};

/// How long a result is shared among all open consoles, so that opening more of them adds no load.
pub(crate) const CACHE_AGE_MAX: Duration = Duration::from_secs(2);

/// The last known figures of another member.
pub(crate) struct PeerReport<R> {
    pub id: MemberId,
    pub name: String,
    pub value: Option<R>,
    /// When `value` arrived.
    pub at_ms: Option<u64>,
    pub state: PeerState,
}

/// The latest round of requests for each report name.
#[derive(Default)]
pub(crate) struct Peers(Mutex<BTreeMap<&'static str, Arc<Mutex<Round>>>>);

#[derive(Default)]
struct Round {
    ended: Option<Instant>,
    reports: Vec<PeerReport<Bytes>>,
}

impl Peers {
    /// Asks all other members in parallel for the report called `name`. If the last round of requests was recent,
    /// returns its results instead.
    pub fn ask<R: DeserializeOwned>(&self, member: &dyn Member, name: &'static str) -> Vec<PeerReport<R>> {
        let round = lock(&self.0).entry(name).or_default().clone();
        let mut round = lock(&round);
        if round.ended.is_none_or(|ended| ended.elapsed() >= CACHE_AGE_MAX) {
            round.reports = ask_all(member, name, &round.reports);
            round.ended = Some(Instant::now());
        }
        let reports = round.reports.iter().map(|report| {
            let value: Option<R> = report
                .value
                .as_ref()
                .and_then(|body| serde_json::from_slice(body).ok());
            PeerReport {
                id: report.id,
                name: report.name.clone(),
                at_ms: report.at_ms.filter(|_| value.is_some()),
                state: match report.state {
                    // We couldn't parse the report, probably because that member runs another release.
                    PeerState::Reported if value.is_none() => PeerState::NotReported,
                    state => state,
                },
                value,
            }
        });
        reports.collect()
    }
}

fn ask_all(member: &dyn Member, name: &str, before: &[PeerReport<Bytes>]) -> Vec<PeerReport<Bytes>> {
    let shared = member.shared();
    let info = shared.cluster_info();
    let report = |peer: &MemberInfo, result: Result<Bytes, PeerState>| {
        let (state, value, at_ms) = match (result, before.iter().find(|old| old.id == peer.id)) {
            (Ok(body), _) => (PeerState::Reported, Some(body), Some(member.now_ms())),
            (Err(state @ PeerState::Unreachable), Some(old)) => (state, old.value.clone(), old.at_ms),
            (Err(state), _) => (state, None, None),
        };
        PeerReport {
            id: peer.id,
            name: peer.name.clone(),
            value,
            at_ms,
            state,
        }
    };
    thread::scope(|scope| {
        let others = info.members.iter().filter(|peer| peer.id != shared.member_id);
        let asked: Vec<_> = others
            .map(|peer| {
                (
                    peer,
                    thread::Builder::new().spawn_scoped(scope, || member.ask_peer(peer, name)),
                )
            })
            .collect();
        let reports = asked.into_iter().map(|(peer, thread)| {
            let result = thread.ok().and_then(|thread| thread.join().ok());
            report(peer, result.unwrap_or(Err(PeerState::Unreachable)))
        });
        reports.collect()
    })
}
