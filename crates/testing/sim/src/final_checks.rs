//! The end of a run: all faults end, the cluster must serve requests again, and all members must agree with the model.

use std::time::Duration;

use api::etcdserverpb::AlarmType;
use bytes::Bytes;
use member::frontend::Frontend;

use crate::client::Op;
use crate::coverage::Counter;
use crate::linearizability::Outcome;
use crate::node::FRONTS;
use crate::simulation::Simulation;

/// How long after its TTL a lease may still exist. The TTL is counted from the end of the faults or from the last
/// election, whichever is later, because each new leader restarts it.
const LEASE_GRACE: Duration = Duration::from_secs(9);

/// Without faults, a committed revision reaches all members and watchers within this time.
const QUIET: Duration = Duration::from_millis(100);
const QUIET_ATTEMPTS_MAX: usize = 20;

impl Simulation {
    /// Ends all faults, waits until the cluster has recovered, and runs the final checks.
    pub(crate) fn settle_and_check(&mut self) {
        self.settling = true;
        self.settling_since = self.now;
        crate::faults::end_all(self);
        self.trace.log(self.now, "all faults end".to_owned());
        let nodes: Vec<usize> = (0..self.nodes.len()).collect();
        for &node_index in &nodes {
            self.lift_quota(node_index);
            self.start(node_index);
        }
        crate::corruption_scenario::repair_all(self);
        let rest = self.now + Duration::from_secs(15);
        self.run_until(rest);
        for client in 0..self.clients.len() {
            self.give_up(client);
        }
        if self.violation.is_none() {
            self.check_liveness();
        }
        let rest = self.now + (Duration::from_secs(5) - QUIET);
        self.run_until(rest);
        self.run_until_quiet();
        if self.violation.is_none() {
            self.check_agreement();
        }
        if self.violation.is_none() {
            self.check_leases();
        }
        if self.violation.is_none() {
            self.check_histories();
        }
        if self.violation.is_none()
            && let Err(violation) = self
                .check_write_queues()
                .and_then(|()| self.check_limits_released())
        {
            self.fail(violation);
        }
        if self.violation.is_none() {
            crate::archive_checker::check(self);
        }
        self.count_unknown_writes();
        for node_index in nodes {
            self.collect_counters(node_index);
        }
        if self.violation.is_none() {
            self.check_flip();
        }
    }

    /// Runs until no new revision has appeared for [`QUIET`]. The clients have already stopped, but expiring leases can
    /// still create revisions.
    fn run_until_quiet(&mut self) {
        for _ in 0..QUIET_ATTEMPTS_MAX {
            let revision = self.state_checker.model.revision;
            self.run_until(self.now + QUIET);
            if self.state_checker.model.revision == revision {
                return;
            }
        }
    }

    /// Leases of crashed clients must have expired.
    fn check_leases(&mut self) {
        let leases = &self.state_checker.model.cluster.leases;
        let since = self.settling_since.max(self.leader_since);
        let overdue = self.lease_clients.iter().find_map(|lease_client| {
            let (id, at) = lease_client.overdue(since, LEASE_GRACE)?;
            (at <= self.now && leases.contains_key(&id)).then_some((id, at))
        });
        if let Some((id, at)) = overdue {
            let late = self.now - at;
            self.fail(format!(
                "lease {id:?} of a crashed client still exists, {late:?} after its latest expiry"
            ));
        }
    }

    /// Checks that the history of each key is linearizable.
    fn check_histories(&mut self) {
        let mut wrong = None;
        for (key, found) in self.histories.check() {
            self.trace.count(match found {
                Outcome::Linearizable => Counter::HistoriesLinearizable,
                Outcome::TooLong => Counter::HistoriesTooLong,
                Outcome::NotLinearizable => {
                    let key = crate::state_checker::text(key);
                    wrong.get_or_insert(format!("the calls to {key} are not linearizable"));
                    Counter::HistoriesNotLinearizable
                }
            });
        }
        if let Some(violation) = wrong {
            self.fail(violation);
        }
    }

    /// Checks that no refused write was applied. Also checks that the idle members no longer count any writes as in
    /// flight, and have released the memory reserved for clients.
    fn check_write_queues(&self) -> Result<(), String> {
        let was_applied = |(key, value): &&(Bytes, Bytes)| self.state_checker.model.ever_had(key, value);
        if let Some((_, value)) = self.refused_writes.iter().find(was_applied) {
            let value = crate::state_checker::text(value);
            return Err(format!("the write of {value} was refused, but it is applied"));
        }
        for (node_index, node) in self.nodes.iter().enumerate() {
            let Some(running) = &node.running else { continue };
            running
                .check_memory_released()
                .map_err(|leak| format!("m{node_index} {leak}"))?;
            let counters = &running.member.shared.front_counters;
            let is_idle = counters.iter().all(|front| front.proposals_pending.get() == 0);
            let bytes = running.member.shared.memory.total_for(budget::Purpose::Writes);
            for cost in running.fronts.iter().map(Frontend::write_load) {
                if is_idle && (cost, bytes) != (0, 0) {
                    return Err(format!(
                        "m{node_index} has no writes, but its queue counts a cost of {cost} and {bytes} bytes"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Counts how many of the writes that got no response were applied, and how many were dropped.
    fn count_unknown_writes(&mut self) {
        for (key, value) in std::mem::take(&mut self.unknown_writes) {
            let counted = self.state_checker.model.ever_had(&key, &value);
            self.trace.count(match counted {
                true => Counter::UnknownWritesApplied,
                false => Counter::UnknownWritesDropped,
            });
        }
    }

    /// Restarts a member without its quota, since a small quota would make the final writes fail.
    fn lift_quota(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if node.config.quota_backend_bytes > 0 {
            node.config.quota_backend_bytes = -1;
            if node.is_up() {
                self.crash(node_index, None);
            }
        }
    }

    /// A write through each voter and each read replica must succeed in bounded time.
    pub(crate) fn check_liveness(&mut self) {
        for node_index in 0..self.nodes.len() {
            let Some(running) = &self.nodes[node_index].running else {
                continue;
            };
            if running.member.shared.awaits_promotion() {
                continue;
            }
            let deadline = self.now + Duration::from_secs(30);
            let before = self.trace.counted(Counter::Responses);
            let mut served = false;
            while self.now < deadline && !served && self.violation.is_none() {
                self.clients[0].node_index = node_index;
                self.clients[0].front = self.rng.usize(0..FRONTS);
                let put = api::etcdserverpb::PutRequest {
                    key: Bytes::from_static(b"alive"),
                    value: format!("{node_index}").into_bytes().into(),
                    ..api::etcdserverpb::PutRequest::default()
                };
                if self.clients[0].pending.is_none() {
                    self.send_request(0, Op::Put(put));
                }
                let soon = self.now + Duration::from_millis(100);
                self.run_until(soon);
                served = self.trace.counted(Counter::Responses) != before;
            }
            if !served && self.nodes[node_index].is_up() {
                return self.fail(format!(
                    "m{node_index} serves no requests 45 s after all faults ended"
                ));
            }
        }
    }

    pub(crate) fn check_agreement(&mut self) {
        let mut cluster_info = Vec::new();
        for node_index in 0..self.nodes.len() {
            let Some(running) = &mut self.nodes[node_index].running else {
                continue;
            };
            let shared = running.member.shared.clone();
            let view = running.member.views.load();
            if let Err(violation) = self.state_checker.check_content(shared.member_id, &view) {
                return self.fail(violation);
            }
            if view.revision != self.state_checker.model.revision {
                let (has, all) = (view.revision, self.state_checker.model.revision);
                return self.fail(format!("m{node_index} has revision {has} of {all} at the end"));
            }
            let broken = running.member.check_file();
            if let Some(error) = broken.first() {
                return self.fail(format!("m{node_index}: data file: {error}"));
            }
            cluster_info.push((node_index, shared.cluster_info()));
        }
        // No fault up to this point changes stored values, so a CORRUPT alarm would be a false alarm.
        let corrupt = |alarm: &&api::etcdserverpb::AlarmMember| alarm.alarm == AlarmType::Corrupt as i32;
        let mut alarms = cluster_info
            .iter()
            .flat_map(|(_, cluster_info)| &cluster_info.alarms);
        if let Some(alarm) = alarms.find(corrupt) {
            return self.fail(format!(
                "an alarm says that the data of {:x} is corrupt",
                alarm.member_id
            ));
        }
        if let Some((first, one)) = cluster_info.first() {
            for (node_index, other) in &cluster_info {
                if one.members != other.members || one.alarms != other.alarms {
                    let violation = format!(
                        "m{first} and m{node_index} disagree about members or alarms: {one:?} {other:?}"
                    );
                    return self.fail(violation);
                }
            }
        }
        let revision = self.state_checker.model.revision;
        let late = self
            .watchers
            .iter()
            .find(|watcher| !watcher.is_complete(&self.state_checker, revision));
        if let Some(watcher) = late {
            let violation = format!(
                "a watcher has not received all changes up to {revision}: {}",
                watcher.describe()
            );
            self.fail(violation);
        }
    }
}
