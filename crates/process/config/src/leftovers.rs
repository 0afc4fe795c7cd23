//! Settings that ask for a feature of etcd 3.5 or 3.6 that Mainstay lacks. They often outlive their purpose in an
//! environment file, because newer releases of etcd ignore them there. Whether we can ignore them too depends on the
//! member's data and on the release of its cluster, which the server learns only after it has read its settings.

use api::version::ReleaseLine;

use crate::Config;

/// When etcd would act on a setting for a feature that Mainstay lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Whenever the member acts as etcd 3.5.
    In3_5,
    /// Only at the first start, and only up to this release line.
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
