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
        let url = &self.urls_to_join()?;
        let asked = join_all(url.split(',').map(|url| self.ask_client(url)));
        let responses = self.runtime.block_on(asked);
        let response = responses
            .iter()
            .find(|found| found.has_leader())
            .unwrap_or(&responses[0]);
        if !response.has_leader() {
            return Err(Refusal::NoLeaderToJoin {
                urls: url.clone(),
                response: response.describe(),
            });
        }
        self.probe();
        self.check_one_cluster(url)?;
        let joins_another = (url.split(',').zip(&responses))
            .any(|(url, found)| found.has_leader() && !self.is_in_old_cluster(url, found));
        let refusal = match self.seen.check_leader() {
            Err(refusal) if !self.options.accepts_loss => Some(refusal),
            // The old cluster would lose a vote, unless it has been replaced and serves nobody anyway.
            _ if joins_another && self.seen.old_cluster_has_leader() && !self.is_replaced() => {
                Some(Refusal::HasLeader)
            }
            _ => None,
        };
        if let Some(refusal) = refusal {
            self.show_observations();
            return Err(refusal);
        }
        if !url
            .split(',')
            .any(|url| self.runtime.block_on(self.has_quorum(url)))
        {
            return Err(Refusal::NoQuorumToJoin(url.clone()));
        }
        Ok(Rejoin {
            urls: url.clone(),
            given_up: (self.seen.local.files != Files::Empty).then(|| self.describe_data()),
            cluster_id: self.seen.local.cluster_id.unwrap_or_default(),
        })
    }

    /// Says what is in the member's files, as a noun phrase.
    pub(super) fn describe_data(&self) -> String {
        let local = &self.seen.local;
        let store = (local.db.clone().filter(|_| !local.has_damaged_data_file))
            .and_then(|db| Store::open(db, StoreOptions::default()).ok());
        let Some((store, _)) = store else {
            let wal =
                (local.wal_commit).map_or(String::new(), |index| format!(", with a WAL up to entry {index}"));
            return format!("damaged files, whose keys can't be counted{wal}");
        };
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
        let lists = self.listed_urls.values();
        let named = lists.filter_map(|list| {
            Some((
                list,
                list.iter().find(|url| urls.split(',').any(|it| it == *url))?,
            ))
        });
        for (list, one) in named.clone() {
            if let Some((_, other)) = named
                .clone()
                .find(|(others, _)| others.iter().all(|url| !list.contains(url)))
            {
                return Err(Refusal::SeveralToJoin(one.clone(), other.clone()));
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
        let own = Vec::from_iter(
            self.config()
                .advertise_client_urls
                .iter()
                .map(ToString::to_string),
        );
        let is_other = |member: &&state_machine::Member| Some(member.id) != self.seen.local.member_id;
        let known = self
            .seen
            .members
            .iter()
            .filter(is_other)
            .flat_map(|member| &member.client_urls);
        // Prefer the URLs that running members have listed. The member list in our own files may date from before a
        // recovery.
        let mut urls = Vec::from_iter(self.listed_urls.values().flatten().cloned());
        if urls.is_empty() {
            urls.extend(known.cloned());
        }
        let has_tls = urls.iter().any(|url| url.starts_with("https://"));
        urls.retain(|url| !own.contains(url) && url.starts_with("https://") == has_tls);
        urls.sort_unstable();
        urls.dedup();
        if urls.is_empty() {
            return Err(Refusal::NobodyToJoin);
        }
        Ok(urls.join(","))
    }

    pub(super) fn configured_urls_to_join(&self) -> Option<String> {
        let given = match &self.options.goal {
            Goal::Rejoin(urls) => urls.join(","),
            _ => String::new(),
        };
        [given, self.config().join.endpoints.join(",")]
            .into_iter()
            .find(|urls| !urls.is_empty())
    }
}
