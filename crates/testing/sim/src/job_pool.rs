//! A member's simulated thread pool. Jobs may finish in any order, and their results may arrive long after the work is
//! done. The caller supplies the timing, so the pool itself makes no random choices.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use api::clock::Instant;
use gocompat::log::{Log, LogLine};
use member::{Fatal, Job, Router, ToApply, ToBackend, ToFront, ToPeer, ToRaft, ToWal};

/// The background jobs in progress, ordered by the time of their next step.
#[derive(Default)]
pub struct JobPool {
    steps: BTreeMap<(Instant, u64), Step>,
    started: u64,
}

/// The duration of a job.
#[derive(Clone, Copy, Debug)]
pub struct JobTiming {
    /// The time until the work is done.
    pub run: Duration,
    /// The further delay until the job's messages are delivered.
    pub report: Duration,
}

enum Step {
    /// The job will run. Its messages arrive after this delay.
    Run(Job, Duration),
    /// The job has run. Its messages will be delivered.
    Deliver(DeferredMessages),
}

impl JobPool {
    pub fn start(&mut self, job: Job, now: Instant, pace: JobTiming) {
        self.push(now + pace.run, Step::Run(job, pace.report));
    }

    /// The time of the next step.
    pub fn next(&self) -> Option<Instant> {
        let (at, _) = *self.steps.first_key_value()?.0;
        Some(at)
    }

    /// Performs the next step, whether or not it is due.
    pub fn step(&mut self, now: Instant, router: &dyn Router) {
        let Some((_, step)) = self.steps.pop_first() else {
            return;
        };
        match step {
            Step::Run(job, Duration::ZERO) => job.run(router),
            Step::Run(job, report) => {
                let deferred = DeferredMessages::default();
                job.run(&deferred);
                self.push(now + report, Step::Deliver(deferred));
            }
            Step::Deliver(deferred) => deferred.send_to(router),
        }
    }

    fn push(&mut self, at: Instant, step: Step) {
        self.started += 1;
        self.steps.insert((at, self.started), step);
    }
}

type Message = Box<dyn FnOnce(&dyn Router)>;

/// The messages of a job, kept until they are delivered.
#[derive(Default)]
struct DeferredMessages(RefCell<Vec<Message>>);

impl DeferredMessages {
    fn defer(&self, message: impl FnOnce(&dyn Router) + 'static) {
        self.0.borrow_mut().push(Box::new(message));
    }

    fn send_to(self, router: &dyn Router) {
        for message in self.0.into_inner() {
            message(router);
        }
    }
}

impl Log for DeferredMessages {
    fn log(&self, line: LogLine) {
        self.defer(|router| router.log(line));
    }
}

impl Router for DeferredMessages {
    fn to_raft(&self, message: ToRaft) {
        self.defer(|router| router.to_raft(message));
    }
    fn to_wal(&self, message: ToWal) {
        self.defer(|router| router.to_wal(message));
    }
    fn to_apply(&self, message: ToApply) {
        self.defer(|router| router.to_apply(message));
    }
    fn to_backend(&self, message: ToBackend) {
        self.defer(|router| router.to_backend(message));
    }
    fn to_front(&self, front: usize, message: ToFront) {
        self.defer(move |router| router.to_front(front, message));
    }
    fn to_peer(&self, message: ToPeer) {
        self.defer(|router| router.to_peer(message));
    }
    fn job(&self, job: Job) {
        self.defer(|router| router.job(job));
    }
    fn fatal(&self, fatal: Fatal) {
        self.defer(|router| router.fatal(fatal));
    }
    fn stopped(&self) {
        self.defer(|router| router.stopped());
    }
}

#[cfg(test)]
mod tests {
    use member::JobKind;

    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn jobs_finish_in_any_order_and_report_late() {
        let heard = DeferredMessages::default();
        let mut pool = JobPool::default();
        for (number, run, report) in [(1, 50, 0), (2, 10, 100), (3, 20, 0)] {
            let job = Job::new(JobKind::Read, move |router: &dyn Router| {
                router.to_apply(ToApply::Dropped { id: number });
            });
            let (run, report) = (ms(run), ms(report));
            pool.start(job, Instant::default(), JobTiming { run, report });
        }
        let mut moments = Vec::new();
        while let Some(at) = pool.next() {
            pool.step(at, &heard);
            moments.push((at.since_start().as_millis(), heard.0.borrow().len()));
        }
        // The second job finished first.
        assert_eq!(moments, [(10, 0), (20, 1), (50, 2), (110, 3)]);
    }
}
