//! The networking side of a membership change: observes the cluster and sends changes to its leader.
//!
//! [`Admin`] never decides on a change, and never retries one. After a failure, the caller observes the cluster again
//! and lets `plan` choose the next step.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::error::{self, Code, Status};
use api::etcdserverpb as pb;
use client::{Client, Config, Identity};
use futures_util::future::join_all;
use prost::Message;
use survey::pages::knock;
use types::{ClusterId, MemberId};

use crate::evidence::{self, Evidence};
use crate::observation::{Health, Member, Observation, Trends};
use crate::plan::{Change, is_loopback};

/// The time between two observations.
pub const PAUSE: Duration = Duration::from_millis(250);

/// The minimum time between two checks of the peer URLs, each of which may leave a line in the voters' logs.
const URL_CHECK_PAUSE: Duration = Duration::from_secs(2);

/// At most this many client URLs are taken from a member list.
const URLS_MAX: usize = 256;

/// Why an observation failed, or why a change was not confirmed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A failure that a retry may fix. If we were sending a change, the cluster may have applied it despite the error.
    #[error("{0}")]
    Temporary(String),
    /// The cluster rejected the user's credentials or denied permission.
    #[error("{0}")]
    Denied(String),
    /// The operator has to correct the endpoints or the TLS files.
    #[error("{0}")]
    Settings(String),
}

/// A client that stays in contact with one cluster, even as members are added and removed.
pub struct Admin {
    config: Config,
    request_timeout: Duration,
    /// The auth token, which all connections share. We can't log in on each connection, because a learner refuses
    /// logins.
    token: Option<Identity>,
    /// Whether we must log in again before the next observation. Until then we keep using the old token. A member that
    /// has just received a snapshot may reject that token, but the leader still accepts it.
    must_log_in: bool,
    /// The cluster ID that the first observation found.
    cluster_id: Option<ClusterId>,
    /// The client URLs in the last member list.
    listed_urls: BTreeSet<String>,
    /// A client URL at which each member has responded in the last observation.
    answered_at: BTreeMap<MemberId, String>,
    /// What [`Admin::check_peer_urls`] has last found, and when.
    stale_urls: Option<String>,
    urls_checked_at: Option<Instant>,
    leader_url: String,
    /// The leader's name and ID, for messages.
    leader_label: String,
    trends: Trends,
    start: Instant,
}

/// The status of the server at each URL.
type Probes = BTreeMap<String, Result<pb::StatusResponse, CallError>>;

impl Admin {
    /// A client that begins with the endpoints of `config`, and learns the others from the member list.
    pub fn new(config: Config, request_timeout: Duration) -> Admin {
        Admin {
            config,
            request_timeout,
            token: None,
            must_log_in: true,
            cluster_id: None,
            listed_urls: BTreeSet::new(),
            answered_at: BTreeMap::new(),
            stale_urls: None,
            urls_checked_at: None,
            leader_url: String::new(),
            leader_label: String::new(),
            trends: Trends::default(),
            start: Instant::now(),
        }
    }

    /// Reads the status of all members, and then the leader's member list. If the caller is itself a member, it passes
    /// its `own` status, because it may be unable to reach its own advertised URLs.
    ///
    /// # Errors
    /// If no leader with a quorum responds, or the endpoints belong to several clusters.
    pub async fn observe(&mut self, own: Option<pb::StatusResponse>) -> Result<Observation, Error> {
        // Take the trends out of `self`, so that they are discarded if this observation fails. After a failure, we
        // wouldn't know what state the members were in during that time.
        let mut trends = std::mem::take(&mut self.trends);
        if let Some(header) = own.as_ref().and_then(|own| own.header.as_ref()) {
            self.cluster_id = Some(ClusterId(header.cluster_id));
        }
        self.log_in().await?;
        let now = self.start.elapsed();
        let mut probes = Probes::new();
        self.probe(&mut probes).await;
        let found = self.read_members(&mut probes).await;
        if probes
            .values()
            .any(|probe| probe.as_ref().is_err_and(CallError::needs_login))
        {
            self.must_log_in = true;
        }
        let (cluster_id, leader, members) = found?;
        let status_of = |member: &pb::Member| {
            let mut all = own.iter().chain(probes.values().flatten());
            all.find(|status| ids(status) == (cluster_id, MemberId(member.id)))
        };
        let is_candidate = |member: &pb::Member| member.is_learner && !MemberId(member.id).is_replica();
        let active = match members
            .iter()
            .any(|member| is_candidate(member) || status_of(member).is_none())
        {
            true => self.active_peers(MemberId(leader.leader)).await,
            false => None,
        };
        // A learner behind a firewall catches up over the connections that it opens itself. As a voter, it would make the
        // leader refuse all further members.
        let is_out_of_reach = |member: &pb::Member| {
            is_candidate(member)
                && active
                    .as_ref()
                    .is_some_and(|active| !active.contains(&MemberId(member.id)))
        };
        let members = members.iter().map(async |member| {
            let status = match status_of(member) {
                Some(_) if is_out_of_reach(member) => Err(Health::Unwell(format!(
                    "the leader can't connect to {}",
                    member.peer_ur_ls.join(",")
                ))),
                Some(status) => Ok(status.clone()),
                None => Err(self.health_without_status(member, &probes, active.as_ref()).await),
            };
            (member.clone(), status)
        });
        let members = trends.rate(&leader, join_all(members).await, now);
        self.trends = trends;
        let answers =
            (probes.iter()).filter_map(|(url, probe)| Some((ids(probe.as_ref().ok()?).1, url.clone())));
        self.answered_at = answers.collect();
        let listed = members.iter().find(|member| member.id.0 == leader.leader);
        self.leader_label = listed.map(ToString::to_string).unwrap_or_default();
        Ok(Observation {
            cluster_id,
            leader: MemberId(leader.leader),
            members,
            used_bytes: leader
                .errors
                .is_empty()
                .then_some(leader.db_size_in_use.unsigned_abs()),
            program: self.program(),
        })
    }

    fn program(&self) -> String {
        program_for(&self.config)
    }

    /// Reads the leader's metrics to find out which members it is connected to. Returns `None` if the leader's client
    /// URL doesn't serve metrics.
    async fn active_peers(&self, leader: MemberId) -> Option<BTreeSet<MemberId>> {
        let config = Config {
            endpoints: vec![self.leader_url.clone()],
            ..self.config.clone()
        };
        let page = tokio::time::timeout(self.request_timeout, client::page::get(&config, "/metrics")).await;
        evidence::active_peers(&page.ok()?.ok()?, leader)
    }

    async fn health_without_status(
        &self,
        member: &pb::Member,
        probes: &Probes,
        active: Option<&BTreeSet<MemberId>>,
    ) -> Health {
        let reason = match why_silent(member, probes) {
            Ok(reason) => reason,
            Err(health) => return health,
        };
        if let Some(active) = active {
            let is_connected = active.contains(&MemberId(member.id));
            return Evidence::OfLeader { is_connected }.health(reason);
        }
        let is_unexplained = |url: &&String| !matches!(probes.get(*url), Some(Ok(_)));
        let urls = member
            .client_ur_ls
            .iter()
            .filter(is_unexplained)
            .chain(&member.peer_ur_ls);
        let open = self.open_url(urls).await;
        Evidence::OfPorts { open }.health(reason)
    }

    /// The first of `urls` at which any process accepts connections, even if it then doesn't respond.
    async fn open_url(&self, urls: impl Iterator<Item = &String>) -> Option<String> {
        let limit = self.config.dial_timeout.max(Duration::from_secs(1));
        let knocks =
            (urls.take(URLS_MAX)).map(async |url| knock(url, limit).await.ok().map(|()| url.clone()));
        join_all(knocks).await.into_iter().flatten().next()
    }

    /// Checks that a new member at `new_urls` would find the voters at the peer URLs in the member list. The list keeps
    /// the URLs of a member's first start, and a lone member never notices that they are out of date.
    ///
    /// # Errors
    /// If a voter has certainly moved. The text ends with the command that corrects the list. We don't send that request
    /// ourselves, because the mistake may just as well be in the voter's settings.
    pub async fn check_peer_urls(&mut self, cluster: &Observation, new_urls: &[String]) -> Result<(), Error> {
        if (self.urls_checked_at).is_none_or(|at| at.elapsed() >= URL_CHECK_PAUSE) {
            let found = join_all(
                cluster
                    .voters()
                    .map(|voter| self.stale_peer_urls(voter, new_urls)),
            )
            .await;
            self.stale_urls = found.into_iter().flatten().next();
            self.urls_checked_at = Some(Instant::now());
        }
        self.stale_urls.clone().map(Error::Temporary).map_or(Ok(()), Err)
    }

    /// Explains what to do if a voter's listed peer URLs don't work while those in its settings do. A closed port alone
    /// proves nothing, because a firewall may keep this machine away from all peer ports.
    async fn stale_peer_urls(&self, voter: &Member, new_urls: &[String]) -> Option<String> {
        let config = Config {
            endpoints: vec![self.answered_at.get(&voter.id)?.clone()],
            ..self.config.clone()
        };
        let works = async |urls: &[String]| {
            (!is_loopback(urls) || is_loopback(new_urls)) && self.open_url(urls.iter()).await.is_some()
        };
        if works(&voter.peer_urls).await {
            return None;
        }
        let host = tokio::time::timeout(self.request_timeout, survey::host(&config, voter.id))
            .await
            .ok()??;
        let own = &host.advertised_peer_urls;
        // The flag is ignored after the first start, so it may have been left at a default that leads to another server.
        let is_unset = own == &["http://localhost:2380"] && *own != host.listen_peer_urls;
        (!is_unset && !voter.has_any_of(own) && works(own).await).then(|| {
            format!(
                "{voter} now has the peer URL {}, but a new member would look for it at {}; to correct the member list, \
                 run: {} member update {:x} --peer-urls={}",
                own.join(","),
                voter.peer_urls.join(","),
                self.program(),
                voter.id,
                installation::quote(&own.join(","))
            )
        })
    }

    /// Sends a change to the leader from the last observation. We can't go through a follower, because some etcd
    /// releases forward a promotion without the user's identity (etcd issue 20757).
    ///
    /// # Errors
    /// If the leader has not confirmed the change, or a new member would fail [`Admin::check_peer_urls`].
    pub async fn apply(&mut self, change: &Change, cluster: &Observation) -> Result<(), Error> {
        if let Change::Add(urls) | Change::AddReplica(urls) = change {
            self.check_peer_urls(cluster, urls).await?;
        }
        let url = self.leader_url.clone();
        let result: Result<(), CallError> = match *change {
            Change::Add(ref urls) => {
                let request = pb::MemberAddRequest {
                    peer_ur_ls: urls.clone(),
                    is_learner: true,
                };
                self.call(&url, "Cluster/MemberAdd", &request).await
            }
            Change::AddReplica(ref urls) => {
                let request = pb::MemberAddRequest {
                    peer_ur_ls: [&[api::url::REPLICA_MARKER.to_owned()], &urls[..]].concat(),
                    is_learner: true,
                };
                match self.call(&url, "Cluster/MemberAdd", &request).await {
                    Err(error) if error.is_one_of(&[error::MEMBER_BAD_URLS]) => {
                        return Err(Error::Settings(format!(
                            "read replicas need Mainstay on every member, but {} runs etcd; \
                             upgrade it first",
                            self.leader_label
                        )));
                    }
                    // Mainstay's own refusals say what to do.
                    Err(CallError::Request(status))
                        if status.code == Code::FailedPrecondition
                            && error::from_message(&status.message).is_none() =>
                    {
                        return Err(Error::Settings(status.message.replacen("mainstay: ", "", 1)));
                    }
                    result => result,
                }
            }
            Change::Promote(MemberId(id)) => {
                self.call(&url, "Cluster/MemberPromote", &pb::MemberPromoteRequest { id })
                    .await
            }
            Change::Remove(MemberId(id)) => {
                self.call(&url, "Cluster/MemberRemove", &pb::MemberRemoveRequest { id })
                    .await
            }
            Change::TransferLeadership(MemberId(target_id)) => {
                self.call(
                    &url,
                    "Maintenance/MoveLeader",
                    &pb::MoveLeaderRequest { target_id },
                )
                .await
            }
        };
        result.map_err(|error| self.failure(&url, &error))
    }

    /// Returns the cluster ID, the status of the leader and its member list.
    async fn read_members(
        &mut self,
        probes: &mut Probes,
    ) -> Result<(ClusterId, pb::StatusResponse, Vec<pb::Member>), Error> {
        let cluster_id = self.identify(probes)?;
        let (url, status) =
            best_voter(probes, cluster_id).or_else(|error| a_replica(probes, cluster_id).ok_or(error))?;
        if self.listed_urls.is_empty() || !leads(&status) {
            self.list(&url, false).await?;
            self.probe(probes).await;
        }
        let (url, status) = best_voter(probes, cluster_id)?;
        if !leads(&status) {
            return Err(Error::Temporary(match status.leader {
                0 => "the cluster has no leader; more than half of its voters must run".to_owned(),
                id => format!("the leader {id:x} does not respond at its client URLs"),
            }));
        }
        let members = self.list(&url, true).await?;
        self.probe(probes).await;
        (self.cluster_id, self.leader_url) = (Some(cluster_id), url);
        Ok((cluster_id, status, members))
    }

    /// Returns the ID of the cluster. The endpoints must agree on it.
    fn identify(&mut self, probes: &Probes) -> Result<ClusterId, Error> {
        if let Some(id) = self.cluster_id.filter(|id| best_voter(probes, *id).is_ok()) {
            return Ok(id);
        }
        let mut clusters = BTreeMap::new();
        let mut reasons = Vec::new();
        for url in self.config.endpoints.clone() {
            match probes.get(&url) {
                Some(Ok(status)) => drop(clusters.insert(ids(status).0, url)),
                // Fail if an endpoint refuses the user. We can't learn its cluster ID, so it might belong to a
                // different cluster than the endpoints that did respond.
                Some(Err(error)) if error.needs_login() || error.is_final() => {
                    return Err(self.failure(&url, error));
                }
                Some(Err(error)) => reasons.push(error.text(&url)),
                None => {}
            }
        }
        match (clusters.pop_first(), clusters.pop_first()) {
            (None, _) => Err(no_response(&reasons)),
            (Some((id, _)), None) => Ok(self.cluster_id.unwrap_or(id)),
            (Some((_, one)), Some((_, other))) => Err(Error::Settings(format!(
                "{one} and {other} belong to different clusters; list the members of one cluster only"
            ))),
        }
    }

    async fn list(&mut self, url: &str, linearizable: bool) -> Result<Vec<pb::Member>, Error> {
        let list = self
            .call(url, "Cluster/MemberList", &pb::MemberListRequest { linearizable })
            .await;
        let list: pb::MemberListResponse = list.map_err(|error| self.failure(url, &error))?;
        let urls = list.members.iter().flat_map(|member| &member.client_ur_ls);
        self.listed_urls = urls
            .filter(|url| !self.config.would_expose_login(url))
            .take(URLS_MAX)
            .cloned()
            .collect();
        Ok(list.members)
    }

    fn urls(&self) -> BTreeSet<String> {
        self.config
            .endpoints
            .iter()
            .chain(&self.listed_urls)
            .cloned()
            .collect()
    }

    /// Adds the status of each known URL that is not in `probes` yet.
    async fn probe(&self, probes: &mut Probes) {
        let mut urls = self.urls();
        urls.retain(|url| !probes.contains_key(url));
        let request = pb::StatusRequest {};
        let found = join_all(
            urls.iter()
                .map(|url| self.call(url, "Maintenance/Status", &request)),
        )
        .await;
        probes.extend(urls.into_iter().zip(found));
    }

    async fn log_in(&mut self) -> Result<(), Error> {
        if !self.must_log_in {
            return Ok(());
        }
        let Some(Identity::User(name, password)) = self.config.identity.clone() else {
            self.token = self.config.identity.clone();
            return Ok(());
        };
        self.token = None;
        let request = pb::AuthenticateRequest { name, password };
        let mut reasons = Vec::new();
        for url in self.urls() {
            match self.call(&url, "Auth/Authenticate", &request).await {
                Ok(pb::AuthenticateResponse { token, .. }) => {
                    (self.token, self.must_log_in) = (Some(Identity::Token(token)), false);
                    break;
                }
                Err(error) if error.is_one_of(&[error::AUTH_NOT_ENABLED]) => self.must_log_in = false,
                Err(error) if error.is_final() => return Err(self.failure(&url, &error)),
                Err(error) => reasons.push(error.text(&url)),
            }
        }
        match self.must_log_in {
            true => Err(no_response(&reasons)),
            false => Ok(()),
        }
    }

    /// Sends a request over a new connection, so that each observation also shows whether the server still accepts
    /// connections.
    async fn call<R: Message + Default>(
        &self,
        url: &str,
        method: &str,
        request: &impl Message,
    ) -> Result<R, CallError> {
        let config = Config {
            endpoints: vec![url.to_owned()],
            identity: self.token.clone(),
            ..self.config.clone()
        };
        let call = async {
            let client = Client::connect(&config, None)
                .await
                .map_err(CallError::Connection)?;
            let response = client.unary(&format!("/etcdserverpb.{method}"), request).await;
            R::decode(response.map_err(CallError::Request)?)
                .map_err(|error| CallError::Request(Status::with(Code::Internal, error.to_string())))
        };
        let limit = config.dial_timeout.saturating_add(self.request_timeout);
        tokio::time::timeout(limit, call)
            .await
            .unwrap_or(Err(CallError::Request(error::TIMEOUT)))
    }

    fn failure(&mut self, url: &str, error: &CallError) -> Error {
        let text = error.text(url);
        match error {
            CallError::Connection(client::Error::Settings(_)) => Error::Settings(text),
            _ if error.needs_login() && matches!(self.config.identity, Some(Identity::User(..))) => {
                self.must_log_in = true;
                Error::Temporary(text)
            }
            _ if error.needs_login() || error.is_final() => Error::Denied(text),
            _ if error.is_one_of(&[error::UNHEALTHY]) => Error::Temporary(
                "the leader accepts the change when the voters have been connected for 5 s; other lost voters must be removed first".to_owned(),
            ),
            _ if error.is_one_of(&[error::TOO_MANY_LEARNERS]) => Error::Temporary(format!(
                "another learner must be promoted or removed first; to see it, run: {} member list -w table",
                self.program()
            )),
            _ if error.is_one_of(&[error::MEMBER_NOT_LEARNER]) => {
                Error::Temporary("the member list doesn't show the promotion yet".to_owned())
            }
            _ => Error::Temporary(text),
        }
    }
}

enum CallError {
    Connection(client::Error),
    Request(Status),
}

impl CallError {
    /// Whether this is one of the `known` errors. The prefix of the message is ignored, because etcd's membership calls
    /// pass on errors from its `auth` package, which have a different prefix.
    fn is_one_of(&self, known: &[Status]) -> bool {
        let CallError::Request(status) = self else {
            return false;
        };
        known.iter().any(|known| {
            status
                .message
                .ends_with(known.message.trim_start_matches("etcdserver"))
        })
    }

    fn needs_login(&self) -> bool {
        self.is_one_of(&[
            error::USER_EMPTY,
            error::INVALID_AUTH_TOKEN,
            error::AUTH_OLD_REVISION,
        ])
    }

    fn is_final(&self) -> bool {
        matches!(self, CallError::Connection(client::Error::Settings(_)))
            || self.is_one_of(&[
                error::AUTH_FAILED,
                error::PERMISSION_DENIED,
                error::USER_NOT_FOUND,
            ])
    }

    fn text(&self, url: &str) -> String {
        match self {
            CallError::Connection(client::Error::TimedOut { last }) => last.clone(),
            CallError::Connection(error) => error.to_string(),
            CallError::Request(status) => format!("{url}: {}", status.message),
        }
    }
}

fn no_response(reasons: &[String]) -> Error {
    Error::Temporary(format!("no member responds: {}", reasons.join("; ")))
}

/// The cluster ID and the member ID.
fn ids(status: &pb::StatusResponse) -> (ClusterId, MemberId) {
    status
        .header
        .as_ref()
        .map_or((ClusterId(0), MemberId::NONE), |header| {
            (ClusterId(header.cluster_id), MemberId(header.member_id))
        })
}

fn leads(status: &pb::StatusResponse) -> bool {
    status.leader != 0 && MemberId(status.leader) == ids(status).1
}

/// The URL and status of the leader with the highest term among those that responded. If no leader responded, returns
/// another voter.
fn best_voter(probes: &Probes, cluster_id: ClusterId) -> Result<(String, pb::StatusResponse), Error> {
    let all = probes
        .iter()
        .filter_map(|(url, probe)| Some((url, probe.as_ref().ok()?)));
    all.filter(|(_, status)| ids(status).0 == cluster_id && !status.is_learner)
        .max_by_key(|(_, status)| (leads(status), status.raft_term))
        .map(|(url, status)| (url.clone(), status.clone()))
        .ok_or_else(|| Error::Temporary(format!("no voter of the cluster {cluster_id:x} responds")))
}

/// The URL and status of a read replica, which unlike other learners can tell us where the voters are.
fn a_replica(probes: &Probes, cluster_id: ClusterId) -> Option<(String, pb::StatusResponse)> {
    probes.iter().find_map(|(url, probe)| {
        let status = probe.as_ref().ok()?;
        (ids(status).0 == cluster_id && ids(status).1.is_replica()).then(|| (url.clone(), status.clone()))
    })
}

/// Explains why a member reported no status at any of its client URLs.
///
/// Returns `Ok` with the reason if the member may be down. Returns `Err` with the member's health if we already know
/// that it must not count as down. For example, a server that refuses our certificate or request may well be that
/// member.
fn why_silent(member: &pb::Member, probes: &Probes) -> Result<String, Health> {
    let mut reason = None;
    for url in &member.client_ur_ls {
        match probes.get(url) {
            None => {}
            Some(Ok(_)) => reason = Some(format!("{url} belongs to another server")),
            Some(Err(error @ CallError::Connection(client::Error::TimedOut { .. }))) => {
                reason = Some(error.text(url))
            }
            Some(Err(error)) => return Err(Health::Unwell(error.text(url))),
        }
    }
    match reason {
        None if !member.client_ur_ls.is_empty() => {
            Err(Health::Unwell("it has no client URL with TLS".to_owned()))
        }
        reason => Ok(reason.unwrap_or_default()),
    }
}

/// The start of a shell command that connects with the settings in `config`, to be followed by words such as `member
/// list`. It never contains a password.
///
/// The settings are passed as environment variables, because `etcdctl` refuses a flag if the shell has already exported
/// the corresponding variable.
pub fn program_for(config: &Config) -> String {
    let tls = &config.security.info;
    let has_tls = !config.endpoints.iter().all(|url| url.starts_with("http://"));
    let if_tls = |value: &str| if has_tls { value.to_owned() } else { String::new() };
    let user = match &config.identity {
        Some(Identity::User(name, _)) => name.clone(),
        _ => String::new(),
    };
    let variables = [
        ("ENDPOINTS", config.endpoints.join(",")),
        ("CACERT", if_tls(&tls.trusted_ca_file)),
        ("CERT", if_tls(&tls.cert_file)),
        ("KEY", if_tls(&tls.key_file)),
        (
            "INSECURE_SKIP_TLS_VERIFY",
            if_tls(if tls.insecure_skip_verify { "true" } else { "" }),
        ),
        ("USER", user),
    ];
    let set = variables.iter().filter(|(_, value)| !value.is_empty());
    let set = set.map(|(name, value)| format!("ETCDCTL_{name}={} ", installation::quote(value)));
    set.collect::<String>() + "mainstay ctl"
}
