//! Snapshots that arrive while the application is still busy with earlier work.

use raft::{ConfChange, ConfChangeKind, ConfState, Config, MessageKind, Raft, Restored, Snapshot};
use types::{LogIndex, MemberId, Term};

use crate::harness::{incoming, member_ids};

fn follower() -> Raft {
    let restored = Restored {
        conf_state: members(&[]),
        ..Restored::default()
    };
    Raft::new(Config::new(MemberId(1), 7), restored).unwrap()
}

fn members(learners: &[u64]) -> ConfState {
    ConfState {
        voters: member_ids(&[1, 2, 3]),
        learners: member_ids(learners),
        ..ConfState::default()
    }
}

/// Receives a snapshot from member 2 and persists it.
fn receive(raft: &mut Raft, index: u64, conf_state: ConfState) {
    let index = LogIndex(index);
    let mut message = incoming(MessageKind::Snapshot, Term(1));
    message.snapshot = Some(Snapshot {
        index,
        term: Term(1),
        conf_state,
        ..Snapshot::default()
    });
    raft.step(message).unwrap();
    let output = raft.poll().unwrap();
    assert_eq!(output.snapshot.unwrap().index, index);
    raft.persisted(output.write.unwrap());
}

#[test]
fn no_entries_are_applied_between_two_received_snapshots() {
    let mut raft = follower();
    receive(&mut raft, 10, members(&[]));
    receive(&mut raft, 20, members(&[]));
    raft.snapshot_installed(LogIndex(10));
    raft.applied(LogIndex(10));
    assert_eq!(raft.applied_index(), LogIndex(10));
    let mut append = incoming(MessageKind::Append, Term(1));
    (append.index, append.log_term, append.commit) = (LogIndex(20), Term(1), LogIndex(21));
    append.entries = vec![raft::Entry {
        term: Term(1),
        index: LogIndex(21),
        ..raft::Entry::default()
    }];
    raft.step(append).unwrap();
    assert_eq!(raft.poll().unwrap().committed, []);
    raft.snapshot_installed(LogIndex(20));
    assert_eq!(raft.poll().unwrap().committed[0].index, LogIndex(21));
}

#[test]
fn membership_changes_that_a_received_snapshot_contains_are_ignored() {
    let mut raft = follower();
    let add = |kind, id| ConfChange {
        kind,
        node_id: MemberId(id),
    };
    raft.apply_conf_change(LogIndex(4), add(ConfChangeKind::AddLearnerNode, 4))
        .unwrap();
    assert_eq!(raft.conf_state(), members(&[4]));
    receive(&mut raft, 10, members(&[5]));
    let left = raft.apply_conf_change(LogIndex(5), add(ConfChangeKind::AddLearnerNode, 3));
    assert_eq!(left.unwrap(), members(&[5]));
    let last = raft.apply_conf_change(LogIndex(10), add(ConfChangeKind::RemoveNode, 5));
    assert_eq!(last.unwrap(), members(&[5]));
    let next = raft.apply_conf_change(LogIndex(11), add(ConfChangeKind::AddLearnerNode, 6));
    assert_eq!(next.unwrap(), members(&[5, 6]));
}
