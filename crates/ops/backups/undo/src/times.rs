//! Translates between times and revisions. The members know the times in their logs, and the backups are the fallback.

use api::etcdserverpb as pb;
use backup::Moment;
use types::{MemberId, Term};

use crate::error::Error;
use crate::reader::Reader;

/// A member's answer to the question which revision was current at some time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RevisionAtTime {
    revision: i64,
    is_approximate: bool,
}

/// A leader's time in office.
#[derive(PartialEq, Eq)]
struct Leadership {
    cluster_id: u64,
    leader: MemberId,
    term: Term,
}

impl Reader<'_> {
    /// The revision at a moment that isn't given as a revision.
    pub(crate) fn revision_at(&mut self, moment: &Moment) -> Result<i64, Error> {
        if !self.options.is_foreign
            && let Moment::Time(time) = moment
            && let Some(answer) = self.ask_for_revision(*time)
        {
            if answer.is_approximate {
                self.host
                    .note("The writes around that time went through etcd, so their times are approximate.");
            }
            return Ok(answer.revision);
        }
        self.load_state_at(moment)
    }

    /// When a revision was written, in Unix seconds, if one of the endpoints knows.
    pub(crate) fn time_of(&self, revision: i64) -> Option<i64> {
        self.options.endpoints.iter().find_map(|endpoint| {
            let response = self.ask(endpoint, "revisions", revision)?;
            response["times"][0].as_i64()
        })
    }

    /// If the user's endpoints disagree, the highest revision counts. If none of them knows, we try the other members.
    fn ask_for_revision(&self, time: i64) -> Option<RevisionAtTime> {
        let answer_of = |endpoint: &String| {
            let response = self.ask(endpoint, "at", time)?;
            Some(RevisionAtTime {
                revision: response["revision"].as_i64()?,
                is_approximate: response["is_approximate"] == true,
            })
        };
        let highest = self.options.endpoints.iter().filter_map(answer_of).max();
        highest.or_else(|| self.other_members()?.iter().find_map(answer_of))
    }

    /// The client URLs of the cluster's other members, as far as they are as secure as our endpoint. We send them the
    /// user's password, and their answer decides which data is restored.
    fn other_members(&self) -> Option<Vec<String>> {
        let member = self.connect().ok()?;
        let request = pb::MemberListRequest::default();
        let list: pb::MemberListResponse = member.call("Cluster/MemberList", &request).ok()?;
        let is_secure = |url: &String| url.starts_with("https:") || !self.host.uses_tls();
        let urls = list
            .members
            .into_iter()
            .filter_map(|member| member.client_ur_ls.into_iter().find(is_secure))
            .filter(|url| !self.options.endpoints.contains(url));
        Some(urls.collect())
    }

    /// Calls [`Host::ask_times`](crate::Host::ask_times), but only trusts an endpoint that is in our member's cluster.
    fn ask(&self, endpoint: &str, name: &str, number: i64) -> Option<serde_json::Value> {
        let member = self.host.connect(endpoint).ok()?;
        // This read makes the member catch up.
        member.newest_revision(&self.options.keys.now()).ok()?;
        let response = self.host.ask_times(endpoint, name, number)?;
        self.is_in_our_cluster(endpoint).then_some(response)
    }

    /// Whether `endpoint` is known to be our member, or another one under the same leader. The cluster ID alone would
    /// also match a restored or forced copy.
    fn is_in_our_cluster(&self, endpoint: &str) -> bool {
        if endpoint == self.options.endpoint {
            return true;
        }
        match (self.identify(&self.options.endpoint), self.identify(endpoint)) {
            (Some((our_id, ours)), Some((their_id, theirs))) => our_id != their_id && ours == theirs,
            _ => false,
        }
    }

    /// The member at `endpoint`, and the leader that it follows.
    fn identify(&self, endpoint: &str) -> Option<(MemberId, Leadership)> {
        let status = self.host.connect(endpoint).ok()?.status()?;
        if status.leader == 0 {
            return None;
        }
        let header = status.header?;
        let leadership = Leadership {
            cluster_id: header.cluster_id,
            leader: MemberId(status.leader),
            term: Term(status.raft_term),
        };
        Some((MemberId(header.member_id), leadership))
    }
}
