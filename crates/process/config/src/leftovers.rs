//! Settings that ask for a feature of etcd 3.5 or 3.6 that Mainstay lacks. They often outlive their purpose in an
//! environment file, because newer releases of etcd ignore them there. Whether we can ignore them too depends on the
//! member's data and on the release of its cluster, which the server learns only after it has read its settings.

use api::version::ReleaseLine;

use crate::Config;

/// When a setting of a missing feature would have an effect in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Whenever the member serves as 3.5.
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
    /// Checks that the member can do without the missing features that its settings ask for.
    ///
    /// # Errors
    /// The reason, if etcd would act on such a setting. A new member without `--emulated-version` may be meant to
    /// replace any release, and ignoring its `--discovery` would start a cluster of its own.
    pub fn check_leftovers(&self, line: ReleaseLine, has_data: bool) -> Result<(), String> {
        let matters = |leftover: &&Leftover| match leftover.effect {
            Effect::In3_5 => line == ReleaseLine::V3_5,
            Effect::AtFirstStart(last) => !has_data && (line <= last || !self.emulated_is_given),
        };
        let found = self.leftovers.iter().find(matters);
        found.map_or(Ok(()), |leftover| Err(leftover.refusal.clone()))
    }
}
