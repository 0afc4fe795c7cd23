//! The operator who splits a cluster by forcing, restoring, recovering and copying members, and who sorts it out in the end.

use std::collections::BTreeSet;

use auto_cluster::Member;
use fence::{Fence, Standing};
use types::{ClusterId, MemberId};

use super::{Cluster, Disk, Log, MACHINES, Process, World};
use crate::coverage::Counter;

impl World {
    pub(super) fn make_mistake(&mut self, at: usize) {
        let other = self.rng.usize(..self.list.len());
        let data_of = |at: usize| {
            self.machines[at]
                .disk
                .data
                .clone()
                .filter(|(id, log)| log.index > 0 && log.has_voter(*id))
        };
        match (self.rng.u8(..5), data_of(at), data_of(other)) {
            (0, Some((id, mut log)), _) => {
                let evicted = Vec::from_iter(
                    log.members
                        .extract_if(.., |member| member.id != id)
                        .map(|member| member.id),
                );
                log.removed.extend(&evicted);
                log.index += evicted.len() as u64;
                self.machines[at].disk.fence.note_forced(&evicted);
                self.fork(at, id, log, "is started with --force-new-cluster");
            }
            (1, _, Some((id, log))) if other != at => {
                self.machines[at].disk.fence = self.machines[other].disk.fence.clone();
                self.fork(at, id, log, &format!("gets a copy of the disk of m{other}"));
            }
            (2, Some(_), _) => self.restore(at),
            (3, Some(_), _) if self.rng.bool() => (0..self.list.len()).for_each(|at| self.restore(at)),
            (4, Some((_, log)), _) => {
                let id = MemberId(self.number());
                self.machines[at].disk.fence = Fence {
                    standing: Standing::replacing([cluster_id(&log)]),
                    has_served: true,
                    ..Fence::default()
                };
                self.replaced.insert(cluster_id(&log));
                let own = alone(at, id, &self.machines[at].url);
                self.fork(at, id, own, "is recovered as a replacement");
            }
            _ => {}
        }
    }

    /// Restores a snapshot with the default settings, which give the same IDs everywhere.
    fn restore(&mut self, at: usize) {
        let id = MemberId(1 << 40);
        self.machines[at].disk = Disk::default();
        self.fork(at, id, alone(at, id, "default"), "gets a restored snapshot");
    }

    fn fork(&mut self, at: usize, id: MemberId, mut log: Log, what: &str) {
        self.note(Some(Counter::ClustersForked), format!("m{at} {what}"));
        self.crash(at, 500);
        let copy_of = self.clusters[log.history]
            .copy_of
            .or(Some(log.history))
            .filter(|_| log.voters().count() > 1);
        log.history = self.clusters.len();
        self.clusters.push(Cluster {
            log: log.clone(),
            leader: None,
            copy_of,
            is_minority: !self.machines[at].disk.fence.has_served
                && 2 * log.voters().count() <= self.list.len(),
        });
        let disk = &mut self.machines[at].disk;
        (disk.data, disk.ticket, disk.must_join) = (Some((id, log)), None, false);
    }

    /// Whether a machine has a leader, and whether it is fenced.
    fn state_of(&self, at: usize) -> (bool, bool) {
        let is_running = matches!(self.machines[at].process, Process::Running(_));
        (
            is_running && self.leader_of(at).is_some(),
            self.machines[at].disk.fence.reason().is_some(),
        )
    }

    /// The machines that have a leader, and that are fenced or not.
    fn with_leader(&self, is_fenced: bool) -> Vec<usize> {
        Vec::from_iter((0..MACHINES).filter(|at| self.state_of(*at) == (true, is_fenced)))
    }

    /// Checks that the right clusters accept writes, and that each of them reports the others.
    fn check_sides(&self) -> Result<(), String> {
        let log_of = |at: usize| &self.clusters[self.history_of(at).unwrap_or_default()].log;
        let serving = self.with_leader(false);
        for at in &serving {
            let replaces = |other: &usize| {
                let standing = &self.machines[*other].disk.fence.standing;
                standing.replaces().contains(&cluster_id(log_of(*at)))
            };
            if self.kept != self.history_of(*at) {
                if self.clusters[log_of(*at).history].is_minority {
                    return Err(format!("m{at} accepts writes for a minority of the list"));
                } else if serving.iter().any(replaces) {
                    return Err(format!("m{at} accepts writes beside its replacement"));
                }
            }
            let is_split = serving
                .iter()
                .any(|other| self.history_of(*other) != self.history_of(*at));
            if let Process::Running(server) = &self.machines[*at].process
                && is_split != server.reconciler.rivals().iter().any(|rival| rival.is_serving)
            {
                return Err(format!(
                    "m{at} misjudges whether {serving:?} are separate clusters"
                ));
            }
        }
        let is_needless = |at: &usize| {
            !self.clusters[log_of(*at).history].is_minority
                && !self.replaced.contains(&cluster_id(log_of(*at)))
        };
        match self.with_leader(true).into_iter().find(is_needless) {
            Some(at) => Err(format!(
                "m{at} refuses writes, although nobody has replaced its cluster"
            )),
            None => Ok(()),
        }
    }

    /// Runs `unfence` on one of the fenced members, even if another cluster is serving.
    pub(super) fn choose_side(&mut self) -> Result<(), String> {
        self.check_sides()?;
        if let Some(at) = self.rng.choice(self.with_leader(true)) {
            self.note(None, format!("the operator lifts the fence of m{at}"));
            self.machines[at].disk.fence.lift();
            self.kept = self.history_of(at);
        }
        Ok(())
    }

    /// Runs `rejoin` on all members outside the cluster that the operator has chosen, or else outside one that serves.
    pub(super) fn reunite(&mut self) -> Result<(), String> {
        self.check_sides()?;
        let serving = BTreeSet::from_iter(
            self.with_leader(false)
                .iter()
                .filter_map(|at| self.history_of(*at)),
        );
        let is_kept = |at: &usize| self.history_of(*at) == self.kept;
        if self.kept.is_some_and(|kept| !serving.contains(&kept))
            || self.with_leader(true).iter().any(is_kept)
        {
            return Err("the cluster that the operator has kept doesn't accept writes".to_owned());
        }
        let Some(history) = self.kept.or(serving.first().copied()) else {
            // No cluster has a quorum, which is a case for `recover`.
            self.events.clear();
            return Ok(());
        };
        self.current = history;
        for at in 0..MACHINES {
            if self.history_of(at).is_some_and(|other| other != history) {
                self.crash(at, 500);
                self.machines[at].disk = Disk {
                    must_join: true,
                    ..Disk::default()
                };
            }
        }
        Ok(())
    }
}

fn cluster_id(log: &Log) -> ClusterId {
    ClusterId(state_machine::cluster_id(log.founders.iter().copied()))
}

/// The log of a new cluster whose only member is on the machine `at`.
fn alone(at: usize, id: MemberId, url: &str) -> Log {
    Log::of_founders(vec![Member {
        id,
        name: super::name_of(at),
        peer_urls: vec![url.to_owned()],
        ..Member::default()
    }])
}
