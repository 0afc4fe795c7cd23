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
        let (mut cluster, contacts) = self.identify(options)?;
        examine(options, &mut cluster, contacts, self.began, depth).await;
        Ok(cluster)
    }
}

async fn examine(
    options: &Options,
    cluster: &mut Cluster,
    mut contacts: Vec<Contact>,
    start: Instant,
    depth: Depth<'_>,
) {
    let patience = options.patience;
    let has_leader = cluster
        .voters()
        .any(|member| member.status.as_ref().is_some_and(|status| status.leader != 0));
    let has_alarm = cluster.alarms.as_ref().is_some_and(|alarms| !alarms.is_empty());
    let is_whole = cluster
        .members
        .iter()
        .all(|member| member.status.is_some() || member.name.is_empty());
    // All remaining requests share one deadline, so that the timeouts of hanging members don't add up.
    let (window, deadline) = match depth {
        Depth::Glance => (Duration::ZERO, start + patience * 5 / 4),
        Depth::Full { window, announce, .. } => {
            let window = match has_leader && is_whole && !has_alarm && !cluster.may_lack_members {
                true => window,
                false => SHORT_WINDOW,
            };
            announce(window);
            (window, start + window.saturating_sub(SHORT_WINDOW) + patience * 2)
        }
    };
    let limited = |wanted: Duration| {
        wanted.min(
            deadline
                .saturating_duration_since(Instant::now())
                .max(patience / 4),
        )
    };
    let observed = contacts
        .iter_mut()
        .map(|contact| observe(options, contact, start + window, patience, &limited));
    let observations = join_all(observed).await;
    let has_quorum = observations.iter().any(|seen| seen.can_read);
    for (contact, seen) in contacts.iter().zip(&observations) {
        // Take the leader's commit index from its metrics. They were read after a linearizable read, which in turn came
        // after all our status requests. Raft therefore guarantees that this index is at least as high as the commit
        // index in any member's status.
        let commit = seen
            .after
            .as_ref()
            .ok()
            .filter(|_| seen.can_read)
            .and_then(Metrics::leader_commit);
        cluster.leader_commit = cluster.leader_commit.max(commit);
        if let Some(member) = cluster.members.iter_mut().find(|member| member.id == contact.id) {
            add_facts(member, contact, seen);
        }
    }
    cluster.space = contacts
        .iter()
        .find_map(|contact| contact.facts.as_ref()?.space.clone());
    // A member may have been reached at several URLs, and its refusals must count only once.
    let by_member = BTreeMap::from_iter(
        contacts
            .iter()
            .filter_map(|contact| Some((contact.id, contact.facts.as_ref()?))),
    );
    cluster.limits = limits::merge(by_member.into_values().flat_map(|facts| facts.limits.clone()));
    judge_silent_members(cluster, &contacts, has_quorum);
    let unanswered = cluster
        .members
        .iter_mut()
        .filter(|it| it.is_connected && it.silence == Silence::TimedOut);
    join_all(unanswered.map(|member| knock(member, patience / 8))).await;
    if let Depth::Full { compares_data, .. } = depth {
        ask_for_more(options, cluster, &mut contacts, &observations, &limited).await;
        if compares_data {
            compare_data(options, &mut contacts, cluster).await;
        }
        let readable = contacts
            .iter()
            .zip(&observations)
            .filter(|(_, seen)| seen.can_read);
        let readable = Vec::from_iter(readable.map(|(contact, _)| contact));
        let limit = if compares_data {
            options.timeout
        } else {
            limited(patience)
        };
        cluster.revision_drop = timeout(limit, find_revision_drop(&readable)).await.ok().flatten();
    }
    if cluster.alarms.is_none() {
        cluster.alarms = contacts.iter().find_map(Contact::alarms_in_status);
    }
    if let (None, Some(contact)) = (&cluster.alarms, contacts.first()) {
        let config = options.config(vec![contact.url.clone()]);
        cluster.alarms = pages::alarms(&config, limited(patience / 4)).await;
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
}

/// A member that runs but hasn't answered may be behind a firewall. If it accepts a connection, it is failing its clients.
async fn knock(member: &mut Member, limit: Duration) {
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
    limited: &impl Fn(Duration) -> Duration,
) {
    let patience = options.patience;
    let without_host = cluster
        .members
        .iter_mut()
        .filter(|member| member.host.is_none() && member.silence != Silence::TimedOut);
    join_all(without_host.map(|member| ask_pages(options, member, limited(patience / 4)))).await;

    let usable = contacts
        .iter_mut()
        .zip(observations)
        .find(|(contact, seen)| seen.can_read && contact.client.is_some());
    if let Some((contact, _)) = usable {
        let asked = within(limited(patience), ask_cluster(options, contact, cluster)).await;
        if asked.as_ref().is_err_and(Error::needs_login) {
            cluster.needs_login = Some(true);
        }
        // If `contact.obstacle` is set, it already explains the error (such as a failed login), so don't report it a
        // second time.
        if let Some(error) = asked.err().filter(|_| contact.obstacle.is_none()) {
            cluster.obstacles.push(match error.needs_login() {
                true => format!("The cluster was not fully checked, because {}.", contact::LOGIN),
                false => format!("The alarms or leases were not checked: {}.", error),
            });
        }
    }
}

/// Reads when a member's certificate expires. If the member runs etcd, also reads which unsafe flags it was started
/// with. Both work without Mainstay's own API.
async fn ask_pages(options: &Options, member: &mut Member, limit: Duration) {
    let advertised = options.config(member.client_urls.clone());
    let switches = async {
        // `/debug/vars` doesn't say which member served it, so we only read it at URLs where this member, and no other,
        // has answered.
        for url in member
            .reached_at
            .iter()
            .filter(|_| member.is_mainstay() == Some(false))
        {
            if let Some(switches) = pages::switches(&options.config(vec![url.clone()]), limit).await {
                return switches;
            }
        }
        BTreeMap::new()
    };
    let (certificate, switches) =
        join(pages::certificate(&advertised, limit), timeout(limit, switches)).await;
    (member.certificate, member.switches) = (certificate.ok().flatten(), switches.unwrap_or_default());
}

/// The second reading of a member, taken at the end of the observation window.
struct Observation {
    /// Whether a linearizable read succeeded just before we read the metrics in `after`.
    can_read: bool,
    after: Result<Metrics, Error>,
}

async fn observe(
    options: &Options,
    contact: &mut Contact,
    end: Instant,
    patience: Duration,
    limited: &impl Fn(Duration) -> Duration,
) -> Observation {
    let config = options.config(vec![contact.url.clone()]);
    if contact.clock.is_none() && contact.metrics.is_some() && end > Instant::now() + SHORT_WINDOW {
        contact.clock = within(patience, pages::clock(&config, patience))
            .await
            .ok()
            .flatten();
    }
    sleep_until(end).await;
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
        can_read: timeout(limited(patience * 3 / 4), read).await.unwrap_or(false),
        after: within(limited(patience), contact.reread(options)).await,
    }
}

/// Copies the facts that we gathered at one URL (`contact`) into `member`. A member may have been reached at several
/// URLs, such as its gRPC and HTTP ports. In that case, we keep the contact with the most facts.
fn add_facts(member: &mut Member, contact: &Contact, seen: &Observation) {
    let host = contact.facts.as_ref().and_then(|facts| facts.host.clone());
    // The first reading will do if the second one has failed.
    let after = seen.after.as_ref().ok().or(contact.metrics.as_ref());
    let metrics = contact.metrics.clone().zip(after.cloned());
    member.can_read = member.can_read.max(Some(seen.can_read));
    member.clock = member.clock.or(contact.clock);
    if (host.is_some(), metrics.is_some()) < (member.host.is_some(), member.metrics.is_some()) {
        return;
    }
    member.obstacle = match (&contact.obstacle, &seen.after) {
        (None, Err(error)) => Some(format!("it stopped responding during the checks: {}", error)),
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
fn judge_silent_members(cluster: &mut Cluster, contacts: &[Contact], has_quorum: bool) {
    let windows: Vec<Window> = cluster
        .members
        .iter()
        .filter_map(|member| member.metrics.clone())
        .collect();
    let sees_leader = windows
        .iter()
        .any(|window| window.after.leader_commit().is_some());
    let pages = || contacts.iter().filter_map(|contact| contact.facts.as_ref());
    let beating = BTreeSet::from_iter(pages().flat_map(|facts| &facts.heartbeats));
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
            // A journal's metrics don't say who is up, so we know nothing against a member that we couldn't look up.
            || cluster.has_journal && cluster.lacks_member_list
            || is_active && (is_heard || member.silence != Silence::TimedOut || (has_quorum && !sees_leader));
        if member.is_connected && !member.name.is_empty() {
            member.obstacle = Some(format!(
                "only its peers reach it ({}). Add a URL that leads to it from here to --endpoints",
                member.error
            ));
        }
    }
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
