//! Tests the archiver decisions that the simulator doesn't cover: when a member takes its turn to upload, which
//! format it writes, and what happens after a member starts without its data.

use std::time::Duration;

use api::clock::Instant;
use types::{MemberId, Revision, Term};

use super::*;
use crate::{Chain, Folder, Inventory, LogFile, Point, RateLimit, Schedule};

const START: i64 = 1_000_000;

/// The archiver of the leader in a cluster of three. Because it is the leader, its turn to upload comes last. The other
/// members have no backup target.
struct Leader {
    archiver: Archiver,
    seen: Observation,
    now: Time,
}

impl Leader {
    fn new() -> Leader {
        let options = ArchiverOptions {
            cluster_id: 0,
            schedule: Schedule::parse("6h").unwrap(),
            log_schedule: Schedule::parse("1m"),
            backlog_bytes: 1000,
            rate_limit: None,
            member: String::new(),
            recipients: Default::default(),
            encrypt_to: String::new(),
            prunes: true,
        };
        let now = Time {
            monotonic: Instant::default(),
            unix_seconds: START,
        };
        let seen = Observation {
            is_ready: true,
            own: MemberId(1),
            leader: MemberId(1),
            running: vec![MemberId(2), MemberId(3)],
            has_peers: true,
            ..Observation::default()
        };
        let mut leader = Leader {
            archiver: Archiver::new(options, now),
            seen,
            now,
        };
        leader.apply(10, 5);
        leader
    }

    fn apply(&mut self, index: u64, revision: i64) {
        let seen = &mut self.seen;
        (seen.applied, seen.committed, seen.durable) = (LogIndex(index), LogIndex(index), LogIndex(index));
        (seen.applied_term, seen.revision) = (Term(2), Revision(revision));
    }

    /// Runs the archiver until it requests an action that `answer` doesn't handle. Returns the elapsed seconds and that
    /// action.
    fn until(
        &mut self,
        seconds_max: u64,
        mut answer: impl FnMut(&Action) -> Option<Outcome>,
    ) -> Option<(u64, Action)> {
        for second in 0..seconds_max {
            let mut inputs = vec![Input::Tick];
            while let Some(input) = inputs.pop() {
                for output in self.archiver.handle(input, &self.seen, self.now) {
                    let Output::Run(lane, action) = output else {
                        continue;
                    };
                    let Some(outcome) = answer(&action) else {
                        return Some((second, action));
                    };
                    inputs.push(Input::Done(lane, Ok(outcome)));
                }
            }
            self.now.monotonic = self.now.monotonic + Duration::from_secs(1);
            self.now.unix_seconds += 1;
        }
        None
    }
}

fn entry(index: LogIndex, data: &'static [u8]) -> wal::Entry {
    wal::Entry {
        kind: wal::EntryKind::Normal,
        term: Term(2),
        index,
        data: data.into(),
    }
}

/// A log file that goes from entry 8, which contains `data`, to entry 10, which is the first entry of a term.
fn file(data: &'static [u8], revision: i64) -> LogFile {
    let point = |entry: wal::Entry| Point {
        index: entry.index,
        revision: Revision(revision),
        time: START - 100,
        fingerprint: crate::fingerprint(&entry),
    };
    LogFile {
        folder: Folder {
            chain: Chain {
                number: 1,
                root: 0,
                is_fork: false,
            },
            part: 0,
        },
        from: point(entry(LogIndex(8), data)),
        to: point(entry(LogIndex(10), b"")),
        bytes: 1,
        is_encrypted: false,
        checksum: String::new(),
        listed_bytes: 1,
        is_unfinished: false,
    }
}

/// The data of entry 8 in the leader's own WAL: a request with ID 1.
const OWN: &[u8] = &[8, 1];

/// Returns a fake target whose log archive ends at `end`. It answers every action except uploads and pruning. Backups
/// succeed, but never show up in its listings.
fn target(end: &LogFile) -> impl Fn(&Action) -> Option<Outcome> {
    move |action| match action {
        Action::FindEnd(_) => Some(Outcome::End(Some((end.clone(), end.folder)))),
        Action::ReadEntry(index, _) => Some(Outcome::Entry(Some(entry(
            *index,
            if index.0 == 8 { OWN } else { b"" },
        )))),
        Action::ListBackups => Some(Outcome::Catalog(Default::default())),
        Action::ListAll => Some(Outcome::Inventory(Inventory::default())),
        Action::BackUp => Some(Outcome::BackedUp {
            id: crate::BackupId {
                time: 0,
                index: LogIndex(1),
                revision: Revision(1),
                nonce: 0,
            },
            bytes: 0,
            stored_bytes: 0,
            comparison: Default::default(),
        }),
        Action::RecordLoss(loss) => Some(Outcome::LossRecorded(*loss)),
        Action::FindHeartbeat => Some(Outcome::LastHeartbeat(None)),
        Action::Beat(beat) => Some(Outcome::HeartbeatStored(beat.clone())),
        Action::Upload { .. } | Action::Prune(_) | Action::ExchangeRecords(_) => None,
    }
}

impl Leader {
    /// Returns the seconds until the member takes a backup.
    fn first_backup(mut self) -> u64 {
        let end = file(OWN, 5);
        let answer = |action: &Action| target(&end)(action).filter(|_| !matches!(action, Action::BackUp));
        match self.until(1300, answer) {
            Some((second, Action::BackUp)) => second,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn the_first_backup_waits_only_seconds_for_members_without_a_target() {
    assert_eq!(Leader::new().first_backup(), 10);
}

#[test]
fn the_target_is_listed_after_a_failure_even_if_the_member_has_no_turn() {
    let (mut member, end) = (Leader::new(), file(OWN, 5));
    let answer = |action: &Action| target(&end)(action).filter(|_| !matches!(action, Action::BackUp));
    assert!(matches!(member.until(100, answer), Some((_, Action::BackUp))));
    member.seen.leader = MemberId::NONE;
    let failure = Input::Done(Lane::Backup, Err(crate::Error::Source(String::new())));
    member.archiver.handle(failure, &member.seen, member.now);
    let answer = |action: &Action| target(&end)(action).filter(|_| !matches!(action, Action::ListAll));
    assert!(matches!(member.until(100, answer), Some((_, Action::ListAll))));
}

#[test]
fn a_backup_that_a_stop_has_cut_short_is_not_reported_as_failed() {
    for is_stopped in [false, true] {
        let (mut member, end) = (Leader::new(), file(OWN, 5));
        let answer = |action: &Action| target(&end)(action).filter(|_| !matches!(action, Action::BackUp));
        assert!(matches!(member.until(100, answer), Some((_, Action::BackUp))));
        member.seen.is_stopped = is_stopped;
        let failure = Input::Done(Lane::Backup, Err(crate::Error::Source(String::new())));
        let outputs = member.archiver.handle(failure, &member.seen, member.now);
        let is_reported = outputs.iter().any(|output| matches!(output, Output::Failed(..)));
        assert_eq!(is_reported, !is_stopped);
    }
}

#[test]
fn a_rate_limit_gives_the_earlier_members_time_to_finish() {
    let mut leader = Leader::new();
    leader.archiver.options.rate_limit = RateLimit::parse("1MiB").unwrap();
    leader.seen.data_file_bytes = 9 << 20;
    assert_eq!(leader.first_backup(), 2 * (5 + 18));
}

#[test]
fn the_rate_limit_is_lifted_only_if_much_wal_waits_for_the_backup() {
    for (has_chain, bytes, expected) in [(false, 999, false), (false, 1000, true), (true, 1000, false)] {
        let (mut leader, end) = (Leader::new(), file(OWN, 5));
        let answer = |action: &Action| match action {
            Action::FindEnd(_) if !has_chain => Some(Outcome::End(None)),
            _ => target(&end)(action),
        };
        assert!(leader.until(1, answer).is_none());
        leader.apply(11, 6);
        leader.seen.applied_bytes = bytes;
        assert_eq!(leader.until(1, answer).is_some(), has_chain);
        assert_eq!(leader.archiver.must_hurry(), expected, "{has_chain} {bytes}");
    }
}

#[test]
fn a_member_that_distrusts_its_data_uploads_none_of_its_revisions() {
    let (mut leader, end) = (Leader::new(), file(OWN, 5));
    let answer = |action: &Action| match action {
        Action::Prune(_) => Some(Outcome::Pruned(Vec::new())),
        _ => target(&end)(action),
    };
    assert!(leader.until(20, answer).is_none());
    (leader.seen.is_ready, leader.seen.distrusts_data) = (false, true);
    leader.apply(11, 1);
    assert!(leader.until(200, answer).is_none());
    (leader.seen.is_ready, leader.seen.distrusts_data) = (true, false);
    leader.apply(11, 6);
    assert!(matches!(
        leader.until(100, answer),
        Some((_, Action::Upload { .. }))
    ));
}

#[test]
fn a_large_backlog_is_uploaded_before_the_interval_ends() {
    for (bytes, seconds) in [(999, 45), (1000, 0)] {
        let (mut leader, end) = (Leader::new(), file(OWN, 5));
        let answer = |action: &Action| match action {
            Action::Prune(_) => Some(Outcome::Pruned(Vec::new())),
            _ => target(&end)(action),
        };
        assert!(leader.until(20, answer).is_none());
        leader.apply(11, 6);
        leader.seen.applied_bytes = bytes;
        let found = leader.until(100, answer);
        assert!(
            matches!(found, Some((second, Action::Upload { .. })) if second == seconds),
            "{found:?}"
        );
    }
}

#[test]
fn a_member_with_another_history_neither_extends_the_chain_nor_prunes() {
    // In all three cases, the log file ends at entry 10, and that entry's fingerprint matches the member's own entry.
    // So this fingerprint can't reveal that the files in the second and third cases belong to a different history.
    for (end, is_own) in [
        (file(OWN, 5), true),
        (file(&[8, 2], 5), false),
        (file(OWN, 7), false),
    ] {
        let mut leader = Leader::new();
        leader.apply(11, 6);
        let found = leader.until(600, target(&end));
        assert_eq!(found.is_some(), is_own, "{found:?}");
    }
}

#[test]
fn a_fork_is_acted_on_as_soon_as_it_is_proven() {
    let ahead = |revision| {
        let mut end = file(OWN, revision);
        end.to.index = LogIndex(20);
        end
    };
    for (case, end, leader, expected) in [
        ("another entry", file(&[8, 2], 5), 2, Some((0, true))),
        ("ahead of the leader", ahead(9), 1, Some((3, true))),
        ("no keys to lose", ahead(1), 1, Some((3, false))),
        ("ahead of a follower", ahead(9), 2, None),
        ("fenced", file(&[8, 2], 5), 0, None),
    ] {
        let mut member = Leader::new();
        (member.seen.leader, member.seen.election_timeout) = (MemberId(leader), Duration::from_secs(1));
        let found = member.until(100, |action| match action {
            Action::RecordLoss(_) | Action::ListBackups => None,
            _ => target(&end)(action),
        });
        let found = found.map(|(second, action)| (second, matches!(action, Action::RecordLoss(_))));
        assert_eq!(found, expected, "{case}");
    }
}

#[test]
fn another_encoding_of_a_founding_entry_is_no_fork() {
    for (term, is_fork) in [(1, false), (2, true)] {
        let end = file(OWN, 5);
        let found = Leader::new().until(100, |action| match action {
            Action::ReadEntry(index, _) => Some(Outcome::Entry(Some(wal::Entry {
                kind: wal::EntryKind::ConfChange,
                term: Term(term),
                ..entry(*index, b"a member")
            }))),
            Action::RecordLoss(_) => None,
            _ => target(&end)(action),
        });
        assert_eq!(
            matches!(found, Some((_, Action::RecordLoss(_)))),
            is_fork,
            "{found:?}"
        );
    }
}

#[test]
fn one_member_writes_the_heartbeats_and_another_takes_over() {
    let (mut members, end) = ([Leader::new(), Leader::new()], file(OWN, 5));
    members[1].now.unix_seconds -= 50;
    let beats = std::cell::RefCell::new(Vec::<(u64, usize, crate::Heartbeat)>::new());
    for second in 0..700 {
        for (at, member) in members.iter_mut().enumerate().rev() {
            if second == [250, 500][at] {
                member.seen.leader = MemberId::NONE;
            }
            member.until(1, |action| match action {
                Action::FindHeartbeat => Some(Outcome::LastHeartbeat(
                    beats.borrow().last().map(|(.., beat)| beat.clone()),
                )),
                Action::Beat(beat) => {
                    beats.borrow_mut().push((second, at, beat.clone()));
                    target(&end)(action)
                }
                Action::Prune(_) => Some(Outcome::Pruned(Vec::new())),
                _ => target(&end)(action),
            });
        }
    }
    let beats = beats.into_inner();
    assert!(beats.is_sorted_by(|a, b| a.2.number < b.2.number));
    let times: Vec<_> = beats.iter().map(|(second, at, _)| (*second, *at)).collect();
    assert_eq!(
        times,
        [
            (0, 1),
            (0, 0),
            (60, 0),
            (120, 0),
            (180, 0),
            (240, 0),
            (360, 1),
            (420, 1),
            (480, 1)
        ]
    );
}
