//! Tests catch-up reads. After a follower has received a snapshot, it still needs the entries that were written during
//! the transfer, and the leader reads those from its WAL. The follower gets another snapshot only if the WAL no longer
//! has them.

use bytes::Bytes;
use raft::{CatchUpRead, ConfState, Config, Entry, Message, MessageKind, Raft, Restored};
use types::{LogIndex, MemberId, Term};

use crate::harness::{incoming, voters};

/// A leader that is the only voter, with member 2 as its learner. `disk` holds every entry that it has written.
struct Leader {
    raft: Raft,
    disk: Vec<Entry>,
    sent: Vec<Message>,
}

impl Leader {
    fn new() -> Leader {
        let conf_state = ConfState {
            voters: vec![MemberId(1)],
            learners: vec![MemberId(2)],
            ..ConfState::default()
        };
        let restored = Restored {
            conf_state,
            ..Restored::default()
        };
        let mut raft = Raft::new(Config::new(MemberId(1), 7), restored).unwrap();
        raft.enable_catch_up_reads();
        raft.campaign();
        let mut leader = Leader {
            raft,
            disk: Vec::new(),
            sent: Vec::new(),
        };
        leader.settle();
        leader
    }

    fn settle(&mut self) {
        while let Some(output) = self.raft.poll() {
            self.disk.extend(output.entries);
            if let Some(write) = output.write {
                self.raft.persisted(write);
            }
            if let Some(last) = output.committed.last() {
                self.raft.applied(last.index);
            }
            let messages = output.messages.into_iter().map(|outgoing| outgoing.message);
            self.sent
                .extend(messages.filter(|message| message.kind != MessageKind::Heartbeat));
        }
    }

    /// Writes entries up to this index, and keeps the last two in memory.
    fn write_to(&mut self, index: u64) {
        while self.raft.last_index() < LogIndex(index) {
            self.raft.propose(vec![Bytes::from_static(b"data")]).unwrap();
            self.settle();
        }
        self.raft.compact(LogIndex(index - 2));
    }

    fn hear(&mut self, index: u64, reject: bool) {
        let mut answer = incoming(MessageKind::AppendResponse, self.raft.term());
        answer.index = LogIndex(index);
        answer.reject = reject;
        self.raft.step(answer).unwrap();
        self.settle();
    }

    /// Completes the leader's pending catch-up read, by giving it the entries from `disk` up to index `upto`.
    fn fetch(&mut self, upto: u64) -> CatchUpRead {
        let wanted = self.raft.take_catch_up_reads();
        assert_eq!(wanted.len(), 1, "{wanted:?}");
        let found = self.disk.iter();
        let found = found.filter(|entry| entry.index > wanted[0].previous && entry.index <= LogIndex(upto));
        self.raft.catch_up_read_done(wanted[0], found.cloned().collect());
        self.settle();
        wanted[0]
    }

    fn sent(&mut self) -> Vec<(MessageKind, u64, Vec<u64>)> {
        let sent = std::mem::take(&mut self.sent);
        sent.into_iter()
            .map(|message| {
                let indexes = message.entries.iter().map(|entry| entry.index.0).collect();
                (message.kind, message.index.0, indexes)
            })
            .collect()
    }
}

/// A leader whose learner has just installed a snapshot at index 10. In the meantime, 20 more entries were written.
fn behind_a_snapshot() -> Leader {
    let mut leader = Leader::new();
    leader.write_to(10);
    leader.sent();
    // Make the learner reject the appends until the leader has backed up to entries that are already compacted, which
    // forces it to send a snapshot.
    leader.hear(leader.raft.last_index().0, true);
    leader.hear(0, true);
    leader.raft.report_unreachable(MemberId(2));
    leader.hear(1, true);
    let snapshots = leader.sent();
    assert!(
        snapshots.iter().any(|sent| sent.0 == MessageKind::Snapshot),
        "{snapshots:?}"
    );
    leader.write_to(30);
    assert_eq!(
        Vec::from_iter(leader.raft.catch_up_indexes()),
        [(MemberId(2), LogIndex(10))]
    );
    leader.raft.report_snapshot(MemberId(2), true);
    leader.hear(10, false);
    leader
}

#[test]
fn entries_written_during_a_snapshot_transfer_come_from_the_wal() {
    let mut leader = behind_a_snapshot();
    assert_eq!(leader.sent(), []);
    let wanted = leader.fetch(20);
    assert_eq!((wanted.id.0, wanted.previous.0, wanted.last.0), (2, 10, 28));
    assert_eq!(leader.sent(), [(MessageKind::Append, 10, (11..=20).collect())]);
    // The next read is requested at once, and reaches up to the entries that are still in memory.
    let wanted = leader.fetch(28);
    assert_eq!(wanted.previous, LogIndex(20));
    assert_eq!(
        leader.sent(),
        [
            (MessageKind::Append, 20, (21..=28).collect()),
            (MessageKind::Append, 28, vec![29, 30]),
        ]
    );
    assert_eq!(leader.raft.take_catch_up_reads(), []);
}

#[test]
fn catch_up_reads_end_where_the_entries_in_memory_begin() {
    let mut leader = behind_a_snapshot();
    assert!(leader.raft.needs_catch_up_reads(MemberId(2)));
    assert!(!leader.raft.needs_catch_up_reads(MemberId(1)), "itself");
    assert!(!leader.raft.needs_catch_up_reads(MemberId(3)), "no member");
    leader.fetch(20);
    assert!(leader.raft.needs_catch_up_reads(MemberId(2)));
    leader.fetch(28);
    assert!(!leader.raft.needs_catch_up_reads(MemberId(2)));
    // The learner rejects an append because earlier messages were lost, so the leader has to read from the WAL again.
    leader.hear(20, true);
    assert!(leader.raft.needs_catch_up_reads(MemberId(2)));
    let newer = incoming(MessageKind::Heartbeat, leader.raft.term() + 1);
    leader.raft.step(newer).unwrap();
    assert!(
        !leader.raft.needs_catch_up_reads(MemberId(2)),
        "it is no longer the leader"
    );
}

#[test]
fn lost_catch_up_entries_are_sent_again() {
    let mut leader = behind_a_snapshot();
    // Fill the in-flight window, and then lose all those messages.
    for upto in 11..=14 {
        leader.fetch(upto);
    }
    leader.sent();
    assert_eq!(leader.raft.take_catch_up_reads(), []);
    let heard = incoming(MessageKind::HeartbeatResponse, leader.raft.term());
    leader.raft.step(heard).unwrap();
    leader.settle();
    assert_eq!(leader.sent(), [(MessageKind::Append, 14, vec![])]);
    // The leader has already sent an empty append to detect the loss, and must not send another for every new proposal.
    leader.write_to(31);
    assert_eq!(leader.sent(), []);
    leader.hear(14, true);
    assert_eq!(leader.fetch(20).previous, LogIndex(10));
}

#[test]
fn entries_that_are_not_in_the_wal_need_another_snapshot() {
    let mut leader = behind_a_snapshot();
    leader.fetch(0);
    assert_eq!(leader.sent(), [(MessageKind::Snapshot, 0, vec![])]);
    assert_eq!(leader.raft.take_catch_up_reads(), []);
}

#[test]
fn outdated_catch_up_reads_are_ignored() {
    let mut leader = behind_a_snapshot();
    let wanted = leader.raft.take_catch_up_reads()[0];
    for stale in [
        CatchUpRead {
            term: wanted.term + 1,
            ..wanted
        },
        CatchUpRead {
            previous: wanted.previous + 1,
            ..wanted
        },
        CatchUpRead {
            id: MemberId(3),
            ..wanted
        },
    ] {
        leader
            .raft
            .catch_up_read_done(stale, leader.disk[20..22].to_vec());
        leader.settle();
        assert_eq!(leader.sent(), []);
    }
}

#[test]
fn a_new_leader_waits_briefly_for_an_entry_of_its_term_before_it_sends_a_snapshot() {
    let restored = Restored {
        conf_state: voters(2),
        hard_state: raft::HardState {
            term: Term(1),
            vote: MemberId::NONE,
            commit: LogIndex(10),
        },
        snapshot_index: LogIndex(10),
        snapshot_term: Term(1),
        applied: LogIndex(10),
        ..Restored::default()
    };
    let mut config = Config::new(MemberId(1), 7);
    config.pre_vote = false;
    let ticks = config.election_ticks / 2;
    let mut leader = Leader {
        raft: Raft::new(config, restored).unwrap(),
        disk: Vec::new(),
        sent: Vec::new(),
    };
    leader.raft.enable_catch_up_reads();
    leader.raft.campaign();
    leader.settle();
    leader
        .raft
        .step(incoming(MessageKind::VoteResponse, Term(2)))
        .unwrap();
    leader.settle();
    leader.hear(10, true);
    // The new leader delays the snapshot until its first entry is applied, but it can't commit that entry without this
    // follower. After `ticks` ticks it must send the snapshot anyway.
    for _ in 0..ticks {
        assert!(leader.sent().iter().all(|sent| sent.0 != MessageKind::Snapshot));
        leader.raft.tick();
        leader
            .raft
            .step(incoming(MessageKind::HeartbeatResponse, Term(2)))
            .unwrap();
        leader.settle();
    }
    assert!(leader.sent().iter().any(|sent| sent.0 == MessageKind::Snapshot));
}
