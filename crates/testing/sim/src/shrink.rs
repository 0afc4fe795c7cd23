//! Minimises a failing run to make it easier to debug. The shrinker shortens the run and removes faults and actors,
//! keeping each change that still produces the same violation. The search is deterministic.

use std::time::Duration;

use crate::plan::Plan;
use crate::simulation::{Report, run_plan};

/// The maximum number of runs.
const ATTEMPTS_MAX: usize = 160;

/// Strips the numbers from a violation, because the same bug shows different indexes and members in a smaller run.
fn class(violation: &str) -> String {
    let word = |word: &str| {
        let has_digit = word.bytes().any(|byte| byte.is_ascii_digit());
        let is_hex = word.len() > 8 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        if has_digit || is_hex {
            "#".to_owned()
        } else {
            word.to_owned()
        }
    };
    let words: Vec<String> = violation.split([' ', ':', ',']).take(12).map(word).collect();
    words.join(" ")
}

/// A reduced run with the same violation.
pub struct Shrunk {
    /// The reduced plan.
    pub plan: Plan,
    /// The report of the reduced run. Its timeline contains the messages between members.
    pub report: Report,
    /// The number of runs that the search needed.
    pub attempts: usize,
}

struct Search {
    expected: String,
    plan: Plan,
    report: Report,
    attempts: usize,
}

impl Search {
    fn attempt(&mut self, plan: Plan) -> bool {
        if self.attempts >= ATTEMPTS_MAX || plan == self.plan {
            return false;
        }
        self.attempts += 1;
        let report = run_plan(&plan);
        let same = report
            .violation
            .as_deref()
            .is_some_and(|text| class(text) == self.expected);
        if same {
            (self.plan, self.report) = (plan, report);
        }
        same
    }

    fn change(&mut self, make: impl FnOnce(&mut Plan)) -> bool {
        let mut plan = self.plan.clone();
        make(&mut plan);
        self.attempt(plan)
    }

    /// Tries to shorten the period in which faults are injected and clients are active.
    fn shorten(&mut self) {
        if self.report.time < self.plan.span {
            let end = Duration::from_secs(self.report.time.as_secs() + 1);
            self.change(|plan| plan.span = end);
        }
        for part in [0.25, 0.5, 0.75, 0.9] {
            let end = Duration::from_millis(self.plan.span.mul_f64(part).as_millis() as u64);
            if self.change(|plan| plan.span = end) {
                break;
            }
        }
    }

    fn drop_kinds(&mut self) {
        let mut kinds: Vec<String> = self.report.faults.iter().map(|(_, kind)| kind.clone()).collect();
        kinds.sort();
        kinds.dedup();
        for kind in kinds {
            self.change(|plan| {
                plan.without_kinds.insert(kind);
            });
        }
    }

    fn drop_actors(&mut self) {
        for actor in self.report.actors.clone() {
            self.change(|plan| {
                plan.without_actors.insert(actor);
            });
        }
    }

    /// Tries to remove the remaining faults in halves, then in quarters, and so on down to single faults.
    fn drop_faults(&mut self) {
        let mut parts = 2;
        loop {
            let numbers: Vec<u64> = self.report.faults.iter().map(|(number, _)| *number).collect();
            if numbers.is_empty() {
                return;
            }
            let size = numbers.len().div_ceil(parts);
            for chunk in numbers.chunks(size) {
                self.change(|plan| plan.without_faults.extend(chunk.iter().copied()));
            }
            if size == 1 || self.attempts >= ATTEMPTS_MAX {
                return;
            }
            parts *= 2;
        }
    }
}

/// Reduces a failing run. Returns `None` if the plan shows no violation.
pub fn shrink(plan: Plan) -> Option<Shrunk> {
    let report = run_plan(&plan);
    let expected = class(report.violation.as_deref()?);
    let mut search = Search {
        expected,
        plan,
        report,
        attempts: 1,
    };
    search.shorten();
    search.drop_kinds();
    search.drop_actors();
    search.drop_faults();
    search.shorten();
    let mut plan = search.plan;
    plan.logs_messages = true;
    let report = run_plan(&plan);
    Some(Shrunk {
        plan,
        report,
        attempts: search.attempts + 1,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violations_that_differ_only_in_numbers_are_equal() {
        let one = class("member 89ab12ffee00 has revision 17 after entry 20, the model 18");
        assert_eq!(
            one,
            class("member ffeeddccbbaa has revision 3 after entry 4, the model 9")
        );
        assert_ne!(
            one,
            class("member 1 votes for 2 in term 3, but has already voted for 4")
        );
    }
}
