//! Test support: a fake member whose every response is scripted by the test, and a proxy in front of it. Tests
//! synchronize on calls and responses instead of sleeping.

mod calls;
mod leasing;

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use api::error::Status;
use api::method::Method;
use bytes::{Buf as _, Bytes};
use clap::Parser as _;
use client::{Client, Config, Keepalive, Security, Stream};
use h2::{RecvStream, SendStream};
use http::Response;
use listener::framing::{Joiner, Piece};
use listener::{ConnectionLimits, ListenerKind, ListenerSocket, status};
use logging::Log;
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinSet, LocalSet, spawn_local};

use crate::grpc::flags::Settings;
use crate::grpc::listeners::{self, Server};
use crate::grpc::members::Members;
use crate::grpc::pages::Pages;
use crate::grpc::services::Services;

/// The timeout for a whole test.
const TEST_MAX: Duration = Duration::from_secs(60);

/// Runs a test on a single-threaded runtime, which the proxy requires.
pub fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let test = async { tokio::time::timeout(TEST_MAX, test).await };
    let result = LocalSet::new().block_on(&runtime, test);
    assert!(
        result.is_ok(),
        "the test waits for a call or a response that does not come"
    );
}

/// A fake member that hands each incoming call to the test, which decides how to respond.
pub struct FakeMember {
    address: String,
    calls: UnboundedReceiver<Call>,
    disconnected: Rc<Notify>,
}

impl FakeMember {
    /// A member that allows `calls_max` calls on a connection.
    pub async fn start(calls_max: u32) -> FakeMember {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, calls) = unbounded_channel();
        let disconnected = Rc::new(Notify::new());
        spawn_local(accept(listener, calls_max, sender, disconnected.clone()));
        FakeMember {
            address,
            calls,
            disconnected,
        }
    }

    /// The settings of a client of this member.
    pub fn config(&self) -> Config {
        config(&self.address)
    }

    /// Waits for the next call, which must be of this method.
    pub async fn call(&mut self, method: Method) -> Call {
        let call = self.calls.recv().await.unwrap();
        assert_eq!(call.path, method.path());
        call
    }

    /// Waits for the next call, and responds to it. Returns the request.
    pub async fn answer<M: Message + Default>(&mut self, method: Method, response: &impl Message) -> M {
        let mut call = self.call(method).await;
        let request = call.request().await;
        call.respond(response);
        call.end(Ok(()));
        request
    }

    /// Ends all connections.
    pub fn disconnect(&self) {
        self.disconnected.notify_one();
    }
}

async fn accept(
    listener: TcpListener,
    calls_max: u32,
    calls: UnboundedSender<Call>,
    disconnected: Rc<Notify>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                connections.spawn_local(serve(accepted.unwrap().0, calls_max, calls.clone()));
            }
            () = disconnected.notified() => connections = JoinSet::new(),
        }
    }
}

async fn serve(socket: TcpStream, calls_max: u32, calls: UnboundedSender<Call>) {
    let mut http = h2::server::Builder::new();
    http.max_concurrent_streams(calls_max)
        .max_send_buffer_size(1 << 30);
    let mut connection = http.handshake(socket).await.unwrap();
    while let Some(Ok((request, mut response))) = connection.accept().await {
        let (head, requests) = request.into_parts();
        let token = head.headers.get("token");
        let call = Call {
            path: head.uri.path().to_owned(),
            token: token.map(|token| token.to_str().unwrap().to_owned()),
            requests,
            received: Joiner::default(),
            responses: response.send_response(Response::new(()), false).unwrap(),
        };
        // Sending fails if the test has already ended, which is fine.
        let _ = calls.send(call);
    }
}

/// A call that the fake member has received from the proxy.
pub struct Call {
    path: String,
    pub token: Option<String>,
    requests: RecvStream,
    received: Joiner,
    responses: SendStream<Bytes>,
}

impl Call {
    /// Waits for the next request.
    pub async fn request<M: Message + Default>(&mut self) -> M {
        loop {
            if let Some(message) = self.received.next(usize::MAX, None).unwrap() {
                return M::decode(message).unwrap();
            }
            let data = self.requests.data().await.unwrap().unwrap();
            self.requests.flow_control().release_capacity(data.len()).unwrap();
            self.received.push(data);
        }
    }

    pub fn respond(&mut self, message: &impl Message) {
        let mut piece = Piece::new(message.encode_to_vec().into());
        let framed = piece.copy_to_bytes(piece.remaining());
        self.responses.send_data(framed, false).unwrap();
    }

    /// Sends `count` bytes, as fast as the proxy's flow control allows.
    pub async fn send_all(&mut self, mut count: usize) {
        while count > 0 {
            self.responses.reserve_capacity(count);
            let free = poll_fn(|cx| self.responses.poll_capacity(cx)).await;
            let part = free.unwrap().unwrap().min(count);
            self.responses.send_data(vec![0; part].into(), false).unwrap();
            count -= part;
        }
    }

    pub fn end(mut self, result: Result<(), Status>) {
        self.responses.send_trailers(status::trailers(&result)).unwrap();
    }
}

fn config(address: &str) -> Config {
    Config {
        endpoints: vec![address.to_owned()],
        dial_timeout: TEST_MAX,
        keepalive: Keepalive {
            time: Duration::ZERO,
            timeout: Duration::ZERO,
            without_calls: false,
        },
        security: Security {
            info: tls::Info::default(),
            insecure_transport: true,
        },
        identity: None,
        receive_bytes_max: usize::MAX,
    }
}

/// A proxy with one member.
pub struct TestProxy {
    pub address: String,
    pub services: Rc<Services>,
    client: Client,
}

impl TestProxy {
    pub async fn start(member: &FakeMember, flags: &str) -> TestProxy {
        let line = format!("start {flags}");
        let settings = Settings::try_parse_from(line.split_whitespace()).unwrap();
        let log = Log::early().unwrap();
        let members = Members::new(member.config(), 2 << 20).unwrap();
        let services = crate::grpc::services(&settings, members, &log);
        let pages = Pages {
            store: services.store.clone(),
            metrics: services.metrics.clone(),
            to_members: member.config(),
            to_proxy: None,
            log: log.clone(),
        };
        let limit = ConnectionLimits::within(1024, 1).unwrap().clients;
        let kind = ListenerKind::Client { http: true };
        let listener = listeners::open("127.0.0.1:0", kind, None, limit).unwrap();
        let address = match &listener.socket {
            ListenerSocket::Tcp(socket) => socket.local_addr().unwrap().to_string(),
            ListenerSocket::Unix(_) => panic!("the address is a port"),
        };
        spawn_local(Server::new(&settings, services.clone(), pages, log).accept(listener));
        let client = Client::connect(&config(&address), None).await.unwrap();
        TestProxy {
            address,
            services,
            client,
        }
    }

    /// Calls a method with one request and one response.
    pub async fn call<M: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<M, Status> {
        let response = self.client.unary(method.path(), request).await?;
        Ok(M::decode(response).unwrap())
    }

    /// Opens a stream.
    pub async fn open(&self, method: Method, headers: &[(&str, &str)]) -> Stream {
        self.client.stream(method.path(), headers).await.unwrap()
    }
}
