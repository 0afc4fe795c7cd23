//! The time limits of a survey. They are all shares of [`crate::Options::patience`], so that one flag scales them together.

use std::time::Duration;

/// How long a member may take to respond.
#[derive(Clone, Copy)]
pub(crate) struct Patience(pub Duration);

impl Patience {
    /// For all sweeps of one command together.
    pub fn for_sweeps(self) -> Duration {
        self.0 * 3 / 2
    }

    /// How long a sweep goes on repeating its visits, in the hope of reaching other members.
    pub fn for_repeats(self) -> Duration {
        self.0 / 2
    }

    /// For a whole survey that only needs the verdict.
    pub fn for_glance(self) -> Duration {
        self.0 * 5 / 4
    }

    /// For a whole survey with the shortest window.
    pub fn for_full_survey(self) -> Duration {
        self.0 * 2
    }

    /// For any request that has no limit of its own below.
    pub fn for_request(self) -> Duration {
        self.0
    }

    /// For a linearizable read. It hangs without a quorum, and must leave time for the metrics.
    pub fn for_read(self) -> Duration {
        self.0 * 3 / 4
    }

    /// For a request that a running member answers at once.
    pub fn for_quick_request(self) -> Duration {
        self.0 / 4
    }

    /// For opening a connection without sending anything.
    pub fn for_knock(self) -> Duration {
        self.0 / 8
    }
}
