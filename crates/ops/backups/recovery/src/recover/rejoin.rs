//! `mainstay rejoin`, which moves a member's old files aside, so that it receives the data of a running cluster. The files
//! may be the last copy of the data, so we make sure that the cluster works without this member, and the operator has to
//! confirm what is given up.

use futures_util::future::join_all;
use mvcc::{Store, StoreOptions};
use types::ClusterId;

use super::{Goal, Recovery};
use crate::decision::{Answers, Response};
use crate::local::Files;
use crate::refusal::Refusal;

/// A plan to join a running cluster.
#[derive(Debug)]
pub struct Rejoin {
    /// Its client URLs, separated by commas.
    pub urls: String,
    /// Describes the data that is set aside, unless there is none.
    pub given_up: Option<String>,
    /// The ID of the cluster that this data belongs to, or 0 if it is unknown. The operator confirms the plan with it.
    pub cluster_id: ClusterId,
}

impl Rejoin {
    pub(super) fn accept(&self, answers: &Answers) -> Result<(), Refusal> {
        match self.given_up.is_none() || answers.cluster_id == Some(self.cluster_id) {
            true => Ok(()),
            false => Err(Refusal::RejoinUnconfirmed),
        }
    }
}

impl Recovery<'_> {
    pub(super) fn plan_rejoin(&mut self) -> Result<Rejoin, Refusal> {
        if self.seen.local.files == Files::InUse {
            return Err(Refusal::InUse);
        }
        if self.seen.local.files == Files::Empty {
            self.show("Warning", "If this machine still has the data of an old member, --data-dir is wrong. Do not start that member: it would return to the old cluster.");
        }
        self.check_settings()?;
        let urls = self.urls_to_join()?;
        let responses = self.ask_for_leader(&urls)?;
        self.probe();
        self.check_one_cluster(&urls)?;
        self.check_may_leave(&urls, &responses)
            .inspect_err(|_| self.show_observations())?;
        self.show_unchecked_write();
        let has_quorum = urls
            .split(',')
            .any(|url| self.runtime.block_on(self.has_quorum(url)));
        if !has_quorum {
            return Err(Refusal::NoQuorumToJoin(urls));
        }
        Ok(Rejoin {
            urls,
            given_up: (self.seen.local.files != Files::Empty).then(|| self.describe_data()),
            cluster_id: self.seen.local.cluster_id.unwrap_or_default(),
        })
    }

    /// Returns the response at each of `urls`, or refuses if none of those members has a leader.
    fn ask_for_leader(&self, urls: &str) -> Result<Vec<Response>, Refusal> {
        let asked = join_all(urls.split(',').map(|url| self.ask_client(url)));
        let responses = self.runtime.block_on(asked);
        if !responses.iter().any(Response::has_leader) {
            let first = responses.first().expect("a split yields at least one part");
            return Err(Refusal::NoLeaderToJoin {
                urls: urls.to_owned(),
                response: first.describe(),
            });
        }
        Ok(responses)
    }

    /// Refuses if the old cluster still needs this member's data or its vote.
    fn check_may_leave(&self, urls: &str, responses: &[Response]) -> Result<(), Refusal> {
        if !self.options.accepts_loss {
            self.seen.check_leader()?;
        }
        let joins_another = urls
            .split(',')
            .zip(responses)
            .any(|(url, response)| response.has_leader() && !self.is_in_old_cluster(url, response));
        // Our files aren't in use, so if their member responds, they are only a copy.
        let is_copy = responses.iter().any(|response| self.seen.is_own_member(response));
        // The old cluster would lose a vote, unless it has been replaced and serves nobody anyway.
        if joins_another && !is_copy && self.seen.old_cluster_has_leader() && !self.is_replaced() {
            return Err(Refusal::HasLeader);
        }
        Ok(())
    }

    /// Says what is in the member's files, as a noun phrase.
    pub(super) fn describe_data(&self) -> String {
        let local = &self.seen.local;
        let store = match &local.db {
            Some(db) if !local.has_damaged_data_file => Store::open(db.clone(), StoreOptions::default()).ok(),
            _ => None,
        };
        let Some((store, _)) = store else {
            let wal = match local.wal_commit {
                Some(index) => format!(", with a WAL up to entry {index}"),
                None => String::new(),
            };
            return format!("damaged files, whose keys can't be counted{wal}");
        };
        // As in a range request, these bounds mean all keys.
        let keys = store.reader().count(b"\0", b"\0", store.revision());
        let later = match local.survivor().map_or(0, |survivor| survivor.entries.len()) {
            0 => String::new(),
            1 => ", and 1 later log entry".to_owned(),
            entries => format!(", and {entries} later log entries"),
        };
        format!(
            "{keys} key{} at revision {}{later}",
            if keys == 1 { "" } else { "s" },
            store.revision()
        )
    }

    /// Refuses if two of `urls` are listed by clusters that have no member in common. Both could add this member.
    fn check_one_cluster(&self, urls: &str) -> Result<(), Refusal> {
        let wanted = Vec::from_iter(urls.split(','));
        let mut clusters = Vec::new();
        for list in self.listed_urls.values() {
            if let Some(url) = list.iter().find(|url| wanted.contains(&url.as_str())) {
                clusters.push((url, list));
            }
        }
        for &(one, list) in &clusters {
            for &(other, other_list) in &clusters {
                if !other_list.iter().any(|url| list.contains(url)) {
                    return Err(Refusal::SeveralToJoin(one.clone(), other.clone()));
                }
            }
        }
        Ok(())
    }

    /// Whether the member at this client URL belongs to the old cluster. Our own files may be too old to list it.
    fn is_in_old_cluster(&self, url: &str, response: &Response) -> bool {
        let old = (self.seen.probes.iter()).filter(|probe| self.seen.is_old_member(&probe.response));
        let mut listed = old.filter_map(|probe| self.listed_urls.get(&probe.url)).flatten();
        self.seen.is_old_member(response) || listed.any(|listed| listed == url)
    }

    fn is_replaced(&self) -> bool {
        self.stored_fence()
            .is_some_and(|fence| fence.standing.is_replaced())
    }

    /// The client URLs of the cluster to join. They come from the command line, or failing that from the member's
    /// settings. As a last resort, we use the URLs of the other members that we know of.
    fn urls_to_join(&mut self) -> Result<String, Refusal> {
        if let Some(urls) = self.configured_urls_to_join() {
            return Ok(urls);
        }
        self.probe();
        // Prefer the URLs that running members have listed. The member list in our own files may date from before a
        // recovery.
        let mut urls = Vec::from_iter(self.listed_urls.values().flatten().cloned());
        if urls.is_empty() {
            for member in self.seen.members.iter() {
                if Some(member.id) != self.seen.local.member_id {
                    urls.extend_from_slice(&member.client_urls);
                }
            }
        }
        let own = self.own_client_urls();
        let mut urls = client::prefer_tls(urls);
        urls.retain(|url| !own.contains(url));
        urls.sort_unstable();
        urls.dedup();
        if urls.is_empty() {
            return Err(Refusal::NobodyToJoin);
        }
        Ok(urls.join(","))
    }

    pub(super) fn configured_urls_to_join(&self) -> Option<String> {
        [self.given_urls_to_join(), self.config().join.endpoints.join(",")]
            .into_iter()
            .find(|urls| !urls.is_empty())
    }

    /// The argument of `rejoin`, or an empty string.
    pub(super) fn given_urls_to_join(&self) -> String {
        match &self.options.goal {
            Goal::Rejoin(urls) => urls.join(","),
            _ => String::new(),
        }
    }
}
