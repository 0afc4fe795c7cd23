//! The timeline and the counters of a run, and a digest for comparing two runs.

use std::collections::{BTreeMap, VecDeque};

use api::clock::Instant;
use gocompat::log::{Level, LogLine};

use crate::coverage::Counter;

/// The exclusive upper bound on node numbers, as a digit.
const NODES_END: char = '6';

/// The length of the timeline.
const LINES_MAX: usize = 4000;

#[derive(Default)]
pub struct Trace {
    lines: VecDeque<(Instant, String)>,
    digest: u64,
    pub counts: BTreeMap<Counter, u64>,
}

impl Trace {
    /// Adds a line to the timeline and the digest.
    pub fn log(&mut self, now: Instant, text: String) {
        self.hash(&format!("{} {text}", now.since_start().as_nanos()));
        self.log_unhashed(now, &text);
    }

    /// Adds a line to the timeline only. Use it for optional lines, which must not change the digest.
    pub fn log_unhashed(&mut self, now: Instant, text: &str) {
        if self.lines.len() >= LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back((now, text.to_owned()));
    }

    /// Adds the timeline of a scenario that has kept its own.
    pub fn append_timeline(&mut self, other: Trace) {
        self.lines.extend(other.lines);
        self.lines.drain(..self.lines.len().saturating_sub(LINES_MAX));
    }

    /// Adds a line of a member's server log, and counts it.
    pub fn log_member_line(&mut self, now: Instant, node_index: usize, line: &LogLine) {
        let counted = match line.msg.as_ref() {
            "applied snapshot" => Some(Counter::SnapshotsInstalled),
            "promote member" => Some(Counter::PromotionsLogged),
            "added member" => Some(Counter::AdditionsLogged),
            "removed member" => Some(Counter::RemovalsLogged),
            "saved snapshot to disk" => Some(Counter::SnapshotFiles),
            text if text.starts_with("a newer snapshot has come") => Some(Counter::SnapshotsSuperseded),
            "loaded the index checkpoint" => Some(Counter::CheckpointsLoaded),
            text if text.starts_with("can't use the index checkpoint") => Some(Counter::CheckpointsRefused),
            "finished scheduled compaction" => Some(Counter::Compactions),
            "finished defragmenting directory" => Some(Counter::Defragmentations),
            text if text.starts_with("repaired WAL") => Some(Counter::WalTailsRepaired),
            text if text.starts_with("Recovering from snapshot backend") => {
                Some(Counter::ReceivedFilesRecovered)
            }
            text if text.starts_with("no space") => Some(Counter::FullDisksNoticed),
            _ => None,
        };
        if let Some(text) = counted {
            self.count(text);
        }
        let fields: String = line
            .fields
            .iter()
            .map(|(name, value)| format!(" {name}={value:?}"))
            .collect();
        if line.level >= Level::Info {
            self.log(now, format!("m{node_index} says {}{fields}", line.msg));
        }
    }

    /// Counts one event.
    pub fn count(&mut self, text: Counter) {
        *self.counts.entry(text).or_default() += 1;
        self.hash(text.text());
    }

    pub fn counted(&self, text: Counter) -> u64 {
        self.counts.get(&text).copied().unwrap_or_default()
    }

    pub fn count_many(&mut self, text: Counter, count: u64) {
        *self.counts.entry(text).or_default() += count;
    }

    /// Adds text to the digest (FNV-1a).
    pub fn hash(&mut self, text: &str) {
        for byte in text.bytes() {
            self.digest = (self.digest ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub fn lines(&self) -> Vec<String> {
        let format = |(at, text): &(Instant, String)| {
            format!("{:>10.4} {} {text}", at.since_start().as_secs_f64(), gutter(text))
        };
        self.lines.iter().map(format).collect()
    }
}

/// Builds the timeline's margin, which has one column per node and shows the nodes that the line mentions.
fn gutter(text: &str) -> String {
    let names = |node_index: char| {
        let name = format!("m{node_index}");
        let mut words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
        words.any(|word| word == name)
    };
    let mark = |node_index: char| if names(node_index) { node_index } else { '.' };
    ('0'..NODES_END).map(mark).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_marks_the_columns_of_the_nodes_that_it_names() {
        assert_eq!(gutter("m1 to m3: Append term 2"), ".1.3..");
        assert_eq!(gutter("all machines die, also 4m0"), "......");
    }
}
