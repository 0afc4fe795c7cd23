//! Thread pools for jobs that read from disk or take long. The number of threads in a pool limits how many of its
//! jobs run at once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use mutex::lock;

use super::worker_parker::WorkerParker;

/// While both queues have jobs, the urgent ones get this many times as much time as the others.
const URGENT_SHARE: u32 = 3;
/// The most time that urgent jobs can save while their queue is empty.
const URGENT_CREDIT_MAX: Duration = Duration::from_millis(500);

/// One job.
pub type Work = Box<dyn FnOnce() + Send>;

/// A queue of jobs and its threads.
#[derive(Clone)]
pub struct Pool {
    shared: Arc<Shared>,
}

struct Shared {
    queue: Mutex<Queue>,
    parker: WorkerParker,
}

#[derive(Default)]
struct Queue {
    urgent: VecDeque<Work>,
    other: VecDeque<Work>,
    /// How long urgent jobs may run before the next other job.
    urgent_credit: Duration,
}

impl Queue {
    fn len(&self) -> usize {
        self.urgent.len() + self.other.len()
    }

    /// Returns the next job, and whether it is urgent.
    fn pop(&mut self) -> Option<(Work, bool)> {
        let is_urgent = !self.urgent.is_empty() && (!self.urgent_credit.is_zero() || self.other.is_empty());
        let work = match is_urgent {
            true => self.urgent.pop_front(),
            false => self.other.pop_front(),
        };
        Some((work?, is_urgent))
    }

    fn charge(&mut self, is_urgent: bool, took: Duration) {
        self.urgent_credit = match is_urgent {
            true => self.urgent_credit.saturating_sub(took),
            false => URGENT_CREDIT_MAX.min(self.urgent_credit + took * URGENT_SHARE),
        };
    }
}

impl Pool {
    /// Starts a pool with normal priority.
    pub fn start(name: &str, threads: usize) -> std::io::Result<Pool> {
        Pool::start_with(name, threads, 0)
    }

    /// Starts a pool with low priority. Next to one busy thread, each of its threads gets a third of a processor.
    pub fn start_in_background(name: &str, threads: usize) -> std::io::Result<Pool> {
        Pool::start_with(name, threads, 3)
    }

    fn start_with(name: &str, threads: usize, niceness: i32) -> std::io::Result<Pool> {
        let shared = Arc::new(Shared {
            queue: Mutex::default(),
            parker: WorkerParker::default(),
        });
        for _ in 0..threads {
            let shared = shared.clone();
            thread::Builder::new().name(name.to_string()).spawn(move || {
                if niceness != 0 {
                    // On Linux the nice value belongs to the thread. If the call fails, the jobs run at normal
                    // priority.
                    let _ = rustix::process::nice(niceness);
                }
                let has_work = || lock(&shared.queue).len() > 0;
                loop {
                    let work = lock(&shared.queue).pop();
                    if let Some((work, is_urgent)) = work {
                        let started = Instant::now();
                        work();
                        lock(&shared.queue).charge(is_urgent, started.elapsed());
                    } else if !shared.parker.park_unless(has_work) && !has_work() {
                        return;
                    }
                }
            })?;
        }
        Ok(Pool { shared })
    }

    pub fn run(&self, work: Work) {
        lock(&self.shared.queue).other.push_back(work);
        self.shared.parker.wake_one();
    }

    /// Runs a job from a second queue. The two queues share the time, so neither can starve the other.
    pub fn run_urgent(&self, work: Work) {
        lock(&self.shared.queue).urgent.push_back(work);
        self.shared.parker.wake_one();
    }

    /// The number of jobs that have not started.
    pub fn waiting(&self) -> usize {
        lock(&self.shared.queue).len()
    }

    /// Ends the threads after they have finished the queue.
    pub fn close(&self) {
        self.shared.parker.close();
    }
}

/// A pool with low priority that has no threads before its first use.
#[derive(Default)]
pub struct LazyPool(Mutex<Option<Pool>>);

impl LazyPool {
    pub fn get(&self, name: &str, threads: usize) -> std::io::Result<Pool> {
        match &mut *lock(&self.0) {
            Some(pool) => Ok(pool.clone()),
            empty => Ok(empty.insert(Pool::start_in_background(name, threads)?).clone()),
        }
    }
}

impl Drop for LazyPool {
    fn drop(&mut self) {
        if let Some(pool) = &*lock(&self.0) {
            pool.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn short_urgent_jobs_get_their_share_of_the_time_next_to_long_ones() {
        let jobs = |count| (0..count).map(|_| Box::new(|| {}) as Work).collect();
        let mut queue = Queue {
            urgent: jobs(9),
            other: jobs(2),
            ..Queue::default()
        };
        let mut order = String::new();
        while let Some((_, is_urgent)) = queue.pop() {
            order.push(if is_urgent { 'u' } else { 'O' });
            queue.charge(is_urgent, Duration::from_millis(if is_urgent { 1 } else { 2 }));
        }
        assert_eq!(order, "OuuuuuuOuuu");
    }

    #[test]
    fn every_job_runs_once_with_any_number_of_threads() {
        for threads in [1, 3] {
            let pool = Pool::start("test", threads).unwrap();
            let (done, wait) = mpsc::channel();
            for number in 0..500u32 {
                let done = done.clone();
                pool.run(Box::new(move || done.send(number).unwrap()));
            }
            drop(done);
            let mut seen: Vec<u32> = wait.iter().take(500).collect();
            seen.sort_unstable();
            assert_eq!(seen, (0..500).collect::<Vec<u32>>());
            pool.close();
        }
    }
}
