//! Tracks which entries a follower will need once it has received its snapshot, so that the leader keeps their WAL
//! segments. Otherwise a follower with a slow transfer would need one snapshot after another.

use std::collections::BTreeMap;
use std::time::Duration;

use api::clock::Instant;
use types::{LogIndex, MemberId};

/// How long the leader keeps WAL entries for a follower that has stopped responding.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// For each follower, the oldest index it needs and when that hold expires.
#[derive(Default)]
pub(super) struct WalHolds(BTreeMap<MemberId, (LogIndex, Instant)>);

impl WalHolds {
    /// Renews the holds of the `active` followers, drops expired holds, and returns the oldest index that must be kept.
    pub(super) fn update(
        &mut self,
        active: impl IntoIterator<Item = (MemberId, LogIndex)>,
        now: Instant,
    ) -> Option<LogIndex> {
        self.0.extend(
            active
                .into_iter()
                .map(|(id, index)| (id, (index, now + SILENCE_MAX))),
        );
        self.0.retain(|_, (_, until)| now < *until);
        self.0.values().map(|(index, _)| *index).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_follower_keeps_its_entries_for_a_minute_next_to_an_active_one() {
        let mut holds = WalHolds::default();
        let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
        assert_eq!(
            holds.update([(MemberId(2), LogIndex(10)), (MemberId(3), LogIndex(500))], at(0)),
            Some(LogIndex(10))
        );
        assert_eq!(
            holds.update([(MemberId(3), LogIndex(600))], at(59)),
            Some(LogIndex(10))
        );
        assert_eq!(
            holds.update([(MemberId(3), LogIndex(700))], at(60)),
            Some(LogIndex(700))
        );
        assert_eq!(holds.update([], at(120)), None);
    }
}
