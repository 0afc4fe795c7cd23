//! The bucket `meta`: which raft entries the data file covers, the raft configuration, and compactions.

use serde::Deserialize;
use types::{LogIndex, MemberId, Revision, Term};

use super::{META, Rows, decode_u64};
use crate::{Backend, Error, RevKey};

pub(crate) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(crate) const TERM: &[u8] = b"term";
const CONF_STATE: &[u8] = b"confState";
/// The revision of the newest compaction.
pub(crate) const SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
/// The revision of the newest finished compaction.
pub(crate) const FINISHED_COMPACT: &[u8] = b"finishedCompactRev";

/// The raft membership as of the last entry that was applied to the data file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ConfState {
    /// The voters.
    pub voters: Vec<MemberId>,
    /// The learners.
    pub learners: Vec<MemberId>,
    /// During a joint configuration, the voters of the old configuration.
    pub voters_outgoing: Vec<MemberId>,
    /// The voters that become learners at the end of a joint configuration.
    pub learners_next: Vec<MemberId>,
    /// Whether a joint configuration ends automatically.
    pub auto_leave: bool,
}

/// The progress of compactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compactions {
    /// The revision of the newest compaction.
    pub scheduled: Option<Revision>,
    /// The revision of the newest finished compaction.
    pub finished: Option<Revision>,
}

/// Reads the raft index and term of the last entry applied to the data file. Returns zeros if there is none.
pub fn consistent_index(rows: &impl Rows) -> Result<(LogIndex, Term), Error> {
    let number = |key: &'static [u8]| match rows.row(META, key)? {
        None => Ok(0),
        Some(value) => decode_u64(META, key, &value),
    };
    let index = LogIndex(number(CONSISTENT_INDEX)?);
    // Without an index, etcd ignores the term (server/storage/schema/cindex.go).
    Ok(if index == LogIndex::ZERO {
        (LogIndex::ZERO, Term::ZERO)
    } else {
        (index, Term(number(TERM)?))
    })
}

/// The raft configuration. A data file of etcd 3.4 has none.
pub fn conf_state(rows: &impl Rows) -> Result<Option<ConfState>, Error> {
    let Some(value) = rows.row(META, CONF_STATE)? else {
        return Ok(None);
    };
    let state = serde_json::from_slice(&value)
        .map_err(|error| Error::corrupt(META, CONF_STATE, error.to_string()))?;
    Ok(Some(state))
}

/// Stores the raft configuration.
pub fn put_conf_state(backend: &mut Backend, state: &ConfState) {
    backend.put(META, CONF_STATE, encode_conf_state(state).as_bytes());
}

/// Encodes the raft configuration as etcd 3.6 does: without empty lists, and always with `auto_leave`.
pub fn encode_conf_state(state: &ConfState) -> String {
    let mut out = String::from("{");
    let lists = [
        ("voters", &state.voters),
        ("learners", &state.learners),
        ("voters_outgoing", &state.voters_outgoing),
        ("learners_next", &state.learners_next),
    ];
    for (name, ids) in lists.into_iter().filter(|(_, ids)| !ids.is_empty()) {
        let ids: Vec<String> = ids.iter().map(|id| id.0.to_string()).collect();
        out.push_str(&format!("\"{name}\":[{}],", ids.join(",")));
    }
    out.push_str(&format!("\"auto_leave\":{}}}", state.auto_leave));
    out
}

/// The progress of compactions.
pub fn compactions(rows: &impl Rows) -> Result<Compactions, Error> {
    let revision = |key: &'static [u8]| match rows.row(META, key)? {
        None => Ok(None),
        Some(value) => match RevKey::decode(&value) {
            Ok(key) => Ok(Some(key.rev.main)),
            Err(_) => Err(Error::corrupt(META, key, "not a revision")),
        },
    };
    Ok(Compactions {
        scheduled: revision(SCHEDULED_COMPACT)?,
        finished: revision(FINISHED_COMPACT)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raft_configuration_has_the_same_bytes_as_that_of_etcd_3_6() {
        let check = |state: ConfState, text: &str| {
            assert_eq!(encode_conf_state(&state), text);
            assert_eq!(serde_json::from_str::<ConfState>(text).unwrap(), state);
        };
        check(ConfState::default(), r#"{"auto_leave":false}"#);
        check(
            ConfState {
                voters: vec![MemberId(1), MemberId(2)],
                learners: vec![MemberId(3)],
                ..ConfState::default()
            },
            r#"{"voters":[1,2],"learners":[3],"auto_leave":false}"#,
        );
        check(
            ConfState {
                voters: vec![MemberId(u64::MAX)],
                learners: vec![],
                voters_outgoing: vec![MemberId(4), MemberId(5)],
                learners_next: vec![MemberId(6)],
                auto_leave: true,
            },
            r#"{"voters":[18446744073709551615],"voters_outgoing":[4,5],"learners_next":[6],"auto_leave":true}"#,
        );
    }
}
