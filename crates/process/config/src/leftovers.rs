//! Handles settings for features of etcd 3.5 or 3.6 that Mainstay lacks. Such settings are often left over in
//! environment files, because newer etcd releases ignore them there.
//!
//! Whether we can safely ignore them too depends on the member's data and on its cluster's version. The server only
//! learns those after it has read its settings, so the check is a separate, later step.

use api::version::ReleaseLine;

use crate::Config;

/// For a setting that asks for a feature that Mainstay lacks, the circumstances in which the setting would take effect
/// in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The setting takes effect whenever the member runs as etcd 3.5.
    In3_5,
    /// The setting only takes effect when a member starts without data, and only in this release line or earlier ones.
    AtFirstStart(ReleaseLine),
}

/// A setting that asks for a missing feature.
#[derive(Clone, Debug)]
pub struct Leftover {
    pub(crate) effect: Effect,
    pub(crate) refusal: String,
}

impl Config {
    /// Checks that it is safe to ignore the settings that ask for features Mainstay lacks.
    ///
    /// # Errors
    ///
    /// Returns the reason for refusing to start if etcd would act on such a setting. A new member without
    /// `--emulated-version` gets the strictest treatment, because it may be replacing any release of etcd, and ignoring
    /// its `--discovery` would make it start a separate cluster.
    pub fn check_leftovers(&self, line: ReleaseLine, has_data: bool) -> Result<(), String> {
        let matters = |leftover: &&Leftover| match leftover.effect {
            Effect::In3_5 => line == ReleaseLine::V3_5,
            Effect::AtFirstStart(last) => !has_data && (line <= last || !self.emulated_is_given),
        };
        let found = self.leftovers.iter().find(matters);
        found.map_or(Ok(()), |leftover| Err(leftover.refusal.clone()))
    }
}
