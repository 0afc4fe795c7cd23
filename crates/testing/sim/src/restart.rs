//! Restarts members with different settings or as a different release line. Upgrades and downgrades follow the rules
//! that an operator would: one minor version at a time, and never below the cluster version.

use std::collections::BTreeMap;
use std::time::Duration;

use api::version::{ReleaseLine, Version};
use member::{Config, Router, ToApply, ToRaft};
use types::MemberId;

use crate::bursts::CAMPAIGN_SEED_MIN;
use crate::coverage::Counter;
use crate::faults;
use crate::node::Node;
use crate::plan::Plan;
use crate::simulation::{Event, Simulation};

const LINES: [ReleaseLine; 3] = [ReleaseLine::V3_5, ReleaseLine::V3_6, ReleaseLine::V3_7];

/// How often the leader learns the versions of the other members.
const VERSIONS_INTERVAL: Duration = Duration::from_secs(2);

/// Randomly chooses small limits and short intervals, so that snapshots, compactions and purges happen often in a short
/// run. Members don't need to agree on these settings.
pub fn draw(config: &mut Config, rng: &mut fastrand::Rng) {
    config.snapshot_count = rng.u64(5..400);
    config.index_checkpoint_bytes = config.snapshot_count * 100;
    config.snapshot_catchup_entries = rng.u64(1..100);
    config.backend_batch_interval = Duration::from_millis(rng.u64(1..200));
    config.backend_batch_limit = rng.usize(1..200);
    config.compaction_batch_limit = rng.usize(1..50);
    config.compaction_sleep_interval = Duration::from_millis(rng.u64(1..20));
    config.corrupt_check_time = Duration::from_millis(rng.u64(500..4000));
    config.data_check_interval = 3 * config.corrupt_check_time;
    config.compact_hash_check_time = Duration::from_millis(rng.u64(500..4000));
    config.watch_progress_interval = Duration::from_millis(rng.u64(100..2000));
    config.snapshots_max = rng.usize(0..4);
    config.wals_max = rng.usize(0..4);
    // Keep the election timeout in a range that gives every member the same minimum lease TTL of 2 s. That minimum is
    // one and a half election timeouts, rounded up to whole seconds (etcd: server/etcdserver/server.go, minTTL).
    let timeout_ms = rng.u32(900..1300);
    let tick_ms = rng.u32(60..130);
    config.tick = Duration::from_millis(tick_ms.into());
    config.election_ticks = timeout_ms / tick_ms;
    config.initial_election_tick_advance = rng.bool();
    config.page_cache_bytes_max = 1 << rng.u32(14..21);
    // A real member has one front thread per processor, so imitate machines with up to 256 processors.
    let fronts_max = 1 << rng.u32(0..9);
    config.fronts = rng.usize(1..=fronts_max);
}

/// Starts the cluster with a mix of two adjacent release lines. This applies to every third seed in a campaign (a long
/// series of runs).
pub fn mix_releases(nodes: &mut [Node], plan: &Plan) {
    if plan.seed < CAMPAIGN_SEED_MIN || !plan.seed.is_multiple_of(3) {
        return;
    }
    let mut rng = plan.rng("releases");
    let (older, shift) = (rng.usize(0..LINES.len() - 1), rng.usize(0..2));
    for (node_index, node) in nodes.iter_mut().enumerate() {
        node.config.line = LINES[older + (node_index + shift) % 2];
    }
}

pub(crate) fn change_settings(sim: &mut Simulation, node_index: usize) {
    faults::report(
        sim,
        Counter::SettingsChanged,
        format!("m{node_index} will restart with other settings"),
    );
    draw(&mut sim.nodes[node_index].config, &mut sim.rng);
    restart(sim, node_index);
}

/// Restarts a member as the next or the previous release line.
pub(crate) fn change_release(sim: &mut Simulation, node_index: usize) {
    let Some(cluster) = cluster_version(sim) else {
        return;
    };
    let own = sim.nodes[node_index].config.line;
    let up = sim.rng.bool();
    let target = LINES.into_iter().find(|line| {
        let step = i64::from(line.version().minor) - i64::from(own.version().minor);
        step == if up { 1 } else { -1 }
    });
    let Some(target) = target else { return };
    // The member may only switch to the cluster version or to one minor version above it. To downgrade it, another
    // running member must still be at the cluster version, or the cluster version could rise during the restart.
    let minor = target.version().minor;
    let held_down = sim.nodes.iter().enumerate().any(|(other, node)| {
        other != node_index && node.is_up() && node.config.line.version().minor == cluster.minor
    });
    if minor > cluster.minor + 1 || minor < cluster.minor || (!up && !held_down) {
        return;
    }
    let count = if up {
        Counter::Upgrades
    } else {
        Counter::Downgrades
    };
    faults::report(
        sim,
        count,
        format!("m{node_index} will restart as {target:?} instead of {own:?}"),
    );
    sim.nodes[node_index].previous_line = Some(own);
    sim.nodes[node_index].config.line = target;
    restart(sim, node_index);
}

/// Stops or kills the process and starts it again.
fn restart(sim: &mut Simulation, node_index: usize) {
    match sim.rng.bool() {
        true => {
            if let Some(running) = &sim.nodes[node_index].running {
                running.queues.to_raft(ToRaft::Stop);
            }
            sim.schedule_turns(node_index);
        }
        false => {
            sim.crash(node_index, None);
            // etcd may have run in between.
            let node = &sim.nodes[node_index];
            if node.health.is_healthy() && node.incarnation.is_multiple_of(3) {
                crate::disk_corruption::drop_checksums(&node.disk, &node.config.db_path());
            }
            let delay = Duration::from_millis(sim.rng.u64(10..1000));
            sim.after(delay, Event::Start(node_index));
        }
    }
}

/// If a member refused to start because of its new release line, reverts to the old line and returns `true`.
pub(crate) fn reverts_release_change(sim: &mut Simulation, node_index: usize, reason: &str) -> bool {
    let known = [
        "is a v2 request of etcd 3.5",
        "invalid downgrade",
        "written by a newer release",
    ];
    let node = &mut sim.nodes[node_index];
    if !known.iter().any(|text| reason.contains(text)) {
        return false;
    }
    let Some(before) = node.previous_line.take() else {
        return false;
    };
    node.config.line = before;
    faults::report(
        sim,
        Counter::ReleaseChangesRefused,
        format!("m{node_index} goes back to {before:?}"),
    );
    sim.after(Duration::from_millis(500), Event::Start(node_index));
    true
}

/// An upgrade doesn't wait for a read replica that is away. If such a replica has stopped or refused to start because of
/// that, restarts it on the next release line, as the server does, and returns `true`.
pub(crate) fn catches_up_with_release(sim: &mut Simulation, node_index: usize, reason: &str) -> bool {
    let is_replica = (sim.node_of_member.iter()).any(|(id, at)| *at == node_index && id.is_replica());
    let known = [
        "lower than determined cluster version",
        "written by a newer release",
    ];
    let line = LINES
        .into_iter()
        .find(|line| *line > sim.nodes[node_index].config.line);
    let Some(line) = line.filter(|_| is_replica && known.iter().any(|text| reason.contains(text))) else {
        return false;
    };
    sim.crash(node_index, None);
    sim.nodes[node_index].config.line = line;
    sim.after(Duration::from_millis(500), Event::Start(node_index));
    true
}

/// The cluster version, as the most advanced process knows it.
pub(crate) fn cluster_version(sim: &Simulation) -> Option<Version> {
    let cluster_info = sim.most_advanced()?.member.shared.cluster_info();
    let version = cluster_info.cluster_version?;
    (version >= ReleaseLine::V3_5.version()).then_some(version)
}

/// The release line that a joining member should emulate, which is the one matching the cluster version.
pub(crate) fn line_to_join(sim: &Simulation) -> Option<ReleaseLine> {
    let cluster = cluster_version(sim)?;
    LINES
        .into_iter()
        .find(|line| line.version().minor == cluster.minor)
}

/// Sends each member the versions of the members that it can reach, as the server's transport does.
pub(crate) fn exchange_versions(sim: &mut Simulation) {
    sim.after(VERSIONS_INTERVAL, Event::ExchangeVersions);
    let nodes = 0..sim.nodes.len();
    let up: Vec<usize> = nodes
        .filter(|&node_index| sim.nodes[node_index].is_up())
        .collect();
    for &node_index in &up {
        let reached = |other: usize| {
            !sim.network.cut.contains(&(node_index, other))
                && !sim.network.cut.contains(&(other, node_index))
                && sim.nodes[other].paused_until <= sim.now
        };
        let others = up.iter().filter(|&&other| other != node_index && reached(other));
        let versions: BTreeMap<MemberId, Version> = others
            .map(|&other| &sim.nodes[other])
            .filter_map(|other| Some((other.id()?, other.running.as_ref()?.line.release())))
            .collect();
        if let Some(running) = &sim.nodes[node_index].running {
            running.queues.to_apply(ToApply::PeerVersions(versions));
        }
        sim.schedule_turns(node_index);
    }
}
