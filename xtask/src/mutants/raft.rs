//! Defects of the raft core. Each breaks one guarantee of raft.

use super::Mutant;

const JUDGES: &str = "raft/lib, raft/tests";

const CORE: &str = "crates/core/raft/src/core.rs";
const EARLY_COMMIT: &str = "crates/core/raft/src/early_commit.rs";
const ELECTION: &str = "crates/core/raft/src/election.rs";
const LOG: &str = "crates/core/raft/src/log.rs";
const READ_INDEX: &str = "crates/core/raft/src/read_index.rs";
const READ_QUEUE: &str = "crates/core/raft/src/read_queue.rs";
const REPLICATION: &str = "crates/core/raft/src/replication.rs";
const STEP: &str = "crates/core/raft/src/step.rs";

const fn mutant(name: &'static str, file: &'static str, from: &'static str, to: &'static str) -> Mutant {
    super::mutant(name, file, from, to, JUDGES)
}

/// A defect that the model check must find without the help of other tests.
const fn modelled(name: &'static str, file: &'static str, from: &'static str, to: &'static str) -> Mutant {
    super::mutant(name, file, from, to, "raft/tests model::")
}

pub const MUTANTS: &[Mutant] = &[
    modelled(
        "shortcuts: announce entries before they are synced",
        EARLY_COMMIT,
        "message.index = durable;",
        "message.index = durable + 1;",
    ),
    modelled(
        "shortcuts: commit early without syncing",
        EARLY_COMMIT,
        "self.announced.min(self.log.durable())",
        "self.announced.min(self.log.last())",
    ),
    modelled(
        "shortcuts: a follower's read ignores the announcement",
        READ_INDEX,
        "self.answer_read(request, self.committed_anywhere());",
        "self.answer_read(request, self.log.commit());",
    ),
    modelled(
        "shortcuts: the leader's read ignores the announcement",
        READ_INDEX,
        "let index = self.committed_anywhere();",
        "let index = self.log.commit();",
    ),
    modelled(
        "shortcuts: a read trusts one follower to speak for both",
        EARLY_COMMIT,
        "peer.level_ack).min()",
        "peer.level_ack).max()",
    ),
    modelled(
        "shortcuts: a read doesn't wait for the announced entry",
        EARLY_COMMIT,
        "|read| read.index <= commit",
        "|read| read.index <= commit + 1",
    ),
    modelled(
        "shortcuts: back a candidate while hearing the leader",
        "crates/core/raft/src/early_election.rs",
        "let (Some(vacancy), from) =",
        "self.vacancy.get_or_insert_default();\n        let (Some(vacancy), from) =",
    ),
    modelled(
        "shortcuts: let the backers wait for the candidate's disk",
        "crates/core/raft/src/early_election.rs",
        "self.announce_term();",
        "let _ = Raft::announce_term;",
    ),
    modelled(
        "shortcuts: bind a proposal in a way that etcd ignores",
        REPLICATION,
        "(message.term, message.log_term) = (self.term, self.term);",
        "message.log_term = self.term;",
    ),
    mutant(
        "forget the vote on restart",
        CORE,
        "(hard_state.term, hard_state.vote)\n        };",
        "(hard_state.term, MemberId::NONE)\n        };",
    ),
    mutant(
        "acknowledge before sync",
        CORE,
        "self.messages.push((message, true));",
        "self.messages.push((message, false));",
    ),
    mutant(
        "a read replica counts for the quorum",
        "crates/core/raft/src/membership.rs",
        "let learner = learner || id.is_replica();",
        "",
    ),
    mutant(
        "read without a quorum check",
        READ_INDEX,
        "if self.is_lone_voter() {\n            self.answer_read",
        "if true {\n            self.answer_read",
    ),
    mutant(
        "reuse a read context: an old confirmation counts for a new read",
        READ_QUEUE,
        "if self.confirmed >= number {",
        "if number == 0 {",
    ),
    mutant(
        "read before the first commit of the term",
        READ_INDEX,
        "if !self.has_committed_in_term() {",
        "if false {",
    ),
    super::mutant(
        "any sender of a read completes the quorum",
        READ_INDEX,
        "self.is_quorum_with(request.from)",
        "request.from != self.config.id",
        "raft/tests safety::",
    ),
    mutant(
        "count an unapplied membership change as applied when another is proposed",
        REPLICATION,
        "if pending > self.log.applied() {",
        "if pending > self.log.commit() {",
    ),
    mutant(
        "count an unapplied membership change as applied when campaigning",
        ELECTION,
        " && !self.log.has_unapplied_conf_change()",
        "",
    ),
    mutant(
        "commit an entry of an earlier term by counting",
        REPLICATION,
        "if reached <= before || !self.log.matches(reached, self.term) {",
        "if reached <= before {",
    ),
    mutant(
        "count the leader's entries before its disk has them",
        REPLICATION,
        "let durable = self.log.durable();",
        "let durable = self.log.last();",
    ),
    mutant(
        "count the entries of a single voter before its disk has them",
        ELECTION,
        "let durable = self.log.durable();",
        "let durable = self.log.last() + 1;",
    ),
    mutant(
        "a finished write confirms entries that were replaced in the meantime",
        LOG,
        "write.last = write.last.min(from - 1);",
        "let _ = write;",
    ),
    mutant(
        "vote for a log that lacks entries",
        ELECTION,
        "let granted = free && self.log.is_up_to_date(message.index, message.log_term);",
        "let granted = free;",
    ),
    mutant(
        "vote twice in a term",
        ELECTION,
        "(self.vote == MemberId::NONE && self.leader == MemberId::NONE)",
        "(self.leader == MemberId::NONE)",
    ),
    mutant(
        "lead before the disk has the term",
        ELECTION,
        "(VoteResult::Won, Role::Candidate) if self.durable_term == self.term => {",
        "(VoteResult::Won, Role::Candidate) => {",
    ),
    mutant(
        "count learners",
        CORE,
        ".extend(self.peers.iter().filter(|peer| !peer.learner).map(number));",
        ".extend(self.peers.iter().map(number));",
    ),
    mutant(
        "send a follower a commit index beyond its confirmed entries",
        REPLICATION,
        "let commit = peer.matched.min(self.log.commit());",
        "let commit = self.log.commit();",
    ),
    mutant(
        "ignore the membership of a snapshot",
        REPLICATION,
        "self.restore_members(&conf_state);\n        Ok(())",
        "let _ = conf_state;\n        Ok(())",
    ),
    mutant(
        "compact entries that the disk does not have yet",
        LOG,
        "index.min(self.applied).min(self.durable);",
        "index.min(self.applied);",
    ),
    mutant(
        "a leader without a quorum does not step down",
        ELECTION,
        "if !active {",
        "if !active && self.peers.is_empty() {",
    ),
    mutant(
        "followers vote although they hear from the leader",
        STEP,
        "if self.ignores_vote_request(message) {",
        "if self.ignores_vote_request(message) && false {",
    ),
    mutant(
        "apply a membership change again that a snapshot already contains",
        "crates/core/raft/src/membership.rs",
        "if index <= self.members_index {",
        "if index == LogIndex::ZERO && self.members_index == LogIndex::ZERO {",
    ),
];
