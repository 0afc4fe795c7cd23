//! Decides whether a recovery is safe, and which data it should use.
//!
//! The decision has two stages. [`Situation::plan`] refuses if anything that we can observe speaks against a recovery,
//! and no answer from the operator can overrule that. [`Plan::accept`] then requires the operator to vouch for what we
//! can't observe: that the other members will never come back. The module does no I/O.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use state_machine::Member;
use types::{ClusterId, LogIndex, MemberId, Revision, Term};

use crate::local::{Files, Local};
use crate::members::{Members, label};
use crate::refusal::Refusal;

/// All observations about the old cluster.
#[derive(Default)]
pub struct Situation {
    /// The ID of the old cluster, if it is known.
    pub cluster_id: Option<ClusterId>,
    /// The member on this machine.
    pub local: Local,
    /// The peer URLs in this machine's settings. If an old member has one of these URLs, it used to run on this
    /// machine.
    pub peer_urls: Vec<String>,
    /// The members according to the local files, the backups and the members that respond.
    pub members: Members,
    /// The result of probing each URL at which an old member may be listening.
    pub probes: Vec<Probe>,
    /// The peer URLs that have the old cluster's ID and a leader, but don't list this member.
    pub unlisting_urls: BTreeSet<String>,
    /// The commit index of the leader that was found at one of [`Situation::urls_with_leader`], read after a
    /// linearizable read.
    pub leader_commit: Option<LogIndex>,
    /// Whether the running cluster has the newest put of the local data file. `None` if we couldn't find out.
    pub leader_has_write: Option<bool>,
    /// URLs that, according to the operator, now belong to some other program.
    pub unrelated_urls: Vec<String>,
    /// The index and the term of the last entry in the restored backup.
    pub backup: Option<(LogIndex, Term)>,
    /// An upper bound on when the backup's last entry was committed, as a Unix time in seconds.
    pub backup_time: i64,
    /// Whether the local WAL is known to continue the restored backup, although the local files are damaged.
    pub wal_continues_backup: bool,
    /// Whether the operator explicitly selected the restored backup.
    pub backup_is_selected: bool,
    /// The ID of the cluster whose backup or snapshot is used, if it is known.
    pub restored_id: Option<ClusterId>,
    /// Whether a snapshot file is used, and neither its members nor the operator say which cluster it comes from.
    pub is_file_foreign: bool,
    /// The IDs of the clusters with which earlier recoveries have replaced that one.
    pub replacements: BTreeSet<ClusterId>,
    /// Whether the plan will only be shown. In that case, it is fine if a leaderless minority is still running.
    pub is_preview: bool,
    /// Whether the operator has asked for a copy or for a replacement, if they have said so.
    pub purpose: Option<Purpose>,
    /// Whether the member has a backup target, even if we were told to ignore it.
    pub has_target: bool,
}

/// What a new cluster is for. Only the operator can know that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It leaves the old cluster alone, as in a restore drill.
    Copy,
    /// It takes over, and the old cluster refuses writes if it learns of that.
    Replacement,
}

/// Labels for URLs that came from the operator's flags, shown in place of a member name.
pub const JOIN: &str = "--join";
pub const ENDPOINTS: &str = "--endpoints";

/// The result of a request to one URL.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The [`label`] of the member that had the URL.
    pub member: String,
    /// A peer URL or a client URL.
    pub url: String,
    /// The result.
    pub response: Response,
}

/// The response to a [`Probe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// We could not connect. Holds the reason.
    None(String),
    /// A process accepted the connection, but the request failed. Holds the reason.
    Unclear(String),
    /// A member has responded.
    Member {
        /// The cluster ID, which only a peer URL reports.
        cluster_id: Option<ClusterId>,
        /// The member ID, which only a client URL reports.
        member_id: Option<MemberId>,
        /// Whether the member has a leader.
        has_leader: bool,
        /// The revision of its store, which only a client URL reports.
        revision: Option<Revision>,
    },
}

impl Response {
    /// Whether it comes from a member with a leader.
    pub fn has_leader(&self) -> bool {
        matches!(self, Response::Member { has_leader: true, .. })
    }

    /// The revision of the member's store, if it has said so.
    pub(crate) fn revision(&self) -> Option<Revision> {
        match self {
            Response::Member { revision, .. } => *revision,
            Response::None(_) | Response::Unclear(_) => None,
        }
    }

    /// Completes a sentence that begins with the URL.
    pub(crate) fn describe(&self) -> String {
        match self {
            Response::None(reason) => format!("does not respond: {reason}"),
            Response::Unclear(reason) => format!("accepts connections, but: {reason}"),
            Response::Member {
                cluster_id,
                has_leader,
                ..
            } => {
                let cluster = cluster_id
                    .map(|id| format!(" for the cluster {id:x}"))
                    .unwrap_or_default();
                format!(
                    "responds{cluster}, {} a leader",
                    if *has_leader { "with" } else { "without" }
                )
            }
        }
    }
}

/// The origin of the data of the new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The local data file and all entries in the WAL that continue it.
    Survivor,
    /// The restored backup.
    Backup,
}

/// A recovery plan that is safe given what we have observed. The operator still has to confirm it with [`Answers`].
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    /// The ID of the cluster whose data is restored.
    pub cluster_id: ClusterId,
    /// The origin of the data.
    pub source: Source,
    /// The labels of all other members. Learners are included, because they may have been promoted without our
    /// knowledge.
    pub others: BTreeSet<String>,
    /// The IDs of that cluster's earlier replacements, in hexadecimal, which this recovery replaces too. The cluster on this
    /// machine is left out, because `others` stands for it.
    pub successors: BTreeSet<String>,
    /// Whether the new cluster is only a copy, as in a restore drill, so that the old one must not be fenced.
    pub is_copy: bool,
}

/// What the operator has confirmed.
#[derive(Debug, Default)]
pub struct Answers {
    /// The members, and the clusters from earlier recoveries, that the operator has declared gone. That is a promise
    /// that their data will never be started or recovered again.
    pub gone: BTreeSet<String>,
    /// The ID of the cluster that the operator's confirmation refers to.
    pub cluster_id: Option<ClusterId>,
}

impl Situation {
    /// Works out which member answered each probe, and labels the probe with it. The URL alone isn't enough when it
    /// comes from `--endpoints`, or when several members advertise it, as they do behind a load balancer.
    pub fn attribute_probes(&mut self) {
        for probe in &mut self.probes {
            let is_given = probe.member == ENDPOINTS;
            let is_its = |member: &&Member| {
                let has_url = member.client_urls.contains(&probe.url);
                match probe.response {
                    Response::Member {
                        member_id: Some(id), ..
                    } => id == member.id && (is_given || has_url),
                    _ => is_given && has_url,
                }
            };
            if let Some(member) = self.members.iter().find(is_its) {
                probe.member = label(member);
            }
        }
    }

    /// Refuses the recovery if any member may still be running, at any address that we know of. A copy on a spare machine may be made at any time.
    pub fn check_stopped(&self) -> Result<(), Refusal> {
        if self.wants_copy() && self.is_spare_machine() {
            return Ok(());
        }
        let mut running = BTreeSet::new();
        let mut unclear = None;
        let mut any_leader = false;
        for probe in &self.probes {
            match probe.response {
                Response::None(_) => {}
                _ if self.unrelated_urls.contains(&probe.url) && !self.is_old_member(&probe.response) => {}
                Response::Unclear(_) => unclear = Some(probe.url.clone()),
                Response::Member {
                    cluster_id: Some(id), ..
                } if self.cluster_id.is_some_and(|old| old != id) => {
                    return Err(Refusal::OtherCluster(probe.url.clone()));
                }
                Response::Member { has_leader, .. } => {
                    any_leader |= has_leader;
                    let is_unnamed = [JOIN, ENDPOINTS].contains(&probe.member.as_str());
                    running.insert(if is_unnamed { &probe.url } else { &probe.member }.as_str());
                }
            }
        }
        let voters = || self.members.iter().filter(|member| !member.is_learner);
        // A machine that runs a copy of another member's data adds no vote.
        let running_voters = voters().filter(|voter| running.contains(label(voter).as_str()));
        let votes = BTreeSet::from_iter(running_voters.map(|voter| self.id_in_place_of(voter)));
        if any_leader {
            self.check_leader()?;
            Err(Refusal::HasLeader)
        } else if quorum::is_majority(votes.len(), voters().count()) {
            Err(Refusal::HasQuorum)
        } else if let Some(url) = unclear {
            Err(Refusal::Unclear(url))
        } else if self.is_preview {
            Ok(())
        } else if !running.is_empty() {
            Err(Refusal::Running(Vec::from_iter(running).join(", ")))
        } else if self.local.files == Files::InUse {
            Err(Refusal::InUse)
        } else {
            Ok(())
        }
    }

    /// The ID that has responded at the URLs of `member`, or else its own.
    fn id_in_place_of(&self, member: &Member) -> MemberId {
        let mut probes = self.probes.iter().filter(|probe| probe.member == label(member));
        let found = probes.find_map(|probe| match probe.response {
            Response::Member { member_id, .. } => member_id,
            Response::None(_) | Response::Unclear(_) => None,
        });
        found.unwrap_or(member.id)
    }

    /// Whether the operator has explicitly asked for a copy.
    pub fn wants_copy(&self) -> bool {
        self.purpose == Some(Purpose::Copy)
    }

    /// Whether the operator still has to choose between a copy and a replacement. Without a target, confirming that the other
    /// members are gone declares a replacement, except on a machine that has never had anything to do with them.
    pub fn lacks_purpose(&self) -> bool {
        (self.has_target || self.is_spare_machine()) && self.purpose.is_none()
    }

    /// Whether this machine has neither data nor the address of an old member.
    pub fn is_spare_machine(&self) -> bool {
        let old_urls = self.members.peer_urls();
        self.local.files == Files::Empty && !self.peer_urls.iter().any(|url| old_urls.contains(url))
    }

    /// Whether the member on this machine is known to have been removed from its cluster.
    pub fn is_removed(&self) -> bool {
        self.local.member_id.is_some_and(|id| self.members.is_removed(id))
    }

    /// Refuses if the leader lacks entries that this member has committed. In Raft, that happens only after a quorum has
    /// started without its data, or with older data.
    pub fn check_leader(&self) -> Result<(), Refusal> {
        let has_met_other_history = self
            .local
            .survivor()
            .is_some_and(|survivor| survivor.met_other_history);
        match self.local.commit().zip(self.leader_commit) {
            Some((local, leader)) if local > leader => Err(Refusal::DataLost { local, leader }),
            _ if self.leader_has_write == Some(false) => Err(Refusal::OtherHistory),
            _ if has_met_other_history && self.urls_with_leader().next().is_some() => {
                Err(Refusal::OtherHistory)
            }
            _ => Ok(()),
        }
    }

    /// The client URLs of the old members that report a leader.
    ///
    /// We skip a member whose peer URL reports a different cluster ID than our local files have. Its member ID proves
    /// nothing, because a restore can keep member IDs while changing the cluster ID.
    pub fn urls_with_leader(&self) -> impl Iterator<Item = &str> {
        let is_foreign = |member: &str| {
            self.local.cluster_id.is_some() && self.probes.iter().any(|probe| {
                probe.member == member
                    && matches!(probe.response, Response::Member { cluster_id: id @ Some(_), .. } if id != self.local.cluster_id)
            })
        };
        let found = self.probes.iter().filter(move |probe| match probe.response {
            Response::Member {
                member_id: Some(id),
                has_leader: true,
                ..
            } => self
                .members
                .iter()
                .any(|member| member.id == id && !is_foreign(&label(member))),
            _ => false,
        });
        found.map(|probe| probe.url.as_str())
    }

    /// Whether the old cluster is running with a leader. A member that has founded another cluster keeps its ID, so a
    /// client URL only counts if it is one of [`Situation::urls_with_leader`]. And `--force-new-cluster` keeps the cluster
    /// ID, so a peer URL only counts if it lists this member.
    pub fn old_cluster_has_leader(&self) -> bool {
        let is_peer = |found: &&Response| matches!(found, Response::Member { member_id: None, .. });
        let listing = self
            .probes
            .iter()
            .filter(|probe| !self.unlisting_urls.contains(&probe.url));
        let mut peers = listing.map(|probe| &probe.response).filter(is_peer);
        peers.any(|found| self.is_old_member(found) && found.has_leader())
            || self.urls_with_leader().next().is_some()
    }

    /// Whether a response comes from the member to which the local files belong.
    pub(crate) fn is_own_member(&self, response: &Response) -> bool {
        matches!(response, Response::Member { member_id: id @ Some(_), .. } if *id == self.local.member_id)
    }

    /// Whether a response certainly comes from the old cluster.
    pub fn is_old_member(&self, response: &Response) -> bool {
        let Response::Member {
            cluster_id,
            member_id,
            ..
        } = *response
        else {
            return false;
        };
        (cluster_id.is_some() && cluster_id == self.cluster_id)
            || self.members.iter().any(|member| Some(member.id) == member_id)
    }

    /// Whether a backup that ends at this index may have entries that the local files lack.
    pub fn needs_backup(&self, index: LogIndex) -> bool {
        self.local
            .survivor()
            .is_none_or(|survivor| index > survivor.commit)
    }

    /// Plans the recovery. Unless the operator has selected a backup, it chooses between the local data and the backup
    /// by taking whichever has all the entries that are known to be committed.
    pub fn plan(&self) -> Result<Plan, Refusal> {
        if self.local.member_id.is_some_and(MemberId::is_replica) {
            self.check_leader()?;
            return Err(Refusal::Replica);
        }
        self.check_stopped()?;
        let is_damaged = matches!(self.local.files, Files::Damaged(_));
        let source = match (self.local.survivor(), self.backup) {
            (_, Some(_)) if self.backup_is_selected => Source::Backup,
            // A server that waits without data has locked an empty data file, and has no cluster ID.
            _ if self.local.files == Files::InUse && self.local.cluster_id.is_some() => Source::Survivor,
            (None, _) if is_damaged && !self.wal_continues_backup => return Err(Refusal::Damaged),
            (Some(survivor), backup) if backup.is_none_or(|(index, term)| survivor.has(index, term)) => {
                Source::Survivor
            }
            // The backup has a higher index than the local data, but it may still be older, because a restore resets
            // the indexes. We know that the backup is older if the local member has a request that was made after the
            // backup, or has a higher term than the backup (terms never decrease within one history). And if the
            // backup has removed this member, it may come from a member that was started with `--force-new-cluster`.
            (Some(survivor), Some((_, term)))
                if survivor.has_request_after(self.backup_time)
                    || self.is_removed()
                    || (term > Term::ZERO && survivor.applied.1 > term) =>
            {
                return Err(Refusal::Forked);
            }
            (_, Some(_)) => Source::Backup,
            (_, None) => return Err(Refusal::NoData),
        };
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let successors = self.replacements.iter();
        let successors = successors.filter(|id| Some(**id) != self.local.cluster_id && !self.wants_copy());
        let successors: BTreeSet<String> = successors.map(|id| format!("{id:x}")).collect();
        if source == Source::Survivor
            && matches!(self.local.files, Files::Intact(_))
            && successors.is_empty()
            && voters.map(|voter| voter.id).eq(self.local.member_id)
        {
            return Err(Refusal::OnlyVoter);
        }
        let others = self.members.iter().filter(|member| {
            Some(member.id) != self.local.member_id
                && !member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
        });
        // A snapshot file has no cluster ID, so derive it from the member IDs. That gives the right ID unless the
        // membership has changed since the cluster was founded.
        let derived = || {
            ClusterId(state_machine::cluster_id(
                self.members.iter().map(|member| member.id),
            ))
        };
        let cluster_id = self.restored_id.or(self.cluster_id);
        if self.is_file_foreign && self.purpose == Some(Purpose::Replacement) {
            return Err(Refusal::UnknownCluster);
        }
        Ok(Plan {
            is_copy: self.wants_copy(),
            cluster_id: cluster_id.unwrap_or_else(derived),
            source,
            others: others.map(label).collect(),
            successors,
        })
    }
}

impl Plan {
    /// Checks that the operator has confirmed that every copy of the data that could start a second cluster is gone for
    /// good.
    ///
    /// We also refuse answers with extra names. An extra name could be this member's own, in which case the same
    /// command line would also succeed on another machine and create a second cluster.
    pub fn accept(&self, answers: &Answers) -> Result<(), Refusal> {
        if let Some(successor) = self.successors.difference(&answers.gone).next() {
            return Err(Refusal::Recovered(successor.clone()));
        }
        match answers.gone == &self.others | &self.successors && answers.cluster_id == Some(self.cluster_id) {
            true => Ok(()),
            false => Err(Refusal::Unconfirmed),
        }
    }
}
