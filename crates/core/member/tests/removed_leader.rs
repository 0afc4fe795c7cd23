//! The leader of two members is removed. Until the other member knows that the removal is committed, it believes that it
//! needs the leader for a quorum, so the leader must not leave before then.

use std::time::Duration;

use api::raftpb::{ConfChange, ConfChangeType};
use member::frontend::RaftRequest;
use member::{Router, ToRaft};

use crate::driver::requests::put;
use crate::driver::trio::{Trio, others};

fn propose_removal(trio: &mut Trio, leader: usize, removed: usize) {
    let id = trio.id(removed).0;
    let change = ConfChange {
        id: Some(id),
        r#type: Some(ConfChangeType::ConfChangeRemoveNode as i32),
        node_id: Some(id),
        context: None,
    };
    let request = RaftRequest::ProposeConfChange { id, change };
    trio.members[leader]
        .queues
        .to_raft(ToRaft::Requests(vec![request]));
    trio.pass(Duration::from_millis(200));
}

#[test]
fn the_last_member_continues_although_it_misses_the_news_of_the_commit() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let [last, gone] = others(leader);
    trio.paused.insert(gone);
    propose_removal(&mut trio, leader, gone);
    // Let the removal reach the other member, but hold back its commit until we are dropping the appends that would
    // announce it.
    trio.members[leader].wal_is_frozen = true;
    propose_removal(&mut trio, leader, leader);
    trio.lost = Some(raft::MessageKind::Append);
    trio.members[leader].wal_is_frozen = false;
    trio.until("the leader hands over", |trio| {
        trio.logged(leader, "leadership transfer finished") == 1
    });
    trio.paused.insert(leader);
    trio.lost = None;
    trio.call(last, put("alone", ""));
}
