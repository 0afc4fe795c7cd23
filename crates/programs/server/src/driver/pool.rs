//! Thread pools for jobs that read from disk or take long. The number of threads in a pool limits how many of its
//! jobs run at once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::thread;

use mutex::lock;

use super::worker_parker::WorkerParker;

/// One job.
pub type Work = Box<dyn FnOnce() + Send>;

/// A queue of jobs and its threads.
#[derive(Clone)]
pub struct Pool {
    shared: Arc<Shared>,
}

struct Shared {
    queue: Mutex<VecDeque<Work>>,
    parker: WorkerParker,
}

impl Pool {
    /// Starts a pool with normal priority.
    pub fn start(name: &str, threads: usize) -> std::io::Result<Pool> {
        Pool::start_with(name, threads, 0, thread::Builder::new)
    }

    /// Starts one thread whose stack is large enough to apply entries.
    pub fn start_for_entries(name: &str) -> std::io::Result<Pool> {
        Pool::start_with(name, 1, 0, || {
            thread::Builder::new().stack_size(state_machine::APPLY_STACK_BYTES)
        })
    }

    /// Starts a low-priority pool. When one of its threads competes with a normal thread for a core, it gets about a
    /// third of the CPU time.
    pub fn start_in_background(name: &str, threads: usize) -> std::io::Result<Pool> {
        Pool::start_with(name, threads, 3, thread::Builder::new)
    }

    fn start_with(
        name: &str,
        threads: usize,
        niceness: i32,
        builder: fn() -> thread::Builder,
    ) -> std::io::Result<Pool> {
        let shared = Arc::new(Shared {
            queue: Mutex::default(),
            parker: WorkerParker::default(),
        });
        for _ in 0..threads {
            let shared = shared.clone();
            builder().name(name.to_string()).spawn(move || {
                if niceness != 0 {
                    // On Linux the nice value belongs to the thread. If the call fails, the jobs run at normal
                    // priority.
                    let _ = rustix::process::nice(niceness);
                }
                let has_work = || !lock(&shared.queue).is_empty();
                loop {
                    let work = lock(&shared.queue).pop_front();
                    if let Some(work) = work {
                        work();
                    } else if !shared.parker.park_unless(has_work) && !has_work() {
                        return;
                    }
                }
            })?;
        }
        Ok(Pool { shared })
    }

    pub fn run(&self, work: Work) {
        lock(&self.shared.queue).push_back(work);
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

/// A low-priority pool whose threads are only started when it is first used.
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
