//! The checks that a cluster which should be serving does serve, has all its writes, and backs them up.
//!
//! What should be serving follows from what the drill has done. A machine is *in doubt* from the moment that its data or
//! settings are tampered with, until all voters accept writes as one cluster again. We expect nothing of such a machine,
//! but the others must go on for as long as they are a majority. A member with a damaged value counts towards that.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::client::{Ack, FIRST_WRITE, admits_libraries, is_ready, stored_writes};
use crate::excuses::{self, Excuse};
use crate::world::{World, count, target};

/// For how many seconds a healthy member may accept no write, or the target may lack one. Both normally take about a
/// second, but the machine may be overloaded.
const PATIENCE: usize = 30;

/// A cluster that has a working quorum, and that no person has replaced, accepts writes through every healthy member.
pub fn needless_outage(world: &mut World) -> Result<BTreeSet<Excuse>, String> {
    // Every step ends with a second of waiting.
    let since = Instant::now() - Duration::from_secs(1);
    end_doubts(world, since);
    let Some(healthy) = quorum(world) else {
        count("quorum after a step", "none, or in doubt");
        return Ok(BTreeSet::new());
    };
    count("quorum after a step", "working");
    let silent = |world: &World| {
        let mut machines = healthy.iter().copied();
        machines.find(|at| latest_ack(world, *at, since).is_none())
    };
    if world.is_replaced {
        return Ok(silent(world).map(|_| excuses::REPLACED).into_iter().collect());
    }
    if let Some(at) = outlasts_patience(world, silent) {
        return Err(format!(
            "{} is healthy and has a quorum, but has accepted no write for {PATIENCE} s",
            world.machines[at].name
        ));
    }
    for at in healthy {
        world.machines[at].has_lost_vote = false;
    }
    Ok(BTreeSet::new())
}

/// While the others serve, a member with a full disk or a damaged file either accepts writes or attracts no clients, as
/// if it had exited like etcd. gRPC libraries go on using a member that answers with errors, and load balancers one that is ready.
pub fn trapped_clients(world: &mut World) -> Result<BTreeSet<Excuse>, String> {
    if quorum(world).is_none() || world.is_replaced {
        return Ok(BTreeSet::new());
    }
    let trap = |world: &World| {
        let since = Instant::now() - Duration::from_secs(2);
        world.members().into_iter().find(|at| {
            let machine = &world.machines[*at];
            let is_ailing = if machine.is_in_doubt {
                machine.is_only_damaged
            } else {
                machine.volume.is_full
            };
            is_ailing
                && !machine.is_cut()
                && latest_ack(world, *at, since).is_none()
                && (admits_libraries(&machine.address) || is_ready(&machine.address))
        })
    };
    match outlasts_patience(world, trap) {
        Some(at) => Err(format!(
            "{} has a bad disk and accepts no writes, but still admits clients",
            world.machines[at].name
        )),
        None => Ok(BTreeSet::new()),
    }
}

/// While nobody has tampered with any machine, every healthy member returns all acknowledged writes.
pub fn lost_write(world: &mut World) -> Result<BTreeSet<Excuse>, String> {
    let (members, acks) = (world.members(), world.client.acks());
    let is_member = |name: &str| members.iter().any(|at| world.machines[*at].name == name);
    let is_ours = |ack: &&Ack| ack.origin == FIRST_WRITE && is_member(&ack.machine);
    for at in quorum(world).filter(|_| world.is_untouched).unwrap_or_default() {
        let machine = &world.machines[at];
        // If the member doesn't respond, that is for the check above to judge after the next step.
        let Some(stored) = stored_writes(&machine.address) else {
            continue;
        };
        count("members that were asked for all writes", "responded");
        if let Some(ack) = acks
            .iter()
            .filter(is_ours)
            .find(|ack| !stored.contains(&ack.number))
        {
            return Err(format!("{} doesn't return write {}", machine.name, ack.number));
        }
    }
    Ok(BTreeSet::new())
}

/// If the original cluster is serving and all its healthy members can write to the target, new writes arrive there.
pub fn stopped_backups(world: &mut World) -> Result<BTreeSet<Excuse>, String> {
    let can_write = |healthy: &Vec<usize>| healthy.iter().all(|at| world.can_write_to_target(*at));
    let is_ours = |healthy: &Vec<usize>| healthy.iter().any(|at| !world.is_etcd(*at));
    let is_due = world.story.has("raft target") && world.is_original && !world.is_replaced;
    let Some(healthy) = quorum(world).filter(can_write).filter(is_ours).filter(|_| is_due) else {
        return Ok(BTreeSet::new());
    };
    // The first write since the step began has often arrived already, which saves waiting.
    let latest = latest_ack(world, healthy[0], world.step_began);
    let is_like_latest = |ack: &Ack| {
        (latest.as_ref()).is_some_and(|it| (&it.machine, it.cluster_id) == (&ack.machine, ack.cluster_id))
    };
    let mut acks = world.client.acks().into_iter();
    let Some(ack) = acks.find(|ack| ack.sent > world.step_began && is_like_latest(ack)) else {
        return Ok(BTreeSet::new());
    };
    count("backups after a step", "due");
    let is_missing = |world: &World| (!can_be_restored(world, healthy[0], &ack)).then_some(());
    match outlasts_patience(world, is_missing) {
        Some(()) => Err(format!("no new write has reached the target for {PATIENCE} s")),
        None => Ok(BTreeSet::new()),
    }
}

/// Restores the target's newest state on the machine `at`, and looks in it for the write `wanted`, or for a later one that
/// took the same way.
fn can_be_restored(world: &World, at: usize, wanted: &Ack) -> bool {
    let restore = |moment: &str| {
        let source = format!(
            "--backup-target=file://{} --cluster-id={:x}",
            target().display(),
            wanted.cluster_id
        );
        world.run(
            at,
            &format!("mkdir -p restored && mainstay backup snapshot restored/db {moment} {source}"),
        )
    };
    let (mut is_restored, output) = restore("--at=latest");
    // The original cluster goes on if the forced member disappears, and a restore then has to choose one of two histories.
    if !is_restored
        && world.has_forked
        && let Some((before, _)) = output.split_once(" the later history")
        && let Some((_, moment)) = before.rsplit_once(' ')
    {
        (is_restored, _) = restore(moment);
    }
    let dir = world.machines[at].member.dir.join("home/restored");
    let key = format!("latest/{}", wanted.machine);
    let is_found = is_restored && number_in(&dir.join("db"), &key) >= Some(wanted.number);
    // A leftover snapshot would count as a surviving copy of the writes.
    let _ = std::fs::remove_dir_all(dir);
    is_found
}

/// The current value of a key in a snapshot, if that is a number.
fn number_in(snapshot: &Path, key: &str) -> Option<u64> {
    let options = bbolt::Options {
        read_only: true,
        ..bbolt::Options::default()
    };
    let db = bbolt::Db::open(&disk::RealDisk::shared(), snapshot, options).ok()?;
    let mut revisions = db.snapshot().cursor(b"key", bbolt::Wait::Block).ok()?;
    let mut number = None;
    let mut row = revisions.first().ok()?;
    while let Some((_, pair)) = row {
        let pair = mvcc::Record::decode(&pair)?;
        if pair.key == key.as_bytes() {
            number = String::from_utf8_lossy(pair.value).parse().ok();
        }
        row = revisions.next().ok()?;
    }
    number
}

fn outlasts_patience<T>(world: &mut World, problem: impl Fn(&World) -> Option<T>) -> Option<T> {
    for _ in 0..PATIENCE {
        problem(world)?;
        world.wait(1);
    }
    problem(world)
}

/// Whether nothing that the drill has done to a machine keeps it from serving. A member that has exited by itself counts as
/// healthy, and so does one with slow syncs, a wrong clock or no backup target.
pub fn is_healthy(world: &World, at: usize) -> bool {
    can_vote(world, at) && !world.machines[at].is_in_doubt
}

fn can_vote(world: &World, at: usize) -> bool {
    let machine = &world.machines[at];
    let is_impaired = machine.is_frozen || machine.is_cut() || machine.volume.is_full;
    machine.server.is_some() && (!machine.is_in_doubt || machine.is_only_damaged) && !is_impaired
}

/// The healthy voters and replicas, if they can commit writes.
fn quorum(world: &World) -> Option<Vec<usize>> {
    let healthy = Vec::from_iter(world.members().into_iter().filter(|at| is_healthy(world, *at)));
    let mut voters = world.voters.clone();
    // A newcomer may or may not be a voter yet. If it has been left alone, the others have a quorum either way.
    if let Some(at) = world.find(&world.story.newcomer())
        && world.machines[at].is_in_doubt
        && !world.story.impairs(&world.machines[at].name)
    {
        voters.retain(|name| *name != world.machines[at].name);
    }
    let votes = (world.members().into_iter())
        .filter(|at| !world.machines[*at].has_lost_vote)
        .filter(|at| can_vote(world, *at) && voters.contains(&world.machines[*at].name));
    let has_quorum = match world.postgres {
        Some(_) => world.database_fault.is_none(),
        None => votes.count() > voters.len() / 2,
    };
    (has_quorum && !healthy.is_empty()).then_some(healthy)
}

/// Ends the doubt about the members that have accepted writes as one cluster, if they include all voters.
fn end_doubts(world: &mut World, since: Instant) {
    let mut acks = Vec::new();
    for at in world.members() {
        let machine = &world.machines[at];
        let ack = latest_ack(world, at, since).filter(|_| world.has_correct_settings(at));
        match ack {
            Some(ack) => acks.push((at, ack)),
            None if world.voters.contains(&machine.name) => return,
            None => {}
        }
    }
    let all = world.client.acks();
    let agree = |(_, one): &(usize, Ack), (_, other): &(usize, Ack)| {
        one.machine == other.machine
            || one.member_id != other.member_id && !one.is_blind_to(&other.machine, &all)
    };
    if acks.iter().all(|one| acks.iter().all(|other| agree(one, other))) {
        acks.iter()
            .for_each(|(at, _)| world.machines[*at].is_in_doubt = false);
        world.is_replaced = false;
    }
}

fn latest_ack(world: &World, at: usize, since: Instant) -> Option<Ack> {
    let mut acks = world.client.acks().into_iter();
    acks.rfind(|ack| ack.machine == world.machines[at].name && ack.sent > since)
}
