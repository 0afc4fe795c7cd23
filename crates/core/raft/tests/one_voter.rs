//! A cluster of one voter: elections, writes, reads and restarts without other members.

use bytes::Bytes;
use raft::{
    ConfChange, ConfChangeKind, Config, Entry, EntryKind, Fatal, HardState, Output, Raft, ReadState,
    Restored, Role,
};
use types::{LogIndex, MemberId, Term};

use crate::harness::voters;

fn lone(hard_state: HardState, entries: Vec<Entry>, applied: u64) -> Raft {
    Raft::new(
        Config::new(MemberId(1), 7),
        Restored {
            hard_state,
            conf_state: voters(1),
            entries,
            applied: LogIndex(applied),
            ..Restored::default()
        },
    )
    .unwrap()
}

fn state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState {
        term: Term(term),
        vote: MemberId(vote),
        commit: LogIndex(commit),
    }
}

fn entry(term: u64, index: u64, data: &'static str) -> Entry {
    Entry {
        kind: EntryKind::Normal,
        term: Term(term),
        index: LogIndex(index),
        data: Bytes::from_static(data.as_bytes()),
    }
}

/// Polls until there is no more work, immediately reporting each write as durable and each committed entry as applied.
/// Returns the committed entries.
fn settle(raft: &mut Raft) -> Vec<Entry> {
    let mut committed = Vec::new();
    while let Some(output) = raft.poll() {
        if let Some(write) = output.write {
            raft.persisted(write);
        }
        if let Some(last) = output.committed.last() {
            raft.applied(last.index);
        }
        committed.extend(output.committed);
    }
    committed
}

#[test]
fn a_lone_voter_leads_and_commits_as_soon_as_its_disk_allows() {
    let mut raft = lone(HardState::default(), Vec::new(), 0);
    assert_eq!(raft.poll(), None);
    raft.campaign();
    let Output {
        write, hard_state, ..
    } = raft.poll().unwrap();
    assert_eq!((write, hard_state), (Some(1), Some(state(1, 1, 0))));
    assert_eq!(raft.soft_state().role, Role::Candidate);
    raft.persisted(1);
    assert_eq!(raft.soft_state().role, Role::Leader);

    raft.propose(vec![Bytes::from_static(b"a"), Bytes::from_static(b"b")])
        .unwrap();
    let Output {
        write,
        entries,
        committed,
        soft_state,
        ..
    } = raft.poll().unwrap();
    assert_eq!(write, Some(2));
    assert_eq!(entries, vec![entry(1, 1, ""), entry(1, 2, "a"), entry(1, 3, "b")]);
    assert_eq!(committed, vec![]);
    assert_eq!(soft_state.unwrap().leader, MemberId(1));
    assert_eq!(raft.poll(), None);
    assert_eq!(raft.lone_commit(), None);

    raft.persisted(2);
    let Output {
        write,
        hard_state,
        committed,
        ..
    } = raft.poll().unwrap();
    assert_eq!((write, hard_state.unwrap().commit), (None, LogIndex(3)));
    assert_eq!(committed.len(), 3);
    assert_eq!(raft.lone_commit(), Some(LogIndex(3)));
    raft.applied(LogIndex(3));
    assert_eq!(
        (raft.applied_index(), raft.durable_index()),
        (LogIndex(3), LogIndex(3))
    );
    assert_eq!(raft.poll(), None);
}

#[test]
fn each_of_two_overlapping_writes_commits_its_own_entries() {
    let mut raft = lone(HardState::default(), Vec::new(), 0);
    raft.campaign();
    settle(&mut raft);
    raft.propose(vec![Bytes::from_static(b"a")]).unwrap();
    let first = raft.poll().unwrap().write.unwrap();
    raft.propose(vec![Bytes::from_static(b"b")]).unwrap();
    let second = raft.poll().unwrap().write.unwrap();
    raft.persisted(first);
    assert_eq!(raft.poll().unwrap().committed, vec![entry(1, 2, "a")]);
    raft.persisted(second);
    assert_eq!(raft.poll().unwrap().committed, vec![entry(1, 3, "b")]);
    raft.persisted(second);
    assert_eq!(raft.poll(), None);
}

#[test]
fn reads_wait_for_the_first_commit_of_the_term() {
    // Entry 2 was acknowledged before the restart, but the commit index on disk is older. Only a commit in the new term
    // shows that entry 2 is committed.
    let hard_state = state(1, 1, 1);
    let mut raft = lone(hard_state, vec![entry(1, 1, ""), entry(1, 2, "a")], 1);
    assert!(raft.read_index(8).is_err());
    raft.campaign();
    let write = raft.poll().unwrap().write.unwrap();
    raft.persisted(write);
    raft.read_index(9).unwrap();
    let output = raft.poll().unwrap();
    assert_eq!(output.read_states, vec![]);
    assert_eq!(raft.lone_commit(), None);
    raft.persisted(output.write.unwrap());
    let output = raft.poll().unwrap();
    assert_eq!(
        output.read_states,
        vec![ReadState {
            context: 9,
            index: LogIndex(3)
        }]
    );
    assert_eq!(output.committed, vec![entry(1, 2, "a"), entry(2, 3, "")]);
    raft.read_index(10).unwrap();
    assert_eq!(
        raft.poll().unwrap().read_states,
        vec![ReadState {
            context: 10,
            index: LogIndex(3)
        }]
    );
}

#[test]
fn bootstrap_hands_out_the_first_membership_changes() {
    let mut raft = Raft::bootstrap(
        Config::new(MemberId(1), 7),
        vec![(MemberId(1), Bytes::from_static(b"add 1"))],
    )
    .unwrap();
    raft.campaign();
    assert_eq!(
        raft.soft_state().role,
        Role::Follower,
        "the change is committed but not applied"
    );
    let output = raft.poll().unwrap();
    assert_eq!(output.hard_state, Some(state(1, 0, 1)));
    assert_eq!(output.entries.len(), 1);
    assert_eq!(output.committed, vec![], "the only disk does not have it yet");
    raft.persisted(output.write.unwrap());
    let output = raft.poll().unwrap();
    assert_eq!(output.committed[0].kind, EntryKind::ConfChange);
    let conf_state = raft
        .apply_conf_change(
            LogIndex(1),
            ConfChange {
                node_id: MemberId(1),
                ..ConfChange::default()
            },
        )
        .unwrap();
    assert_eq!(conf_state.voters, vec![MemberId(1)]);
    raft.applied(LogIndex(1));
    raft.campaign();
    settle(&mut raft);
    assert_eq!(
        (raft.soft_state().role, raft.term(), raft.commit_index()),
        (Role::Leader, Term(2), LogIndex(2))
    );
}

#[test]
fn a_new_cluster_can_start_from_a_restored_state() {
    let change = Entry {
        kind: EntryKind::ConfChange,
        ..entry(1, 1, "")
    };
    let mut raft = lone(state(1, 0, 1), vec![change], 1);
    raft.campaign();
    assert_eq!(settle(&mut raft), vec![entry(2, 2, "")]);
    assert_eq!(raft.soft_state().role, Role::Leader);
}

#[test]
fn a_lone_voter_is_elected_within_two_election_timeouts() {
    let mut raft = lone(HardState::default(), Vec::new(), 0);
    let mut ticks = 0;
    while raft.soft_state().role != Role::Leader {
        raft.tick();
        settle(&mut raft);
        ticks += 1;
        assert!(ticks < 20);
    }
    assert!(ticks >= 10);
    for _ in 0..100 {
        raft.tick();
        assert_eq!(
            raft.poll(),
            None,
            "an idle leader without followers has nothing to do"
        );
    }
}

#[test]
fn a_member_restarts_from_the_snapshot_or_from_the_data_file() {
    let log = || vec![entry(1, 1, ""), entry(1, 2, "a"), entry(2, 3, "b")];
    // When restarting from the snapshot, all entries after it are delivered for applying again.
    let mut raft = lone(state(2, 1, 3), log(), 0);
    assert_eq!(settle(&mut raft).len(), 3);
    // When restarting from the data file, its applied index may be ahead of the commit index in the WAL, so the commit
    // index is raised to match.
    let mut raft = lone(state(2, 1, 1), log(), 3);
    assert_eq!(raft.commit_index(), LogIndex(3));
    let output = raft.poll().unwrap();
    assert_eq!(
        (output.write, output.hard_state.unwrap().commit, output.committed),
        (None, LogIndex(3), vec![])
    );
}

#[test]
fn the_last_entry_sets_the_term_if_the_hard_state_was_lost() {
    let mut raft = lone(state(3, 1, 1), vec![entry(1, 1, ""), entry(5, 2, "")], 1);
    let output = raft.poll().unwrap();
    assert_eq!((output.write, output.hard_state), (Some(1), Some(state(5, 0, 1))));
}

#[test]
fn compaction_keeps_entries_that_are_not_applied() {
    let mut raft = lone(state(2, 1, 2), vec![entry(1, 1, ""), entry(1, 2, "a")], 1);
    assert_eq!(raft.compact(LogIndex(9)), LogIndex(1));
    assert_eq!(
        (
            raft.first_index(),
            raft.term_at(LogIndex(1)),
            raft.term_at(LogIndex::ZERO)
        ),
        (LogIndex(2), Some(Term(1)), None)
    );
    assert_eq!(raft.entries(LogIndex::ZERO, u64::MAX), vec![entry(1, 2, "a")]);
}

#[test]
fn a_damaged_raft_log_is_rejected() {
    let refuse = |hard_state, entries: Vec<Entry>, applied, text: &str| {
        let restored = Restored {
            hard_state,
            conf_state: voters(1),
            entries,
            applied: LogIndex(applied),
            ..Restored::default()
        };
        let error = Raft::new(Config::new(MemberId(1), 7), restored).unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
    };
    refuse(state(1, 0, 1), vec![], 0, "commit 1 is beyond the last entry 0");
    refuse(state(1, 0, 0), vec![], 1, "applied 1 is beyond the last entry 0");
    refuse(
        state(1, 0, 0),
        vec![entry(1, 2, "")],
        0,
        "entry 2 follows entry 0",
    );
    refuse(
        state(2, 0, 0),
        vec![entry(2, 1, ""), entry(1, 2, "")],
        0,
        "falls from 2 to 1 at entry 2",
    );
    let joint = Entry {
        kind: EntryKind::ConfChangeV2,
        ..entry(1, 1, "")
    };
    refuse(state(1, 0, 0), vec![joint], 0, "ConfChangeV2 at index 1");
}

#[test]
fn settings_that_contradict_each_other_are_rejected() {
    let refuse = |change: fn(&mut Config), text: &str| {
        let mut config = Config::new(MemberId(1), 7);
        change(&mut config);
        let error = Raft::new(config, Restored::default()).unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
    };
    refuse(|config| config.id = MemberId::NONE, "id");
    refuse(|config| config.heartbeat_ticks = 0, "heartbeat_ticks");
    refuse(|config| config.election_ticks = 1, "election_ticks");
    refuse(|config| config.election_ticks = u32::MAX, "too large");
    refuse(|config| config.inflight_messages_max = 0, "inflight_messages_max");
    refuse(|config| config.inflight_bytes_max = 1, "inflight_bytes_max");
    refuse(|config| config.reads_max = 0, "reads_max");
}

#[test]
fn the_last_voter_cannot_be_removed() {
    let mut raft = lone(HardState::default(), Vec::new(), 0);
    for kind in [ConfChangeKind::RemoveNode, ConfChangeKind::AddLearnerNode] {
        let error = raft
            .apply_conf_change(
                LogIndex(1),
                ConfChange {
                    kind,
                    node_id: MemberId(1),
                },
            )
            .unwrap_err();
        assert_eq!(error, Fatal::LastVoter { id: MemberId(1) });
        assert_eq!(raft.conf_state().voters, vec![MemberId(1)]);
    }
    let unknown = ConfChange {
        kind: ConfChangeKind::RemoveNode,
        node_id: MemberId(9),
    };
    assert_eq!(
        raft.apply_conf_change(LogIndex(2), unknown).unwrap().voters,
        vec![MemberId(1)]
    );
}

#[test]
fn entry_sizes_are_those_of_protobuf() {
    let check = |kind, term, index, data: usize, expected| {
        let entry = Entry {
            kind,
            term: Term(term),
            index: LogIndex(index),
            data: Bytes::from(vec![0; data]),
        };
        assert_eq!(entry.encoded_bytes(), expected);
    };
    check(EntryKind::Normal, 0, 0, 0, 0);
    check(EntryKind::Normal, 1, 127, 0, 4);
    check(EntryKind::ConfChange, 1, 128, 1, 2 + 2 + 3 + 3);
    check(EntryKind::Normal, u64::MAX, 1, 200, 11 + 2 + 3 + 200);
}
