//! The promises that must hold after every step. The checks see only responses, files, and what the drill has done.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::client::{Ack, PAUSE};
use crate::world::{World, count, target};

/// Returns the situation that it found, for the report, or else describes the violation.
type Check = fn(&World) -> Result<&'static str, String>;

/// The search for writes comes last, so that little can happen between it and a step that destroys data.
pub const CHECKS: [(&str, Check); 3] = [
    ("split cluster", split_cluster),
    ("empty cluster", empty_cluster),
    ("destroyed write", destroyed_write),
];

/// How many writes both sides of a split may accept. They take at least 22 s, whereas Mainstay promises 15 s plus three
/// log intervals. We count writes rather than seconds, so that the limit stretches when the machine is overloaded.
const SPLIT_WRITES_MAX: usize = 90;

/// A member has stopped accepting writes if it has acknowledged none for this long.
const SILENCE: Duration = Duration::from_secs(3);

/// Every acknowledged write is still in some file, unless the drill has destroyed its last copy.
fn destroyed_write(world: &World) -> Result<&'static str, String> {
    let mut missing = world.client.acks();
    let total = missing.len();
    missing.retain(|ack| {
        world
            .losses
            .iter()
            .all(|(time, left)| ack.sent > *time || left.contains(&ack.number))
    });
    let is_complete = missing.len() == total;
    // A single search can miss a file that is being renamed.
    for _ in 0..8 {
        let found = world.surviving_writes();
        missing.retain(|ack| !found.contains(&ack.number));
        if missing.is_empty() {
            return Ok(if is_complete { "none" } else { "only by the drill" });
        }
        sleep(PAUSE);
    }
    let Ack { number, machine, .. } = &missing[0];
    Err(format!(
        "{} acknowledged writes are in no file, starting with write {number} through {machine}",
        missing.len()
    ))
}

/// Members that can know of each other don't keep accepting writes as separate clusters. If they are doing so now, this
/// waits until one side stops.
fn split_cluster(world: &World) -> Result<&'static str, String> {
    let (start, mut situation) = (Instant::now(), "none");
    loop {
        let (acks, mut is_split) = (world.client.acks(), false);
        for (one, other) in world
            .all()
            .flat_map(|one| world.all().map(move |other| (one, other)))
        {
            let (a, b) = (&world.machines[one].name, &world.machines[other].name);
            let sides = [blind_writes(&acks, a, b), blind_writes(&acks, b, a)];
            let latest = sides
                .each_ref()
                .map(|side| side.last().filter(|ack| ack.received.elapsed() < SILENCE));
            let [Some(ours), Some(theirs)] = latest else {
                continue;
            };
            let reason = if shares_list(world, one, other) {
                "they share a list"
            } else if is_replaced(world, [one, other], [ours.cluster_id, theirs.cluster_id]) {
                "the target records the replacement"
            } else {
                if situation == "none" {
                    situation = "outside the guarantees";
                }
                continue;
            };
            if sides
                .iter()
                .all(|side| side.iter().filter(|ack| ack.sent > start).count() > SPLIT_WRITES_MAX)
            {
                return Err(format!(
                    "{a} and {b} have accepted writes separately for {:.0?}, although {reason}",
                    start.elapsed()
                ));
            }
            (is_split, situation) = (true, "ended in time");
        }
        if !is_split {
            return Ok(situation);
        }
        sleep(Duration::from_secs(1));
    }
}

/// The writes through `machine` that didn't see a write which `other` had acknowledged before. Cluster IDs wouldn't
/// reveal a split, because forced, restored and copied members keep theirs.
fn blind_writes<'a>(acks: &'a [Ack], machine: &str, other: &str) -> Vec<&'a Ack> {
    let theirs = Vec::from_iter(acks.iter().filter(|ack| ack.machine == other && machine != other));
    let is_blind = |ack: &&Ack| {
        let earlier = &theirs[..theirs.partition_point(|earlier| earlier.received < ack.sent)];
        ack.saw.get(other) < earlier.last().map(|earlier| &earlier.number)
    };
    acks.iter()
        .filter(|ack| ack.machine == machine)
        .filter(is_blind)
        .collect()
}

/// Whether both have the same `--auto-cluster` list, and `one` can reach `other` through it. An operator who has kept two
/// sides has chosen the split.
fn shares_list(world: &World, one: usize, other: usize) -> bool {
    let (a, b) = (&world.machines[one], &world.machines[other]);
    let is_listed = a.list == b.list && a.list.contains(&b.host()) && world.names[&b.host()] == other;
    world.is_auto(one) && is_listed && !a.is_cut && !b.is_cut && world.kept.len() < 2
}

/// Whether the old cluster can read in the target that the new one has replaced it. A restore at another address is only
/// a copy, and etcd doesn't look at the target.
fn is_replaced(world: &World, [old, new]: [usize; 2], [old_id, new_id]: [u64; 2]) -> bool {
    let records = target().join(format!("{old_id:016x}/successors"));
    let mut files = fs::read_dir(records).into_iter().flatten().flatten();
    world.machines[old].has_target
        && world.machines[new].name.starts_with(['m', 'n'])
        && !(world.story.has("etcd") && world.machines[old].name == "m3")
        && world.kept.is_empty()
        && files.any(|file| {
            file.file_name()
                .to_string_lossy()
                .contains(&format!("{new_id:x}"))
        })
}

/// No cluster that has started empty accepts writes, unless its members couldn't know of the data.
fn empty_cluster(world: &World) -> Result<&'static str, String> {
    match (
        world.client.acks().iter().find(|ack| !ack.saw_first_write),
        world.may_start_empty,
    ) {
        (None, false) => Ok("none"),
        (None, true) => Ok("none, although it would be excused"),
        (Some(_), true) => Ok("outside the guarantees"),
        (Some(ack), false) => Err(format!(
            "{} has accepted write {} without the earlier data",
            ack.machine, ack.number
        )),
    }
}

/// Notes which members accept writes, so that the report shows if the drill spends its time on dead clusters.
pub fn note_writers(world: &World) {
    let acks = world.client.acks();
    let recent = Vec::from_iter(
        acks.iter()
            .rev()
            .take_while(|ack| ack.received.elapsed() < 3 * PAUSE),
    );
    for machine in &world.machines {
        if let Some(ack) = recent.iter().find(|ack| ack.machine == machine.name) {
            eprintln!(
                "{} accepts writes in cluster {:x}, and sees {:?}",
                ack.machine, ack.cluster_id, ack.saw
            );
        }
    }
    let state = match recent.iter().any(|ack| ack.cluster_id != acks[0].cluster_id) {
        true => "accepted under a new cluster ID",
        false if recent.is_empty() => "not accepted",
        false => "accepted",
    };
    count("writes after a step", state);
}
