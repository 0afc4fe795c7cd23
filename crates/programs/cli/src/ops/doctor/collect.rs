//! Collects the facts about a running cluster for `doctor`, without changing anything.
//!
//! The first phase, the *sweep*, contacts the endpoints and every URL that their member lists reveal. It does so
//! concurrently, so that several hanging members cost only one timeout. After an observation window, the second phase
//! reads each member's metrics again, which lets the checks see what is happening right now.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use api::etcdserverpb as pb;
use doctor::{Cluster, Hash, Listed, Member, Metrics, PageFacts, Window};
use futures_util::StreamExt;
use futures_util::future::{Either, join, join_all, select};
use futures_util::stream::FuturesUnordered;
use installation::Installation;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use types::{MemberId, Revision};

use super::reach::{self, Contact};
use super::{installed, pages};
use crate::context::print::Format;
use crate::context::{Context, within};
use crate::{Cause, EXIT_ERROR, Failure};

/// How long a member may take to respond, unless `--command-timeout` is given. During an outage, the whole command
/// takes a little over twice this long.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// How long to wait for the locally installed member before contacting its peers as well.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long we observe the members' metrics during an outage, when the operator is in a hurry. This is just long enough
/// for a running member's heartbeats to show up in the metrics.
const SHORT_WINDOW: Duration = Duration::from_secs(1);
/// How many more times we contact a URL while some members haven't been found yet. The URL may be a load balancer, in
/// which case another attempt can reach a different member.
const REPEATS: usize = 6;
/// Replaces `REPEATS` for a URL at which several different members have already answered.
const SHARED_REPEATS: usize = 40;
/// Longer member lists are truncated, to bound the number of connections that a response can make us open.
const MEMBERS_MAX: usize = 256;

/// The results of contacting all known URLs.
#[derive(Default)]
struct Sweep {
    contacts: Vec<Contact>,
    /// The members that have responded at each URL.
    responders: BTreeMap<String, BTreeSet<MemberId>>,
    failures: BTreeMap<String, Failure>,
}

/// How much time the collection may take.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// How long to observe the load on a healthy cluster.
    pub window: Duration,
    /// How long a member may take to respond.
    pub patience: Duration,
}

impl Pace {
    pub(super) fn of_doctor(context: &Context) -> Pace {
        Pace {
            window: context.parsed.duration("window"),
            patience: match context.parsed.given("command-timeout") {
                true => context.timeout(),
                false => PATIENCE,
            },
        }
    }
}

/// Collects the facts about the cluster. Also returns the connection settings with which we reached it. `member` is the
/// member installed on this machine, if the endpoints in `context` were taken from its settings.
pub(super) async fn cluster(
    context: Context,
    member: Option<Installation>,
    pace: Pace,
) -> Result<(Context, Cluster), Failure> {
    let start = Instant::now();
    let (context, sweep, silent) = find_cluster(context, member, start, pace.patience).await?;
    let mut cluster = examine(&context, sweep, start, pace).await?;
    if let Some(member) = silent {
        installed::note_if_unlisted(&mut cluster, &member);
    }
    installed::note_other_history(&mut cluster);
    Ok((context, cluster))
}

/// Contacts the endpoints that the operator gave, or else the member installed on this machine. If the installed member
/// is down, contacts its peers instead. In that case, the result also includes the installed member's `Installation`.
async fn find_cluster(
    context: Context,
    member: Option<Installation>,
    start: Instant,
    patience: Duration,
) -> Result<(Context, Sweep, Option<Installation>), Failure> {
    let own = Sweep::run(&context, start, patience);
    let Some(member) = member else {
        return Ok((context.clone(), own.await, None));
    };
    let of_peers = async {
        sleep(HEAD_START).await;
        let mut context = context.clone();
        let others = timeout(patience / 2, installed::other_endpoints(&context, &member.config)).await;
        context.endpoints = others.unwrap_or_default();
        context.endpoints.extend(member.config.join.endpoints.clone());
        context.endpoints.sort();
        context.endpoints.dedup();
        let sweep = Sweep::run(&context, start, patience).await;
        (context, sweep)
    };
    let (mut own, of_peers) = match select(pin!(own), pin!(of_peers)).await {
        Either::Left((own, _)) if !own.contacts.is_empty() => return Ok((context.clone(), own, None)),
        Either::Left((own, of_peers)) => (own, of_peers.await),
        Either::Right((of_peers, own)) => (own.await, of_peers),
    };
    if !own.contacts.is_empty() {
        return Ok((context.clone(), own, None));
    }
    if !of_peers.1.contacts.is_empty() {
        note!("The member on this machine does not respond, so the other members are asked.");
        return Ok((of_peers.0, of_peers.1, Some(member.clone())));
    }
    own.failures.extend(of_peers.1.failures);
    let tip = match crate::utl::check::has_met_other_history(&member.config.data_dir) {
        true => "the member on this machine may have the only copy of the data: run 'mainstay recover --plan' here".to_owned(),
        false => format!("first start the stopped members. On this machine: {}", member.start()),
    };
    Err(own.failure(&tip))
}

/// Collects only what `status` shows, without an observation window. Also returns whether a linearizable read
/// succeeded. This takes at most one and a half times `patience` if any of the endpoints responds promptly.
pub(super) async fn glance(
    context: Context,
    member: Option<Installation>,
    patience: Duration,
) -> Result<(Cluster, bool), Failure> {
    let start = Instant::now();
    let (context, mut sweep, _) = find_cluster(context, member, start, patience).await?;
    let (mut cluster, mut contacts) = identify(&context, &mut sweep)?;
    let limited = |_| {
        (patience * 5 / 4)
            .saturating_sub(start.elapsed())
            .max(patience / 4)
    };
    let observed = contacts
        .iter_mut()
        .map(|contact| observe(&context, contact, start, patience, &limited));
    let observations = join_all(observed).await;
    for (contact, seen) in contacts.iter().zip(&observations) {
        if let Some(member) = cluster.members.iter_mut().find(|member| member.id == contact.id) {
            add_facts(member, contact, seen);
            // The first reading will do if the second one came too late.
            let twice = |before: Metrics| Window {
                after: before.clone(),
                before,
            };
            member.metrics = member.metrics.take().or(contact.metrics.clone().map(twice));
        }
    }
    let has_quorum = observations.iter().any(|seen| seen.has_quorum);
    judge_silent_members(&mut cluster, &sweep, &contacts, has_quorum);
    if let (None, Some(contact)) = (&cluster.alarms, contacts.first()) {
        let alarms = timeout(limited(patience), pages::alarms(&context, &contact.url));
        cluster.alarms = alarms.await.ok().flatten();
    }
    Ok((cluster, has_quorum))
}

/// Builds the member list from a sweep, and takes the contacts that belong to that cluster out of the sweep.
fn identify(context: &Context, sweep: &mut Sweep) -> Result<(Cluster, Vec<Contact>), Failure> {
    let foreign = sweep.take_foreign(context)?;
    let contacts = std::mem::take(&mut sweep.contacts);
    let mut cluster = listed(&contacts);
    cluster.has_journal |=
        (contacts.iter()).any(|contact| contact.metrics.as_ref().is_some_and(Metrics::has_journal));
    for member in &mut cluster.members {
        let own = contacts.iter().filter(|contact| contact.id == member.id);
        member.status = own.clone().find_map(|contact| contact.status.clone());
        member.is_learner |= member.status.as_ref().is_some_and(|status| status.is_learner);
        member.error = sweep.error_of(member, &foreign);
        let only_its = sweep
            .responders
            .iter()
            .filter(|(_, ids)| ids.iter().eq([&member.id]));
        member.reached_at = only_its.map(|(url, _)| url.clone()).collect();
        let mut responders = member
            .client_urls
            .iter()
            .filter_map(|url| sweep.responders.get(url));
        if own.count() > 0
            && !member.client_urls.is_empty()
            && !responders.any(|ids| ids.contains(&member.id))
        {
            member.client_url_error = Some(member.error.clone());
        }
    }
    for contact in contacts
        .iter()
        .chain(&foreign)
        .filter(|contact| context.endpoints.contains(&contact.url))
    {
        let is_expected =
            |member: &Member| member.id == contact.id || member.client_urls.contains(&contact.url);
        if !cluster.members.iter().any(is_expected) {
            cluster.obstacles.push(format!(
                "{} leads to {:x}, which is not a member of this cluster and was not checked.",
                contact.url, contact.id
            ));
        }
    }
    Ok((cluster, contacts))
}

async fn examine(
    context: &Context,
    mut sweep: Sweep,
    start: Instant,
    Pace { window, patience }: Pace,
) -> Result<Cluster, Failure> {
    let (mut cluster, mut contacts) = identify(context, &mut sweep)?;
    let has_leader = cluster
        .voters()
        .any(|member| member.status.as_ref().is_some_and(|status| status.leader != 0));
    let has_alarm = cluster.alarms.as_ref().is_some_and(|alarms| !alarms.is_empty());
    let is_whole = cluster
        .members
        .iter()
        .all(|member| member.status.is_some() || member.name.is_empty());
    // Mention endpoints that didn't respond, but only if all members did. If a member is missing, such an endpoint
    // probably belongs to it, and the findings already report the missing member.
    for url in context.endpoints.iter().filter(|_| is_whole) {
        let is_advertised = cluster
            .members
            .iter()
            .any(|member| member.client_urls.contains(url));
        if let Some(failure) = sweep.failures.get(url)
            && !is_advertised
            && !sweep.responders.contains_key(url)
        {
            note!(
                "Skipping an endpoint that does not respond and that no member advertises: {}",
                failure.text
            );
        }
    }
    let window = match has_leader && is_whole && !has_alarm && !cluster.may_lack_members {
        true => window,
        false => SHORT_WINDOW,
    };
    // All remaining requests share one deadline, so that the timeouts of hanging members don't add up.
    let deadline = start + window.saturating_sub(SHORT_WINDOW) + patience * 2;
    let limited = |wanted: Duration| {
        wanted
            .min(deadline.saturating_duration_since(Instant::now()))
            .max(patience / 8)
    };
    if window > SHORT_WINDOW && context.printer.format == Format::Simple {
        note!("Looking at the members for {} seconds ...", window.as_secs());
    }
    let observed = contacts
        .iter_mut()
        .map(|contact| observe(context, contact, start + window, patience, &limited));
    let observations = join_all(observed).await;
    let has_quorum = observations.iter().any(|seen| seen.has_quorum);
    for (contact, seen) in contacts.iter().zip(&observations) {
        // Take the leader's commit index from its metrics. They were read after a linearizable read, which in turn came
        // after all our status requests. Raft therefore guarantees that this index is at least as high as the commit
        // index in any member's status.
        let commit = seen
            .after
            .as_ref()
            .ok()
            .filter(|_| seen.has_quorum)
            .and_then(Metrics::leader_commit);
        cluster.leader_commit = cluster.leader_commit.max(commit);
        if let Some(member) = cluster.members.iter_mut().find(|member| member.id == contact.id) {
            add_facts(member, contact, seen);
        }
    }
    cluster.space = contacts
        .iter()
        .find_map(|contact| contact.facts.as_ref()?.space.clone());
    let responding = cluster.voters().filter(|member| member.status.is_some()).count();
    cluster.has_lost_quorum = !has_quorum
        && !cluster.has_journal
        && !cluster.may_lack_members
        && responding <= cluster.voters().count() / 2;
    judge_silent_members(&mut cluster, &sweep, &contacts, has_quorum);
    let without_host = cluster
        .members
        .iter_mut()
        .filter(|member| member.host.is_none() && !sweep.has_timed_out(member));
    join_all(without_host.map(|member| ask_pages(context, member, limited(patience / 4)))).await;

    let usable = contacts
        .iter_mut()
        .zip(&observations)
        .find(|(contact, seen)| seen.has_quorum && contact.client.is_some());
    if let Some((contact, _)) = usable {
        let asked = within(limited(patience), ask_cluster(context, contact, &mut cluster)).await;
        if asked.as_ref().is_err_and(reach::is_refusal) {
            cluster.needs_login = Some(true);
        }
        // If `contact.obstacle` is set, it already explains the failure (such as a failed login), so don't report it a
        // second time.
        if let Some(failure) = asked.err().filter(|_| contact.obstacle.is_none()) {
            cluster.obstacles.push(match reach::is_refusal(&failure) {
                true => format!("The cluster was not fully checked, because {}.", reach::LOGIN),
                false => format!("The alarms or leases were not checked: {}.", failure.text),
            });
        }
    } else if has_leader && !has_quorum && !cluster.has_lost_quorum {
        let what = match cluster.has_journal {
            true => "connection to the journal",
            false => "quorum",
        };
        cluster.obstacles.push(format!(
            "No member has completed a linearizable read in time, so the {what} is not confirmed."
        ));
    }
    if let (None, Some(contact)) = (&cluster.alarms, contacts.first()) {
        cluster.alarms = timeout(limited(patience / 4), pages::alarms(context, &contact.url))
            .await
            .ok()
            .flatten();
    }
    if context.parsed.is("compare-data") {
        compare_data(context, &mut contacts, &mut cluster).await;
    }
    for member in &mut cluster.members {
        let is_checked =
            member.metrics.is_some() && (member.host.is_some() || member.is_mainstay() == Some(false));
        if member.status.is_some() && !is_checked {
            member
                .obstacle
                .get_or_insert_with(|| "it has not reported its machine and metrics".to_owned());
        }
    }
    Ok(cluster)
}

/// Reads when a member's certificate expires. If the member runs etcd, also reads which unsafe flags it was started
/// with. Both work without Mainstay's own API.
async fn ask_pages(context: &Context, member: &mut Member, limit: Duration) {
    let advertised = context.config(member.client_urls.clone());
    let switches = async {
        // `/debug/vars` doesn't say which member served it, so we only read it at URLs where this member, and no other,
        // has answered.
        for url in member
            .reached_at
            .iter()
            .filter(|_| member.is_mainstay() == Some(false))
        {
            if let Some(switches) = pages::switches(context, &context.config(vec![url.clone()])).await {
                return switches;
            }
        }
        BTreeMap::new()
    };
    let (certificate, switches) = join(
        within(limit, pages::certificate(context, &advertised)),
        timeout(limit, switches),
    )
    .await;
    (member.certificate, member.switches) = (certificate.ok().flatten(), switches.unwrap_or_default());
}

impl Sweep {
    /// Contacts the endpoints, and all URLs in the member lists that they return. `began` is when the command first
    /// contacted any member, possibly in an earlier call of this function. No deadline is later than 1.5 times
    /// `patience` after `began`.
    async fn run(context: &Context, began: Instant, patience: Duration) -> Sweep {
        let (mut sweep, start) = (Sweep::default(), Instant::now());
        // Members whose facts we already have. If another URL leads to such a member, we only record its ID.
        let complete = &RefCell::new(BTreeSet::new());
        let visit = |url: String, deadline: Instant| async move {
            let deadline = deadline.min(began + patience * 3 / 2);
            let result = reach::contact(context, &url, deadline, |found| {
                complete.borrow().contains(&(found.id, found.process))
            })
            .await;
            (url, result)
        };
        let mut tries: BTreeMap<String, usize> =
            context.endpoints().into_iter().map(|url| (url, 0)).collect();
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
                    let is_ours = context.endpoints.contains(&url) || members.contains_key(&contact.id);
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
                        complete.borrow_mut().insert((contact.id, contact.process));
                    }
                    if is_first && (contact.status.is_some() || contact.obstacle.is_some()) {
                        sweep.contacts.push(contact);
                    }
                }
                Err(failure) => {
                    may_repeat &= !reach::is_fatal(&failure);
                    sweep.failures.insert(url.clone(), failure);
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

    /// Takes out the contacts that don't belong to the cluster behind the endpoints.
    fn take_foreign(&mut self, context: &Context) -> Result<Vec<Contact>, Failure> {
        let is_given = |contact: &&Contact| {
            context.endpoints.iter().any(|url| {
                self.responders
                    .get(url)
                    .is_some_and(|ids| ids.contains(&contact.id))
            })
        };
        let given: Vec<&Contact> = self.contacts.iter().filter(is_given).collect();
        if given.is_empty() {
            return Err(self.failure(
                "first start the stopped members, or give the client URLs of all members in --endpoints",
            ));
        }
        // Fail if the endpoints lead to two different clusters that both have a leader. That happens when members were
        // restored with different settings, and a report on just one of the clusters would hide the split.
        let led = given
            .iter()
            .filter(|contact| contact.status.as_ref().is_some_and(|status| status.leader != 0));
        let first = led
            .clone()
            .chain(&given)
            .copied()
            .chain(&self.contacts)
            .find(|contact| contact.cluster_id.is_some());
        let is_foreign = |contact: &Contact| first.is_some_and(|first| first.is_separate_from(contact));
        if let Some((one, other)) = first.zip(led.copied().find(|contact| is_foreign(contact))) {
            let revision = |contact: &Contact| {
                contact
                    .status
                    .as_ref()
                    .and_then(|status| status.header)
                    .map_or(0, |header| header.revision)
            };
            let text = format!(
                "{} and {} belong to different clusters, and each has a leader. They are at the revisions {} and {}",
                one.url,
                other.url,
                revision(one),
                revision(other)
            );
            return Err(Failure::new(EXIT_ERROR, text).with_tip(
                "each may have writes that the other lacks. Run 'mainstay doctor' with one endpoint at a time, and see \
                 docs/runbooks/split.md",
            ));
        }
        let mut is_foreign = Vec::from_iter(self.contacts.iter().map(is_foreign)).into_iter();
        Ok(self
            .contacts
            .extract_if(.., |_| is_foreign.next() == Some(true))
            .collect())
    }

    /// Builds the error for when no member has responded. If none of the individual failures has a tip for the user,
    /// the error gets `tip`.
    fn failure(&mut self, tip: &str) -> Failure {
        let mut failures: Vec<Failure> = std::mem::take(&mut self.failures).into_values().collect();
        if let Some(at) = failures
            .iter()
            .position(|failure| reach::is_fatal(failure) || !failure.tip.is_empty())
        {
            return failures.swap_remove(at);
        }
        let has_timed_out = failures.iter().any(|failure| failure.cause == Cause::TimedOut);
        let texts: Vec<String> = failures.into_iter().map(|failure| failure.text).collect();
        Failure::new(
            EXIT_ERROR,
            format!(
                "nothing was checked, because no member responds: {}",
                texts.join("; ")
            ),
        )
        .with_tip(tip)
        .with_cause(if has_timed_out {
            Cause::TimedOut
        } else {
            Cause::Other
        })
    }

    /// Explains why the member couldn't be reached at its advertised URLs.
    fn error_of(&self, member: &Member, foreign: &[Contact]) -> String {
        let error = member.client_urls.iter().find_map(|url| {
            if let Some(id) = foreign.iter().find(|contact| contact.url == *url).and_then(|contact| contact.cluster_id) {
                return Some(format!(
                    "{url} responds with the data of another cluster, {id:x}. If this cluster was restored from a backup, restore it there, too"
                ));
            }
            match self.responders.get(url).and_then(BTreeSet::first) {
                Some(other) => Some(format!("{url} leads to the member {other:x}")),
                None => Some(self.failures.get(url)?.text.clone()),
            }
        });
        error.unwrap_or_else(|| "no endpoint leads to it".to_owned())
    }

    fn has_timed_out(&self, member: &Member) -> bool {
        member
            .client_urls
            .iter()
            .filter_map(|url| self.failures.get(url))
            .any(|failure| failure.cause == Cause::TimedOut)
    }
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

/// The second reading of a member, taken at the end of the observation window.
struct Observation {
    /// Whether a linearizable read succeeded just before we read the metrics in `after`.
    has_quorum: bool,
    after: Result<Metrics, Failure>,
}

async fn observe(
    context: &Context,
    contact: &mut Contact,
    end: Instant,
    patience: Duration,
    limited: &impl Fn(Duration) -> Duration,
) -> Observation {
    let config = context.config(vec![contact.url.clone()]);
    if contact.clock.is_none() && contact.metrics.is_some() && end > Instant::now() + SHORT_WINDOW {
        contact.clock = within(patience, pages::clock(context, &config))
            .await
            .ok()
            .flatten();
    }
    sleep_until(end).await;
    let request = pb::RangeRequest {
        key: vec![0].into(),
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let read = async {
        match contact.ask::<pb::RangeResponse>("KV/Range", &request, true).await {
            Ok(_) => true,
            // The gRPC read can fail because the URL serves only HTTP or requires a login. The `/health` page works in
            // both cases, so check the quorum there.
            Err(_) if pages::has_quorum(context, &config).await => true,
            // A permission error also proves a quorum, because permissions are checked after the read is confirmed.
            Err(failure) => reach::is_refusal(&failure),
        }
    };
    let has_quorum = timeout(limited(patience * 3 / 4), read).await.unwrap_or(false);
    Observation {
        has_quorum,
        after: within(limited(patience).max(patience / 4), contact.reread(context)).await,
    }
}

/// Copies the facts that we gathered at one URL (`contact`) into `member`. A member may have been reached at several
/// URLs, such as its gRPC and HTTP ports. In that case, we keep the contact with the most facts.
fn add_facts(member: &mut Member, contact: &Contact, seen: &Observation) {
    let host = contact.facts.as_ref().and_then(|facts| facts.host.clone());
    let metrics = contact.metrics.clone().zip(seen.after.as_ref().ok().cloned());
    member.clock = member.clock.or(contact.clock);
    if (host.is_some(), metrics.is_some()) < (member.host.is_some(), member.metrics.is_some()) {
        return;
    }
    member.obstacle = match (&contact.obstacle, &seen.after) {
        (None, Err(failure)) => Some(format!(
            "it stopped responding during the checks: {}",
            failure.text
        )),
        // This URL of an etcd member serves only HTTP, so it couldn't give us all facts. That isn't worth reporting,
        // because the member has answered over gRPC at another URL.
        (Some(_), Ok(after))
            if !after.is_mainstay()
                && contact.cluster_id.is_none()
                && member.status.as_ref().is_some_and(|status| status.raft_term > 0) =>
        {
            None
        }
        (obstacle, _) => obstacle.clone(),
    };
    (member.host, member.metrics) = (host, metrics.map(|(before, after)| Window { before, after }));
}

/// Decides, for each member that didn't respond, whether it is down or merely unreachable from this machine.
fn judge_silent_members(cluster: &mut Cluster, sweep: &Sweep, contacts: &[Contact], has_quorum: bool) {
    let windows: Vec<Window> = cluster
        .members
        .iter()
        .filter_map(|member| member.metrics.clone())
        .collect();
    let sees_leader = windows
        .iter()
        .any(|window| window.after.leader_commit().is_some());
    let ids = cluster.members.iter().map(|member| member.id);
    let beating: Vec<MemberId> = ids.filter(|id| cluster.has_heartbeat(*id)).collect();
    for member in cluster
        .members
        .iter_mut()
        .filter(|member| member.status.is_none())
    {
        let id = member.id;
        if contacts.iter().any(|contact| contact.id == id) {
            member.is_connected = true;
            continue;
        }
        let is_active = windows
            .iter()
            .any(|window| window.after.active_peers().any(|peer| peer == id));
        let is_heard = windows
            .iter()
            .any(|window| window.after.received_from(id) > window.before.received_from(id));
        // The member counts as running only if a peer has an open connection to it (`is_active`). A frozen process
        // keeps its connections for a while, though. So if our own request to the member timed out, a peer must also
        // have received data from it (`is_heard`).
        //
        // Followers only talk to the leader. If the cluster has a leader but we lack its metrics, we can't expect to
        // see such data, and the open connection has to be enough.
        member.is_connected = beating.contains(&id)
            || is_active && (is_heard || !sweep.has_timed_out(member) || (has_quorum && !sees_leader));
        if member.is_connected && !member.name.is_empty() {
            member.obstacle = Some(format!(
                "only its peers reach it ({}). Add a URL that leads to it from here to --endpoints",
                member.error
            ));
        }
    }
}

/// Asks one member for the cluster-wide facts: the alarms, the number of leases, and whether authentication is on.
async fn ask_cluster(context: &Context, contact: &mut Contact, cluster: &mut Cluster) -> Result<(), Failure> {
    contact.log_in(context).await;
    let list: pb::AlarmResponse = contact
        .ask("Maintenance/Alarm", &pb::AlarmRequest::default(), true)
        .await?;
    cluster.alarms = Some(
        list.alarms
            .iter()
            .map(|alarm| (MemberId(alarm.member_id), alarm.alarm()))
            .collect(),
    );
    let list: pb::LeaseLeasesResponse = contact
        .ask("Lease/LeaseLeases", &pb::LeaseLeasesRequest {}, true)
        .await?;
    cluster.leases = Some(list.leases.len());
    if cluster.needs_login.is_none() {
        let auth: pb::AuthStatusResponse = contact
            .ask("Auth/AuthStatus", &pb::AuthStatusRequest {}, true)
            .await?;
        cluster.needs_login = Some(auth.enabled);
    }
    Ok(())
}

/// Asks each member for a hash at the newest revision that all voters have. Ordinary learners refuse the request.
async fn compare_data(context: &Context, contacts: &mut [Contact], cluster: &mut Cluster) {
    let revisions = cluster
        .voters()
        .filter_map(|member| Some(member.status.as_ref()?.header.as_ref()?.revision));
    let Some(revision) = revisions.min() else { return };
    // Hash one member at a time, because etcd accepts no writes while it computes a hash.
    for member in cluster
        .members
        .iter_mut()
        .filter(|member| !member.awaits_promotion())
    {
        let own = contacts.iter_mut().filter(|contact| contact.id == member.id);
        let Some(contact) = own.max_by_key(|contact| contact.cluster_id) else {
            continue;
        };
        let hash = within(context.timeout(), async {
            contact.log_in(context).await;
            contact
                .ask::<pb::HashKvResponse>("Maintenance/HashKV", &pb::HashKvRequest { revision }, false)
                .await
        });
        match hash.await {
            Ok(hash) => {
                member.hash = Some(Hash {
                    revision: Revision(revision),
                    compact_revision: Revision(hash.compact_revision),
                    hash: hash.hash,
                })
            }
            Err(failure) => drop(
                member
                    .obstacle
                    .get_or_insert(format!("its data could not be hashed: {}", failure.text)),
            ),
        }
    }
    let compacted: BTreeSet<Revision> = cluster
        .members
        .iter()
        .filter_map(|member| Some(member.hash?.compact_revision))
        .collect();
    if compacted.len() > 1 {
        cluster.obstacles.push(
            "The members have compacted different revisions, so their data could not be compared. Try again."
                .to_owned(),
        );
    }
}
