//! The first phase of a survey, which finds the members and tells them from everything else behind the endpoints.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use doctor::{Cluster, ForeignMember, Found, Listed, Member, Metrics, Silence, Stranger};
use fence::Difference;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use types::{MemberId, Revision};

use crate::contact::{self, Contact};
use crate::error::{Error, Silent};
use crate::patience::Patience;
use crate::{Options, pages};

/// How many more times we contact a URL while some members haven't been found yet. The URL may be a load balancer, in
/// which case another attempt can reach a different member.
const REPEATS: usize = 6;
/// Replaces `REPEATS` for a URL at which several different members have already answered.
const SHARED_REPEATS: usize = 40;
/// Longer member lists are truncated, to bound the number of connections that a response can make us open.
const MEMBERS_MAX: usize = 256;
/// The same bound for the URLs in those lists.
const URLS_MAX: usize = 4 * MEMBERS_MAX;

/// The results of contacting all known URLs.
pub struct Sweep {
    pub(crate) began: Instant,
    contacts: Vec<Contact>,
    /// The members that have responded at each URL.
    responders: BTreeMap<String, BTreeMap<MemberId, Process>>,
    failures: BTreeMap<String, Failure>,
    /// The client URLs of each member that has appeared in a member list.
    advertised: BTreeMap<MemberId, Vec<String>>,
    /// Every URL that we have contacted, and how often we have gone back to it.
    repeats: BTreeMap<String, usize>,
}

/// Why no member has answered at a URL.
struct Failure {
    error: Error,
    silent: Silent,
}

/// A server that has responded. Its member ID doesn't identify it, because restored and copied members share theirs.
struct Process {
    id: MemberId,
    process: Option<u64>,
    url: String,
}

impl Process {
    fn of(contact: &Contact) -> Process {
        Process {
            id: contact.id,
            process: contact.process,
            url: contact.url.clone(),
        }
    }

    fn is(&self, found: &Contact) -> bool {
        let is_same_process = match found.process {
            Some(_) => self.process == found.process,
            // Only the metrics tell two etcd processes with the same ID apart, so we read them once at each URL.
            None => self.url == found.url,
        };
        self.id == found.id && is_same_process
    }
}

impl Sweep {
    /// Contacts the endpoints, and all URLs in the member lists that they return. `began` is when the command first
    /// contacted any member, possibly in an earlier call of this function. No deadline is later than 1.5 times
    /// `patience` after `began`.
    pub async fn run(options: &Options, began: Instant) -> Sweep {
        let start = Instant::now();
        let patience = Patience(options.patience);
        let mut sweep = Sweep {
            began,
            contacts: Vec::new(),
            responders: BTreeMap::new(),
            failures: BTreeMap::new(),
            advertised: BTreeMap::new(),
            repeats: options.endpoints().iter().map(|url| (url.clone(), 0)).collect(),
        };
        let known = RefCell::new(Vec::new());
        let deadline_from =
            |from: Instant| (from + patience.for_request()).min(began + patience.for_sweeps());
        let mut visits = FuturesUnordered::new();
        for url in sweep.repeats.keys() {
            visits.push(visit(options, url.clone(), deadline_from(start), &known));
        }
        while let Some((url, result)) = visits.next().await {
            let is_fatal = result.as_ref().is_err_and(|failure| failure.error.is_fatal());
            match result {
                Ok(contact) => {
                    for new_url in sweep.learn_urls(options, &contact) {
                        visits.push(visit(options, new_url, deadline_from(Instant::now()), &known));
                    }
                    sweep.add_contact(contact);
                }
                Err(failure) => {
                    sweep.failures.insert(url.clone(), failure);
                }
            }
            if !is_fatal && start.elapsed() < patience.for_repeats() && sweep.take_repeat(&url) {
                visits.push(visit(options, url, deadline_from(start), &known));
            }
        }
        sweep
    }

    /// Records the member list of a contact, and returns the URLs in it that we haven't tried yet.
    fn learn_urls(&mut self, options: &Options, contact: &Contact) -> Vec<String> {
        // A stale URL may lead to an unrelated cluster, whose members are none of our business.
        if !options.endpoints().contains(&contact.url) && !self.advertised.contains_key(&contact.id) {
            return Vec::new();
        }
        let mut new_urls = Vec::new();
        for listed in members_of(contact).iter().take(MEMBERS_MAX) {
            self.advertised.insert(listed.id, listed.client_urls.clone());
            // A member tells us more at a URL where we may log in.
            let mut urls = listed.client_urls.clone();
            if urls.iter().any(|url| url.starts_with("https://")) {
                urls.retain(|url| !options.client.would_expose_login(url));
            }
            for url in &urls {
                if !self.repeats.contains_key(url) && self.repeats.len() < URLS_MAX {
                    self.repeats.insert(url.clone(), 0);
                    new_urls.push(url.clone());
                }
            }
        }
        new_urls
    }

    fn add_contact(&mut self, contact: Contact) {
        let responders = self.responders.entry(contact.url.clone()).or_default();
        let is_first = !responders.contains_key(&contact.id);
        responders.entry(contact.id).or_insert(Process::of(&contact));
        if is_first && (contact.status.is_some() || contact.obstacle.is_some()) {
            self.contacts.push(contact);
        }
    }

    /// Counts another visit to `url`, or returns false if that is unlikely to find a missing member.
    fn take_repeat(&mut self, url: &String) -> bool {
        let repeats_max = self.repeats_max(url);
        let repeats = self
            .repeats
            .get_mut(url)
            .expect("a URL is recorded before its first visit");
        if *repeats >= repeats_max {
            return false;
        }
        *repeats += 1;
        true
    }

    /// How often `url` is worth revisiting, which depends on how likely it is to lead to a missing member.
    fn repeats_max(&self, url: &String) -> usize {
        let is_missing = |id: &MemberId| self.contacts.iter().all(|contact| contact.id != *id);
        let Some(responders) = self.responders.get(url) else {
            return 0;
        };
        if !self.advertised.keys().any(is_missing) {
            return 0;
        }
        let advertisers = self.advertised.iter().filter(|(_, urls)| urls.contains(url));
        let advertisers = Vec::from_iter(advertisers.map(|(id, _)| *id));
        if responders.len() > 1 || advertisers.iter().any(is_missing) {
            SHARED_REPEATS
        } else if advertisers.is_empty() {
            // No member advertises this endpoint, so it may be a load balancer.
            REPEATS
        } else {
            0
        }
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
        let mut cluster = cluster_of(&contacts);
        let mut metrics = contacts.iter().filter_map(|contact| contact.metrics.as_ref());
        cluster.has_journal |= metrics.any(Metrics::has_journal);
        cluster.strangers = self.strangers(options, &cluster, &contacts, &foreign);
        let has_silent_endpoint = cluster
            .strangers
            .iter()
            .any(|stranger| matches!(stranger.found, Found::Silent(..)));
        for member in &mut cluster.members {
            self.describe(member, &contacts, &foreign);
            let is_given = options.endpoints().iter().any(|url| advertises(member, url));
            // An endpoint may be another name for a member's address, so a silent one counts for every silent member.
            member.is_endpoint = is_given || (has_silent_endpoint && member.status.is_none());
        }
        Ok((cluster, contacts))
    }

    /// Fills in whether and where a member has responded.
    fn describe(&self, member: &mut Member, contacts: &[Contact], foreign: &[Contact]) {
        let own = Vec::from_iter(contacts.iter().filter(|contact| contact.id == member.id));
        member.status = own.iter().find_map(|contact| contact.status.clone());
        member.is_learner |= member.status.as_ref().is_some_and(|status| status.is_learner);
        let silent = self.silence_of(member, contacts, foreign);
        member.silence = silent.silence;
        member.error = silent.reason;
        let is_own = |process: &Process| process.id == member.id && !foreign.iter().any(|it| process.is(it));
        for (url, processes) in &self.responders {
            if processes.values().all(is_own) {
                member.reached_at.push(url.clone());
            }
        }
        let is_only_elsewhere = !own.is_empty() && !self.responders_at(&member.client_urls).any(is_own);
        if is_only_elsewhere && !member.client_urls.is_empty() {
            member.client_url_error = Some(member.error.clone());
        }
    }

    fn responders_at(&self, urls: &[String]) -> impl Iterator<Item = &Process> {
        let responders = urls.iter().filter_map(|url| self.responders.get(url));
        responders.flat_map(BTreeMap::values)
    }

    /// Takes out the contacts that belong to another cluster. The first endpoint that accepts writes decides which
    /// cluster is ours. If none accepts writes, the first one that reveals its cluster ID does.
    fn take_foreign(&mut self, options: &Options) -> Result<Vec<Contact>, Error> {
        let endpoints = options.endpoints();
        let mut given = Vec::from_iter(&self.contacts);
        given.retain(|contact| self.responders_at(endpoints).any(|it| it.id == contact.id));
        if given.is_empty() {
            return Err(self.no_member());
        }
        // `false` sorts first, so the contacts that accept writes come before the others.
        given.sort_by_key(|contact| {
            let place = endpoints.iter().position(|url| *url == contact.url);
            (!contact.accepts_writes(), place.unwrap_or(usize::MAX))
        });
        let mut candidates = given.into_iter().chain(&self.contacts);
        let Some(reference) = candidates.find(|contact| contact.cluster_id.is_some()) else {
            return Ok(Vec::new());
        };
        // If two members have the same ID, their separate clusters also share a cluster ID. Only the member lists can
        // then tell us which of those clusters a third member has joined.
        let has_twins = self.contacts.iter().any(|one| {
            let mut others = self.contacts.iter();
            others.any(|other| one.difference(other) == Some(Difference::Twin))
        });
        let differs = |contact: &Contact| {
            reference.difference(contact).is_some()
                || has_twins && (leaves_out(reference, contact) || leaves_out(contact, reference))
        };
        let are_foreign = Vec::from_iter(self.contacts.iter().map(differs));
        let mut foreign = Vec::new();
        for (contact, is_foreign) in std::mem::take(&mut self.contacts).into_iter().zip(are_foreign) {
            match is_foreign {
                true => foreign.push(contact),
                false => self.contacts.push(contact),
            }
        }
        Ok(foreign)
    }

    /// The endpoints that lead to something other than a member of `cluster`.
    fn strangers(
        &self,
        options: &Options,
        cluster: &Cluster,
        own: &[Contact],
        foreign: &[Contact],
    ) -> Vec<Stranger> {
        let is_given = |url: &String| options.endpoints().contains(url);
        let is_advertised = |url: &str| cluster.members.iter().any(|member| advertises(member, url));
        let mut strangers = Vec::new();
        // One server may be behind several endpoints.
        let mut seen = BTreeSet::new();
        for contact in foreign {
            if is_given(&contact.url) && seen.insert((contact.id, contact.process)) {
                strangers.push(Stranger {
                    url: contact.url.clone(),
                    found: Found::Foreign(foreign_member(contact)),
                });
            }
        }
        for contact in own {
            let is_listed = cluster.members.iter().any(|member| member.id == contact.id);
            if is_given(&contact.url) && !is_advertised(&contact.url) && !is_listed {
                strangers.push(Stranger {
                    url: contact.url.clone(),
                    found: Found::Unlisted(contact.id),
                });
            }
        }
        for (url, Failure { silent, .. }) in &self.failures {
            if is_given(url) && !is_advertised(url) && !self.responders.contains_key(url) {
                strangers.push(Stranger {
                    url: url.clone(),
                    found: Found::Silent(silent.silence, silent.reason.clone()),
                });
            }
        }
        strangers
    }

    /// The error for when no member has responded. A mistake in the command line explains that best.
    pub fn no_member(&self) -> Error {
        let mut silences = Vec::new();
        for Failure { error, silent } in self.failures.values() {
            if error.is_fatal() || error.needs_login() || matches!(error, Error::Settings(_)) {
                return error.clone();
            }
            silences.push(silent.clone());
        }
        Error::NoMember(silences)
    }

    /// Says what we found instead of the member at its advertised URLs.
    fn silence_of(&self, member: &Member, contacts: &[Contact], foreign: &[Contact]) -> Silent {
        for url in &member.client_urls {
            let stranger = foreign.iter().find(|contact| contact.url == *url);
            if let Some(id) = stranger.and_then(|contact| contact.cluster_id) {
                let reason = match contacts.iter().any(|contact| contact.cluster_id == Some(id)) {
                    true => format!(
                        "{url} has this cluster's ID, but has split off or runs on a copy of a member's data"
                    ),
                    false => format!("{url} responds with the data of another cluster, {id:x}"),
                };
                return Silent {
                    silence: Silence::Replaced,
                    reason,
                };
            }
            if let Some(other) = self.responders.get(url).and_then(|found| found.keys().next()) {
                return Silent {
                    silence: Silence::Unknown,
                    reason: format!("{url} leads to the member {other:x}"),
                };
            }
            if let Some(failure) = self.failures.get(url) {
                return failure.silent.clone();
            }
        }
        Silent {
            silence: Silence::Unknown,
            reason: "no endpoint leads to it".to_owned(),
        }
    }
}

/// Contacts one URL, and returns it with the result. All visits of a sweep share `known`, which lists the processes whose
/// facts we already have. If a visit leads to one of those, we only identify it.
async fn visit(
    options: &Options,
    url: String,
    deadline: Instant,
    known: &RefCell<Vec<Process>>,
) -> (String, Result<Contact, Failure>) {
    let is_known = |found: &Contact| known.borrow().iter().any(|process| process.is(found));
    let contact = match contact::contact(options, &url, deadline, is_known).await {
        Ok(contact) => contact,
        Err(error) => {
            let silent = explain(&url, &error, deadline).await;
            return (url, Err(Failure { error, silent }));
        }
    };
    if contact.obstacle.is_none() && contact.metrics.is_some() {
        known.borrow_mut().push(Process::of(&contact));
    }
    (url, Ok(contact))
}

fn foreign_member(contact: &Contact) -> ForeignMember {
    let listed = members_of(contact);
    let own = listed.iter().find(|member| member.id == contact.id);
    let header = contact.status.as_ref().and_then(|status| status.header);
    ForeignMember {
        name: own.map_or(&contact.url, |own| &own.name).clone(),
        voters: listed.iter().filter(|member| !member.is_learner).count(),
        revision: Revision(header.map_or(0, |header| header.revision)),
        accepts_writes: contact.accepts_writes(),
    }
}

fn advertises(member: &Member, url: &str) -> bool {
    member.client_urls.iter().any(|own| is_same_url(own, url))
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

/// Whether we know the member list of `contact`, and `other` is another member that isn't in it.
fn leaves_out(contact: &Contact, other: &Contact) -> bool {
    let listed = members_of(contact);
    contact.id != other.id && !listed.is_empty() && listed.iter().all(|member| member.id != other.id)
}

/// Builds the cluster from the member list of the most up-to-date member. If no member reveals its list, falls back to
/// the member IDs found in the metrics.
fn cluster_of(contacts: &[Contact]) -> Cluster {
    let with_list = contacts.iter().filter(|contact| !members_of(contact).is_empty());
    // A member that has a leader beats one that has none, whatever they have applied. A member without a status
    // (`None`) loses to both, and a tie goes to a member with facts.
    let newest = with_list.max_by_key(|contact| {
        let status = contact.status.as_ref();
        let progress = status.map(|status| (status.leader != 0, status.raft_applied_index));
        (progress, contact.facts.is_some())
    });
    let mut cluster = match newest {
        Some(Contact {
            facts: Some(facts), ..
        }) => facts.cluster(),
        Some(contact) => cluster_from_list(contact.members.clone()),
        None => cluster_from_metrics(contacts),
    };
    cluster.members.truncate(MEMBERS_MAX);
    cluster
}

fn cluster_from_list(members: Vec<Listed>) -> Cluster {
    Cluster {
        members: members.into_iter().map(Member::from).collect(),
        ..Cluster::default()
    }
}

fn cluster_from_metrics(contacts: &[Contact]) -> Cluster {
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
        obstacles: vec!["No endpoint shows the member list, so members are named by their IDs.".to_owned()],
        ..cluster_from_list(members.collect())
    }
}
