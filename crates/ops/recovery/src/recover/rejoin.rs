//! Moves a member's old files aside, so that it receives the data of a running cluster. The files may be the last copy
//! of the data, so we first make sure that the cluster is the right one, and that it works without this member.

use fence::Reason;
use futures_util::future::join_all;

use super::{Goal, Recovery};
use crate::decision::Response;
use crate::local::Files;
use crate::refusal::Refusal;

impl Recovery<'_> {
    /// Returns the client URLs of the cluster to join, separated by commas.
    pub(super) fn plan_rejoin(&mut self) -> Result<String, Refusal> {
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
        if !self.is_fenced_by(response) {
            let is_given_up = self.is_confirmed() && self.options.gone.contains(&self.config().name);
            if let Some(refusal) = self.seen.check_leader().err().filter(|_| !is_given_up) {
                self.show_observations();
                return Err(refusal);
            }
            for joined in responses.iter().filter(|found| found.has_leader()) {
                self.check_old_cluster(joined)?;
            }
        }
        if !url
            .split(',')
            .any(|url| self.runtime.block_on(self.has_quorum(url)))
        {
            return Err(Refusal::NoQuorumToJoin(url.clone()));
        }
        Ok(url.clone())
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

    /// Whether this member already refuses writes in favour of the cluster that it is about to join. The rightful cluster
    /// may have lost its disks since, so another one at its address doesn't count.
    fn is_fenced_by(&self, joined: &Response) -> bool {
        let leads = |id| {
            let mut responses = self.seen.probes.iter().map(|probe| &probe.response);
            responses.any(|found| matches!(found, Response::Member { cluster_id, has_leader: true, .. } if *cluster_id == Some(id)))
        };
        match self.stored_fence().and_then(|fence| fence.reason()) {
            Some(Reason::Replaced(id)) => leads(id) || self.may_be_recovered(joined.revision()),
            Some(Reason::Split) => true,
            Some(Reason::Unconfirmed(_)) | None => false,
        }
    }

    /// The client URLs of the cluster to join. They come from `--rejoin`, or failing that from the member's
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

    /// Checks that it is safe to discard the local files and join a running cluster. `joined` is that cluster's
    /// response to our probe. If the member's old cluster is still running, the member may not join any other cluster.
    fn check_old_cluster(&self, joined: &Response) -> Result<(), Refusal> {
        let seen = &self.seen;
        let id = seen.cluster_id.unwrap_or_default();
        let needs_confirmation = seen.local.survivor().is_some() && !self.is_confirmed();
        if !seen.is_old_member(joined) {
            if seen.old_cluster_has_leader() {
                self.show_observations();
                return Err(Refusal::HasLeader);
            }
            let is_successor = matches!(joined, Response::Member { member_id: Some(id), .. } if self.successor_members.contains(id));
            if needs_confirmation && !(is_successor && self.may_be_recovered(joined.revision())) {
                self.show_observations();
                return Err(Refusal::LastFiles(id));
            }
            return Ok(());
        }
        // The member is rejoining its own cluster. Files that look intact can still hold wrong data, as after a CORRUPT
        // alarm, so we allow replacing them if the operator confirms it. A member that was removed from the cluster
        // needs no confirmation, because its files can never be used again.
        let refusal = match seen.local.files {
            _ if !needs_confirmation || seen.is_removed() => return Ok(()),
            Files::Intact(_) => Refusal::LooksIntact(id),
            _ if seen.leader_has_write == Some(true) => return Ok(()),
            _ => Refusal::Unverified(id),
        };
        self.show_observations();
        Err(refusal)
    }
}
