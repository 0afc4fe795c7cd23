//! Disk corruption scenarios: chooses which nodes may be damaged, checks how their members react, and replaces them.
//! The damaged, lost and not yet replaced members together always remain a minority, so the cluster must survive.
//!
//! A damaged member may refuse to start or may stop, as long as its error names the file. It may also keep running, but
//! then it must give no wrong answers and must honour its promises, meaning its votes and the entries that it
//! acknowledged.
//!
//! The exception is damage that the file format cannot detect (`Corruption::undetectable`, or a device that ignores
//! syncs). A member that has forgotten a promise in this way could vote twice in one term, so the simulator removes it
//! before it sends any message. The simulated operator then wipes the disk and adds a new member.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb as pb;
use api::method::Method;
use disk::mem::{CrashMode, MemDisk};
use prost::Message;
use types::MemberId;

use crate::actor::Actor;
use crate::client::Op;
use crate::coverage::Counter;
use crate::disk_corruption::{self, Corruption, Part};
use crate::faults::{self, Fault};
use crate::simulation::{Event, Simulation};
use crate::wal_checker::WalContent;

/// The state of a node's disk.
#[derive(Debug, Default)]
pub enum DiskHealth {
    #[default]
    Healthy,
    /// The disk reports WAL syncs as successful without performing them.
    Lying,
    /// One of this member's upcoming writes may fail and leave a partial WAL record. The member normally repairs the
    /// WAL, but if the machine crashes first, the damage remains.
    Failing(MemberId),
    /// A file is damaged. The member may not have noticed it.
    Damaged(Box<Damage>),
    /// The member with this ID will never run again.
    Lost(MemberId),
    /// The disk is empty and waits for a new member.
    Replacing,
}

impl DiskHealth {
    pub fn is_lost(&self) -> bool {
        matches!(self, DiskHealth::Lost(_))
    }

    pub fn has_damaged_data_file(&self) -> bool {
        matches!(self, DiskHealth::Damaged(damage) if damage.is_in_data_file)
    }

    pub fn is_healthy(&self) -> bool {
        matches!(self, DiskHealth::Healthy)
    }
}

/// Damage to the disk of a member.
#[derive(Debug)]
pub struct Damage {
    id: MemberId,
    /// The WAL's content before the damage, used to check what the member has lost. `None` if we can't compare, because
    /// a crash may also have lost unsynced records.
    before: Option<WalContent>,
    undetectable: bool,
    is_in_data_file: bool,
}

/// Whether the disk of a node may be damaged now: the damaged members must stay a minority.
pub(crate) fn may_corrupt(sim: &Simulation, node_index: usize) -> bool {
    let Some(running) = &sim.nodes[node_index].running else {
        return false;
    };
    let id = running.member.shared.member_id;
    let membership = &sim.state_checker.model.cluster.membership;
    let voters = membership.voters().count();
    let unhealthy = sim.nodes.iter().filter(|node| !node.health.is_healthy()).count();
    // A five-voter cluster can tolerate two damaged members, but we only allow that in runs that don't also remove
    // members.
    let removes_members = sim.faults.removes_members() || sim.actors.contains(&Actor::Operator);
    let allowed = if voters >= 5 && !removes_members { 2 } else { 1 };
    // Wait until all members agree on the membership. A member that still counts a removed voter needs a larger quorum
    // than the healthy members could provide.
    let mut running = sim.nodes.iter().filter_map(|node| node.running.as_ref());
    let agree = running.all(|running| {
        let (counted, _) = running.member.raft.members();
        counted.voters.is_empty() || membership.counts(&counted)
    });
    agree
        && sim.nodes[node_index].health.is_healthy()
        && membership.members.contains_key(&id)
        && voters >= 3
        && unhealthy < allowed
}

pub(crate) fn is_busy(sim: &Simulation) -> bool {
    sim.nodes.iter().any(|node| !node.health.is_healthy())
}

/// Kills a process and damages its files.
pub(crate) fn corrupt_disk(sim: &mut Simulation, node_index: usize) {
    crash_and_corrupt(sim, node_index, |disk, config, rng| match rng.u8(0..5) {
        0 => disk_corruption::flip_snapshot_file(disk, &config.snap_dir(), rng),
        1 | 2 => disk_corruption::flip_wal(disk, &config.wal_dir(), Part::All, rng),
        _ => disk_corruption::flip_data_file(disk, &config.db_path(), rng),
    });
}

/// Kills a process and removes or truncates one of its files.
pub(crate) fn lose_file(sim: &mut Simulation, node_index: usize) {
    crash_and_corrupt(sim, node_index, |disk, config, rng| match rng.bool() {
        true => disk_corruption::lose_file(disk, config, rng),
        false => disk_corruption::cut_file(disk, config, rng),
    });
}

fn crash_and_corrupt(
    sim: &mut Simulation,
    node_index: usize,
    how: impl FnOnce(&MemDisk, &member::Config, &mut fastrand::Rng) -> Option<Corruption>,
) {
    if !may_corrupt(sim, node_index) {
        return;
    }
    let id = sim.nodes[node_index]
        .id()
        .expect("`may_corrupt` requires a process");
    sim.crash(node_index, None);
    let delay = Duration::from_millis(sim.rng.u64(10..3000));
    sim.after(delay, Event::Start(node_index));
    let node = &mut sim.nodes[node_index];
    node.disk.settle();
    let before = WalContent::read(&node.disk, &node.config.wal_dir());
    if let Some(corruption) = how(&node.disk, &node.config, &mut sim.rng) {
        record_damage(sim, node_index, id, Some(before), &corruption);
    }
}

/// Damages files while the process runs.
pub(crate) fn corrupt_running_disk(sim: &mut Simulation, node_index: usize) {
    if !may_corrupt(sim, node_index) {
        return;
    }
    let node = &sim.nodes[node_index];
    let id = node.id().expect("`may_corrupt` requires a process");
    let rng = &mut sim.rng;
    let mut before = None;
    let corruption = match rng.u8(0..5) {
        4 => {
            // Remember the WAL's content first. If we delete its last segment, the member must stop before it votes or
            // acknowledges more entries.
            before = Some(WalContent::read(&node.disk, &node.config.wal_dir()));
            disk_corruption::lose_file(&node.disk, &node.config, rng)
        }
        0 => disk_corruption::flip_snapshot_file(&node.disk, &node.config.snap_dir(), rng),
        1 => disk_corruption::flip_wal(&node.disk, &node.config.wal_dir(), Part::Sealed, rng),
        _ => disk_corruption::flip_data_file(&node.disk, &node.config.db_path(), rng),
    };
    if let Some(corruption) = corruption {
        let before = before.filter(|_| corruption.undetectable);
        record_damage(sim, node_index, id, before, &corruption);
    }
}

pub(crate) fn record_damage(
    sim: &mut Simulation,
    node_index: usize,
    id: MemberId,
    before: Option<WalContent>,
    corruption: &Corruption,
) {
    let path = corruption.path.display();
    let count = match corruption.path.extension().and_then(|name| name.to_str()) {
        Some("wal") => Counter::DamagedSegments,
        Some("snap") => Counter::DamagedSnapshotFiles,
        _ => Counter::DamagedDataFiles,
    };
    faults::report(
        sim,
        count,
        format!("damage to m{node_index}: {path}: {}", corruption.description),
    );
    sim.nodes[node_index].health = DiskHealth::Damaged(Box::new(Damage {
        id,
        before,
        undetectable: corruption.undetectable,
        is_in_data_file: corruption.path == sim.nodes[node_index].config.db_path(),
    }));
}

/// Makes the disk temporarily report WAL syncs as successful without performing them.
pub(crate) fn start_lying_syncs(sim: &mut Simulation, node_index: usize) {
    if !may_corrupt(sim, node_index) {
        return;
    }
    let span = Duration::from_millis(sim.rng.u64(500..8000));
    faults::report(
        sim,
        Counter::LyingSyncs,
        format!("syncs of m{node_index} do nothing for {span:?}"),
    );
    let node = &mut sim.nodes[node_index];
    node.health = DiskHealth::Lying;
    node.disk.lie_below(Some(&node.config.member_dir().join("wal")));
    sim.after(span, Event::EndFault(Fault::LyingSyncs(node_index)));
}

/// Makes the disk perform its syncs again, and makes everything that was written so far durable.
pub(crate) fn end_lying_syncs(sim: &mut Simulation, node_index: usize) {
    let node = &mut sim.nodes[node_index];
    if matches!(node.health, DiskHealth::Lying) {
        node.health = DiskHealth::Healthy;
        node.disk.lie_below(None);
        node.disk.settle();
    }
}

/// Makes one of the disk's next writes or syncs fail. Does nothing and returns `false` if the cluster can't tolerate
/// damage to this disk right now.
pub(crate) fn fail_a_write(sim: &mut Simulation, node_index: usize) -> bool {
    let Some(id) = sim
        .member_id_at(node_index)
        .filter(|_| may_corrupt(sim, node_index))
    else {
        return false;
    };
    let node = &mut sim.nodes[node_index];
    node.disk.heal();
    // Error number 5 is EIO.
    node.disk.fail_at(node.disk.steps() + sim.rng.u64(1..60), 5);
    node.health = DiskHealth::Failing(id);
    true
}

/// Stops injecting read and write failures. If the member is still running, it has repaired its WAL and counts as
/// healthy again. If it has stopped, its next start will show whether the WAL is damaged.
pub(crate) fn end_failures(sim: &mut Simulation, node_index: usize) {
    let node = &mut sim.nodes[node_index];
    node.disk.heal();
    if node.is_up() && matches!(node.health, DiskHealth::Failing(_)) {
        node.health = DiskHealth::Healthy;
    }
}

/// Called at each tick. A member that knows of damage gets a copy after a while, unless somebody restarts it first.
pub(crate) fn maybe_repair(sim: &mut Simulation, node_index: usize) {
    let node = &sim.nodes[node_index];
    let Some(running) = &node.running else { return };
    let Some(damage) = running.member.views.peek().db.damage() else {
        return;
    };
    if running.member.shared.is_sidelined() {
        sim.trace.count(Counter::SidelinedTicks);
    }
    match sim.rng.u8(..60) {
        0 if matches!(node.health, DiskHealth::Damaged(_)) => {
            sim.member_failed(
                node_index,
                &format!("{}: {damage}", node.config.db_path().display()),
            );
        }
        // Only a read error can explain that a member with a sound disk has found damage.
        0..4 if node.health.is_healthy() && !damage.to_string().contains("the disk can't read it") => {
            sim.fail(format!("m{node_index} finds damage on a sound disk: {damage}"));
        }
        0..4 => crate::self_repair::begin_while_running(sim, node_index),
        _ => {}
    }
}

/// Updates the disk's health just before the node's process is killed. If `mode` is `Some`, the whole machine crashes
/// too.
pub(crate) fn before_crash(sim: &mut Simulation, node_index: usize, mode: Option<CrashMode>) {
    let id = sim.member_id_at(node_index);
    let node = &mut sim.nodes[node_index];
    let machine_dies = mode.is_some();
    match &mut node.health {
        DiskHealth::Lying if machine_dies => {
            node.disk.resume();
            let before = WalContent::read(&node.disk, &node.config.wal_dir());
            sim.trace.count(Counter::CrashesWhileLying);
            node.health = match id {
                Some(id) => DiskHealth::Damaged(Box::new(Damage {
                    id,
                    before: Some(before),
                    undetectable: true,
                    is_in_data_file: false,
                })),
                None => DiskHealth::Healthy,
            };
        }
        // Forget the WAL content that we saved for comparison, because a machine crash may legitimately lose unsynced
        // records from it.
        DiskHealth::Damaged(damage) if machine_dies && !damage.undetectable => damage.before = None,
        _ => {}
    }
}

/// Checks that a damaged member still has its votes and acknowledged entries. Called after it starts and before it
/// sends any message. Returns `false` if the member must not run.
pub(crate) fn may_run(sim: &mut Simulation, node_index: usize) -> bool {
    let node = &mut sim.nodes[node_index];
    if matches!(node.health, DiskHealth::Failing(_)) {
        // Cancel the injected write failure, which may still be pending if the previous process ended before reaching
        // it.
        node.disk.heal();
        node.health = DiskHealth::Healthy;
    }
    let DiskHealth::Damaged(damage) = &node.health else {
        return true;
    };
    let Some(before) = &damage.before else {
        return true;
    };
    let after = WalContent::read(&node.disk, &node.config.wal_dir());
    let undetectable = damage.undetectable;
    match before.violated_by(&after) {
        Some(broken_promise) if undetectable => {
            lose_member(sim, node_index, Counter::PromisesLost, &broken_promise);
            false
        }
        Some(broken_promise) => {
            sim.fail(format!(
                "m{node_index} starts from a damaged WAL and breaks a promise: {broken_promise}"
            ));
            false
        }
        None => {
            if let DiskHealth::Damaged(damage) = &mut sim.nodes[node_index].health {
                damage.before = None;
                damage.undetectable = false;
            }
            true
        }
    }
}

/// Returns whether injected disk damage explains why a member exited or refused to start. If so, the member repairs
/// itself, or is marked as lost.
pub(crate) fn explains_failure(sim: &mut Simulation, node_index: usize, reason: &str) -> bool {
    let node = &sim.nodes[node_index];
    if !matches!(node.health, DiskHealth::Damaged(_) | DiskHealth::Failing(_)) {
        return false;
    }
    let dir = node.config.member_dir().display().to_string();
    if !reason.contains(&dir) {
        sim.fail(format!(
            "the error of m{node_index} does not name the damaged file: {reason}"
        ));
        return true;
    }
    let count = match sim.nodes[node_index].is_up() {
        true => Counter::StoppedForDamage,
        false => Counter::StartsRefusedForDamage,
    };
    if matches!(sim.nodes[node_index].health, DiskHealth::Damaged(_)) {
        sim.crash(node_index, None);
        if crate::self_repair::attempt(sim, node_index) {
            sim.trace.count(count);
            return true;
        }
    }
    lose_member(sim, node_index, count, reason);
    true
}

fn lose_member(sim: &mut Simulation, node_index: usize, count: Counter, why: &str) {
    let id = match &sim.nodes[node_index].health {
        DiskHealth::Damaged(damage) => damage.id,
        DiskHealth::Failing(id) => *id,
        _ => return,
    };
    faults::report(sim, count, format!("m{node_index} is lost: {why}"));
    sim.crash(node_index, None);
    sim.nodes[node_index].health = DiskHealth::Lost(id);
    sim.lost_members.insert(id);
    sim.after(Duration::from_millis(100), Event::Repair(node_index));
}

/// Performs the operator's next step for a damaged member: remove it, wipe the disk, add a new member, or promote it.
pub(crate) fn repair(sim: &mut Simulation, node_index: usize) {
    if sim.nodes[node_index].health.is_healthy() {
        return;
    }
    let again = Duration::from_millis(sim.rng.u64(200..800));
    sim.after(again, Event::Repair(node_index));
    match sim.nodes[node_index].health {
        DiskHealth::Damaged(_) => check_files(sim, node_index),
        DiskHealth::Lost(id) => remove(sim, node_index, id),
        DiskHealth::Replacing => replace(sim, node_index),
        DiskHealth::Healthy | DiskHealth::Lying | DiskHealth::Failing(_) => {}
    }
}

/// Checks the files of a damaged member that still runs.
fn check_files(sim: &mut Simulation, node_index: usize) {
    if !sim.settling {
        return;
    }
    let Some(running) = &mut sim.nodes[node_index].running else {
        return;
    };
    match running.member.check_file().first() {
        Some(violation) => {
            let why = violation.to_string();
            lose_member(sim, node_index, Counter::DamageFoundByCheck, &why);
        }
        None => {
            faults::report(
                sim,
                Counter::DamageHarmless,
                format!("m{node_index} was not harmed"),
            );
            sim.nodes[node_index].health = DiskHealth::Healthy;
        }
    }
}

fn remove(sim: &mut Simulation, node_index: usize, id: MemberId) {
    let Some((_, members)) = faults::members(sim) else {
        return;
    };
    if members.iter().any(|member| member.id == id) {
        let request = pb::MemberRemoveRequest { id: id.0 }.encode_to_vec();
        return ask(sim, Method::MemberRemove, request);
    }
    sim.vacate(node_index);
    sim.nodes[node_index].health = DiskHealth::Replacing;
}

fn replace(sim: &mut Simulation, node_index: usize) {
    let Some((_, members)) = faults::members(sim) else {
        return;
    };
    let url = sim.nodes[node_index].config.advertise_peer_urls.clone();
    let member = members.into_iter().find(|member| member.peer_urls == url);
    match member {
        // The lost member is still listed, so go back to removing it. We had believed that it was gone because we asked
        // a member that hadn't yet applied the entry that added it.
        Some(member) if sim.lost_members.contains(&member.id) => {
            sim.nodes[node_index].health = DiskHealth::Lost(member.id)
        }
        None => {
            let request = pb::MemberAddRequest {
                peer_ur_ls: url,
                is_learner: sim.rng.bool(),
            };
            ask(sim, Method::MemberAdd, request.encode_to_vec());
        }
        // An earlier `MemberAdd` request succeeded although we got no response, so the new member can start now.
        Some(member) if sim.nodes[node_index].vacant => faults::join(sim, node_index, member.id),
        Some(member) if member.is_learner && !member.id.is_replica() => {
            if let Some(leader) = faults::leader(sim) {
                let request = pb::MemberPromoteRequest { id: member.id.0 }.encode_to_vec();
                sim.send_as_operator(leader, Op::Members(Method::MemberPromote, request.into()));
            }
        }
        Some(member) if sim.nodes[node_index].id() == Some(member.id) => {
            faults::report(
                sim,
                Counter::DamagedMembersReplaced,
                format!("m{node_index} is replaced"),
            );
            sim.nodes[node_index].health = DiskHealth::Healthy;
        }
        Some(_) => {}
    }
}

fn ask(sim: &mut Simulation, method: Method, request: Vec<u8>) {
    let up = (0..sim.nodes.len()).filter(|&node_index| sim.nodes[node_index].is_up());
    let up: Vec<usize> = up.collect();
    if let Some(at) = sim.rng.choice(up) {
        sim.send_as_operator(at, Op::Members(method, request.into()));
    }
}

/// Checks or replaces each damaged member once all faults have ended. The repairs must finish within a time limit.
pub(crate) fn repair_all(sim: &mut Simulation) {
    for node_index in 0..sim.nodes.len() {
        end_lying_syncs(sim, node_index);
        if matches!(sim.nodes[node_index].health, DiskHealth::Damaged(_)) {
            // Restart the member, so that it reads any damaged data that the running process never touched.
            sim.crash(node_index, None);
            sim.after(Duration::from_millis(10), Event::Start(node_index));
            sim.after(Duration::from_secs(1), Event::Repair(node_index));
        }
    }
    let deadline: Instant = sim.now + Duration::from_secs(60);
    while is_busy(sim) && sim.violation.is_none() && sim.now < deadline {
        let soon = sim.now + Duration::from_millis(500);
        sim.run_until(soon);
    }
    let stuck = sim.nodes.iter().position(|node| !node.health.is_healthy());
    if let Some(node_index) = stuck.filter(|_| sim.violation.is_none()) {
        let health = &sim.nodes[node_index].health;
        let problem = match health {
            DiskHealth::Lost(_) => "not removed",
            _ => "not replaced",
        };
        sim.fail(format!(
            "m{node_index} is damaged and {problem} 60 s after all faults ended"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_counts_as_healthy_after_a_start_has_no_pending_failure() {
        let mut sim = Simulation::new(crate::Plan::new(1, Duration::ZERO));
        let disk = sim.nodes[0].disk.clone();
        disk.fail_at(disk.steps(), 5);
        disk.fail_at(disk.steps() + 1, 5);
        sim.nodes[0].health = DiskHealth::Failing(MemberId(1));
        assert!(may_run(&mut sim, 0) && sim.nodes[0].health.is_healthy());
        disk.shared().create_dir_all("/new".as_ref()).unwrap();
    }
}
