//! Test helpers, built around a fake member that has a real transport and records the callbacks that it receives from
//! it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use api::version::Version;
use disk::mem::MemDisk;
use gocompat::log::LogLine;
use raft::{Entry, Message, MessageKind};
use rafthttp::{
    Call, CallError, Count, Dialer, HttpRequest, HttpResponse, Options, RaftHandler, Responder, Transport,
};
use types::{LogIndex, MemberId, Term};

pub const CLUSTER: u64 = 0xc1;

/// The callbacks so far.
#[derive(Debug, Default)]
pub struct Record {
    pub delivered: Vec<Message>,
    pub unreachable: Vec<MemberId>,
    pub down: Vec<MemberId>,
    pub snapshots_sent: Vec<(MemberId, bool)>,
    /// Received data files, with their messages.
    pub accepted: Vec<(Vec<u8>, Message)>,
    pub removed: Vec<MemberId>,
    pub removed_from_cluster: usize,
    pub is_disk_full: bool,
    /// Each probed member, and whether its disk was full.
    pub probed: Vec<(MemberId, bool)>,
    pub requests: Vec<HttpRequest>,
    pub counts: Vec<Count>,
    pub lines: Vec<LogLine>,
}

pub struct Recorder {
    record: Mutex<Record>,
    changed: Condvar,
    disk: MemDisk,
}

impl Recorder {
    fn note(&self, note: impl FnOnce(&mut Record)) {
        note(&mut self.record.lock().unwrap());
        self.changed.notify_all();
    }

    /// Modifies the `Record`. Tests use this to control what the callbacks return, for example by marking a member as
    /// removed.
    pub fn set(&self, change: impl FnOnce(&mut Record)) {
        self.note(change);
    }

    /// Waits until `look` finds something in the record.
    pub fn wait<T>(&self, what: &str, mut look: impl FnMut(&mut Record) -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut record = self.record.lock().unwrap();
        loop {
            if let Some(found) = look(&mut record) {
                return found;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(!left.is_zero(), "after 60 s still not: {what}: {record:?}");
            record = self.changed.wait_timeout(record, left).unwrap().0;
        }
    }

    pub fn files(&self) -> Vec<String> {
        let files = self.disk.shared().list(&PathBuf::from("/snap")).unwrap();
        files.into_iter().map(|entry| entry.name).collect()
    }
}

impl gocompat::log::Log for Recorder {
    fn log(&self, line: LogLine) {
        self.note(|record| record.lines.push(line));
    }
}

impl RaftHandler for Recorder {
    fn deliver(&self, messages: &mut Vec<Message>) {
        self.note(|record| record.delivered.append(messages));
    }

    fn unreachable(&self, id: MemberId) {
        self.note(|record| record.unreachable.push(id));
    }

    fn down(&self, id: MemberId) {
        self.note(|record| record.down.push(id));
    }

    fn snapshot_sent(&self, id: MemberId, arrived: bool) {
        self.note(|record| record.snapshots_sent.push((id, arrived)));
    }

    fn accept_snapshot(&self, received: PathBuf, message: Message) -> Result<(), String> {
        let disk = self.disk.shared();
        let file = disk.open(&received, disk::Open::Read).unwrap();
        let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        file.read_at(&mut bytes, 0).unwrap();
        disk.remove_file(&received).unwrap();
        let damaged = bytes.starts_with(b"damaged");
        self.note(|record| record.accepted.push((bytes, message)));
        if damaged {
            Err("it is damaged".into())
        } else {
            Ok(())
        }
    }

    fn is_disk_full(&self) -> bool {
        self.record.lock().unwrap().is_disk_full
    }

    fn probed(&self, id: MemberId, is_disk_full: bool) {
        self.note(|record| record.probed.push((id, is_disk_full)));
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.record.lock().unwrap().removed.contains(&id)
    }

    fn removed_from_cluster(&self) {
        self.note(|record| record.removed_from_cluster += 1);
    }

    fn serve_http(&self, request: HttpRequest, responder: Responder) {
        let silent = request.path == "/silent";
        let body = format!("{} {} {:?}", request.method, request.path, request.body);
        self.note(|record| record.requests.push(request));
        if !silent {
            responder.send(HttpResponse {
                status: 200,
                headers: vec![("x-kind".into(), "answer".into())],
                body: body.into(),
            });
        }
    }

    fn count(&self, count: Count) {
        self.note(|record| record.counts.push(count));
    }
}

/// A member with a transport and a peer port.
pub struct Member {
    pub id: MemberId,
    pub handler: Arc<Recorder>,
    pub transport: Transport,
    pub address: SocketAddr,
}

impl Member {
    pub fn start(id: u64) -> Member {
        Member::start_on(id, TcpListener::bind("127.0.0.1:0").unwrap())
    }

    pub fn start_on(id: u64, listener: TcpListener) -> Member {
        let id = MemberId(id);
        let disk = MemDisk::new();
        disk.shared().create_dir_all(&PathBuf::from("/snap")).unwrap();
        let address = listener.local_addr().unwrap();
        let handler = Arc::new(Recorder {
            record: Mutex::default(),
            changed: Condvar::new(),
            disk: disk.clone(),
        });
        let options = Options {
            calls_in_flight_max: 20,
            member_id: id,
            cluster_id: CLUSTER,
            version: Version::new(3, 7, 1),
            peer_urls: vec![format!("http://{address}")],
            dialer: dialer(),
            disk: disk.shared(),
            snap_dir: "/snap".into(),
        };
        let transport = Transport::start(options, handler.clone()).unwrap();
        listener.set_nonblocking(true).unwrap();
        transport.spawn(Box::new(move |acceptor| {
            Box::pin(async move {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                loop {
                    let (socket, address) = listener.accept().await.unwrap();
                    let acceptor = acceptor.clone();
                    tokio::task::spawn_local(async move { acceptor.serve(socket, Some(address)).await });
                }
            })
        }));
        Member {
            id,
            handler,
            transport,
            address,
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn send(&self, message: Message) {
        self.transport.send(Box::new(message));
    }

    /// Waits until both streams are open in both directions.
    pub fn wait_for_streams(&self, other: &Member) {
        for (one, another) in [(self, other), (other, self)] {
            one.handler.wait("streams", |record| {
                let peer = format!("{:x}", another.id);
                let established = |name: &'static str| {
                    record.lines.iter().any(|line| {
                        line.msg == "established TCP streaming connection with remote peer"
                            && line.fields.iter().any(|(key, _)| *key == name)
                            && line.fields.contains(&("remote-peer-id", peer.clone().into()))
                    })
                };
                let count = record
                    .lines
                    .iter()
                    .filter(|line| line.msg == "set message encoder")
                    .count();
                (established("stream-reader-type") && established("stream-writer-type") && count >= 2)
                    .then_some(())
            });
        }
    }

    pub fn call(&self, to: &str, call: Call) -> Result<HttpResponse, CallError> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let url = api::url::parse_list(to).unwrap().remove(0);
        self.transport
            .call(url, call, move |response| sender.send(response).unwrap());
        receiver.recv_timeout(Duration::from_secs(60)).unwrap()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.transport.stop();
    }
}

pub fn dialer() -> Dialer {
    Dialer::new(None, Duration::from_secs(2), None)
}

/// Two members with open streams between them.
pub fn pair() -> (Member, Member) {
    let (one, other) = (Member::start(1), Member::start(2));
    introduce(&one, &other);
    one.wait_for_streams(&other);
    (one, other)
}

pub fn introduce(one: &Member, other: &Member) {
    let members = [(one.id, vec![one.url()]), (other.id, vec![other.url()])];
    for member in [one, other] {
        let list = members.iter().map(|(id, urls)| (*id, &urls[..]));
        member.transport.set_members(list);
    }
}

/// Makes `member` register `id` as a remote (a sender that isn't a known member), by sending it a message from `id`
/// with `url` in the headers.
pub fn add_remote(member: &Member, id: u64, url: &str) {
    let message = rafthttp::protobuf::encode(&Message::new(
        MessageKind::HeartbeatResponse,
        member.id,
        MemberId(id),
        Term(1),
    ));
    let head = format!(
        "POST /raft HTTP/1.1\r\n{}X-PeerURLs: {url}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        identity(id),
        message.len()
    );
    let response = raw(member.address, &[head.as_bytes(), &message].concat());
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}

pub fn message(kind: MessageKind, to: u64, from: u64, term: u64) -> Message {
    Message::new(kind, MemberId(to), MemberId(from), Term(term))
}

/// Builds an append message with `count` entries that follow `index`. They have the same term as the entry at `index`.
pub fn append(to: u64, from: u64, index: u64, count: u64) -> Message {
    let mut message = message(MessageKind::Append, to, from, 5);
    message.log_term = Term(5);
    message.index = LogIndex(index);
    message.commit = LogIndex(index);
    message.entries = (1..=count)
        .map(|number| Entry {
            term: Term(5),
            index: LogIndex(index + number),
            data: vec![7; usize::try_from(number).unwrap()].into(),
            ..Entry::default()
        })
        .collect();
    message
}

/// Sends bytes to a port and reads until the server closes the connection.
pub fn raw(address: SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(request).unwrap();
    let mut response = Vec::new();
    // Ignore a read error, because the server may reset the connection after sending its response.
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

/// The headers that identify a member of the cluster.
pub fn identity(from: u64) -> String {
    format!(
        "Host: x\r\nX-Server-From: {from:x}\r\nX-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         X-Etcd-Cluster-ID: {CLUSTER:x}\r\n"
    )
}
