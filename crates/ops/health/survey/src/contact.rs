//! Contacts one URL and finds out which member answers there. With port mappings, load balancers and stale addresses,
//! that may not be the member that advertises the URL, so every fact is filed under the member ID that came with it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::error::AUTH_NOT_ENABLED;
use api::etcdserverpb as pb;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use client::{Client, Identity, REQUIRE_LEADER};
use doctor::{Access, ClockOffset, EXAMINE_METHOD, Listed, Metrics, PageFacts};
use fence::{Difference, Position};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};
use types::{ClusterId, MemberId};

use crate::error::Error;
use crate::{Options, pages};

/// The maximum number of times that we request a page. We retry when the response comes from a different member than
/// the one we want, which can happen behind a load balancer.
const PAGE_TRIES: usize = 12;

pub(crate) const LOGIN: &str =
    "it needs a login. Give --user=root, or a client certificate of a user with the role root";

/// A member that has responded.
#[derive(Default)]
pub(crate) struct Contact {
    pub url: String,
    pub id: MemberId,
    /// The member's cluster ID. `None` if the URL serves only HTTP and not gRPC.
    pub cluster_id: Option<u64>,
    /// See [`Position::process`].
    pub process: Option<u64>,
    pub status: Option<pb::StatusResponse>,
    pub members: Vec<Listed>,
    pub facts: Option<PageFacts>,
    pub metrics: Option<Metrics>,
    pub clock: Option<ClockOffset>,
    /// Why some of this member's facts are missing. The text is a sentence fragment that the report inserts into a
    /// longer message.
    pub obstacle: Option<String>,
    pub client: Option<Client>,
    token: Option<String>,
    /// Whether the member supports [`EXAMINE_METHOD`].
    has_call: bool,
}

/// Asks one member about its machine and its settings. Returns `None` if it runs etcd, if our user isn't root, or if
/// another member responds at the endpoint of `config`.
pub async fn host(config: &client::Config, id: MemberId) -> Option<doctor::Host> {
    let anonymous = client::Config {
        identity: None,
        ..config.clone()
    };
    let contact = Contact {
        client: Some(Client::connect(&anonymous, None).await.ok()?),
        ..Contact::default()
    };
    let page = contact.examine(config.identity.as_ref()).await.ok()?;
    let host = (page["member_id"] == id.0).then(|| &page["facts"]["host"])?;
    serde_json::from_value(host.clone()).ok()
}

/// Gathers facts from whichever member answers at `url`. If `is_known` returns true for it, stops after
/// identifying it.
pub(crate) async fn contact(
    options: &Options,
    url: &str,
    deadline: Instant,
    is_known: impl Fn(&Contact) -> bool,
) -> Result<Contact, Error> {
    let mut contact = Contact {
        url: url.to_owned(),
        ..Contact::default()
    };
    let gathered = timeout_at(deadline, contact.gather(options, deadline, is_known)).await;
    match gathered.unwrap_or(Err(Error::TimedOut)) {
        Err(error) if contact.id == MemberId::NONE || error.is_fatal() => return Err(error),
        Err(error) => contact.obstacle = Some(format!("a request has failed: {}", error)),
        Ok(()) => {}
    }
    if contact.status.is_none() {
        contact.status = contact.metrics.as_ref().and_then(Metrics::status);
        // The metrics only say whether there is a leader, but not who it is.
        if let Some((status, facts)) = contact.status.as_mut().zip(contact.facts.as_ref())
            && status.leader == doctor::SOME_LEADER
            && facts.leader != MemberId::NONE
        {
            status.leader = facts.leader.0;
        }
    }
    Ok(contact)
}

/// The `authorization` metadata with which Mainstay's own gRPC methods authenticate.
pub fn authorization(identity: &Identity) -> String {
    match identity {
        Identity::User(name, password) => format!("Basic {}", BASE64.encode(format!("{name}:{password}"))),
        Identity::Token(token) => format!("Bearer {token}"),
    }
}

impl Contact {
    /// Returns proof that the two members belong to separate clusters.
    pub(crate) fn difference(&self, other: &Contact) -> Option<Difference> {
        self.position()?.difference(&other.position()?)
    }

    /// Whether the member has a leader and isn't fenced.
    pub(crate) fn accepts_writes(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.leader != 0)
            && !self.metrics.as_ref().is_some_and(Metrics::is_fenced)
    }

    /// The alarms that etcd lists among the errors of its status, as in `memberID:7 alarm:NOSPACE`. `None` if there are
    /// none, since a status that we have pieced together from metrics has no errors either.
    pub(crate) fn alarms_in_status(&self) -> Option<Vec<(MemberId, pb::AlarmType)>> {
        let parse = |error: &String| {
            let field = |name| error.split_whitespace().find_map(|word| word.strip_prefix(name));
            let id = field("memberID:").and_then(|id| id.parse().ok());
            Some((
                MemberId(id.unwrap_or(0)),
                pb::AlarmType::from_str_name(field("alarm:")?)?,
            ))
        };
        let alarms = Vec::from_iter(self.status.as_ref()?.errors.iter().filter_map(parse));
        (!alarms.is_empty()).then_some(alarms)
    }

    fn position(&self) -> Option<Position<'_>> {
        let host = self.facts.as_ref().and_then(|facts| facts.host.as_ref());
        Some(Position {
            cluster_id: ClusterId(self.cluster_id?),
            id: self.id,
            process: self.process,
            // A status doesn't read its index and its revision at the same moment.
            applied: None,
            evicted: host.map_or(&[], |host| &host.evicted),
        })
    }

    async fn gather(
        &mut self,
        options: &Options,
        deadline: Instant,
        is_known: impl Fn(&Contact) -> bool,
    ) -> Result<(), Error> {
        let mut config = options.config(vec![self.url.clone()]);
        // Connect without logging in, because a login would hang if the cluster has no quorum. We need no dial timeout
        // either, since `deadline` already limits the wait.
        (config.identity, config.dial_timeout) = (None, Duration::ZERO);
        let mut of_grpc = None;
        match Client::connect(&config, None).await {
            Ok(client) => self.client = Some(client),
            Err(error) => of_grpc = Some(Error::from(error)),
        }
        let sent = SystemTime::now();
        if let Ok(mut page) = self.examine(None).await {
            self.has_call = true;
            self.id = MemberId(page["member_id"].as_u64().unwrap_or_default());
            self.process = page["process"].as_u64();
            self.cluster_id = page["cluster_id"].as_u64();
            let now =
                UNIX_EPOCH.checked_add(Duration::from_millis(page["now_ms"].as_u64().unwrap_or_default()));
            self.clock =
                now.map(|now| ClockOffset::measured(sent, now, SystemTime::now(), Duration::from_millis(1)));
            if is_known(self) {
                return Ok(());
            }
            if page["access"] != "root" && options.identity_at(&self.url).is_some() {
                page = self.examine(options.identity_at(&self.url)).await?;
            }
            self.take_page(page)?;
        } else if self.client.is_some() {
            of_grpc = self.ask_as_etcd(options, deadline).await.err();
            if let Some(fatal) = of_grpc.take_if(|error| error.is_fatal()) {
                return Err(fatal);
            }
            if self.id != MemberId::NONE && is_known(self) {
                return Ok(());
            }
        }
        if self.metrics.is_some() {
            return Ok(());
        }
        match self.read_metrics(options).await {
            Ok(metrics) => {
                self.id = metrics.member_id().unwrap_or_default();
                self.process = self.process.or(metrics.started().map(f64::to_bits));
                if metrics.is_mainstay() && !self.has_call {
                    self.facts = pages::facts(&config, options.timeout).await;
                    if self.facts.is_none() {
                        self.obstacle = Some(format!("{} serves only metrics. Add its client URL to --endpoints", self.url));
                    }
                }
                self.metrics = Some(metrics);
            }
            Err(waiting @ Error::Waiting(_)) => return Err(waiting),
            Err(error) if self.id == MemberId::NONE => return Err(of_grpc.unwrap_or(error)),
            Err(error) => drop(self.obstacle.get_or_insert(format!(
                "{} has no metrics ({}). If the member has --listen-client-http-urls, add that URL or a metrics URL to --endpoints",
                self.url, error
            ))),
        }
        if let Some(error) = of_grpc {
            self.obstacle.get_or_insert(match error.needs_login() {
                true => LOGIN.to_owned(),
                false => format!("its gRPC requests fail: {}", error),
            });
        }
        Ok(())
    }

    fn take_page(&mut self, mut page: Value) -> Result<(), Error> {
        self.facts = serde_json::from_value(page["facts"].take()).ok();
        self.metrics = page["metrics"].as_str().map(Metrics::parse);
        let has_host = self.facts.as_ref().is_some_and(|facts| facts.host.is_some());
        self.obstacle = match (
            page["refusal"].as_str(),
            serde_json::from_value(page["access"].clone()),
        ) {
            (Some(text), _) if page["is_wrong_password"] == true => {
                return Err(Error::WrongPassword(text.to_owned()));
            }
            (Some(text), _) => Some(format!(
                "it has refused the request: {}",
                text.trim_end_matches('.')
            )),
            (_, Ok(Access::Root)) if has_host => None,
            (_, Ok(Access::Root)) => Some(
                "its own checks have not finished. The disk with its data or certificates may hang"
                    .to_owned(),
            ),
            (_, Ok(Access::User)) => {
                Some("only the role root may see its machine and settings. Give --user=root".to_owned())
            }
            _ => Some(LOGIN.to_owned()),
        };
        Ok(())
    }

    /// Gathers facts through etcd's standard API, for members that run etcd.
    async fn ask_as_etcd(&mut self, options: &Options, deadline: Instant) -> Result<(), Error> {
        let mut login_error = None;
        match options.identity_at(&self.url) {
            Some(Identity::Token(token)) => self.token = Some(token.clone()),
            Some(Identity::User(name, password)) => {
                let request = pb::AuthenticateRequest {
                    name: name.clone(),
                    password: password.clone(),
                };
                // Give the login only half of the remaining time, to leave some for requests that may work without it.
                let now = Instant::now();
                let login = self.ask::<pb::AuthenticateResponse>("Auth/Authenticate", &request, true);
                match timeout_at(now + (deadline - now) / 2, login).await {
                    Ok(Ok(response)) => self.token = Some(response.token),
                    Ok(Err(error)) if error.is(&AUTH_NOT_ENABLED) => {}
                    Ok(Err(error)) if error.is_fatal() => return Err(error),
                    Ok(Err(error)) => login_error = Some(error),
                    Err(_) => login_error = Some(Error::Failed("the login has timed out".to_owned())),
                }
            }
            None => {}
        }
        let request = pb::MemberListRequest { linearizable: false };
        if let Ok(list) = self
            .ask::<pb::MemberListResponse>("Cluster/MemberList", &request, false)
            .await
        {
            if !list.members.is_empty() && list.members.iter().all(|member| member.id == 0) {
                return Err(Error::Proxy);
            }
            let listed = |member: pb::Member| Listed {
                id: MemberId(member.id),
                name: member.name,
                peer_urls: member.peer_ur_ls,
                client_urls: member.client_ur_ls,
                is_learner: member.is_learner,
            };
            self.members = list.members.into_iter().map(listed).collect();
        }
        let status = self
            .ask::<pb::StatusResponse>("Maintenance/Status", &pb::StatusRequest {}, false)
            .await;
        let status = status.map_err(|error| login_error.unwrap_or(error))?;
        let header = status.header.unwrap_or_default();
        (self.id, self.cluster_id, self.status) =
            (MemberId(header.member_id), Some(header.cluster_id), Some(status));
        Ok(())
    }

    /// Reads the metrics again, and updates the facts that come with them.
    pub(crate) async fn reread(&mut self, options: &Options) -> Result<Metrics, Error> {
        if !(self.has_call && self.facts.is_some()) {
            return self.read_metrics(options).await;
        }
        let before = self.metrics.clone();
        let page = self.examine(options.identity_at(&self.url)).await?;
        self.take_page(page)?;
        let after = std::mem::replace(&mut self.metrics, before);
        after.ok_or_else(|| Error::Failed("it no longer shows its metrics".to_owned()))
    }

    async fn read_metrics(&self, options: &Options) -> Result<Metrics, Error> {
        let config = options.config(vec![self.url.clone()]);
        for _ in 0..PAGE_TRIES {
            let metrics = Metrics::parse(
                &pages::page(&config, "/metrics", options.timeout.max(options.patience))
                    .await?
                    .body,
            );
            match metrics.member_id() {
                Some(id) if self.id == MemberId::NONE || id == self.id => return Ok(metrics),
                Some(_) => {}
                None => break,
            }
        }
        Err(Error::Failed("/metrics is not that of the member".to_owned()))
    }

    async fn examine(&self, identity: Option<&Identity>) -> Result<Value, Error> {
        let authorization = identity.map(authorization);
        let metadata = Vec::from_iter(authorization.as_deref().map(|value| ("authorization", value)));
        let page = self.call(EXAMINE_METHOD, &(), &metadata).await?;
        let page = serde_json::from_slice::<Value>(&page)
            .ok()
            .filter(|page| page["member_id"].is_u64());
        page.ok_or_else(|| Error::Failed("the response is not that of a member".to_owned()))
    }

    /// Makes the cheapest linearizable read, and returns the header of the response.
    pub(crate) async fn read_linearizably(&self) -> Result<pb::ResponseHeader, Error> {
        let request = pb::RangeRequest {
            key: vec![0].into(),
            count_only: true,
            ..pb::RangeRequest::default()
        };
        let response: pb::RangeResponse = self.ask("KV/Range", &request, true).await?;
        (response.header).ok_or_else(|| Error::Failed("the answer has no header".to_owned()))
    }

    /// Sends a request of etcd's API. With `needs_leader`, it fails at once if the member knows no leader.
    pub(crate) async fn ask<M: prost::Message + Default>(
        &self,
        method: &str,
        request: &impl prost::Message,
        needs_leader: bool,
    ) -> Result<M, Error> {
        self.ask_with(method, request, needs_leader.then_some(REQUIRE_LEADER))
            .await
    }

    pub(crate) async fn ask_with<M: prost::Message + Default>(
        &self,
        method: &str,
        request: &impl prost::Message,
        header: Option<(&str, &str)>,
    ) -> Result<M, Error> {
        let token = self.token.as_deref().map(|token| ("token", token));
        let metadata = Vec::from_iter(token.into_iter().chain(header));
        let response = self
            .call(&format!("/etcdserverpb.{method}"), request, &metadata)
            .await?;
        M::decode(response).map_err(|error| Error::Failed(format!("the answer cannot be decoded: {error}")))
    }

    /// Logs in before using etcd's standard API. We may not have a token yet, because [`EXAMINE_METHOD`] doesn't need
    /// one.
    pub(crate) async fn log_in(&mut self, options: &Options) {
        match options.identity_at(&self.url) {
            Some(Identity::User(name, password)) if self.token.is_none() => {
                let request = pb::AuthenticateRequest {
                    name: name.clone(),
                    password: password.clone(),
                };
                let response = self
                    .ask::<pb::AuthenticateResponse>("Auth/Authenticate", &request, true)
                    .await;
                self.token = response.ok().map(|response| response.token);
            }
            Some(Identity::Token(token)) => self.token = Some(token.clone()),
            _ => {}
        }
    }

    async fn call(
        &self,
        method: &str,
        request: &impl prost::Message,
        metadata: &[(&str, &str)],
    ) -> Result<Bytes, Error> {
        let client = self
            .client
            .as_ref()
            .ok_or_else(|| Error::Failed("its URL serves no gRPC".to_owned()))?;
        let mut stream = client.stream(method, metadata).await.map_err(Error::Refused)?;
        // Ignore errors while sending. A server that refuses the call may already have closed the stream, and the
        // response that we read next says why.
        let _ = stream.send(request).and_then(|()| stream.finish());
        stream
            .next()
            .await
            .map_err(Error::Refused)?
            .ok_or_else(|| Error::Failed("the response has no message".to_owned()))
    }
}
