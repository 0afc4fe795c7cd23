//! The answer to a question that may have gone unanswered.

/// What a look at a disk, a backup target or another process has found.
///
/// Use this wherever "there is nothing" would permit an action, such as forming an empty cluster. A missing volume, a
/// timeout or a refused certificate is [`Lookup::Unknown`], and must never be taken for [`Lookup::Absent`]. For that
/// reason, the type has no default value and no conversion to an `Option`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Lookup<T> {
    /// The thing exists.
    Found(T),
    /// We have looked in the right place, and the thing isn't there.
    Absent,
    /// We couldn't find out, for this reason.
    Unknown(String),
}

impl<T, E: ToString> From<Result<Option<T>, E>> for Lookup<T> {
    fn from(result: Result<Option<T>, E>) -> Lookup<T> {
        match result {
            Ok(Some(found)) => Lookup::Found(found),
            Ok(None) => Lookup::Absent,
            Err(error) => Lookup::Unknown(error.to_string()),
        }
    }
}
