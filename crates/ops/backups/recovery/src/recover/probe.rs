//! Looks for running members at all known URLs. It uses only HTTP endpoints that etcd serves too, and can find a member
//! without a leader or a login.

use std::collections::BTreeMap;

use api::error::FUTURE_REV;
use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use client::Client;
use client::page::{self, Page};
use futures_util::future::join_all;
use prost::Message;
use state_machine::Member;
use survey::{Silence, pages};
use tokio::time::timeout;
use types::{ClusterId, LogIndex, MemberId, Revision};

use super::Recovery;
use crate::decision::{ENDPOINTS, JOIN, Probe, Response};
use crate::members::label;

/// Longer member lists are truncated, to bound the number of connections that a response can make us open.
const MEMBERS_MAX: usize = 64;
/// The number of probing rounds. The second round probes the members that we only learned about in the first round.
const ROUNDS: usize = 2;

#[derive(Clone, Copy)]
enum Port {
    Peer,
    Client,
}

impl Recovery<'_> {
    /// Probes the URLs that have no result yet, and asks a leader for its commit index.
    pub(super) fn probe(&mut self) {
        for _ in 0..ROUNDS {
            let this = &*self;
            let mut urls = self.urls();
            urls.retain(|url, _| !self.seen.probes.iter().any(|probe| probe.url == *url));
            let asked = urls.into_iter().map(|(url, (member, port))| async move {
                let (response, members) = match port {
                    Port::Peer => this
                        .ask_peer(&url)
                        .await
                        .unwrap_or_else(|failed| (failed, Vec::new())),
                    Port::Client => (this.ask_client(&url).await, Vec::new()),
                };
                (
                    Probe {
                        member,
                        url,
                        response,
                    },
                    members,
                )
            });
            for (probe, members) in self.runtime.block_on(join_all(asked)) {
                if probe.response.has_leader() && !self.seen.unrelated_urls.contains(&probe.url) {
                    let urls = members.iter().flat_map(|member| member.client_urls.clone());
                    self.listed_urls.insert(probe.url.clone(), urls.collect());
                }
                if self.seen.is_old_member(&probe.response) {
                    let lacks = |id| !members.is_empty() && members.iter().all(|member| member.id != id);
                    if probe.response.has_leader() && self.seen.local.member_id.is_some_and(lacks) {
                        self.seen.unlisting_urls.insert(probe.url.clone());
                    }
                    members
                        .into_iter()
                        .for_each(|member| self.seen.members.add(member));
                }
                self.seen.probes.push(probe);
            }
        }
        self.seen.attribute_probes();
        self.seen.probes.sort_by_key(|probe| probe.member.clone());
        if self.seen.local.commit().is_some() {
            let members = self
                .seen
                .urls_with_leader()
                .map(|url| self.as_client(url))
                .collect();
            self.seen.leader_commit = self
                .runtime
                .block_on(pages::leader_commit(members, self.options.timeout));
        }
        // A running member compares the histories by itself, but this one may be damaged, or have been removed.
        let urls = client::prefer_tls(self.seen.urls_with_leader().map(str::to_owned).collect());
        let url = urls.first().filter(|_| self.seen.local.survivor().is_some());
        self.seen.leader_has_write = url.and_then(|url| match self.seen.local.last_write() {
            Some(write) => {
                let asked = async { timeout(self.options.timeout, self.has_write(url, write)).await };
                self.runtime.block_on(asked).ok()?
            }
            // The first writes may be in the WAL alone.
            None => (!self.seen.local.has_writes_after(LogIndex::ZERO, Revision(1))).then_some(true),
        });
    }

    /// Whether the cluster at `url` has ever made this write. `None` if it has been compacted, or we may not read it.
    async fn has_write(&self, url: &str, write: KeyValue) -> Option<bool> {
        let request = pb::RangeRequest {
            key: write.key.clone(),
            revision: write.mod_revision,
            ..pb::RangeRequest::default()
        };
        let client = Client::connect(&self.as_client(url), None).await.ok()?;
        match client.unary("/etcdserverpb.KV/Range", &request).await {
            Ok(response) => match pb::RangeResponse::decode(response).ok()?.kvs.pop() {
                // If only the value differs, one of the two may be damaged.
                Some(found) if found.mod_revision == write.mod_revision => (found == write).then_some(true),
                _ => Some(false),
            },
            Err(status) => (status == FUTURE_REV).then_some(false),
        }
    }

    /// The highest revision among the old members that respond, or among the other servers.
    pub(super) fn highest_revision_of(&self, old_members: bool) -> Option<Revision> {
        let responses = self.seen.probes.iter().map(|probe| &probe.response);
        responses
            .filter(|found| self.seen.is_old_member(found) == old_members)
            .filter_map(Response::revision)
            .max()
    }

    /// The revision of this member, whether it is running or not.
    pub(super) fn own_revision(&self) -> Option<Revision> {
        let is_own = |found: &&Response| self.seen.is_own_member(found);
        let responses = self.seen.probes.iter().map(|probe| &probe.response);
        self.local_revision()
            .or(responses.filter(is_own).filter_map(Response::revision).max())
    }

    /// All URLs worth probing, from member lists and settings, each with a label for its origin.
    fn urls(&self) -> BTreeMap<String, (String, Port)> {
        let config = self.config();
        let mut all = BTreeMap::new();
        let mut add = |name: &str, urls: &[String], port| {
            for url in urls {
                all.entry(url.clone()).or_insert((name.to_owned(), port));
            }
        };
        for member in self.seen.members.iter() {
            add(&label(member), &member.peer_urls, Port::Peer);
            add(&label(member), &member.client_urls, Port::Client);
        }
        add(&config.name, &self.seen.peer_urls, Port::Peer);
        // Skip this member's own entry. If `--initial-cluster` isn't set, the list defaults to this member with a
        // default URL.
        let initial = config
            .initial_cluster
            .split(',')
            .filter_map(|item| item.split_once('='));
        for (name, url) in initial.filter(|(name, _)| *name != config.name) {
            for url in api::url::parse_list(url).unwrap_or_default() {
                add(name, &[url.to_string()], Port::Peer);
            }
        }
        for (name, url) in config.auto_cluster.iter().flat_map(|settings| &settings.list) {
            add(name, std::slice::from_ref(url), Port::Peer);
        }
        add(JOIN, &config.join.endpoints, Port::Client);
        add(ENDPOINTS, &self.options.client.endpoints, Port::Client);
        all
    }

    /// Probes a peer URL. Returns the result and that peer's member list.
    async fn ask_peer(&self, url: &str) -> Result<(Response, Vec<Member>), Response> {
        let mut config = self.connection_to(url);
        let own = self.config();
        config.security.info = own.tls_to_peers();
        let Page { cluster_id, body, .. } = self.fetch(&config, "/members").await?;
        cluster_id.ok_or_else(not_a_member)?;
        let list: Vec<serde_json::Value> = serde_json::from_str(&body).unwrap_or_default();
        let members = list
            .iter()
            .take(MEMBERS_MAX)
            .filter_map(|member| Member::from_json(member.to_string().as_bytes()).ok());
        // Request this page to find out whether the peer has a leader. It only succeeds with a leader, because it makes
        // a linearizable read (etcd: etcdserver/server.go, downgradeEnabledHandler).
        let read = timeout(config.dial_timeout, page::get(&config, "/downgrade/enabled")).await;
        Ok((
            Response::Member {
                cluster_id: cluster_id.map(ClusterId),
                member_id: None,
                has_leader: matches!(read, Ok(Ok(_))),
                revision: None,
            },
            members.collect(),
        ))
    }

    /// The settings for connecting to a client URL. They use `--cert` and `--cacert` if the operator gave TLS flags,
    /// and otherwise the certificates that the member itself would use for `--join`.
    fn as_client(&self, url: &str) -> client::Config {
        let mut config = self.connection_to(url);
        let own = self.config();
        if !self.options.has_client_tls {
            config.security.info = own.join.tls(&own.client_tls, &own.peer_tls);
        }
        config
    }

    fn connection_to(&self, url: &str) -> client::Config {
        let mut given = self.options.client.clone();
        // Unless the operator has named the endpoints, a password is meant for TLS if any member offers that.
        if given.endpoints.is_empty() {
            let urls = self.seen.members.iter().flat_map(|member| &member.client_urls);
            given.endpoints = urls.filter(|url| url.starts_with("https://")).cloned().collect();
        }
        given.for_advertised(vec![url.to_owned()])
    }

    /// Builds a command line, such as for `doctor`, that reaches these client URLs with our certificates.
    pub(super) fn client_command(&self, endpoints: Vec<String>, words: &str) -> String {
        let config = client::Config {
            endpoints,
            ..self.as_client("")
        };
        format!("{} {words}", membership::program_for(&config))
    }

    pub(super) async fn has_quorum(&self, url: &str) -> bool {
        pages::has_quorum(&self.as_client(url), self.options.timeout).await
    }

    pub(super) async fn ask_client(&self, url: &str) -> Response {
        let metrics = match self.fetch(&self.as_client(url), "/metrics").await {
            Ok(page) => doctor::Metrics::parse(&page.body),
            Err(response) => return response,
        };
        metrics
            .status()
            .map_or_else(not_a_member, |status| Response::Member {
                cluster_id: None,
                member_id: metrics.member_id(),
                // A learner never starts an election, so it goes on naming its last leader. Its peer URL tells the truth.
                has_leader: status.leader != 0
                    && (!status.is_learner || metrics.member_id().is_some_and(MemberId::is_replica)),
                revision: status.header.map(|header| Revision(header.revision)),
            })
    }

    async fn fetch(&self, config: &client::Config, path: &str) -> Result<Page, Response> {
        let page = pages::fetch(config, path, self.options.timeout).await;
        page.map_err(|silent| match silent.silence {
            Silence::Closed | Silence::TimedOut => Response::None(silent.reason),
            // It can stay up during the recovery, because it has no data, and will simply join the new cluster.
            Silence::Waiting => Response::None("it has no data, and waits for its cluster".to_owned()),
            Silence::Listening | Silence::Repairing | Silence::Replaced | Silence::Unknown => {
                Response::Unclear(silent.reason)
            }
        })
    }
}

fn not_a_member() -> Response {
    Response::Unclear("the response is not that of a member".to_owned())
}
