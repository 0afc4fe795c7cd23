//! An exhaustive model check of the real core, with three members.
//!
//! Each scenario begins in a quiet cluster that member 1 leads, and has a few events, which may each happen once and at any
//! moment. We visit every state that any order of those events, the deliveries and the syncs can reach. As in etcd's peer
//! protocol, appends and other messages travel on separate streams, so they can overtake each other. A stream may also
//! stop for good, since every prefix of a run is checked too. A run ends once a new leader has committed an entry, unless a
//! read is still to come.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::rc::Rc;

use raft::{Config, Entry, HardState, Message, MessageKind, Raft, Restored, Role};
use types::{LogIndex, MemberId, Term};

use crate::harness::voters;
use Step::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Write(u64),
    Read(u64),
    /// The member campaigns, and the others don't wait for their own timeouts before they vote.
    Timeout(u64),
    /// The member comes to believe, rightly or not, that its leader is dead.
    Suspect(u64),
    Tick(u64),
    /// A tick after an early grant, which only comes while no message is on its way, as if only the disks were slow. A
    /// scenario with such ticks must never be left without a leader, and ends as soon as it has a new one.
    Wait(u64),
    /// The member loses what it hasn't synced, and starts again.
    Crash(u64),
    /// The member crashes, and comes back without the shortcuts.
    SwapToEtcd(u64),
    /// Member 1 hands over its leadership.
    Transfer(u64),
    /// The member's oldest WAL write completes.
    Sync(u64),
    Deliver(Stream),
}

/// The sender, the receiver, and whether the stream is the one for appends.
type Stream = (u64, u64, bool);

#[derive(Clone, Hash)]
struct Node {
    raft: Raft,
    config: Config,
    hard_state: HardState,
    wal: Vec<Entry>,
    unsynced: VecDeque<Unsynced>,
}

#[derive(Clone, Hash)]
struct Unsynced {
    write: u64,
    hard_state: HardState,
    entries: Vec<Entry>,
    messages: Vec<Message>,
}

/// A part of a state that other states share, and that is only hashed once.
#[derive(Clone)]
struct Shared<T>(Rc<T>, u64);

fn fingerprint(value: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn share<T: Hash>(value: T) -> Shared<T> {
    let hash = fingerprint(&value);
    Shared(Rc::new(value), hash)
}

impl<T> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.1);
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.0
    }
}

#[derive(Clone, Hash)]
struct World {
    nodes: [Shared<Node>; 3],
    /// The messages on their way, sorted by stream, and within a stream from the oldest.
    messages: Vec<(Stream, Shared<Message>)>,
    events: Vec<Step>,
    /// Every entry that any member has applied, with that member's term at the time.
    applied: Vec<(Entry, Term)>,
    /// For each member with a read, how many entries had been applied anywhere when the read began.
    reads: BTreeMap<u64, usize>,
    /// The members that have suspected the leader, and haven't heard from it since.
    suspicious: BTreeSet<u64>,
    may_elect: bool,
    /// For each member whose write was bound to a term, that term.
    bound: BTreeMap<u64, Term>,
}

impl World {
    fn new(events: &[Step]) -> World {
        let node = |id| {
            let config = Config {
                shortcuts: true,
                pre_vote: false,
                check_quorum: !events.iter().any(|event| matches!(event, Timeout(_))),
                ..Config::new(MemberId(id), id)
            };
            share(Node::start(config, HardState::default(), Vec::new()))
        };
        let mut world = World {
            nodes: [1, 2, 3].map(node),
            messages: Vec::new(),
            events: Vec::new(),
            applied: Vec::new(),
            reads: BTreeMap::new(),
            suspicious: BTreeSet::new(),
            may_elect: true,
            bound: BTreeMap::new(),
        };
        for first in [Timeout(1), Tick(1)] {
            world.take(first).unwrap();
            while let Some(step) = world.steps().pop() {
                world.take(step).unwrap();
            }
        }
        (world.events, world.may_elect) = (events.to_vec(), false);
        world
    }

    fn steps(&self) -> Vec<Step> {
        let syncs = (1..=3).filter(|id| !self.nodes[*id as usize - 1].unsynced.is_empty());
        let deliveries = (self.messages.chunk_by(|a, b| a.0 == b.0)).map(|stream| Deliver(stream[0].0));
        Vec::from_iter(
            self.events
                .iter()
                .copied()
                .filter(|event| !matches!(event, Wait(_)) || self.may_elect && self.messages.is_empty())
                .chain(syncs.map(Sync))
                .chain(deliveries),
        )
    }

    fn send(&mut self, from: u64, message: Message) {
        let stream = (from, message.to.0, message.kind == MessageKind::Append);
        let at = self.messages.partition_point(|(other, _)| *other <= stream);
        self.messages.insert(at, (stream, share(message)));
    }

    /// Takes one step, and returns the rule that it has broken, if any.
    fn take(&mut self, step: Step) -> Result<(), &'static str> {
        let id = match step {
            Write(id) | Read(id) | Timeout(id) | Suspect(id) | Tick(id) | Wait(id) | Crash(id)
            | SwapToEtcd(id) | Sync(id) => id,
            Deliver((_, to, _)) => to,
            Transfer(_) => 1,
        };
        if let Some(at) = self.events.iter().position(|event| *event == step) {
            self.events.remove(at);
        }
        let mut node = Node::clone(&self.nodes[id as usize - 1]);
        let leader = node.raft.soft_state().leader;
        self.may_elect |= matches!(step, Timeout(_) | Transfer(_));
        match step {
            Write(_) => {
                self.bound.extend(node.raft.binding_term().map(|term| (id, term)));
                let _ = node.raft.propose(vec![vec![id as u8].into()]);
            }
            Read(_) => drop((
                self.reads.insert(id, self.applied.len()),
                node.raft.read_index(id),
            )),
            Timeout(_) => node.raft.campaign(),
            Suspect(_) => drop((self.suspicious.insert(id), node.raft.report_down(leader))),
            Tick(_) | Wait(_) => node.raft.tick(),
            Transfer(to) => node.raft.transfer(MemberId(to)),
            Crash(_) | SwapToEtcd(_) => {
                node.config.shortcuts &= step == Crash(id);
                node = Node::start(node.config, node.hard_state, node.wal);
                self.reads.remove(&id);
            }
            Sync(_) => {
                let synced = node.unsynced.pop_front().unwrap();
                for entry in synced.entries {
                    node.wal.truncate(entry.index.0 as usize - 1);
                    node.wal.push(entry);
                }
                node.hard_state = synced.hard_state;
                synced
                    .messages
                    .into_iter()
                    .for_each(|message| self.send(id, message));
                node.raft.persisted(synced.write);
            }
            Deliver(stream) => {
                let at = self.messages.partition_point(|(other, _)| *other < stream);
                let mut message = Message::clone(&self.messages.remove(at).1);
                if message.kind == MessageKind::Propose && !node.config.shortcuts {
                    // etcd doesn't look at this field.
                    message.log_term = Term::ZERO;
                }
                if matches!(message.kind, MessageKind::Append | MessageKind::Heartbeat) {
                    self.suspicious.remove(&id);
                }
                if node.raft.step(message).is_err_and(|error| error.is_fatal()) {
                    return Err("a member has stopped");
                }
            }
        }
        self.work(id, &mut node)?;
        self.nodes[id as usize - 1] = share(node);
        self.check()
    }

    fn work(&mut self, id: u64, node: &mut Node) -> Result<(), &'static str> {
        while let Some(output) = node.raft.poll() {
            node.unsynced.extend(output.write.map(|write| Unsynced {
                write,
                hard_state: node.raft.hard_state(),
                entries: output.entries,
                messages: Vec::new(),
            }));
            for raft::Outgoing { mut message, after } in output.messages {
                // Like the raft stage, let the followers bind their proposals.
                message.reject |= message.kind == MessageKind::Heartbeat && node.config.shortcuts;
                if message.is_early_pre_vote() && !self.suspicious.contains(&id) {
                    return Err("a member that hears its leader takes part in an early election");
                }
                self.may_elect |= message.is_early_pre_vote() && message.kind == MessageKind::PreVoteResponse;
                match node.unsynced.iter_mut().find(|unsynced| unsynced.write == after) {
                    Some(unsynced) => unsynced.messages.push(message),
                    None => self.send(id, message),
                }
            }
            for entry in output.committed {
                node.raft.applied(entry.index);
                match self.applied.get(entry.index.0 as usize - 1) {
                    Some((known, _)) if *known != entry => {
                        return Err("members have applied different entries");
                    }
                    Some(_) => {}
                    None => self.applied.push((entry, node.raft.term())),
                }
            }
            for read in output.read_states {
                let needed = self.reads.remove(&id).unwrap_or(0);
                if !(needed..=self.applied.len()).contains(&(read.index.0 as usize)) {
                    return Err("a read is stale, or waits for an entry that may never be committed");
                }
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), &'static str> {
        let leaders = Vec::from_iter(
            self.nodes
                .iter()
                .filter(|node| node.leads())
                .map(|node| &node.raft),
        );
        if BTreeSet::from_iter(leaders.iter().map(|raft| raft.term())).len() < leaders.len() {
            return Err("a term has two leaders");
        }
        if !self.may_elect && self.nodes.iter().any(|node| node.raft.term() > Term(1)) {
            return Err("an election has begun without a quorum that wanted it");
        }
        let bound_to = |entry: &Entry| self.bound.get(&u64::from(*entry.data.first()?));
        let mut stored = self.nodes.iter().flat_map(|node| &node.wal);
        if stored.any(|entry| bound_to(entry).is_some_and(|term| *term != entry.term)) {
            return Err("a write has been appended outside the term to which it was bound");
        }
        for (entry, term) in &self.applied {
            if self.nodes.iter().filter(|node| node.wal.contains(entry)).count() < 2 {
                return Err("an applied entry isn't on the disks of a quorum");
            }
            if (leaders.iter())
                .any(|raft| raft.term() >= *term && raft.term_at(entry.index) != Some(entry.term))
            {
                return Err("a leader lacks an applied entry");
            }
        }
        Ok(())
    }
}

impl Node {
    fn start(config: Config, hard_state: HardState, wal: Vec<Entry>) -> Node {
        let restored = Restored {
            hard_state,
            conf_state: voters(3),
            entries: wal.clone(),
            ..Restored::default()
        };
        Node {
            raft: Raft::new(config.clone(), restored).unwrap(),
            config,
            hard_state,
            wal,
            unsynced: VecDeque::new(),
        }
    }

    fn leads(&self) -> bool {
        self.raft.soft_state().role == Role::Leader
    }
}

/// Visits every state of a scenario, and checks that `goal` holds in at least one.
fn explore(events: &[Step], goal: fn(&World) -> bool) {
    let (mut seen, mut path, mut is_reached) = (BTreeSet::new(), Vec::new(), false);
    let start = World::new(events);
    let needs_leader = events.iter().any(|event| matches!(event, Wait(_)));
    let mut stack = vec![(start.steps(), start)];
    while let Some((steps, world)) = stack.last_mut() {
        let Some(step) = steps.pop() else {
            drop((stack.pop(), path.pop()));
            continue;
        };
        let mut next = world.clone();
        if let Err(rule) = next.take(step) {
            panic!("{rule}, after {path:?} and {step:?}");
        }
        if seen.insert(fingerprint(&next)) {
            is_reached |= goal(&next);
            if needs_leader && next.steps().is_empty() {
                let term = next.nodes.iter().map(|node| node.raft.term()).max();
                let has_leader =
                    (next.nodes.iter()).any(|node| node.leads() && Some(node.raft.term()) == term);
                assert!(
                    has_leader,
                    "nobody leads until the election timeout, after {path:?} and {step:?}"
                );
            }
            let is_over = (has_new_leader(&next) || needs_leader && has_elected(&next))
                && next.reads.is_empty()
                && !next.events.iter().any(|event| matches!(event, Read(_)));
            path.push(step);
            stack.push((if is_over { Vec::new() } else { next.steps() }, next));
        }
    }
    eprintln!("{events:?}: {} states", seen.len());
    assert!(is_reached, "{events:?} never gets to what it should test");
}

fn commits_early(world: &World) -> bool {
    world.nodes[0].leads() && world.nodes[1].raft.commit_index() > world.nodes[0].raft.commit_index()
}

fn has_elected(world: &World) -> bool {
    world.nodes[1..].iter().any(|node| node.leads())
}

fn has_new_leader(world: &World) -> bool {
    world.nodes[1..]
        .iter()
        .any(|node| node.leads() && node.raft.commit_index() > LogIndex(1))
}

#[test]
fn an_entry_that_is_committed_early_survives() {
    explore(&[Write(1), Write(1)], commits_early);
    explore(&[Write(2), Crash(1), Crash(2)], commits_early);
    explore(&[Write(1), Timeout(3)], has_new_leader);
}

#[test]
fn a_read_covers_what_any_member_has_applied() {
    explore(&[Write(2), Read(3), Crash(2)], commits_early);
    explore(&[Write(1), Read(1)], commits_early);
    explore(&[Timeout(3), Read(1)], has_new_leader);
    explore(&[Timeout(3), Read(2)], has_new_leader);
}

#[test]
fn an_early_election_takes_a_quorum_that_misses_the_leader() {
    explore(&[Suspect(2), Suspect(3), Tick(1)], has_new_leader);
    explore(&[Suspect(3), Tick(3), Write(2)], commits_early);
}

#[test]
fn an_early_election_finishes_or_leaves_the_leader_in_place_however_slow_the_disks_are() {
    explore(&[Suspect(2), Suspect(3), Wait(2), Wait(2), Tick(1)], has_elected);
}

#[test]
fn a_bound_write_is_only_appended_in_its_term() {
    explore(&[Write(2), Timeout(3)], has_new_leader);
    explore(&[Write(2), SwapToEtcd(1), Timeout(1)], |world| {
        world.nodes[0].leads() && world.nodes[0].raft.term() > Term(1)
    });
}

#[test]
#[ignore = "takes about a minute"]
fn the_shortcuts_are_safe_together() {
    explore(&[Write(2), Read(1), Read(3)], commits_early);
    explore(&[Write(1), SwapToEtcd(2), Read(1)], commits_early);
    explore(&[Write(1), Transfer(2)], has_new_leader);
}
