//! Applies the entries that change the cluster itself: its members, its version and its downgrade state.
//!
//! Most entries are skipped when they are replayed after a restart, but these are not. Replaying a change to the
//! cluster version, a member's attributes or the downgrade state updates the membership in memory.
//!
//! If the membership has to be rebuilt (see `Options::seed`), replay goes further: it also applies changes to the
//! member list, and writes all of these changes to the data file.

use std::sync::Arc;

use api::raftpb;
use api::version::Version;
use mvcc::schema::{self, Downgrade};
use prost::Message;
use types::{LogIndex, MemberId};

use crate::effect::{Applied, Effect, Reply, ReplyAfter};
use crate::entry::{Committed, Request};
use crate::error::Error;
use crate::machine::Machine;
use crate::membership::{Change, Membership};
use crate::storage;

/// See [`Machine::forget_removed_members`].
const REMOVED_MAX: usize = 100;

impl Machine {
    pub(crate) fn apply_cluster(
        &mut self,
        index: LogIndex,
        request: Request,
        is_replay: bool,
    ) -> Result<Vec<Effect>, Error> {
        let mut effects = Vec::new();
        let writes = !is_replay || self.rebuilds_membership;
        match request {
            Request::ClusterVersionSet(set) => {
                let to = parse_version(index, &set.ver)?;
                let from = self.shared.membership.version;
                // Only check that we support the version if the entry is new. A replayed entry may name a higher
                // version from which the cluster has since been downgraded.
                if !is_replay {
                    self.refuse_version(to)?;
                }
                self.cluster_mut().version = Some(to);
                if writes {
                    schema::put_cluster_version(self.store.backend(), to);
                }
                if let Some(from) = from.filter(|from| to < *from && !is_replay) {
                    effects.push(Effect::ClusterVersionLowered { from, to });
                }
            }
            Request::ClusterMemberAttrSet(set) => {
                let id = MemberId(set.member_id);
                let attributes = set.member_attributes.unwrap_or_default();
                let cluster = self.cluster_mut();
                let Some(member) = cluster.members.get_mut(&id) else {
                    return match cluster.removed.contains(&id) || self.forgets_removed {
                        true => Ok(effects),
                        false => Err(Error::UnknownMember { index, id }),
                    };
                };
                member.name = attributes.name;
                member.client_urls = attributes.client_urls;
                let member = member.clone();
                if writes {
                    storage::put_member(self.store.backend(), &member);
                }
            }
            Request::DowngradeInfoSet(set) => {
                let downgrade = Downgrade {
                    enabled: set.enabled,
                    target_version: if set.enabled { set.ver } else { String::new() },
                };
                if writes {
                    schema::put_downgrade(self.store.backend(), &downgrade);
                }
                self.cluster_mut().downgrade = downgrade;
            }
            // A DowngradeVersionTest does nothing. etcd's tests use it to write an entry that only 3.6 can read.
            _ => return Ok(effects),
        }
        effects.push(Effect::MembershipChanged(self.shared.membership.clone()));
        Ok(effects)
    }

    /// Empties the list of removed members whenever it has grown long. This is for a journal, where every start adds a
    /// random ID that is never used again. With Raft, the list keeps removed members out, and must stay as etcd has it.
    pub fn forget_removed_members(&mut self) {
        self.forgets_removed = true;
    }

    /// Rejects a cluster version above this member's (etcd: version/downgrade.go, MustDetectDowngrade).
    pub(crate) fn refuse_version(&self, cluster: Version) -> Result<(), Error> {
        let server = self.options.line.release();
        match server.minor_only() < cluster {
            true => Err(Error::ClusterVersionAbove { server, cluster }),
            false => Ok(()),
        }
    }

    /// Applies a membership change to the state machine, and returns an effect that passes it on to raft.
    pub(crate) fn apply_conf_change(
        &mut self,
        entry: &Committed,
        is_replay: bool,
        waits: impl FnOnce(u64) -> bool,
    ) -> Result<Applied, Error> {
        let index = entry.index;
        let mut logged =
            raftpb::ConfChange::decode(entry.data.clone()).map_err(|error| Error::Undecodable {
                index,
                reason: error.to_string(),
            })?;
        // Skip a replayed change. The member list in the data file already includes it, and raft was initialized from
        // that list.
        if is_replay && !self.rebuilds_membership {
            return Ok(Applied::default());
        }
        let node_id = MemberId(logged.node_id());
        let change = Change::decode(&logged).map_err(|reason| Error::ConfChange {
            index,
            node_id,
            reason,
        })?;
        let id = logged.id();
        let mut effects = Vec::new();
        let refused = self
            .shared
            .membership
            .validate(&change, self.options.learners_max)
            .err();
        if refused.is_some() {
            logged.node_id = Some(0);
            effects.push(Effect::ConfChange(logged));
        } else {
            if self.forgets_removed && self.shared.membership.removed.len() >= REMOVED_MAX {
                for id in std::mem::take(&mut self.cluster_mut().removed) {
                    schema::forget_removed_member(self.store.backend(), id);
                }
            }
            self.cluster_mut().make(&change);
            self.write_change(&change);
            effects.push(Effect::ConfChange(logged));
            effects.push(Effect::MembershipChanged(self.shared.membership.clone()));
            if matches!(change, Change::Remove { id } if id == self.options.member_id) {
                effects.push(Effect::SelfRemoved);
            }
        }
        let reply = (!is_replay && waits(id)).then(|| Reply {
            id,
            result: match refused.clone() {
                Some(status) => Err(status),
                None => Ok(self.header(entry.term).members_response(&self.shared.membership)),
            },
            after: ReplyAfter::Apply,
        });
        Ok(Applied {
            reply,
            effects,
            refused,
            ..Applied::default()
        })
    }

    fn write_change(&mut self, change: &Change) {
        let cluster = self.shared.membership.clone();
        let backend = self.store.backend();
        match change {
            Change::Remove { id } => schema::delete_member(backend, *id),
            Change::Add { id, .. } | Change::Promote { id } | Change::Update { id, .. } => {
                if let Some(member) = cluster.members.get(id) {
                    storage::put_member(backend, member);
                }
            }
        }
        storage::put_conf_state(backend, &cluster.conf_state());
    }

    /// Returns the membership for modification. It is copied on write, so readers keep the version that they hold.
    pub(crate) fn cluster_mut(&mut self) -> &mut Membership {
        self.shared_changed = true;
        Arc::make_mut(&mut self.shared.membership)
    }
}

fn parse_version(index: LogIndex, text: &str) -> Result<Version, Error> {
    text.parse().map_err(|_| Error::BadVersion {
        index,
        text: text.chars().take(64).collect(),
    })
}
