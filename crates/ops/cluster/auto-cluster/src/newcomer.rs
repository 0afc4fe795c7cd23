//! The state machine of a process without data, which must never start an empty cluster while data exists.
//!
//! The newcomer questions all listed members in rounds. If one of them belongs to a cluster that has admitted the
//! newcomer's ticket, the newcomer starts as that member. Otherwise only the *founder*, the member whose name sorts
//! first, may act, and three rules keep it safe:
//!
//! - It needs two consecutive rounds in which every member is empty and has the same ticket. Tickets are never reused,
//!   so there was a moment between the rounds at which all disks were empty together. (This is the double collect of
//!   Afek et al., "Atomic snapshots of shared memory".)
//! - Replying to the founder is a promise to ignore the answers to all earlier questions. So an invitation from a
//!   cluster that has since vanished can't bring that cluster back after the founder has looked.
//! - It looks at the backup target after the second round, when no cluster is left that could add a backup.
//!
//! If the target has backups, all members wait until a person restores them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fence::Fence;
use types::MemberId;

use crate::report::{Answer, Backups, Empty, List, Member, Reply, Report, Running, State, Target};

/// How long the founder listens before it may act. A member that has data but is missing from the founder's list can
/// only be discovered through its own questions, which it repeats more often than this.
pub const LISTEN: Duration = Duration::from_secs(4);

/// How long a question from a member with data keeps a new cluster from forming.
const REMEMBER: Duration = Duration::from_secs(10);

/// A process without data.
pub struct Newcomer {
    name: String,
    url: String,
    list: List,
    own: Empty,
    note: String,
    /// The number of the current round, and the answers that have arrived in it, by name.
    round: u64,
    answers: BTreeMap<String, Answer>,
    /// We have promised the founder not to act on the answers of this round or of earlier ones.
    promised_round: u64,
    /// The tickets of the previous round, if it found all members empty.
    tickets: Option<BTreeMap<String, MemberId>>,
    /// The last member with data that has asked us.
    caller: Option<Caller>,
    ticket_is_spent: bool,
    /// When we first saw the current `tickets`. All their owners have been listening since then.
    empty_since: Duration,
    start: Option<Start>,
}

struct Caller {
    name: String,
    /// Where we can ask back, if it runs with `--auto-cluster`.
    url: Option<String>,
    asked_at: Duration,
}

/// A round of questions.
pub struct Round {
    /// Identifies the round to [`Newcomer::handle_answer`].
    pub number: u64,
    /// The question.
    pub report: Report,
    /// The members to ask.
    pub peers: List,
}

/// What the caller has to do after a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Show [`Newcomer::note`], pause, and begin the next round.
    Wait,
    /// Draw a new ticket, store it durably, and pass it to [`Newcomer::set_ticket`].
    DrawTicket,
    /// List the backup target, and pass the result to [`Newcomer::handle_backups`].
    CheckBackups,
    /// Create the member's files, delete the stored ticket, and only then talk to other members.
    Start(Start),
}

/// How to start a member whose ID is the ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// As one of the members that form a cluster, whose log begins with `members`.
    Found {
        /// All founding members.
        members: Vec<Member>,
        /// The etcd version to emulate, if another founding member already runs.
        version: Option<String>,
    },
    /// With an empty log, in the cluster that this member describes.
    Join(Box<Running>),
}

impl Start {
    /// The fence to store before the member starts. From its first reply on, a member has to know whom its cluster has
    /// evicted, or it would tell them that they were removed in an orderly way.
    pub fn fence(&self) -> Fence {
        match self {
            Start::Found { .. } => Fence {
                has_served: true,
                ..Fence::default()
            },
            Start::Join(cluster) => Fence {
                standing: cluster.standing.clone(),
                has_served: !cluster.is_fenced,
                ..Fence::default()
            },
        }
    }
}

impl Newcomer {
    /// Creates the state machine. All times are measured from this call.
    pub fn new(name: String, url: String, own: Empty) -> Newcomer {
        Newcomer {
            name,
            url,
            list: List::new(),
            own,
            note: String::new(),
            round: 0,
            answers: BTreeMap::new(),
            promised_round: 0,
            tickets: None,
            empty_since: Duration::ZERO,
            caller: None,
            ticket_is_spent: false,
            start: None,
        }
    }

    /// Why the process is waiting.
    pub fn note(&self) -> &str {
        &self.note
    }

    /// The member ID that the process will have.
    pub fn ticket(&self) -> MemberId {
        self.own.ticket
    }

    /// Replaces a spent ticket.
    pub fn set_ticket(&mut self, ticket: MemberId) {
        (self.own.ticket, self.ticket_is_spent) = (ticket, false);
    }

    /// Replies to another process's question. Returns `None` once we have decided to start, because from then on it
    /// would be a lie to say that we have no data.
    pub fn reply(&mut self, asker: &Report, now: Duration) -> Option<Reply> {
        match asker.state {
            State::Running(_) => {
                self.caller = Some(Caller {
                    name: asker.name.clone(),
                    url: Some(asker.url.clone()),
                    asked_at: now,
                });
            }
            State::Empty(_) if founder(&asker.list) == Some(&asker.name) => self.promised_round = self.round,
            State::Empty(_) => {}
        }
        self.start.is_none().then(|| Reply {
            report: self.report(),
            asker_was_removed: false,
        })
    }

    /// Takes note of a Raft request, which only a member with data sends. This is how we learn of read replicas and of
    /// other members that ask no questions. `name` describes the sender.
    pub fn handle_raft_request(&mut self, name: String, now: Duration) {
        if (self.caller.as_ref()).is_none_or(|caller| caller.url.is_none() || now >= caller.asked_at + LISTEN)
        {
            self.caller = Some(Caller {
                name,
                url: None,
                asked_at: now,
            });
        }
    }

    /// Begins a round with the current list. Answers to earlier rounds are ignored from now on.
    pub fn begin_round(&mut self, list: List) -> Round {
        if list != self.list {
            (self.list, self.tickets) = (list, None);
        }
        self.round += 1;
        let mut peers = self.list.clone();
        peers.remove(&self.name);
        // A cluster that calls us may not be in our list. It can tell us why we are waiting.
        let has_data = |name| self.answers.get(name)?.report()?.running();
        if let Some(Caller {
            name, url: Some(url), ..
        }) = self
            .caller
            .as_ref()
            .filter(|_| peers.keys().find_map(has_data).is_none())
        {
            peers.entry(name.clone()).or_insert(url.clone());
        }
        self.answers.clear();
        Round {
            number: self.round,
            report: self.report(),
            peers,
        }
    }

    /// Takes the answer of the member `name`. Call this as soon as the answer arrives: if it had to wait for a
    /// slow member, a promise to the founder would usually void it in the meantime.
    pub fn handle_answer(&mut self, round: u64, name: &str, answer: Answer) {
        if round != self.round || self.start.is_some() {
            return;
        }
        if let Answer::Reply(reply) = &answer
            && let Some(cluster) = reply.report.running()
        {
            let own = cluster.members.iter().find(|member| member.id == self.own.ticket);
            // A ticket that has already run can only be here because the disk was rolled back or copied.
            self.ticket_is_spent |= reply.asker_was_removed || own.is_some_and(|own| own.has_started);
            if own.is_some() && !self.ticket_is_spent && round > self.promised_round {
                self.start = invitation(cluster);
            }
        }
        self.answers.insert(name.to_owned(), answer);
    }

    /// Ends the round, after every question has been answered or has timed out.
    pub fn end_round(&mut self, now: Duration) -> Action {
        if let Some(start) = &self.start {
            return Action::Start(start.clone());
        }
        let before = self.tickets.take();
        self.caller.take_if(|caller| now >= caller.asked_at + REMEMBER);
        if self.ticket_is_spent {
            return Action::DrawTicket;
        }
        match self.all_empty() {
            Ok(tickets) => self.tickets = Some(tickets),
            Err(reason) => return self.wait(reason),
        }
        if self.tickets != before {
            self.empty_since = now;
        }
        if now < self.empty_since + LISTEN {
            return self.wait("no member has data, and the members are confirming that".to_owned());
        }
        match self.own.target {
            Some(_) => Action::CheckBackups,
            None => self.found(),
        }
    }

    /// Continues after [`Action::CheckBackups`], with what the target holds.
    pub fn handle_backups(&mut self, backups: Backups) -> Action {
        let Some(target) = &mut self.own.target else {
            return Action::Wait;
        };
        target.backups = Some(backups.clone());
        let url = target.url.clone();
        match backups {
            Backups::Unknown(reason) => self.wait(format!(
                "no member has data, but the backup target may have some, and it can't be read: {reason}"
            )),
            Backups::Present => self.wait(format!(
                "no member has data, but {url} has backups; to restore them, run 'mainstay recover' beside one of the \
                 waiting members, or choose an empty --backup-target to start an empty cluster"
            )),
            _ if !self.is_founder() => self.found(),
            // A directory can have the same path on all machines and yet be a different one on each.
            _ => match self.other_view_of_target(&backups) {
                Some(reason) => self.wait(reason),
                None => self.found(),
            },
        }
    }

    fn report(&self) -> Report {
        Report {
            name: self.name.clone(),
            url: self.url.clone(),
            list: self.list.clone(),
            note: self.note.clone(),
            state: State::Empty(Empty {
                caller: self.caller.as_ref().map(|caller| caller.name.clone()),
                ..self.own.clone()
            }),
        }
    }

    fn wait(&mut self, reason: String) -> Action {
        self.note = reason;
        Action::Wait
    }

    fn is_founder(&self) -> bool {
        founder(&self.list) == Some(&self.name)
    }

    /// Forms the cluster if we are the founder, and otherwise waits for the founder to do so.
    fn found(&mut self) -> Action {
        let (true, Some(tickets)) = (self.is_founder(), &self.tickets) else {
            let name = founder(&self.list).cloned().unwrap_or_default();
            let report = self.answers.get(&name).and_then(Answer::report);
            let note = report.map_or("", |report| &report.note);
            return self.wait(format!("{name} has to form the cluster{}", quoted(note)));
        };
        let members = self.list.iter().map(|(name, url)| Member {
            id: tickets[name],
            name: name.clone(),
            peer_urls: vec![url.clone()],
            ..Member::default()
        });
        let start = Start::Found {
            members: members.collect(),
            version: None,
        };
        Action::Start(self.start.insert(start).clone())
    }

    /// Returns the tickets of all listed members if this round found them all empty and in agreement, and otherwise the
    /// reason to wait.
    fn all_empty(&self) -> Result<BTreeMap<String, MemberId>, String> {
        if !self.list.contains_key(&self.name) {
            return Err(format!("{} is not in the list of members", self.name));
        }
        if let Some(reason) = self.existing_cluster() {
            return Err(reason);
        }
        let own = self.report();
        let mut tickets = BTreeMap::new();
        let mut silent = Vec::new();
        for (name, url) in &self.list {
            let report = match self.answers.get(name) {
                _ if *name == self.name => &own,
                Some(Answer::Reply(reply)) => &reply.report,
                Some(Answer::Silent(reason)) => {
                    silent.push(format!("{name} at {url} does not respond ({reason})"));
                    continue;
                }
                Some(Answer::Unmanaged) | None => return Err(format!("{name} has not answered")),
            };
            tickets.insert(name.clone(), self.check_agreement(name, url, report)?);
        }
        if !silent.is_empty() {
            return Err(format!(
                "a new cluster forms only when all members report that they have no data, but {}",
                silent.join(", and ")
            ));
        }
        if tickets.values().collect::<BTreeSet<_>>().len() < tickets.len() {
            return Err("two members have copies of the same data directory; empty one of them".to_owned());
        }
        Ok(tickets)
    }

    /// Explains what we are waiting for if a listed member has data.
    fn existing_cluster(&self) -> Option<String> {
        let reports = self.answers.values().filter_map(Answer::report);
        let running = reports.filter_map(|report| Some((report, report.running()?)));
        let best = running.max_by_key(|(_, cluster)| (cluster.leader == cluster.id, cluster.is_ready));
        let mut unmanaged = self
            .answers
            .iter()
            .filter(|(_, answer)| **answer == Answer::Unmanaged);
        match (best, unmanaged.next()) {
            (Some((report, cluster)), _) if cluster.leader == cluster.id => Some(format!(
                "the leader, {}, has to add this member to the cluster{}",
                report.name,
                quoted(&report.note)
            )),
            (_, Some((name, _))) => Some(format!(
                "{name} has data and runs without --auto-cluster; only a leader with that flag can add this member"
            )),
            (Some((report, _)), None) => Some(format!(
                "{} has data, but no leader has responded{}",
                report.name,
                quoted(&report.note)
            )),
            (None, None) => None,
        }
    }

    /// Returns the ticket of the process that answered for the list entry `name`, if it could form a cluster with us.
    fn check_agreement(&self, name: &str, url: &str, report: &Report) -> Result<MemberId, String> {
        let target_of = |empty: &Empty| empty.target.as_ref().map(|target| target.url.clone());
        match report.empty() {
            None => Err(format!("{name} has data")),
            Some(_) if report.name != name || report.url != url => Err(format!(
                "the list has {name}={url}, but the server there was started as {}={}",
                report.name, report.url
            )),
            Some(Empty {
                caller: Some(caller), ..
            }) => Err(format!(
                "{caller} has data, but it is not in the list of members or can't be reached from {name}; if it is all \
                 that is left of the cluster, run 'mainstay doctor' on its machine, and don't delete its data"
            )),
            Some(empty) if empty.must_join => Err(format!(
                "{name} has set aside the data of an earlier member, and waits to rejoin that cluster; if the cluster \
                 is gone, that may be its last copy, which 'mainstay doctor --offline' lists on {name}"
            )),
            Some(_) if report.list != self.list => Err(format!(
                "{name} has a different list of members; give all members the same list"
            )),
            Some(empty) if target_of(empty) != target_of(&self.own) => Err(format!(
                "{name} has a different --backup-target; give all members the same target"
            )),
            Some(empty) => Ok(empty.ticket),
        }
    }

    /// Returns a reason to wait unless every other member has found the same in the backup target as we have.
    fn other_view_of_target(&self, own: &Backups) -> Option<String> {
        self.answers.iter().find_map(|(name, answer)| {
            let Target { url, backups } = answer.report()?.empty()?.target.as_ref()?;
            match backups {
                Some(backups) if backups == own => None,
                None => Some(format!("{name} has not checked the backup target yet")),
                Some(Backups::Unknown(reason)) => {
                    Some(format!("{name} can't read the backup target: {reason}"))
                }
                Some(_) => Some(format!(
                    "{} and {name} see different files in {url}; all members need the same storage there",
                    self.name
                )),
            }
        })
    }
}

fn founder(list: &List) -> Option<&String> {
    list.keys().next()
}

/// How to start in a cluster whose membership includes our ticket, or `None` if this report isn't good enough.
fn invitation(cluster: &Running) -> Option<Start> {
    match cluster.has_only_founders {
        // A founding member writes the first entries itself. It can then help to elect a leader even if the founder
        // never comes back.
        true => Some(Start::Found {
            members: cluster.members.clone(),
            version: Some(cluster.version.clone()),
        }),
        // The log begins with one entry for each founding member, and this member has applied only some of those.
        false if cluster.applied.0 <= cluster.members.len() as u64 => None,
        false => Some(Start::Join(Box::new(cluster.clone()))),
    }
}

fn quoted(note: &str) -> String {
    match note {
        "" => String::new(),
        note => format!(", and reports: {note}"),
    }
}

#[cfg(test)]
mod tests;
