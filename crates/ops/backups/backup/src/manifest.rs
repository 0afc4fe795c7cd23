//! The manifest is the JSON file that describes a backup, and a snapshot only counts as a backup once its manifest
//! exists. Manifests are never modified. They aren't encrypted either, so they must not contain keys or values.

use serde::{Deserialize, Serialize};
use types::{LogIndex, Revision, Term};

use crate::checksum::sha256;
use crate::name::SNAPSHOT;
use crate::point::Point;
use crate::retention::Policy;

pub(crate) const MANIFEST_BYTES_MAX: u64 = 64 << 10;

/// The [`Manifest::format`] that we write. Version 1.2 also wrote format 1, whose snapshots aren't compressed.
pub(crate) const COMPRESSED: u64 = 2;

/// The start of the manifest's last field, which holds the SHA-256 of everything before this text.
const CHECKSUM_FIELD: &str = ",\n  \"manifest_sha256\": ";

/// The description of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The number of the backup's format. Readers reject unknown formats, but ignore unknown fields.
    pub format: u64,
    /// The cluster ID, as 16 hexadecimal digits.
    pub cluster_id: String,
    /// The [`crate::BackupId`].
    pub id: String,
    /// The name from `backup now --name`. Retention keeps every backup that has one.
    pub name: Option<String>,
    /// The name of the member whose data was copied.
    pub member: String,
    /// The size of the file in the target.
    pub stored_bytes: u64,
    /// The SHA-256 of the file in the target, in hexadecimal.
    pub stored_sha256: String,
    /// The public keys for which the file is encrypted. Empty without encryption.
    pub recipients: Vec<String>,
    /// The facts that were read from the snapshot.
    pub content: Content,
    /// The comparison with the running members.
    pub comparison: Comparison,
    /// The member's retention settings, or `None` for a manual backup.
    pub policy: Option<Policy>,
    /// The snapshot's position in the Raft log. A backup without it can't be the starting point of a replay.
    pub point: Option<Point>,
}

/// Describes the contents of a snapshot. Every field is read from the snapshot itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The size in bytes before compression and encryption, including the trailing checksum.
    pub bytes: u64,
    /// The consistent index.
    pub index: LogIndex,
    /// The term of that index.
    pub term: Term,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest revision that can be read, or -1 before the first compaction.
    pub compact_revision: Revision,
    /// The result of `HashKV` at `revision`.
    pub hash: u32,
    /// The cluster version, if the cluster has one yet.
    pub cluster_version: Option<String>,
}

/// The result of comparing the hash of a snapshot with those of the voters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Whether a quorum has reported the same hash.
    pub verified: bool,
    /// The names of the voters with the same hash.
    pub same: Vec<String>,
    /// The names of the voters that reported a different hash, which means that either their data or the snapshot is
    /// corrupt.
    pub different: Vec<String>,
    /// The voters that were asked but gave no comparable hash, each as `name: reason`.
    pub unknown: Vec<String>,
}

impl Comparison {
    pub(crate) fn is_contradicted(&self) -> bool {
        !self.verified && !self.different.is_empty()
    }

    /// Describes, in one line, the voters that did not confirm the snapshot's hash.
    pub fn problems(&self) -> String {
        let different = self
            .different
            .iter()
            .map(|name| format!("{name}: its data differs"));
        different
            .chain(self.unknown.iter().cloned())
            .collect::<Vec<_>>()
            .join("; ")
    }
}

impl Manifest {
    /// The file name of the snapshot.
    pub fn file(&self) -> String {
        let endings = SNAPSHOT[usize::from(self.is_compressed())];
        format!("{}{}", self.id, endings[usize::from(!self.recipients.is_empty())])
    }

    pub(crate) fn is_compressed(&self) -> bool {
        self.format == COMPRESSED
    }

    /// Serializes the manifest as JSON, with its checksum as the last field.
    pub fn encode(&self) -> String {
        let json = serde_json::to_string_pretty(self).expect("a manifest has only texts and numbers");
        with_checksum(
            json.strip_suffix("\n}")
                .expect("an object ends on a line of its own"),
        )
    }

    /// Parses the content of a manifest file, and verifies its checksum. The error says what is wrong.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, String> {
        let invalid = |error| format!("the manifest is invalid: {error}");
        let value: serde_json::Value = serde_json::from_slice(bytes).map_err(invalid)?;
        if let Some(format) = value["format"]
            .as_u64()
            .filter(|format| !(1..=COMPRESSED).contains(format))
        {
            return Err(format!(
                "the manifest has format {format}, which needs a newer Mainstay"
            ));
        }
        let text = String::from_utf8_lossy(bytes);
        match text.rsplit_once(CHECKSUM_FIELD) {
            Some((fields, _)) if with_checksum(fields) == text => {
                serde_json::from_value(value).map_err(invalid)
            }
            _ => Err("the manifest does not match its checksum".to_owned()),
        }
    }
}

fn with_checksum(fields: &str) -> String {
    format!("{fields}{CHECKSUM_FIELD}\"{}\"\n}}\n", sha256(fields.as_bytes()))
}
