//! Where the promises end. Each excuse is a limit from "Automatic membership and restores" in
//! docs/concepts/guarantees.md, or a set-up without automation. Don't add one that the page doesn't state.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;

use serde_json::Value;

use crate::client::{Ack, writes_in};
use crate::world::{World, target};

/// For how many seconds of waiting an excuse outlasts its cause, since a member may be acting on what it saw earlier.
const GRACE_SECONDS: u32 = 5;

/// What the guarantees say about a split, and why.
pub enum Verdict {
    MustEnd(&'static str),
    Excused(&'static str),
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
        let reads = |at: &usize| world.machines[*at].has_target && !world.is_etcd(*at);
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
    let is_cut = |at: usize| world.machines[at].is_cut;
    let decisions = decisions([a.cluster_id, b.cluster_id]);
    let is_decided = a.cluster_id != b.cluster_id && family(a.cluster_id, &decisions).contains(&b.cluster_id);
    let has_lost = |side: &Side| {
        let mut all = decisions.iter();
        all.any(|(&[old, new], number)| old == side.cluster_id && Some(number) > decisions.get(&[new, old]))
    };
    if world.story.has("journal") {
        Verdict::MustEnd("they share a journal")
    } else if any_members(&|one, other| lists(world, one, other) && !is_cut(one) && !is_cut(other)) {
        Verdict::MustEnd("one side lists the other and can reach it")
    } else if is_decided && either(&|a, b| a.sees_target(world) && (has_lost(a) || b.sees_target(world))) {
        Verdict::MustEnd("the target records a replacement")
    } else if is_decided && either(&|side, _| side.may_be_led_by_etcd(world)) {
        Verdict::Excused("the old cluster's leader runs etcd")
    } else if is_decided {
        Verdict::Excused("the old cluster can reach neither the target nor the new members")
    } else if either(&|side, _| Some(side.writer) == world.find("x1")) {
        Verdict::Excused("one side is a deliberate copy at a new address")
    } else if !any_members(&|one, other| world.is_auto(one) && world.is_auto(other)) {
        Verdict::Excused("no --auto-cluster, and no target that records a replacement")
    } else if any_members(&|one, other| lists(world, one, other)) {
        Verdict::Excused("the listed members are cut off from each other")
    } else {
        Verdict::Excused("neither side's list leads to the other")
    }
}

/// Whether a name in the `--auto-cluster` list of `one` leads to `other`.
fn lists(world: &World, one: usize, other: usize) -> bool {
    let mut hosts = world.machines[one].list.iter();
    one != other && world.is_auto(one) && hosts.any(|host| world.names.get(host) == Some(&other))
}

/// For each old and new cluster ID, the number of the last decision that the new cluster replaces the old one.
type Decisions = BTreeMap<[u64; 2], u64>;

/// Reads the target. If one of the running clusters `a` and `b` was restored from the other at an old member's address,
/// that is a replacement even if Mainstay has failed to record the decision.
fn decisions([a, b]: [u64; 2]) -> Decisions {
    let parse = |name: &str| {
        let (new, rest) = name.split_once("-replaces-")?;
        let (old, number) = rest.split_once('.')?;
        let id = |text| u64::from_str_radix(text, 16).ok();
        Some(([id(old)?, id(new)?], number.parse().ok()?))
    };
    let implied = [[a, b], [b, a]].into_iter().filter_map(|[old, new]| {
        let record = fs::read(target().join(format!("{old:016x}/successors/{new:016x}.json"))).ok()?;
        let record: Value = serde_json::from_slice(&record).ok()?;
        let (url, old_urls) = (
            &record["peer_urls"][0],
            record["copy"]["original_urls"].as_array(),
        );
        let is_in_place = url != "http://x1.test:2380" && old_urls.is_none_or(|urls| urls.contains(url));
        is_in_place.then_some(([old, new], 0))
    });
    let files = fs::read_dir(target().join("decisions"))
        .into_iter()
        .flatten()
        .flatten();
    let recorded = files.filter_map(|file| parse(file.file_name().to_str()?));
    // Sorting puts each pair's highest number last.
    BTreeSet::from_iter(recorded.chain(implied)).into_iter().collect()
}

/// The clusters that a chain of decisions connects with `id`.
fn family(id: u64, decisions: &Decisions) -> BTreeSet<u64> {
    let mut family = BTreeSet::from([id]);
    while let Some(pair) = decisions
        .keys()
        .find(|[old, new]| family.contains(old) != family.contains(new))
    {
        family.extend(pair);
    }
    family
}

/// A period in which an empty cluster may begin.
pub struct EmptyStart {
    pub excuse: &'static str,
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
pub fn excuse_for_empty_start(world: &World, at: usize) -> Option<&'static str> {
    let machine = &world.machines[at];
    let has = |path| machine.disk().join(path).exists();
    if world.is_auto(at) {
        (!world.story.has("target") && !can_find_data(world, at))
            .then_some("no target, and no data on a listed member or on one that reaches them")
    } else if machine.is_forced && has("member/wal") && !machine.has_data() {
        Some("no --auto-cluster, and a member was forced before it had any data")
    } else {
        (world.story.has("raft") && machine.join.is_none() && !has("member"))
            .then_some("no --auto-cluster or --join, and an empty disk")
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
            && !(caller.is_frozen || caller.is_cut || callee.is_cut)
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
