//! Memory budgets for the simulated connections. This module stands in for the server by streaming large responses in
//! chunks and closing evicted connections. It also checks that members stay within the budget and leak no reservations.

use std::collections::{BTreeMap, VecDeque};

use budget::{Budget, Purpose};
use member::frontend::{StreamedResponse, Token};

use crate::actor::{Actor, Caller};
use crate::coverage::Counter;
use crate::node::{FromFront, Running};
use crate::simulation::Simulation;

/// An upper bound on the bytes that one watcher takes from the memory budget, given the simulation's short keys.
const WATCHER_BYTES_MAX: u64 = 576;

/// The memory budgets of one process's client connections.
pub struct ClientMemory {
    root: Budget,
    /// Each connection's memory budget, keyed by front thread and connection number.
    connections: BTreeMap<(usize, u64), Budget>,
    /// The front thread and connection budget of each call or stream. Finished calls are removed lazily.
    calls: BTreeMap<Token, (usize, Budget)>,
    pub responses: VecDeque<LargeResponse>,
    /// The number of evictions handled so far.
    evictions: u64,
}

/// A large response that is being streamed to the client in chunks.
pub struct LargeResponse {
    pub front: usize,
    token: Token,
    pieces: Box<StreamedResponse>,
    sent: Vec<u8>,
}

impl LargeResponse {
    pub fn new(front: usize, token: Token, pieces: Box<StreamedResponse>) -> LargeResponse {
        LargeResponse {
            front,
            token,
            pieces,
            sent: Vec::new(),
        }
    }
}

impl ClientMemory {
    pub fn new(root: &Budget) -> ClientMemory {
        ClientMemory {
            root: root.clone(),
            connections: BTreeMap::new(),
            calls: BTreeMap::new(),
            responses: VecDeque::new(),
            evictions: 0,
        }
    }

    /// Returns the memory budget of the connection that a new call uses. If that connection was evicted, the client
    /// reconnects and gets a fresh budget.
    pub fn connection(&mut self, front: usize, token: Token, number: u64) -> Budget {
        let budget = self.connections.entry((front, number)).or_default();
        if budget.id() == 0 || budget.is_evicted() {
            *budget = self.root.child();
            budget.log_in();
        }
        self.calls.insert(token, (front, budget.clone()));
        budget.clone()
    }
}

impl Running {
    /// Sends the next chunk of each large response that this front thread is streaming. The chunks are read from the
    /// newest view of the store.
    pub fn send_pieces(&mut self, front: usize) {
        for mut response in std::mem::take(&mut self.memory.responses) {
            if response.front != front {
                self.memory.responses.push_back(response);
                continue;
            }
            if !self.callers[front].contains_key(&response.token) {
                continue;
            }
            response.pieces.move_to(self.member.views.load());
            match response.pieces.read_next() {
                Ok(Some(piece)) => {
                    response.sent.extend_from_slice(&piece);
                    self.memory.responses.push_back(response);
                }
                Ok(None) => {
                    assert_eq!(
                        response.sent.len(),
                        response.pieces.total_bytes(),
                        "the pieces must have the announced length"
                    );
                    self.queues.counted.borrow_mut().push(Counter::ResponsesInPieces);
                    self.replies
                        .push((front, response.token, FromFront::Reply(Ok(response.sent.into()))));
                }
                Err(error) => self.fronts[front].fail(&error),
            }
        }
        self.drain_front(front);
    }

    /// Checks for leaks, such as memory that is still reserved for watchers or calls that no longer exist.
    pub fn check_memory_released(&self) -> Result<(), String> {
        let counters = &self.member.shared.front_counters;
        let is_reading = (0..self.fronts.len()).any(|front| self.has_jobs(front));
        let is_open =
            |(token, (front, _)): &(&Token, &(usize, Budget))| self.callers[*front].contains_key(token);
        let open: Vec<u64> = self
            .memory
            .calls
            .iter()
            .filter(is_open)
            .map(|(_, (_, budget))| budget.id())
            .collect();
        let watchers: u64 = counters.iter().map(|front| front.watchers.get()).sum();
        let bytes = self.memory.root.total_for(Purpose::Watchers) as u64;
        if bytes > watchers * WATCHER_BYTES_MAX {
            return Err(format!(
                "has {watchers} watchers, but counts {bytes} bytes for them"
            ));
        }
        for budget in self.memory.connections.values() {
            if !is_reading && !open.contains(&budget.id()) && budget.used() > 0 {
                return Err(format!(
                    "counts {} bytes for a connection without calls",
                    budget.used()
                ));
            }
        }
        Ok(())
    }
}

impl Simulation {
    /// Checks the budget of a process, and closes its evicted connections.
    pub(crate) fn check_memory(&mut self, node_index: usize) {
        let Some(running) = &mut self.nodes[node_index].running else {
            return;
        };
        let memory = &mut running.memory;
        if memory.calls.len() > 1024 {
            memory
                .calls
                .retain(|token, (front, _)| running.callers[*front].contains_key(token));
        }
        // The member can refuse new writes and watchers, so their memory must stay within the limit. It can't refuse to
        // send watch events and write responses, so the total may exceed the limit until connections are evicted.
        let refusable = [Purpose::Writes, Purpose::Watchers].map(|purpose| memory.root.total_for(purpose));
        let (used, limit) = (memory.root.used(), memory.root.limit());
        if refusable.iter().sum::<usize>() > limit || used > 2 * limit {
            return self.fail(format!(
                "m{node_index} holds {used} bytes for clients, with a limit of {limit}"
            ));
        }
        let before = std::mem::replace(&mut memory.evictions, memory.root.evictions());
        if before == memory.evictions {
            return;
        }
        self.trace
            .count_many(Counter::ConnectionsEvicted, memory.evictions - before);
        let evicted = memory.calls.iter().filter(|(_, (_, budget))| budget.is_evicted());
        let callers = evicted.filter_map(|(token, (front, _))| running.callers[*front].get(token).copied());
        for caller in callers.collect::<Vec<Caller>>() {
            match caller {
                Caller::Actor(Actor::Client(client)) => self.give_up(client),
                Caller::Actor(Actor::Watcher(watcher)) => self.close_watch(watcher),
                _ => {}
            }
        }
    }
}
