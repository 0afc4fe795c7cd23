//! Mutants (deliberately injected bugs) that only the simulator can catch. They show up only in a complete member, when
//! machines crash, messages are lost or the membership changes.

use super::Mutant;

const fn mutant(name: &'static str, file: &'static str, from: &'static str, to: &'static str) -> Mutant {
    super::mutant(name, file, from, to, super::judge::SIMULATION)
}

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "self-repair: forget the vote",
        "crates/ops/backups/recovery/src/repair.rs",
        "if term > state.term {",
        "if true {",
    ),
    mutant(
        "self-repair: use a copy that the WAL doesn't continue",
        "crates/ops/backups/recovery/src/repair.rs",
        "if self.dirs.wal_continues(end)? {",
        "if true {",
    ),
    mutant(
        "self-repair: mark records as synced too early",
        "crates/storage/wal/src/wal.rs",
        "!self.no_sync && !self.dirty",
        "!self.no_sync",
    ),
    mutant(
        "limits: a write keeps its room",
        "crates/core/limits/src/ledger.rs",
        "in_flight.keys.fetch_sub(size.keys, Ordering::SeqCst);",
        "",
    ),
    mutant(
        "shortcuts: commit an announced entry at once",
        "crates/core/raft/src/early_commit.rs",
        "let on_both_disks =",
        "self.log.commit_to(self.announced.min(self.log.last()));\n        let on_both_disks =",
    ),
    mutant(
        "shortcuts: reads ignore all announcements",
        "crates/core/raft/src/early_commit.rs",
        "announced.fold(self.log.commit(), LogIndex::max)",
        "announced.fold(self.log.commit(), |commit, _| commit)",
    ),
    mutant(
        "shortcuts: suspect a leader that is heard",
        "crates/core/member/src/raft_stage/silence.rs",
        "now - heard >= usual * MARGIN",
        "now - heard < usual * MARGIN",
    ),
    mutant(
        "replace an etcd leader early",
        "crates/core/member/src/raft_stage/mod.rs",
        "if !has_etcd && self",
        "if self",
    ),
    mutant(
        "grant an early pre-vote without evidence",
        "crates/core/raft/src/early_election.rs",
        "(&self.vacancy, message.from)",
        "(&Some(Vacancy::default()), message.from)",
    ),
    mutant(
        "keep the evidence against a leader that is heard again",
        "crates/core/raft/src/step.rs",
        "!self.end_vacancy()",
        "self.peers.is_empty()",
    ),
    mutant(
        "use an index checkpoint that a compaction has passed",
        "crates/storage/mvcc/src/checkpoint.rs",
        "if compacted > self.revision {",
        "if false {",
    ),
    mutant(
        "leave the leases out of an index checkpoint",
        "crates/storage/mvcc/src/checkpoint.rs",
        "let leased = row.newest.leased && !row.tombstone;",
        "let leased = false;",
    ),
    mutant(
        "ignore the checksums of an index checkpoint",
        "crates/storage/mvcc/src/checkpoint.rs",
        "self.checksum = crc32c::crc32c_append(self.checksum, &self.payload);",
        "self.checksum = expected;",
    ),
    mutant(
        "never release a reservation",
        "crates/base/budget/src/lib.rs",
        "self.set(0);",
        "",
    ),
    mutant(
        "keep the memory of a cancelled watcher",
        "crates/core/member/src/frontend/watch/mod.rs",
        "self.settings.interest.remove(watcher.span.prefix());",
        "std::mem::forget(watcher);",
    ),
    mutant(
        "lose a pair between two pieces",
        "crates/core/member/src/frontend/pieces.rs",
        "revs[start..end]",
        "revs[start + usize::from(start > 0)..end]",
    ),
    mutant(
        "never sync the WAL (14370)",
        "crates/core/member/src/wal_stage/mod.rs",
        "match wal.sync() {",
        "match (|_: &Wal| Ok::<(), wal::Error>(()))(wal) {",
    ),
    mutant(
        "a member forgets its vote on restart",
        "crates/core/raft/src/core.rs",
        "(hard_state.term, hard_state.vote)\n        };",
        "(hard_state.term, MemberId::NONE)\n        };",
    ),
    mutant(
        "a member reads without a quorum check",
        "crates/core/raft/src/read_index.rs",
        "if self.is_lone_voter() {\n            self.answer_read",
        "if true {\n            self.answer_read",
    ),
    mutant(
        "reuse a read context (20418)",
        "crates/core/raft/src/read_queue.rs",
        "if self.confirmed >= number {",
        "if number == 0 {",
    ),
    mutant(
        "apply an entry twice after a restart",
        "crates/storage/mvcc/src/schema/meta.rs",
        "let index = LogIndex(number(CONSISTENT_INDEX)?);",
        "let index = LogIndex(number(CONSISTENT_INDEX)?).saturating_sub(1);",
    ),
    mutant(
        "count an unapplied membership change as applied",
        "crates/core/raft/src/replication.rs",
        "if pending > self.log.applied() {",
        "if pending > self.log.last() {",
    ),
    mutant(
        "drop one watch event: the last of a revision",
        "crates/core/member/src/frontend/watch/mod.rs",
        "for (at, event) in events.iter().enumerate() {",
        "for (at, event) in events.iter().enumerate().take(events.len().max(2) - 1) {",
    ),
    mutant(
        "free a page that a reader still uses",
        "crates/storage/bbolt/src/allocator.rs",
        "let keep = reaches(*freed, *born);",
        "let keep = reaches(*freed, *born) && false;",
    ),
    mutant(
        "skip the last operation of a txn",
        "crates/core/state-machine/src/txn.rs",
        "    for op in ops {\n        let response = match",
        "    for op in ops.iter().take(ops.len().max(2) - 1) {\n        let response = match",
    ),
    mutant(
        "compact the latest tombstone (17780, 18089)",
        "crates/storage/mvcc/src/index/history.rs",
        "!self.is_tombstone() || self.main == at",
        "!self.is_tombstone() || self.main == at && false",
    ),
    mutant(
        "send messages before the WAL has what they promise",
        "crates/core/member/src/raft_stage/mod.rs",
        "                _ => waiting.push(message),",
        "                _ => peer::send(message, router),",
    ),
    mutant(
        "commit the data file before the WAL has its entries",
        "crates/core/member/src/apply/data_file.rs",
        "shared.ask_durable(index)",
        "shared.ask_durable(index) || true",
    ),
    mutant(
        "watchers ignore the installation of a snapshot (8411, 9281)",
        "crates/core/member/src/frontend/watch/mod.rs",
        "\n        self.demote_all(view.revision);",
        "self.revision = self.revision.max(view.revision);",
    ),
    mutant(
        "a snapshot has a higher index than its content",
        "crates/core/member/src/apply/data_file.rs",
        "raft::Snapshot {\n                index,",
        "raft::Snapshot { index: index + 1,",
    ),
    mutant(
        "trust the end of the WAL after a failed sync",
        "crates/storage/wal/src/open.rs",
        "        wal.to_rewrite = 0..offset;\n",
        "",
    ),
    mutant(
        "renew leases without checking that the member still leads (20615)",
        "crates/core/member/src/apply/leader_requests.rs",
        "self.replica.lessor.is_primary() && self.shared.raft_status.read_index().is_some()",
        "self.replica.lessor.is_primary()",
    ),
    mutant(
        "open two received snapshots at the same time",
        "crates/core/member/src/apply/snapshot_install.rs",
        "            Installing::Opening { snapshot: older, .. } => Installing::Opening {\n                snapshot: older,\n                next: Some(snapshot),\n            },\n            Installing::Idle | Installing::Waiting(_) =>",
        "            _ =>",
    ),
    mutant(
        "the apply stage wakes up all the time while a compaction scans",
        "crates/core/member/src/apply/compaction.rs",
        "self.next.filter(|_| !self.scanning)",
        "if self.scanning { Some(self.scan_started) } else { self.next }",
    ),
    mutant(
        "--force-new-cluster keeps only entries up to the commit index in the WAL",
        "crates/core/member/src/open/wal_dir.rs",
        "(true, Some(last)) => last.index.max(hard_state.commit),",
        "(true, Some(_)) => {
            entries.retain(|entry| entry.index <= written_commit);
            written_commit
        }",
    ),
    mutant(
        "request IDs depend only on the clock, which may be set back",
        "crates/core/member/src/ids.rs",
        "Some(newest) if by_clock",
        "Some(newest) if newest == 0 && by_clock",
    ),
    mutant(
        "take request IDs after the wrap-around at 2^48 for those of an earlier process",
        "crates/core/member/src/ids.rs",
        "let block = (id.wrapping_sub(self.first) & NUMBER) / BLOCK;",
        "let block = (id & NUMBER).checked_sub(self.first)? / BLOCK;",
    ),
    mutant(
        "refuse a data file behind the newest snapshot, although the WAL has the missing entries",
        "crates/core/member/src/open/start_file.rs",
        "if !has_received && let Some(behind)",
        "if !has_received && index == LogIndex::MAX && let Some(behind)",
    ),
    mutant(
        "apply a proposal with an old auth revision",
        "crates/core/state-machine/src/auth/permissions.rs",
        "if self.caller.revision < self.auth.revision {",
        "if self.caller.revision < self.auth.revision && self.leases.is_none() {",
    ),
    mutant(
        "a watcher continues after its user has lost permission",
        "crates/core/member/src/frontend/streams.rs",
        "== checked_at || !auth.is_enabled() {",
        "== checked_at || auth.revision() > 0 {",
    ),
    mutant(
        "write queue: propose a refused write",
        "crates/core/member/src/frontend/write_queue.rs",
        "return Err(error::REQUEST_TOO_MANY_REQUESTS);",
        "self.propose(write, to_raft); return Err(error::REQUEST_TOO_MANY_REQUESTS);",
    ),
    mutant(
        "write queue: take the newest write of a connection",
        "crates/core/member/src/frontend/write_queue.rs",
        ".queued.first_key_value()?",
        ".queued.last_key_value()?",
    ),
    mutant(
        "write queue: a small write overtakes its own connection",
        "crates/core/member/src/frontend/write_queue.rs",
        "oldest.is_none() && ",
        "",
    ),
    mutant(
        "write queue: propose a cancelled write",
        "crates/core/member/src/frontend/write_queue.rs",
        "if self.take(admission.connection, admission.sequence, 0).is_none() {",
        "if !self.connections.values().any(|other| other.queued.contains_key(&admission.sequence)) {",
    ),
    mutant(
        "write queue: a cancelled write keeps its part of the window",
        "crates/core/member/src/frontend/write_queue.rs",
        "self.abandoned.insert(id, (admission.cost, now));",
        "",
    ),
    mutant(
        "write queue: a cancelled write keeps its memory",
        "crates/core/member/src/frontend/write_queue.rs",
        "connection.bytes -= memory.bytes();",
        "connection.bytes -= memory.bytes(); if cost == 0 { std::mem::forget(memory); }",
    ),
    mutant(
        "write queue: report a timeout as a refusal",
        "crates/core/member/src/frontend/mod.rs",
        "=> self.timeout_status(waiting.started),",
        "=> error::REQUEST_TOO_MANY_REQUESTS,",
    ),
];
