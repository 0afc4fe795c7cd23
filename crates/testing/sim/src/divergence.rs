//! Makes one member's data differ in a way that no checksum shows, and checks that the comparison outvotes that member and
//! no other. Like a [flipped value](crate::value_bitflip), this comes last, because the member gives wrong answers.

use std::time::Duration;

use api::authpb::{Role, User};
use api::etcdserverpb::{AlarmMember, AlarmType};
use api::mvccpb::KeyValue;
use bbolt::{Batch, Db, Snapshot};
use bytes::Bytes;
use member::frontend::{Context, Outcome, PeerRequest, RaftRequest};
use member::{LeaderRequest, ToRaft};
use mvcc::schema::{self, Rows};
use mvcc::{Rev, RevKey};
use prost::Message;
use types::{LeaseId, Revision};

use crate::actor::{Actor, Caller};
use crate::coverage::Counter;

use crate::simulation::Simulation;

/// This allows for several comparisons, with elections in between.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum Kind {
    SkippedEntry,
    RepeatedEntry,
    OldestValue,
    Lease,
    User,
    Role,
    AuthSwitch,
    PeerUrl,
    Alarm,
}

const KINDS: [Kind; 9] = {
    use Kind::*;
    [
        SkippedEntry,
        RepeatedEntry,
        OldestValue,
        Lease,
        User,
        Role,
        AuthSwitch,
        PeerUrl,
        Alarm,
    ]
};

impl Simulation {
    pub(crate) fn check_divergence(&mut self) {
        let (mut chance, voters) = (self.plan.rng("divergence"), self.running_voters());
        if voters.len() < 3 || self.actors.contains(&Actor::EtcdLeader) {
            return;
        }
        let (odd, kind) = (
            voters[chance.usize(..voters.len())],
            KINDS[chance.usize(..KINDS.len())],
        );
        self.crash(odd, None);
        let (node, compacted) = (&self.nodes[odd], self.state_checker.model.compacted);
        let plant = || {
            let db = Db::open(
                &node.disk.shared(),
                &node.config.db_path(),
                bbolt::Options::default(),
            )
            .ok()?;
            db.commit(&change(kind, &db.snapshot())?).ok()
        };
        if plant().is_none() {
            return;
        }
        // Otherwise it stands for a bug of our own, which leaves the file protected.
        let is_from_etcd = chance.bool();
        if is_from_etcd {
            crate::disk_corruption::drop_checksums(&node.disk, &node.config.db_path());
        }
        self.trace.log(self.now, format!("m{odd} diverges: {kind:?}"));
        self.flipped_node = Some(odd);
        self.start(odd);
        let outcome = self.wait_until_outvoted(odd, is_from_etcd);
        self.flipped_node = None;
        match outcome {
            Ok(counter) => self.trace.count(counter),
            Err(_) if matches!(kind, Kind::OldestValue) && self.state_checker.model.compacted > compacted => {
            }
            Err(problem) => self.fail(format!("m{odd} has diverged ({kind:?}), but {problem}")),
        }
    }

    fn wait_until_outvoted(&mut self, odd: usize, is_from_etcd: bool) -> Result<Counter, String> {
        let deadline = self.now + TIMEOUT;
        while self.now < deadline {
            self.run_until(self.now + Duration::from_millis(100));
            let is_outvoted = |at: &usize| {
                self.nodes[*at]
                    .running
                    .as_ref()
                    .is_some_and(|it| it.member.shared.is_outvoted())
            };
            let running = self.nodes[odd].running.as_ref().ok_or("it has stopped")?;
            let is_source = crate::self_repair::is_source(running);
            if let Some(other) = (0..self.nodes.len()).filter(is_outvoted).find(|at| *at != odd) {
                return Err(format!("m{other} is outvoted"));
            } else if running.member.shared.counters.snapshots_installed.get() > 0 {
                return Ok(Counter::DivergencesOverwritten);
            } else if is_source && (is_from_etcd || is_outvoted(&odd)) {
                return Err("a repair could copy it".to_owned());
            } else if is_outvoted(&odd) {
                return self.check_powerless(odd).map(|()| Counter::MembersOutvoted);
            }
        }
        Err("it isn't outvoted".to_owned())
    }

    /// Hands the leadership to an outvoted member twice, as a rolling restart may. It must neither use it nor keep it.
    fn check_powerless(&mut self, odd: usize) -> Result<(), String> {
        let now = self.nodes[odd].local(self.now);
        let running = self.nodes[odd].running.as_mut().ok_or("it has stopped")?;
        let shared = running.member.shared.clone();
        let renewal = PeerRequest::Leader(LeaderRequest::Renew { lease: LeaseId(1) });
        let token = running.token(0, Caller::Peer);
        if running.fronts[0].peer_call(token, renewal, &Context::default(), now) == Outcome::Pending {
            return Err("it accepts renewals from its peers".to_owned());
        }
        running.callers[0].remove(&token);
        for _ in 0..2 {
            for at in self.running_voters() {
                let transfer = RaftRequest::TransferLeader { to: shared.member_id };
                self.send_to_raft(at, self.nodes[at].incarnation, ToRaft::Requests(vec![transfer]));
            }
            let deadline = self.now + TIMEOUT / 4;
            self.run_until(self.now + Duration::from_millis(500));
            while shared.is_outvoted() && shared.raft_status.leader() == shared.member_id {
                if self.now >= deadline {
                    return Err("it stays the leader".to_owned());
                }
                self.run_until(self.now + Duration::from_millis(100));
            }
        }
        Ok(())
    }
}

/// The change to a data file, unless the file has nothing of the kind.
fn change(kind: Kind, rows: &Snapshot) -> Option<Batch> {
    let (keys, compactions) = (rows.rows(schema::KEY).ok()?, schema::compactions(rows).ok()?);
    let revision = |row: &[u8]| RevKey::decode(row).map_or(Revision::ZERO, |at| at.rev.main);
    let last = keys
        .last()
        .map(|(row, _)| revision(row))
        .filter(|last| Some(*last) > compactions.scheduled);
    let pairs = keys
        .iter()
        .filter_map(|(row, value)| Some((row, KeyValue::decode(value.clone()).ok()?)));
    let mut puts = pairs.filter(|(_, pair)| pair.version > 0);
    let (mut batch, name) = (Batch::new(), Bytes::from_static(b"stranger"));
    let (bucket, row, value): (_, Bytes, Vec<u8>) = match kind {
        Kind::SkippedEntry => {
            for (row, _) in keys.iter().filter(|(row, _)| Some(revision(row)) == last) {
                batch.delete(schema::KEY.as_bytes(), row.clone());
            }
            return last.map(|_| batch);
        }
        Kind::RepeatedEntry => {
            let ((_, mut pair), next) = (puts.next_back()?, last? + 1);
            (pair.mod_revision, pair.version) = (next.0, pair.version + 1);
            (
                schema::KEY,
                Rev::new(next, 0).to_bytes().to_vec().into(),
                pair.encode_to_vec(),
            )
        }
        Kind::OldestValue => {
            // An unfinished compaction may be about to delete it.
            let (row, mut pair) = puts
                .next()
                .filter(|_| compactions.scheduled == compactions.finished)?;
            pair.value = name;
            (schema::KEY, row.clone(), pair.encode_to_vec())
        }
        Kind::Lease => {
            let lease = api::leasepb::Lease {
                id: i64::MAX,
                ttl: 3600,
                ..Default::default()
            };
            (
                schema::LEASE,
                lease.id.to_be_bytes().to_vec().into(),
                lease.encode_to_vec(),
            )
        }
        Kind::User => (
            schema::AUTH_USERS,
            name.clone(),
            User {
                name,
                ..User::default()
            }
            .encode_to_vec(),
        ),
        Kind::Role => (
            schema::AUTH_ROLES,
            name.clone(),
            Role {
                name,
                ..Role::default()
            }
            .encode_to_vec(),
        ),
        Kind::AuthSwitch => (
            schema::AUTH,
            "authEnabled".into(),
            vec![u8::from(!schema::auth_enabled(rows).ok()?)],
        ),
        Kind::PeerUrl => {
            let mut member = schema::members(rows)
                .ok()?
                .into_iter()
                .find(|it| !it.is_learner)?;
            // In a cluster of etcd 3.5, a start takes the URLs from the snapshot file.
            schema::cluster_version(rows)
                .ok()?
                .filter(|version| version.minor > 5)?;
            member.peer_urls.as_mut()?.push("http://stranger:2380".to_owned());
            (
                schema::MEMBERS,
                schema::member_id_text(member.id).into(),
                member.to_json().into(),
            )
        }
        Kind::Alarm => {
            let alarm = AlarmMember {
                member_id: 0,
                alarm: AlarmType::Nospace as i32,
            };
            (schema::ALARM, alarm.encode_to_vec().into(), Vec::new())
        }
    };
    batch.put(bucket.as_bytes(), row, value.into());
    Some(batch)
}
