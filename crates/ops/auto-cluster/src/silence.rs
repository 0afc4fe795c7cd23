//! Waits until the clusters in the backup target have fallen silent. Members without data can't tell a disaster from a
//! cluster that is running somewhere else, but a running cluster keeps writing to its target.

use std::time::Duration;

/// How many heartbeats a cluster has to miss, and how much longer we wait to allow for an election or a slow upload.
const INTERVALS: u32 = 3;
const GRACE: Duration = Duration::from_secs(8);

/// The signs of life in a backup target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Activity {
    /// Any value that changes whenever the cluster writes to the target.
    pub mark: u64,
    /// How often a running cluster does so.
    pub interval: Duration,
}

/// Measures how long the target has stayed unchanged. It only uses our own clock, since the cluster's may be wrong.
#[derive(Default)]
pub(crate) struct Silence {
    last: Option<(u64, Duration)>,
    has_seen_life: bool,
}

impl Silence {
    /// Takes the result of a look that began at `began` and has ended by `now`. Returns the reason to keep waiting.
    pub(crate) fn observe(&mut self, activity: &Activity, began: Duration, now: Duration) -> Option<String> {
        self.has_seen_life |= self.last.take_if(|(mark, _)| *mark != activity.mark).is_some();
        let (_, since) = *self.last.get_or_insert((activity.mark, now));
        let needed = activity.interval.saturating_mul(INTERVALS).saturating_add(GRACE);
        let seconds = needed.as_secs();
        (began.saturating_sub(since) < needed).then(|| match self.has_seen_life {
            true => format!(
                "a running cluster is writing to the backup target, so a restore would create a second one; to join that \
                 cluster, correct the list of members. The restore begins if it stays silent for {seconds} s"
            ),
            false => format!("the restore begins once the old cluster hasn't written to the backup target for {seconds} s"),
        })
    }
}
