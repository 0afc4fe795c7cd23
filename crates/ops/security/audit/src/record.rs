//! Decides what the audit log says about an entry or a call.
//!
//! A line only ever gets keys, and the fields that [`subject`] lists, which keeps values and passwords out.

use std::net::IpAddr;

use api::method::Method;
use api::raftpb::ConfChange;
use mvcc::EventKind;
use prost::Message;
use state_machine::EntryKind;
use state_machine::author::{Change, Proposal};

use crate::json::{Line, Times};
use crate::subject::{lists_alarms, subject};
use crate::txn;

/// The keys and ranges of a transaction take as many lines as they need, with this many in each.
const TOUCHED_PER_LINE: usize = 8;

/// A client's request, as the member that received it sees it.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    /// What the line calls the operation, if that isn't the name of `method`.
    pub name: Option<&'a str>,
    /// The method.
    pub method: Method,
    /// The encoded request. For a watch, it is the `WatchCreateRequest`.
    pub request: &'a [u8],
    /// The user, or the common name of the certificate. May be empty.
    pub user: &'a str,
    /// The client's address.
    pub address: Option<IpAddr>,
    /// How the call has ended.
    pub outcome: Outcome<'a>,
}

/// How a call has ended.
#[derive(Clone, Copy)]
pub enum Outcome<'a> {
    /// It has succeeded, with this encoded response. Only that of a transaction is used.
    Done(&'a [u8]),
    /// A permission, a password or a limit stood in its way.
    Refused(&'a str),
    /// It has failed for another reason.
    Failed(&'a str),
}

/// The method of the entries that we record, by their field in `InternalRaftRequest`.
fn method_of(field: u64) -> Option<Method> {
    Some(match field {
        4 => Method::Put,
        5 => Method::DeleteRange,
        6 => Method::Txn,
        7 => Method::Compact,
        8 => Method::LeaseGrant,
        9 => Method::LeaseRevoke,
        10 => Method::Alarm,
        1000 => Method::AuthEnable,
        1011 => Method::AuthDisable,
        1012 => Method::Authenticate,
        1100 => Method::UserAdd,
        1101 => Method::UserDelete,
        1103 => Method::UserChangePassword,
        1104 => Method::UserGrantRole,
        1105 => Method::UserRevokeRole,
        1200 => Method::RoleAdd,
        1201 => Method::RoleDelete,
        1203 => Method::RoleGrantPermission,
        1204 => Method::RoleRevokePermission,
        _ => return None,
    })
}

fn name_of(method: Method) -> &'static str {
    method.path().rsplit('/').next().unwrap_or_default()
}

/// Appends the line for an entry, if it gets one. `now` supplies the time of an entry without a stamp.
pub(crate) fn change(
    out: &mut Vec<u8>,
    times: &mut Times,
    change: &Change<'_>,
    proposal: &Proposal<'_>,
    now: u64,
) {
    let is_membership = change.entry.kind == EntryKind::ConfChange;
    let method = method_of(proposal.field).filter(|method| !lists_alarms(*method, proposal.request));
    // These get no line if they have changed nothing, because even a stranger may send a transaction without keys.
    let changed_nothing =
        matches!(method, Some(Method::Txn | Method::DeleteRange)) && change.events.is_empty();
    if change.is_refused || changed_nothing || (method.is_none() && !is_membership) {
        return;
    }
    let unix_ms = proposal.stamp.map_or(now, |stamp| stamp.unix_ms);
    let line = &mut Line::begin(out, times, unix_ms, method.map_or("Membership", name_of));
    line.number("index", change.index().0);
    if let Some(revision) = change.revision() {
        line.number("revision", revision.0 as u64);
    }
    line.text("user", proposal.user);
    match proposal.stamp {
        Some(stamp) if stamp.is_internal => line.flag("internal"),
        Some(stamp) => line.text("certificate", stamp.certificate).address(stamp.address),
        None => line.flag("unstamped"),
    }
    match method {
        Some(Method::Put | Method::Txn) => add_changed_keys(line, change.events),
        Some(method @ (Method::DeleteRange | Method::LeaseRevoke)) => {
            subject(line, method, proposal.request);
            add_changed_keys(line, change.events);
        }
        Some(method) => subject(line, method, proposal.request),
        None => add_membership(line, change),
    }
    line.end();
}

fn add_changed_keys(line: &mut Line<'_>, events: &[mvcc::Event]) {
    line.number("count", events.len() as u64);
    for (name, kind) in [("put", EventKind::Put), ("deleted", EventKind::Delete)] {
        let of_kind = events.iter().filter(|event| event.kind == kind);
        line.list(name, of_kind.map(mvcc::Event::key));
    }
}

fn add_membership(line: &mut Line<'_>, change: &Change<'_>) {
    let change = ConfChange::decode(change.entry.data.clone()).unwrap_or_default();
    let kind = change.r#type().as_str_name().trim_start_matches("ConfChange");
    line.text("change", kind.as_bytes());
    line.id("member", change.node_id());
}

/// Appends the lines for a call.
pub(crate) fn call(out: &mut Vec<u8>, times: &mut Times, call: &Call<'_>, now: u64) {
    let mut write = |add_subject: &dyn Fn(&mut Line<'_>)| {
        let line = &mut Line::begin(out, times, now, call.name.unwrap_or(name_of(call.method)));
        line.text("user", call.user.as_bytes()).address(call.address);
        add_subject(line);
        match call.outcome {
            Outcome::Done(_) => {}
            Outcome::Refused(why) => {
                line.text("refused", why.as_bytes());
            }
            Outcome::Failed(why) => {
                line.text("error", why.as_bytes());
            }
        }
        line.end();
    };
    match (call.method, call.outcome) {
        (Method::Txn, Outcome::Done(response)) => {
            for part in Vec::from_iter(txn::touched(call.request, Some(response))).chunks(TOUCHED_PER_LINE) {
                write(&|line| line.touched(part));
            }
        }
        // The client has learned nothing, so a sample will do.
        (Method::Txn, _) => {
            let first = Vec::from_iter(
                txn::touched(call.request, None)
                    .into_iter()
                    .take(TOUCHED_PER_LINE),
            );
            write(&|line| line.touched(&first));
        }
        (method, _) => write(&|line| subject(line, method, call.request)),
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb as pb;
    use console_values::SECRET_NAME_PREFIXES;

    use super::*;
    use crate::json::TEXT_BYTES_MAX;

    #[test]
    fn a_client_cannot_disguise_the_key_that_it_reads() {
        // A harmless key, an unknown field of 32 bits, and the real key.
        let range = b"\x0a\x01a\xfd\x01\0\0\0\0\x0a\x06secret";
        let mut out = Vec::new();
        subject(&mut Line { out: &mut out }, Method::Range, range);
        assert_eq!(out, br#","key":"secret""#);
    }

    #[test]
    fn each_field_of_an_entry_stands_for_the_right_method() {
        for (field, method) in (1000..1300).filter_map(|field| Some((field, method_of(field)?))) {
            let mut entry = Vec::new();
            state_machine::wire::put_prefix(&mut entry, field as u32, 0);
            let decoded = format!("{:?}", pb::InternalRaftRequest::decode(&entry[..]).unwrap());
            assert!(
                decoded.contains(&format!("{}Request", name_of(method))),
                "{field}: {decoded}"
            );
        }
    }

    #[test]
    fn a_line_is_valid_json_without_values_or_tokens() {
        let token = format!("{}hunter2", SECRET_NAME_PREFIXES[0]);
        let cut_token = format!("{}\\...", SECRET_NAME_PREFIXES[0]);
        let cut_key = format!("{}\\...", "k".repeat(TEXT_BYTES_MAX));
        let table: [(&[u8], &str); 4] = [
            (b"a\"b\\\n\xff\xc3\xa9", "a\"b\\x5c\\x0a\\xff\u{e9}"),
            ("\u{202e}".as_bytes(), "\\xe2\\x80\\xae"),
            (token.as_bytes(), &cut_token),
            (&[b'k'; 9999], &cut_key),
        ];
        for (key, expected) in table {
            let put = pb::PutRequest {
                key: key.to_vec().into(),
                value: "hunter2".into(),
                ..Default::default()
            };
            let operation = pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(put.clone())),
            };
            let txn = pb::TxnRequest {
                failure: vec![operation],
                ..Default::default()
            };
            for (method, request, place) in [
                (Method::Put, put.encode_to_vec(), "/key"),
                (Method::Txn, txn.encode_to_vec(), "/keys/0"),
            ] {
                let refused = Call {
                    name: None,
                    method,
                    request: &request,
                    user: "",
                    address: Some([10, 0, 0, 255].into()),
                    outcome: Outcome::Refused("no"),
                };
                let mut out = Vec::new();
                call(&mut out, &mut Times::default(), &refused, 1_007);
                let line: serde_json::Value = serde_json::from_slice(&out).unwrap();
                assert_eq!(line.pointer(place).unwrap(), expected);
                assert_eq!(
                    [&line["time"], &line["address"]],
                    ["1970-01-01T00:00:01.007Z", "10.0.0.255"]
                );
                assert!(!line.to_string().contains("hunter2"));
            }
        }
    }
}
