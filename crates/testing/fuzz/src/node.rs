//! One member with its frontend, in one thread and on a disk in memory. Its messages to other members are dropped.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;
use api::error::Status;
use api::method::Method;
use bytes::Bytes;
use disk::mem::MemDisk;
use gocompat::log::{Log, LogLine};
use listener::route::Route;
use member::frontend::{Context, Frontend, Outcome, Output, Token};
use member::{Config, Fatal, Job, Member, Router, ToApply, ToBackend, ToFront, ToPeer, ToRaft, ToWal};

use crate::protojson::Requests;

/// A member that handles more than this many messages without time passing is considered stuck in a loop.
const STEPS_MAX: usize = 100_000;
const TICK: Duration = Duration::from_millis(100);
const CALL_TICKS_MAX: usize = 30;

/// A running member. Dropping it is like SIGKILL.
pub struct Node {
    /// The member under test, with all its processing stages.
    pub member: Member,
    pub(crate) frontend: Frontend,
    pub(crate) now: Instant,
    pub(crate) queue: Queue,
    calls: u64,
    reply: Option<Result<Bytes, Status>>,
}

impl Node {
    /// Starts a member as the server does, and runs it until it is idle.
    pub fn start(disk: &MemDisk, config: &Config) -> Result<Node, member::Error> {
        let (queue, now) = (Queue::default(), Instant::default());
        let mut member = member::open(&disk.shared(), config, now, 1_700_000_000_000, 1, &queue)?;
        let front = member.fronts.remove(0);
        let frontend = Frontend::new(front.config, front.shared, front.views);
        member.start(now, &queue);
        let mut node = Node {
            member,
            frontend,
            now,
            queue,
            calls: 0,
            reply: None,
        };
        node.settle();
        Ok(node)
    }

    /// The error that has stopped the member.
    pub fn fatal(&self) -> Option<Fatal> {
        self.queue.fatal.borrow().clone()
    }

    /// Lets 100 ms pass.
    pub fn tick(&mut self) {
        self.advance(TICK);
    }

    pub(crate) fn advance(&mut self, span: Duration) {
        self.now = self.now + span;
        self.queue.to_raft(ToRaft::Tick);
        self.frontend.tick(self.now);
        self.settle();
    }

    /// Makes a unary call. Returns `None` if there is no response within three seconds.
    pub fn call(
        &mut self,
        method: Method,
        request: Bytes,
        context: Context,
    ) -> Option<Result<Bytes, Status>> {
        let token = self.next_token();
        self.reply = match self.frontend.call(token, method, request, context, self.now) {
            Outcome::Done(result) => Some(result),
            Outcome::Pending => None,
        };
        self.settle();
        for _ in 0..CALL_TICKS_MAX {
            if self.reply.is_some() {
                return self.reply.take();
            }
            self.tick();
        }
        self.frontend.cancel(token);
        None
    }

    pub(crate) fn next_token(&mut self) -> Token {
        self.calls += 1;
        Token(self.calls)
    }

    pub(crate) fn settle(&mut self) {
        assert!(
            (0..STEPS_MAX).any(|_| self.fatal().is_some() || !self.step()),
            "the member hangs"
        );
    }

    /// Does one piece of pending work. Returns false if there was none.
    fn step(&mut self) -> bool {
        let (member, frontend, queue, now) = (&mut self.member, &mut self.frontend, &self.queue, self.now);
        if let Some(output) = frontend.poll() {
            match output {
                Output::Reply { result, .. } => self.reply = Some(result),
                Output::Wake(_) | Output::LargeReply { .. } => {}
                Output::Raft(requests) => queue.to_raft(ToRaft::Requests(requests)),
                Output::Apply(requests) => queue.to_apply(ToApply::Requests(requests)),
                Output::Job(job) => frontend.job_done(job.run(), now),
                Output::Fatal(fatal) => queue.fatal(fatal),
            }
            return true;
        }
        let is_due = |wake: Option<Instant>| wake.is_some_and(|at| at <= now);
        let work = queue.work.borrow_mut().pop_front();
        match work {
            Some(Work::Raft(message)) => member.raft.handle(&mut vec![message], now, queue),
            Some(Work::Wal(message)) => member.wal.handle(&mut vec![message], now, queue),
            Some(Work::Apply(message)) => member.apply.handle(&mut vec![message], now, queue),
            Some(Work::Backend(message)) => member.backend.handle(&mut vec![message], queue),
            Some(Work::Job(job)) => job.run(queue),
            Some(Work::Front(ToFront::Published { view, events, .. })) => {
                frontend.published(&view, events.as_ref(), now)
            }
            Some(Work::Front(ToFront::Replaced { view })) => frontend.replaced(&view, now),
            Some(Work::Front(ToFront::Events(events))) => {
                events.into_iter().for_each(|event| frontend.handle(event, now))
            }
            None if is_due(member.wal.next_wake()) => member.wal.handle(&mut Vec::new(), now, queue),
            None if is_due(member.apply.next_wake()) => member.apply.handle(&mut Vec::new(), now, queue),
            None => return false,
        }
        true
    }
}

/// Encodes a request that is written in the JSON of the gateway.
pub fn request(method: Method, json: &str) -> Bytes {
    let mut requests = Requests::new(Route::Member(method));
    requests.push(json.as_bytes());
    requests.next(true).unwrap().unwrap()
}

#[derive(Default)]
pub(crate) struct Queue {
    work: RefCell<VecDeque<Work>>,
    fatal: RefCell<Option<Fatal>>,
}

enum Work {
    Raft(ToRaft),
    Wal(ToWal),
    Apply(ToApply),
    Backend(ToBackend),
    Front(ToFront),
    Job(Job),
}

impl Log for Queue {
    fn log(&self, _: LogLine) {}
}

impl Router for Queue {
    fn to_raft(&self, message: ToRaft) {
        self.work.borrow_mut().push_back(Work::Raft(message));
    }
    fn to_wal(&self, message: ToWal) {
        self.work.borrow_mut().push_back(Work::Wal(message));
    }
    fn to_apply(&self, message: ToApply) {
        self.work.borrow_mut().push_back(Work::Apply(message));
    }
    fn to_backend(&self, message: ToBackend) {
        self.work.borrow_mut().push_back(Work::Backend(message));
    }
    fn to_front(&self, _: usize, message: ToFront) {
        self.work.borrow_mut().push_back(Work::Front(message));
    }
    fn to_peer(&self, _: ToPeer) {}
    fn job(&self, job: Job) {
        self.work.borrow_mut().push_back(Work::Job(job));
    }
    fn fatal(&self, fatal: Fatal) {
        self.fatal.borrow_mut().get_or_insert(fatal);
    }
    fn stopped(&self) {}
}
