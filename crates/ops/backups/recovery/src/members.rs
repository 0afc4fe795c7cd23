//! Works out which members the old cluster may have. Any source can be stale, and overlooking a member could lead to a
//! split brain, so a member counts if any source names it, unless some source proves that it was removed.

use std::collections::{BTreeMap, BTreeSet};

use api::raftpb::{ConfChange, ConfChangeType};
use mvcc::schema;
use prost::Message;
use state_machine::{ChangeContext, Member};
use types::{LogIndex, MemberId};
use wal::{Entry, EntryKind};

/// The union of several member lists. Each member gets every URL that any list has for it, and is a voter if any list
/// says so.
#[derive(Clone, Debug, Default)]
pub struct Members {
    named: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
}

impl Members {
    /// The peer URLs of all members.
    pub fn peer_urls(&self) -> BTreeSet<String> {
        self.iter().flat_map(|member| member.peer_urls.clone()).collect()
    }

    /// The members in the order of their IDs.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.named.values().filter(|member| !self.is_removed(member.id))
    }

    /// Whether the removal of a member was committed.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Adds a member. If its ID is already known, merges its name, URLs and learner status into the existing record.
    pub fn add(&mut self, member: Member) {
        let known = self.named.entry(member.id).or_insert_with(|| member.clone());
        known.is_learner = known.is_learner && member.is_learner || member.id.is_replica();
        if known.name.is_empty() {
            known.name = member.name;
        }
        for (urls, more) in [
            (&mut known.peer_urls, member.peer_urls),
            (&mut known.client_urls, member.client_urls),
        ] {
            urls.extend(more);
            urls.sort_unstable();
            urls.dedup();
        }
    }

    /// Reads the current members and the IDs of removed members from a data file, and adds them to this set.
    pub fn add_file(&mut self, rows: &bbolt::Snapshot) -> Result<(), mvcc::Error> {
        for row in schema::members(rows)? {
            self.add(Member::from_row(row));
        }
        self.removed.extend(schema::removed_members(rows)?);
        Ok(())
    }

    /// Adds the membership changes and client URLs found in `entries`. We don't know whether entries after `commit`
    /// took effect, so to be safe, we count their additions and ignore their removals.
    pub fn add_entries(&mut self, entries: &[Entry], commit: LogIndex) {
        for entry in entries {
            if entry.kind != EntryKind::ConfChange {
                self.add_attributes(entry);
                continue;
            }
            let Ok(change) = ConfChange::decode(entry.data.clone()) else {
                continue;
            };
            let id = MemberId(change.node_id());
            let kind = change.r#type();
            if kind == ConfChangeType::ConfChangeRemoveNode {
                self.removed.extend((entry.index <= commit).then_some(id));
                continue;
            }
            let context = ChangeContext::from_json(change.context());
            self.add(Member {
                id,
                is_learner: kind != ConfChangeType::ConfChangeAddNode,
                ..context.map(|context| context.member).unwrap_or_default()
            });
        }
    }

    fn add_attributes(&mut self, entry: &Entry) {
        if let Some((id, attributes)) = state_machine::published_attributes(&entry.data)
            && let Some(known) = self.named.get(&id)
        {
            self.add(Member {
                name: attributes.name,
                client_urls: attributes.client_urls,
                ..known.clone()
            });
        }
    }
}

/// What to call a member when talking to the operator: its name, or its ID if the name is empty or can't be typed in a
/// comma-separated list.
pub fn label(member: &Member) -> String {
    match member.name.is_empty() || member.name.contains([',', ' ']) {
        true => format!("{:x}", member.id),
        false => member.name.clone(),
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::{InternalRaftRequest, RequestHeader};
    use api::membershippb::{Attributes, ClusterMemberAttrSetRequest};
    use types::Term;

    use super::*;

    #[test]
    fn a_client_url_that_is_only_in_the_wal_is_known() {
        let client_urls = vec!["http://m2:2379".to_owned()];
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id: 1,
                ..RequestHeader::default()
            }),
            cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                member_id: 2,
                member_attributes: Some(Attributes {
                    name: "m2".to_owned(),
                    client_urls: client_urls.clone(),
                }),
            }),
            ..InternalRaftRequest::default()
        };
        let entry = Entry {
            index: LogIndex(5),
            term: Term(1),
            kind: EntryKind::Normal,
            data: request.encode_to_vec().into(),
        };
        let mut members = Members::default();
        members.add(Member {
            id: MemberId(2),
            ..Member::default()
        });
        members.add_entries(&[entry], LogIndex(4));
        assert_eq!(members.named[&MemberId(2)].client_urls, client_urls);
    }
}
