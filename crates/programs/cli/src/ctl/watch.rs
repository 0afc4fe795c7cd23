//! The command `watch`: prints events, and can run a command for each. In interactive mode, it reads the watches from
//! standard input.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::process::{Command as Process, Stdio};

use api::error::{NO_LEADER, Status};
use api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::INPUT_LINES;
use super::connection::CallError;
use crate::context::{Context, decode};
use crate::flags::{Command, Kind, Parsed, command, flag, switch};
use crate::text::{quote, split_words};
use crate::{EXIT_BAD_ARGS, EXIT_ERROR, EXIT_INTERRUPTED, EXIT_INVALID_INPUT, Failure};
use client::prefix_end;
use client::{Client, REQUIRE_LEADER, Stream};
use types::Revision;

pub(crate) const WATCH: Command = command(
    &["watch"],
    "[options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
    "Prints changes to keys as they happen, and can run a command for each change",
)
.flags(&[
    switch(
        "interactive",
        "Read 'watch' and 'progress' commands from standard input",
    )
    .short('i'),
    switch("prefix", "Watch all keys that begin with the given key"),
    flag(
        "rev",
        Kind::Int,
        "0",
        "Start at this revision, including changes that have already happened",
    ),
    switch(
        "prev-kv",
        "Also print the value that the key had before each change",
    ),
    switch(
        "progress-notify",
        "Ask the server to report its current revision periodically while nothing changes",
    ),
]);

const PATH: &str = "/etcdserverpb.Watch/Watch";

pub(crate) async fn watch(context: &Context) -> Result<(), Failure> {
    let env = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let key = env("ETCDCTL_WATCH_KEY");
    let range_end = env("ETCDCTL_WATCH_RANGE_END");
    if let (None, Some(range_end)) = (&key, &range_end) {
        return Err(Failure::bad_args(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={range_end:?}"
        )));
    }
    let from_env: Vec<String> = key.into_iter().chain(range_end).collect();
    if context.parsed.is("interactive") {
        let client = context.wait_for_member().await?;
        let stream = client.stream(PATH, &[REQUIRE_LEADER]).await?;
        return interactive(context, stream, &from_env).await;
    }
    let (mut create, exec) = request(&context.parsed, &from_env)?;
    let mut client = context.wait_for_member().await?;
    loop {
        match follow(context, &client, &mut create, &exec).await {
            // The connection or the member was lost. Another member may answer.
            Err(WatchError::Connection(status)) => {
                let text = "the connection is lost; watching again";
                match create.start_revision {
                    0 => note!("{status}; {text}"),
                    from => note!("{status}; {text} from revision {from}"),
                }
                client = context.reconnect(&client).await;
            }
            Err(WatchError::Canceled(reason)) => {
                if let Some(reason) = reason {
                    note!("watch was canceled ({reason})");
                }
                return Err(canceled());
            }
            Err(WatchError::Final(failure)) => return Err(failure),
            Ok(never) => match never {},
        }
    }
}

fn canceled() -> Failure {
    Failure::new(EXIT_INTERRUPTED, "watch is canceled by the server")
}

/// Why a watch has ended.
enum WatchError {
    /// The connection was lost. The watch can continue at another member.
    Connection(Status),
    /// The server canceled the watch. Holds the reason, if the caller still has to print it.
    Canceled(Option<String>),
    Final(Failure),
}

impl From<Failure> for WatchError {
    fn from(failure: Failure) -> WatchError {
        WatchError::Final(failure)
    }
}

impl From<Status> for WatchError {
    /// Classifies the error that ended a watch. We ask the server for a watch that requires a leader, so a "no leader"
    /// error means that the server has cancelled the watch.
    fn from(status: Status) -> WatchError {
        if status.message == NO_LEADER.message {
            return WatchError::Canceled(Some(status.message.into_owned()));
        }
        match CallError::from(status) {
            CallError::Connection(status) => WatchError::Connection(status),
            CallError::Final(failure) => WatchError::Final(failure),
        }
    }
}

/// Opens the watch and prints its events. The start revision in `create` is advanced past each event, so that reopening
/// the watch after a failover doesn't print the same events again.
async fn follow(
    context: &Context,
    client: &Client,
    create: &mut pb::WatchCreateRequest,
    exec: &[String],
) -> Result<Infallible, WatchError> {
    let mut stream = client.stream(PATH, &[REQUIRE_LEADER]).await?;
    stream.send(&asking(create.clone()))?;
    loop {
        let Some(answer) = stream.next().await? else {
            return Err(WatchError::Canceled(None));
        };
        let message: pb::WatchResponse = decode(&answer)?;
        print(context, &answer, exec)?;
        match message.compact_revision {
            0 if message.canceled => {
                // The reason has the form `rpc error: code = ... desc = ...`.
                let reason = message.cancel_reason.rsplit(" = ").next().unwrap_or_default();
                return Err(WatchError::Final(canceled().with_tip(crate::tip(reason))));
            }
            0 => {}
            oldest => {
                let tip = format!("revision {oldest} is the oldest one: --rev {oldest}");
                return Err(WatchError::Final(canceled().with_tip(tip)));
            }
        }
        if let Some(next) = next_revision(Revision(create.start_revision), &message) {
            create.start_revision = next.0;
        }
    }
}

/// The revision at which the watch should resume if it is interrupted after the response `answer`. Returns `None` if
/// `start` is still the right revision (etcd: client/v3/watch.go serveSubstream).
pub(super) fn next_revision(start: Revision, answer: &pb::WatchResponse) -> Option<Revision> {
    let revision = Revision(answer.header.as_ref().map_or(0, |header| header.revision));
    match answer.events.last() {
        Some(event) => Some(Revision(event.kv.as_ref()?.mod_revision) + 1),
        // Without a start revision, the watch begins after the revision at which it was created.
        None if answer.created => (start == Revision::ZERO).then_some(revision + 1),
        None => Some(revision + 1),
    }
}

fn asking(create: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

/// The watch for a parsed command line, and the command to run for each event.
fn request(parsed: &Parsed, from_env: &[String]) -> Result<(pb::WatchCreateRequest, Vec<String>), Failure> {
    let (mut keys, exec) = match parsed.separator {
        Some(at) => (parsed.args[..at].to_vec(), parsed.args[at..].to_vec()),
        None => (parsed.args.clone(), Vec::new()),
    };
    if parsed.separator.is_some() && exec.is_empty() {
        return Err(Failure::bad_args(
            "bad number of arguments (found separator --, but no commands)",
        ));
    }
    if !from_env.is_empty() {
        if !keys.is_empty() {
            return Err(Failure::bad_args(
                "bad number of arguments (found conflicting environment key)",
            ));
        }
        keys = from_env.to_vec();
    }
    let (Some(key), true) = (keys.first(), keys.len() <= 2) else {
        return Err(Failure::bad_args("bad number of arguments"));
    };
    let prefix = parsed.is("prefix");
    if prefix && keys.len() == 2 {
        return Err(Failure::bad_args(
            "`range_end` and `--prefix` are mutually exclusive",
        ));
    }
    let (key, range_end) = match (prefix, keys.get(1)) {
        (true, _) if key.is_empty() => (vec![0], vec![0]),
        (true, _) => (key.clone().into_bytes(), prefix_end(key.as_bytes())),
        (false, end) => (
            key.clone().into_bytes(),
            end.cloned().unwrap_or_default().into_bytes(),
        ),
    };
    let create = pb::WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: parsed.int("rev"),
        progress_notify: parsed.is("progress-notify"),
        prev_kv: parsed.is("prev-kv"),
        ..pb::WatchCreateRequest::default()
    };
    Ok((create, exec))
}

/// Prints a response, and runs the command for each event.
fn print(context: &Context, answer: &[u8], exec: &[String]) -> Result<(), Failure> {
    let message: pb::WatchResponse = decode(answer)?;
    if message.created && !message.canceled {
        return Ok(());
    }
    let revision = message.header.as_ref().map_or(0, |header| header.revision);
    if message.canceled {
        let why = match message.compact_revision {
            0 if message.cancel_reason.is_empty() => api::error::FUTURE_REV.message.into_owned(),
            0 => message.cancel_reason.clone(),
            _ => api::error::COMPACTED.message.into_owned(),
        };
        note!("watch was canceled ({why})");
    } else if message.events.is_empty() && message.compact_revision == 0 && revision != 0 {
        say!("progress notify: {revision}");
    }
    context.printer.watch(answer, &message)?;
    let Some((program, args)) = exec.split_first() else {
        return Ok(());
    };
    for event in &message.events {
        let kind = if event.r#type == 0 { "PUT" } else { "DELETE" };
        let kv = event.kv.clone().unwrap_or_default();
        let status = Process::new(program)
            .args(args)
            .stdin(Stdio::null())
            .env("ETCD_WATCH_REVISION", revision.to_string())
            .env("ETCD_WATCH_EVENT_TYPE", format!("{kind:?}"))
            .env("ETCD_WATCH_KEY", quote(&kv.key))
            .env("ETCD_WATCH_VALUE", quote(&kv.value))
            .status();
        let why = match status {
            Ok(status) => match super::lock::judge(status) {
                Ok(()) => continue,
                Err(failure) => failure.text,
            },
            Err(error) => error.to_string(),
        };
        note!("command {exec:?} error ({why})");
        return Err(Failure::new(EXIT_ERROR, ""));
    }
    Ok(())
}

/// Reads lines with `watch ...` or `progress`, and prints events at the same time. All watches share one stream.
async fn interactive(context: &Context, mut stream: Stream, from_env: &[String]) -> Result<(), Failure> {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    // Each watch can have a command to run for its events. The commands wait in `unconfirmed`, in request order, until
    // the server confirms the watch and assigns its ID. They then move to `commands`, keyed by that ID.
    let mut unconfirmed = VecDeque::new();
    let mut commands = BTreeMap::<i64, Vec<String>>::new();
    loop {
        tokio::select! {
            answer = stream.next() => match answer? {
                Some(answer) => {
                    let response: pb::WatchResponse = decode(&answer)?;
                    let command = commands.entry(response.watch_id).or_default();
                    if response.created {
                        *command = unconfirmed.pop_front().unwrap_or_default();
                    }
                    print(context, &answer, command)?;
                }
                None => return Err(Failure::new(EXIT_INTERRUPTED, "watch is canceled by the server")),
            },
            line = lines.next_line() => {
                let Some(line) = line? else {
                    return Err(Failure::new(EXIT_INVALID_INPUT, "error reading watch request line: EOF"));
                };
                if let Some((request, command)) = interactive_line(&line, from_env)? {
                    stream.send(&request)?;
                    unconfirmed.extend(command);
                }
            }
        }
    }
}

type LineRequest = Option<(pb::WatchRequest, Option<Vec<String>>)>;

fn interactive_line(line: &str, from_env: &[String]) -> Result<LineRequest, Failure> {
    let words = split_words(line).unwrap_or_default();
    match words.first().map(String::as_str) {
        None => note!("Invalid command: {line} (watch and progress supported)"),
        Some("progress") => {
            let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            return Ok(Some((
                pb::WatchRequest {
                    request_union: Some(union),
                },
                None,
            )));
        }
        Some("watch") if words.len() < 2 && from_env.is_empty() => {
            note!("Invalid command {line} (command type or key is not provided)");
        }
        Some("watch") => {
            let parsed = match INPUT_LINES.parse(INPUT_LINES.name, &words) {
                Ok(parsed) => parsed,
                Err(error) if !error.use_stderr() => {
                    let _ = error.print();
                    return Ok(None);
                }
                Err(error) => return Err(Failure::from(error).with_code(EXIT_BAD_ARGS)),
            };
            let (create, exec) = request(&parsed, from_env)?;
            return Ok(Some((asking(create), Some(exec))));
        }
        Some(_) => note!("Invalid command {line} (only support watch)"),
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use api::error::Code;

    use super::*;

    fn answer(revision: i64, created: bool, events: &[i64]) -> pb::WatchResponse {
        let event = |mod_revision: &i64| api::mvccpb::Event {
            kv: Some(api::mvccpb::KeyValue {
                mod_revision: *mod_revision,
                ..Default::default()
            }),
            ..Default::default()
        };
        pb::WatchResponse {
            header: Some(pb::ResponseHeader {
                revision,
                ..Default::default()
            }),
            created,
            events: events.iter().map(event).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_watch_continues_after_its_last_event() {
        assert_eq!(
            next_revision(Revision::ZERO, &answer(7, true, &[])),
            Some(Revision(8)),
            "from now on"
        );
        assert_eq!(
            next_revision(Revision(3), &answer(7, true, &[])),
            None,
            "from where it was asked for"
        );
        assert_eq!(
            next_revision(Revision(3), &answer(9, false, &[4, 5])),
            Some(Revision(6)),
            "9 is not told yet"
        );
        assert_eq!(
            next_revision(Revision(6), &answer(9, false, &[])),
            Some(Revision(10)),
            "told of progress"
        );
    }

    #[test]
    fn only_a_lost_connection_continues_the_watch() {
        let lost = |status: Status| match WatchError::from(status) {
            WatchError::Connection(_) => "connection",
            WatchError::Canceled(_) => "canceled",
            WatchError::Final(_) => "final",
        };
        assert_eq!(lost(Status::new(Code::Unavailable, "broken")), "connection");
        assert_eq!(lost(NO_LEADER), "canceled");
        assert_eq!(lost(Status::new(Code::PermissionDenied, "no")), "final");
    }
}
