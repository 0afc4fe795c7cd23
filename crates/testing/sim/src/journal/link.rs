//! Carries a member's requests to the database and back, as the `journal` crate does in the server.
//!
//! The append step, the confirm step, the standby's acknowledgement and the response are separate events, so that a
//! fault can fall between any two of them. A request that its member has given up on still runs.

use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;
use journal_protocol::{
    Appended, Caller, Confirmed, Error, ErrorKind, OVERDUE_AFTER, Request, Response, Round,
};
use member::{FromJournal, ToJournal, ToRaft, Transfer};
use types::MemberId;

use super::World;
use super::database::{Connection, State, broken};
use crate::coverage::Counter;

/// How long a statement waits for a member's row.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest time that it takes to find a server and to log in.
const CONNECT_MS_MAX: u64 = 250;

/// The connections of a process.
#[derive(Default)]
pub struct Link {
    /// The server of the main connection.
    server: Option<usize>,
    /// The server on which the last request failed. It is tried last.
    failed_on: Option<usize>,
    /// The number of the request that hasn't been answered.
    in_flight: Option<u64>,
    /// What will happen to the next round that appends something.
    pub mishap: Option<Mishap>,
    /// All requests get lost until this time.
    pub cut_until: Instant,
    /// The transfers of snapshots, which run one after the other, each with its server.
    transfers: VecDeque<(usize, Box<Transfer>)>,
}

impl Link {
    /// Whether it is connected, and waits for no response.
    pub fn is_idle(&self) -> bool {
        self.server.is_some() && self.in_flight.is_none()
    }

    /// Closes the main connection, and prefers another server than `server` for the next one.
    pub fn leave(&mut self, server: usize) {
        (self.server, self.failed_on) = (None, Some(server));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishap {
    /// The connection breaks, but the request turns up at the server later.
    LateRequest,
    /// The round succeeds, but its member never hears of it.
    LostResponse,
}

/// A request on its way.
#[derive(Clone, Copy)]
struct Call {
    node_index: usize,
    number: u64,
    server: usize,
    member: MemberId,
    mishap: Option<Mishap>,
}

/// A synchronous commit that waits for a standby. It holds the lock on its member's row meanwhile.
pub struct Commit {
    call: Call,
    /// The length of the WAL that the standby must have.
    needs: usize,
    response: Response,
}

/// Why a commit has stopped waiting. PostgreSQL reports success in each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    Replicated,
    /// Somebody has cancelled the wait, which adds a warning.
    Cancelled,
    /// `synchronous_standby_names` is empty, which the driver sees by reading it after the commit.
    Unguarded,
}

impl World {
    pub(super) fn primary(&self) -> usize {
        self.servers.len() - 1
    }

    /// Picks a server for a new connection. Any server that runs claims to be the primary.
    pub(super) fn connect(&mut self, failed_on: Option<usize>) -> usize {
        let running = (0..self.servers.len()).filter(|at| self.servers[*at].state == State::Running);
        let running: Vec<usize> = running.filter(|at| Some(*at) != failed_on).collect();
        self.rng.choice(running).unwrap_or(self.primary())
    }

    fn latency(&mut self) -> Duration {
        self.latency.mul_f64(0.2 + self.rng.f64())
    }

    pub(super) fn send(&mut self, node_index: usize, message: ToJournal) {
        match message {
            ToJournal::Request(request, timeout) => self.send_request(node_index, *request, timeout),
            ToJournal::Transfer(transfer) => {
                let server = self.connect(None);
                self.links[node_index].transfers.push_back((server, transfer));
                if self.links[node_index].transfers.len() == 1 {
                    self.transfer(node_index);
                }
            }
        }
    }

    fn send_request(&mut self, node_index: usize, request: Request, timeout: Duration) {
        let Link {
            server, failed_on, ..
        } = self.links[node_index];
        let (mut delay, is_connecting) = (self.latency(), server.is_none());
        let server = server.unwrap_or_else(|| {
            delay += self.millis(0..CONNECT_MS_MAX);
            self.connect(failed_on)
        });
        let (Caller { member, .. }, append) = match &request {
            Request::Resume(resume) => (resume.caller, None),
            Request::Round(round) => (round.caller, round.append.as_ref()),
        };
        self.requests += 1;
        let link = &mut self.links[node_index];
        link.server = Some(server);
        if link.in_flight.replace(self.requests).is_some() {
            return self.fail(format!("m{node_index} has two requests in flight"));
        }
        let call = Call {
            node_index,
            number: self.requests,
            server,
            member,
            mishap: link.mishap.take_if(|_| append.is_some()),
        };
        let is_cut = self.now < link.cut_until;
        let error = match is_connecting && (is_cut || self.servers[server].state == State::Vanished) {
            true => Error::new(ErrorKind::Unavailable, "no server answers"),
            false => Error::new(ErrorKind::TimedOut, "the request timed out"),
        };
        self.after(timeout, move |world| world.deliver(call, Err(error)));
        self.look_for_successor(call);
        if call.mishap == Some(Mishap::LateRequest) {
            self.respond(call, Err(broken()));
            delay += self.millis(1..500);
        }
        if let Some(expiries) = append.and_then(|append| append.expiries.as_ref()) {
            delay += self.contest(&expiries.leases);
        }
        if !is_cut {
            let until = self.now + delay + LOCK_TIMEOUT;
            self.after(delay, move |world| world.arrive(call, request, None, until));
        }
    }

    /// Ends an overdue request as soon as its member can reach a later primary.
    fn look_for_successor(&mut self, call: Call) {
        let delay = OVERDUE_AFTER + self.millis(0..CONNECT_MS_MAX);
        self.after(delay, move |world| {
            let (primary, link) = (world.primary(), &world.links[call.node_index]);
            if link.in_flight != Some(call.number) {
                return;
            }
            if primary == call.server
                || world.servers[primary].state != State::Running
                || world.now < link.cut_until
            {
                return world.look_for_successor(call);
            }
            world.deliver(
                call,
                Err(Error::new(ErrorKind::Unavailable, "the server has been replaced")),
            );
            world.links[call.node_index].server = Some(primary);
        });
    }

    /// Whether a waiting commit has locked the row of `member`.
    fn is_locked(&self, server: usize, member: MemberId) -> bool {
        let mut calls = self.commits.iter().map(|commit| commit.call);
        calls.any(|call| (call.server, call.member) == (server, member))
    }

    /// Runs the next transaction of a request. `appended` is the result of its append step, if that has run.
    fn arrive(&mut self, call: Call, request: Request, appended: Option<Appended>, until: Instant) {
        match self.servers[call.server].state {
            State::Vanished => return,
            State::Crashed => return self.respond(call, Err(broken())),
            State::Running => {}
        }
        if self.is_locked(call.server, call.member) {
            return match self.now < until {
                true => self.after(LOCK_TIMEOUT / 10, move |world| {
                    world.arrive(call, request, appended, until)
                }),
                false => self.respond(
                    call,
                    Err(Error::new(ErrorKind::Unavailable, "the member's row is locked")),
                ),
            };
        }
        match request {
            Request::Resume(mut resume) => {
                resume.replaces.take_if(|id| self.is_locked(call.server, *id));
                match self.servers[call.server].write(move |tables| tables.resume(&resume)) {
                    Ok(response) => self.commit(call, response),
                    Err(error) => self.respond(call, Err(error)),
                }
            }
            Request::Round(round) if round.append.is_some() => self.append(call, round, until),
            Request::Round(round) => self.confirm(call, round, appended),
        }
    }

    fn append(&mut self, call: Call, mut round: Round, until: Instant) {
        let (caller, append) = (
            round.caller,
            round.append.take().expect("the round has an append step"),
        );
        let appended = self.servers[call.server].write(move |tables| tables.append(&caller, &append));
        let is_abandoned = self.links[call.node_index].in_flight != Some(call.number);
        match appended {
            None if is_abandoned => self.count(Counter::JournalLateAppendsRefused),
            None => return self.respond(call, Ok(Response::MustResume)),
            Some(Appended::Row(row)) => self.appended(call, row),
            Some(Appended::TermEnded) => self.count(Counter::JournalTermsEnded),
            Some(Appended::Renewed(_)) => self.count(Counter::JournalExpiriesRefused),
        }
        if appended.is_some() {
            let delay = self.latency() / 4;
            self.after(delay, move |world| {
                world.arrive(call, Request::Round(round), appended, until)
            });
        }
    }

    /// Tells the other members about a row, although it may never reach a standby.
    fn appended(&mut self, call: Call, row: u64) {
        if self.has_lost_rows && call.server == self.primary() {
            let author = call.node_index;
            return self.fail(format!(
                "m{author} appends row {row}, although confirmed rows were lost"
            ));
        }
        for node_index in (0..self.nodes.len()).filter(|other| *other != call.node_index) {
            if self.notifies && self.links[node_index].server == Some(call.server) {
                let delay = self.latency();
                self.in_process(node_index, delay, move |world| {
                    world.tell(node_index, ToRaft::Journal(FromJournal::Notified { row }));
                });
            }
        }
    }

    fn confirm(&mut self, call: Call, mut round: Round, appended: Option<Appended>) {
        round.bytes_max = round.bytes_max.min(self.read_bytes_max);
        if let Some(report) = &mut round.report {
            report.evicts.retain(|id| !self.is_locked(call.server, *id));
        }
        let Some(mut confirmed) = self.servers[call.server].write(move |tables| tables.confirm(&round))
        else {
            return self.respond(call, Ok(Response::MustResume));
        };
        for row in &mut confirmed.rows.rows {
            if appended == Some(Appended::Row(row.number)) {
                row.data.clear();
            }
        }
        let response = Response::Confirmed(Box::new(Confirmed {
            appended,
            ..confirmed
        }));
        self.commit(call, response);
    }

    /// Holds a response back until a standby has everything that the server has written so far.
    fn commit(&mut self, call: Call, response: Response) {
        let server = &mut self.servers[call.server];
        let (needs, is_unguarded) = (server.written(), server.is_unguarded);
        server.flushed = needs;
        self.commits.push(Commit {
            call,
            needs,
            response,
        });
        if is_unguarded {
            return self.release(call.server, Release::Unguarded);
        }
        if call.server != self.primary() {
            self.count(Counter::JournalCommitsOnOldPrimary);
        }
        let delay = self.latency();
        self.after(delay, move |world| world.replicate(call.server, needs));
    }

    /// A standby acknowledges the first `written` transactions of a server, unless there is none.
    pub(super) fn replicate(&mut self, at: usize, written: usize) {
        let server = &mut self.servers[at];
        if server.state == State::Running && !server.lacks_standbys {
            server.replicated = server.replicated.max(written);
            self.release(at, Release::Replicated);
        }
    }

    /// Ends the waits of the commits on a server.
    pub(super) fn release(&mut self, server: usize, why: Release) {
        let replicated = self.servers[server].replicated;
        let is_over = |commit: &mut Commit| {
            commit.call.server == server && (why != Release::Replicated || commit.needs <= replicated)
        };
        for commit in self.commits.extract_if(.., is_over).collect::<Vec<_>>() {
            match why {
                Release::Replicated => {}
                Release::Cancelled => self.count(Counter::JournalWaitsCancelled),
                Release::Unguarded => self.count(Counter::JournalCommitsUnguarded),
            }
            let result = match why == Release::Replicated {
                true => Ok(commit.response),
                false => Err(Error::new(
                    ErrorKind::Unavailable,
                    "no standby has confirmed the commit",
                )),
            };
            self.respond(commit.call, result);
        }
    }

    /// Ends a server's process or machine.
    pub(super) fn end_server(&mut self, server: usize, state: State) {
        self.servers[server].state = state;
        let ended = self.commits.extract_if(.., |commit| commit.call.server == server);
        for commit in ended.collect::<Vec<_>>() {
            if state == State::Crashed {
                self.respond(commit.call, Err(broken()));
            }
        }
    }

    fn respond(&mut self, call: Call, result: Result<Response, Error>) {
        if call.mishap == Some(Mishap::LostResponse) {
            return self.count(Counter::JournalResponsesLost);
        }
        let delay = self.latency();
        self.after(delay, move |world| world.deliver(call, result));
    }

    fn deliver(&mut self, call: Call, result: Result<Response, Error>) {
        let Call {
            node_index, server, ..
        } = call;
        let link = &mut self.links[node_index];
        if link.in_flight.take_if(|number| *number == call.number).is_none() {
            return;
        }
        match &result {
            Err(error) => {
                link.leave(server);
                self.log(format!(
                    "m{node_index} gets an error from server {server}: {error}"
                ));
            }
            Ok(Response::Confirmed(_)) => {}
            Ok(Response::GateClosed) => self.count(Counter::JournalGatesClosed),
            Ok(Response::Halted(halt, _)) if !self.has_lost_rows => {
                self.fail(format!("m{node_index} finds the journal halted: {halt:?}"));
            }
            Ok(Response::Halted(..)) => {}
            Ok(other) => self.log(format!("m{node_index} gets {other:?} from server {server}")),
        }
        self.tell(node_index, ToRaft::Journal(FromJournal::Response(result)));
    }

    /// A connection that breaks now and then, unless the faults have ended.
    pub(super) fn calls_left(&mut self) -> usize {
        match self.injects_faults {
            true => self.rng.usize(..40),
            false => usize::MAX,
        }
    }

    /// Schedules the next step of a snapshot's transfer.
    fn transfer(&mut self, node_index: usize) {
        let delay = self.nodes[node_index].paused_until.saturating_since(self.now) + self.millis(1..60);
        self.in_process(node_index, delay, move |world| {
            let (at, mut transfer) = world.links[node_index]
                .transfers
                .pop_front()
                .expect("one is in progress");
            let (calls_left, server) = (world.calls_left(), &mut world.servers[at]);
            let first_row = server.journal().first_row;
            let queues = &world.nodes[node_index].running.as_ref().expect("it runs").queues;
            let has_more = transfer.step(&mut Connection { server, calls_left }, queues);
            if world.servers[at].journal().first_row > first_row {
                world.count(Counter::JournalTrims);
            }
            if has_more {
                world.links[node_index].transfers.push_front((at, transfer));
            }
            if !world.links[node_index].transfers.is_empty() {
                world.transfer(node_index);
            }
            world.process_output(node_index);
        });
    }
}
