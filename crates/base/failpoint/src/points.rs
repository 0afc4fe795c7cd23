//! The registry of failpoints. A test activates one with a *term*, gofail's word for an action such as `sleep(100)`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// The failpoints of etcd 3.7 and its main branch, sorted by name. Some have no effect in Mainstay, and
/// docs/contributing/testing.md lists which.
pub(crate) const NAMES: [&str; 50] = [
    "afterCommit",
    "afterIsMemberExist",
    "afterStartDBTxn",
    "afterWritebackBuf",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCheckpointInLeaseRenew",
    "beforeCommit",
    "beforeLookupWhenForwardLeaseTimeToLive",
    "beforeLookupWhenLeaseTimeToLive",
    "beforeMoveVictims",
    "beforeProgressIfSync",
    "beforePublishing",
    "beforeRangeStreamChunk",
    "beforeSendWatchResponse",
    "beforeServeHTTPLeaseRenew",
    "beforeStartDBTxn",
    "beforeSyncWatchers",
    "beforeWritebackBuf",
    "commitAfterPreCommitHook",
    "commitBeforePreCommitHook",
    "compactAfterAcquiredBatchTxLock",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "defragOpenFileError",
    "defragdbFail",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeAdvance",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
    "raftBeforeWALSaveSnaphot", // etcd's spelling
    "raftDropHeartbeat",
    "snapDBDirSyncError",
    "snapDBRenameBeforeDirSync",
    "walAfterSync",
    "walBeforeSync",
];

#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Panic,
    Sleep(Duration),
    Return(String),
}

/// The active failpoints by name. Each has its action twice: as the text that the test sent, such as `sleep(100)`, and
/// in parsed form.
#[derive(Debug, Default)]
pub(crate) struct Points(BTreeMap<&'static str, (String, Action)>);

static POINTS: Mutex<Points> = Mutex::new(Points(BTreeMap::new()));

/// Locks the registry. No failpoint can trigger while the lock is held.
pub(crate) fn lock() -> MutexGuard<'static, Points> {
    POINTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Performs the action set for failpoint `name`. If the action is `return("text")`, returns the text.
pub fn hit(name: &str) -> Option<String> {
    match action(name)? {
        Action::Return(text) => return Some(text),
        Action::Sleep(time) => thread::sleep(time),
        Action::Panic => panic(name),
    }
    None
}

/// Like [`hit`], but returns the duration of a `sleep` instead of sleeping, for callers that must not block.
pub fn delay(name: &str) -> Option<Duration> {
    match action(name)? {
        Action::Return(_) => None,
        Action::Sleep(time) => Some(time),
        Action::Panic => panic(name),
    }
}

fn action(name: &str) -> Option<Action> {
    debug_assert!(NAMES.contains(&name), "{name} is missing in the list");
    lock().0.get(name).map(|(_, action)| action.clone())
}

/// Aborts the process. We don't use `panic!`, because in a debug build that would end only the current thread.
fn panic(name: &str) -> ! {
    eprintln!("failpoint panic: {name}");
    std::process::abort()
}

impl Points {
    /// Sets each failpoint that is listed in `text`, which has the form `name=panic;name=sleep(100)`.
    pub(crate) fn set_all(&mut self, text: &str) -> Result<(), String> {
        for part in text.split(';').filter(|part| !part.is_empty()) {
            let (name, term) = part
                .split_once('=')
                .ok_or_else(|| format!("bad failpoint {part:?}"))?;
            self.set(name, term)?;
        }
        Ok(())
    }

    pub(crate) fn set(&mut self, name: &str, term: &str) -> Result<(), String> {
        let action = parse(term).ok_or_else(|| format!("failpoint: could not parse {term:?}"))?;
        self.0.insert(known(name)?, (term.to_owned(), action));
        Ok(())
    }

    pub(crate) fn clear(&mut self, name: &str) -> Result<(), String> {
        match self.0.remove(known(name)?) {
            Some(_) => Ok(()),
            None => Err("failpoint: failpoint is disabled".to_owned()),
        }
    }

    /// Lists all failpoints as `name=action` lines. The action is empty for a failpoint that isn't set.
    pub(crate) fn list(&self) -> String {
        let line = |name: &&'static str| {
            let term = self.0.get(name).map_or("", |(term, _)| term);
            format!("{name}={term}\n")
        };
        NAMES.iter().map(line).collect()
    }
}

fn known(name: &str) -> Result<&'static str, String> {
    let found = NAMES.iter().find(|known| **known == name);
    found
        .copied()
        .ok_or_else(|| "failpoint: failpoint does not exist".to_owned())
}

/// Parses a term: `panic`, `sleep("1s")`, `sleep(100)` in milliseconds, or `return("text")`.
fn parse(term: &str) -> Option<Action> {
    let (word, value) = match term.split_once('(') {
        Some((word, rest)) => (word, rest.strip_suffix(')')?),
        None => (term, ""),
    };
    let text = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    match (word, text) {
        ("panic", None) if value.is_empty() => Some(Action::Panic),
        ("return", Some(text)) => Some(Action::Return(text.to_owned())),
        ("sleep", Some(text)) => {
            let nanos = gocompat::parse_duration(text)?.try_into().ok()?;
            Some(Action::Sleep(Duration::from_nanos(nanos)))
        }
        ("sleep", None) => Some(Action::Sleep(Duration::from_millis(value.parse().ok()?))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_parsed_as_gofail_does() {
        let sleep = |millis| Some(Action::Sleep(Duration::from_millis(millis)));
        for (term, expected) in [
            ("panic", Some(Action::Panic)),
            ("sleep(\"1.5s\")", sleep(1500)),
            ("sleep(100)", sleep(100)),
            (
                "return(\"no space\")",
                Some(Action::Return("no space".to_owned())),
            ),
            ("sleep(\"soon\")", None),
            ("sleep(\"-1s\")", None),
            ("sleep", None),
            ("panic(", None),
            ("explode", None),
            ("", None),
        ] {
            assert_eq!(parse(term), expected, "{term}");
        }
    }

    #[test]
    fn a_list_of_failpoints_is_set() {
        let mut points = Points::default();
        assert_eq!(
            points.set_all("raftBeforeSave=panic;beforeCommit=sleep(5)"),
            Ok(())
        );
        let list = points.list();
        for line in [
            "raftBeforeSave=panic\n",
            "beforeCommit=sleep(5)\n",
            "afterCommit=\n",
        ] {
            assert!(list.contains(line), "{line}");
        }
        assert!(points.set_all("raftBeforeSave").is_err());
        assert!(points.set_all("unknown=panic").is_err());
    }
}
