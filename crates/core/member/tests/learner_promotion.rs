//! Tests of learner promotion. The leader is a real member and the only voter, and the test plays the learner.

use std::path::PathBuf;
use std::time::Duration;

use api::error::{self, Status};
use api::raftpb::{ConfChange, ConfChangeType};
use bytes::Bytes;
use disk::mem::MemDisk;
use member::frontend::RaftRequest;
use member::{Config, ToRaft};
use raft::{Message, MessageKind};
use state_machine::{ChangeContext, Member};
use types::{LogIndex, MemberId};

use crate::driver::Driver;
use crate::driver::requests::put;

const LEARNER: MemberId = MemberId(0x77);

type Answer = Option<Result<Bytes, Status>>;

struct Leader {
    driver: Driver,
}

impl Leader {
    /// Starts a leader that has one learner, and whose raft log is `entries` entries long.
    fn start(entries: u64) -> Leader {
        let config = Config {
            data_dir: PathBuf::from("/data"),
            ..Config::default()
        };
        let mut driver = Driver::open(&MemDisk::new().shared(), &config, 1).unwrap();
        assert!(driver.until_ready());
        let mut leader = Leader { driver };
        let added = leader.change(ConfChangeType::ConfChangeAddLearnerNode, false);
        assert!(leader.answer(added).unwrap().is_ok());
        while leader.last_index() < LogIndex(entries) {
            leader.driver.call(put("k", "")).unwrap().unwrap();
        }
        assert_eq!(leader.last_index(), LogIndex(entries));
        leader
    }

    /// Returns the index of the leader's last entry. This equals its applied index, because the leader is the only
    /// voter, so all its entries are committed and applied.
    fn last_index(&self) -> LogIndex {
        self.driver.member.shared.applied()
    }

    /// Proposes a membership change, and returns its ID.
    fn change(&mut self, kind: ConfChangeType, is_promote: bool) -> u64 {
        let id = self.driver.next_id();
        let context = ChangeContext {
            member: Member {
                id: LEARNER,
                peer_urls: vec!["http://10.0.0.9:2380".into()],
                is_learner: !is_promote,
                name: String::new(),
                client_urls: Vec::new(),
            },
            is_promote,
        };
        let change = ConfChange {
            id: Some(id),
            r#type: Some(kind as i32),
            node_id: Some(LEARNER.0),
            context: Some(context.to_json().into()),
        };
        let ask = match is_promote {
            true => RaftRequest::Promote {
                id,
                change,
                refusal: None,
            },
            false => RaftRequest::ProposeConfChange { id, change },
        };
        let queues = &self.driver.queues;
        member::Router::to_raft(queues, ToRaft::Requests(vec![ask]));
        self.driver.settle();
        id
    }

    fn promote(&mut self) -> u64 {
        self.change(ConfChangeType::ConfChangeAddNode, true)
    }

    /// Makes the learner acknowledge all entries up to `index`.
    fn learner_has(&mut self, index: u64) {
        let shared = &self.driver.member.shared;
        let kind = MessageKind::AppendResponse;
        let mut message = Message::new(kind, shared.member_id, LEARNER, shared.raft_status.term());
        message.index = LogIndex(index);
        let message = ToRaft::Peer(Box::new(message));
        member::Router::to_raft(&self.driver.queues, message);
        self.driver.settle();
    }

    fn answer(&self, id: u64) -> Answer {
        self.driver.answers.get(&id).cloned()
    }
}

const NOT_READY: Answer = Some(Err(error::LEARNER_NOT_READY));

#[test]
fn a_promotion_waits_for_a_learner_that_has_almost_caught_up() {
    let mut leader = Leader::start(20);
    leader.learner_has(10);
    let promoted = leader.promote();
    assert_eq!(leader.answer(promoted), None);
    leader.learner_has(17);
    assert_eq!(leader.answer(promoted), None, "85 of 100");
    leader.learner_has(18);
    assert!(leader.answer(promoted).expect("90 of 100").is_ok());
}

#[test]
fn a_promotion_waits_at_most_half_a_second() {
    let mut leader = Leader::start(20);
    leader.learner_has(10);
    let promoted = leader.promote();
    leader.driver.advance(Duration::from_millis(400));
    assert_eq!(leader.answer(promoted), None);
    leader.driver.advance(Duration::from_millis(200));
    assert_eq!(leader.answer(promoted), NOT_READY);
    // A learner that has caught up is promoted at once.
    leader.learner_has(20);
    let promoted = leader.promote();
    assert!(leader.answer(promoted).unwrap().is_ok());
}

#[test]
fn a_promotion_of_a_learner_far_behind_is_refused_at_once() {
    let mut leader = Leader::start(20);
    let promoted = leader.promote();
    assert_eq!(
        leader.answer(promoted),
        NOT_READY,
        "the learner has acknowledged nothing"
    );
    let mut leader = Leader::start(100);
    leader.learner_has(35);
    let promoted = leader.promote();
    assert_eq!(leader.answer(promoted), NOT_READY, "65 entries are missing");
    leader.learner_has(36);
    let promoted = leader.promote();
    assert_eq!(leader.answer(promoted), None, "64 are not many");
}
