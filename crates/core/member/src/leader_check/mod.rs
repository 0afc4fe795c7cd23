//! Keeps a member from following a leader with a different history, meaning the same cluster and member IDs but
//! different data. Such a leader appears when most members lose their disks and start afresh, or are restored with the
//! old cluster token. Raft cannot detect this, because it assumes that two entries with the same index and term are
//! identical.
//!
//! Each new leader is therefore on *trial* until it shows that it has our *witness*, which is our last committed entry
//! that carries data. We reject its first append in a way that makes it resend that entry, and compare the bytes. We
//! also send it a read index request, the *probe*, whose answer must not be below our commit index. Both are ordinary
//! Raft messages, so this works with etcd leaders too.
//!
//! Asking for the witness can cost a whole snapshot, so we don't ask after an ordinary failover, in which the new term
//! begins just where the log that we have been following ends.
//!
//! A leader that fails its trial is *shunned*: we drop its messages. This member stops only if the leader then answers
//! another probe, which proves that it has a quorum without us. That way, a lone survivor that wins an election cannot
//! stop the majority. See `docs/decisions/other-histories.md` for the reasoning.

mod store;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use disk::Disk;
use doubts::Doubt;
use gocompat::log::{Level, LogLine};
use raft::{Entry, Message, MessageKind, Raft};
use types::{LogIndex, MemberId, Term};

use crate::config::Config;
use crate::ids::RequestIds;
use crate::message::{SaveBatch, ToPeer, ToWal};
use crate::raft_extensions;
use crate::router::Router;

pub(crate) use store::{contradicts, has_revisions, is_freshly_restored};

/// The maximum number of trials (checks of a leader's history) that we remember. There is one trial for each member
/// that has been leader.
const TRIALS_MAX: usize = 64;

/// We check a new leader's history by asking it to resend our last committed entry with data (the witness). We ask by
/// answering its appends. If it ignores this many answers and an election timeout has passed, we trust it anyway. A
/// leader only ignores them if we have already acknowledged that entry, and it may be unable to commit anything until
/// we follow it.
const ANSWERS_MAX: u32 = 8;

/// After we find that a leader has a different history, we refuse to vote for it for this many election timeouts. This
/// lets a member with our history win.
const SHUNNED_TIMEOUTS: u32 = 10;

/// We probe a new leader's history with read index requests. This prefix in a request's context marks it as such a
/// probe.
const PROBE: &[u8] = b"history";

/// What the raft stage has to do with a message.
pub(crate) enum Verdict {
    Pass,
    Drop,
    /// Stop this member, and report `reason` as the cause.
    Stop {
        reason: String,
        /// What to record for the next start and for `mainstay recover`.
        doubt: Doubt,
    },
}

/// Examines the messages of other members before raft sees them.
pub(crate) struct Guard {
    witness: Option<Entry>,
    /// Whether, at startup, the member's store was freshly restored from a snapshot and had not yet been changed by any
    /// leader.
    started_restored: bool,
    /// The earliest time at which we log again that this makes us deny a vote.
    explain_at: Instant,
    /// Whether our log has grown since this process started.
    has_appended: bool,
    trials: BTreeMap<MemberId, Trial>,
    /// The followers that have acknowledged an entry which we had never sent, with our term and that entry's index.
    ahead: BTreeMap<MemberId, (Term, LogIndex)>,
    /// Append responses that must not be sent until our term is durable.
    acknowledgements: Vec<Message>,
    ids: RequestIds,
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    tick: Duration,
    election_timeout: Duration,
}

/// What we know about one leader in one term.
struct Trial {
    term: Term,
    standing: Standing,
    began: Instant,
    heard: Instant,
    /// Identifies the read index requests (probes) that we send to this leader. The ID changes when we find that the
    /// leader has a different history, so that answers to earlier probes no longer count.
    probe_id: u64,
    /// Our commit index, and the term of that entry, when we began to check this leader.
    committed: (LogIndex, Term),
    probe_at: Instant,
    /// Whether the leader has answered one of our probes with an index and term at least as high as `committed`.
    is_confirmed: bool,
    /// The `index` of the last append that we answered, and when we answered it.
    answered: Option<(LogIndex, Instant)>,
    answers: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Open,
    /// The leader shares our history, and knows that we have the entries up to `floor`. If a later message refers only
    /// to entries below `floor`, we check the leader again. Such a message was either delayed, or comes from another
    /// process that leads in the same term.
    Trusted {
        floor: LogIndex,
    },
    Shunned(Evidence),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    OtherEntry(LogIndex),
    LacksCommitted,
    RemembersMore,
    OtherSnapshot,
    NotRestored,
}

impl Evidence {
    fn describe(self) -> String {
        match self {
            Evidence::OtherEntry(index) => format!("its entry {index} contradicts the log of this member"),
            Evidence::LacksCommitted => "it lacks entries that this member has committed".to_owned(),
            Evidence::RemembersMore => {
                "this member lacks entries that it has acknowledged, so its log was damaged, truncated or lost".to_owned()
            }
            Evidence::OtherSnapshot => "its snapshot contradicts the keys of this member".to_owned(),
            Evidence::NotRestored => "this member was restored from a snapshot, and the leader was not".to_owned(),
        }
    }
}

/// Whether a read index request or response belongs to the check of a leader, rather than to a client.
pub(crate) fn is_probe(message: &Message) -> bool {
    message
        .entries
        .first()
        .is_some_and(|it| it.data.starts_with(PROBE))
}

/// Whether an entry can serve as the witness, which we compare with a new leader's copy to check that we share a
/// history. Entries of term 1 cannot, because each member writes those itself, so their bytes may differ even within
/// one history.
fn can_witness(entry: &Entry) -> bool {
    entry.term > Term(1) && !entry.data.is_empty()
}

fn entry_at(raft: &Raft, index: LogIndex) -> Option<Entry> {
    let is_in_memory = (raft.first_index()..=raft.last_index()).contains(&index);
    is_in_memory.then(|| raft.entries(index, 0).pop())?
}

fn committed(raft: &Raft) -> (LogIndex, Term) {
    let index = raft.commit_index();
    (index, raft.term_at(index).unwrap_or_default())
}

/// Whether `append` has the first entry of its leader's term, and puts it right after an entry that we have too.
fn continues_log(append: &Message, raft: &Raft) -> bool {
    let begins_term = append.log_term < append.term
        && (append.entries.first()).is_some_and(|entry| entry.term == append.term);
    begins_term && append.index >= raft.commit_index() && raft.term_at(append.index) == Some(append.log_term)
}

impl Guard {
    pub(crate) fn new(
        raft: &Raft,
        started_restored: bool,
        ids: RequestIds,
        disk: Arc<dyn Disk>,
        config: &Config,
    ) -> Guard {
        let indexes = (raft.first_index().0..=raft.commit_index().0).rev();
        let mut in_memory = indexes.filter_map(|index| entry_at(raft, LogIndex(index)));
        Guard {
            witness: in_memory.find(can_witness),
            started_restored,
            explain_at: Instant::default(),
            has_appended: false,
            trials: BTreeMap::new(),
            ahead: BTreeMap::new(),
            acknowledgements: Vec::new(),
            ids,
            disk,
            data_dir: config.data_dir.clone(),
            tick: config.tick,
            election_timeout: config.election_timeout(),
        }
    }

    /// Returns a closure that records `doubt`. Errors are ignored, because the member is about to stop either way.
    pub(crate) fn doubt_writer(&self, doubt: Doubt) -> impl FnOnce() + Send + 'static {
        let disk = self.disk.clone();
        let data_dir = self.data_dir.clone();
        move || drop(doubts::add(&*disk, &data_dir, doubt))
    }

    /// Updates the witness, which is our last committed entry that carries data, from raft's output.
    pub(crate) fn observe(&mut self, output: &raft::Output) {
        self.has_appended |= !output.entries.is_empty();
        if output.snapshot.is_some() {
            self.witness = None;
        }
        if let Some(entry) = output.committed.iter().rfind(|entry| can_witness(entry))
            && self.witness.as_ref().is_none_or(|old| old.index < entry.index)
        {
            self.witness = Some(entry.clone());
        }
    }

    /// The index before our last committed entry with data, or the highest index if we know of no such entry.
    pub(crate) fn before_witness(&self) -> LogIndex {
        self.witness
            .as_ref()
            .map_or(LogIndex::MAX, |entry| entry.index - 1)
    }

    /// Sends the pending acknowledgements. Call it after raft's own output has gone to the WAL stage.
    pub(crate) fn send_acknowledgements(&mut self, router: &dyn Router) {
        if !self.acknowledgements.is_empty() {
            router.to_wal(ToWal::Save(SaveBatch {
                write: None,
                hard_state: None,
                entries: Vec::new(),
                snapshot: None,
                messages: std::mem::take(&mut self.acknowledgements),
            }));
        }
    }

    /// Stops following a leader because its snapshot shows a different history than our store.
    pub(crate) fn refuse_snapshot(
        &mut self,
        from: MemberId,
        term: Term,
        raft: &Raft,
        now: Instant,
        router: &dyn Router,
    ) {
        let mut trial = self.open(term, raft, now);
        shun(&mut trial, from, Evidence::OtherSnapshot, router);
        self.keep(from, trial);
    }

    /// Examines an append response that we have received as the leader, and returns the followers that have committed
    /// entries which we lack.
    ///
    /// etcd follows a leader that has lost data, but answers every append with its own commit index. Raft ignores that
    /// only until our log is as long. After that, it would count the follower for entries that the follower doesn't have.
    pub(crate) fn followers_ahead(&mut self, response: &Message, raft: &Raft) -> Vec<MemberId> {
        self.ahead.retain(|id, (term, index)| {
            *term == raft.term() && (*id != response.from || !response.reject && response.index >= *index)
        });
        if !response.reject && response.index > raft.last_index() && self.ahead.len() < TRIALS_MAX {
            self.ahead.insert(response.from, (raft.term(), response.index));
        }
        self.ahead.keys().copied().collect()
    }

    /// Decides whether raft may see a message from another member. If a heartbeat comes from a leader whose history we
    /// are still checking, we clear its commit index and announcement before letting it through.
    pub(crate) fn examine(
        &mut self,
        message: &mut Message,
        raft: &Raft,
        now: Instant,
        router: &dyn Router,
    ) -> Verdict {
        // The message is for a member that had this address before us, so it says nothing about our history. Pass it
        // on, and raft will reject it.
        if message.to != raft.id() {
            return Verdict::Pass;
        }
        let known = self.trials.get(&message.from);
        let is_dropped = match message.kind {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                return self.examine_leader(message, raft, now, router);
            }
            MessageKind::ReadIndexResponse if is_probe(message) => {
                return self.probe_answered(message, raft, router);
            }
            MessageKind::ReadIndexResponse | MessageKind::TimeoutNow => !known
                .is_some_and(|it| it.term == message.term && matches!(it.standing, Standing::Trusted { .. })),
            MessageKind::Vote | MessageKind::PreVote => {
                let is_shunned = known.is_some_and(|trial| {
                    matches!(trial.standing, Standing::Shunned(_))
                        && now < trial.heard + SHUNNED_TIMEOUTS * self.election_timeout
                });
                let has_other_origin = self.is_restored(raft) && raft_extensions::is_never_restored(message);
                if has_other_origin && now >= self.explain_at {
                    self.explain_at = now + SHUNNED_TIMEOUTS * self.election_timeout;
                    explain_denied_vote(message.from, router);
                }
                is_shunned || has_other_origin
            }
            _ => false,
        };
        if is_dropped { Verdict::Drop } else { Verdict::Pass }
    }

    fn is_restored(&self, raft: &Raft) -> bool {
        self.started_restored && raft.term_at(raft.last_index()) == Some(Term(1))
    }

    fn open(&mut self, term: Term, raft: &Raft, now: Instant) -> Trial {
        Trial {
            term,
            standing: Standing::Open,
            began: now,
            heard: now,
            probe_id: self.ids.next_id(),
            committed: committed(raft),
            probe_at: now,
            // If we have committed nothing after term 1, the leader cannot lack any of our entries, so there is nothing
            // to confirm.
            is_confirmed: committed(raft).1 <= Term(1),
            answered: None,
            answers: 0,
        }
    }

    fn keep(&mut self, leader: MemberId, trial: Trial) {
        if self.trials.len() >= TRIALS_MAX {
            self.trials.pop_first();
        }
        self.trials.insert(leader, trial);
    }

    fn examine_leader(
        &mut self,
        message: &mut Message,
        raft: &Raft,
        now: Instant,
        router: &dyn Router,
    ) -> Verdict {
        let leader = message.from;
        let reach = match message.kind {
            MessageKind::Append => message.index.saturating_add(message.entries.len() as u64),
            MessageKind::Heartbeat => message.commit,
            _ => LogIndex::MAX,
        };
        let mut trial = match self.trials.remove(&leader) {
            // Drop a delayed message from an older term, so that it doesn't replace our check of this leader's newer
            // term.
            Some(trial) if message.term < trial.term && now < trial.heard + self.election_timeout => {
                self.keep(leader, trial);
                return Verdict::Drop;
            }
            // Keep what we know about the leader only if we heard from it recently. After a silence, the sender may be
            // a different process with the same ID and term, so we check it from scratch.
            Some(trial)
                if trial.term == message.term
                    && now < trial.heard + self.election_timeout
                    && !matches!(trial.standing, Standing::Trusted { floor } if reach < floor) =>
            {
                trial
            }
            _ => self.open(message.term, raft, now),
        };
        trial.heard = now;
        if !matches!(trial.standing, Standing::Shunned(_))
            && let Some(evidence) = self.evidence_in(message, raft)
        {
            trial.probe_id = self.ids.next_id();
            shun(&mut trial, leader, evidence, router);
        }
        let is_shunned = matches!(trial.standing, Standing::Shunned(_));
        if (is_shunned || !trial.is_confirmed) && now >= trial.probe_at {
            let is_trusted = matches!(trial.standing, Standing::Trusted { .. });
            trial.probe_at = now
                + if is_trusted {
                    self.election_timeout
                } else {
                    self.tick
                };
            // Make each probe's context unique, because etcd drops a read index request whose context it has already
            // seen.
            let context = [
                PROBE,
                &trial.probe_id.to_be_bytes(),
                &self.ids.next_id().to_be_bytes(),
            ]
            .concat();
            let mut request = Message::new(MessageKind::ReadIndex, leader, raft.id(), Term::ZERO);
            request.entries.push(Entry {
                data: context.into(),
                ..Entry::default()
            });
            router.to_peer(ToPeer::Message(Box::new(request)));
        }
        let passes = match trial.standing {
            Standing::Shunned(_) => false,
            // The leader's term is older than ours, so raft's reply would make it step down. Before we let that happen,
            // give the leader time to show that it has a quorum.
            _ if message.term < raft.term() => {
                trial.is_confirmed || now >= trial.began + self.election_timeout / 2
            }
            Standing::Trusted { .. } => true,
            Standing::Open => self.try_leader(&mut trial, message, reach, raft, router),
        };
        self.keep(leader, trial);
        if passes { Verdict::Pass } else { Verdict::Drop }
    }

    /// Returns proof that the sender has a different history, if the message contains any. This only flags messages
    /// that a leader of our own history could never send, however long they were delayed.
    fn evidence_in(&self, message: &Message, raft: &Raft) -> Option<Evidence> {
        if message.term < raft.term() {
            return None;
        }
        if message.kind == MessageKind::Heartbeat {
            if self.is_restored(raft) && raft_extensions::is_never_restored(message) {
                return Some(Evidence::NotRestored);
            }
            // The commit index in a heartbeat never exceeds the index that we have acknowledged to this leader. So if
            // it is beyond our log, we have lost entries. The same is true if it is nonzero in a term that we have
            // never seen, because we can't have acknowledged anything without learning the term.
            let is_unknown = message.commit > LogIndex::ZERO && message.term > raft.term();
            return (message.commit > raft.last_index() || is_unknown).then_some(Evidence::RemembersMore);
        }
        if message.kind != MessageKind::Append {
            return None;
        }
        // A leader must have all of our committed entries, and terms never decrease along a log.
        let (commit, commit_term) = committed(raft);
        let is_misplaced = |index: LogIndex, term: Term| match index <= commit {
            true => raft.term_at(index).map_or(term > commit_term, |own| own != term),
            false => term < commit_term,
        };
        if is_misplaced(message.index, message.log_term) {
            return Some(Evidence::OtherEntry(message.index));
        }
        let has_other_data = |entry: &Entry| {
            let compacted = || self.witness.clone().filter(|own| own.index == entry.index);
            let own = entry_at(raft, entry.index).or_else(compacted);
            own.is_some_and(|own| own.term == entry.term && own.term > Term(1) && own.data != entry.data)
        };
        let mut known = message
            .entries
            .iter()
            .take_while(|entry| entry.index <= raft.last_index());
        let other = known.find(|entry| is_misplaced(entry.index, entry.term) || has_other_data(entry));
        other.map(|entry| Evidence::OtherEntry(entry.index))
    }

    /// Continues checking the history of a leader that has shown no sign of a different history so far. Returns whether
    /// raft may see the message.
    fn try_leader(
        &mut self,
        trial: &mut Trial,
        message: &mut Message,
        reach: LogIndex,
        raft: &Raft,
        router: &dyn Router,
    ) -> bool {
        let now = trial.heard;
        let trusted = Standing::Trusted {
            floor: LogIndex::ZERO,
        };
        let Some(witness) = self.witness.as_ref().map(|entry| entry.index) else {
            // If we were just restored from a snapshot, we need to know whether the leader was restored too. Only its
            // heartbeats tell us that, so drop appends until a heartbeat arrives. The leader will resend the entries.
            if self.is_restored(raft) && message.kind == MessageKind::Append {
                return false;
            }
            trial.standing = trusted;
            return true;
        };
        match message.kind {
            MessageKind::Heartbeat if message.commit >= witness => {
                trial.standing = Standing::Trusted { floor: witness }
            }
            // Our answer confirms its reads, but a leader only serves those once a quorum has accepted an entry from it.
            MessageKind::Heartbeat => (message.commit, message.index) = (LogIndex::ZERO, LogIndex::ZERO),
            // The snapshot's data file has already been compared with our store. That comparison proves nothing if the
            // snapshot is older than the witness (our last committed entry with data), so drop such a snapshot.
            MessageKind::Snapshot if message.snapshot.as_ref().is_none_or(|it| it.index < witness) => {
                return false;
            }
            MessageKind::Snapshot => trial.standing = trusted,
            // The append includes the witness (our last committed entry with data), and `evidence_in` found the
            // leader's copy identical to ours.
            _ if message.index < witness && witness <= reach => trial.standing = trusted,
            _ if self.has_appended && continues_log(message, raft) => trial.standing = trusted,
            _ if trial.answers >= ANSWERS_MAX && now >= trial.began + self.election_timeout => {
                trial.standing = trusted
            }
            _ => {
                // Rate-limit our answers. If the leader ignores an answer, it immediately sends the same message again.
                if trial
                    .answered
                    .is_none_or(|(index, at)| index != message.index || now >= at + self.tick)
                {
                    trial.answered = Some((message.index, now));
                    trial.answers += 1;
                    self.ask_for(witness, trial, message, raft, router);
                }
                return false;
            }
        }
        true
    }

    /// Responds to an append in a way that makes the leader send the entry at index `witness` next.
    fn ask_for(
        &mut self,
        witness: LogIndex,
        trial: &Trial,
        append: &Message,
        raft: &Raft,
        router: &dyn Router,
    ) {
        let mut response = Message::new(MessageKind::AppendResponse, append.from, raft.id(), append.term);
        if append.index >= witness {
            (response.reject, response.index, response.reject_hint) = (true, append.index, witness - 1);
            router.to_peer(ToPeer::Message(Box::new(response)));
        } else if trial.is_confirmed && append.term == raft.term() {
            // The leader is sending entries from before `witness`, so acknowledge them all to make it skip ahead. Its
            // answer to our probe has shown that its log is long enough.
            response.index = (witness - 1).min(raft.durable_index());
            self.acknowledgements.push(response);
        }
    }

    fn probe_answered(&mut self, response: &Message, raft: &Raft, router: &dyn Router) -> Verdict {
        let leader = response.from;
        let context = &response.entries[0].data[PROBE.len()..];
        let is_awaited = |trial: &&mut Trial| {
            trial.term == response.term && context.starts_with(&trial.probe_id.to_be_bytes())
        };
        let Some(trial) = self.trials.get_mut(&leader).filter(is_awaited) else {
            return Verdict::Drop;
        };
        // Check whether the leader lacks entries that we have committed. This can be a false alarm, because an etcd
        // that is the sole voter reports a stale commit index right after it starts. Learners therefore skip the check.
        // A voter only ignores the leader after the first response that fails the check. It doesn't stop unless a later
        // response fails too.
        let lacks =
            (response.index < trial.committed.0 || response.term < trial.committed.1) && !raft.is_learner();
        match trial.standing {
            Standing::Shunned(Evidence::LacksCommitted) if !lacks => {
                (trial.standing, trial.is_confirmed) = (Standing::Open, true);
            }
            Standing::Shunned(evidence) => return stop(leader, evidence, self.witness.is_some()),
            _ if lacks => {
                trial.probe_id = self.ids.next_id();
                shun(trial, leader, Evidence::LacksCommitted, router);
            }
            _ => trial.is_confirmed = true,
        }
        Verdict::Drop
    }
}

fn shun(trial: &mut Trial, leader: MemberId, evidence: Evidence, router: &dyn Router) {
    trial.standing = Standing::Shunned(evidence);
    trial.probe_at = trial.probe_at.min(trial.heard);
    router.log(
        LogLine::new(Level::Error, "refusing to follow a leader with another history")
            .with_id("remote-peer-id", leader)
            .with("reason", evidence.describe()),
    );
}

/// If the candidate needs our vote, this is the operator's only clue to why the cluster has no leader.
fn explain_denied_vote(candidate: MemberId, router: &dyn Router) {
    router.log(
        LogLine::new(Level::Error, "refusing to vote for a member with another history")
            .with_id("remote-peer-id", candidate)
            .with(
                "reason",
                "this member was restored from a snapshot, and that one was not. If the cluster has lost its quorum, \
                 follow docs/runbooks/quorum-loss.md on the member with the best data",
            ),
    );
}

fn stop(leader: MemberId, evidence: Evidence, has_witness: bool) -> Verdict {
    let advice = match evidence {
        Evidence::NotRestored => {
            "To go back to the snapshot, stop all members and restore each one with a new cluster token. To keep the data \
             of the running cluster, replace this member (mainstay rejoin)"
        }
        Evidence::RemembersMore if !has_witness => "Replace this member (mainstay rejoin)",
        _ => {
            "This happens when members lose their data and start afresh, or are restored with the old cluster token. This \
             member has stopped with its data unchanged, and may hold the only good copy, so do not delete its directory. \
             Run 'mainstay recover --dry-run' on this machine to see how to continue"
        }
    };
    Verdict::Stop {
        reason: format!(
            "the leader {leader:x} and its quorum have another history than this member: {}. {advice}",
            evidence.describe()
        ),
        doubt: match evidence {
            Evidence::NotRestored | Evidence::RemembersMore => Doubt::CannotFollow,
            _ => Doubt::Diverged,
        },
    }
}

/// Forgets the doubts that no longer apply once the member `own` follows a leader that has passed its trial.
pub(crate) fn forget_settled_doubts(disk: &dyn Disk, config: &Config, own: MemberId) {
    let is_settled = |doubt: &Doubt| match *doubt {
        Doubt::Diverged | Doubt::CannotFollow => true,
        // With another ID, they are about a member that has used this directory before us.
        Doubt::Outvoted(member) | Doubt::Disputed { member, .. } => member != own,
        Doubt::DamagedPage => false,
    };
    // If this fails, the next purge tries again.
    drop(doubts::remove(disk, &config.data_dir, is_settled));
}
