//! Decides what `MemberList` returns, so that clients that sync their endpoints keep talking to proxies.
//!
//! The list shows all proxies that have registered under `--resolver-prefix`, or else just this proxy. Only when
//! `--advertise-client-url` is empty do clients see the real members (grpcproxy/cluster.go, register.go;
//! client/v3/naming/endpoints).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use api::error::{Code, Status};
use api::etcdserverpb as pb;
use api::etcdserverpb::request_op::Request;
use api::method::Method;
use api::mvccpb::KeyValue;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use client::prefix_end;
use logging::Log;
use prost::Message;
use serde_json::{Value, json};

use crate::grpc::caller::Caller;
use crate::grpc::session::Session;
use crate::grpc::store::Store;

/// The pause before retrying a registration or a watch. etcd also limits these to one attempt per second.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long one request may take.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);

/// The flags that control what `MemberList` returns.
#[derive(Clone, Debug, Default)]
pub struct Advertised {
    /// `--advertise-client-url`
    pub address: String,
    /// `--resolver-prefix`
    pub prefix: String,
    /// `--resolver-ttl`
    pub ttl_seconds: i64,
}

/// The member list that clients see.
pub struct Cluster {
    store: Rc<Store>,
    advertised: Advertised,
    /// The registered proxies, by key.
    proxies: RefCell<BTreeMap<Bytes, Proxy>>,
    log: Log,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Proxy {
    name: String,
    address: String,
}

impl Cluster {
    pub fn new(store: Rc<Store>, advertised: Advertised, log: Log) -> Rc<Cluster> {
        Rc::new(Cluster {
            store,
            advertised,
            proxies: RefCell::default(),
            log,
        })
    }

    /// Responds to `MemberList`.
    pub async fn member_list(&self, message: Bytes, caller: &Caller) -> Result<Bytes, Status> {
        let address = &self.advertised.address;
        if address.is_empty() {
            return self.store.call(Method::MemberList, message, caller).await;
        }
        let proxies = self.proxies.borrow();
        let member = |proxy: &Proxy| pb::Member {
            name: proxy.name.clone(),
            client_ur_ls: vec![proxy.address.clone()],
            ..pb::Member::default()
        };
        let mut members: Vec<pb::Member> = proxies.values().map(member).collect();
        if members.is_empty() {
            members.push(member(&Proxy {
                name: host_name(),
                address: address.clone(),
            }));
        }
        let response = pb::MemberListResponse {
            members,
            ..pb::MemberListResponse::default()
        };
        Ok(response.encode_to_vec().into())
    }

    /// Registers this proxy under `--resolver-prefix`, and keeps it registered for as long as the process runs.
    pub async fn register(self: Rc<Self>) {
        let Advertised {
            address, ttl_seconds, ..
        } = &self.advertised;
        loop {
            match self.open_session().await {
                Ok(session) => {
                    self.log
                        .info("registered session with lease")
                        .text("addr", address)
                        .num("lease-ttl", *ttl_seconds)
                        .emit();
                    session.keep(&self.store.members).await;
                    let text = "session expired; possible network partition or server restart";
                    self.log.warn(text).emit();
                }
                Err(status) => {
                    let line = self.log.warn("failed to create a session");
                    line.error(&status.message).emit();
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn open_session(&self) -> Result<Session, Status> {
        let session = Session::grant(&self.store.members, self.advertised.ttl_seconds).await?;
        let Advertised { address, prefix, .. } = &self.advertised;
        let put = pb::PutRequest {
            key: format!("{prefix}/{address}").into(),
            value: registration(address).into(),
            lease: session.lease.0,
            ..pb::PutRequest::default()
        };
        let txn = pb::TxnRequest {
            success: vec![pb::RequestOp {
                request: Some(Request::RequestPut(put)),
            }],
            ..pb::TxnRequest::default()
        };
        let caller = Caller::proxy(ATTEMPT_MAX);
        let _: pb::TxnResponse = self.store.request(Method::Txn, &txn, &caller).await?;
        Ok(session)
    }

    /// Watches the prefix to keep the list of registered proxies up to date. Never returns.
    pub async fn follow(self: Rc<Self>) {
        loop {
            if let Err(status) = self.follow_once().await {
                self.log
                    .warn("failed to establish endpoint watch")
                    .text("prefix", &self.advertised.prefix)
                    .error(&status.message)
                    .emit();
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn follow_once(&self) -> Result<(), Status> {
        let key = Bytes::from(format!("{}/", self.advertised.prefix));
        let range_end = Bytes::from(prefix_end(&key));
        let request = pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            serializable: true,
            ..pb::RangeRequest::default()
        };
        let caller = Caller::proxy(ATTEMPT_MAX);
        let found: pb::RangeResponse = self.store.request(Method::Range, &request, &caller).await?;
        let next = found.header.map_or(0, |header| header.revision) + 1;
        let proxies = found.kvs.into_iter().filter_map(|kv| self.parse(kv));
        *self.proxies.borrow_mut() = proxies.collect();
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: next,
            ..pb::WatchCreateRequest::default()
        };
        let mut watching = self.store.watch(request, &Caller::default()).await?;
        loop {
            let response = watching.next().await?;
            if response.canceled {
                return Err(Status::with(Code::Unknown, response.cancel_reason));
            }
            for event in response.events {
                let is_delete = event.r#type() == EventType::Delete;
                let Some(kv) = event.kv else { continue };
                if is_delete {
                    self.proxies.borrow_mut().remove(&kv.key);
                } else if let Some((key, proxy)) = self.parse(kv) {
                    self.proxies.borrow_mut().insert(key, proxy);
                }
            }
        }
    }

    fn parse(&self, kv: KeyValue) -> Option<(Bytes, Proxy)> {
        let proxy = parse_registration(&kv.value);
        if proxy.is_none() {
            self.log
                .warn("unmarshal endpoint update failed")
                .text("key", String::from_utf8_lossy(&kv.key))
                .emit();
        }
        Some((kv.key, proxy?))
    }

    /// Periodically refreshes the proxy's endpoints from the cluster's member list, like clientv3's `Sync`.
    pub async fn sync_endpoints(self: Rc<Self>, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            let request = pb::MemberListRequest { linearizable: true };
            let caller = Caller::proxy(ATTEMPT_MAX);
            let members = &self.store.members;
            let path = Method::MemberList.path();
            match members
                .request::<pb::MemberListResponse>(path, &request, &caller)
                .await
            {
                Ok(list) => {
                    // Skip learners, which refuse most calls, and members that haven't started yet, which have no name.
                    let usable = list
                        .members
                        .into_iter()
                        .filter(|member| !member.name.is_empty() && !member.is_learner);
                    let endpoints: Vec<String> = usable.flat_map(|member| member.client_ur_ls).collect();
                    if !endpoints.is_empty() && endpoints != members.endpoints() {
                        members.set_endpoints(&endpoints);
                        self.log
                            .info("the endpoints of the cluster have changed")
                            .list("endpoints", &endpoints)
                            .emit();
                    }
                }
                Err(status) => self
                    .log
                    .info("Auto sync endpoints failed.")
                    .error(&status.message)
                    .emit(),
            }
        }
    }
}

fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.map_or_else(|_| String::new(), |name| name.trim().to_owned())
}

/// The value that this proxy stores under its registration key. It has etcd's format, because etcd's proxies may share
/// the prefix (naming/endpoints/internal/update.go).
fn registration(address: &str) -> String {
    let metadata = json!({ "name": host_name() }).to_string();
    json!({ "Op": 0, "Addr": address, "Metadata": metadata }).to_string()
}

fn parse_registration(value: &[u8]) -> Option<Proxy> {
    let value: Value = serde_json::from_slice(value).ok()?;
    let metadata: Value = serde_json::from_str(value.get("Metadata")?.as_str()?).ok()?;
    let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    Some(Proxy {
        name: text(metadata.get("name")),
        address: text(value.get("Addr")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_have_the_form_of_etcd() {
        let theirs = br#"{"Op":0,"Addr":"10.0.0.1:23790","Metadata":"{\"name\":\"a\"}"}"#;
        let proxy = parse_registration(theirs).unwrap();
        assert_eq!((&*proxy.name, &*proxy.address), ("a", "10.0.0.1:23790"));
        let own = parse_registration(registration("x:1").as_bytes()).unwrap();
        assert_eq!((own.name, &*own.address), (host_name(), "x:1"));
        assert_eq!(parse_registration(b"{}"), None);
        assert_eq!(parse_registration(b"x"), None);
    }
}
