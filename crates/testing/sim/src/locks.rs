//! Simulates the lock and election services by running the state machines of `recipes` on the real store.
//!
//! The rest of the simulator already checks that a cluster behaves like a single store, so this scenario uses one store
//! and concentrates on the order of requests. Clients give up and retry with the same lease, cancellations arrive late,
//! leases expire and members crash. Requests are delayed, lost, or applied after they have timed out.
//!
//! For mutual exclusion, a client that holds the lock with a live lease must always own the oldest key. For liveness,
//! once the faults have ended, every call must finish and every key must be deleted unless a client might still hold
//! it.
//!
//! In an election, leaders also proclaim values, and a proclamation may arrive after its leader has resigned. It must
//! then not change the key of a later leadership. An observer must see only values that a leader really had, in order,
//! and must eventually see the latest value.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::error::{self, Status};
use api::etcdserverpb::{self as pb, WatchCreateRequest, WatchResponse};
use api::method::Method;
use api::mvccpb::KeyValue;
use api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ResignRequest,
};
use api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use bytes::Bytes;
use prost::Message;
use recipes::{Call, Cluster, Input, Next, Request};

use crate::coverage::Counter;
use crate::lock_store::{NAME, Store, key_of, lease_of};
use crate::plan::Plan;
use crate::trace::Trace;

const CLIENTS: usize = 3;
const MEMBERS: u8 = 3;
/// How long faults are injected. Time is counted in ticks, and a request normally takes a few ticks.
const FAULTY_TICKS: u64 = 4_000;
const CALM_TICKS: u64 = 2_000;
/// How many ticks we allow for the final campaign to win the election, and again for the observer to see the result.
const LAST_TICKS: u64 = 100;

/// Runs the scenario for a seed, and returns the first violation.
pub(crate) fn run(plan: &Plan, trace: &mut Trace) -> Result<(), String> {
    let mut rng = plan.rng("locks");
    let mut world = World {
        is_election: rng.bool(),
        cluster: if rng.u8(0..5) == 0 {
            Cluster::Mixed
        } else {
            Cluster::Uniform
        },
        rng,
        trace,
        now: 0,
        sequence: 0,
        events: BTreeMap::new(),
        store: Store::new(),
        clients: Default::default(),
        calls: BTreeMap::new(),
        excused: BTreeSet::new(),
        oldest_since: 0,
        proclamations: BTreeMap::new(),
        observer: None,
        reports: Vec::new(),
        unobserved: VecDeque::new(),
    };
    let result = world.run();
    result.map_err(|violation| format!("locks, tick {}: {violation}", world.now))
}

struct World<'a> {
    rng: fastrand::Rng,
    trace: &'a mut Trace,
    is_election: bool,
    cluster: Cluster,
    now: u64,
    /// A counter that gives each new call, request and event the next number.
    sequence: u64,
    events: BTreeMap<(u64, u64), Event>,
    store: Store,
    clients: [Client; CLIENTS],
    calls: BTreeMap<u64, Running>,
    /// Abandoned lock keys that may remain until their lease ends, because no member can know that the client has given
    /// up. The liveness check doesn't count them as stuck.
    excused: BTreeSet<Bytes>,
    /// The value of `sequence` when the key at the head of the lock queue moved into that position.
    oldest_since: u64,
    /// Maps each `Proclaim` call to the create revision of its leader's key.
    proclamations: BTreeMap<u64, i64>,
    /// The running `Observe` call.
    observer: Option<u64>,
    /// The messages for the observer that have not been checked yet.
    reports: Vec<Bytes>,
    /// The states that the leader's key has gone through, starting with the last one that the observer has seen.
    unobserved: VecDeque<KeyValue>,
}

#[derive(Default)]
struct Client {
    lease: i64,
    state: State,
    /// Whether an earlier unlock failed and might still be applied, deleting the key of this client's next lock call.
    /// etcd doesn't protect against such a delayed deletion either.
    has_failed_release: bool,
}

#[derive(Clone, Default)]
enum State {
    #[default]
    Idle,
    Acquiring(u64),
    Holding(LeaderKey),
    Releasing(u64, Bytes),
}

/// A lock or election call that a member is processing.
struct Running {
    call: Call,
    member: u8,
    key: Bytes,
    /// Identifies the request, watch or pause that the call is currently waiting for. Results that carry an older
    /// number are stale, and are dropped.
    wait: u64,
    has_started: bool,
    has_ended: bool,
    has_unknown_write: bool,
}

enum Event {
    Act(usize),
    Input {
        call: u64,
        wait: Option<u64>,
        input: Input,
    },
    Apply {
        call: u64,
        wait: u64,
        request: Request,
        is_answered: bool,
    },
    Watch {
        call: u64,
        wait: u64,
        watchers: Vec<WatchCreateRequest>,
    },
}

impl World<'_> {
    fn run(&mut self) -> Result<(), String> {
        (0..CLIENTS).for_each(|client| self.after(0, Event::Act(client)));
        self.run_until(FAULTY_TICKS + CALM_TICKS)?;
        let calls = self.calls.keys().filter(|call| Some(**call) != self.observer);
        match (self.store.oldest(), calls.count()) {
            (Some(kv), _) => Err(format!("the key {:?} is stuck", kv.key)),
            (None, 0) if self.is_election => self.check_last_leader(),
            (None, 0) => Ok(()),
            (None, calls) => Err(format!("{calls} calls never end")),
        }
    }

    fn check_last_leader(&mut self) -> Result<(), String> {
        // Stop the clients' random actions, so that the final campaign has no rivals and no lease ends.
        self.events.retain(|_, event| !matches!(event, Event::Act(_)));
        self.acquire(0);
        self.run_until(self.now + LAST_TICKS)?;
        let State::Holding(held) = self.clients[0].state.clone() else {
            return Err("a campaign without a rival does not win".to_owned());
        };
        self.proclaim(held);
        self.run_until(self.now + LAST_TICKS)?;
        let leader = self.store.oldest().filter(|kv| kv.version == 2);
        match leader.is_some() && self.unobserved.front() == leader {
            true => Ok(()),
            false => Err("the observer has not seen the last proclamation".to_owned()),
        }
    }

    fn run_until(&mut self, end: u64) -> Result<(), String> {
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            match event {
                Event::Act(client) => self.act(client),
                Event::Input { call, wait, input } => self.deliver(call, wait, input),
                Event::Apply {
                    call,
                    wait,
                    request,
                    is_answered,
                } => self.apply(call, wait, &request, is_answered)?,
                Event::Watch { call, wait, watchers } => self.watch(call, wait, watchers),
            }
            self.check_holders()?;
            self.check_reports()?;
        }
        Ok(())
    }

    /// Checks that the observer sees the leader's values in order. A value may repeat after a compaction or a new call.
    fn check_reports(&mut self) -> Result<(), String> {
        for report in std::mem::take(&mut self.reports) {
            let kv = LeaderResponse::decode(report)
                .unwrap_or_default()
                .kv
                .unwrap_or_default();
            let position = self.unobserved.iter().position(|state| *state == kv);
            let position =
                position.ok_or_else(|| format!("{kv:?} is observed, but is outdated or has never led"))?;
            self.unobserved.drain(..position);
        }
        Ok(())
    }

    fn check_holders(&self) -> Result<(), String> {
        let oldest = self.store.oldest().map(|kv| &kv.key);
        match self.holders().find(|held| Some(&held.key) != oldest) {
            Some(held) => Err(format!(
                "{:?} is held with a live lease, but the oldest key is {oldest:?}",
                held.key
            )),
            None => Ok(()),
        }
    }

    fn holders(&self) -> impl Iterator<Item = &LeaderKey> {
        self.clients.iter().filter_map(|client| match &client.state {
            State::Holding(held) if self.store.has_lease(lease_of(&held.key)) => Some(held),
            _ => None,
        })
    }

    fn number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn after(&mut self, ticks: u64, event: Event) {
        let order = (self.now + ticks, self.number());
        self.events.insert(order, event);
    }

    /// Returns `true` with a probability of 1 in `one_in`, and never once the faults have ended.
    fn fault(&mut self, one_in: u16) -> bool {
        self.now < FAULTY_TICKS && self.rng.u16(0..one_in) == 0
    }

    fn delay(&mut self) -> u64 {
        let max = if self.fault(6) { 80 } else { 3 };
        self.rng.u64(1..=max)
    }

    fn send(&mut self, call: u64, wait: Option<u64>, input: Input) {
        let delay = self.delay();
        self.after(delay, Event::Input { call, wait, input });
    }

    fn act(&mut self, client: usize) {
        let pause = self.rng.u64(1..20);
        self.after(pause, Event::Act(client));
        self.disturb(client);
        if self.is_election && self.observer.is_none_or(|call| !self.calls.contains_key(&call)) {
            let call = self.add_call(Call::observe(&LeaderRequest { name: NAME.into() }), Bytes::new());
            self.observer = Some(call);
            self.send(call, None, Input::Start);
        }
        match self.clients[client].state.clone() {
            State::Idle if self.now < FAULTY_TICKS => self.acquire(client),
            State::Acquiring(call) if self.fault(3) => {
                self.trace.count(Counter::LockCallsCancelled);
                self.clients[client].state = State::Idle;
                self.send(call, None, Input::Cancelled);
            }
            State::Holding(held) if self.is_election && self.fault(4) => self.proclaim(held),
            State::Holding(held) if !self.fault(2) => self.release(client, held),
            // Deliver this cancellation immediately. If it were delayed, the client could acquire the lock again first,
            // and the member couldn't tell that this unlock was meant for the earlier acquisition.
            State::Releasing(call, _) if self.fault(3) => {
                self.deliver(call, None, Input::Cancelled);
                self.finish(call, Err(error::CANCELED));
            }
            _ => {}
        }
    }

    fn disturb(&mut self, client: usize) {
        if self.fault(150) {
            self.revoke(self.clients[client].lease);
        }
        if self.fault(200) {
            let member = self.rng.u8(0..MEMBERS);
            let lost = self.calls.iter().filter(|(_, running)| running.member == member);
            for (call, key) in lost
                .map(|(call, running)| (*call, running.key.clone()))
                .collect::<Vec<_>>()
            {
                self.calls.remove(&call);
                self.excused.insert(key);
                self.finish(call, Err(error::STOPPED));
            }
        }
        // If the lock is held by an abandoned key that is allowed to remain (see `excused`), revoke its lease sooner or
        // later so that the queue moves on. We never do this for other keys, so that the liveness check notices if one
        // is stuck.
        let is_excused = |key| self.cluster == Cluster::Mixed || self.excused.contains(key);
        let stuck = self
            .store
            .oldest()
            .filter(|kv| is_excused(&kv.key))
            .map(|kv| kv.lease);
        if let Some(lease) = stuck.filter(|_| self.rng.u8(0..30) == 0) {
            self.revoke(lease);
        }
    }

    fn revoke(&mut self, lease: i64) {
        let before = self.store.oldest().cloned();
        self.store.revoke(lease);
        self.note_oldest(before.map(|kv| kv.create_revision));
    }

    fn note_oldest(&mut self, created_before: Option<i64>) {
        if self.store.oldest().map(|kv| kv.create_revision) != created_before {
            self.oldest_since = self.number();
        }
        let changed = self
            .store
            .oldest()
            .filter(|kv| self.unobserved.back() != Some(kv));
        self.unobserved.extend(changed.cloned());
    }

    fn acquire(&mut self, client: usize) {
        if !self.store.has_lease(self.clients[client].lease) {
            self.clients[client] = Client {
                lease: self.store.grant(),
                ..Client::default()
            };
        }
        let key = key_of(self.clients[client].lease);
        let is_at_etcd =
            self.cluster == Cluster::Mixed && !self.clients[client].has_failed_release && self.rng.bool();
        if let Some(kv) = self.store.oldest().filter(|kv| is_at_etcd && kv.key == key) {
            // Imitate an etcd member. If the client's key is already first in the queue, etcd grants a repeated lock
            // call without writing anything.
            self.clients[client].state = State::Holding(LeaderKey {
                key,
                rev: kv.create_revision,
                lease: kv.lease,
                ..Default::default()
            });
            return;
        }
        let (name, lease) = (
            Bytes::from(NAME),
            if self.fault(12) {
                0
            } else {
                self.clients[client].lease
            },
        );
        let call = match self.is_election {
            true => Call::campaign(CampaignRequest {
                name,
                lease,
                value: self.number().to_string().into(),
            }),
            false => Call::lock(LockRequest { name, lease }),
        };
        let call = self.add_call(call, key_of(lease));
        self.clients[client].state = State::Acquiring(call);
        self.send(call, None, Input::Start);
    }

    /// Starts a `Proclaim` call for the leader `held`. The client doesn't wait for the result, so it may resign and
    /// campaign again while the call is in flight.
    fn proclaim(&mut self, held: LeaderKey) {
        let (created, value) = (held.rev, self.number().to_string().into());
        let call = Call::proclaim(ProclaimRequest {
            leader: Some(held),
            value,
        });
        // Register the call without a key. When a call fails, the check for stuck keys starts to ignore that call's
        // key, but it should keep checking the leader's key after a failed proclamation.
        let call = self.add_call(call.expect("the request names a leader"), Bytes::new());
        self.proclamations.insert(call, created);
        self.send(call, None, Input::Start);
    }

    fn release(&mut self, client: usize, held: LeaderKey) {
        let key = held.key.clone();
        let call = match self.is_election {
            true => Call::resign(ResignRequest { leader: Some(held) }).expect("the request names a leader"),
            false => Call::unlock(UnlockRequest { key: key.clone() }),
        };
        let call = self.add_call(call, key.clone());
        self.clients[client].state = State::Releasing(call, key);
        self.deliver(call, None, Input::Start);
    }

    fn add_call(&mut self, call: Call, key: Bytes) -> u64 {
        let (id, member) = (self.number(), self.rng.u8(0..MEMBERS));
        let running = Running {
            call,
            member,
            key,
            wait: 0,
            has_started: false,
            has_ended: false,
            has_unknown_write: false,
        };
        self.calls.insert(id, running);
        id
    }

    fn deliver(&mut self, call: u64, wait: Option<u64>, input: Input) {
        let Some(running) = self.calls.get_mut(&call) else {
            return;
        };
        if wait.is_some_and(|wait| wait != running.wait) {
            return;
        }
        match input {
            Input::Cancelled if running.has_ended => return,
            // A cancellation can't overtake its request, since both use the same connection. The request hasn't arrived
            // yet, so deliver the cancellation later.
            Input::Cancelled if !running.has_started => return self.send(call, None, input),
            Input::Cancelled => running.has_ended = true,
            _ => running.has_started = true,
        }
        let step = running.call.step(input, self.cluster);
        running.has_ended |= step.end.is_some();
        let (key, has_unknown_write) = (running.key.clone(), running.has_unknown_write);
        if !matches!(step.next, Next::KeepWaiting) {
            self.sequence += 1;
            running.wait = self.sequence;
        }
        let wait = running.wait;
        match step.next {
            Next::Request(request) => self.request(call, wait, request),
            Next::Watch(watchers) => self.after(1, Event::Watch { call, wait, watchers }),
            Next::Pause(_) => self.send(call, Some(wait), Input::Resumed),
            Next::KeepWaiting => {}
            Next::Done => {
                self.calls.remove(&call);
                if has_unknown_write && self.store.oldest().is_some_and(|kv| kv.key == key) {
                    self.excused.insert(key.clone());
                }
            }
        }
        if self.observer == Some(call) {
            self.reports.extend(step.messages);
        } else if let Some(end) = step.end {
            let result = end.map(|()| step.messages.concat().into());
            let is_success = result.is_ok();
            if !self.finish(call, result) && is_success {
                // The member cannot know that the client has stopped waiting, so it cannot clean up the key.
                self.excused.insert(key);
            }
        }
    }

    /// Delivers a result to the waiting client. Returns `false` if no client is waiting.
    fn finish(&mut self, call: u64, result: Result<Bytes, Status>) -> bool {
        let waits = |client: &&mut Client| matches!(client.state, State::Acquiring(id) | State::Releasing(id, _) if id == call);
        let Some(client) = self.clients.iter_mut().find(waits) else {
            return false;
        };
        match (std::mem::take(&mut client.state), result) {
            (State::Acquiring(_), Ok(response)) => {
                self.trace.count(Counter::LocksAcquired);
                let held = match self.is_election {
                    true => CampaignResponse::decode(response).ok().and_then(|won| won.leader),
                    false => LockResponse::decode(response).ok().map(|won| LeaderKey {
                        key: won.key,
                        ..Default::default()
                    }),
                };
                client.state = State::Holding(held.expect("a winner is told its key"));
            }
            (State::Releasing(_, key), Err(_)) => {
                client.has_failed_release = true;
                self.excused.insert(key);
            }
            _ => {}
        }
        true
    }

    fn request(&mut self, call: u64, wait: u64, request: Request) {
        if self.fault(25) {
            return self.send(
                call,
                Some(wait),
                Input::Response(Err(error::REQUEST_TOO_MANY_REQUESTS)),
            );
        }
        let is_answered = !self.fault(15);
        if !is_answered {
            self.send(call, Some(wait), Input::Response(Err(error::TIMEOUT)));
        }
        if is_answered || self.rng.bool() {
            let delay = self.delay();
            self.after(
                delay,
                Event::Apply {
                    call,
                    wait,
                    request,
                    is_answered,
                },
            );
        }
    }

    fn apply(&mut self, call: u64, wait: u64, request: &Request, is_answered: bool) -> Result<(), String> {
        let before = self.store.oldest().cloned();
        let (response, change) = self.store.apply(request);
        self.note_oldest(before.as_ref().map(|kv| kv.create_revision));
        if request.method == Method::LeaseGrant
            && let (Some(running), Ok(granted)) = (self.calls.get_mut(&call), &response)
        {
            running.key = key_of(
                pb::LeaseGrantResponse::decode(granted.clone())
                    .unwrap_or_default()
                    .id,
            );
        }
        if is_answered {
            self.send(call, Some(wait), Input::Response(response));
        }
        let Some(kv) = change else { return Ok(()) };
        if kv.version == 0 {
            self.excused.remove(&kv.key);
            return Ok(());
        }
        if let Some(created) = self.proclamations.get(&call) {
            return match self.store.oldest() == Some(&kv) && kv.create_revision == *created {
                true => Ok(()),
                false => Err(format!("a proclamation writes {:?} after its leadership", kv.key)),
            };
        }
        self.trace
            .count_many(Counter::LockKeysShared, (kv.version > 1).into());
        let running = self.calls.get_mut(&call).filter(|running| running.wait == wait);
        let is_late = running.is_none();
        if let Some(running) = running {
            running.has_unknown_write |= !is_answered;
        }
        let before = before.filter(|before| before.key == kv.key);
        // Allow the key to remain in the queue if the call can't clean it up. That happens when the write was applied
        // after the call gave up, or when the key already existed and so may belong to the lock's holder.
        if is_late || before.is_some() {
            self.excused.insert(kv.key.clone());
        }
        let is_held = self.cluster == Cluster::Uniform && self.holders().any(|held| held.key == kv.key);
        match is_held && wait < self.oldest_since && before.is_some_and(|before| before.value != kv.value) {
            true => Err(format!(
                "a request from before the election replaces the value of the leader {:?}",
                kv.key
            )),
            false => Ok(()),
        }
    }

    fn watch(&mut self, call: u64, wait: u64, mut watchers: Vec<WatchCreateRequest>) {
        if self.calls.get(&call).is_none_or(|running| running.wait != wait) {
            return;
        }
        let events = watchers.iter_mut().find_map(|watcher| {
            let events = self.store.events(watcher);
            watcher.start_revision = events.last()?.kv.as_ref()?.mod_revision + 1;
            Some(events)
        });
        let response = match events {
            _ if self.fault(300) => Err(error::NO_LEADER),
            _ if self.fault(100) => Ok(WatchResponse {
                compact_revision: 1,
                canceled: true,
                ..Default::default()
            }),
            Some(events) => Ok(WatchResponse {
                events,
                ..Default::default()
            }),
            None => return self.after(3, Event::Watch { call, wait, watchers }),
        };
        let (delay, input) = (self.delay(), Input::Watched(response));
        self.after(
            delay,
            Event::Input {
                call,
                wait: Some(wait),
                input,
            },
        );
        // Poll the watch again only after this response has arrived, so that responses stay in order.
        self.after(delay + 1, Event::Watch { call, wait, watchers });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_are_exclusive_and_cancelled_calls_leave_the_queue() {
        for seed in 1..=100 {
            let plan = Plan::new(seed, std::time::Duration::ZERO);
            assert_eq!(run(&plan, &mut Trace::default()), Ok(()), "seed {seed}");
        }
    }

    fn drive(store: &mut Store, call: &mut Call, mut input: Input) -> Next {
        loop {
            match call.step(input, Cluster::Uniform).next {
                Next::Request(request) => input = Input::Response(store.apply(&request).0),
                next => return next,
            }
        }
    }

    #[test]
    fn an_unlock_whose_answer_comes_late_spares_the_next_acquisition() {
        let (mut store, mut stale) = (Store::new(), Store::new());
        let (name, lease) = (Bytes::from(NAME), store.grant());
        let lock = || {
            Call::lock(LockRequest {
                name: name.clone(),
                lease,
            })
        };
        drive(&mut store, &mut lock(), Input::Start);
        let (mut unlock, mut input) = (Call::unlock(UnlockRequest { key: key_of(lease) }), Input::Start);
        // The read misses the key, so the first deletion fails.
        for store in [&mut stale, &mut store] {
            let Next::Request(request) = unlock.step(input, Cluster::Uniform).next else {
                panic!("the call sends nothing");
            };
            input = Input::Response(store.apply(&request).0);
        }
        drive(&mut store, &mut lock(), Input::Start);
        drive(&mut store, &mut unlock, input);
        assert!(store.oldest().is_some());
    }

    /// A delayed write from an abandoned campaign must not overwrite the value of the client's successful retry. We
    /// script this by hand, because random runs produce this order of events too rarely.
    #[test]
    fn a_late_campaign_keeps_the_value_of_the_leader() {
        let mut store = Store::new();
        let (first, second) = (store.grant(), store.grant());
        let [mut rival, mut winner, mut late] =
            [(first, "rival"), (second, "new"), (second, "old")].map(|(lease, value)| {
                Call::campaign(CampaignRequest {
                    name: NAME.into(),
                    lease,
                    value: value.into(),
                })
            });
        drive(&mut store, &mut rival, Input::Start);
        let Next::Watch(watchers) = drive(&mut store, &mut winner, Input::Start) else {
            panic!("the second candidate does not wait");
        };

        // `late` is the client's abandoned first call, and `winner` is its retry, which has already created the key.
        // Hold back the second write of `late` until `winner` has won the election.
        let Next::Request(join) = late.step(Input::Start, Cluster::Uniform).next else {
            panic!("the late call sends nothing");
        };
        let Next::Request(delayed) = late
            .step(Input::Response(store.apply(&join).0), Cluster::Uniform)
            .next
        else {
            panic!("the late call does not write again");
        };
        store.revoke(first);
        let resigned = WatchResponse {
            events: store.events(&watchers[0]),
            ..Default::default()
        };
        assert!(matches!(
            drive(&mut store, &mut winner, Input::Watched(Ok(resigned))),
            Next::Done
        ));
        let (_, written) = store.apply(&delayed);
        assert_eq!(written.unwrap().value, "new");
    }
}
