//! The commands about members: `alarm`, `defrag`, `endpoint`, `move-leader` and `downgrade`.

use std::time::Instant;

use api::error::{PERMISSION_DENIED, Status};
use api::etcdserverpb as pb;
use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::context::print::Format;
use crate::context::{Context, decode, within};
use crate::flags::{Command, Flag, Kind, command, flag, parse_id, switch, text_flag};
use crate::text::{self, duration, quote};
use crate::{EXIT_ERROR, Failure, json};
use client::Client;

pub(crate) const ALARM_LIST: Command = command(&["alarm", "list"], "", "Lists the active alarms");
pub(crate) const ALARM_DISARM: Command = command(&["alarm", "disarm"], "", "Clears all alarms");
pub(crate) const DEFRAG: Command = command(
    &["defrag"],
    "",
    "Returns the free space in each endpoint's data file to the file system",
)
.flags(&[
    CLUSTER,
    text_flag(
        "data-dir",
        "Defragment this data directory of a stopped member instead, as etcdutl does",
    ),
]);
pub(crate) const HEALTH: Command = command(
    &["endpoint", "health"],
    "",
    "Checks that each endpoint can serve a linearizable read and has no alarm",
)
.flags(&[CLUSTER]);
pub(crate) const STATUS: Command = command(
    &["endpoint", "status"],
    "",
    "Shows each endpoint's version, database size, role and raft position",
)
.flags(&[CLUSTER]);
pub(crate) const HASHKV: Command = command(
    &["endpoint", "hashkv"],
    "",
    "Prints a hash of each endpoint's keys and their history, for comparing members",
)
.flags(&[
    CLUSTER,
    flag(
        "rev",
        Kind::Int,
        "0",
        "Hash the history up to this revision (default: the latest)",
    ),
]);
pub(crate) const MOVE_LEADER: Command = command(
    &["move-leader"],
    "<transferee-member-id>",
    "Makes another member the leader. The current leader must be in --endpoints",
);
pub(crate) const DOWNGRADE_VALIDATE: Command = command(
    &["downgrade", "validate"],
    "<TARGET_VERSION>",
    "Checks whether the cluster can be downgraded to a version",
);
pub(crate) const DOWNGRADE_ENABLE: Command = command(
    &["downgrade", "enable"],
    "<TARGET_VERSION>",
    "Starts downgrading the cluster to a version",
);
pub(crate) const DOWNGRADE_CANCEL: Command = command(
    &["downgrade", "cancel"],
    "",
    "Cancels a downgrade that is in progress",
);

const CLUSTER: Flag = switch(
    "cluster",
    "Use all members of the cluster, instead of only those in --endpoints",
);

pub(crate) async fn alarm_list(context: &Context) -> Result<(), Failure> {
    if !context.args().is_empty() {
        return Err(Failure::bad_args("alarm list command accepts no arguments"));
    }
    let client = context.connect().await?;
    print_alarms(context, &alarms(context, &client).await?)
}

/// Asks for the alarms of all members.
async fn alarms(context: &Context, client: &Client) -> Result<Bytes, Failure> {
    let request = pb::AlarmRequest::default();
    context.call(client, "Maintenance/Alarm", &request).await
}

pub(crate) async fn alarm_disarm(context: &Context) -> Result<(), Failure> {
    if !context.args().is_empty() {
        return Err(Failure::bad_args("alarm disarm command accepts no arguments"));
    }
    let client = context.connect().await?;
    let list: pb::AlarmResponse = decode(&alarms(context, &client).await?)?;
    let mut done = pb::AlarmResponse::default();
    for alarm in &list.alarms {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        let answer = context.call(&client, "Maintenance/Alarm", &request).await?;
        let answer: pb::AlarmResponse = decode(&answer)?;
        done.header = answer.header;
        done.alarms.extend(answer.alarms);
    }
    print_alarms(context, &prost::Message::encode_to_vec(&done))
}

fn alarm_name(alarm: i32) -> &'static str {
    match alarm {
        0 => "NONE",
        1 => "NOSPACE",
        2 => "CORRUPT",
        _ => "UNKNOWN",
    }
}

fn print_alarms(context: &Context, answer: &[u8]) -> Result<(), Failure> {
    if context.printer.raw("AlarmResponse", answer)? {
        return Ok(());
    }
    let alarms: pb::AlarmResponse = decode(answer)?;
    if context.printer.format == Format::Fields {
        context.printer.header(alarms.header.as_ref());
    }
    for alarm in &alarms.alarms {
        let name = alarm_name(alarm.alarm);
        if context.printer.format == Format::Fields {
            say!(
                "\"MemberID\" : {}\n\"AlarmType\" : {name}\n",
                context.printer.id(alarm.member_id)
            );
        } else {
            say!("memberID:{} alarm:{name} ", alarm.member_id);
        }
    }
    Ok(())
}

/// Returns the endpoints that the user gave or, with `--cluster`, the client URLs of all members.
async fn endpoints(context: &Context) -> Result<Vec<String>, Failure> {
    if !context.parsed.is("cluster") {
        return Ok(context.endpoints());
    }
    let wrap =
        |failure: Failure| failure.wrapped("failed to fetch endpoints from etcd cluster member list: ", "");
    let request = pb::MemberListRequest { linearizable: true };
    let answer = context.ask("Cluster/MemberList", &request).await.map_err(wrap)?;
    let members = decode::<pb::MemberListResponse>(&answer)?.members;
    Ok(members
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect())
}

pub(crate) async fn defrag(context: &Context) -> Result<(), Failure> {
    let mut failed = None;
    for endpoint in endpoints(context).await? {
        let start = Instant::now();
        let request = pb::DefragmentRequest {};
        let outcome = context
            .ask_at(&endpoint, "Maintenance/Defragment", &request)
            .await;
        let took = duration(start.elapsed());
        match outcome {
            Ok(_) => say!("Finished defragmenting etcd member[{endpoint}]. took {took}"),
            Err(failure) => {
                note!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({})",
                    failure.text
                );
                failed = Some(failure);
            }
        }
    }
    failed.map_or(Ok(()), |failure| Err(already_reported(failure)))
}

/// Converts a failure whose message has already been printed. The result has no message, so that only the tip is
/// printed on exit.
fn already_reported(failure: Failure) -> Failure {
    Failure::new(EXIT_ERROR, "").with_tip(failure.tip)
}

struct Health {
    endpoint: String,
    took: String,
    error: String,
    /// Advice for the user, or empty if there is none.
    tip: String,
}

pub(crate) async fn health(context: &Context) -> Result<(), Failure> {
    let probes = endpoints(context).await?.into_iter();
    let found = join_all(probes.map(|endpoint| probe(context, endpoint))).await;
    let is_healthy = found.iter().all(|h| h.error.is_empty());
    let tip = found.iter().map(|h| h.tip.clone()).find(|tip| !tip.is_empty());
    let tip = tip.unwrap_or_default();
    match context.printer.format {
        Format::Protobuf => return Err(context.printer.unsupported()),
        Format::Json => {
            let shown: Vec<Value> = found.iter().map(health_json).collect();
            say!("{}", json::line(&Value::Array(shown)));
        }
        Format::Table => {
            let row = |h: Health| vec![h.endpoint, h.error.is_empty().to_string(), h.took, h.error];
            let rows: Vec<Vec<String>> = found.into_iter().map(row).collect();
            context
                .printer
                .rows(&["endpoint", "health", "took", "error"], &rows);
        }
        Format::Fields => {
            for h in &found {
                say!("\"Endpoint\" : {}", quote(h.endpoint.as_bytes()));
                say!(
                    "\"Health\" : {}\n\"Took\" : {}\n\"Error\" : {}\n",
                    h.error.is_empty(),
                    h.took,
                    h.error
                );
            }
        }
        Format::Simple => {
            for h in &found {
                if h.error.is_empty() {
                    say!(
                        "{} is healthy: successfully committed proposal: took = {}",
                        h.endpoint,
                        h.took
                    );
                } else {
                    note!(
                        "{} is unhealthy: failed to commit proposal: {}",
                        h.endpoint,
                        h.error
                    );
                }
            }
        }
    }
    match is_healthy {
        true => Ok(()),
        false => Err(Failure::new(EXIT_ERROR, "unhealthy cluster").with_tip(tip)),
    }
}

fn health_json(health: &Health) -> Value {
    let mut shown =
        json!({"endpoint": health.endpoint, "health": health.error.is_empty(), "took": health.took});
    if let (false, Some(fields)) = (health.error.is_empty(), shown.as_object_mut()) {
        fields.insert("error".to_string(), json!(health.error));
    }
    shown
}

/// Checks a member with a linearizable read and a request for its alarms.
async fn probe(context: &Context, endpoint: String) -> Health {
    let start = Instant::now();
    let outcome = within(context.timeout(), async {
        let client = context.connect_to(vec![endpoint.clone()]).await?;
        let request = pb::RangeRequest {
            key: "health".into(),
            ..pb::RangeRequest::default()
        };
        match client.unary("/etcdserverpb.KV/Range", &request).await {
            // "Permission denied" also proves that the member is healthy, since the read went through consensus.
            Ok(_) => {}
            Err(Status { message, .. }) if message == PERMISSION_DENIED.message => {}
            Err(status) => return Err(status.into()),
        }
        Ok(client)
    })
    .await;
    let took = duration(start.elapsed());
    let (error, tip) = match outcome {
        Err(failure) => (failure.text, failure.tip),
        Ok(client) => (alarms_of(context, &client).await, String::new()),
    };
    Health {
        endpoint,
        took,
        error,
        tip,
    }
}

/// Describes a member's active alarms. Returns an empty string if there are none.
async fn alarms_of(context: &Context, client: &Client) -> String {
    let answer = alarms(context, client).await;
    let Ok(alarms) = answer.and_then(|answer| decode::<pb::AlarmResponse>(&answer)) else {
        return "Unable to fetch the alarm list".to_string();
    };
    if alarms.alarms.is_empty() {
        return String::new();
    }
    let names: String = alarms
        .alarms
        .iter()
        .map(|alarm| format!("{} ", alarm_name(alarm.alarm)))
        .collect();
    format!("Active Alarm(s): {names}")
}

/// Sends a request to each endpoint, printing errors as they occur. Returns the responses and the last error, so that
/// the caller can print what it has before it fails.
async fn ask_each(
    context: &Context,
    method: &str,
    request: &impl prost::Message,
    what: &str,
) -> Result<(Vec<(String, Bytes)>, Option<Failure>), Failure> {
    let mut answers = Vec::new();
    let mut failed = None;
    for endpoint in endpoints(context).await? {
        match context.ask_at(&endpoint, method, request).await {
            Ok(answer) => answers.push((endpoint, answer)),
            Err(failure) => {
                note!(
                    "Failed to get the {what} of endpoint {endpoint} ({})",
                    failure.text
                );
                failed = Some(failure);
            }
        }
    }
    Ok((answers, failed))
}

const STATUS_HEAD: [&str; 16] = [
    "endpoint",
    "ID",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

/// The columns of [`STATUS_HEAD`] that etcdctl 3.5 prints.
const STATUS_COLUMNS_3_5: [usize; 10] = [0, 1, 2, 4, 8, 9, 10, 11, 12, 13];

pub(crate) async fn status(context: &Context) -> Result<(), Failure> {
    let request = pb::StatusRequest {};
    let (answers, failed) = ask_each(context, "Maintenance/Status", &request, "status").await?;
    if context.printer.format == Format::Protobuf {
        return Err(context.printer.unsupported());
    }
    let mut rows = Vec::new();
    let mut shown = Vec::new();
    for (endpoint, answer) in &answers {
        if context.printer.format == Format::Json {
            shown.push(json!({"Endpoint": endpoint, "Status": json::message("StatusResponse", answer)?}));
            continue;
        }
        let status: pb::StatusResponse = decode(answer)?;
        if context.printer.format == Format::Fields {
            status_fields(context, endpoint, &status);
        }
        rows.push(status_row(endpoint, &status));
    }
    match context.printer.format {
        Format::Json => say!("{}", json::line(&Value::Array(shown))),
        Format::Fields | Format::Protobuf => {}
        // If all members run 3.5, print the columns of etcdctl 3.5, because scripts written for it expect "is leader"
        // in the fifth column.
        Format::Simple if rows.iter().all(|row| row[2].starts_with("3.5.")) => {
            for row in &rows {
                say!("{}", STATUS_COLUMNS_3_5.map(|at| row[at].as_str()).join(", "));
            }
        }
        Format::Simple | Format::Table => context.printer.rows(&STATUS_HEAD, &rows),
    }
    failed.map_or(Ok(()), |failure| Err(already_reported(failure)))
}

fn status_row(endpoint: &str, status: &pb::StatusResponse) -> Vec<String> {
    let id = status.header.as_ref().map_or(0, |header| header.member_id);
    let size = |count: i64| text::human_bytes(u64::try_from(count).unwrap_or(0));
    let used = (status.db_size_in_use * 100)
        .checked_div(status.db_size)
        .unwrap_or(100);
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_string(),
        format!("{id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size),
        size(status.db_size_in_use),
        format!("{}%", 100 - used),
        size(status.db_size_quota),
        (status.leader == id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn status_fields(context: &Context, endpoint: &str, status: &pb::StatusResponse) {
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    context.printer.header(status.header.as_ref());
    say!("\"Version\" : {}", quote(status.version.as_bytes()));
    say!(
        "\"StorageVersion\" : {}",
        quote(status.storage_version.as_bytes())
    );
    say!("\"DBSize\" : {}", status.db_size);
    say!("\"DBSizeInUse\" : {}", status.db_size_in_use);
    say!("\"DBSizeQuota\" : {}", status.db_size_quota);
    say!("\"Leader\" : {}", status.leader);
    say!("\"IsLearner\" : {}", status.is_learner);
    say!("\"RaftIndex\" : {}", status.raft_index);
    say!("\"RaftAppliedIndex\" : {}", status.raft_applied_index);
    say!("\"Errors\" : [{}]", status.errors.join(" "));
    say!("\"Endpoint\" : {}", quote(endpoint.as_bytes()));
    say!(
        "\"DowngradeTargetVersion\" : {}",
        quote(downgrade.target_version.as_bytes())
    );
    say!("\"DowngradeEnabled\" : {}\n", downgrade.enabled);
}

pub(crate) async fn hashkv(context: &Context) -> Result<(), Failure> {
    let request = pb::HashKvRequest {
        revision: context.parsed.int("rev"),
    };
    let (answers, failed) = ask_each(context, "Maintenance/HashKV", &request, "hash").await?;
    if context.printer.format == Format::Protobuf {
        return Err(context.printer.unsupported());
    }
    let mut rows = Vec::new();
    let mut shown = Vec::new();
    for (endpoint, answer) in &answers {
        let hash: pb::HashKvResponse = decode(answer)?;
        shown.push(json!({"Endpoint": endpoint, "HashKV": json::message("HashKVResponse", answer)?}));
        if context.printer.format == Format::Fields {
            context.printer.header(hash.header.as_ref());
            say!("\"Endpoint\" : {}", quote(endpoint.as_bytes()));
            say!(
                "\"Hash\" : {}\n\"HashRevision\" : {}\n",
                hash.hash,
                hash.hash_revision
            );
        }
        rows.push(vec![
            endpoint.clone(),
            hash.hash.to_string(),
            hash.hash_revision.to_string(),
        ]);
    }
    match context.printer.format {
        Format::Json => say!("{}", json::line(&Value::Array(shown))),
        Format::Fields | Format::Protobuf => {}
        Format::Simple | Format::Table => context
            .printer
            .rows(&["endpoint", "hash", "hash_revision"], &rows),
    }
    // The error has already been printed once. etcd's `endpoint hashkv` prints it again on exit, unlike
    // `endpoint status`, so we do the same (etcd: ep_command.go epHashKVCommandFunc).
    failed.map_or(Ok(()), |failure| Err(failure.with_code(EXIT_ERROR)))
}

/// Looks for the leader among the endpoints and asks it for a leadership transfer.
pub(crate) async fn move_leader(context: &Context) -> Result<(), Failure> {
    let [target] = context.args() else {
        return Err(Failure::bad_args("move-leader command needs 1 argument"));
    };
    let target = parse_id(target).map_err(Failure::bad_args)?;
    let endpoints = context.endpoints();
    for endpoint in &endpoints {
        let client = context.connect_to(vec![endpoint.clone()]).await?;
        let answer = context
            .call(&client, "Maintenance/Status", &pb::StatusRequest {})
            .await?;
        let status: pb::StatusResponse = decode(&answer)?;
        let leader = status.leader;
        if status.header.is_none_or(|header| header.member_id != leader) {
            continue;
        }
        let request = pb::MoveLeaderRequest { target_id: target.0 };
        let answer = context.call(&client, "Maintenance/MoveLeader", &request).await?;
        if context.printer.format == Format::Fields {
            return Err(context.printer.unsupported());
        }
        if !context.printer.raw("MoveLeaderResponse", &answer)? {
            say!("Leadership transferred from {leader:x} to {target:x}");
        }
        return Ok(());
    }
    Err(Failure::bad_args(format!(
        "no leader endpoint given at [{}]",
        endpoints.join(" ")
    )))
}

/// Runs `downgrade validate`, `downgrade enable` or `downgrade cancel`.
pub(crate) async fn downgrade(context: &Context) -> Result<(), Failure> {
    use pb::downgrade_request::DowngradeAction;
    let (action, word) = match context.parsed.command.path {
        ["downgrade", "validate"] => (DowngradeAction::Validate, "validate"),
        ["downgrade", "enable"] => (DowngradeAction::Enable, "enable"),
        _ => (DowngradeAction::Cancel, "cancel"),
    };
    let target = match (action, context.args()) {
        (DowngradeAction::Cancel, _) => "",
        (_, []) => return Err(Failure::bad_args("TARGET_VERSION not provided")),
        (_, [target]) if target.is_empty() => return Err(Failure::bad_args("target version not provided")),
        (_, [target]) => target,
        _ => return Err(Failure::bad_args("too many arguments")),
    };
    let request = pb::DowngradeRequest {
        action: action.into(),
        version: target.to_string(),
    };
    let answer = context.ask("Maintenance/Downgrade", &request).await?;
    if context.printer.format == Format::Fields {
        return Err(context.printer.unsupported());
    }
    if !context.printer.raw("DowngradeResponse", &answer)? {
        let answer: pb::DowngradeResponse = decode(&answer)?;
        say!("Downgrade {word} success, cluster version {}", answer.version);
    }
    Ok(())
}
