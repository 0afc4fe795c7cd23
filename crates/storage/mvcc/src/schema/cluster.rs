//! The buckets `cluster`, `members`, `members_removed` and `alarm`, and the row that says whether authentication is
//! enabled.

use api::version::Version;
use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::encode_varint;
use serde::Deserialize;
use types::MemberId;

use super::json::{push_go_string, push_go_strings};
use super::{ALARM, AUTH, CLUSTER, MEMBERS, MEMBERS_REMOVED, Rows};
use crate::record::put_varint_field;
use crate::{Backend, Error};

const CLUSTER_VERSION: &[u8] = b"clusterVersion";
const DOWNGRADE: &[u8] = b"downgrade";
const AUTH_ENABLED: &[u8] = b"authEnabled";
const REMOVED: &[u8] = b"removed";

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The member ID.
    pub id: MemberId,
    /// The URLs for peers. `None` is encoded as `null`.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Option<Vec<String>>,
    /// Whether the member is a learner.
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
    /// The name. It is empty until the member has started.
    pub name: String,
    /// The URLs for clients. There are none until the member has started.
    #[serde(rename = "clientURLs", deserialize_with = "null_is_empty")]
    pub client_urls: Vec<String>,
}

fn null_is_empty<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl Member {
    /// Encodes the member as JSON, byte for byte as etcd does.
    pub fn to_json(&self) -> String {
        let mut out = format!("{{\"id\":{},\"peerURLs\":", self.id.0);
        match &self.peer_urls {
            Some(urls) => push_go_strings(&mut out, urls),
            None => out.push_str("null"),
        }
        if self.is_learner {
            out.push_str(",\"isLearner\":true");
        }
        if !self.name.is_empty() {
            out.push_str(",\"name\":");
            push_go_string(&mut out, &self.name);
        }
        if !self.client_urls.is_empty() {
            out.push_str(",\"clientURLs\":");
            push_go_strings(&mut out, &self.client_urls);
        }
        out.push('}');
        out
    }
}

/// Formats a member ID as it appears in row keys, URL paths and the server log: lower-case hex without leading zeros.
pub fn member_id_text(id: MemberId) -> String {
    format!("{id:x}")
}

fn parse_member_id(bucket: &'static str, key: &[u8]) -> Result<MemberId, Error> {
    let text = std::str::from_utf8(key)
        .ok()
        .filter(|text| text.bytes().all(|byte| byte.is_ascii_hexdigit()));
    text.and_then(|text| u64::from_str_radix(text, 16).ok().map(MemberId))
        .ok_or_else(|| Error::corrupt(bucket, key, "not a member ID"))
}

/// All members, in the order of their rows.
pub fn members(rows: &impl Rows) -> Result<Vec<Member>, Error> {
    let decode = |(key, value): (Bytes, Bytes)| {
        let id = parse_member_id(MEMBERS, &key)?;
        let member: Member = serde_json::from_slice(&value)
            .map_err(|error| Error::corrupt(MEMBERS, &key, error.to_string()))?;
        if member.id != id {
            return Err(Error::corrupt(MEMBERS, &key, "the row holds another member"));
        }
        Ok(Member {
            // etcd stores a read replica as a voter if it applies the entry that adds it.
            is_learner: member.is_learner || id.is_replica(),
            ..member
        })
    };
    rows.rows(MEMBERS)?.into_iter().map(decode).collect()
}

/// The IDs of removed members, in the order of their rows.
pub fn removed_members(rows: &impl Rows) -> Result<Vec<MemberId>, Error> {
    rows.rows(MEMBERS_REMOVED)?
        .iter()
        .map(|(key, _)| parse_member_id(MEMBERS_REMOVED, key))
        .collect()
}

/// Stores a member.
pub fn put_member(backend: &mut Backend, member: &Member) {
    backend.put(
        MEMBERS,
        member_id_text(member.id).as_bytes(),
        member.to_json().as_bytes(),
    );
}

/// Deletes a member from the `members` bucket, and records its ID in the `members_removed` bucket.
pub fn delete_member(backend: &mut Backend, id: MemberId) {
    let key = member_id_text(id);
    backend.delete(MEMBERS, key.as_bytes());
    backend.put(MEMBERS_REMOVED, key.as_bytes(), REMOVED);
}

/// Deletes an ID from the `members_removed` bucket.
pub fn forget_removed_member(backend: &mut Backend, id: MemberId) {
    backend.delete(MEMBERS_REMOVED, member_id_text(id).as_bytes());
}

/// The cluster version. A new cluster has none.
pub fn cluster_version(rows: &impl Rows) -> Result<Option<Version>, Error> {
    super::version_row(rows, CLUSTER, CLUSTER_VERSION)
}

/// Stores the cluster version.
pub fn put_cluster_version(backend: &mut Backend, version: Version) {
    backend.put(CLUSTER, CLUSTER_VERSION, version.to_string().as_bytes());
}

/// The cluster's downgrade status. The row remains after a downgrade has finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Downgrade {
    /// The version `X.Y.0`, or empty if no downgrade is enabled.
    #[serde(rename = "target-version")]
    pub target_version: String,
    /// Whether the downgrade is enabled.
    pub enabled: bool,
}

/// Reads the downgrade status, or returns `None` if none was ever stored.
pub fn downgrade(rows: &impl Rows) -> Result<Option<Downgrade>, Error> {
    let Some(value) = rows.row(CLUSTER, DOWNGRADE)? else {
        return Ok(None);
    };
    let corrupt = |why: String| Error::corrupt(CLUSTER, DOWNGRADE, why);
    let downgrade: Downgrade = serde_json::from_slice(&value).map_err(|error| corrupt(error.to_string()))?;
    if downgrade.enabled && downgrade.target_version.parse::<Version>().is_err() {
        return Err(corrupt("the target is not a version".to_string()));
    }
    Ok(Some(downgrade))
}

/// Stores the downgrade.
pub fn put_downgrade(backend: &mut Backend, downgrade: &Downgrade) {
    backend.put(CLUSTER, DOWNGRADE, encode_downgrade(downgrade).as_bytes());
}

fn encode_downgrade(downgrade: &Downgrade) -> String {
    let mut out = String::from("{\"target-version\":");
    push_go_string(&mut out, &downgrade.target_version);
    out.push_str(if downgrade.enabled {
        ",\"enabled\":true}"
    } else {
        ",\"enabled\":false}"
    });
    out
}

/// An active alarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// The member that raised the alarm.
    pub member_id: MemberId,
    /// 1 for NOSPACE, 2 for CORRUPT.
    pub kind: i32,
}

impl Alarm {
    /// Encodes the alarm as a row key. The row's value is empty.
    fn encode(self) -> BytesMut {
        let mut out = BytesMut::new();
        if self.member_id != MemberId::NONE {
            out.extend_from_slice(&[1 << 3]);
            encode_varint(self.member_id.0, &mut out);
        }
        put_varint_field(&mut out, 2, i64::from(self.kind));
        out
    }
}

/// All active alarms, in the order of their rows.
pub fn alarms(rows: &impl Rows) -> Result<Vec<Alarm>, Error> {
    let decode = |(key, _): (Bytes, Bytes)| match api::etcdserverpb::AlarmMember::decode(&key[..]) {
        Ok(alarm) => Ok(Alarm {
            member_id: MemberId(alarm.member_id),
            kind: alarm.alarm,
        }),
        Err(error) => Err(Error::corrupt(ALARM, &key, error.to_string())),
    };
    rows.rows(ALARM)?.into_iter().map(decode).collect()
}

/// Stores an alarm.
pub fn put_alarm(backend: &mut Backend, alarm: Alarm) {
    backend.put(ALARM, &alarm.encode(), &[]);
}

/// Removes an alarm.
pub fn delete_alarm(backend: &mut Backend, alarm: Alarm) {
    backend.delete(ALARM, &alarm.encode());
}

/// Whether authentication is enabled.
pub fn auth_enabled(rows: &impl Rows) -> Result<bool, Error> {
    Ok(rows
        .row(AUTH, AUTH_ENABLED)?
        .is_some_and(|value| value[..] == [1]))
}

/// Stores whether authentication is enabled.
pub fn put_auth_enabled(backend: &mut Backend, enabled: bool) {
    backend.put(AUTH, AUTH_ENABLED, &[u8::from(enabled)]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_have_the_same_bytes_as_those_of_etcd() {
        let check = |member: Member, text: &str| {
            assert_eq!(member.to_json(), text);
            assert_eq!(serde_json::from_str::<Member>(text).unwrap(), member);
        };
        check(
            Member {
                id: MemberId(1),
                ..Member::default()
            },
            r#"{"id":1,"peerURLs":null}"#,
        );
        check(
            Member {
                id: MemberId(10_276_657_743_932_975_437),
                peer_urls: Some(vec!["http://localhost:2380".into(), "http://b:2380".into()]),
                is_learner: true,
                name: "a&b".into(),
                client_urls: vec!["http://localhost:2379".into()],
            },
            r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380","http://b:2380"],"isLearner":true,"name":"a\u0026b","clientURLs":["http://localhost:2379"]}"#,
        );
        let member: Member =
            serde_json::from_str(r#"{"id":1,"peerURLs":[],"clientURLs":null,"x":[{}]}"#).unwrap();
        assert_eq!(member.peer_urls, Some(vec![]));
        assert_eq!(
            parse_member_id(MEMBERS, b"8e9e05c52164694d").unwrap(),
            MemberId(0x8e9e_05c5_2164_694d)
        );
        for bad in [&b""[..], b"+1", b"xyz", b"11112222333344445", b"\xff"] {
            assert!(parse_member_id(MEMBERS, bad).is_err());
        }
    }

    #[test]
    fn downgrades_have_the_same_bytes_as_those_of_etcd() {
        let on = Downgrade {
            target_version: "3.6.0".into(),
            enabled: true,
        };
        assert_eq!(
            encode_downgrade(&on),
            r#"{"target-version":"3.6.0","enabled":true}"#
        );
        assert_eq!(
            encode_downgrade(&Downgrade::default()),
            r#"{"target-version":"","enabled":false}"#
        );
    }

    #[test]
    fn alarms_are_encoded_as_protobuf() {
        for (member_id, kind) in [(0, 2), (1, 1), (u64::MAX, 2)] {
            let theirs = api::etcdserverpb::AlarmMember {
                member_id,
                alarm: kind,
            };
            assert_eq!(
                Alarm {
                    member_id: MemberId(member_id),
                    kind
                }
                .encode(),
                theirs.encode_to_vec()
            );
        }
    }
}
