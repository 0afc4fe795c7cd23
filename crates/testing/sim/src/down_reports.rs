//! Tells members that another member's process has ended, as the real transport does, and sometimes wrongly. Also checks
//! that only a member with such evidence or a silent leader takes part in an early election, so that a leader that a quorum hears is safe.

use std::time::Duration;

use member::ToRaft;
use raft::{Message, MessageKind};

use crate::coverage::Counter;
use crate::simulation::{Event, Simulation};

/// The transport repeats a report at this interval.
const REPEAT_AFTER: Duration = Duration::from_millis(100);
/// After this many repetitions, an ordinary election has begun, and further reports would only slow down the run.
const REPEATS: u8 = 15;

impl Simulation {
    /// Lets the others notice that a process has ended on a machine that is still running.
    pub(crate) fn close_ports(&mut self, about: usize) {
        for at in (0..self.nodes.len()).filter(|at| *at != about) {
            let (delay, repeats) = (self.network.delay(&mut self.rng), REPEATS);
            self.after(delay, Event::PortRefuses { at, about, repeats });
        }
    }

    pub(crate) fn port_refuses(&mut self, at: usize, about: usize, repeats: u8) {
        if self.nodes[about].is_up() {
            return;
        }
        if !self.network.cut.contains(&(at, about)) && !self.network.cut.contains(&(about, at)) {
            self.report_down(at, about);
        }
        if let Some(repeats) = repeats.checked_sub(1) {
            self.after(REPEAT_AFTER, Event::PortRefuses { at, about, repeats });
        }
    }

    pub(crate) fn report_down(&mut self, at: usize, about: usize) {
        if let Some(id) = self.member_id_at(about) {
            // The first response may be for a heartbeat that was ahead of this report in the member's queue.
            self.evidence.insert(at, 2);
            self.send_to_raft(at, self.nodes[at].incarnation, ToRaft::Down { id });
        }
    }

    /// Checks the messages that a member has sent in one turn.
    pub(crate) fn check_evidence<'a>(&mut self, at: usize, sent: impl Iterator<Item = &'a Message>) {
        let (mut has_heard, left) = (false, self.evidence.get(&at).copied().unwrap_or(0));
        // The member waits for three ticks, but its clock may be fast.
        let heard_at = self.leader_heard_at.get(&at).copied().unwrap_or_default();
        let is_silent = self.now >= heard_at + self.nodes[at].config.tick * 2;
        for message in sent {
            has_heard |= message.kind == MessageKind::HeartbeatResponse && message.entries.is_empty();
            if message.is_early_pre_vote() && left == 0 && !is_silent {
                self.fail(format!(
                    "m{at} takes part in an early election, but hears its leader"
                ));
            } else if message.is_early_pre_vote() && message.kind == MessageKind::PreVoteResponse {
                self.trace.count(match left {
                    0 => Counter::SilentLeadersGivenUp,
                    _ => Counter::EarlyPreVotesGranted,
                });
            }
        }
        if has_heard {
            self.leader_heard_at.insert(at, self.now);
            self.evidence.insert(at, left.saturating_sub(1));
        }
    }
}
