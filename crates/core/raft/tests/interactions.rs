//! Runs the interaction tests of go.etcd.io/raft/v3 against our raft core. The test scripts are read from the Go
//! module's testdata. What we print for each `Ready`, message, raft log and follower progress must match Go's output
//! line by line, except that Go's log lines are ignored.
//!
//! A `process-ready` command in Go's synchronous mode corresponds to one poll of our core, whose write becomes durable
//! immediately. Some differences are normalised:
//! - Go starts its members in term 0, although their first entries have term 1. Our core never starts in a term below
//!   that of its last entry, so all our terms are one higher than Go's, except in those first entries.
//! - Within a `Ready`, Go lists the responses that wait for the disk after all other messages.
//! - Go doesn't set `MustSync` on a `Ready` that has only a snapshot. Our core gives that write a number, which means
//!   that it has to be reported as durable.
//! - Some files propose a single change as ConfChangeV2. Here it is a ConfChange, the only kind that etcd writes.
//!
//! `LEFT_OUT` lists the files that cannot run, with the reasons.
#![allow(clippy::print_stdout)]

use std::fmt::Write as _;
use std::path::Path;

use bytes::Bytes;
use raft::{
    ConfChangeKind, ConfState, Config, Entry, EntryKind, HardState, Message, MessageKind, Output, PeerState,
    Raft, Restored, Role, Snapshot,
};
use types::{LogIndex, MemberId, Term};

use crate::go::{self, ReleaseLine};
use crate::harness::{decode_change, encode_change};

/// Files of the testdata that use features which our core does not have.
const LEFT_OUT: [(&str, &str); 12] = [
    ("async_storage_writes.txt", STORAGE_MESSAGES),
    ("async_storage_writes_append_aba_race.txt", STORAGE_MESSAGES),
    (
        "confchange_disable_validation.txt",
        "etcd never switches the validation of membership changes off",
    ),
    ("confchange_v1_remove_leader_stepdown.txt", STEP_DOWN),
    ("confchange_v2_add_double_auto.txt", JOINT),
    ("confchange_v2_add_double_implicit.txt", JOINT),
    ("confchange_v2_add_single_explicit.txt", JOINT),
    ("confchange_v2_replace_leader.txt", JOINT),
    ("confchange_v2_replace_leader_stepdown.txt", JOINT),
    ("forget_leader.txt", FORGET),
    ("forget_leader_prevote_checkquorum.txt", FORGET),
    ("forget_leader_read_only_lease_based.txt", FORGET),
];
const JOINT: &str = "joint quorums: no etcd writes a ConfChangeV2, and one in the log is fatal here";
const STEP_DOWN: &str = "etcd leaves StepDownOnRemoval off: a removed leader is stopped from outside";
const FORGET: &str = "etcd never calls ForgetLeader, nor uses lease-based reads";
const STORAGE_MESSAGES: &str = "shows Go's messages to its own storage threads. Here writes have numbers instead, and \
     tests/oracle.rs and tests/slow_disk.rs test the effects";

/// The value in Go's raftConfigStub.
const ELECTION_TICKS: u32 = 3;

struct Member {
    raft: Raft,
    inflight_messages_max: usize,
    told: HardState,
    /// The index just before the first entry in `stored`. `state` is a snapshot at the member's applied index.
    base: LogIndex,
    stored: Vec<Entry>,
    state: Snapshot,
}

/// A command in a test script: its words, the input lines below it, and the output that the Go library produces for it.
struct Command {
    words: Vec<String>,
    input: String,
    expected: String,
}

#[derive(Default)]
struct Stage {
    members: Vec<Member>,
    network: Vec<Message>,
    quiet: bool,
    out: String,
    /// The seed for the election timeouts.
    seed: u64,
}

/// Why a test script stopped before its end.
#[derive(Debug, PartialEq)]
enum Stop {
    /// The seed produced different election timeouts than the file asks for, so try another seed.
    Seed,
    Differs(String),
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text:?} is no number"))
}

fn member_id(text: &str) -> MemberId {
    MemberId(number(text))
}

/// Converts a member's current term from our numbering to that of the Go library (see the module documentation).
fn term(ours: Term) -> u64 {
    ours.0 - 1
}

/// Converts the term of a log entry from our numbering to that of the Go library.
fn log_term(ours: Term) -> u64 {
    if ours == Term::ZERO {
        0
    } else {
        (ours.0 - 1).max(1)
    }
}

/// `name`, `name=value` or `name=(value, value)`.
fn option(word: &str) -> Option<(&str, Vec<&str>)> {
    let (name, value) = word.split_once('=')?;
    let values = value.trim_start_matches('(').trim_end_matches(')');
    Some((name, values.split(',').map(str::trim).collect()))
}

impl Command {
    fn ids(&self) -> Vec<MemberId> {
        let plain = self.words[1..].iter().filter(|word| option(word).is_none());
        plain.map(|word| member_id(word)).collect()
    }

    fn options(&self) -> impl Iterator<Item = (&str, Vec<&str>)> {
        self.words[1..].iter().filter_map(|word| option(word))
    }
}

/// Splits a file into its commands.
fn parse(text: &str) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let words = line.split_whitespace().map(str::to_owned).collect();
        let until = |end: &'static str, lines: &mut std::str::Lines| {
            lines
                .take_while(|line| *line != end)
                .collect::<Vec<_>>()
                .join("\n")
        };
        let input = until("----", &mut lines);
        let expected = until("", &mut lines);
        commands.push(Command {
            words,
            input,
            expected,
        });
    }
    commands
}

/// Extracts the lines to compare from a command's output. Drops log lines, indentation, and the word "ok", which the
/// scripts use for empty output.
fn compared(text: &str) -> Vec<String> {
    let log = ["DEBUG ", "INFO ", "WARN ", "ERROR "];
    text.replace("EntryConfChangeV2", "EntryConfChange")
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && *line != "ok" && !log.iter().any(|level| line.starts_with(level)))
        .map(str::to_owned)
        .collect()
}

fn role_text(role: Role) -> &'static str {
    match role {
        Role::Follower => "StateFollower",
        Role::PreCandidate => "StatePreCandidate",
        Role::Candidate => "StateCandidate",
        Role::Leader => "StateLeader",
    }
}

fn entry_text(entry: &Entry) -> String {
    let place = format!("{}/{}", log_term(entry.term), entry.index);
    if entry.kind != EntryKind::ConfChange {
        return format!("{place} EntryNormal {:?}", String::from_utf8_lossy(&entry.data));
    }
    let change = decode_change(&entry.data);
    let what = match change.kind {
        ConfChangeKind::AddNode => "v",
        ConfChangeKind::AddLearnerNode => "l",
        ConfChangeKind::RemoveNode => "r",
        ConfChangeKind::UpdateNode => "u",
    };
    format!("{place} EntryConfChange {what}{}", change.node_id.0)
}

fn entry_lines(entries: &[Entry]) -> String {
    entries.iter().map(|entry| entry_text(entry) + "\n").collect()
}

fn snapshot_text(snapshot: &Snapshot) -> String {
    let list = |ids: &[MemberId]| {
        ids.iter()
            .map(|id| id.0.to_string())
            .collect::<Vec<_>>()
            .join(" ")
    };
    let members = &snapshot.conf_state;
    format!(
        "Index:{} Term:{} ConfState:Voters:[{}] VotersOutgoing:[] Learners:[{}] LearnersNext:[] AutoLeave:false",
        snapshot.index,
        log_term(snapshot.term),
        list(&members.voters),
        list(&members.learners)
    )
}

fn message_text(message: &Message) -> String {
    let Message { from, to, index, .. } = message;
    let kind = message.kind.name();
    let (term, log_term) = (term(message.term.max(Term(1))), log_term(message.log_term));
    let mut text = format!("{from:?}->{to:?} {kind} Term:{term} Log:{log_term}/{index}");
    if message.reject {
        write!(text, " Rejected (Hint: {})", message.reject_hint).unwrap();
    }
    if message.commit > LogIndex::ZERO {
        write!(text, " Commit:{}", message.commit).unwrap();
    }
    match &message.entries[..] {
        [] => {}
        [entry] => write!(text, " Entries:[{}]", entry_text(entry)).unwrap(),
        entries => write!(text, " Entries:[\n{}]", entry_lines(entries)).unwrap(),
    }
    if let Some(snapshot) = &message.snapshot {
        write!(text, "\nSnapshot: {}", snapshot_text(snapshot)).unwrap();
    }
    text
}

impl Member {
    fn new(config: Config, members: ConfState, index: LogIndex) -> Member {
        let told = HardState {
            term: Term(1),
            vote: MemberId::NONE,
            commit: index,
        };
        let state = Snapshot {
            index,
            term: Term(u64::from(index > LogIndex::ZERO)),
            conf_state: members.clone(),
            data: Bytes::new(),
        };
        let inflight_messages_max = config.inflight_messages_max;
        let restored = Restored {
            hard_state: told,
            conf_state: members,
            snapshot_index: index,
            snapshot_term: state.term,
            entries: Vec::new(),
            applied: index,
        };
        Member {
            raft: Raft::new(config, restored).unwrap(),
            inflight_messages_max,
            told,
            base: index,
            stored: Vec::new(),
            state,
        }
    }

    /// Writes and applies one output, which Go calls processing a Ready. Returns the text to compare, and the messages
    /// to send.
    fn process(&mut self, output: Output) -> (String, Vec<Message>) {
        let mut messages: Vec<Message> = output
            .messages
            .into_iter()
            .map(|outgoing| outgoing.message)
            .collect();
        messages.sort_by_key(|message| {
            matches!(
                message.kind,
                MessageKind::AppendResponse | MessageKind::VoteResponse | MessageKind::PreVoteResponse
            )
        });
        for message in &mut messages {
            if message.kind == MessageKind::Snapshot {
                message.snapshot = Some(self.state.clone());
            }
        }
        let hard_state = output.hard_state.unwrap_or(self.told);
        let must_sync = !output.entries.is_empty()
            || (hard_state.term, hard_state.vote) != (self.told.term, self.told.vote);
        let mut text = format!("Ready MustSync={must_sync}:\n");
        if let Some(soft_state) = output.soft_state {
            writeln!(
                text,
                "Lead:{} State:{}",
                soft_state.leader.0,
                role_text(soft_state.role)
            )
            .unwrap();
        }
        if let Some(HardState {
            term: ours,
            vote,
            commit,
        }) = output.hard_state
        {
            let vote = if vote > MemberId::NONE {
                format!(" Vote:{vote:?}")
            } else {
                String::new()
            };
            writeln!(text, "HardState Term:{}{vote} Commit:{commit}", term(ours)).unwrap();
        }
        if !output.entries.is_empty() {
            write!(text, "Entries:\n{}", entry_lines(&output.entries)).unwrap();
        }
        if let Some(snapshot) = &output.snapshot {
            writeln!(text, "Snapshot {}", snapshot_text(snapshot)).unwrap();
        }
        if !output.committed.is_empty() {
            write!(text, "CommittedEntries:\n{}", entry_lines(&output.committed)).unwrap();
        }
        if !messages.is_empty() {
            text += "Messages:\n";
        }
        for message in &messages {
            writeln!(text, "{}", message_text(message)).unwrap();
        }
        self.told = hard_state;
        self.store(output.snapshot.as_ref(), &output.entries);
        // Follow the same order as Go: apply membership changes first, then report the write as durable, and finally
        // report the applied index.
        for entry in &output.committed {
            if entry.kind == EntryKind::ConfChange {
                let change = decode_change(&entry.data);
                self.state.conf_state = self.raft.apply_conf_change(entry.index, change).unwrap();
            }
            (self.state.index, self.state.term) = (entry.index, entry.term);
        }
        if let Some(write) = output.write {
            self.raft.persisted(write);
        }
        if let Some(snapshot) = output.snapshot {
            self.raft.snapshot_installed(snapshot.index);
            self.state = snapshot;
        }
        if let Some(last) = output.committed.last() {
            self.raft.applied(last.index);
        }
        (text, messages)
    }

    fn store(&mut self, snapshot: Option<&Snapshot>, entries: &[Entry]) {
        if let Some(snapshot) = snapshot {
            self.base = snapshot.index;
            self.stored.clear();
        }
        if let Some(first) = entries.first() {
            self.stored.truncate((first.index - self.base - 1) as usize);
            self.stored.extend_from_slice(entries);
        }
    }

    fn log_text(&self) -> String {
        if self.stored.is_empty() {
            return format!(
                "log is empty: first index={}, last index={}",
                self.base + 1,
                self.base
            );
        }
        entry_lines(&self.stored)
    }

    fn progress_text(&self) -> String {
        let status = self.raft.status();
        let mut text = String::new();
        for peer in status
            .peers
            .iter()
            .filter(|_| status.soft_state.role == Role::Leader)
        {
            let state = match peer.state {
                PeerState::Probe => "StateProbe",
                PeerState::Replicate => "StateReplicate",
                PeerState::Snapshot => "StateSnapshot",
            };
            write!(
                text,
                "{}: {state} match={} next={}",
                peer.id.0, peer.matched, peer.next
            )
            .unwrap();
            text += if peer.learner { " learner" } else { "" };
            text += if peer.paused { " paused" } else { "" };
            if peer.pending_snapshot > LogIndex::ZERO {
                write!(text, " pendingSnap={}", peer.pending_snapshot).unwrap();
            }
            // Go shows the leader itself as active. Our core treats it that way too, but doesn't store the flag.
            text += if peer.recent_active || peer.id == status.id {
                ""
            } else {
                " inactive"
            };
            if peer.inflight_messages > 0 {
                write!(text, " inflight={}", peer.inflight_messages).unwrap();
                text += if peer.inflight_messages >= self.inflight_messages_max {
                    "[full]"
                } else {
                    ""
                };
            }
            text += "\n";
        }
        text
    }
}

impl Stage {
    fn say(&mut self, text: impl AsRef<str>) {
        writeln!(self.out, "{}", text.as_ref()).unwrap();
    }

    fn member(&mut self, id: MemberId) -> &mut Member {
        &mut self.members[id.0 as usize - 1]
    }

    fn raft(&mut self, id: MemberId) -> &mut Raft {
        &mut self.member(id).raft
    }

    fn result(&mut self, result: Result<(), raft::Error>) {
        match result {
            Ok(()) => {}
            Err(raft::Error::Dropped(_)) => self.say("raft proposal dropped"),
            Err(raft::Error::UnknownPeer(_)) => self.say("raft: cannot step as peer not found"),
            Err(error) => self.say(error.to_string()),
        }
    }

    fn run(&mut self, command: &Command) -> Result<(), Stop> {
        let first = || member_id(&command.words[1]);
        match command.words[0].as_str() {
            "log-level" => self.quiet = command.words[1] == "none",
            "add-nodes" => self.add_members(command),
            "campaign" => self.raft(first()).campaign(),
            "tick-heartbeat" => self.raft(first()).tick(),
            "tick-election" => (0..ELECTION_TICKS).for_each(|_| self.raft(first()).tick()),
            "propose" => {
                let data = Bytes::copy_from_slice(command.words[2].as_bytes());
                let result = self.raft(first()).propose(vec![data]);
                self.result(result.map_err(Into::into));
            }
            "propose-conf-change" => {
                let (kind, id) = command.input.split_at(1);
                let kind = match kind {
                    "v" => ConfChangeKind::AddNode,
                    "l" => ConfChangeKind::AddLearnerNode,
                    "r" => ConfChangeKind::RemoveNode,
                    _ => ConfChangeKind::UpdateNode,
                };
                let result = self
                    .raft(first())
                    .propose_conf_change(encode_change(kind, member_id(id)));
                self.result(result.map_err(Into::into));
            }
            "process-ready" => {
                for id in command.ids() {
                    self.process(id);
                }
            }
            "stabilize" => self.stabilize(&command.ids()),
            "deliver-msgs" => self.deliver_some(command),
            "raft-log" => {
                let text = self.member(first()).log_text();
                self.say(text);
            }
            "raft-state" => self.states(),
            "status" => {
                let text = self.member(first()).progress_text();
                self.say(text);
            }
            "compact" => {
                let index = LogIndex(number(&command.words[2]));
                let member = self.member(first());
                assert_eq!(member.raft.compact(index), index);
                member.stored.drain(..(index - member.base) as usize);
                member.base = index;
                let text = member.log_text();
                self.say(text);
            }
            "report-unreachable" => {
                let peer = command.ids()[1];
                self.raft(first()).report_unreachable(peer);
            }
            "transfer-leadership" => {
                let ends: Vec<_> = command.options().map(|(_, value)| member_id(value[0])).collect();
                self.raft(ends[0]).transfer(ends[1]);
            }
            "send-snapshot" => self.send_snapshot(first(), command.ids()[1]),
            // We can't set an election timeout directly, because ours come from a seed. If the timeout isn't the one
            // that the script asks for, the script is run again with another seed.
            "set-randomized-election-timeout" => {
                let wanted = command.options().next().unwrap().1[0].to_owned();
                if u64::from(self.raft(first()).status().election_timeout) != number(&wanted) {
                    return Err(Stop::Seed);
                }
            }
            other => panic!("no command {other:?}"),
        }
        let out = std::mem::take(&mut self.out);
        if !self.quiet && compared(&out) != compared(&command.expected) {
            let Command { words, expected, .. } = command;
            let text = format!("{}\nours:\n{out}\nGo:\n{expected}", words.join(" "));
            return Err(Stop::Differs(text));
        }
        Ok(())
    }

    fn add_members(&mut self, command: &Command) {
        let mut config = Config::new(MemberId(1), 0);
        config.election_ticks = ELECTION_TICKS;
        config.message_bytes_max = u64::MAX;
        config.committed_bytes_max = u64::MAX;
        config.inflight_messages_max = i32::MAX as usize;
        (config.pre_vote, config.check_quorum) = (false, false);
        let (mut members, mut index) = (ConfState::default(), LogIndex::ZERO);
        for (name, values) in command.options() {
            let ids = || values.iter().map(|value| member_id(value));
            match name {
                "voters" => members.voters = ids().collect(),
                "learners" => members.learners = ids().collect(),
                "index" => index = LogIndex(number(values[0])),
                "inflight" => config.inflight_messages_max = number(values[0]) as usize,
                "prevote" => config.pre_vote = values[0] == "true",
                "checkquorum" => config.check_quorum = values[0] == "true",
                _ => panic!("no option {name:?}"),
            }
        }
        for _ in 0..number(&command.words[1]) {
            config.id = MemberId(self.members.len() as u64 + 1);
            config.seed = self.seed.wrapping_mul(31).wrapping_add(config.id.0);
            self.members
                .push(Member::new(config.clone(), members.clone(), index));
        }
    }

    /// Processes the member's next output, and puts its messages on the network. Returns `false` if it had no output.
    fn process(&mut self, id: MemberId) -> bool {
        let member = self.member(id);
        let Some(output) = member.raft.poll() else {
            return false;
        };
        let (text, messages) = member.process(output);
        self.network.extend(messages);
        self.say(text);
        true
    }

    /// Runs the members in the same order as Go.
    fn stabilize(&mut self, ids: &[MemberId]) {
        let all: Vec<MemberId> = (1..=self.members.len() as u64).map(MemberId).collect();
        let ids = if ids.is_empty() { &all } else { ids };
        loop {
            let mut done = true;
            for id in ids {
                let place = self.out.len();
                if self.process(*id) {
                    self.out.insert_str(place, &format!("> {id:?} handling Ready\n"));
                    done = false;
                }
            }
            for id in ids {
                let place = self.out.len();
                if self.deliver(*id, None, false) > 0 {
                    self.out
                        .insert_str(place, &format!("> {id:?} receiving messages\n"));
                    done = false;
                }
            }
            if done {
                return;
            }
        }
    }

    fn deliver_some(&mut self, command: &Command) {
        let mut kind = None;
        let mut receivers: Vec<(MemberId, bool)> = Vec::new();
        for word in &command.words[1..] {
            match option(word) {
                None => receivers.push((member_id(word), false)),
                Some(("drop", ids)) => receivers.extend(ids.into_iter().map(|id| (member_id(id), true))),
                Some(("type", name)) => {
                    kind = MessageKind::ALL.into_iter().find(|kind| kind.name() == name[0]);
                    assert!(kind.is_some(), "no kind {name:?}");
                }
                Some((name, _)) => panic!("no option {name:?}"),
            }
        }
        let count: usize = receivers
            .into_iter()
            .map(|(id, drop)| self.deliver(id, kind, drop))
            .sum();
        if count == 0 {
            self.say("no messages");
        }
    }

    fn deliver(&mut self, to: MemberId, kind: Option<MessageKind>, drop: bool) -> usize {
        let (now, later) = std::mem::take(&mut self.network)
            .into_iter()
            .partition::<Vec<_>, _>(|message| {
                message.to == to && kind.is_none_or(|kind| kind == message.kind)
            });
        self.network = later;
        let count = now.len();
        for message in now {
            let dropped = if drop { "dropped: " } else { "" };
            self.say(format!("{dropped}{}", message_text(&message)));
            if !drop {
                let result = self.raft(to).step(message);
                self.result(result);
            }
        }
        count
    }

    fn send_snapshot(&mut self, from: MemberId, to: MemberId) {
        let member = self.member(from);
        let mut message = Message::new(MessageKind::Snapshot, to, from, member.raft.term());
        message.snapshot = Some(member.state.clone());
        self.say(message_text(&message));
        self.network.push(message);
    }

    fn states(&mut self) {
        let mut text = String::new();
        for member in &self.members {
            let status = member.raft.status();
            let voter = if member.raft.conf_state().voters.contains(&status.id) {
                "Voter"
            } else {
                "Non-Voter"
            };
            let role = role_text(status.soft_state.role);
            let term = term(status.hard_state.term);
            writeln!(
                text,
                "{}: {role} ({voter}) Term:{term} Lead:{}",
                status.id.0, status.soft_state.leader.0
            )
            .unwrap();
        }
        self.say(text);
    }
}

/// The number of seeds that are tried for the election timeouts of a file. Each timeout has three possible values.
const SEEDS_MAX: u64 = 200;

fn run_file(path: &Path) -> Result<usize, String> {
    let commands = parse(&std::fs::read_to_string(path).unwrap());
    'seeds: for seed in 0..SEEDS_MAX {
        let mut stage = Stage {
            seed,
            ..Stage::default()
        };
        for command in &commands {
            match stage.run(command) {
                Ok(()) => {}
                Err(Stop::Seed) => continue 'seeds,
                Err(Stop::Differs(text)) => return Err(format!("{}: {text}", path.display())),
            }
        }
        return Ok(commands.len());
    }
    Err(format!(
        "{}: no seed gives the election timeouts that it sets",
        path.display()
    ))
}

fn run_all(line: ReleaseLine) {
    let module = go::module(line, "interactions");
    let mut files: Vec<_> = std::fs::read_dir(module.join("testdata"))
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    files.sort();
    let (mut ran, mut commands) = (0, 0);
    for path in files {
        let name = path.file_name().unwrap().to_str().unwrap();
        if let Some((_, why)) = LEFT_OUT.iter().find(|(left_out, _)| *left_out == name) {
            println!("left out: {name}: {why}");
            continue;
        }
        println!("{name}");
        commands += run_file(&path).unwrap_or_else(|text| panic!("{text}"));
        ran += 1;
    }
    println!("{}: {ran} files, {commands} commands", line.name());
    assert!(ran >= 16, "the test data are missing");
}

#[test]
#[ignore = "needs Go: run `cargo xtask verify tests/formats`"]
fn the_test_scripts_of_raft_3_6_give_the_same_output() {
    run_all(ReleaseLine::V3_6);
}

#[test]
#[ignore = "needs Go: run `cargo xtask verify tests/formats`"]
fn the_test_scripts_of_raft_3_7_give_the_same_output() {
    run_all(ReleaseLine::V3_7);
}
