//! Answers a member that is repairing its data file (see `recovery::repair`).
//!
//! Anybody who can reach the peer port may ask, so the response never contains data. We send the copy as an ordinary
//! snapshot to the URLs that the member list has for that member, and only if it is stopped or waiting for a copy.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rafthttp::{HttpResponse, Responder};
use recovery::repair::{Obstacle, Request, Status, Witness, offer};
use serde_json::json;
use types::{LogIndex, Term};

use crate::peers::codec::COPY_TERM;
use crate::peers::repair_calls::{connected_members, status_of};
use crate::requests::front_thread::Common;

/// How long we keep the other member waiting, in the hope of a better answer.
const PATIENCE: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(20);
/// How long a comparison with the other voters shows that we aren't the odd one out.
const COMPARISON_LASTS: Duration = Duration::from_secs(60);

/// What we have done for the other member.
enum Answer {
    Offered(Witness),
    /// Our data file, which ends with this entry, is on its way.
    CopySent {
        index: LogIndex,
        term: Term,
    },
}

/// Our latest comparison on behalf of a repair.
enum Comparison {
    None,
    /// It is over once the counter of comparisons has passed this value.
    Running(u64),
    Finished(Instant),
}

/// A request without a body asks for our [`Status`]. Any other gets a thread of its own, because it has to read the WAL.
pub fn respond(common: &Arc<Common>, body: &[u8], responder: Responder) {
    if body.is_empty() {
        return responder.send(HttpResponse::ok(&json!(status(common)).to_string()));
    }
    let Ok(request) = serde_json::from_slice::<Request>(body) else {
        return responder.send(HttpResponse::error(400, "the request is invalid"));
    };
    let common = common.clone();
    let run = move || responder.send(encode(answer_in_turn(&common, &request)));
    // Without a thread, the connection closes, and the member asks again.
    let thread = std::thread::Builder::new().name("repair-source".into());
    drop(thread.spawn(run));
}

fn encode(answer: Result<Answer, Obstacle>) -> HttpResponse {
    let body = match answer {
        Ok(Answer::Offered(witness)) => json!(witness),
        // Version 1.2 refuses a response that doesn't look like a witness, although it makes no use of this one.
        Ok(Answer::CopySent { index, term }) => json!({"index": index, "fingerprint": 0, "term": term}),
        Err(Obstacle::Passing(text)) => return HttpResponse::error(503, &text),
        Err(Obstacle::Lasting(text)) => return HttpResponse::error(409, &text),
    };
    HttpResponse::ok(&body.to_string())
}

fn status(common: &Common) -> Status {
    let shared = &common.shared;
    let rows = common.views.load().db.clone();
    Status {
        member_id: shared.member_id,
        copy_bytes: shared.why_no_source(&rows).is_none().then(|| rows.size()),
        awaits_copy: common.driver.copy_receiver.is_waiting(),
    }
}

/// Answers one member at a time, after a short wait if we have yet to compare our data or to catch up.
fn answer_in_turn(common: &Common, request: &Request) -> Result<Answer, Obstacle> {
    static TURN: Mutex<Comparison> = Mutex::new(Comparison::None);
    let Ok(mut comparison) = TURN.try_lock() else {
        return Err(Obstacle::Passing("it is answering another member".to_owned()));
    };
    let until = Instant::now() + PATIENCE;
    let is_damaged = common.views.load().db.damage().is_some();
    let mut has_asked_for_commit = false;
    loop {
        let is_compared = !is_damaged && comparison.poll(common);
        let missing = request.index.filter(|wanted| {
            let stored = mvcc::schema::consistent_index(&common.views.load().db);
            !stored.is_ok_and(|(index, _)| *wanted <= index)
        });
        if is_damaged || (is_compared && missing.is_none()) || Instant::now() >= until {
            return answer(common, request, is_compared);
        }
        // An entry that changes no row doesn't advance our file's index until the next commit. But the other member may be unable
        // to read its older entries, and then needs a witness and a copy that are as new as its log.
        if !has_asked_for_commit && missing.is_some_and(|wanted| wanted <= common.shared.applied()) {
            member::Router::to_apply(&*common.driver, member::ToApply::Commit);
            has_asked_for_commit = true;
        }
        std::thread::sleep(POLL_EVERY);
    }
}

impl Comparison {
    /// Whether we have just compared our data with the others. Starts a comparison otherwise.
    fn poll(&mut self, common: &Common) -> bool {
        let finished = common.shared.counters.comparisons.get();
        let request_comparison = || member::Router::to_apply(&*common.driver, member::ToApply::Compare);
        match *self {
            Comparison::Finished(at) if at.elapsed() < COMPARISON_LASTS => {}
            // Ask again, because a snapshot from the leader may have interrupted the comparison.
            Comparison::Running(before) if finished == before => request_comparison(),
            Comparison::Running(_) => *self = Comparison::Finished(Instant::now()),
            Comparison::None | Comparison::Finished(_) => {
                *self = Comparison::Running(finished);
                request_comparison();
            }
        }
        matches!(self, Comparison::Finished(_))
    }
}

/// The other member logs our obstacles, so in their texts "it" means us, and "this member" is the one that asks.
fn answer(common: &Common, request: &Request, is_compared: bool) -> Result<Answer, Obstacle> {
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
    let default_wal_dir = || common.config.data_dir.join("member/wal");
    let wal_dir = common.config.wal_dir.clone().unwrap_or_else(default_wal_dir);
    offer(&disk::RealDisk::shared(), &wal_dir, &rows, index).map(Answer::Offered)
}

fn send_copy(common: &Common, request: &Request, db: bbolt::Snapshot) -> Result<Answer, Obstacle> {
    let connected = connected_members(&common.shared);
    if let Some(member) = connected.iter().find(|it| it.id == request.member_id)
        && !status_of(&common.dialer, member).is_some_and(|status| status.awaits_copy)
    {
        let text = "it can't tell that this member is waiting for a copy";
        return Err(Obstacle::Passing(text.to_owned()));
    }
    let (index, term) = mvcc::schema::consistent_index(&db).map_err(recovery::Error::from)?;
    let from = common.shared.member_id;
    let to = request.member_id;
    let mut message = raft::Message::new(raft::MessageKind::Snapshot, to, from, COPY_TERM);
    message.snapshot = Some(raft::Snapshot {
        index,
        term,
        ..raft::Snapshot::default()
    });
    let transfer = Box::new(member::SnapshotTransfer { message, db });
    member::Router::to_peer(&*common.driver, member::ToPeer::Snapshot(transfer));
    Ok(Answer::CopySent { index, term })
}
