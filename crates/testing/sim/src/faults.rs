//! Fault injection. Each seed chooses a subset of the fault kinds and how often they occur, so that different runs
//! stress different combinations. This module schedules the faults and implements the simple ones. The more involved
//! faults have their own modules, such as `corruption_scenario` and `restart`.

use std::path::PathBuf;
use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb as pb;
use api::method::Method;
use api::version::ReleaseLine;
use bytes::Bytes;
use disk::Disk;
use disk::mem::CrashMode;
use member::{Join, Router, ToRaft};
use prost::Message;
use types::MemberId;

use crate::client::Op;
use crate::corruption_scenario;
use crate::coverage::Counter;
use crate::force_new_cluster;
use crate::node::{Node, Stage};
use crate::old_data_file;
use crate::restart;
use crate::simulation::{Event, Simulation};
use crate::wall_clock::{self, WallClock};

/// A fault with a duration.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Messages are lost, duplicated and delayed.
    PacketLoss,
    /// Nodes cannot reach each other.
    Partition,
    /// Messages to this node are delayed by up to this duration. When the fault ends, the node is partitioned for the
    /// same duration again, so that only the old, delayed messages reach it.
    Backlog(usize, Duration),
    Full(usize),
    Slow(usize),
    BadReads(usize),
    /// Syncs of a disk report success and do nothing.
    LyingSyncs(usize),
    /// A disk will return an old version of the data file.
    OldDataFile(usize),
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    Crash,
    CrashWithinWrite,
    CrashAll,
    Stop,
    Pause,
    PacketLoss,
    Partition,
    OneWayPartition,
    SlowDisk,
    FullDisk,
    SyncFails,
    ClockJump,
    TransferLeadership,
    AddLearner,
    Promote,
    Remove,
    PartialPartition,
    ResetConnections,
    ClockDrift,
    ReadFails,
    WriteFails,
    LyingSyncs,
    CorruptDisk,
    CorruptRunningDisk,
    LoseFile,
    ChangeSettings,
    ChangeRelease,
    BacklogThenPartition,
    StallStage,
    NoSpace,
    OldDataFile,
    SetWallClock,
    ForceNewCluster,
    HangStreams,
    Vanish,
}

const KINDS: [Kind; 36] = [
    Kind::Kill,
    Kind::Crash,
    Kind::CrashWithinWrite,
    Kind::CrashAll,
    Kind::Stop,
    Kind::Pause,
    Kind::PacketLoss,
    Kind::Partition,
    Kind::OneWayPartition,
    Kind::SlowDisk,
    Kind::FullDisk,
    Kind::SyncFails,
    Kind::ClockJump,
    Kind::TransferLeadership,
    Kind::AddLearner,
    Kind::Promote,
    Kind::Remove,
    Kind::PartialPartition,
    Kind::ResetConnections,
    Kind::ClockDrift,
    Kind::ReadFails,
    Kind::WriteFails,
    Kind::LyingSyncs,
    Kind::CorruptDisk,
    Kind::CorruptRunningDisk,
    Kind::LoseFile,
    Kind::ChangeSettings,
    Kind::ChangeRelease,
    Kind::BacklogThenPartition,
    Kind::StallStage,
    Kind::NoSpace,
    Kind::OldDataFile,
    Kind::SetWallClock,
    Kind::ForceNewCluster,
    Kind::HangStreams,
    Kind::Vanish,
];

/// The faults of a run.
#[derive(Debug)]
pub struct Faults {
    kinds: Vec<Kind>,
    mean: Duration,
    /// Whether the page cache is always cold, so that every non-blocking read misses.
    pub cold: bool,
    /// Whether a member is too slow to keep up, and receives one snapshot after the other.
    pub has_slow_member: bool,
    snapshot_count: u64,
    catch_up: u64,
    batch: Duration,
    line: ReleaseLine,
    /// The nodes whose disks have failed a sync. Their members may exit.
    failed_syncs: Vec<usize>,
}

impl Faults {
    pub fn draw(rng: &mut fastrand::Rng, members: usize) -> Faults {
        let settling = rng.u8(0..12) == 0;
        let has_slow_member = !settling && rng.u8(0..4) == 0;
        // In runs with a slow member, keep the raft log short so that the leader has to send it snapshots. Also inject
        // fewer other faults, so that the rest of the cluster makes progress.
        let (most, one_in, pauses) = if has_slow_member { (12, 4, 3) } else { (400, 2, 1) };
        let comes = |_: &Kind| !settling && rng.u8(0..one_in) == 0;
        let mut kinds: Vec<Kind> = KINDS.into_iter().filter(comes).collect();
        // Enable the `--force-new-cluster` fault only rarely, because it replaces the cluster that the other faults are
        // meant to test.
        if members > 1 && rng.u8(0..8) > 0 {
            kinds.retain(|kind| *kind != Kind::ForceNewCluster);
        }
        Faults {
            kinds,
            mean: Duration::from_millis(rng.u64(200..2500)) * pauses,
            cold: rng.u8(0..4) == 0,
            has_slow_member,
            snapshot_count: rng.u64(5..most),
            catch_up: rng.u64(1..most / 4),
            // A quarter of the runs use the default, which is written as zero.
            batch: Duration::from_millis(rng.u64(1..200).saturating_sub(50)),
            line: rng
                .choice([
                    ReleaseLine::V3_7,
                    ReleaseLine::V3_7,
                    ReleaseLine::V3_6,
                    ReleaseLine::V3_5,
                ])
                .unwrap_or_default(),
            failed_syncs: Vec::new(),
        }
    }

    /// Sets the configuration and the clock of a node before its first start.
    pub fn configure(&self, node: &mut Node, rng: &mut fastrand::Rng) {
        let config = &mut node.config;
        let (tick, election_ticks) = (config.tick, config.election_ticks);
        restart::draw(config, rng);
        config.line = self.line;
        config.snapshot_count = self.snapshot_count;
        config.snapshot_catchup_entries = self.catch_up;
        config.backend_batch_interval = self.batch;
        if !self.kinds.contains(&Kind::ChangeSettings) {
            (config.tick, config.election_ticks) = (tick, election_ticks);
        }
        if self.kinds.contains(&Kind::ClockDrift) {
            drift(node, rng);
        }
    }

    pub fn disable_all(&mut self) {
        self.kinds.clear();
    }

    /// Whether the run removes healthy members.
    pub fn removes_members(&self) -> bool {
        self.kinds.contains(&Kind::Remove)
    }

    pub fn pause(&self, rng: &mut fastrand::Rng) -> Duration {
        self.mean.mul_f64(0.2 + 1.6 * rng.f64())
    }

    /// Picks a random way for the machine to crash. The result is always `Some`.
    pub fn crash_mode(&self, rng: &mut fastrand::Rng) -> Option<CrashMode> {
        rng.choice(CrashMode::ALL)
    }

    /// Whether this node's disk has failed a sync, which allows its member to exit. This clears the node's recorded
    /// failures, so they excuse only one exit.
    pub fn take_failed_sync(&mut self, node_index: usize) -> bool {
        let before = self.failed_syncs.len();
        self.failed_syncs.retain(|other| *other != node_index);
        self.failed_syncs.len() < before
    }
}

/// Causes the next fault and schedules the one after it.
pub(crate) fn next(sim: &mut Simulation) {
    let pause = sim.faults.pause(&mut sim.rng);
    if sim.settling {
        return;
    }
    sim.schedule_fault(pause);
    let Some(kind) = sim.rng.choice(sim.faults.kinds.clone()) else {
        return;
    };
    if !sim.allows_fault(&kind) {
        return;
    }
    let up: Vec<usize> = (0..sim.nodes.len())
        .filter(|&node_index| sim.nodes[node_index].is_up())
        .collect();
    let Some(node_index) = sim.rng.choice(up.iter().copied()) else {
        return;
    };
    match kind {
        Kind::Kill => kill(sim, node_index, None),
        Kind::Crash => {
            let mode = sim.faults.crash_mode(&mut sim.rng);
            kill(sim, node_index, mode);
        }
        Kind::CrashAll => {
            report(sim, Counter::PowerFailures, "all machines crash".to_owned());
            for node_index in up {
                let mode = sim.faults.crash_mode(&mut sim.rng);
                kill(sim, node_index, mode);
            }
        }
        Kind::CrashWithinWrite => {
            let node = &sim.nodes[node_index];
            node.disk.stop_at(node.disk.steps() + sim.rng.u64(1..30));
        }
        Kind::Stop => {
            report(
                sim,
                Counter::StopsRequested,
                format!("m{node_index} is asked to stop"),
            );
            to_raft(sim, node_index, ToRaft::Stop);
        }
        Kind::Pause => pause_process(sim, node_index),
        Kind::PacketLoss => packet_loss(sim),
        Kind::Partition => partition(sim, false),
        Kind::OneWayPartition => partition(sim, true),
        Kind::SlowDisk => slow_disk(sim, node_index),
        Kind::FullDisk => full_disk(sim, node_index),
        Kind::SyncFails => {
            report(
                sim,
                Counter::SyncsFailed,
                format!("the next sync of m{node_index} fails"),
            );
            sim.faults.take_failed_sync(node_index);
            sim.faults.failed_syncs.push(node_index);
            let disk = &sim.nodes[node_index].disk;
            // Error number 5 is EIO.
            disk.fail_sync(disk.syncs() + 1, 5);
        }
        Kind::ClockJump => {
            let jump = Duration::from_millis(sim.rng.u64(10..5000));
            report(
                sim,
                Counter::ClockJumps,
                format!("the clock of m{node_index} jumps by {jump:?}"),
            );
            sim.nodes[node_index].jumped += jump;
        }
        Kind::TransferLeadership => transfer(sim, node_index),
        // Hold off membership changes until the damaged members have been replaced.
        Kind::AddLearner | Kind::Promote | Kind::Remove if corruption_scenario::is_busy(sim) => {}
        Kind::AddLearner => add_member(sim, false),
        Kind::Promote => promote(sim),
        Kind::Remove => remove(sim, node_index),
        Kind::PartialPartition => partial_partition(sim),
        Kind::ResetConnections => reset(sim, node_index),
        Kind::ClockDrift => {
            report(
                sim,
                Counter::ClockRatesChanged,
                format!("the next process of m{node_index} has another clock"),
            );
            drift(&mut sim.nodes[node_index], &mut sim.rng);
        }
        Kind::ReadFails => reads_fail(sim, node_index),
        Kind::WriteFails => writes_fail(sim, node_index),
        Kind::LyingSyncs => corruption_scenario::start_lying_syncs(sim, node_index),
        Kind::CorruptDisk => corruption_scenario::corrupt_disk(sim, node_index),
        Kind::CorruptRunningDisk => corruption_scenario::corrupt_running_disk(sim, node_index),
        Kind::LoseFile => corruption_scenario::lose_file(sim, node_index),
        Kind::ChangeSettings => restart::change_settings(sim, node_index),
        Kind::ChangeRelease => restart::change_release(sim, node_index),
        Kind::BacklogThenPartition => backlog_then_partition(sim, node_index),
        Kind::StallStage => stall(sim, node_index),
        Kind::NoSpace => no_space(sim, node_index),
        Kind::OldDataFile => old_data_file::begin(sim, node_index),
        Kind::SetWallClock => wall_clock::set(sim, node_index),
        Kind::ForceNewCluster => force_new_cluster::begin(sim),
        Kind::HangStreams => sim.hang_streams(leader(sim).unwrap_or(node_index)),
        Kind::Vanish => sim.vanish(leader(sim).unwrap_or(node_index)),
    }
}

pub(crate) fn report(sim: &mut Simulation, count: Counter, text: String) {
    sim.trace.count(count);
    sim.trace.log(sim.now, text);
}

fn to_raft(sim: &mut Simulation, node_index: usize, message: ToRaft) {
    if let Some(running) = &sim.nodes[node_index].running {
        running.queues.to_raft(message);
    }
}

pub(crate) fn kill(sim: &mut Simulation, node_index: usize, mode: Option<CrashMode>) {
    let (count, text) = match mode {
        None => (Counter::ProcessesKilled, format!("m{node_index} is killed")),
        Some(mode) => (
            Counter::MachineCrashes,
            format!("the machine of m{node_index} crashes: {mode:?}"),
        ),
    };
    report(sim, count, text);
    sim.crash(node_index, mode);
    let delay = Duration::from_millis(sim.rng.u64(10..6000));
    sim.after(delay, Event::Start(node_index));
}

fn pause_process(sim: &mut Simulation, node_index: usize) {
    let span = Duration::from_millis(sim.rng.u64(50..6000));
    report(
        sim,
        Counter::Pauses,
        format!("m{node_index} is paused for {span:?}"),
    );
    sim.nodes[node_index].paused_until = sim.now + span;
}

/// Blocks one of a member's stages, or its thread pool, while the rest of the member keeps running.
fn stall(sim: &mut Simulation, node_index: usize) {
    let stages = [Stage::Apply, Stage::Apply, Stage::Job, Stage::Backend, Stage::Wal];
    let Some(stage) = sim.rng.choice(stages) else {
        return;
    };
    let span = Duration::from_millis(sim.rng.u64(50..4000));
    sim.stall(node_index, stage, span);
}

/// Makes a few isolated writes fail with ENOSPC while the writes around them succeed. A running member must survive
/// these failures.
fn no_space(sim: &mut Simulation, node_index: usize) {
    let disk = &sim.nodes[node_index].disk;
    for _ in 0..sim.rng.u8(1..5) {
        disk.lack_room_from(disk.steps() + sim.rng.u64(1..80));
    }
    let text = format!("some of the next writes of m{node_index} find no space");
    sim.trace.log(sim.now, text);
}

fn packet_loss(sim: &mut Simulation) {
    let rng = &mut sim.rng;
    let network = &mut sim.network;
    network.loss = rng.f64() * 0.3;
    network.duplicate = rng.f64() * 0.2;
    network.delay_max = Duration::from_millis(rng.u64(1..300));
    network.slow = rng.f64() * 0.1;
    network.snapshot_loss = rng.f64() * 0.6;
    let text = format!("packet loss: {network:?}");
    let span = Duration::from_millis(rng.u64(500..8000));
    report(sim, Counter::PacketLossPeriods, text);
    sim.after(span, Event::EndFault(Fault::PacketLoss));
}

fn partition(sim: &mut Simulation, one_way: bool) {
    let node_count = sim.nodes.len();
    let side: Vec<bool> = (0..node_count).map(|_| sim.rng.bool()).collect();
    for from in 0..node_count {
        for to in 0..node_count {
            if side[from] != side[to] && (!one_way || side[from]) {
                sim.network.cut.insert((from, to));
            }
        }
    }
    let count = if one_way {
        Counter::OneWayPartitions
    } else {
        Counter::Partitions
    };
    let text = format!("cut: {:?}", sim.network.cut);
    report(sim, count, text);
    let span = Duration::from_millis(sim.rng.u64(200..10_000));
    sim.after(span, Event::EndFault(Fault::Partition));
}

/// Cuts some links, in one or both directions. Nodes may still be connected through others.
fn partial_partition(sim: &mut Simulation) {
    let node_count = sim.nodes.len();
    for _ in 0..sim.rng.usize(1..4) {
        let (from, to) = (sim.rng.usize(0..node_count), sim.rng.usize(0..node_count));
        sim.network.cut.insert((from, to));
        if sim.rng.bool() {
            sim.network.cut.insert((to, from));
        }
    }
    let text = format!("cut: {:?}", sim.network.cut);
    report(sim, Counter::PartialPartitions, text);
    let span = Duration::from_millis(sim.rng.u64(200..10_000));
    sim.after(span, Event::EndFault(Fault::Partition));
}

/// Partitions the leader while old messages to it are still in flight. This catches a leader that mistakes a stale
/// response for the answer to a newer request.
fn backlog_then_partition(sim: &mut Simulation, node_index: usize) {
    let node_index = leader(sim).unwrap_or(node_index);
    let most = Duration::from_millis(sim.rng.u64(1000..6000));
    report(
        sim,
        Counter::BacklogPartitions,
        format!("messages to m{node_index} are delayed by up to {most:?}, then it is cut off"),
    );
    sim.network.backlog = Some((node_index, most));
    let span = Duration::from_millis(sim.rng.u64(50..400));
    sim.after(span, Event::EndFault(Fault::Backlog(node_index, most)));
}

fn reset(sim: &mut Simulation, node_index: usize) {
    let other = sim.rng.usize(0..sim.nodes.len());
    if other != node_index {
        report(
            sim,
            Counter::ConnectionResets,
            format!("the connections of m{node_index} and m{other} break"),
        );
        sim.reset_connections(node_index, other);
        // A firewall that rejects packets makes a living member look dead.
        sim.report_down(node_index, leader(sim).unwrap_or(other));
    }
}

/// Changes the clock rate and the wall clock for the node's next process.
fn drift(node: &mut Node, rng: &mut fastrand::Rng) {
    node.next_rate = 0.75 + 0.6 * rng.f64();
    node.wall_clock = WallClock::Off(rng.i64(0..7_200_000));
}

/// For some time, a part of a file cannot be read.
fn reads_fail(sim: &mut Simulation, node_index: usize) {
    let node = &mut sim.nodes[node_index];
    let mut files: Vec<PathBuf> = Vec::new();
    for dir in [node.config.wal_dir(), node.config.snap_dir()] {
        let entries = node.disk.list(&dir).unwrap_or_default();
        files.extend(entries.into_iter().map(|entry| dir.join(entry.name)));
    }
    let Some(path) = sim.rng.choice(files) else {
        return;
    };
    let len = match node.disk.metadata(&path) {
        Ok(Some(found)) => found.len,
        _ => return,
    };
    let from = sim.rng.u64(0..len.max(1));
    let to = from + sim.rng.u64(1..len.max(2));
    if node.disk.fail_reads(&path, from..to).is_err() {
        return;
    }
    let span = Duration::from_millis(sim.rng.u64(500..5000));
    allow_failure(sim, node_index, span);
    let text = format!(
        "{from}..{to} of {} of m{node_index} cannot be read",
        path.display()
    );
    report(sim, Counter::UnreadableFiles, text);
    sim.after(span, Event::EndFault(Fault::BadReads(node_index)));
}

/// One of the next writes or syncs fails.
fn writes_fail(sim: &mut Simulation, node_index: usize) {
    if !corruption_scenario::fail_a_write(sim, node_index) {
        return;
    }
    allow_failure(sim, node_index, Duration::from_secs(5));
    sim.after(
        Duration::from_secs(5),
        Event::EndFault(Fault::BadReads(node_index)),
    );
    report(
        sim,
        Counter::WritesFailed,
        format!("one of the next writes of m{node_index} fails"),
    );
}

/// Tells the checkers that the member may exit or refuse to start during the next `span`. We add two seconds, because
/// the member may only notice the error after the fault has ended.
fn allow_failure(sim: &mut Simulation, node_index: usize, span: Duration) {
    let node = &mut sim.nodes[node_index];
    node.may_fail_until = node.may_fail_until.max(sim.now + span + Duration::from_secs(2));
}

fn slow_disk(sim: &mut Simulation, node_index: usize) {
    let span = match sim.rng.bool() {
        true => Duration::from_millis(sim.rng.u64(5..200)),
        false => Duration::from_millis(sim.rng.u64(500..5000)),
    };
    report(
        sim,
        Counter::SlowDisks,
        format!("a sync of m{node_index} takes {span:?}"),
    );
    sim.nodes[node_index].sync_time = span;
    let lasts = Duration::from_millis(sim.rng.u64(500..8000));
    sim.after(lasts, Event::EndFault(Fault::Slow(node_index)));
}

fn full_disk(sim: &mut Simulation, node_index: usize) {
    let disk = &sim.nodes[node_index].disk;
    let used = disk.used_bytes();
    disk.set_space(Some(used + sim.rng.u64(0..200_000)));
    report(
        sim,
        Counter::FullDisks,
        format!("the disk of m{node_index} is nearly full"),
    );
    let lasts = Duration::from_millis(sim.rng.u64(500..8000));
    sim.after(lasts, Event::EndFault(Fault::Full(node_index)));
}

fn transfer(sim: &mut Simulation, node_index: usize) {
    let voters: Vec<MemberId> = sim.node_of_member.keys().copied().collect();
    let Some(to) = sim.rng.choice(voters) else {
        return;
    };
    report(
        sim,
        Counter::TransfersRequested,
        format!("m{node_index} is asked to transfer the leadership to {to:x}"),
    );
    operate(
        sim,
        node_index,
        Method::MoveLeader,
        pb::MoveLeaderRequest { target_id: to.0 }.encode_to_vec(),
    );
}

/// The cluster ID and the members, as the most advanced process knows them.
pub(crate) fn members(sim: &Simulation) -> Option<(u64, Vec<member::MemberInfo>)> {
    let shared = &sim.most_advanced()?.member.shared;
    Some((shared.cluster_id, shared.cluster_info().members.clone()))
}

/// Adds a learner or a read replica on a vacant node.
pub(crate) fn add_member(sim: &mut Simulation, as_replica: bool) {
    let Some(node_index) = (0..sim.nodes.len()).find(|&node_index| sim.nodes[node_index].vacant) else {
        return;
    };
    let url = sim.nodes[node_index].config.advertise_peer_urls.clone();
    let Some((_, members)) = members(sim) else {
        return;
    };
    // An earlier request may have added the member even though we never got the response, so look for it first. We may
    // only start that member if it has never run, because a member must not come back with an empty disk (etcd: "has
    // already been bootstrapped"). We also check in the model that it hasn't been removed, since the running members
    // may not know that yet.
    let removed = &sim.state_checker.model.cluster.membership.removed;
    let added = |member: &&member::MemberInfo| {
        let is_new = member.client_urls.is_empty() && !removed.contains(&member.id);
        member.peer_urls == url && is_new && !sim.lost_members.contains(&member.id)
    };
    if let Some(member) = members.iter().find(added) {
        let id = member.id;
        return join(sim, node_index, id);
    }
    let marker = as_replica.then(|| api::url::REPLICA_MARKER.to_owned());
    let role = if as_replica { "read replica" } else { "learner" };
    let request = pb::MemberAddRequest {
        peer_ur_ls: marker.into_iter().chain(url).collect(),
        is_learner: true,
    };
    let at = sim.rng.usize(0..sim.nodes.len());
    report(
        sim,
        Counter::AdditionsRequested,
        format!("m{node_index} will be added as a {role}"),
    );
    operate(sim, at, Method::MemberAdd, request.encode_to_vec());
}

pub(crate) fn promote(sim: &mut Simulation) {
    let Some((_, members)) = members(sim) else {
        return;
    };
    let Some(learner) = members
        .iter()
        .find(|member| member.is_learner && !member.id.is_replica())
    else {
        return;
    };
    let request = pb::MemberPromoteRequest { id: learner.id.0 };
    if let Some(leader) = leader(sim) {
        report(
            sim,
            Counter::PromotionsRequested,
            format!("{:x} will be promoted", request.id),
        );
        operate(sim, leader, Method::MemberPromote, request.encode_to_vec());
    }
}

/// The node whose member believes that it leads. Only the leader can promote a learner.
pub(crate) fn leader(sim: &Simulation) -> Option<usize> {
    (0..sim.nodes.len()).find(|&node_index| {
        let running = sim.nodes[node_index].running.as_ref();
        running.is_some_and(|running| {
            running.member.shared.raft_status.leader() == running.member.shared.member_id
        })
    })
}

pub(crate) fn remove(sim: &mut Simulation, at: usize) {
    let Some((_, members)) = members(sim) else {
        return;
    };
    let voters = members.iter().filter(|member| !member.is_learner).count();
    let candidates: Vec<MemberId> = members
        .iter()
        .filter(|member| member.is_learner || voters > 3)
        .map(|member| member.id)
        .collect();
    let Some(id) = sim.rng.choice(candidates) else {
        return;
    };
    report(sim, Counter::RemovalsRequested, format!("{id:x} will be removed"));
    operate(
        sim,
        at,
        Method::MemberRemove,
        pb::MemberRemoveRequest { id: id.0 }.encode_to_vec(),
    );
}

fn operate(sim: &mut Simulation, node_index: usize, method: Method, request: Vec<u8>) {
    sim.send_as_operator(node_index, Op::Members(method, request.into()));
}

/// Starts the new member after a successful addition.
pub(crate) fn members_changed(sim: &mut Simulation, method: Method, answer: &Bytes) {
    if method == Method::MemberAdd
        && let Ok(response) = pb::MemberAddResponse::decode(answer.clone())
        && let Some(member) = response.member
    {
        let node_index = sim
            .nodes
            .iter()
            .position(|node| node.vacant && node.config.advertise_peer_urls == member.peer_ur_ls);
        if let Some(node_index) = node_index {
            join(sim, node_index, MemberId(member.id));
        }
    }
}

pub(crate) fn join(sim: &mut Simulation, node_index: usize, id: MemberId) {
    let Some((cluster_id, members)) = members(sim) else {
        return;
    };
    let mut members: Vec<state_machine::Member> = members
        .into_iter()
        .map(|member| state_machine::Member {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            is_learner: member.is_learner,
        })
        .collect();
    if !members.iter().any(|member| member.id == id) {
        members.push(state_machine::Member {
            id,
            peer_urls: sim.nodes[node_index].config.advertise_peer_urls.clone(),
            is_learner: true,
            ..state_machine::Member::default()
        });
    }
    report(sim, Counter::Joins, format!("m{node_index} joins as {id:x}"));
    sim.start_joining(node_index, Join { cluster_id, members });
}

pub(crate) fn end(sim: &mut Simulation, fault: Fault) {
    match fault {
        Fault::PacketLoss => {
            let cut = std::mem::take(&mut sim.network.cut);
            let backlog = sim.network.backlog;
            sim.network = crate::network::Network {
                cut,
                backlog,
                ..crate::network::Network::default()
            };
        }
        Fault::Partition => sim.network.cut.clear(),
        Fault::Backlog(node_index, most) => {
            if sim.network.backlog.take().is_some() && !sim.settling {
                for other in (0..sim.nodes.len()).filter(|other| *other != node_index) {
                    sim.network.cut.extend([(node_index, other), (other, node_index)]);
                }
                sim.after(most, Event::EndFault(Fault::Partition));
            }
        }
        Fault::Full(node_index) => sim.nodes[node_index].disk.set_space(None),
        Fault::Slow(node_index) => sim.nodes[node_index].sync_time = Duration::from_micros(500),
        Fault::BadReads(node_index) => corruption_scenario::end_failures(sim, node_index),
        Fault::LyingSyncs(node_index) => corruption_scenario::end_lying_syncs(sim, node_index),
        Fault::OldDataFile(node_index) => old_data_file::end(sim, node_index),
    }
}

pub(crate) fn end_all(sim: &mut Simulation) {
    sim.network.backlog = None;
    sim.connections.hanging.clear();
    let now = sim.now;
    for node in &mut sim.nodes {
        node.keep_time(now);
    }
    end(sim, Fault::PacketLoss);
    end(sim, Fault::Partition);
    for node_index in 0..sim.nodes.len() {
        end(sim, Fault::Full(node_index));
        end(sim, Fault::Slow(node_index));
        sim.nodes[node_index].paused_until = Instant::default();
        sim.nodes[node_index].stalls.clear();
        sim.nodes[node_index].disk.lack_no_room();
        end(sim, Fault::BadReads(node_index));
        end(sim, Fault::LyingSyncs(node_index));
    }
}
