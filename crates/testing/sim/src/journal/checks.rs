//! The end of a run. Without faults, the members must serve again and agree. After that, the database loses confirmed
//! rows in some runs, and the members must notice before anybody appends.

use std::time::Duration;

use api::error::{self, Status};
use api::etcdserverpb as pb;
use bytes::Bytes;
use journal_protocol::Halt;
use types::MemberId;

use super::database::State;
use super::{World, leases};
use crate::client::Op;
use crate::coverage::Counter;
use crate::linearizability::Outcome;

/// The longest time that a fault lasts, followed by the longest timeouts of the members.
const RECOVERY: Duration = Duration::from_secs(30);
/// The leader removes a member that has been silent for a minute.
const EVICTION: Duration = Duration::from_secs(65);
/// How long a lease may outlive its TTL while all is well, although a member has only just stopped failing.
const LEASE_GRACE: Duration = Duration::from_secs(6);

fn put() -> Op {
    Op::Put(pb::PutRequest {
        key: Bytes::from_static(b"k05"),
        value: Bytes::from_static(b"alive"),
        ..pb::PutRequest::default()
    })
}

fn read(serializable: bool) -> Op {
    Op::Read(pb::RangeRequest {
        key: Bytes::from_static(b"k05"),
        serializable,
        ..pb::RangeRequest::default()
    })
}

impl World {
    pub(super) fn check(&mut self) -> Result<(), String> {
        self.log("the faults end".to_owned());
        (self.injects_faults, self.is_working) = (false, false);
        for node in &self.nodes {
            node.disk.stop_at(u64::MAX);
            node.disk.set_space(None);
        }
        self.links.iter_mut().for_each(|link| link.mishap = None);
        self.wait_until("the last fault ends", RECOVERY, World::is_calm)?;
        self.check_service()?;
        self.wait_until("the leases expire", leases::TTL + LEASE_GRACE, |world| {
            world.leases.are_all_gone()
        })?;
        match self.rng.u8(..6) {
            0 => self.check_eviction()?,
            1 | 2 => self.check_new_member()?,
            _ => {}
        }
        self.check_agreement()?;
        if self.nodes.last().is_some_and(|spare| !spare.is_up()) {
            self.check_halt()?;
        }
        let mut histories = self.histories.check();
        match histories.find(|(_, outcome)| *outcome == Outcome::NotLinearizable) {
            Some((key, _)) => Err(format!("the calls to {key:?} are not linearizable")),
            None => Ok(()),
        }
    }

    fn wait_until(
        &mut self,
        goal: &str,
        limit: Duration,
        is_met: impl Fn(&World) -> bool,
    ) -> Result<(), String> {
        let until = self.now + limit;
        while !is_met(self) {
            if self.now > until || self.violation.is_some() {
                return Err(format!("waited {limit:?} in vain until {goal}"));
            }
            self.run_for(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Whether all faults are over, and all members are ready and in touch with the primary.
    fn is_calm(&self) -> bool {
        let old = &self.servers[..self.primary()];
        let is_well = |node_index: usize| {
            let node = &self.nodes[node_index];
            let is_free = node
                .stalls
                .values()
                .chain([&node.paused_until, &self.links[node_index].cut_until]);
            let is_ready = node.running.as_ref().is_some_and(|running| {
                let shared = &running.member.shared;
                shared.is_ready() && shared.raft_status.leader() != MemberId::NONE
            });
            node.vacant || is_ready && is_free.max() < Some(&self.now)
        };
        !self.is_database_troubled
            && old.iter().all(|server| server.state != State::Running)
            && (0..self.nodes.len()).all(is_well)
    }

    /// Repeats a request until its result is acceptable.
    fn demand(
        &mut self,
        node_index: usize,
        op: &Op,
        is_acceptable: impl Fn(&Result<Bytes, Status>) -> bool,
    ) -> Result<(), String> {
        let until = self.now + RECOVERY;
        self.answer = None;
        while !self.answer.as_ref().is_some_and(&is_acceptable) {
            if self.now > until || self.violation.is_some() {
                return Err(format!(
                    "m{node_index} answers {:?} to {}",
                    self.answer,
                    op.describe()
                ));
            }
            if self.clients[0].pending.is_none() {
                self.send_op(0, node_index, op.clone());
            }
            self.run_for(Duration::from_millis(40));
        }
        self.give_up(0);
        Ok(())
    }

    /// The nodes that should have a member.
    fn occupied(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|at| !self.nodes[*at].vacant)
            .collect()
    }

    /// Each member must serve writes and linearizable reads, and one of them must lead.
    fn check_service(&mut self) -> Result<(), String> {
        for node_index in self.occupied() {
            self.demand(node_index, &read(false), Result::is_ok)?;
            self.demand(node_index, &put(), Result::is_ok)?;
        }
        self.wait_until("all members follow one of them", RECOVERY, |world| {
            world.nodes.iter().filter_map(|node| node.id()).any(|id| {
                let mut running = world.running();
                running.all(|(_, running)| running.member.shared.raft_status.leader() == id)
            })
        })
    }

    /// The members that are gone must leave the cluster, and one that was removed while it was frozen must join again.
    fn check_eviction(&mut self) -> Result<(), String> {
        let node_index = self.any_node();
        if self.occupied().len() > 1 {
            self.processes[node_index].may_be_removed = true;
            self.freeze(node_index, EVICTION);
        }
        self.run_for(EVICTION);
        self.check_service()?;
        self.wait_until("the cluster consists of the running members", RECOVERY, |world| {
            let members = &world.state.model.cluster.membership.members;
            let running: std::collections::BTreeSet<_> =
                world.nodes.iter().filter_map(|node| node.id()).collect();
            members.keys().eq(&running)
        })
    }

    /// The older snapshot and the log must be enough for a new member.
    fn check_new_member(&mut self) -> Result<(), String> {
        self.damage_snapshot();
        self.start_spare();
        self.wait_until("a new member is ready", RECOVERY, World::is_calm)?;
        self.check_service()
    }

    fn start_spare(&mut self) {
        let spare = self.nodes.len() - 1;
        self.nodes[spare].vacant = false;
        self.start(spare);
    }

    fn check_agreement(&mut self) -> Result<(), String> {
        self.wait_until("all members and watchers are up to date", RECOVERY, |world| {
            let (state, mut running) = (&world.state, world.running());
            running.all(|(_, running)| running.member.shared.applied() == state.committed())
                && (world.watchers.iter()).all(|watcher| watcher.is_complete(state, state.model.revision))
        })?;
        let revision = self.state.model.revision.0;
        for node_index in self.occupied() {
            self.demand(
                node_index,
                &Op::Hash(pb::HashKvRequest { revision }),
                Result::is_ok,
            )?;
            let member = &mut self.nodes[node_index]
                .running
                .as_mut()
                .expect("it has answered")
                .member;
            self.state
                .check_content(member.shared.member_id, &member.views.load())?;
            if let Some(damage) = member.check_file().first() {
                return Err(format!("m{node_index}: data file: {damage}"));
            }
        }
        match self.state.model.cluster.alarms.first() {
            Some(alarm) => Err(format!("a member has raised the false alarm {alarm:?}")),
            None => Ok(()),
        }
    }

    /// Fails over to a standby that lacks acknowledged writes. A new member starts at the same moment, and would be
    /// happy to append, since it knows nothing of them.
    fn check_halt(&mut self) -> Result<(), String> {
        let primary = self.primary();
        let kept = self.servers[primary].written();
        self.check_service()?;
        let acknowledged = self.state.floor;
        // Give all members the time to see those writes and to commit them to their caches.
        let wait = self.millis(2000..3000);
        self.run_for(wait);
        // A member that has just had to give up on a round waits longer for the next.
        if self.rng.bool() {
            let node_index = self.any_node();
            self.links[node_index].cut_until = self.now + Duration::from_millis(1200);
            self.run_for(Duration::from_millis(1200));
            self.wait_until("it is back", RECOVERY, |world| world.links[node_index].is_idle())?;
        }
        // The worst moment is right after a round, because its member then takes longest to notice.
        let requests = self.requests;
        self.wait_until("a round begins", RECOVERY, |world| world.requests > requests)?;
        self.run_for(self.latency * 4);
        let state = [State::Running, State::Crashed, State::Vanished][self.rng.usize(..3)];
        self.log(format!(
            "server {primary} is replaced by one that lacks confirmed rows: {state:?}"
        ));
        self.end_server(primary, state);
        self.has_lost_rows = self.promote(kept);
        if self.rng.u8(..3) == 0 {
            self.occupied()
                .iter()
                .for_each(|node_index| self.kill(*node_index, 10..300));
        }
        self.is_working = self.rng.u8(..4) == 0;
        self.start_spare();
        self.wait_until("all members know of the halt", RECOVERY, |world| {
            let journals = world
                .running()
                .filter_map(|(_, running)| running.member.shared.journal.as_ref());
            journals.filter(|journal| journal.status().halt.is_some()).count() == world.nodes.len()
        })?;
        self.is_working = false;
        self.count(Counter::JournalHalts);
        let members = self.servers[primary + 1].journal().members;
        let best = Halt::member_with_most_data(&members).ok_or("no member is named for the rescue")?;
        let rescuer = self.nodes.iter().position(|node| node.id() == Some(best.id));
        let rescuer = rescuer.ok_or_else(|| format!("{best:?} is named for the rescue"))?;
        let is_refused = |result: &Result<Bytes, Status>| *result == Err(error::CORRUPT);
        self.demand(rescuer, &put(), is_refused)?;
        self.demand(rescuer, &read(false), is_refused)?;
        // Taking the snapshot must work at any moment, so the first answer counts.
        for _ in 0..20 {
            self.demand(rescuer, &read(true), |_| true)?;
            if let Some(Err(status)) = &self.answer {
                return Err(format!(
                    "m{rescuer} is named for the rescue, but answers {status:?}"
                ));
            }
            self.run_for(Duration::from_millis(300));
        }
        let has = self.nodes[rescuer]
            .running
            .as_ref()
            .map(|running| running.member.views.peek().revision);
        match has >= Some(acknowledged) {
            true => Ok(()),
            false => Err(format!(
                "m{rescuer} is named for the rescue, but has {has:?} of {acknowledged} revisions"
            )),
        }
    }
}
