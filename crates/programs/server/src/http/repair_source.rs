//! Answers a member that is repairing its data file (see `recovery::repair`).
//!
//! Anybody who can reach the peer port may ask, so the response never contains data. We send the copy as an ordinary
//! snapshot to the URLs that the member list has for that member, and only while it isn't running.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use api::etcdserverpb::AlarmType;
use rafthttp::{HttpResponse, Responder};
use recovery::repair::{Obstacle, Request, Witness, offer};
use types::Term;

use crate::front_thread::Common;
use crate::peer_codec::REPAIRING_HEADER;

/// Responds from a thread of its own, because it has to read the WAL.
pub fn respond(common: &Arc<Common>, body: &[u8], responder: Responder) {
    static READING: Mutex<()> = Mutex::new(());
    let Ok(request) = serde_json::from_slice::<Request>(body) else {
        return responder.send(HttpResponse::error(400, "the request is invalid"));
    };
    if common.driver.is_leaving_for_repair.load(Ordering::SeqCst) {
        return responder.send(HttpResponse::error(503, "it is damaged too").with(REPAIRING_HEADER, "1"));
    }
    let common = common.clone();
    let run = move || {
        let answer = match READING.try_lock() {
            Ok(_turn) => answer(&common, &request),
            Err(_) => Err(Obstacle::Passing("it is answering another member".to_owned())),
        };
        responder.send(match answer {
            Ok(witness) => HttpResponse::error(200, &serde_json::json!(witness).to_string()),
            Err(Obstacle::Passing(text)) => HttpResponse::error(503, &text),
            Err(Obstacle::Lasting(text)) => HttpResponse::error(409, &text),
        });
    };
    // Without a thread, the connection closes, and the member asks again.
    drop(
        std::thread::Builder::new()
            .name("repair-source".into())
            .spawn(run),
    );
}

fn answer(common: &Common, request: &Request) -> Result<Witness, Obstacle> {
    let (shared, info, rows) = (
        &common.shared,
        common.shared.cluster_info(),
        common.views.load().db.clone(),
    );
    let passing = |text: &str| Err(Obstacle::Passing(text.to_owned()));
    if request.cluster_id != shared.cluster_id || info.removed.contains(&request.member_id) {
        return Err(Obstacle::Lasting(
            "this member doesn't belong to its cluster".to_owned(),
        ));
    }
    let is_corrupt = info
        .alarms
        .iter()
        .any(|alarm| alarm.alarm() == AlarmType::Corrupt);
    if rows.damage().is_some() {
        return passing("it is damaged too");
    } else if is_corrupt
        || shared.is_outvoted()
        || shared.counters.data_differs.get() > 0
        || shared.is_fenced()
    {
        return passing("its data is in doubt");
    } else if !rows.is_protected() {
        return passing("its data file has no checksums yet");
    } else if info.members.iter().all(|member| member.id != request.member_id) {
        return passing("it hasn't caught up yet");
    }
    let Some(index) = request.index else {
        return send_copy(common, request, rows);
    };
    let dirs = crate::auto_cluster::directories(&common.config, &disk::RealDisk::shared());
    offer(&dirs.disk, &dirs.wal_dir(), &rows, index)
}

fn send_copy(common: &Common, request: &Request, db: bbolt::Snapshot) -> Result<Witness, Obstacle> {
    if common.shared.active_since(request.member_id).is_some() {
        return Err(Obstacle::Passing(
            "it is still connected to this member".to_owned(),
        ));
    }
    let (index, term) = mvcc::schema::consistent_index(&db).map_err(recovery::Error::from)?;
    // No leader has term 1, so a member that has started in the meantime ignores the message.
    let (from, to) = (common.shared.member_id, request.member_id);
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
