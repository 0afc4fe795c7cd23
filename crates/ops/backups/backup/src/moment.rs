//! The ways in which a user can specify the point in time to restore.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use types::Revision;

use crate::error::Error;
use crate::schedule::parse_seconds;

/// A state to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The newest state in the target.
    Latest,
    /// The state at the beginning of this second.
    Time(i64),
    /// A state with this revision. There may be several, because leases, users and members can change without a new
    /// revision.
    Revision(Revision),
    /// The state right before the log entry that created this revision.
    Before(Revision),
    /// The state right before the last archived change of this key.
    BeforeChange(Vec<u8>),
}

impl Moment {
    /// Parses `latest`, or a time as [`parse_time`] does.
    pub fn parse(text: &str, now: i64) -> Result<Moment, Error> {
        match text {
            "latest" => Ok(Moment::Latest),
            _ => parse_time(text, now).map(Moment::Time),
        }
    }
}

/// Parses `2026-12-18T09:30:00Z`, `2026-12-18 10:30:00+01:00`, `10m ago` or `10m`.
///
/// # Errors
/// Fails for a time without a zone, because the server and its operator are often in different time zones.
pub fn parse_time(text: &str, now: i64) -> Result<i64, Error> {
    let age = parse_seconds(&text.trim_end_matches("ago").replace("min", "m").replace(' ', ""));
    let absolute = OffsetDateTime::parse(&text.replacen(' ', "T", 1).replace(' ', ""), &Rfc3339);
    let time = age
        .map(|age| now - age)
        .or(absolute.ok().map(OffsetDateTime::unix_timestamp));
    time.ok_or_else(|| {
        Error::Settings(format!(
            "invalid time {text:?}: give it with its zone, as in 2026-12-18T09:30:00Z or \"2026-12-18 10:30:00+01:00\", \
             or as in \"10m ago\""
        ))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_need_a_zone_or_a_unit() {
        for text in [
            "1970-01-01T00:10:00Z",
            "1970-01-01 01:10:00.9 +01:00",
            "10 min ago",
            "10m",
        ] {
            assert_eq!(super::parse_time(text, 1200).unwrap(), 600, "{text}");
        }
        for text in ["", "ago", "10", "-1h", "1970-01-01 00:10:00"] {
            assert!(super::parse_time(text, 1200).is_err(), "{text}");
        }
    }
}
