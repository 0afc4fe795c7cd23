//! The client, which writes unique values through every machine, and the search for those values in files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

/// The time between two writes through the same machine.
pub const PAUSE: Duration = Duration::from_millis(250);

/// The write that all members and the target have before the first step. A cluster that lacks it has started empty.
pub const FIRST_WRITE: u64 = 0;

/// An acknowledged write, with what its transaction saw.
#[derive(Clone)]
pub struct Ack {
    pub number: u64,
    pub machine: String,
    pub sent: Instant,
    pub received: Instant,
    pub cluster_id: u64,
    pub member_id: u64,
    /// The oldest write in this cluster's history. Unlike the cluster ID, it survives restores and is never reused.
    pub origin: u64,
    /// For each machine, the latest write through it that this cluster has.
    pub saw: BTreeMap<String, u64>,
}

impl Ack {
    /// Whether this write has missed one that `machine` had acknowledged before. Cluster IDs wouldn't reveal a split,
    /// because forced, restored and copied members keep theirs.
    pub fn is_blind_to(&self, machine: &str, acks: &[Ack]) -> bool {
        let earlier = &acks[..acks.partition_point(|earlier| earlier.received < self.sent)];
        let latest = earlier.iter().rfind(|earlier| earlier.machine == machine);
        self.saw.get(machine) < latest.map(|latest| &latest.number)
    }
}

#[derive(Default)]
pub struct Client {
    sent: AtomicU64,
    acks: Mutex<Vec<Ack>>,
}

impl Client {
    /// Writes through a machine until the process exits.
    pub fn keep_writing(self: Arc<Client>, machine: String, address: String) {
        thread::spawn(move || {
            loop {
                self.write(&machine, &address, self.sent.fetch_add(1, Ordering::Relaxed) + 1);
                thread::sleep(PAUSE);
            }
        });
    }

    /// The number of the latest write that was sent.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// The acknowledged writes, in the order of their responses.
    pub fn acks(&self) -> Vec<Ack> {
        self.acks.lock().expect("no writer panics").clone()
    }

    /// Returns `None` unless the write is acknowledged.
    pub fn write(&self, machine: &str, address: &str, number: u64) -> Option<()> {
        let put = |key: String, value: String| json!({"request_put": {"key": encode(&key), "value": encode(&value)}});
        let operations = [
            put(
                format!("write/{number}"),
                format!("<drill {number}>{}", padding(number)),
            ),
            put(format!("latest/{machine}"), number.to_string()),
            json!({"request_range": {"key": encode("origin")}}),
            json!({"request_range": {"key": encode("latest/"), "range_end": encode("latest0")}}),
            put("origin".to_owned(), number.to_string()),
        ];
        let is_empty = json!({"key": encode("origin"), "target": "VERSION", "version": 0});
        let txn = json!({"compare": [is_empty], "success": operations, "failure": operations[..4]});
        let sent = Instant::now();
        let response = post(address, "kv/txn", &txn).ok()?;
        let range = |at: usize| response["responses"][at]["response_range"]["kvs"].as_array();
        let latest = |pair: &Value| {
            Some((
                decode(&pair["key"])?.replace("latest/", ""),
                decode(&pair["value"])?.parse().ok()?,
            ))
        };
        let mut acks = self.acks.lock().expect("no writer panics");
        let ack = Ack {
            number,
            machine: machine.to_owned(),
            sent,
            received: Instant::now(),
            cluster_id: self::number(&response["header"]["cluster_id"])?,
            member_id: self::number(&response["header"]["member_id"])?,
            origin: match range(2) {
                Some(pairs) => decode(&pairs[0]["value"])?.parse().ok()?,
                None => number,
            },
            saw: range(3)?.iter().filter_map(latest).collect(),
        };
        acks.push(ack);
        Some(())
    }
}

/// Makes an occasional value larger than a packet.
pub fn padding(number: u64) -> &'static str {
    let large = str::from_utf8(&[b'.'; 2000]).expect("ASCII");
    if number % 16 == 1 { large } else { "" }
}

/// The writes that a linearizable read through this machine returns.
pub fn stored_writes(address: &str) -> Option<BTreeSet<u64>> {
    let range = json!({"key": encode("write/"), "range_end": encode("write0"), "keys_only": true});
    let response = post(address, "kv/range", &range).ok()?;
    let write = |pair: &Value| decode(&pair["key"])?.strip_prefix("write/")?.parse().ok();
    response["kvs"]
        .as_array()
        .into_iter()
        .flatten()
        .map(write)
        .collect()
}

/// Whether the member completes the HTTP/2 handshake, for which gRPC libraries wait before they use a connection.
pub fn admits_libraries(address: &str) -> bool {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let shake_hands = || {
        let mut socket = TcpStream::connect((address, 2379))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        socket.write_all(PREFACE_AND_SETTINGS)?;
        socket.read_exact(&mut [0])
    };
    shake_hands().is_ok()
}

/// Whether a load balancer would send clients to this member.
pub fn is_ready(address: &str) -> bool {
    let response = conformance::http_to(address, 2379, "GET /readyz HTTP/1.0\r\n\r\n");
    response.is_ok_and(|response| response.split(' ').nth(1) == Some("200"))
}

/// Calls a route of the JSON gateway. Like `etcdctl`, it gives up after five seconds.
pub fn post(address: &str, route: &str, body: &Value) -> io::Result<Value> {
    let body = body.to_string();
    let length = body.len();
    let request =
        format!("POST /v3/{route} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}");
    let response = conformance::http_to(address, 2379, &request)?;
    let body = response.split_once("\r\n\r\n").unwrap_or_default().1;
    let parsed = serde_json::from_str::<Value>(body).ok();
    (parsed.filter(|parsed| parsed["header"].is_object())).ok_or_else(|| io::Error::other(body.trim()))
}

pub fn encode(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

pub fn decode(value: &Value) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(value.as_str()?).ok()?).ok()
}

/// The gateway puts 64-bit numbers in quotes.
pub fn number(value: &Value) -> Option<u64> {
    value.as_str()?.parse().ok()
}

/// The writes whose values are in this file, or in any file below this directory. Apart from zstd, the search knows no
/// formats or file names, so it doesn't matter how Mainstay sets data aside.
pub fn writes_in(path: &Path) -> BTreeSet<u64> {
    const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .flatten()
            .flat_map(|entry| writes_in(&entry.path()))
            .collect();
    }
    let (bytes, mut unpacked) = (used_part(path), Vec::new());
    for at in 0..bytes.len() {
        if bytes[at] == ZSTD_MAGIC[0] && bytes[at..].starts_with(&ZSTD_MAGIC) {
            // Whatever follows the frame causes an error, but the frame has been unpacked by then.
            let _ = zstd::stream::copy_decode(&bytes[at..], &mut unpacked);
        }
    }
    let text = String::from_utf8_lossy(&bytes) + String::from_utf8_lossy(&unpacked);
    let number = |rest: &str| rest.strip_prefix("drill ")?.split_once('>')?.0.parse().ok();
    text.split('<').filter_map(number).collect()
}

/// Reads a file up to its preallocated end, which is nearly all of a WAL segment.
fn used_part(path: &Path) -> Vec<u8> {
    const ZERO_PAGES_MAX: usize = 128;
    let (mut bytes, mut page, mut zero_pages) = (Vec::new(), [0; 4096], 0);
    let Ok(mut file) = File::open(path) else {
        return bytes;
    };
    while zero_pages < ZERO_PAGES_MAX
        && let Ok(length @ 1..) = file.read(&mut page)
    {
        zero_pages = if page == [0; 4096] { zero_pages + 1 } else { 0 };
        if zero_pages <= 1 {
            bytes.extend_from_slice(&page[..length]);
        }
    }
    bytes
}
