//! The operator who splits a cluster by forcing, restoring and copying members, and who sorts it out in the end.

use std::collections::BTreeSet;

use auto_cluster::Member;
use types::MemberId;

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
        match (self.rng.u8(..4), data_of(at), data_of(other)) {
            (0, Some((id, mut log)), _) => {
                let evicted = Vec::from_iter(
                    log.members
                        .extract_if(.., |member| member.id != id)
                        .map(|member| member.id),
                );
                log.removed.extend(&evicted);
                log.index += evicted.len() as u64;
                self.machines[at].disk.fence.standing.note_evicted(&evicted);
                self.fork(at, id, log, "is started with --force-new-cluster");
            }
            (1, _, Some((id, log))) if other != at => {
                self.machines[at].disk.fence = self.machines[other].disk.fence.clone();
                self.fork(at, id, log, &format!("gets a copy of the disk of m{other}"));
            }
            (2, Some(_), _) => self.restore(at),
            (3, Some(_), _) if self.rng.bool() => (0..self.list.len()).for_each(|at| self.restore(at)),
            _ => {}
        }
    }

    /// Restores a snapshot with the default settings, which give the same IDs everywhere.
    fn restore(&mut self, at: usize) {
        let id = MemberId(1 << 40);
        let member = Member {
            id,
            name: super::name_of(at),
            peer_urls: vec!["default".to_owned()],
            ..Member::default()
        };
        self.machines[at].disk = Disk::default();
        self.fork(at, id, Log::of_founders(vec![member]), "gets a restored snapshot");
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
        });
        let disk = &mut self.machines[at].disk;
        (disk.data, disk.ticket) = (Some((id, log)), None);
    }

    /// Whether a machine has a leader, and whether it is fenced.
    fn state_of(&self, at: usize) -> (bool, bool) {
        let is_running = matches!(self.machines[at].process, Process::Running(_));
        (
            is_running && self.leader_of(at).is_some(),
            self.machines[at].disk.fence.reason().is_some(),
        )
    }

    /// Returns the history that accepts writes, and fails if there are several.
    fn serving(&self) -> Result<Option<usize>, String> {
        let serving = Vec::from_iter((0..MACHINES).filter(|at| self.state_of(*at) == (true, false)));
        let histories = BTreeSet::from_iter(serving.iter().filter_map(|at| self.history_of(*at)));
        match histories.len() {
            0 | 1 => Ok(histories.first().copied()),
            _ => Err(format!(
                "the machines {serving:?} accept writes as separate clusters"
            )),
        }
    }

    /// Runs `recover --keep` on one of the fenced members, even if another cluster is serving.
    pub(super) fn choose_side(&mut self) -> Result<(), String> {
        self.serving()?;
        let fenced = Vec::from_iter((0..MACHINES).filter(|at| self.state_of(*at) == (true, true)));
        if let Some(at) = self.rng.choice(fenced) {
            self.note(None, format!("the operator keeps the cluster of m{at}"));
            self.machines[at].disk.fence.keep(None, 0);
            self.kept = self.history_of(at);
        }
        Ok(())
    }

    /// Runs `recover --rejoin` on all members outside the serving cluster.
    pub(super) fn reunite(&mut self) -> Result<(), String> {
        let serving = self.serving()?;
        if self.kept.is_some() && serving != self.kept {
            return Err("the cluster that the operator has kept doesn't accept writes".to_owned());
        }
        let Some(history) = serving else {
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
