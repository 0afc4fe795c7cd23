//! Dispatches each call to the proxy service that handles it. All other methods are forwarded to a member unchanged.

use std::net::SocketAddr;
use std::rc::Rc;

use api::error::{Code, Status};
use api::etcdserverpb as pb;
use api::method::{Method, Shape};
use api::version::ReleaseLine;
use budget::{Budget, Purpose};
use bytes::Bytes;
use http::Request;
use http2::Stream;
use listener::framing::Piece;
use listener::route::{Recipe, Route};
use logging::{Log, request};
use prost::Message;

use crate::grpc::caller::Caller;
use crate::grpc::cluster::Cluster;
use crate::grpc::kv::Kv;
use crate::grpc::lease;
use crate::grpc::metrics::{CallRecord, Metrics};
use crate::grpc::reply::{Outbox, Reply, send};
use crate::grpc::requests::Requests;
use crate::grpc::store::Store;
use crate::grpc::watch::Watches;

/// All services.
pub struct Services {
    /// The memory budget for all clients together. Each connection gets a child budget of it.
    pub memory: Budget,
    pub store: Rc<Store>,
    pub kv: Kv,
    pub watches: Rc<Watches>,
    pub cluster: Rc<Cluster>,
    pub metrics: Rc<Metrics>,
    pub log: Log,
    /// `--experimental-enable-grpc-logging`
    pub logs_calls: bool,
}

/// Logs the messages of one call.
struct CallLog {
    log: Option<Log>,
    route: Route,
    peer: Option<SocketAddr>,
}

impl Services {
    /// Serves a gRPC call. `memory` is the budget of its connection.
    pub async fn call(
        self: Rc<Self>,
        http_request: Request<()>,
        stream: &Rc<Stream>,
        peer: Option<SocketAddr>,
        memory: &Budget,
    ) {
        let (head, ()) = http_request.into_parts();
        let route = match Route::find(head.uri.path(), ReleaseLine::V3_7) {
            Ok(route) => route,
            Err(status) => return send(Reply::to_call(Err(status)), stream).await,
        };
        let record = CallRecord::new(&self.metrics, Some(route));
        let opened = Caller::of(&head.headers, memory)
            .and_then(|caller| Ok((caller, Requests::new(&head.headers, stream.clone(), memory)?)));
        let (caller, mut requests) = match opened {
            Ok(opened) => opened,
            Err(status) => {
                record.end(status.code);
                return send(Reply::to_call(Err(status)), stream).await;
            }
        };
        let log = CallLog {
            log: self.logs_calls.then(|| self.log.clone()),
            route,
            peer,
        };
        if route.shape() == Shape::Unary {
            let work = async {
                let message = requests.only().await?;
                record.received();
                log.request(&message);
                match route {
                    Route::Member(Method::Range) => self.kv.read(message, &caller, memory).await,
                    _ => Ok(memory.hold(self.unary(route, message, &caller).await?)),
                }
            };
            let result = caller.within(work).await;
            log.response(&result);
            record.end(result.as_ref().map_or_else(|status| status.code, |_| Code::Ok));
            if result.is_ok() {
                record.sent();
            }
            return send(Reply::to_call(result), stream).await;
        }
        let outbox = self.watches.outbox(record, memory.reserve(Purpose::Responses, 0));
        // Only one task may poll an HTTP/2 stream, so this task drives both directions.
        let sending = send(Reply::to_stream(outbox.clone()), stream);
        tokio::join!(self.stream(log, requests, outbox, caller), sending);
    }

    async fn unary(&self, route: Route, message: Bytes, caller: &Caller) -> Result<Bytes, Status> {
        match route {
            Route::Member(method @ (Method::Put | Method::DeleteRange | Method::Txn)) => {
                self.kv.write(method, message, caller).await
            }
            Route::Member(Method::Compact) => self.kv.compact(message, caller).await,
            Route::Member(Method::MemberList) => self.cluster.member_list(message, caller).await,
            // These calls change keys that the request doesn't name, so the whole cache has to be cleared.
            Route::Member(Method::LeaseRevoke) | Route::Recipe(_) => {
                let result = self.store.members.unary(route.path(), message, caller).await;
                if route != Route::Recipe(Recipe::Leader) {
                    self.kv.invalidate_all();
                }
                result
            }
            Route::Member(method) => self.store.call(method, message, caller).await,
            Route::Health(_) => self.store.members.unary(route.path(), message, caller).await,
        }
    }

    /// Serves a call with a stream until it ends or the client has gone.
    async fn stream(self: Rc<Self>, log: CallLog, requests: Requests, outbox: Rc<Outbox>, caller: Caller) {
        let work = async {
            let requests = requests;
            let outbox = outbox.clone();
            let client = caller.clone();
            match log.route {
                Route::Member(Method::Watch) => self.watches.clone().serve(requests, outbox, client).await,
                Route::Member(Method::LeaseKeepAlive) => {
                    lease::serve(&self.store.members, requests, &outbox, &client).await
                }
                _ => self.forward(&log, requests, &outbox, &client).await,
            }
        };
        tokio::select! {
            result = caller.within(work) => outbox.end(result),
            () = outbox.closed() => {}
        }
    }

    /// Forwards one request, and all responses to it.
    async fn forward(
        &self,
        log: &CallLog,
        mut requests: Requests,
        outbox: &Outbox,
        caller: &Caller,
    ) -> Result<(), Status> {
        let message = requests.only().await?;
        log.request(&message);
        let mut responses = match log.route {
            Route::Member(method) => self.store.open(method, message, caller).await?,
            route => self.store.members.open(route.path(), message, caller).await?,
        };
        while let Some(mut response) = responses.next().await? {
            if let Route::Member(method) = log.route {
                response = self.store.received(method, response)?;
            }
            outbox.push(Piece::new(response));
            outbox.wait_for_room().await;
        }
        Ok(())
    }
}

impl CallLog {
    fn request(&self, message: &Bytes) {
        let text = "received payload logged as grpc.request.content field";
        self.line(text, "grpc.request.content", || describe(self.route, message));
    }

    fn response(&self, result: &Result<Bytes, Status>) {
        let text = "returned response payload logged as grpc.response.content field";
        self.line(text, "grpc.response.content", || match result {
            Ok(message) => format!("{} bytes", message.len()),
            Err(status) => status.to_string(),
        });
    }

    fn line(&self, text: &str, field: &str, content: impl FnOnce() -> String) {
        let Some(log) = &self.log else { return };
        let (service, method) = self.route.names();
        let line = log
            .info(text)
            .text("grpc.service", service)
            .text("grpc.method", method);
        let line = match self.peer {
            Some(peer) => line.show("peer.address", peer),
            None => line,
        };
        line.text(field, content()).emit();
    }
}

/// Describes a request for the log, leaving out values. For anything but a KV request it shows only the length, because
/// the request might contain a password or another secret.
fn describe(route: Route, message: &Bytes) -> String {
    let bytes = message.clone();
    let described = match route {
        Route::Member(Method::Range) => pb::RangeRequest::decode(bytes).map(|range| request::range(&range)),
        Route::Member(Method::Put) => pb::PutRequest::decode(bytes).map(|put| request::put(&put)),
        Route::Member(Method::DeleteRange) => {
            pb::DeleteRangeRequest::decode(bytes).map(|delete| request::delete_range(&delete))
        }
        Route::Member(Method::Txn) => pb::TxnRequest::decode(bytes).map(|txn| request::txn(&txn)),
        _ => Ok(format!("{} bytes", message.len())),
    };
    described.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_requests_have_no_secrets() {
        let route = |path| Route::find(path, ReleaseLine::V3_7).unwrap();
        let put = pb::PutRequest {
            key: "name".into(),
            value: "secret".into(),
            ..pb::PutRequest::default()
        };
        let text = describe(route("/etcdserverpb.KV/Put"), &put.encode_to_vec().into());
        assert!(text.contains("name") && !text.contains("secret"), "{text}");
        let login = pb::AuthenticateRequest {
            name: "root".into(),
            password: "secret".into(),
        };
        let message = login.encode_to_vec().into();
        assert_eq!(
            describe(route("/etcdserverpb.Auth/Authenticate"), &message),
            "14 bytes"
        );
    }
}
