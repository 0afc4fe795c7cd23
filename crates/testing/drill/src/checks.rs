//! The promises that must hold after every step. The checks see only responses, files, and what the drill has done.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::client::{Ack, FIRST_WRITE, PAUSE, writes_in};
use crate::excuses::{self, Excuse};
use crate::limits::{Side, Verdict, judge_split, note_replacements};
use crate::service;
use crate::world::{World, count};

/// Returns the excuses that it has needed, for the report, or else describes the violation.
type Check = fn(&mut World) -> Result<Excuses, String>;

type Excuses = BTreeSet<Excuse>;

pub const FALSE_PASS: &str = "false pass";
pub const DESTROYED_WRITE: &str = "destroyed write";

/// The search for writes comes last, so that little can happen between it and a step that destroys data.
pub const CHECKS: [(&str, Check); 9] = [
    ("split cluster", split_cluster),
    ("empty cluster", |world| empty_cluster(world)),
    (FALSE_PASS, |world| false_pass(world)),
    ("failed repair", |world| {
        world.failed_repair.clone().map_or(Ok(Excuses::new()), Err)
    }),
    ("needless outage", service::needless_outage),
    ("trapped clients", service::trapped_clients),
    ("lost write", service::lost_write),
    ("stopped backups", service::stopped_backups),
    (DESTROYED_WRITE, |world| destroyed_write(world)),
];

/// How many writes both sides of a split may accept. They take at least 22 s, whereas Mainstay promises 15 s plus three
/// log intervals. We count writes rather than seconds, so that the limit stretches when the machine is overloaded.
const SPLIT_WRITES_MAX: usize = 90;

/// A member has stopped accepting writes if it has acknowledged none for this long.
const SILENCE: Duration = Duration::from_secs(3);

/// How often in a row `status` may pass a broken cluster. This outlasts a write that hangs from an earlier fault.
const PASSES_MAX: usize = 4;

/// Every acknowledged write is still in some file, unless the drill has destroyed its last copy.
fn destroyed_write(world: &World) -> Result<Excuses, String> {
    let mut missing = world.client.acks();
    let excuses = missing
        .iter()
        .filter_map(|ack| world.losses.get(&ack.number))
        .copied()
        .collect();
    missing.retain(|ack| !world.losses.contains_key(&ack.number));
    // A single search can miss a file that is being renamed.
    for _ in 0..8 {
        let found = world.surviving_writes();
        missing.retain(|ack| !found.contains(&ack.number));
        if missing.is_empty() {
            return Ok(excuses);
        }
        sleep(PAUSE);
    }
    let Ack { number, machine, .. } = &missing[0];
    Err(format!(
        "{} acknowledged writes are in no file, starting with write {number} through {machine}",
        missing.len()
    ))
}

/// A cluster that can know of its replacement stops accepting writes, and any other split that the members can see makes
/// `status` fail. If that hasn't happened yet, this waits for it.
fn split_cluster(world: &mut World) -> Result<Excuses, String> {
    let (start, mut promises) = (Instant::now(), BTreeSet::new());
    loop {
        note_replacements(world);
        let (acks, mut excuses, mut is_split) = (world.client.acks(), Excuses::new(), false);
        let now = Instant::now();
        let disks =
            LazyCell::new(|| Vec::from_iter(world.machines.iter().map(|machine| writes_in(&machine.disk()))));
        for (one, other) in world
            .all()
            .flat_map(|one| (one + 1..world.machines.len()).map(move |other| (one, other)))
        {
            let (a, b) = (&world.machines[one].name, &world.machines[other].name);
            let sides = [blind_writes(&acks, a, b), blind_writes(&acks, b, a)];
            if !sides
                .iter()
                .all(|side| side.last().is_some_and(|ack| now - ack.received < SILENCE))
            {
                continue;
            }
            let (ours, theirs) = (
                Side::new(world, &disks, one, &sides[0]),
                Side::new(world, &disks, other, &sides[1]),
            );
            let reason = match judge_split(world, &ours, &theirs) {
                Verdict::MustEnd(reason) => reason,
                Verdict::MustBeReported(at) if passed_members(world, at).is_some() => "status should fail",
                Verdict::MustBeReported(_) => {
                    excuses.insert(excuses::REPORTED);
                    continue;
                }
                Verdict::Excused(excuse) => {
                    excuses.insert(excuse);
                    continue;
                }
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
            promises.insert(reason);
            is_split = true;
        }
        if !is_split {
            promises
                .iter()
                .for_each(|reason| count("splits that ended in time", reason));
            return Ok(excuses);
        }
        sleep(Duration::from_secs(1));
    }
}

/// The writes through `machine` that didn't see a write which `other` had acknowledged before.
fn blind_writes<'a>(acks: &'a [Ack], machine: &str, other: &str) -> Vec<&'a Ack> {
    let theirs = Vec::from_iter(acks.iter().filter(|ack| ack.machine == other).cloned());
    let ours = acks.iter().filter(|ack| ack.machine == machine);
    ours.filter(|ack| ack.is_blind_to(other, &theirs)).collect()
}

/// No cluster that has started empty accepts writes, unless its members couldn't know of the data.
fn empty_cluster(world: &World) -> Result<Excuses, String> {
    let excuse = |ack: &Ack| {
        let period = world
            .empty_starts
            .iter()
            .find(|period| period.writes.contains(&ack.origin));
        period.map(|period| period.excuse).ok_or_else(|| {
            format!(
                "{} has accepted write {} without the earlier data",
                ack.machine, ack.number
            )
        })
    };
    let acks = world.client.acks();
    acks.iter()
        .filter(|ack| ack.origin != FIRST_WRITE)
        .map(excuse)
        .collect()
}

/// `status` exits with 0 only if every member that the cluster should have accepts writes.
fn false_pass(world: &World) -> Result<Excuses, String> {
    if world.story.has("only-etcd") {
        return Ok(Excuses::new());
    }
    let at = fastrand::usize(world.all());
    let mut problem = String::new();
    // A fault takes a moment to show, so only a verdict that lasts counts.
    for _ in 0..PASSES_MAX {
        let Some(members) = passed_members(world, at) else {
            count("verdicts of status", "not healthy");
            return Ok(Excuses::new());
        };
        let lists = || {
            members
                .iter()
                .filter(|at| world.is_auto(**at))
                .map(|at| &world.machines[*at].list)
        };
        let is_absent = |host: &&String| members.iter().all(|at| world.machines[*at].host() != **host);
        let absent = lists()
            .flatten()
            .filter(|host| lists().all(|list| list.contains(host)))
            .find(is_absent);
        problem = match (absent, refusing(world, &members)) {
            (Some(host), _) => format!("the listed member {host} is missing"),
            // The peers vouch for a member that status can't reach, but they are talking to its namesake.
            (None, Some(at))
                if world.machines[at].is_cut() && world.named(&world.machines[at].host()) != Some(at) =>
            {
                return Ok([excuses::NAMESAKE].into());
            }
            (None, Some(at)) => format!("{} accepts no writes", world.machines[at].name),
            (None, None) => {
                count("verdicts of status", "healthy");
                return Ok(Excuses::new());
            }
        };
    }
    Err(format!(
        "status on {} keeps passing, although {problem}",
        world.machines[at].name
    ))
}

/// If `status` passes on this machine, returns the machines of the voters and replicas that it shows.
pub fn passed_members(world: &World, at: usize) -> Option<Vec<usize>> {
    let (has_passed, output) = world.run(at, "mainstay status -w json");
    let status: Value = serde_json::from_str(output.lines().last().filter(|_| has_passed)?).expect("JSON");
    let members = status["members"]
        .as_array()?
        .iter()
        .filter(|member| member["role"] != "learner");
    let machine = |member: &Value| {
        world
            .all()
            .find(|at| member["client_urls"][0] == world.machines[*at].endpoint())
    };
    Some(members.filter_map(machine).collect())
}

/// Waits for a new write through each of these machines, and returns one that has acknowledged none.
pub fn refusing(world: &World, machines: &[usize]) -> Option<usize> {
    let start = Instant::now();
    loop {
        let acks = world.client.acks();
        let recent = Vec::from_iter(acks.iter().rev().take_while(|ack| ack.received > start));
        let has_written = |at: &&usize| recent.iter().any(|ack| ack.machine == world.machines[**at].name);
        match machines.iter().find(|at| !has_written(at)) {
            Some(_) if start.elapsed() < SILENCE => sleep(PAUSE),
            found => return found.copied(),
        }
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
