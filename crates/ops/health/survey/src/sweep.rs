//! The first phase of a survey, which finds the members and tells them from everything else behind the endpoints.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use doctor::{Cluster, Found, Listed, Member, Metrics, PageFacts, Silence, Stranger};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use types::{MemberId, Revision};

use crate::contact::{self, Contact};
use crate::error::{Error, Silent};
use crate::{Options, pages};

/// How many more times we contact a URL while some members haven't been found yet. The URL may be a load balancer, in
/// which case another attempt can reach a different member.
const REPEATS: usize = 6;
/// Replaces `REPEATS` for a URL at which several different members have already answered.
const SHARED_REPEATS: usize = 40;
/// Longer member lists are truncated, to bound the number of connections that a response can make us open.
const MEMBERS_MAX: usize = 256;

/// The results of contacting all known URLs.
pub struct Sweep {
    pub(crate) began: Instant,
    contacts: Vec<Contact>,
    /// The members that have responded at each URL.
    responders: BTreeMap<String, BTreeSet<MemberId>>,
    failures: BTreeMap<String, (Error, Silent)>,
}

impl Sweep {
    /// Contacts the endpoints, and all URLs in the member lists that they return. `began` is when the command first
    /// contacted any member, possibly in an earlier call of this function. No deadline is later than 1.5 times
    /// `patience` after `began`.
    pub async fn run(options: &Options, began: Instant) -> Sweep {
        let start = Instant::now();
        let patience = options.patience;
        let mut sweep = Sweep {
            began,
            contacts: Vec::new(),
            responders: BTreeMap::new(),
            failures: BTreeMap::new(),
        };
        // Members whose facts we already have. If another URL leads to such a member, we only record its ID.
        let complete = &RefCell::new(BTreeSet::new());
        let visit = |url: String, deadline: Instant| async move {
            let deadline = deadline.min(began + patience * 3 / 2);
            // Only the metrics tell two etcd processes with the same ID apart, so we read them once at each URL.
            let is_known = |found: &Contact| {
                let is_same = |(id, process, at): &(MemberId, Option<u64>, String)| {
                    *id == found.id && found.process.map_or(*at == url, |own| *process == Some(own))
                };
                complete.borrow().iter().any(is_same)
            };
            let result = match contact::contact(options, &url, deadline, is_known).await {
                Ok(contact) => Ok(contact),
                Err(error) => Err((error.clone(), explain(&url, &error, deadline).await)),
            };
            (url, result)
        };
        let mut tries: BTreeMap<String, usize> = options
            .client
            .endpoints
            .clone()
            .into_iter()
            .map(|url| (url, 0))
            .collect();
        let mut visits: FuturesUnordered<_> = tries
            .keys()
            .map(|url| visit(url.clone(), start + patience))
            .collect();
        let mut members: BTreeMap<MemberId, Vec<String>> = BTreeMap::new();
        while let Some((url, result)) = visits.next().await {
            let mut may_repeat = result.is_ok() || sweep.responders.contains_key(&url);
            match result {
                Ok(contact) => {
                    let is_first = sweep
                        .responders
                        .entry(url.clone())
                        .or_default()
                        .insert(contact.id);
                    let is_ours =
                        options.client.endpoints.contains(&url) || members.contains_key(&contact.id);
                    for listed in members_of(&contact).iter().take(MEMBERS_MAX).filter(|_| is_ours) {
                        members.insert(listed.id, listed.client_urls.clone());
                        for url in &listed.client_urls {
                            if !tries.contains_key(url) && tries.len() < 4 * MEMBERS_MAX {
                                tries.insert(url.clone(), 0);
                                visits.push(visit(url.clone(), Instant::now() + patience));
                            }
                        }
                    }
                    if contact.obstacle.is_none() && contact.metrics.is_some() {
                        complete
                            .borrow_mut()
                            .insert((contact.id, contact.process, url.clone()));
                    }
                    if is_first && (contact.status.is_some() || contact.obstacle.is_some()) {
                        sweep.contacts.push(contact);
                    }
                }
                Err((error, silent)) => {
                    may_repeat &= !error.is_fatal();
                    sweep.failures.insert(url.clone(), (error, silent));
                }
            }
            let is_missing = |id: &MemberId| sweep.contacts.iter().all(|contact| contact.id != *id);
            let mut advertisers = members.iter().filter(|(_, urls)| urls.contains(&url)).peekable();
            let is_shared = sweep.responders.get(&url).is_some_and(|ids| ids.len() > 1);
            let repeats = match advertisers.peek().is_some() {
                _ if is_shared => SHARED_REPEATS,
                true if advertisers.any(|(id, _)| is_missing(id)) => SHARED_REPEATS,
                true => 0,
                false => REPEATS,
            };
            let count = tries.entry(url.clone()).or_default();
            if may_repeat
                && *count < repeats
                && members.keys().any(is_missing)
                && start.elapsed() < patience / 2
            {
                *count += 1;
                visits.push(visit(url, start + patience));
            }
        }
        sweep
    }

    /// Whether no member has responded.
    pub fn is_empty(&self) -> bool {
        self.contacts.is_empty()
    }

    /// Whether the members that have responded list no other member.
    pub fn is_alone(&self) -> bool {
        !self.is_empty() && self.contacts.iter().all(|contact| members_of(contact).len() == 1)
    }

    /// Adds the failures of a sweep that began at other endpoints, so that an error can name them too.
    pub fn add_failures(&mut self, other: Sweep) {
        self.failures.extend(other.failures);
    }

    /// Builds the member list, and takes out the contacts that belong to that cluster.
    pub(crate) fn identify(&mut self, options: &Options) -> Result<(Cluster, Vec<Contact>), Error> {
        let foreign = self.take_foreign(options)?;
        let contacts = std::mem::take(&mut self.contacts);
        let mut cluster = listed(&contacts);
        cluster.has_journal |=
            (contacts.iter()).any(|contact| contact.metrics.as_ref().is_some_and(Metrics::has_journal));
        for member in &mut cluster.members {
            let own = contacts.iter().filter(|contact| contact.id == member.id);
            member.status = own.clone().find_map(|contact| contact.status.clone());
            member.is_learner |= member.status.as_ref().is_some_and(|status| status.is_learner);
            (member.silence, member.error) = self.silence_of(member, &foreign);
            member.is_endpoint = member.client_urls.iter().any(|url| {
                options
                    .client
                    .endpoints
                    .iter()
                    .any(|given| is_same_url(given, url))
            });
            let only_its = self
                .responders
                .iter()
                .filter(|(_, ids)| ids.iter().eq([&member.id]));
            member.reached_at = only_its.map(|(url, _)| url.clone()).collect();
            let mut responders = member
                .client_urls
                .iter()
                .filter_map(|url| self.responders.get(url));
            if own.count() > 0
                && !member.client_urls.is_empty()
                && !responders.any(|ids| ids.contains(&member.id))
            {
                member.client_url_error = Some(member.error.clone());
            }
        }
        cluster.strangers = self.strangers(options, &cluster, &contacts, &foreign);
        // An endpoint may be another name for a member's address, so a silent one counts for every silent member.
        if (cluster.strangers.iter()).any(|stranger| matches!(stranger.found, Found::Silent(..))) {
            let silent = cluster
                .members
                .iter_mut()
                .filter(|member| member.status.is_none());
            silent.for_each(|member| member.is_endpoint = true);
        }
        Ok((cluster, contacts))
    }

    /// Takes out the contacts whose history differs from that of the first endpoint that accepts writes.
    fn take_foreign(&mut self, options: &Options) -> Result<Vec<Contact>, Error> {
        let is_given = |contact: &&Contact| {
            let mut responders = options
                .client
                .endpoints
                .iter()
                .filter_map(|url| self.responders.get(url));
            responders.any(|ids| ids.contains(&contact.id))
        };
        let mut given: Vec<&Contact> = self.contacts.iter().filter(is_given).collect();
        if given.is_empty() {
            return Err(self.no_member());
        }
        let place = |contact: &Contact| {
            options
                .client
                .endpoints
                .iter()
                .position(|url| *url == contact.url)
        };
        given.sort_by_key(|contact| (!contact.accepts_writes(), place(contact).unwrap_or(usize::MAX)));
        let first = (given.into_iter().chain(&self.contacts)).find(|contact| contact.cluster_id.is_some());
        let is_foreign = |contact: &Contact| first.is_some_and(|first| first.difference(contact).is_some());
        let mut is_foreign = Vec::from_iter(self.contacts.iter().map(is_foreign)).into_iter();
        Ok(self
            .contacts
            .extract_if(.., |_| is_foreign.next() == Some(true))
            .collect())
    }

    /// The endpoints that lead to something other than a member of `cluster`.
    fn strangers(
        &self,
        options: &Options,
        cluster: &Cluster,
        own: &[Contact],
        foreign: &[Contact],
    ) -> Vec<Stranger> {
        let is_advertised = |url: &String| {
            cluster
                .members
                .iter()
                .flat_map(|member| &member.client_urls)
                .any(|own| is_same_url(own, url))
        };
        let is_listed = |contact: &Contact| cluster.members.iter().any(|member| member.id == contact.id);
        let unlisted = own
            .iter()
            .filter(|contact| !is_listed(contact) && !is_advertised(&contact.url));
        let unlisted = unlisted.map(|contact| (&contact.url, Found::Unlisted(contact.id)));
        // One server may be behind several endpoints.
        let mut seen = BTreeSet::new();
        let given = foreign
            .iter()
            .filter(|contact| options.client.endpoints.contains(&contact.url));
        let separate = given
            .filter(|contact| seen.insert((contact.id, contact.process)))
            .map(|contact| {
                let listed = members_of(contact);
                let header = contact.status.as_ref().and_then(|status| status.header);
                let found = Found::OtherHistory {
                    name: listed
                        .iter()
                        .find(|it| it.id == contact.id)
                        .map_or(contact.url.clone(), |it| it.name.clone()),
                    voters: listed.iter().filter(|it| !it.is_learner).count(),
                    revision: Revision(header.map_or(0, |header| header.revision)),
                    accepts_writes: contact.accepts_writes(),
                };
                (&contact.url, found)
            });
        let silent = self
            .failures
            .iter()
            .filter(|(url, _)| !is_advertised(url) && !self.responders.contains_key(*url));
        let silent =
            silent.map(|(url, (_, silent))| (url, Found::Silent(silent.silence, silent.reason.clone())));
        let all = separate
            .chain(unlisted)
            .chain(silent)
            .filter(|(url, _)| options.client.endpoints.contains(url));
        all.map(|(url, found)| Stranger {
            url: url.clone(),
            found,
        })
        .collect()
    }

    /// The error for when no member has responded. A mistake in the command line explains that best.
    pub fn no_member(&self) -> Error {
        let mut errors = self.failures.values().map(|(error, _)| error);
        match errors
            .find(|error| error.is_fatal() || error.needs_login() || matches!(error, Error::Settings(_)))
        {
            Some(error) => error.clone(),
            None => Error::NoMember(self.failures.values().map(|(_, silent)| silent.clone()).collect()),
        }
    }

    /// Says what we found instead of the member at its advertised URLs.
    fn silence_of(&self, member: &Member, foreign: &[Contact]) -> (Silence, String) {
        let found = member.client_urls.iter().find_map(|url| {
            if let Some(id) = foreign
                .iter()
                .find(|contact| contact.url == *url)
                .and_then(|contact| contact.cluster_id)
            {
                return Some((
                    Silence::Replaced,
                    format!("{url} responds with the data of another cluster, {id:x}"),
                ));
            }
            match self.responders.get(url).and_then(BTreeSet::first) {
                Some(other) => Some((Silence::Unknown, format!("{url} leads to the member {other:x}"))),
                None => self
                    .failures
                    .get(url)
                    .map(|(_, silent)| (silent.silence, silent.reason.clone())),
            }
        });
        found.unwrap_or_else(|| (Silence::Unknown, "no endpoint leads to it".to_owned()))
    }
}

/// Whether two URLs are equal, apart from the scheme, which an endpoint may leave out.
fn is_same_url(one: &str, other: &str) -> bool {
    one.rsplit("://").next() == other.rsplit("://").next()
}

/// Finds out what is at a URL where a request has failed.
async fn explain(url: &str, error: &Error, deadline: Instant) -> Silent {
    let silence = match error {
        Error::Waiting(reason) => pages::kind_of_wait(reason),
        Error::TimedOut => Silence::TimedOut,
        _ => {
            let knocked = pages::knock(url, deadline.saturating_duration_since(Instant::now())).await;
            knocked.map_or_else(|silent| silent.silence, |()| Silence::Listening)
        }
    };
    let reason = match error {
        Error::Failed(text) => text.clone(),
        _ => format!("{url}: {error}"),
    };
    Silent { silence, reason }
}

fn members_of(contact: &Contact) -> &[Listed] {
    contact
        .facts
        .as_ref()
        .map_or(&contact.members, |facts| &facts.members)
}

/// Builds the cluster from the member list of the most up-to-date member. If no member reveals its list, falls back to
/// the member IDs found in the metrics.
fn listed(contacts: &[Contact]) -> Cluster {
    let newest = contacts
        .iter()
        .filter(|contact| !members_of(contact).is_empty())
        .max_by_key(|contact| {
            let status = contact.status.as_ref();
            (
                status.map(|status| (status.leader != 0, status.raft_applied_index)),
                contact.facts.is_some(),
            )
        });
    let of_list = |members| Cluster {
        alarms: None,
        needs_login: None,
        ..PageFacts {
            members,
            ..PageFacts::default()
        }
        .cluster()
    };
    let mut cluster = match newest {
        Some(Contact {
            facts: Some(facts), ..
        }) => facts.cluster(),
        Some(contact) => of_list(contact.members.clone()),
        None => {
            let metrics = || contacts.iter().filter_map(|contact| contact.metrics.as_ref());
            let peers = metrics().flat_map(|metrics| metrics.known_peers().chain(metrics.active_peers()));
            let ids: BTreeSet<MemberId> = peers.chain(contacts.iter().map(|contact| contact.id)).collect();
            let members = ids.into_iter().map(|id| Listed {
                id,
                name: format!("{id:x}"),
                ..Listed::default()
            });
            Cluster {
                lacks_member_list: true,
                may_lack_members: metrics().all(|metrics| metrics.known_peers().next().is_none()),
                obstacles: vec![
                    "No endpoint shows the member list, so members are named by their IDs.".to_owned(),
                ],
                ..of_list(members.collect())
            }
        }
    };
    cluster.members.truncate(MEMBERS_MAX);
    cluster
}
