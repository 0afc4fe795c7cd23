//! Tests the removal of the leader from a two-member cluster. The leader must keep running until the other member has
//! learned that the removal is committed, because until then that member still needs the leader for a quorum.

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
    // Freeze the leader's WAL so that the removal reaches the follower but can't be committed yet. Then start dropping
    // append messages before unfreezing it, so that the follower isn't told about the commit.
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
