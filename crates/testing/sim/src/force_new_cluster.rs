//! Disaster recovery with `--force-new-cluster`: all machines crash, and one survivor starts a new cluster from its
//! disk. The survivor is the member with the most up-to-date raft log, so it has every acknowledged write and must keep
//! them all.

use std::time::Duration;

use disk::mem::{CrashMode, MemDisk};
use member::Config;
use types::{LogIndex, Term};
use wal::{Record, Records};

use crate::corruption_scenario;
use crate::coverage::Counter;
use crate::faults;
use crate::simulation::{Event, Simulation};

pub(crate) fn begin(sim: &mut Simulation) {
    let is_formed = sim.state_checker.entries() >= sim.nodes.len();
    if corruption_scenario::is_busy(sim) || !is_formed {
        return;
    }
    let members: Vec<usize> = (0..sim.nodes.len())
        .filter(|&node_index| !sim.nodes[node_index].vacant)
        .collect();
    for &node_index in &members {
        if sim.nodes[node_index].is_up() {
            let mode = sim.faults.crash_mode(&mut sim.rng);
            sim.crash(node_index, mode);
        }
    }
    let voters = sim.state_checker.model.cluster.membership.voters();
    let nodes = voters.filter_map(|id| sim.node_of_member.get(&id).copied());
    let newest =
        nodes.max_by_key(|&node_index| last(&sim.nodes[node_index].disk, &sim.nodes[node_index].config));
    let Some(survivor) = newest else { return };
    let count = match members.len() {
        1 => Counter::LoneMembersForced,
        _ => Counter::ClustersForced,
    };
    faults::report(sim, count, format!("m{survivor} will start a new cluster"));
    for node_index in members.into_iter().filter(|node_index| *node_index != survivor) {
        sim.lost_members.extend(sim.member_id_at(node_index));
        sim.vacate(node_index);
    }
    // Drop the messages in flight, and make the checkers forget uncommitted entries, because the surviving member may
    // now replace them.
    sim.event_queue
        .retain(|_, event| !matches!(event, Event::Deliver { .. } | Event::SnapshotArrival(_)));
    sim.state_checker.leaders.clear();
    sim.raft_checker.keep_committed(sim.state_checker.committed());
    sim.nodes[survivor].config.force_new_cluster = true;
    let delay = Duration::from_millis(sim.rng.u64(10..3000));
    sim.after(delay, Event::Start(survivor));
}

/// Term and index of the last entry or snapshot record of a WAL.
fn last(disk: &MemDisk, config: &Config) -> (Term, LogIndex) {
    let disk = disk.crash(0, CrashMode::KeepAll);
    let (mut entry, mut snapshot) = ((Term::ZERO, LogIndex::ZERO), (Term::ZERO, LogIndex::ZERO));
    if let Ok(mut records) = Records::open(&disk, &config.wal_dir()) {
        while let Ok(Some(located)) = records.next() {
            match located.record() {
                // A WAL entry overwrites all earlier records with the same or a higher index.
                Ok(Record::Entry(found)) => entry = (found.term, found.index),
                Ok(Record::Snapshot(found)) => snapshot = snapshot.max((found.term, found.index)),
                _ => {}
            }
        }
    }
    entry.max(snapshot)
}
