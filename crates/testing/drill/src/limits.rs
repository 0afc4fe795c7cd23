//! Decides which splits and empty clusters the guarantees excuse. It goes only by what the drill has done and what the
//! client has seen, so a record that Mainstay has failed to write excuses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::client::{Ack, writes_in};
use crate::excuses::{self, Excuse};
use crate::world::World;

/// For how many seconds of waiting an excuse outlasts its cause, since a member may be acting on what it saw earlier.
const GRACE_SECONDS: u32 = 5;

/// What the guarantees say about a split, and why.
pub enum Verdict {
    MustEnd(&'static str),
    /// Both may go on, but `status` has to fail on this machine.
    MustBeReported(usize),
    Excused(Excuse),
}

/// One of two separate clusters.
pub struct Side {
    cluster_id: u64,
    /// The machine through which the client writes.
    writer: usize,
    /// The machines that store those writes, even if they refuse clients themselves.
    members: Vec<usize>,
}

impl Side {
    /// Finds the cluster that has accepted `acks` through `writer`, given the writes on each machine's disk.
    pub fn new(world: &World, disks: &[BTreeSet<u64>], writer: usize, acks: &[&Ack]) -> Side {
        // The very latest writes may not have reached every follower.
        let ack = acks[acks.len().saturating_sub(4)];
        let is_member = |at: &usize| *at == writer || disks[*at].contains(&ack.number);
        Side {
            cluster_id: ack.cluster_id,
            writer,
            members: world.all().filter(is_member).collect(),
        }
    }

    /// Whether the writer can read the target, or hear through its leader from a member that can.
    fn sees_target(&self, world: &World) -> bool {
        let reads = |at: &usize| world.uses_target(*at);
        reads(&self.writer) || self.members.iter().any(reads) && !self.may_be_led_by_etcd(world)
    }

    fn may_be_led_by_etcd(&self, world: &World) -> bool {
        self.members.iter().filter(|at| world.is_etcd(**at)).any(|at| {
            let page = conformance::http_to(
                &world.machines[*at].address,
                2379,
                "GET /metrics HTTP/1.0\r\n\r\n",
            );
            conformance::metric(&page.unwrap_or_default(), "etcd_server_is_leader") != Some(0)
        })
    }
}

/// Judges two clusters that are both accepting writes.
pub fn judge_split(world: &World, a: &Side, b: &Side) -> Verdict {
    let either = |test: &dyn Fn(&Side, &Side) -> bool| test(a, b) || test(b, a);
    let any_members = |test: &dyn Fn(usize, usize) -> bool| {
        either(&|a, b| {
            a.members
                .iter()
                .any(|one| b.members.iter().any(|other| test(*one, *other)))
        })
    };
    let is_cut = |at: usize| world.machines[at].is_cut();
    let pairs = world
        .all()
        .flat_map(|one| world.all().map(move |other| (one, other)));
    let is_across = |one, other| either(&|a, b| a.members.contains(&one) && b.members.contains(&other));
    let mut pairs = pairs.filter(|(one, other)| is_across(*one, *other) && !is_cut(*one) && !is_cut(*other));
    let lister = pairs
        .find(|(one, other)| lists(world, *one, *other))
        .map(|(one, _)| one);
    let record = |old: &Side, new: &Side| world.replacements.find(old.cluster_id, new.cluster_id);
    let is_decided = either(&|old, new| record(old, new).is_some());
    let hears_of_it = |old: &Side, new: &Side| {
        let can_write = new.sees_target(world) && !world.is_target_unwritable;
        world.story.has("target")
            && old.sees_target(world)
            && record(old, new).is_some_and(|left_word| left_word || can_write)
    };
    if world.story.has("journal") {
        Verdict::MustEnd("they share a journal")
    } else if either(&|side, _| world.machines[side.writer].is_stranger) {
        Verdict::Excused(excuses::UNRELATED)
    } else if is_decided && lister.is_some() {
        Verdict::MustEnd("one side has replaced the other, and one lists the other")
    } else if either(&hears_of_it) {
        Verdict::MustEnd("one side has replaced the other, and they share a target")
    } else if let Some(at) = lister {
        Verdict::MustBeReported(at)
    } else if is_decided && either(&|side, _| side.may_be_led_by_etcd(world)) {
        Verdict::Excused(excuses::LED_BY_ETCD)
    } else if is_decided {
        Verdict::Excused(excuses::UNINFORMED)
    } else if either(&|side, _| Some(side.writer) == world.find("x1")) {
        Verdict::Excused(excuses::COPY)
    } else if !any_members(&|one, other| world.is_auto(one) && world.is_auto(other)) {
        Verdict::Excused(excuses::UNLISTED)
    } else {
        Verdict::Excused(excuses::OUT_OF_REACH)
    }
}

/// Whether a name in the `--auto-cluster` list of `one` leads to `other`.
fn lists(world: &World, one: usize, other: usize) -> bool {
    let mut hosts = world.machines[one].list.iter();
    one != other && world.is_auto(one) && hosts.any(|host| world.names.get(host) == Some(&other))
}

/// The clusters that the operator has recovered in the place of others.
#[derive(Default)]
pub struct Replacements {
    /// The IDs of the old and the new cluster, and whether the new one could leave word in the target when it began.
    all: Vec<(u64, u64, bool)>,
    /// Whether the operator has lifted a fence, which may have voided any of them.
    pub may_be_reversed: bool,
    /// The latest write under each member name.
    latest: BTreeMap<String, Ack>,
    cluster_ids: BTreeSet<u64>,
    acks_seen: usize,
}

impl Replacements {
    /// If `new` has replaced `old`, returns whether it could leave word of that.
    fn find(&self, old: u64, new: u64) -> Option<bool> {
        let mut all = self.all.iter().filter(|_| !self.may_be_reversed);
        all.find_map(|(from, to, left_word)| ((*from, *to) == (old, new)).then_some(*left_word))
    }
}

/// Looks for members that have come back with the same history under a new cluster ID. Unless that is the work of
/// `etcdutl`, the new cluster has replaced the old one.
pub fn note_replacements(world: &mut World) {
    let acks = world.client.acks();
    let seen = std::mem::replace(&mut world.replacements.acks_seen, acks.len());
    for ack in acks.into_iter().skip(seen) {
        let at = world.find(&ack.machine).expect("a machine");
        let machine = &world.machines[at];
        // `recover` takes the target from the machine's settings, so it can't record a replacement where those have none.
        let left_word = world.uses_target(at) && world.can_write_to_target(at);
        let is_ours = (machine.is_recovered || !machine.has_foreign_data) && !machine.is_outsider();
        let replacements = &mut world.replacements;
        let is_new = replacements.cluster_ids.insert(ack.cluster_id);
        if let Some(before) = replacements.latest.insert(machine.host(), ack.clone())
            && is_new
            && is_ours
            && before.origin == ack.origin
        {
            replacements
                .all
                .push((before.cluster_id, ack.cluster_id, left_word));
        }
    }
}

/// A period in which an empty cluster may begin.
pub struct EmptyStart {
    pub excuse: Excuse,
    /// The writes that were sent in the period. The range ends at `u64::MAX` until the period is over.
    pub writes: Range<u64>,
    seconds_left: u32,
}

/// Begins a period for each member that may form an empty cluster now, including one that is `starting`.
pub fn note_empty_starts(world: &mut World, starting: Option<usize>) {
    for at in world.all() {
        if (world.machines[at].server.is_some() || starting == Some(at))
            && let Some(excuse) = excuse_for_empty_start(world, at)
        {
            // Each machine may have a write on its way.
            let first = world.client.sent().saturating_sub(world.machines.len() as u64);
            world.empty_starts.push(EmptyStart {
                excuse,
                writes: first..u64::MAX,
                seconds_left: GRACE_SECONDS,
            });
        }
    }
}

/// Counts down the periods by a second. They stand still while a cluster has formed but has yet to get its first write,
/// because only that write tells us when the cluster began.
pub fn age_empty_starts(world: &mut World) {
    let open = Vec::from_iter(
        world
            .empty_starts
            .iter_mut()
            .filter(|period| period.seconds_left > 0),
    );
    let members = world.machines.iter().flat_map(|machine| {
        ["volume", "data", "image"].map(|disk| machine.member.dir.join(disk).join("member"))
    });
    let mut stores = members.chain([std::env::temp_dir().join("snapshot.db")]);
    if open.is_empty() || stores.any(|store| store.exists() && writes_in(&store).is_empty()) {
        return;
    }
    for period in open {
        period.seconds_left -= 1;
        if period.seconds_left == 0 {
            period.writes.end = world.client.sent();
        }
    }
}

/// Why the guarantees allow this member to form an empty cluster now, if they do.
pub fn excuse_for_empty_start(world: &World, at: usize) -> Option<Excuse> {
    let machine = &world.machines[at];
    let has = |path| machine.disk().join(path).exists();
    if world.is_auto(at) {
        (!world.story.has("target") && !can_find_data(world, at)).then_some(excuses::FIRST_START)
    } else if machine.is_forced && has("member/wal") && !machine.has_data() {
        Some(excuses::FORCED_EMPTY)
    } else {
        (world.story.has("raft") && (machine.join.is_none() || machine.is_stranger) && !has("member"))
            .then_some(excuses::EMPTY_DISK)
    }
}

/// Whether there is data on this member, on one that it lists, or on a running machine that calls any of them.
fn can_find_data(world: &World, at: usize) -> bool {
    let machines = &world.machines;
    let is_listed =
        |other: &usize| lists(world, at, *other) && machines[*other].host() != machines[at].host();
    let founders = Vec::from_iter([at].into_iter().chain(world.all().filter(is_listed)));
    let calls = |from: usize, to: usize| {
        let (caller, callee) = (&machines[from], &machines[to]);
        // With another member's data, r1 is no longer a replica that calls the voters.
        let is_replica = caller.name == "r1" && !caller.has_foreign_data;
        (lists(world, from, to) || is_replica && world.names[&callee.host()] == to)
            && !(caller.is_frozen || caller.is_cut() || callee.is_cut())
            && caller.is_listening()
            // A process that has set its data aside is no longer a member.
            && !writes_in(&caller.disk().join("member")).is_empty()
    };
    let callers = world
        .all()
        .filter(|from| founders.iter().any(|to| calls(*from, *to)));
    founders
        .iter()
        .copied()
        .chain(callers)
        .any(|witness| machines[witness].has_data())
}
