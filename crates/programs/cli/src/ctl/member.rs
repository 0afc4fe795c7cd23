//! The `member` commands, which list and change the cluster's membership.

use api::etcdserverpb as pb;
use bytes::Bytes;
use serde_json::{Value, json};
use types::MemberId;

use super::kv;
use crate::context::print::Format;
use crate::context::{Context, decode};
use crate::flags::{Command, Flag, Kind, command, flag, parse_id, switch, text_flag};
use crate::text::quote;
use crate::{EXIT_ERROR, Failure, json};

pub(crate) const LIST: Command =
    command(&["member", "list"], "", "Lists the members of the cluster").flags(&[flag(
        "consistency",
        Kind::Text,
        "l",
        "Consistency of the read: l (linearizable), or s (serializable), which works without a leader",
    )]);

pub(crate) const ADD: Command = command(
    &["member", "add"],
    "<memberName> [options]",
    "Adds a member to the cluster, and prints the settings to start it with",
)
.flags(&[
    PEER_URLS,
    switch(
        "learner",
        "Add the member as a learner, which doesn't vote until it is promoted",
    ),
]);
pub(crate) const REMOVE: Command = command(
    &["member", "remove"],
    "<memberID>",
    "Removes a member from the cluster",
);
pub(crate) const UPDATE: Command = command(
    &["member", "update"],
    "<memberID> [options]",
    "Changes a member's peer URLs",
)
.flags(&[PEER_URLS]);
pub(crate) const PROMOTE: Command = command(
    &["member", "promote"],
    "<memberID>",
    "Promotes a learner to a voting member",
);

const PEER_URLS: Flag = text_flag("peer-urls", "The member's peer URLs, separated by commas");

pub(crate) async fn add(context: &Context) -> Result<(), Failure> {
    let name = match context.args() {
        [] => return Err(Failure::bad_args("member name not provided")),
        [name] => name,
        args => return Err(Failure::bad_args(too_many(args))),
    };
    let urls = peer_urls(context)?;
    // The URLs are checked before the request is sent (etcd: client/v3/cluster.go MemberAdd).
    api::url::parse_list(&urls.join(",")).map_err(|error| Failure::new(EXIT_ERROR, error))?;
    let request = pb::MemberAddRequest {
        peer_ur_ls: urls,
        is_learner: context.parsed.is("learner"),
    };
    let answer = context.ask("Cluster/MemberAdd", &request).await?;
    if print_raw(context, "MemberAddResponse", &answer)? {
        return Ok(());
    }
    let added: pb::MemberAddResponse = decode(&answer)?;
    let member = added.member.unwrap_or_default();
    let cluster = added.header.map_or(0, |header| header.cluster_id);
    let kind = if member.is_learner { " as learner " } else { " " };
    say!("Member {:16x} added{kind}to cluster {cluster:16x}\n", member.id);
    let shown = |text: &str| quote(text.as_bytes());
    say!("ETCD_NAME={}", shown(name));
    say!(
        "ETCD_INITIAL_CLUSTER={}",
        shown(&initial_cluster(&added.members, MemberId(member.id), name))
    );
    say!(
        "ETCD_INITIAL_ADVERTISE_PEER_URLS={}",
        shown(context.parsed.text("peer-urls"))
    );
    say!("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    let voters = || added.members.iter().filter(|member| !member.is_learner);
    let started = voters().filter(|member| !member.name.is_empty()).count();
    let quorum = quorum::majority(voters().count());
    if started < quorum {
        note!(
            "\nWarning: writes now need {quorum} members, and {started} have started. They wait until the new member runs at {}.",
            context.parsed.text("peer-urls")
        );
    }
    Ok(())
}

/// Builds `--initial-cluster` for a new member. The response has no name for that member yet, so `new_name` is used.
fn initial_cluster(members: &[pb::Member], new_id: MemberId, new_name: &str) -> String {
    let mut parts = Vec::new();
    for member in members {
        let name = if MemberId(member.id) == new_id {
            new_name
        } else {
            &member.name
        };
        parts.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }
    parts.join(",")
}

fn too_many(args: &[String]) -> String {
    let mut text = "too many arguments".to_string();
    for arg in args {
        if arg.to_lowercase().starts_with("http") {
            text.push_str(&format!(", did you mean --peer-urls={arg}"));
        }
    }
    text
}

pub(crate) async fn remove(context: &Context) -> Result<(), Failure> {
    let id = only_id(context)?;
    change(
        context,
        "Remove",
        &pb::MemberRemoveRequest { id: id.0 },
        |header| format!("Member {id:16x} removed from cluster {:16x}", header.cluster_id),
    )
    .await
}

pub(crate) async fn update(context: &Context) -> Result<(), Failure> {
    let id = only_id(context)?;
    let peer_ur_ls = peer_urls(context)?;
    let request = pb::MemberUpdateRequest { id: id.0, peer_ur_ls };
    change(context, "Update", &request, |header| {
        format!("Member {id:16x} updated in cluster {:16x}", header.cluster_id)
    })
    .await
}

pub(crate) async fn promote(context: &Context) -> Result<(), Failure> {
    let id = only_id(context)?;
    change(
        context,
        "Promote",
        &pb::MemberPromoteRequest { id: id.0 },
        |header| format!("Member {id:16x} promoted in cluster {:16x}", header.cluster_id),
    )
    .await
}

/// Sends a member remove, update or promote request. The three responses have the same fields, so one type decodes them
/// all.
async fn change(
    context: &Context,
    what: &str,
    request: &impl prost::Message,
    line: impl FnOnce(&pb::ResponseHeader) -> String,
) -> Result<(), Failure> {
    let answer = context.ask(&format!("Cluster/Member{what}"), request).await?;
    if !print_raw(context, &format!("Member{what}Response"), &answer)? {
        let changed: pb::MemberRemoveResponse = decode(&answer)?;
        say!("{}", line(&changed.header.unwrap_or_default()));
    }
    Ok(())
}

/// Prints a member response if the output format is JSON or protobuf. Returns `false` if the caller has to print the
/// response itself. That applies to the `simple` format, and to the `fields` format of `member list`.
fn print_raw(context: &Context, name: &str, answer: &Bytes) -> Result<bool, Failure> {
    if context.printer.format == Format::Json && context.printer.hex {
        say!("{}", json::line(&hex_ids(json::message(name, answer)?)));
        return Ok(true);
    }
    if context.printer.format == Format::Fields && name != LIST_ANSWER {
        return Err(context.printer.unsupported());
    }
    context.printer.raw(name, answer)
}

fn only_id(context: &Context) -> Result<MemberId, Failure> {
    let [id] = context.args() else {
        return Err(Failure::bad_args("member ID is not provided"));
    };
    parse_id(id).map_err(|why| Failure::bad_args(format!("bad member ID arg ({why}), expecting ID in Hex")))
}

fn peer_urls(context: &Context) -> Result<Vec<String>, Failure> {
    match context.parsed.text("peer-urls") {
        "" => Err(Failure::bad_args("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_string).collect()),
    }
}

pub(crate) async fn list(context: &Context) -> Result<(), Failure> {
    let linearizable = !kv::serializable(context.parsed.text("consistency"))?;
    let request = pb::MemberListRequest { linearizable };
    let answer = context.ask("Cluster/MemberList", &request).await?;
    let list: pb::MemberListResponse = decode(&answer)?;
    match context.printer.format {
        Format::Json | Format::Protobuf => {
            print_raw(context, LIST_ANSWER, &answer)?;
        }
        Format::Fields => {
            context.printer.header(list.header.as_ref());
            for member in &list.members {
                say!(
                    "\"ID\" : {}\n\"Name\" : {}",
                    context.printer.id(member.id),
                    quote(member.name.as_bytes())
                );
                for url in &member.peer_ur_ls {
                    say!("\"PeerURL\" : {}", quote(url.as_bytes()));
                }
                for url in &member.client_ur_ls {
                    say!("\"ClientURL\" : {}", quote(url.as_bytes()));
                }
                say!("\"IsLearner\" : {}\n", member.is_learner);
            }
        }
        Format::Simple | Format::Table => {
            let rows: Vec<Vec<String>> = list.members.iter().map(member_row).collect();
            let head = ["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];
            context.printer.rows(&head, &rows);
        }
    }
    Ok(())
}

fn member_row(member: &pb::Member) -> Vec<String> {
    let status = if member.name.is_empty() {
        "unstarted"
    } else {
        "started"
    };
    vec![
        format!("{:x}", member.id),
        status.to_string(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

const LIST_ANSWER: &str = "MemberListResponse";

/// Writes IDs as hexadecimal text, for `--hex`.
fn hex_ids(mut shown: Value) -> Value {
    let hex = |object: &mut Value, name: &str| {
        if let Some(field) = object.as_object_mut() {
            let id = field.get(name).and_then(Value::as_u64).unwrap_or(0);
            field.insert(name.to_string(), json!(format!("{id:x}")));
        }
    };
    if let Some(header) = shown.get_mut("header") {
        hex(header, "cluster_id");
        hex(header, "member_id");
    }
    if let Some(member) = shown.get_mut("member") {
        hex(member, "ID");
    }
    if let Some(members) = shown.get_mut("members").and_then(Value::as_array_mut) {
        members.iter_mut().for_each(|member| hex(member, "ID"));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_ids_are_strings() {
        let shown = json!({"header": {"cluster_id": 255u64, "member_id": u64::MAX}, "member": {"ID": 16},
            "members": [{"ID": 17, "name": "a"}]});
        assert_eq!(
            hex_ids(shown),
            json!({"header": {"cluster_id": "ff", "member_id": "ffffffffffffffff"}, "member": {"ID": "10"},
            "members": [{"ID": "11", "name": "a"}]})
        );
    }

    #[test]
    fn member_add_prints_the_initial_cluster() {
        let member = |id, name: &str, urls: &[&str]| pb::Member {
            id,
            name: name.to_string(),
            peer_ur_ls: urls.iter().map(ToString::to_string).collect(),
            ..pb::Member::default()
        };
        let members = [
            member(1, "a", &["http://a:1", "http://b:1"]),
            member(2, "", &["http://c:1"]),
        ];
        assert_eq!(
            initial_cluster(&members, MemberId(2), "new"),
            "a=http://a:1,a=http://b:1,new=http://c:1"
        );
    }

    #[test]
    fn too_many_arguments_hint_at_the_flag() {
        let args = ["x".to_string(), "HTTP://a:1".to_string()];
        assert_eq!(
            too_many(&args),
            "too many arguments, did you mean --peer-urls=HTTP://a:1"
        );
    }
}
