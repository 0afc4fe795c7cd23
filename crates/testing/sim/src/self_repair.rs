//! Lets a member repair its own damaged data file with the code of the server. The other members answer from their
//! files, the network between them may fail, and so may the machine.

use std::path::PathBuf;
use std::time::Duration;

use disk::{Disk, Open};
use member::ToApply;
use recovery::Directories;
use recovery::repair::{
    Obstacle, Repair, Settings, Sources, Witness, copy_for, copy_own_file, find_damage, offer,
};
use state_machine::Member;
use types::{ClusterId, LogIndex};

use crate::corruption_scenario::DiskHealth;
use crate::coverage::Counter;
use crate::faults;
use crate::node::{Node, Running};
use crate::simulation::{Event, Simulation};
use crate::wal_checker::WalContent;

/// A copy that a running member is installing.
pub struct Installing {
    path: PathBuf,
    /// Whether the disk has no damage but that of the data file.
    heals_disk: bool,
}

fn directories(node: &Node) -> Directories {
    Directories {
        disk: node.disk.shared(),
        data: node.config.data_dir.clone(),
        wal: node.config.wal_dir.clone(),
    }
}

fn settings(node: &Node) -> Settings {
    Settings {
        repairs_max: usize::MAX,
        checkpoint_persist: node.config.lease_checkpoint_persist,
    }
}

/// Gets a good copy for a running member that knows of damage, and has the member install it.
pub(crate) fn begin_while_running(sim: &mut Simulation, node_index: usize) {
    let node = &sim.nodes[node_index];
    let Some(running) = node
        .running
        .as_ref()
        .filter(|running| running.installing.is_none())
    else {
        return;
    };
    let (dirs, incarnation) = (directories(node), node.incarnation);
    let (shared, view) = (&running.member.shared, running.member.views.load());
    let member = recovery::repair::Running {
        member_id: shared.member_id,
        cluster_id: ClusterId(shared.cluster_id),
        members: shared.cluster_info().members.clone(),
        rows: view.db.clone(),
        committed: shared.last_entry(&view),
    };
    // On a disk without damage, the member has met a read error, and those pass.
    let heals_disk = node.health.has_damaged_data_file();
    let path = match heals_disk {
        true if shared.durable() < member.committed.0 => return,
        true => {
            copy_for(&dirs, settings(node), member, &mut Peers { sim, node_index }, 0).map(|copy| copy.path)
        }
        false => copy_own_file(&dirs, &member.rows),
    };
    let (Ok(path), Some(running)) = (path, &mut sim.nodes[node_index].running) else {
        return;
    };
    let copy = path.clone();
    running.installing = Some(Installing { path, heals_disk });
    sim.trace.log(sim.now, format!("m{node_index} installs {copy:?}"));
    if !sim.settling && sim.rng.u8(..4) == 0 {
        let disk = &sim.nodes[node_index].disk;
        disk.stop_at(disk.steps() + sim.rng.u64(1..60));
    }
    sim.apply(node_index, incarnation, ToApply::Repair(copy));
}

/// Cleans up after [`begin_while_running`], if the member has reported the result. Returns whether it has a new file.
pub(crate) fn end_while_running(sim: &mut Simulation, node_index: usize) -> bool {
    let node = &mut sim.nodes[node_index];
    let ended = |running: &mut Running| Some((running.queues.repaired.take()?, running.installing.take()?));
    let Some((result, installing)) = node.running.as_mut().and_then(ended) else {
        return false;
    };
    drop(node.disk.remove_file(&installing.path));
    if result.is_ok() && installing.heals_disk {
        node.health = DiskHealth::Healthy;
    }
    match &result {
        Ok(()) => faults::report(
            sim,
            Counter::RepairsWhileRunning,
            format!("m{node_index} is repaired"),
        ),
        // No simulated fault makes a member's data differ.
        Err(reason) if reason.contains("leads to revision") => sim.fail(format!("m{node_index}: {reason}")),
        Err(reason) => sim
            .trace
            .log(sim.now, format!("m{node_index} drops its copy: {reason}")),
    }
    result.is_ok()
}

/// Makes one attempt for a member whose process has ended. Returns `false` if it is left to the operator.
pub(crate) fn attempt(sim: &mut Simulation, node_index: usize) -> bool {
    let node = &sim.nodes[node_index];
    let dirs = directories(node);
    // The operator doesn't wait for ever.
    if find_damage(&dirs).is_none() || sim.rng.u8(..8) == 0 {
        return false;
    }
    if !sim.settling && sim.rng.u8(..3) == 0 {
        node.disk.stop_at(node.disk.steps() + sim.rng.u64(1..30));
    }
    let settings = settings(node);
    let before = WalContent::read(&node.disk, &dirs.wal_dir());
    let run = |repair: Repair<'_>| repair.run(&mut Peers { sim, node_index }, 0);
    let outcome = Repair::new(&dirs, settings, 0).and_then(run);
    let disk = sim.nodes[node_index].disk.clone();
    if let Some(promise) = before.violated_by(&WalContent::read(&disk, &dirs.wal_dir())) {
        sim.fail(format!("the repair of m{node_index} breaks a promise: {promise}"));
    }
    let has_crashed = disk.stopped();
    match &outcome {
        _ if has_crashed => sim.crash_within_write(node_index),
        Err(Obstacle::Lasting(reason)) => sim
            .trace
            .log(sim.now, format!("m{node_index} can't repair itself: {reason}")),
        Err(Obstacle::Passing(_)) | Ok(_) => {
            let delay = Duration::from_millis(sim.rng.u64(10..1000));
            sim.after(delay, Event::Start(node_index));
        }
    }
    if !has_crashed {
        disk.resume();
    }
    match outcome {
        Ok(repaired) => {
            let counter = match repaired.source.as_str() {
                "its own WAL" => Counter::RepairsFromWal,
                _ => Counter::RepairsFromMember,
            };
            faults::report(
                sim,
                counter,
                format!("m{node_index} is repaired from {}", repaired.source),
            );
            sim.nodes[node_index].health = DiskHealth::Healthy;
            true
        }
        Err(obstacle) => has_crashed || matches!(obstacle, Obstacle::Passing(_)),
    }
}

pub(crate) fn is_source(running: &Running) -> bool {
    let member = &running.member;
    member.shared.why_no_source(&member.views.peek().db).is_none()
}

struct Peers<'a> {
    sim: &'a Simulation,
    node_index: usize,
}

impl Peers<'_> {
    /// The node and the data file of a member that we can reach, and that has no reason to doubt the file.
    fn reach(&self, member: &Member) -> Result<(usize, bbolt::Snapshot), Obstacle> {
        let found = || {
            let at = *self.sim.node_of_member.get(&member.id)?;
            let running = self.sim.nodes[at].running.as_ref()?;
            let rows = running.member.views.load().db.clone();
            let is_reached = running.member.shared.member_id == member.id
                && !self.sim.network.cut.contains(&(at, self.node_index));
            (is_reached && is_source(running)).then_some((at, rows))
        };
        found().ok_or_else(|| Obstacle::Passing("it doesn't respond".to_owned()))
    }
}

impl Sources for Peers<'_> {
    fn ask(&mut self, member: &Member, index: LogIndex) -> Result<Witness, Obstacle> {
        let (at, rows) = self.reach(member)?;
        let node = &self.sim.nodes[at];
        offer(&node.disk.shared(), &node.config.wal_dir(), &rows, index)
    }

    fn fetch(&mut self, member: &Member) -> Result<PathBuf, Obstacle> {
        let (rows, node) = (self.reach(member)?.1, &self.sim.nodes[self.node_index]);
        let path = node.config.snap_dir().join("tmp-repair");
        let copy = || {
            let content: Vec<_> = rows.stream().into_chunks().collect::<Result<_, _>>()?;
            let file = node.disk.open(&path, Open::Truncate)?;
            file.write_at(&content.concat(), 0)?;
            file.sync_all()
        };
        copy().map_err(|error| Obstacle::Passing(error.to_string()))?;
        Ok(path)
    }

    fn newest_backup(&mut self, _: LogIndex) -> Result<Option<LogIndex>, Obstacle> {
        Ok(None)
    }

    fn restore(&mut self, _: LogIndex) -> Result<(PathBuf, Witness), Obstacle> {
        Err(Obstacle::Lasting("there are none".to_owned()))
    }
}
