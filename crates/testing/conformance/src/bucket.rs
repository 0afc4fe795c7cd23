//! An in-memory S3 server with fault injection, for the backup tests. It does not check request signatures.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

/// The ways in which the fake S3 server can misbehave. Use [`Bucket::fail`] to choose the affected requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Responds with this status. Like S3, it echoes the request headers in the error.
    Status(u16),
    /// Closes the connection in the middle of the response.
    Cut,
    /// Reports success and stores nothing.
    Discard,
    /// Stores the object with one byte changed.
    Alter,
    /// Stores half of the object.
    Shorten,
    /// Returns a listing whose continuation token is too long for a URL.
    LongToken,
    /// Does not respond until the fault ends.
    Stall,
}

/// A running S3 server with a single bucket, named `bucket`.
#[derive(Clone)]
pub struct Bucket {
    port: u16,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts of multipart uploads, which arrive in order.
    uploads: BTreeMap<String, Vec<u8>>,
    fault: Option<(&'static str, &'static str, Fault)>,
    stalled: Vec<TcpStream>,
}

impl Bucket {
    /// Starts a server that runs until the process ends.
    pub fn start() -> Bucket {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let bucket = Bucket {
            port: listener.local_addr().expect("an address").port(),
            state: Arc::default(),
        };
        let server = bucket.clone();
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                server.serve(socket);
            }
        });
        bucket
    }

    /// The value for `--backup-target`.
    pub fn url(&self) -> String {
        format!("s3://bucket/prod?endpoint=http://127.0.0.1:{}", self.port)
    }

    /// Injects a fault, given as (HTTP method, path suffix, fault), into all matching requests. `None` ends the fault.
    pub fn fail(&self, fault: Option<(&'static str, &'static str, Fault)>) {
        let mut state = self.state();
        state.fault = fault;
        state.stalled.clear();
    }

    /// Whether a request waits because of [`Fault::Stall`].
    pub fn is_stalled(&self) -> bool {
        !self.state().stalled.is_empty()
    }

    /// The contents of the objects whose names have this ending, ordered by name.
    pub fn objects(&self, ending: &str) -> Vec<Vec<u8>> {
        let state = self.state();
        state
            .objects
            .iter()
            .filter(|(name, _)| name.ends_with(ending))
            .map(|(_, bytes)| bytes.clone())
            .collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the server has not panicked")
    }

    fn serve(&self, mut socket: TcpStream) -> Option<()> {
        let mut reader = BufReader::new(&socket);
        let head: Vec<String> = (&mut reader)
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body).ok()?;
        let mut words = head.first()?.split(' ');
        let (method, url) = (words.next()?, words.next()?);
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let mut state = self.state();
        let fault = state
            .fault
            .filter(|(of, end, _)| *of == method && path.ends_with(end))
            .map(|(.., fault)| fault);
        let middle = body.len() / 2;
        match fault {
            Some(Fault::Alter) => body[middle] ^= 1,
            Some(Fault::Shorten) => body.truncate(middle),
            Some(Fault::Stall) => {
                state.stalled.push(socket);
                return None;
            }
            _ => {}
        }
        let (status, body) = match fault {
            Some(Fault::Status(status)) => (
                status,
                format!("<Error><Code>Fault</Code>{head:?}</Error>").into(),
            ),
            Some(Fault::LongToken) => {
                let token = "a<!---->".repeat(70_000);
                (
                    200,
                    format!("<R><NextContinuationToken>{token}</NextContinuationToken></R>").into(),
                )
            }
            Some(Fault::Discard) => (200, Vec::new()),
            _ => state
                .respond(method, path.trim_start_matches("/bucket/"), query, body)
                .map_or((404, Vec::new()), |body| (200, body)),
        };
        drop(state);
        let head = format!(
            "HTTP/1.1 {status} \r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let response = [head.into_bytes(), body].concat();
        let sent = if fault == Some(Fault::Cut) {
            response.len() / 2
        } else {
            response.len()
        };
        socket.write_all(&response[..sent]).ok()
    }
}

impl State {
    fn respond(&mut self, method: &str, name: &str, query: &str, body: Vec<u8>) -> Option<Vec<u8>> {
        match (method, query.contains("uploadId")) {
            ("GET", _) if query.is_empty() => return self.objects.get(name).cloned(),
            ("GET", _) => {
                return Some(
                    self.list(&query.split("prefix=").nth(1)?.replace("%2F", "/"))
                        .into(),
                );
            }
            ("PUT", false) => drop(self.objects.insert(name.to_owned(), body)),
            ("PUT", true) => self.uploads.entry(name.to_owned()).or_default().extend(body),
            ("POST", true) => self.objects.extend(self.uploads.remove_entry(name)),
            ("DELETE", false) => drop(self.objects.remove(name)),
            _ => {}
        }
        Some(
            if method == "POST" {
                "<R><UploadId>1</UploadId><ETag>1</ETag></R>"
            } else {
                ""
            }
            .into(),
        )
    }

    fn list(&self, prefix: &str) -> String {
        let item = |(name, bytes): (&String, &Vec<u8>)| {
            Some(match name.strip_prefix(prefix)?.split_once('/') {
                Some((folder, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{name}</Key><Size>{}</Size><LastModified>2000-01-01T00:00:00Z</LastModified></Contents>",
                    bytes.len()
                ),
            })
        };
        let items: BTreeSet<String> = self.objects.iter().filter_map(item).collect();
        format!(
            "<ListBucketResult>{}</ListBucketResult>",
            String::from_iter(items)
        )
    }
}
