//! Answers a member that is repairing its data file (see `recovery::repair`).
//!
//! Anybody who can reach the peer port may ask, so the response never contains data. We send the copy as an ordinary
//! snapshot to the URLs that the member list has for that member, and only while it isn't running.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rafthttp::{HttpResponse, Responder};
use recovery::repair::{Obstacle, Request, Witness, offer};
use types::Term;

use crate::peers::codec::{LAGGING_HEADER, REPAIRING_HEADER};
use crate::requests::front_thread::Common;

/// How long we keep the other member waiting, in the hope of a better answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a comparison with the other voters shows that we aren't the odd one out.
const COMPARISON_LASTS: Duration = Duration::from_secs(60);

/// Our latest comparison on behalf of a repair.
enum Comparison {
    None,
    /// It is over once the counter of comparisons has passed this value.
    Running(u64),
    Finished(Instant),
}

/// Responds from a thread of its own, because it has to read the WAL.
pub fn respond(common: &Arc<Common>, body: &[u8], responder: Responder) {
    static TURN: Mutex<Comparison> = Mutex::new(Comparison::None);
    let Ok(request) = serde_json::from_slice::<Request>(body) else {
        return responder.send(HttpResponse::error(400, "the request is invalid"));
    };
    if common.driver.is_leaving_for_repair.load(Ordering::SeqCst) {
        return responder.send(HttpResponse::error(503, "it is damaged too").with(REPAIRING_HEADER, "1"));
    }
    let common = common.clone();
    let run = move || {
        let shared = &common.shared;
        let until = Instant::now() + PATIENCE;
        let is_lagging = || request.index > Some(shared.durable()) || shared.raft_status.a_disk_is_full();
        let answer = match TURN.try_lock() {
            Ok(mut comparison) => {
                let is_damaged = common.views.load().db.damage().is_some();
                while (!is_damaged && !comparison.is_recent(&common) || is_lagging())
                    && Instant::now() < until
                {
                    std::thread::sleep(PATIENCE / 100);
                }
                answer(&common, &request, !is_damaged && comparison.is_recent(&common))
            }
            Err(_) => Err(Obstacle::Passing("it is answering another member".to_owned())),
        };
        let response = match answer {
            Ok(witness) => HttpResponse::error(200, &serde_json::json!(witness).to_string()),
            Err(Obstacle::Passing(text)) => HttpResponse::error(503, &text),
            Err(Obstacle::Lasting(text)) => HttpResponse::error(409, &text),
        };
        responder.send(match is_lagging() {
            true => response.with(LAGGING_HEADER, "1"),
            false => response,
        });
    };
    // Without a thread, the connection closes, and the member asks again.
    drop(
        std::thread::Builder::new()
            .name("repair-source".into())
            .spawn(run),
    );
}

impl Comparison {
    /// Whether we have just compared our data with the others. Starts a comparison otherwise.
    fn is_recent(&mut self, common: &Common) -> bool {
        let finished = common.shared.counters.comparisons.get();
        let hurry = || member::Router::to_apply(&*common.driver, member::ToApply::Compare);
        match *self {
            Comparison::Finished(at) if at.elapsed() < COMPARISON_LASTS => {}
            // A snapshot from the leader may have interrupted it.
            Comparison::Running(before) if finished == before => hurry(),
            Comparison::Running(_) => *self = Comparison::Finished(Instant::now()),
            Comparison::None | Comparison::Finished(_) => {
                *self = Comparison::Running(finished);
                hurry();
            }
        }
        matches!(self, Comparison::Finished(_))
    }
}

fn answer(common: &Common, request: &Request, is_compared: bool) -> Result<Witness, Obstacle> {
    let shared = &common.shared;
    let info = common.shared.cluster_info();
    let rows = common.views.load().db.clone();
    let passing = |text: &str| Err(Obstacle::Passing(text.to_owned()));
    if request.cluster_id != shared.cluster_id || info.removed.contains(&request.member_id) {
        return Err(Obstacle::Lasting(
            "this member doesn't belong to its cluster".to_owned(),
        ));
    }
    if let Some(reason) = shared.why_no_source(&rows) {
        return passing(reason);
    } else if info.members.iter().all(|member| member.id != request.member_id) {
        return passing("it hasn't caught up yet");
    } else if !is_compared {
        return passing("it is comparing its data with the others");
    }
    let Some(index) = request.index else {
        return send_copy(common, request, rows);
    };
    let usual = || common.config.data_dir.join("member/wal");
    let wal_dir = common.config.wal_dir.clone().unwrap_or_else(usual);
    offer(&disk::RealDisk::shared(), &wal_dir, &rows, index)
}

fn send_copy(common: &Common, request: &Request, db: bbolt::Snapshot) -> Result<Witness, Obstacle> {
    if common.shared.active_since(request.member_id).is_some() {
        return Err(Obstacle::Passing(
            "it is still connected to this member".to_owned(),
        ));
    }
    let (index, term) = mvcc::schema::consistent_index(&db).map_err(recovery::Error::from)?;
    // No leader has term 1, so a member that has started in the meantime ignores the message.
    let from = common.shared.member_id;
    let to = request.member_id;
    let mut message = raft::Message::new(raft::MessageKind::Snapshot, to, from, Term(1));
    message.snapshot = Some(raft::Snapshot {
        index,
        term,
        ..raft::Snapshot::default()
    });
    let transfer = Box::new(member::SnapshotTransfer { message, db });
    member::Router::to_peer(&*common.driver, member::ToPeer::Snapshot(transfer));
    Ok(Witness {
        index,
        fingerprint: 0,
        term: Some(term),
    })
}
