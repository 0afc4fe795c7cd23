//! The second phase of a survey, which finds out what the members can do right now.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::etcdserverpb as pb;
use doctor::{Cluster, Member, Metrics, Silence, Window};
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep_until, timeout};
use types::MemberId;

use crate::comparison::{compare_data, find_revision_drop};
use crate::contact::{self, Contact};
use crate::error::{Error, within};
use crate::patience::Patience;
use crate::sweep::Sweep;
use crate::{Options, pages};

/// How long we observe the members' metrics during an outage, when the operator is in a hurry. This is just long enough
/// for a running member's heartbeats to show up in the metrics.
pub const SHORT_WINDOW: Duration = Duration::from_secs(1);

/// How much a survey finds out.
#[derive(Clone, Copy)]
pub enum Depth<'a> {
    /// Only what the verdict needs. This takes about one and a half times the patience, if any of the endpoints
    /// responds promptly.
    Glance,
    /// Everything that `doctor` can check.
    Full {
        /// How long to observe the load on a healthy cluster.
        window: Duration,
        /// Whether to compare hashes of the keys. Members that run etcd accept no writes in the meantime.
        compares_data: bool,
        /// Called with the length of the window as it begins.
        announce: &'a dyn Fn(Duration),
    },
}

impl Sweep {
    /// Observes the members that the sweep has found.
    ///
    /// # Errors
    /// If no member has responded.
    pub async fn examine(mut self, options: &Options, depth: Depth<'_>) -> Result<Cluster, Error> {
        let (mut cluster, mut contacts) = self.identify(options)?;
        let schedule = Schedule::begin(Patience(options.patience), self.began, depth, &cluster);
        let observed = contacts
            .iter_mut()
            .map(|contact| observe(options, contact, schedule));
        let observations = join_all(observed).await;
        add_observations(&mut cluster, &contacts, &observations);
        add_usage(&mut cluster, &contacts);
        let has_quorum = observations.iter().any(|seen| seen.can_read);
        judge_silent_members(&mut cluster, &contacts, has_quorum);
        let limit = schedule.patience.for_knock();
        join_all(
            cluster
                .members
                .iter_mut()
                .map(|member| knock_if_silent(member, limit)),
        )
        .await;

        if let Depth::Full { compares_data, .. } = depth {
            ask_for_more(options, &mut cluster, &mut contacts, &observations, schedule).await;
            let mut limit = schedule.request_limit();
            if compares_data {
                compare_data(options, &mut contacts, &mut cluster).await;
                limit = options.timeout;
            }
            let readable = readable(&contacts, &observations);
            cluster.revision_drop = timeout(limit, find_revision_drop(&readable)).await.ok().flatten();
        }
        if cluster.alarms.is_none() {
            cluster.alarms = alarms_without_quorum(options, &contacts, schedule).await;
        }
        cluster.members.iter_mut().for_each(note_missing_facts);
        Ok(cluster)
    }
}

/// The timing of this phase. All requests share one deadline, so that the timeouts of hanging members don't add up.
#[derive(Clone, Copy)]
struct Schedule {
    patience: Patience,
    /// When the metrics are read for the second time.
    window_end: Instant,
    deadline: Instant,
}

impl Schedule {
    /// Chooses the window of a survey that began at `start`, and announces it.
    fn begin(patience: Patience, start: Instant, depth: Depth<'_>, cluster: &Cluster) -> Schedule {
        match depth {
            Depth::Glance => Schedule {
                patience,
                window_end: start,
                deadline: start + patience.for_glance(),
            },
            Depth::Full { window, announce, .. } => {
                let window = if looks_healthy(cluster) {
                    window
                } else {
                    SHORT_WINDOW
                };
                announce(window);
                Schedule {
                    patience,
                    window_end: start + window,
                    deadline: start + window.saturating_sub(SHORT_WINDOW) + patience.for_full_survey(),
                }
            }
        }
    }

    /// Shortens a timeout to meet the deadline, but always leaves a healthy member enough time to respond.
    fn limit(self, wanted: Duration) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        wanted.min(left.max(self.patience.for_quick_request()))
    }

    fn request_limit(self) -> Duration {
        self.limit(self.patience.for_request())
    }
}

fn looks_healthy(cluster: &Cluster) -> bool {
    let mut statuses = cluster.voters().filter_map(|member| member.status.as_ref());
    let has_leader = statuses.any(|status| status.leader != 0);
    let has_alarm = cluster.alarms.as_ref().is_some_and(|alarms| !alarms.is_empty());
    let mut started = cluster.members.iter().filter(|member| !member.name.is_empty());
    let is_whole = !cluster.may_lack_members && started.all(|member| member.status.is_some());
    has_leader && is_whole && !has_alarm
}

fn add_observations(cluster: &mut Cluster, contacts: &[Contact], observations: &[Observation]) {
    assert_eq!(
        contacts.len(),
        observations.len(),
        "each contact is observed once"
    );
    for (contact, seen) in contacts.iter().zip(observations) {
        // Take the leader's commit index from its metrics. They were read after a linearizable read, which in turn came
        // after all our status requests. Raft therefore guarantees that this index is at least as high as the commit
        // index in any member's status.
        if seen.can_read
            && let Ok(metrics) = &seen.after
        {
            cluster.leader_commit = cluster.leader_commit.max(metrics.leader_commit());
        }
        if let Some(member) = cluster.members.iter_mut().find(|member| member.id == contact.id) {
            add_facts(member, contact, seen);
        }
    }
}

/// Adds the largest prefixes and the use of the limits.
fn add_usage(cluster: &mut Cluster, contacts: &[Contact]) {
    cluster.space = contacts
        .iter()
        .find_map(|contact| contact.facts.as_ref()?.space.clone());
    // A member may have been reached at several URLs, and its refusals must count only once.
    let mut by_member = BTreeMap::new();
    for contact in contacts {
        if let Some(facts) = &contact.facts {
            by_member.insert(contact.id, &facts.limits);
        }
    }
    cluster.limits = limits::merge(by_member.into_values().flatten().cloned());
}

/// The contacts through which a linearizable read has succeeded.
fn readable<'a>(contacts: &'a [Contact], observations: &[Observation]) -> Vec<&'a Contact> {
    let readable = contacts
        .iter()
        .zip(observations)
        .filter(|(_, seen)| seen.can_read);
    readable.map(|(contact, _)| contact).collect()
}

/// Listing etcd's alarms takes a quorum and a login, but they also show in a status and on `/health`.
async fn alarms_without_quorum(
    options: &Options,
    contacts: &[Contact],
    schedule: Schedule,
) -> Option<Vec<(MemberId, pb::AlarmType)>> {
    if let Some(alarms) = contacts.iter().find_map(Contact::alarms_in_status) {
        return Some(alarms);
    }
    let config = options.config(vec![contacts.first()?.url.clone()]);
    pages::alarms(&config, schedule.patience.for_quick_request()).await
}

/// Makes sure that a member whose facts are incomplete doesn't pass for fully checked.
fn note_missing_facts(member: &mut Member) {
    let runs_etcd = member.is_mainstay() == Some(false);
    let is_checked = member.metrics.is_some() && (member.host.is_some() || runs_etcd);
    if member.status.is_some() && !is_checked && member.obstacle.is_none() {
        member.obstacle = Some("it has not reported its machine and metrics".to_owned());
    }
}

/// A member that runs but hasn't answered may be behind a firewall. If it accepts a connection, it is failing its clients.
async fn knock_if_silent(member: &mut Member, limit: Duration) {
    if !member.is_connected || member.silence != Silence::TimedOut {
        return;
    }
    let knocks = join_all(member.client_urls.iter().map(|url| pages::knock(url, limit))).await;
    if knocks.iter().any(Result::is_ok) {
        member.silence = Silence::Listening;
    }
}

/// Collects the facts that only `doctor` looks at.
async fn ask_for_more(
    options: &Options,
    cluster: &mut Cluster,
    contacts: &mut [Contact],
    observations: &[Observation],
    schedule: Schedule,
) {
    let limit = schedule.patience.for_quick_request();
    let without_host = cluster
        .members
        .iter_mut()
        .filter(|member| member.host.is_none() && member.silence != Silence::TimedOut);
    join_all(without_host.map(|member| ask_pages(options, member, limit))).await;

    let usable = contacts
        .iter_mut()
        .zip(observations)
        .find(|(contact, seen)| seen.can_read && contact.client.is_some());
    if let Some((contact, _)) = usable {
        let asked = within(schedule.request_limit(), ask_cluster(options, contact, cluster)).await;
        if asked.as_ref().is_err_and(Error::needs_login) {
            cluster.needs_login = Some(true);
        }
        // If `contact.obstacle` is set, it already explains the error (such as a failed login), so don't report it a
        // second time.
        if let Err(error) = asked
            && contact.obstacle.is_none()
        {
            cluster.obstacles.push(match error.needs_login() {
                true => format!("The cluster was not fully checked, because {}.", contact::LOGIN),
                false => format!("The alarms or leases were not checked: {error}."),
            });
        }
    }
}

/// Reads when a member's certificate expires. If the member runs etcd, also reads which unsafe flags it was started
/// with. Both work without Mainstay's own API.
async fn ask_pages(options: &Options, member: &mut Member, limit: Duration) {
    let advertised = options.config(member.client_urls.clone());
    let certificate = pages::certificate(&advertised, limit);
    let switches = timeout(limit, etcd_switches(options, member, limit));
    let (certificate, switches) = join(certificate, switches).await;
    member.certificate = certificate.ok().flatten();
    member.switches = switches.unwrap_or_default();
}

async fn etcd_switches(options: &Options, member: &Member, limit: Duration) -> BTreeMap<String, String> {
    if member.is_mainstay() == Some(false) {
        // `/debug/vars` doesn't say which member served it, so we only read it at URLs where this member, and no other,
        // has answered.
        for url in &member.reached_at {
            if let Some(switches) = pages::switches(&options.config(vec![url.clone()]), limit).await {
                return switches;
            }
        }
    }
    BTreeMap::new()
}

/// The second reading of a member, taken at the end of the observation window.
struct Observation {
    /// Whether a linearizable read succeeded just before we read the metrics in `after`.
    can_read: bool,
    after: Result<Metrics, Error>,
}

async fn observe(options: &Options, contact: &mut Contact, schedule: Schedule) -> Observation {
    let patience = options.patience;
    let config = options.config(vec![contact.url.clone()]);
    let has_time_to_spare = schedule.window_end > Instant::now() + SHORT_WINDOW;
    if contact.clock.is_none() && contact.metrics.is_some() && has_time_to_spare {
        contact.clock = within(patience, pages::clock(&config, patience))
            .await
            .ok()
            .flatten();
    }
    sleep_until(schedule.window_end).await;
    let read = async {
        match contact.read_linearizably().await {
            Ok(_) => true,
            // The gRPC read can fail because the URL serves only HTTP or requires a login. The `/health` page works in
            // both cases, so check the quorum there.
            Err(_) if pages::has_quorum(&config, patience).await => true,
            // A permission error also proves a quorum, because permissions are checked after the read is confirmed.
            Err(error) => error.needs_login(),
        }
    };
    Observation {
        can_read: timeout(schedule.limit(schedule.patience.for_read()), read)
            .await
            .unwrap_or(false),
        after: within(schedule.request_limit(), contact.reread(options)).await,
    }
}

/// Copies the facts that we gathered at one URL (`contact`) into `member`. A member may have been reached at several
/// URLs, such as its gRPC and HTTP ports. In that case, we keep the contact with the most facts.
fn add_facts(member: &mut Member, contact: &Contact, seen: &Observation) {
    let host = contact.facts.as_ref().and_then(|facts| facts.host.clone());
    // The first reading will do if the second one has failed.
    let after = seen.after.as_ref().ok().or(contact.metrics.as_ref());
    let metrics = contact.metrics.clone().zip(after.cloned());
    member.can_read = Some(seen.can_read || member.can_read == Some(true));
    member.clock = member.clock.or(contact.clock);
    // Facts about the machine count for more than metrics.
    if (host.is_some(), metrics.is_some()) < (member.host.is_some(), member.metrics.is_some()) {
        return;
    }
    let is_http_only = contact.cluster_id.is_none();
    // A status that was reconstructed from metrics has no term.
    let has_grpc_status = member.status.as_ref().is_some_and(|status| status.raft_term > 0);
    member.obstacle = match (&contact.obstacle, &seen.after) {
        (None, Err(error)) => Some(format!("it stopped responding during the checks: {error}")),
        // This URL of an etcd member serves only HTTP, so it couldn't give us all facts. That isn't worth reporting,
        // because the member has answered over gRPC at another URL.
        (Some(_), Ok(after)) if !after.is_mainstay() && is_http_only && has_grpc_status => None,
        (obstacle, _) => obstacle.clone(),
    };
    member.host = host;
    member.metrics = metrics.map(|(before, after)| Window { before, after });
}

/// Decides, for each member that didn't respond, whether it is down or merely unreachable from this machine.
fn judge_silent_members(cluster: &mut Cluster, contacts: &[Contact], has_quorum: bool) {
    let windows: Vec<Window> = cluster
        .members
        .iter()
        .filter_map(|member| member.metrics.clone())
        .collect();
    let pages = contacts.iter().filter_map(|contact| contact.facts.as_ref());
    let beating = BTreeSet::from_iter(pages.flat_map(|facts| &facts.heartbeats));
    // A journal's metrics don't say who is up, so we know nothing against a member that we couldn't look up.
    let is_unknowable = cluster.has_journal && cluster.lacks_member_list;
    let silent = cluster
        .members
        .iter_mut()
        .filter(|member| member.status.is_none());
    for member in silent {
        if contacts.iter().any(|contact| contact.id == member.id) {
            member.is_connected = true;
            continue;
        }
        member.is_connected = beating.contains(&member.id)
            || is_unknowable
            || is_reached_by_peers(member, &windows, has_quorum);
        if member.is_connected && !member.name.is_empty() {
            member.obstacle = Some(format!(
                "only its peers reach it ({}). Add a URL that leads to it from here to --endpoints",
                member.error
            ));
        }
    }
}

/// Whether the metrics of its peers show that a member is running.
fn is_reached_by_peers(member: &Member, peers: &[Window], has_quorum: bool) -> bool {
    let id = member.id;
    let mut connected = peers.iter().flat_map(|peer| peer.after.active_peers());
    if !connected.any(|other| other == id) {
        return false;
    }
    if member.silence != Silence::TimedOut {
        return true;
    }
    // Our request has timed out, and a frozen process keeps its connections for a while. So a peer must also have
    // received data from it.
    let is_heard = peers
        .iter()
        .any(|peer| peer.after.received_from(id) > peer.before.received_from(id));
    // Followers only talk to the leader, though. Without the leader's metrics, the open connection has to be enough.
    let lacks_leader_metrics = has_quorum && peers.iter().all(|peer| peer.after.leader_commit().is_none());
    is_heard || lacks_leader_metrics
}

/// Asks one member for the cluster-wide facts: the alarms, the number of leases, and whether authentication is on.
async fn ask_cluster(options: &Options, contact: &mut Contact, cluster: &mut Cluster) -> Result<(), Error> {
    contact.log_in(options).await;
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
