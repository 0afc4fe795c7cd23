//! The `make-mirror` command. It copies the keys under a prefix to another cluster, and then replicates every change
//! until it is stopped. Changes from one source revision are applied in one transaction, if they fit.

use std::cell::Cell;
use std::time::Duration;

use api::error::{COMPACTED, Code, Status};
use api::etcdserverpb::{
    self as pb, range_request::SortOrder, request_op::Request, watch_request::RequestUnion,
};
use api::mvccpb::{Event, event::EventType};
use bytes::Bytes;
use client::{Client, Config, Security, Stream};
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::Instant;
use types::Revision;

use super::connection::Connection;
use crate::context::{Context, password};
use crate::flags::{Command, Kind, Parsed, command, flag, switch, text_flag};
use crate::progress::Progress;
use crate::{EXIT_ERROR, Failure};
use client::prefix_end;

pub(crate) const MAKE_MIRROR: Command = command(
    &["make-mirror"],
    "[options] <destination>",
    "Copies keys to another cluster, and then keeps copying their changes",
)
.flags(&[
    text_flag("prefix", "Copy only the keys that begin with this prefix"),
    flag(
        "rev",
        Kind::Int,
        "0",
        "Skip the initial copy, and copy the changes from this revision on",
    ),
    flag(
        "max-txn-ops",
        Kind::Int,
        "128",
        "Maximum number of operations in each transaction sent to the destination",
    ),
    text_flag(
        "dest-prefix",
        "Replace --prefix with this prefix in the destination",
    ),
    switch(
        "no-dest-prefix",
        "Remove --prefix from the keys in the destination",
    ),
    text_flag("dest-cert", "Client certificate file for the destination"),
    text_flag("dest-key", "Private key file for --dest-cert"),
    text_flag(
        "dest-cacert",
        "File with the CA certificates that verify the destination",
    ),
    flag(
        "dest-insecure-transport",
        Kind::Bool,
        "true",
        "Allow connecting to the destination without TLS",
    ),
    text_flag(
        "dest-user",
        "User for the destination, as name or name:password. Without a password, you are prompted for it",
    ),
    text_flag(
        "dest-password",
        "Password for --dest-user, which must then be only a name",
    ),
]);

/// The number of keys in a page of the initial copy (etcd: client/v3/mirror/syncer.go batchLimit).
const PAGE_KEYS: i64 = 1000;
/// How often the number of changes is printed.
const REPORT_EVERY: Duration = Duration::from_secs(30);

/// Reads the TLS settings for the destination cluster from the `--dest-*` flags.
fn of_destination(parsed: &Parsed) -> Security {
    let text = |name: &str| parsed.text(name).to_string();
    Security {
        info: tls::Info {
            cert_file: text("dest-cert"),
            key_file: text("dest-key"),
            trusted_ca_file: text("dest-cacert"),
            ..tls::Info::default()
        },
        insecure_transport: parsed.is("dest-insecure-transport"),
    }
}

pub(crate) async fn make_mirror(context: &Context) -> Result<(), Failure> {
    let [destination] = context.args() else {
        return Err(Failure::bad_args("make-mirror takes one destination argument"));
    };
    let parsed = &context.parsed;
    let ops_max = usize::try_from(parsed.int("max-txn-ops"))
        .ok()
        .filter(|max| *max > 0)
        .ok_or_else(|| Failure::bad_args("--max-txn-ops must be at least 1"))?;
    let user = parsed.text("dest-user");
    let password = parsed.text("dest-password");
    let identity = password::identity(user, password, "Destination Password: ")?;
    let config = Config {
        security: of_destination(parsed),
        identity,
        ..context.config(vec![destination.clone()])
    };
    let remove = parsed.is("no-dest-prefix");
    let given = parsed.text("dest-prefix");
    if remove && !given.is_empty() {
        return Err(Failure::bad_args(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    let prefix = parsed.text("prefix");
    let start = Revision((parsed.int("rev") - 1).max(0));
    // By default, keys keep their prefix at the destination. etcd's etcdctl drops the prefix when `--rev` is given. We
    // don't copy that behaviour, because it can overwrite unrelated keys.
    let to_prefix = match (remove, given) {
        (false, "") => prefix,
        _ => given,
    };
    let to = connect(context, &config).await?;
    let source = Connection::new(context, context.wait_for_member().await?);
    let mirror = Mirror {
        context,
        to: Mutex::new(to),
        destination: config,
        prefix: prefix.as_bytes(),
        to_prefix: to_prefix.as_bytes(),
        ops_max,
        total: Cell::new(0),
    };
    tokio::select! {
        result = mirror.run(&source, start) => result,
        () = mirror.report() => Ok(()),
    }
}

/// Waits until the destination can be reached. A wrong password or certificate is an error.
async fn connect(context: &Context, destination: &Config) -> Result<Client, Failure> {
    loop {
        let reason = match Client::connect(destination, Some(Instant::now() + context.timeout())).await {
            Err(client::Error::TimedOut { last }) => last,
            Err(client::Error::Identity(status))
                if matches!(status.code, Code::Unavailable | Code::DeadlineExceeded) =>
            {
                status.to_string()
            }
            connected => return Ok(connected?),
        };
        note!("{reason}; connecting to the destination again");
        tokio::time::sleep(crate::context::RECONNECT_PAUSE).await;
    }
}

struct Mirror<'a> {
    context: &'a Context,
    to: Mutex<Client>,
    destination: Config,
    prefix: &'a [u8],
    to_prefix: &'a [u8],
    ops_max: usize,
    /// The number of changes so far.
    total: Cell<u64>,
}

impl Mirror<'_> {
    async fn report(&self) {
        loop {
            tokio::time::sleep(REPORT_EVERY).await;
            say!("{}", self.total.get());
        }
    }

    async fn run(&self, source: &Connection<'_>, start: Revision) -> Result<(), Failure> {
        let mut seen = match start {
            Revision::ZERO => self.copy_all(source).await?,
            start => start,
        };
        let mut from = source.client().await;
        loop {
            match self.follow(&from, &mut seen).await {
                // The connection or the member was lost. Another member may answer.
                Err(WatchError::Source(status)) if status.code == Code::Unavailable => {
                    note!("{status}; watching again from revision {}", seen + 1);
                }
                Err(WatchError::Source(status)) => return Err(status.into()),
                Err(WatchError::Final(failure)) => return Err(failure),
                Ok(()) => note!("the watch has ended; watching again from revision {}", seen + 1),
            }
            from = source.replace(&from).await;
        }
    }

    /// Returns the key and the range end that select all keys with the prefix. An empty prefix selects all keys.
    fn range(&self) -> (Vec<u8>, Vec<u8>) {
        match self.prefix {
            [] => (vec![0], vec![0]),
            prefix => (prefix.to_vec(), prefix_end(prefix)),
        }
    }

    /// Copies all keys at one revision. Returns that revision.
    async fn copy_all(&self, source: &Connection<'_>) -> Result<Revision, Failure> {
        // This read only fetches the current revision, so it doesn't matter whether the key exists.
        let probe = pb::RangeRequest {
            key: match self.prefix {
                [] => Bytes::from_static(b"foo"),
                prefix => Bytes::copy_from_slice(prefix),
            },
            ..Default::default()
        };
        let answer: pb::RangeResponse = source.call("KV/Range", &probe).await?;
        let revision = answer.header.unwrap_or_default().revision;
        let (mut key, range_end) = self.range();
        let mut progress = Progress::of_keys("copying");
        loop {
            let request = pb::RangeRequest {
                key: key.clone().into(),
                range_end: range_end.clone().into(),
                limit: PAGE_KEYS,
                revision,
                sort_order: SortOrder::None.into(),
                ..Default::default()
            };
            let page: pb::RangeResponse = source.call("KV/Range", &request).await?;
            // `count` is the number of keys that remain, including this page.
            progress.set_total(self.total.get() + u64::try_from(page.count).unwrap_or(0));
            for kv in &page.kvs {
                let put = pb::PutRequest {
                    key: self.key(&kv.key),
                    value: kv.value.clone(),
                    ..Default::default()
                };
                self.write("/etcdserverpb.KV/Put", &put).await?;
                self.total.set(self.total.get() + 1);
                progress.add(1);
            }
            match page.kvs.last() {
                Some(last) if page.more => key = [&last.key[..], &[0]].concat(),
                _ => return Ok(Revision(revision)),
            }
        }
    }

    /// Maps a source key to its destination key, by replacing `prefix` with `to_prefix`.
    fn key(&self, key: &Bytes) -> Bytes {
        let rest = key.strip_prefix(self.prefix).unwrap_or(key);
        Bytes::from([self.to_prefix, rest].concat())
    }

    /// Copies each change after the revision `seen`, and updates `seen`.
    async fn follow(&self, from: &Client, seen: &mut Revision) -> Result<(), WatchError> {
        let mut watch = self.watch(from, *seen + 1).await.map_err(WatchError::Source)?;
        while let Some(answer) = watch.next().await.map_err(WatchError::Source)? {
            let answer = pb::WatchResponse::decode(answer)
                .map_err(|error| WatchError::Final(Failure::new(EXIT_ERROR, error.to_string())))?;
            if answer.compact_revision != 0 {
                return Err(WatchError::Final(COMPACTED.into()));
            }
            if answer.canceled {
                return Err(WatchError::Final(Failure::new(EXIT_ERROR, answer.cancel_reason)));
            }
            for (revision, ops) in steps(&answer.events, self.ops_max, |key| self.key(key)) {
                self.total.set(self.total.get() + ops.len() as u64);
                self.change(ops).await.map_err(WatchError::Final)?;
                *seen = (*seen).max(revision);
            }
        }
        Ok(())
    }

    async fn watch(&self, from: &Client, start_revision: Revision) -> Result<Stream, Status> {
        let (key, range_end) = self.range();
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: start_revision.0,
            ..Default::default()
        };
        let mut stream = from.stream("/etcdserverpb.Watch/Watch", &[]).await?;
        let request_union = Some(RequestUnion::CreateRequest(create));
        stream.send(&pb::WatchRequest { request_union })?;
        Ok(stream)
    }

    async fn change(&self, ops: Vec<Request>) -> Result<(), Failure> {
        let request = pb::TxnRequest {
            success: ops
                .into_iter()
                .map(|op| pb::RequestOp { request: Some(op) })
                .collect(),
            ..Default::default()
        };
        self.write("/etcdserverpb.KV/Txn", &request).await
    }

    /// Writes to the destination, reconnecting first if the connection has closed. A failed write is not retried,
    /// because the first attempt might still be applied later and overwrite newer data.
    async fn write(&self, method: &str, request: &impl Message) -> Result<(), Failure> {
        let mut to = self.to.lock().await;
        if to.is_closed() {
            *to = connect(self.context, &self.destination).await?;
        }
        Ok(to.unary(method, request).await.map(drop)?)
    }
}

/// Why the watch has ended.
enum WatchError {
    /// The source has ended the stream.
    Source(Status),
    /// The mirror cannot continue.
    Final(Failure),
}

/// Groups events into transactions for the destination, one per source revision. Each transaction is paired with the
/// source revision that will be fully mirrored once it commits.
///
/// A revision with more than `ops_max` events needs several transactions. Only the last of them is paired with that
/// revision, and the others with the revision before. A mirror that is interrupted between them therefore repeats the
/// whole revision.
fn steps(events: &[Event], ops_max: usize, key: impl Fn(&Bytes) -> Bytes) -> Vec<(Revision, Vec<Request>)> {
    let mut steps: Vec<(Revision, Vec<Request>)> = Vec::new();
    let none = api::mvccpb::KeyValue::default();
    for event in events {
        let kv = event.kv.as_ref().unwrap_or(&none);
        let op = match event.r#type() {
            EventType::Put => Request::RequestPut(pb::PutRequest {
                key: key(&kv.key),
                value: kv.value.clone(),
                ..Default::default()
            }),
            EventType::Delete => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key(&kv.key),
                ..Default::default()
            }),
        };
        match steps.last_mut() {
            Some((revision, ops)) if *revision == Revision(kv.mod_revision) && ops.len() < ops_max => {
                ops.push(op)
            }
            last => {
                // If the previous transaction holds the first part of this same revision, it no longer completes the
                // revision. Label it with the revision before.
                if let Some((revision, _)) = last
                    && *revision == Revision(kv.mod_revision)
                {
                    *revision -= 1;
                }
                steps.push((Revision(kv.mod_revision), vec![op]));
            }
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(key: &'static str, revision: i64, is_delete: bool) -> Event {
        Event {
            r#type: if is_delete {
                EventType::Delete
            } else {
                EventType::Put
            }
            .into(),
            kv: Some(api::mvccpb::KeyValue {
                key: key.into(),
                mod_revision: revision,
                ..Default::default()
            }),
            prev_kv: None,
        }
    }

    #[test]
    fn changes_of_one_revision_share_a_transaction() {
        let events = [
            event("a", 2, false),
            event("b", 2, false),
            event("a", 3, true),
            event("c", 4, false),
            event("d", 4, false),
            event("e", 4, false),
        ];
        let told: Vec<String> = steps(&events, 2, |key| key.clone())
            .into_iter()
            .map(|(revision, ops)| {
                let ops: String = ops
                    .iter()
                    .map(|op| match op {
                        Request::RequestPut(put) => {
                            format!("+{}", String::from_utf8_lossy(&put.key))
                        }
                        Request::RequestDeleteRange(delete) => {
                            format!("-{}", String::from_utf8_lossy(&delete.key))
                        }
                        other => format!("{other:?}"),
                    })
                    .collect();
                format!("{revision}:{ops}")
            })
            .collect();
        // Revision 4 is split in two, so its first transaction (`+c+d`) is still labelled with revision 3.
        assert_eq!(told, ["2:+a+b", "3:-a", "3:+c+d", "4:+e"]);
    }
}
