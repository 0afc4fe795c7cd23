//! The commands of `lease`: `grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use std::time::Duration;

use api::error::{AUTH_OLD_REVISION, Code, INVALID_AUTH_TOKEN, Status};
use api::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::connection::{CallError, Connection};
use crate::context::print::Format;
use crate::context::{Context, decode};
use crate::flags::{Command, command, parse_int, parse_radix, switch};
use crate::text::hex_lease_id;
use crate::{EXIT_BAD_CONNECTION, EXIT_ERROR, Failure, json};
use client::{Client, Identity};
use types::LeaseId;

pub(crate) const GRANT: Command = command(
    &["lease", "grant"],
    "<ttl>",
    "Creates a lease with a time to live (TTL) in seconds, and prints its ID",
);
pub(crate) const REVOKE: Command = command(
    &["lease", "revoke"],
    "<leaseID>",
    "Ends a lease and deletes its keys",
);
pub(crate) const TIME_TO_LIVE: Command = command(
    &["lease", "timetolive"],
    "<leaseID> [options]",
    "Shows how much time a lease has left",
)
.flags(&[switch(
    "keys",
    "Also list the keys that are attached to the lease",
)]);
pub(crate) const LIST: Command = command(&["lease", "list"], "", "Lists all active leases");
pub(crate) const KEEP_ALIVE: Command = command(
    &["lease", "keep-alive"],
    "[options] <leaseID>",
    "Keeps renewing a lease until you stop the command",
)
.flags(&[switch("once", "Renew the lease once and exit")]);

fn id_of(text: &str) -> Result<LeaseId, Failure> {
    parse_id(text, "bad lease ID arg")
}

/// Parses a hexadecimal lease ID. `what` is the start of the error message.
pub(super) fn parse_id(text: &str, what: &str) -> Result<LeaseId, Failure> {
    parse_radix(text, 16).map(LeaseId).map_err(|error| {
        let tip = match text.parse::<i64>() {
            // The user probably copied a decimal ID from JSON output.
            Ok(id) => format!("in hexadecimal, this ID is {}", hex_lease_id(LeaseId(id))),
            Err(_) => "'lease list' prints the IDs of all leases".to_string(),
        };
        Failure::bad_args(format!("{what} ({error}), expecting ID in Hex")).with_tip(tip)
    })
}

/// Prints a lease response if the output format is JSON, with the header fields at the top level as in Go's client.
/// Returns `false` for the `simple` and `fields` formats, which the caller has to print itself. The `protobuf` and
/// `table` formats are an error.
fn raw(
    context: &Context,
    header: Option<&pb::ResponseHeader>,
    fields: Vec<(&str, Value)>,
) -> Result<bool, Failure> {
    match context.printer.format {
        Format::Json => {
            let header = header.map(Message::encode_to_vec).unwrap_or_default();
            let header = json::message("ResponseHeader", &header)?;
            say!("{}", json::line(&json::with_flat_header(&header, fields)));
            Ok(true)
        }
        Format::Protobuf | Format::Table => Err(context.printer.unsupported()),
        Format::Simple | Format::Fields => Ok(false),
    }
}

pub(crate) async fn grant(context: &Context) -> Result<(), Failure> {
    let [ttl] = context.args() else {
        return Err(Failure::bad_args("lease grant command needs TTL argument"));
    };
    let ttl = parse_int(ttl).map_err(|error| {
        Failure::bad_args(format!("bad TTL ({error})")).with_tip("the TTL is a number of seconds")
    })?;
    let client = context.connect().await?;
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    let answer = context
        .call(&client, "Lease/LeaseGrant", &request)
        .await
        .map_err(|failure| failure.wrapped("failed to grant lease (", ")"))?;
    let grant: pb::LeaseGrantResponse = decode(&answer)?;
    let line = format!(
        "lease {} granted with TTL({}s)",
        hex_lease_id(LeaseId(grant.id)),
        grant.ttl
    );
    let error = Some(("Error", json!(grant.error)));
    print(
        context,
        grant.header.as_ref(),
        LeaseId(grant.id),
        grant.ttl,
        error,
        line,
    )
}

pub(crate) async fn revoke(context: &Context) -> Result<(), Failure> {
    let [id] = context.args() else {
        return Err(Failure::bad_args("lease revoke command needs 1 argument"));
    };
    let id = id_of(id)?;
    let client = context.connect().await?;
    let answer = context
        .call(&client, "Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: id.0 })
        .await
        .map_err(|failure| failure.wrapped("failed to revoke lease (", ")"))?;
    if context.printer.raw("LeaseRevokeResponse", &answer)? {
        return Ok(());
    }
    if context.printer.format == Format::Fields {
        let revoke: pb::LeaseRevokeResponse = decode(&answer)?;
        context.printer.header(revoke.header.as_ref());
    } else {
        say!("lease {} revoked", hex_lease_id(id));
    }
    Ok(())
}

pub(crate) async fn time_to_live(context: &Context) -> Result<(), Failure> {
    let [id] = context.args() else {
        return Err(Failure::bad_args(
            "lease timetolive command needs lease ID as argument",
        ));
    };
    let keys = context.parsed.is("keys");
    let request = pb::LeaseTimeToLiveRequest {
        id: id_of(id)?.0,
        keys,
    };
    let client = context.connect().await?;
    let answer = context
        .call(&client, "Lease/LeaseTimeToLive", &request)
        .await
        .map_err(|failure| failure.with_code(EXIT_BAD_CONNECTION))?;
    let lease: pb::LeaseTimeToLiveResponse = decode(&answer)?;
    let shown = json::message("LeaseTimeToLiveResponse", &answer)?;
    let fields = vec![
        ("id", json!(lease.id)),
        ("ttl", json!(lease.ttl)),
        ("granted-ttl", json!(lease.granted_ttl)),
        ("keys", shown.get("keys").cloned().unwrap_or(Value::Null)),
    ];
    if raw(context, lease.header.as_ref(), fields)? {
        return Ok(());
    }
    if context.printer.format == Format::Fields {
        context.printer.header(lease.header.as_ref());
        say!("\"ID\" : {}", context.printer.lease_id(LeaseId(lease.id)));
        say!("\"TTL\" : {}\n\"GrantedTTL\" : {}", lease.ttl, lease.granted_ttl);
        for key in &lease.keys {
            say!("\"Key\" : {}", crate::text::quote(key));
        }
    } else if lease.granted_ttl == 0 && lease.ttl == -1 {
        say!("lease {} already expired", hex_lease_id(LeaseId(lease.id)));
        return Err(Failure::new(EXIT_ERROR, ""));
    } else {
        let names: Vec<_> = lease
            .keys
            .iter()
            .map(|key| String::from_utf8_lossy(key))
            .collect();
        let attached = match keys {
            true => format!(", attached keys([{}])", names.join(" ")),
            false => String::new(),
        };
        say!(
            "lease {} granted with TTL({}s), remaining({}s){attached}",
            hex_lease_id(LeaseId(lease.id)),
            lease.granted_ttl,
            lease.ttl
        );
    }
    Ok(())
}

pub(crate) async fn list(context: &Context) -> Result<(), Failure> {
    let client = context.connect().await?;
    let answer = context
        .call(&client, "Lease/LeaseLeases", &pb::LeaseLeasesRequest {})
        .await
        .map_err(|failure| failure.with_code(EXIT_BAD_CONNECTION))?;
    let list: pb::LeaseLeasesResponse = decode(&answer)?;
    let ids: Vec<Value> = list.leases.iter().map(|lease| json!({"id": lease.id})).collect();
    if raw(context, list.header.as_ref(), vec![("leases", Value::Array(ids))])? {
        return Ok(());
    }
    if context.printer.format == Format::Fields {
        context.printer.header(list.header.as_ref());
        list.leases
            .iter()
            .for_each(|lease| say!("\"ID\" : {}", context.printer.lease_id(LeaseId(lease.id))));
    } else {
        say!("found {} leases", list.leases.len());
        list.leases
            .iter()
            .for_each(|lease| say!("{}", hex_lease_id(LeaseId(lease.id))));
    }
    Ok(())
}

pub(crate) async fn keep_alive(context: &Context) -> Result<(), Failure> {
    let [id] = context.args() else {
        return Err(Failure::bad_args(
            "lease keep-alive command needs lease ID as argument",
        ));
    };
    let id = id_of(id)?;
    let connection = Connection::new(context, context.connect().await?);
    if context.parsed.is("once") {
        let client = connection.client().await;
        let once = async { renew(&client, id).await.map_err(Failure::from) };
        let lease = crate::context::within(context.timeout(), once)
            .await
            .map_err(|failure| failure.with_code(EXIT_BAD_CONNECTION))?
            .ok_or_else(|| Failure::from(api::error::LEASE_NOT_FOUND).with_code(EXIT_BAD_CONNECTION))?;
        return print_renewed(context, &lease);
    }
    // Allow as much time for the first renewal as etcd's client does (client/v3/lease.go, firstKeepAliveTimeout).
    let first = context.config(Vec::new()).dial_timeout + Duration::from_secs(1);
    keep(&connection, id, first, |lease, _| print_renewed(context, lease)).await?;
    if context.printer.format == Format::Simple {
        say!("lease {} expired or revoked.", hex_lease_id(id));
        return Err(Failure::new(EXIT_ERROR, ""));
    }
    Err(Failure::from(api::error::LEASE_NOT_FOUND))
}

/// Renews a lease at intervals of a third of its TTL, until the lease is gone. Each response is passed to `see`, with
/// the time at which its request was sent. If the member is lost, renewals continue at another member.
///
/// If the first renewal doesn't succeed within `first`, we assume that the lease has expired (etcd:
/// client/v3/lease.go).
pub(super) async fn keep(
    connection: &Connection<'_>,
    id: LeaseId,
    first: Duration,
    mut see: impl FnMut(&pb::LeaseKeepAliveResponse, Instant) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut lives_until = Instant::now() + first;
    let may_log_in = matches!(connection.context.identity, Some(Identity::User(..)));
    loop {
        let patience = (lives_until - Instant::now()) / 3;
        let renewed = connection.retry_anywhere(patience, async |client| {
            let sent = Instant::now();
            let renewed = renew(client, id).await;
            renewed.map(|lease| Some((lease?, sent))).map_err(|status| {
                let is_old_token = [INVALID_AUTH_TOKEN, AUTH_OLD_REVISION]
                    .iter()
                    .any(|old| old.message == status.message);
                match is_old_token && may_log_in {
                    // Report an outdated auth token as a lost connection. That makes us reconnect, which also logs in
                    // again and gets a new token.
                    true => CallError::Connection(status),
                    false => status.into(),
                }
            })
        });
        let Some((lease, sent)) = tokio::time::timeout_at(lives_until, renewed)
            .await
            .unwrap_or(Ok(None))?
        else {
            return Ok(());
        };
        see(&lease, sent)?;
        let lives = Duration::from_secs(u64::try_from(lease.ttl).unwrap_or(1));
        lives_until = Instant::now() + lives;
        tokio::time::sleep(lives / 3).await;
    }
}

/// Renews a lease once. Returns `None` if the lease is gone.
async fn renew(client: &Client, id: LeaseId) -> Result<Option<pb::LeaseKeepAliveResponse>, Status> {
    let mut stream = client.stream("/etcdserverpb.Lease/LeaseKeepAlive", &[]).await?;
    stream.send(&pb::LeaseKeepAliveRequest { id: id.0 })?;
    let answer: Bytes = stream.next().await?.unwrap_or_default();
    stream.finish()?;
    let lease = pb::LeaseKeepAliveResponse::decode(answer)
        .map_err(|error| Status::with(Code::Internal, format!("the answer cannot be decoded: {error}")))?;
    Ok((lease.ttl > 0).then_some(lease))
}

fn print_renewed(context: &Context, lease: &pb::LeaseKeepAliveResponse) -> Result<(), Failure> {
    let line = format!(
        "lease {} keepalived with TTL({})",
        hex_lease_id(LeaseId(lease.id)),
        lease.ttl
    );
    print(
        context,
        lease.header.as_ref(),
        LeaseId(lease.id),
        lease.ttl,
        None,
        line,
    )
}

/// Prints a lease's ID and TTL in the selected format. The `simple` format prints `line` instead. `error` is an extra
/// field for JSON output.
fn print(
    context: &Context,
    header: Option<&pb::ResponseHeader>,
    id: LeaseId,
    ttl: i64,
    error: Option<(&str, Value)>,
    line: String,
) -> Result<(), Failure> {
    let fields = [("ID", json!(id)), ("TTL", json!(ttl))];
    if raw(context, header, fields.into_iter().chain(error).collect())? {
        return Ok(());
    }
    if context.printer.format == Format::Fields {
        context.printer.header(header);
        say!("\"ID\" : {}\n\"TTL\" : {ttl}", context.printer.lease_id(id));
    } else {
        say!("{line}");
    }
    Ok(())
}
