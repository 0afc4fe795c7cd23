//! A random scheduler that lets a thread take many steps in a row. Some races only occur when another thread pauses for
//! that long, which is very unlikely if a new thread is picked at every step.

use shuttle::scheduler::{RandomScheduler, Schedule, Scheduler, Task, TaskId};

/// The average number of steps in a turn.
const STEPS: u64 = 8;

pub struct LongTurns(pub RandomScheduler);

impl Scheduler for LongTurns {
    fn new_execution(&mut self) -> Option<Schedule> {
        self.0.new_execution()
    }

    fn next_task(&mut self, runnable: &[&Task], current: Option<TaskId>, yields: bool) -> Option<TaskId> {
        let can_continue = !yields && runnable.iter().any(|task| Some(task.id()) == current);
        match can_continue && !self.next_u64().is_multiple_of(STEPS) {
            true => current,
            false => self.0.next_task(runnable, current, yields),
        }
    }

    fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }
}
