//! `/debug/vars`: Go's expvar page with etcd's variables (etcdhttp/debug.go).

use std::ffi::OsString;

use http::{HeaderValue, Response};
use listener::metrics::process::Process;
use serde_json::{Value, json};

use super::body::Body;
use crate::requests::front_thread::Front;

pub fn vars(front: &Front) -> Response<Body> {
    let process = Process::now();
    let vars = [
        ("cmdline", Value::from(without_password(std::env::args_os()))),
        ("file_descriptor_limit", process.fds_max.into()),
        ("memstats", memory(&process)),
        ("raft.status", raft(front)),
    ];
    let lines: Vec<String> = vars
        .into_iter()
        .map(|(name, value)| format!("\"{name}\": {value}"))
        .collect();
    let mut response = Response::new(Body::full(format!("{{\n{}\n}}\n", lines.join(",\n"))));
    response.headers_mut().insert(
        http::header::CONTENT_TYPE,
        HeaderValue::from_static("application/json; charset=utf-8"),
    );
    response
}

/// Masks passwords in the command line, because anyone can read this page without logging in.
fn without_password(args: impl Iterator<Item = OsString>) -> Vec<String> {
    config::shown_arguments(args.map(|arg| arg.to_string_lossy().into_owned()))
}

/// The fields of Go's `runtime.MemStats` that have a meaning in this server.
fn memory(process: &Process) -> Value {
    json!({
        "Alloc": process.anonymous_bytes,
        "Sys": process.data_bytes + process.stack_bytes,
        "HeapAlloc": process.anonymous_bytes,
        "HeapInuse": process.anonymous_bytes,
        "HeapSys": process.data_bytes,
        "StackInuse": process.stack_bytes,
        "StackSys": process.stack_bytes,
        "NumGC": 0,
        "EnableGC": false,
    })
}

fn raft(front: &Front) -> Value {
    let shared = &front.common.shared;
    let raft_status = &shared.raft_status;
    let id = format!("{:x}", shared.member_id);
    let leader = raft_status.leader();
    let leads = leader == shared.member_id;
    let applied = shared.applied();
    let mut progress = serde_json::Map::new();
    if leads {
        progress.insert(
            id.clone(),
            json!({ "match": raft_status.committed(), "next": raft_status.committed() + 1, "state": "StateReplicate" }),
        );
    }
    json!({
        "id": id,
        "term": raft_status.term(),
        // Front threads don't know the actual vote, so we show the leader's ID, which is usually the same.
        "vote": format!("{leader:x}"),
        "commit": raft_status.committed(),
        "lead": format!("{leader:x}"),
        "raftState": if leads { "StateLeader" } else { "StateFollower" },
        "applied": applied,
        "progress": progress,
        "leadtransferee": "0",
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    #[test]
    fn any_command_line_is_shown_without_its_password() {
        let args = b"--discovery-password=a -discovery-password b=c --name=\xff".split(|byte| *byte == b' ');
        let shown = without_password(args.map(|arg| OsString::from_vec(arg.to_vec())));
        assert_eq!(
            shown.join(" "),
            "--discovery-password=******** -discovery-password ******** --name=\u{fffd}"
        );
    }
}
