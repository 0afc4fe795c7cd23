//! The flags that select a point in time for point-in-time recovery, shared by all commands that read the log archive.

use backup::Moment;
use types::Revision;

use crate::Failure;
use crate::flags::{Flag, Parsed, text_flag};

pub(crate) const AT: Flag = text_flag(
    "at",
    "Use the data as it was at this time, such as 2026-12-18T09:30:00Z, \"10m ago\" or latest",
);
pub(crate) const REVISION: Flag = text_flag("revision", "Use the data as it was at this revision");
pub(crate) const BEFORE: Flag = text_flag("before", "Use the data as it was just before this revision");
pub(crate) const BEFORE_CHANGE: Flag = text_flag(
    "before-change",
    "Use the data as it was just before this key was last changed or deleted",
);

/// How far in the future a time may be. Anything later probably has the wrong date or time zone.
const FUTURE_SECONDS_MAX: i64 = 60;

/// Says what is wrong with a time, if anything.
pub(crate) fn problem(text: &str) -> Option<String> {
    let problem = "give a time with its zone, such as 2026-12-18T09:30:00Z, or a period such as 10m";
    Moment::parse(text, backup::now())
        .err()
        .map(|_| problem.to_owned())
}

/// The point in time that the flags select, or `None` if none of them was given.
pub(crate) fn parse(parsed: &Parsed) -> Result<Option<Moment>, Failure> {
    let mut given = [AT, REVISION, BEFORE, BEFORE_CHANGE]
        .into_iter()
        .map(|flag| flag.name)
        .filter(|name| parsed.given(name));
    let Some(name) = given.next() else {
        return Ok(None);
    };
    if let Some(other) = given.next() {
        return Err(Failure::bad_args(format!("give either --{name} or --{other}")));
    }
    let text = parsed.text(name);
    let now = backup::now();
    let moment = match (name, text.parse()) {
        ("at", _) => Moment::parse(text, now).map_err(|error| Failure::bad_args(error.to_string()))?,
        ("before-change", _) => Moment::BeforeChange(text.into()),
        ("revision", Ok(revision @ 1..)) => Moment::Revision(Revision(revision)),
        ("before", Ok(revision @ 2..)) => Moment::Before(Revision(revision)),
        _ => {
            return Err(Failure::bad_args(format!(
                "--{name} needs a revision, as 'mainstay history' shows it; --at takes a time"
            )));
        }
    };
    match moment {
        Moment::Time(time) if time > now + FUTURE_SECONDS_MAX => Err(Failure::bad_args(format!(
            "{text} is in the future, as it is {} now; check the date and the zone",
            backup::format_time(now)
        ))),
        moment => Ok(Some(moment)),
    }
}
