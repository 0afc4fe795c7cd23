//! The cluster's membership: its members, the IDs of removed members, the cluster version and any downgrade in
//! progress. This module validates and applies changes, and encodes members as etcd does in the data file and in
//! entries.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{self, Status};
use api::raftpb;
use api::version::Version;

use mvcc::schema::{self, Downgrade};
use types::MemberId;

use crate::gojson::Object;

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member's ID, which is never 0.
    pub id: MemberId,
    /// The URLs for other members.
    pub peer_urls: Vec<String>,
    /// Whether the member is a learner; otherwise it is a voter. Read replicas ([`MemberId::is_replica`]) are learners.
    pub is_learner: bool,
    /// Empty until the member has started and published its attributes.
    pub name: String,
    /// The URLs for clients. Empty until the member has started and published its attributes.
    pub client_urls: Vec<String>,
}

impl Member {
    /// Whether the member has started at least once (etcd: membership/member.go, IsStarted).
    pub fn is_started(&self) -> bool {
        !self.name.is_empty()
    }

    /// Whether the member is a learner that may be promoted, as opposed to a voter or a read replica. Only these
    /// members count against the learner limit.
    pub fn awaits_promotion(&self) -> bool {
        self.is_learner && !self.id.is_replica()
    }

    /// The JSON that etcd stores, byte for byte.
    pub fn to_json(&self) -> String {
        self.to_row().to_json()
    }

    pub(crate) fn to_row(&self) -> schema::Member {
        schema::Member {
            id: self.id,
            // Store an empty list as `None`, which is encoded as `null`. etcd does the same, for example in the JSON
            // that accompanies a learner promotion.
            peer_urls: (!self.peer_urls.is_empty()).then(|| self.peer_urls.clone()),
            is_learner: self.is_learner,
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
        }
    }

    /// Converts a row of the data file into a `Member`.
    pub fn from_row(row: schema::Member) -> Member {
        Member {
            id: row.id,
            peer_urls: row.peer_urls.unwrap_or_default(),
            is_learner: row.is_learner,
            name: row.name,
            client_urls: row.client_urls,
        }
    }

    /// Decodes the result of [`Member::to_json`]. Absent fields get their zero values.
    pub fn from_json(data: &[u8]) -> Result<Member, String> {
        Member::from_object(&mut Object::parse(data)?)
    }

    pub(crate) fn from_object(object: &mut Object) -> Result<Member, String> {
        let id = MemberId(object.u64("id")?);
        Ok(Member {
            id,
            peer_urls: object.strings("peerURLs")?,
            is_learner: object.bool("isLearner")? || id.is_replica(),
            name: object.string("name")?,
            client_urls: object.strings("clientURLs")?,
        })
    }
}

/// The cluster's membership at one point in the raft log. Readers share it through an `Arc`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The members by ID.
    pub members: BTreeMap<MemberId, Member>,
    /// The IDs of removed members, which cannot be added again.
    pub removed: BTreeSet<MemberId>,
    /// The cluster version. `None` in a new cluster, until the leader has set it.
    pub version: Option<Version>,
    /// The downgrade in progress, if there is one.
    pub downgrade: Downgrade,
}

impl Membership {
    /// Reads the membership from a data file.
    ///
    /// # Errors
    ///
    /// Fails if a page or a row is damaged.
    pub fn read(rows: &impl schema::Rows) -> Result<Membership, mvcc::Error> {
        let members = schema::members(rows)?.into_iter();
        Ok(Membership {
            members: members.map(|row| (row.id, Member::from_row(row))).collect(),
            removed: schema::removed_members(rows)?.into_iter().collect(),
            version: schema::cluster_version(rows)?,
            downgrade: schema::downgrade(rows)?.unwrap_or_default(),
        })
    }

    /// The membership in the form that raft uses.
    pub fn conf_state(&self) -> raftpb::ConfState {
        let ids = |learners: bool| {
            let of_kind = self.members.values().filter(move |m| m.is_learner == learners);
            of_kind.map(|member| member.id.0).collect()
        };
        raftpb::ConfState {
            voters: ids(false),
            learners: ids(true),
            auto_leave: Some(false),
            ..Default::default()
        }
    }

    /// The voters, ordered by ID.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| !member.is_learner)
    }

    fn peer_url_used(&self, urls: &[String], except: Option<MemberId>) -> bool {
        let mut others = self.members.values().filter(|member| Some(member.id) != except);
        others.any(|member| member.peer_urls.iter().any(|url| urls.contains(url)))
    }

    /// Checks whether a change is allowed (etcd: membership/cluster.go, ValidateConfigurationChange). The client that
    /// proposed the change gets the error.
    pub(crate) fn validate(&self, change: &Change, learners_max: usize) -> Result<(), Status> {
        let (Change::Add { id, .. }
        | Change::Promote { id, .. }
        | Change::Remove { id }
        | Change::Update { id, .. }) = change;
        if self.removed.contains(id) {
            return Err(error::MEMBER_NOT_FOUND);
        }
        let existing = self.members.get(id);
        match change {
            Change::Promote { .. } => match existing {
                None => Err(error::MEMBER_NOT_FOUND),
                Some(member) if !member.awaits_promotion() => Err(error::MEMBER_NOT_LEARNER),
                Some(_) => Ok(()),
            },
            Change::Add {
                member, as_learner, ..
            } => {
                if existing.is_some() {
                    return Err(error::MEMBER_EXIST);
                }
                if self.peer_url_used(&member.peer_urls, None) {
                    return Err(error::PEER_URL_EXIST);
                }
                let learners = self.members.values().filter(|member| member.awaits_promotion());
                if member.awaits_promotion() && *as_learner && learners.count() + 1 > learners_max {
                    return Err(error::TOO_MANY_LEARNERS);
                }
                Ok(())
            }
            Change::Remove { .. } if existing.is_none() => Err(error::MEMBER_NOT_FOUND),
            Change::Remove { .. } => Ok(()),
            Change::Update { .. } if existing.is_none() => Err(error::MEMBER_NOT_FOUND),
            Change::Update { id, peer_urls } => match self.peer_url_used(peer_urls, Some(*id)) {
                true => Err(error::PEER_URL_EXIST),
                false => Ok(()),
            },
        }
    }

    /// Applies a validated change. A promotion or update of an unknown member does nothing.
    pub(crate) fn make(&mut self, change: &Change) {
        match change {
            Change::Add { id, member, .. } => {
                self.members.insert(*id, member.clone());
            }
            Change::Promote { id } => {
                if let Some(member) = self.members.get_mut(id) {
                    member.is_learner = false;
                }
            }
            Change::Remove { id } => {
                self.members.remove(id);
                self.removed.insert(*id);
            }
            // Only change the peer URLs. In particular, keep the learner flag, because an update entry doesn't say
            // whether the member is a learner.
            Change::Update { id, peer_urls } => {
                if let Some(member) = self.members.get_mut(id) {
                    member.peer_urls.clone_from(peer_urls);
                }
            }
        }
    }
}

/// A decoded membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Add {
        id: MemberId,
        member: Member,
        /// Whether raft adds the member as a learner.
        as_learner: bool,
    },
    Promote {
        id: MemberId,
    },
    Remove {
        id: MemberId,
    },
    Update {
        id: MemberId,
        peer_urls: Vec<String>,
    },
}

impl Change {
    /// Decodes a change and checks its context.
    pub(crate) fn decode(change: &raftpb::ConfChange) -> Result<Change, String> {
        use raftpb::ConfChangeType as Type;
        let id = MemberId(change.node_id());
        let number = change.r#type.unwrap_or_default();
        let kind = Type::try_from(number).map_err(|_| format!("unknown type {number}"))?;
        if kind == Type::ConfChangeRemoveNode {
            return Ok(Change::Remove { id });
        }
        let context = ChangeContext::from_json(change.context())?;
        if context.member.id != id {
            return Err(format!("the context names member {:x}", context.member.id));
        }
        Ok(match kind {
            Type::ConfChangeUpdateNode => Change::Update {
                id,
                peer_urls: context.member.peer_urls,
            },
            _ if context.is_promote => Change::Promote { id },
            _ => Change::Add {
                id,
                member: context.member,
                as_learner: kind == Type::ConfChangeAddLearnerNode,
            },
        })
    }
}

/// The JSON context that a membership change carries in addition to its type and member ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeContext {
    /// The new member, or the attributes that the change sets.
    pub member: Member,
    /// Whether the change promotes a learner. Raft sees a promotion as the addition of a voter, so the type alone
    /// doesn't tell.
    pub is_promote: bool,
}

impl ChangeContext {
    /// Encodes the context as etcd does.
    ///
    /// A read replica is not marked as a learner here, although the entry's type adds it to raft as one. etcd
    /// applies its learner limit to that mark, so without it etcd accepts and refuses the same entries as we do when it
    /// replays the log.
    pub fn to_json(&self) -> String {
        let mut row = self.member.to_row();
        row.is_learner = self.member.awaits_promotion();
        let mut out = row.to_json();
        if self.is_promote {
            out.pop();
            out.push_str(",\"isPromote\":true}");
        }
        out
    }

    /// Decodes the JSON context of a membership change entry.
    pub fn from_json(data: &[u8]) -> Result<ChangeContext, String> {
        let mut object = Object::parse(data)?;
        Ok(ChangeContext {
            member: Member::from_object(&mut object)?,
            is_promote: object.bool("isPromote")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftpb::ConfChangeType as Type;

    fn member(id: u64, url: &str, is_learner: bool) -> Member {
        Member {
            id: MemberId(id),
            peer_urls: vec![url.to_string()],
            is_learner,
            ..Member::default()
        }
    }

    fn cluster() -> Membership {
        let members = [member(1, "http://a:1", false), member(2, "http://b:1", true)];
        Membership {
            members: members.into_iter().map(|m| (m.id, m)).collect(),
            removed: [MemberId(9)].into(),
            ..Membership::default()
        }
    }

    #[test]
    fn members_are_encoded_as_by_etcd() {
        let mut m = member(10276657743932975437, "http://localhost:2380", false);
        assert_eq!(
            m.to_json(),
            r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"]}"#
        );
        m.is_learner = true;
        m.name = "a&b".into();
        m.client_urls = vec!["http://c:1".into(), "http://c:2".into()];
        let json = m.to_json();
        assert_eq!(
            json,
            r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"isLearner":true,"name":"a\u0026b","clientURLs":["http://c:1","http://c:2"]}"#
        );
        assert_eq!(Member::from_json(json.as_bytes()), Ok(m.clone()));
        let promotion = ChangeContext {
            member: Member {
                id: MemberId(3),
                ..Member::default()
            },
            is_promote: true,
        };
        assert_eq!(
            promotion.to_json(),
            r#"{"id":3,"peerURLs":null,"isPromote":true}"#
        );
        assert_eq!(
            ChangeContext::from_json(promotion.to_json().as_bytes()),
            Ok(promotion)
        );
    }

    /// Decodes a change, checks it against [`cluster`], and applies it if it is allowed.
    fn check(kind: Type, id: u64, context: &str, expected: Result<&str, Status>) {
        let logged = raftpb::ConfChange {
            r#type: Some(kind as i32),
            node_id: Some(id),
            context: Some(context.to_string().into()),
            ..Default::default()
        };
        let mut cluster = cluster();
        let change = Change::decode(&logged).unwrap();
        let made = cluster.validate(&change, 1).map(|()| {
            cluster.make(&change);
            let state = cluster.conf_state();
            format!(
                "{:?} {:?} removed {:?}",
                state.voters, state.learners, cluster.removed
            )
        });
        assert_eq!(made, expected.map(str::to_string), "{kind:?} {id} {context}");
    }

    #[test]
    fn changes_are_validated_by_etcds_rules() {
        use Type::*;
        let add = |id: u64, url: &str| member(id, url, false).to_json();
        let learn = |id: u64, url: &str| member(id, url, true).to_json();
        check(
            ConfChangeAddNode,
            3,
            &add(3, "http://c:1"),
            Ok("[1, 3] [2] removed {9}"),
        );
        check(
            ConfChangeAddNode,
            9,
            &add(9, "http://c:1"),
            Err(error::MEMBER_NOT_FOUND),
        );
        check(
            ConfChangeAddNode,
            1,
            &add(1, "http://c:1"),
            Err(error::MEMBER_EXIST),
        );
        check(
            ConfChangeAddNode,
            3,
            &add(3, "http://b:1"),
            Err(error::PEER_URL_EXIST),
        );
        check(
            ConfChangeAddLearnerNode,
            3,
            &learn(3, "http://c:1"),
            Err(error::TOO_MANY_LEARNERS),
        );
        let promote = |id: u64| format!("{{\"id\":{id},\"peerURLs\":null,\"isPromote\":true}}");
        check(ConfChangeAddNode, 2, &promote(2), Ok("[1, 2] [] removed {9}"));
        check(ConfChangeAddNode, 1, &promote(1), Err(error::MEMBER_NOT_LEARNER));
        check(ConfChangeAddNode, 5, &promote(5), Err(error::MEMBER_NOT_FOUND));
        check(ConfChangeRemoveNode, 2, "", Ok("[1] [] removed {2, 9}"));
        check(ConfChangeRemoveNode, 7, "", Err(error::MEMBER_NOT_FOUND));
        check(
            ConfChangeUpdateNode,
            2,
            &add(2, "http://b:2"),
            Ok("[1] [2] removed {9}"),
        );
        check(
            ConfChangeUpdateNode,
            2,
            &add(2, "http://a:1"),
            Err(error::PEER_URL_EXIST),
        );
        check(
            ConfChangeUpdateNode,
            7,
            &add(7, "http://z:1"),
            Err(error::MEMBER_NOT_FOUND),
        );
    }

    #[test]
    fn replicas_leave_the_learner_slot_free_and_are_never_promoted() {
        let mut cluster = cluster();
        let mut apply = |kind: Type, member: Member, is_promote| {
            let node_id = Some(member.id.0);
            let change = Change::decode(&raftpb::ConfChange {
                r#type: Some(kind as i32),
                node_id,
                context: Some(ChangeContext { member, is_promote }.to_json().into()),
                id: None,
            });
            let change = change.unwrap();
            cluster.validate(&change, 1).map(|()| cluster.make(&change))
        };
        let replica = |number| {
            member(
                MemberId(number).to_replica().0,
                &format!("http://r:{number}"),
                true,
            )
        };
        let learner = |number| member(number, &format!("http://l:{number}"), true);
        let add = Type::ConfChangeAddLearnerNode;
        let promote = Type::ConfChangeAddNode;
        for (kind, member, expected) in [
            (add, replica(1), Ok(())),
            (add, replica(2), Ok(())),
            (add, learner(3), Err(error::TOO_MANY_LEARNERS)),
            (promote, replica(1), Err(error::MEMBER_NOT_LEARNER)),
            (promote, learner(2), Ok(())),
            (add, learner(3), Ok(())),
        ] {
            assert_eq!(
                apply(kind, member.clone(), kind == promote),
                expected,
                "{member:?}"
            );
        }
        assert_eq!(
            cluster.conf_state().learners,
            [3, replica(1).id.0, replica(2).id.0]
        );
        let context = ChangeContext {
            member: replica(1),
            is_promote: false,
        };
        assert!(!context.to_json().contains("isLearner"), "etcd would count it");
        assert!(
            replica(1).to_json().contains("isLearner"),
            "etcd would start with it as a voter"
        );
    }

    #[test]
    fn wrong_contexts_are_rejected() {
        for (kind, id, context) in [
            (0, 3, r#"{"id":4,"peerURLs":[]}"#),
            (0, 3, "not json"),
            (0, 3, ""),
            (2, 3, r#"{"id":4}"#),
            (7, 3, "{}"),
            (0, 3, r#"{"id":3,"peerURLs":"x"}"#),
        ] {
            let logged = raftpb::ConfChange {
                r#type: Some(kind),
                node_id: Some(id),
                context: Some(context.to_string().into()),
                ..Default::default()
            };
            assert!(Change::decode(&logged).is_err(), "{kind} {context}");
        }
    }
}
