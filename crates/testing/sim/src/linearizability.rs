//! Checks that the history of a key is linearizable, using the Wing and Gong search with Lowe's memoisation of visited
//! states. The search is only practical for short histories. Its advantage is that it knows nothing about revisions or
//! the raft log, so it cannot share a mistake with the model-based checkers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The most calls that a history may have for us to search it. The search tracks calls in a `u128`, with one bit each.
const CALLS_MAX: usize = 128;

/// The search gives up after visiting this many states.
const STEPS_MAX: usize = 200_000;

/// A read or write of a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Writes a value. `None` deletes the key.
    Write(Option<Bytes>),
    /// A read that returned this value. `None` means that the key didn't exist.
    Read(Option<Bytes>),
}

/// A call with its start and end times, taken from a logical clock.
#[derive(Clone, Debug)]
struct TimedCall {
    call: Call,
    began: u64,
    /// `None` if there was no response. The call may take effect at any later time, or never.
    ended: Option<u64>,
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Some order of the calls explains all responses.
    Linearizable,
    /// No order explains them.
    NotLinearizable,
    /// The search gave up.
    TooLong,
}

#[derive(Default)]
pub struct Histories {
    moment: u64,
    keys: BTreeMap<Bytes, Vec<TimedCall>>,
}

/// A call that is still waiting for its response.
#[derive(Clone, Debug)]
pub struct OpenCall {
    key: Bytes,
    began: u64,
}

impl Histories {
    /// Begins a call.
    pub fn begin(&mut self, key: Bytes) -> OpenCall {
        self.moment += 1;
        OpenCall {
            key,
            began: self.moment,
        }
    }

    /// Ends a call that was answered.
    pub fn end(&mut self, open: OpenCall, call: Call) {
        self.moment += 1;
        let ended = Some(self.moment);
        self.push(open, call, ended);
    }

    /// Ends a call that got no response. Unanswered reads constrain nothing, so callers can leave them out.
    pub fn unknown(&mut self, open: OpenCall, call: Call) {
        self.push(open, call, None);
    }

    fn push(&mut self, open: OpenCall, call: Call, ended: Option<u64>) {
        let began = open.began;
        let calls = self.keys.entry(open.key).or_default();
        calls.push(TimedCall { call, began, ended });
    }

    /// Checks whether the history of each key is linearizable.
    pub fn check(&self) -> impl Iterator<Item = (&Bytes, Outcome)> {
        self.keys.iter().map(|(key, calls)| (key, search(calls)))
    }
}

/// A state in the search: a bit set of the calls that have taken effect so far, and the key's resulting value.
type Configuration = (u128, Option<Bytes>);

fn search(calls: &[TimedCall]) -> Outcome {
    if calls.len() > CALLS_MAX {
        return Outcome::TooLong;
    }
    let answered = calls
        .iter()
        .enumerate()
        .filter(|(_, timed)| timed.ended.is_some())
        .fold(0u128, |mask, (position, _)| mask | 1 << position);
    let mut seen: BTreeSet<Configuration> = BTreeSet::new();
    let mut todo: Vec<Configuration> = vec![(0, None)];
    while let Some((done, value)) = todo.pop() {
        if done & answered == answered {
            return Outcome::Linearizable;
        }
        if !seen.insert((done, value.clone())) {
            continue;
        }
        if seen.len() > STEPS_MAX {
            return Outcome::TooLong;
        }
        let is_open = |position: &usize| done & 1 << position == 0;
        // A call can only take effect next if it began before all the other remaining calls ended, so find the earliest
        // end.
        let first_end = (0..calls.len())
            .filter(is_open)
            .filter_map(|position| calls[position].ended)
            .min()
            .unwrap_or(u64::MAX);
        for position in (0..calls.len()).filter(is_open) {
            let timed = &calls[position];
            if timed.began < first_end
                && let Some(next) = apply(timed, &value)
            {
                todo.push((done | 1 << position, next));
            }
        }
    }
    Outcome::NotLinearizable
}

/// Returns the key's value after the call takes effect, or `None` if the call is a read that returned a different
/// value.
fn apply(timed: &TimedCall, value: &Option<Bytes>) -> Option<Option<Bytes>> {
    match &timed.call {
        Call::Write(new) => Some(new.clone()),
        Call::Read(read) => (read == value).then(|| value.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Option<Bytes> {
        (!text.is_empty()).then(|| Bytes::from_static(text.as_bytes()))
    }

    /// Calls as `(began, ended or 0, kind, value)`. The kind is `w` for a write and `r` for a read.
    fn check(calls: &[(u64, u64, char, &'static str)], expected: Outcome) {
        let calls: Vec<TimedCall> = calls
            .iter()
            .map(|&(began, ended, kind, value)| TimedCall {
                call: match kind {
                    'w' => Call::Write(bytes(value)),
                    _ => Call::Read(bytes(value)),
                },
                began,
                ended: (ended > 0).then_some(ended),
            })
            .collect();
        assert_eq!(search(&calls), expected, "{calls:?}");
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        check(&[(1, 2, 'w', "a"), (3, 4, 'r', "a")], Outcome::Linearizable);
        // While a write is in progress, one read may miss it and a later read may see it.
        check(
            &[(1, 9, 'w', "a"), (2, 3, 'r', ""), (4, 5, 'r', "a")],
            Outcome::Linearizable,
        );
        // A write that got no response may take effect late, or never.
        check(
            &[(1, 0, 'w', "a"), (2, 3, 'r', ""), (4, 5, 'r', "a")],
            Outcome::Linearizable,
        );
        check(
            &[(1, 0, 'w', "a"), (2, 3, 'w', "b"), (4, 5, 'r', "b")],
            Outcome::Linearizable,
        );
        check(
            &[(1, 2, 'w', "a"), (3, 4, 'w', ""), (5, 6, 'r', "")],
            Outcome::Linearizable,
        );
    }

    #[test]
    fn histories_that_are_not_linearizable_are_rejected() {
        // A read returns a value that was overwritten before the read began.
        check(
            &[(1, 2, 'w', "a"), (3, 4, 'w', "b"), (5, 6, 'r', "a")],
            Outcome::NotLinearizable,
        );
        // Reads see two writes in one order and then in the other.
        check(
            &[
                (1, 10, 'w', "a"),
                (2, 11, 'w', "b"),
                (3, 4, 'r', "a"),
                (5, 6, 'r', "b"),
                (7, 8, 'r', "a"),
            ],
            Outcome::NotLinearizable,
        );
        // A write that was seen cannot disappear, even if it got no response.
        check(
            &[(1, 0, 'w', "a"), (2, 3, 'r', "a"), (4, 5, 'r', "")],
            Outcome::NotLinearizable,
        );
    }
}
