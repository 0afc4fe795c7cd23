//! A discovery service over gRPC, which can be any etcd cluster. Each call makes one attempt within the request
//! timeout.

use std::time::Duration;

use api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use client::{Client, Identity, Keepalive, Security, Stream, prefix_end};
use config::Discovery;
use prost::Message;
use tokio::time::{Instant, sleep, timeout_at};
use types::Revision;

use super::registry::Entry;
use super::v3::Service;

const TIMED_OUT: &str = "context deadline exceeded";
/// The response size limit, far above any realistic member list.
const RECEIVE_BYTES_MAX: usize = 64 << 20;

/// A client of the discovery service.
pub struct Grpc {
    config: client::Config,
    request_timeout: Duration,
    /// The current connection.
    client: Option<Client>,
    watch: Option<Stream>,
}

impl Grpc {
    /// Loads the certificates. If a user is configured, this also connects, like etcd's client.
    ///
    /// # Errors
    /// If the certificates can't be loaded or the connection fails. The error messages match etcd's.
    pub async fn new(discovery: &Discovery) -> Result<Grpc, String> {
        let security = Security {
            info: tls::Info {
                cert_file: discovery.cert.clone(),
                key_file: discovery.key.clone(),
                trusted_ca_file: discovery.cacert.clone(),
                insecure_skip_verify: discovery.insecure_skip_tls_verify,
                ..tls::Info::default()
            },
            insecure_transport: discovery.insecure_transport,
        };
        security
            .for_endpoints(&discovery.endpoints, "h2")
            .map_err(|error| error.to_string())?;
        // Log in only if both a user and a password are set (etcd: client/v3/client.go getToken).
        let knows_user = !discovery.user.is_empty() && !discovery.password.is_empty();
        let mut grpc = Grpc {
            config: client::Config {
                endpoints: discovery.endpoints.clone(),
                dial_timeout: discovery.dial_timeout,
                keepalive: Keepalive {
                    time: discovery.keepalive_time,
                    timeout: discovery.keepalive_timeout,
                    without_calls: true,
                },
                security,
                identity: knows_user
                    .then(|| Identity::User(discovery.user.clone(), discovery.password.clone())),
                receive_bytes_max: RECEIVE_BYTES_MAX,
            },
            request_timeout: discovery.request_timeout,
            client: None,
            watch: None,
        };
        if knows_user {
            grpc.connect(Instant::now() + discovery.dial_timeout).await?;
        }
        Ok(grpc)
    }

    async fn connect(&mut self, deadline: Instant) -> Result<(), String> {
        if self.client.is_none() {
            let connected = Client::connect(&self.config, Some(deadline));
            let connected = timeout_at(deadline, connected).await.map_err(|_| TIMED_OUT)?;
            self.client = Some(connected.map_err(|error| error.to_string())?);
        }
        Ok(())
    }

    /// Drops the connection and moves on to the next endpoint, because the current endpoint may be accepting
    /// connections without responding.
    fn switch_endpoint(&mut self) {
        self.client = None;
        self.watch = None;
        self.config.endpoints.rotate_left(1);
    }

    /// Makes one request. If it fails, the connection is not used again.
    async fn send<A: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, String> {
        let response = self.send_once(method, request).await;
        if response.is_err() {
            self.switch_endpoint();
        }
        response
    }

    async fn send_once<A: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, String> {
        let deadline = Instant::now() + self.request_timeout;
        self.connect(deadline).await?;
        let client = self.client.take().ok_or(TIMED_OUT)?;
        let response = timeout_at(deadline, client.unary(method, request))
            .await
            .map_err(|_| TIMED_OUT)?;
        let response = response.map_err(|status| status.to_string())?;
        self.client = Some(client);
        A::decode(response).map_err(|error| error.to_string())
    }

    async fn range(&mut self, key: &str, range_end: Vec<u8>) -> Result<pb::RangeResponse, String> {
        let request = pb::RangeRequest {
            key: key.as_bytes().to_vec().into(),
            range_end: range_end.into(),
            ..Default::default()
        };
        self.send("/etcdserverpb.KV/Range", &request).await
    }

    async fn watch(&mut self, prefix: &str, from: Revision) -> Result<Stream, String> {
        self.connect(Instant::now() + self.request_timeout).await?;
        let client = self.client.as_ref().ok_or(TIMED_OUT)?;
        let failed = |status: api::error::Status| status.to_string();
        let mut stream = client
            .stream("/etcdserverpb.Watch/Watch", &[])
            .await
            .map_err(failed)?;
        let create = pb::WatchCreateRequest {
            key: prefix.as_bytes().to_vec().into(),
            range_end: prefix_end(prefix.as_bytes()).into(),
            start_revision: from.0,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        stream.send(&request).map_err(failed)?;
        Ok(stream)
    }
}

impl Service for Grpc {
    async fn get(&mut self, key: &str) -> Result<Option<Vec<u8>>, String> {
        let response = self.range(key, Vec::new()).await?;
        Ok(response.kvs.first().map(|kv| kv.value.to_vec()))
    }

    async fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Revision), String> {
        let response = self.range(prefix, prefix_end(prefix.as_bytes())).await?;
        let entries = response.kvs.iter();
        let entries = entries.map(|kv| Entry::new(&kv.key, &kv.value, Revision(kv.create_revision)));
        let revision = response.header.map_or(0, |header| header.revision);
        Ok((entries.collect(), Revision(revision)))
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<(), String> {
        let request = pb::PutRequest {
            key: key.as_bytes().to_vec().into(),
            value: value.as_bytes().to_vec().into(),
            ..Default::default()
        };
        let _: pb::PutResponse = self.send("/etcdserverpb.KV/Put", &request).await?;
        Ok(())
    }

    async fn changes(&mut self, prefix: &str, from: Revision) -> Result<Vec<Entry>, String> {
        let mut stream = match self.watch.take() {
            Some(stream) => stream,
            None => match self.watch(prefix, from).await {
                Ok(stream) => stream,
                Err(error) => {
                    self.switch_endpoint();
                    return Err(error);
                }
            },
        };
        let response = match stream.next().await {
            Ok(Some(response)) => response,
            Ok(None) => {
                self.switch_endpoint();
                return Err("the watch ended".to_owned());
            }
            Err(status) => {
                self.switch_endpoint();
                return Err(status.to_string());
            }
        };
        let response = pb::WatchResponse::decode(response).map_err(|error| error.to_string())?;
        if response.canceled || response.compact_revision != 0 {
            self.switch_endpoint();
            return Err(response.cancel_reason);
        }
        self.watch = Some(stream);
        let entries = response.events.iter().filter_map(|event| event.kv.as_ref());
        let entries = entries.map(|kv| Entry::new(&kv.key, &kv.value, Revision(kv.create_revision)));
        Ok(entries.collect())
    }

    async fn pause(&mut self, span: Duration) {
        sleep(span).await;
    }
}
