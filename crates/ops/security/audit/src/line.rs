//! Formats the lines of the audit log. Changes are formatted on the apply stage's thread, so this writes JSON by hand.
//!
//! A line only ever gets the fields of a request that [`subject`] lists, which keeps values and passwords out.

use std::io::Write;
use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use api::method::Method;
use api::raftpb::ConfChange;
use console_values::{SECRET_NAME_PREFIXES, is_deceptive};
use mvcc::EventKind;
use prost::Message;
use prost::bytes::Bytes;
use state_machine::EntryKind;
use state_machine::author::{Change, Proposal, fields};

use crate::txn;

/// Longer keys and names are cut off.
const TEXT_BYTES_MAX: usize = 512;
/// How many keys of one change are listed. That is enough for every key that a default transaction can name.
const KEYS_MAX: usize = 128;
/// A list also ends once it has this many bytes, so that a line fits into a datagram for systemd's journal.
const LIST_BYTES_MAX: usize = 32 << 10;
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

/// Formats times, and remembers the last second to save work.
#[derive(Default)]
pub(crate) struct Times(Option<u64>, String);

/// One JSON object, which is being appended to a buffer.
pub(crate) struct Line<'a>(&'a mut Vec<u8>);

impl<'a> Line<'a> {
    pub fn begin(out: &'a mut Vec<u8>, times: &mut Times, unix_ms: u64, op: &str) -> Line<'a> {
        // A forged stamp may be beyond the year 9999.
        let second = (unix_ms / 1000).min(253_402_300_799);
        if times.0.replace(second) != Some(second) {
            times.1 = gocompat::zap::timestamp(UNIX_EPOCH + Duration::from_secs(second));
            times.1.truncate("2026-12-18T09:30:00.".len());
        }
        out.extend_from_slice(b"{\"time\":\"");
        out.extend_from_slice(times.1.as_bytes());
        out.extend([100, 10, 1].map(|unit| b'0' + (unix_ms / unit % 10) as u8));
        out.extend_from_slice(b"Z\"");
        let mut line = Line(out);
        line.text("op", op.as_bytes());
        line
    }

    pub fn end(&mut self) {
        self.0.extend_from_slice(b"}\n");
    }

    fn name(&mut self, name: &str) {
        for part in [",\"", name, "\":"] {
            self.0.extend_from_slice(part.as_bytes());
        }
    }

    pub fn number(&mut self, name: &str, number: u64) -> &mut Self {
        self.name(name);
        self.digits(number);
        self
    }

    fn digits(&mut self, number: u64) {
        if number > 9 {
            self.digits(number / 10);
        }
        self.0.push(b'0' + (number % 10) as u8);
    }

    fn flag(&mut self, name: &str) {
        self.name(name);
        self.0.extend_from_slice(b"true");
    }

    /// Adds a string, unless it is empty.
    pub fn text(&mut self, name: &str, text: &[u8]) -> &mut Self {
        if !text.is_empty() {
            self.name(name);
            self.string(text);
        }
        self
    }

    pub fn id(&mut self, name: &str, id: u64) -> &mut Self {
        self.text(name, format!("{id:x}").as_bytes())
    }

    /// Writes bytes that aren't harmless text as `\xNN`, as well as the backslash itself.
    fn string(&mut self, bytes: &[u8]) {
        let secret = SECRET_NAME_PREFIXES
            .iter()
            .find(|prefix| bytes.starts_with(prefix.as_bytes()));
        let shown = &bytes[..secret
            .map_or(TEXT_BYTES_MAX, |prefix| prefix.len())
            .min(bytes.len())];
        let out = &mut *self.0;
        let escape = |out: &mut Vec<u8>, bytes: &[u8]| {
            bytes.iter().for_each(|byte| drop(write!(out, "\\\\x{byte:02x}")))
        };
        out.push(b'"');
        if shown
            .iter()
            .all(|byte| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\'))
        {
            out.extend_from_slice(shown);
        } else {
            for chunk in shown.utf8_chunks() {
                for character in chunk.valid().chars() {
                    let mut buffer = [0; 4];
                    let encoded = character.encode_utf8(&mut buffer).as_bytes();
                    match character {
                        '"' => out.extend_from_slice(b"\\\""),
                        _ if character == '\\' || is_deceptive(character) => escape(out, encoded),
                        _ => out.extend_from_slice(encoded),
                    }
                }
                escape(out, chunk.invalid());
            }
        }
        out.extend_from_slice(if shown.len() < bytes.len() {
            b"\\\\...\""
        } else {
            b"\""
        });
    }

    fn address(&mut self, address: Option<IpAddr>) {
        let Some(address) = address else { return };
        self.name("address");
        self.0.push(b'"');
        match address.to_canonical() {
            IpAddr::V4(address) => {
                for (at, part) in address.octets().into_iter().enumerate() {
                    self.0.extend((at > 0).then_some(b'.'));
                    self.digits(part.into());
                }
            }
            address => drop(write!(self.0, "{address}")),
        }
        self.0.push(b'"');
    }

    /// Adds the single keys among `touched` as `keys`, and the others as `ranges`, which are pairs of a start and an end.
    fn touched(&mut self, touched: &[(Bytes, Bytes)]) {
        let (keys, ranges): (Vec<_>, Vec<_>) = touched.iter().partition(|(_, end)| end.is_empty());
        self.list("keys", keys.iter().map(|(key, _)| &key[..]));
        if !ranges.is_empty() {
            self.name("ranges");
            for (at, (start, end)) in ranges.into_iter().enumerate() {
                self.0.extend_from_slice(if at == 0 { b"[[" } else { b",[" });
                self.string(start);
                self.0.push(b',');
                self.string(end);
                self.0.push(b']');
            }
            self.0.push(b']');
        }
    }

    fn list<'k>(&mut self, name: &str, keys: impl Iterator<Item = &'k [u8]>) {
        let mut keys = keys.take(KEYS_MAX).peekable();
        if keys.peek().is_some() {
            self.name(name);
            let end = self.0.len() + LIST_BYTES_MAX;
            for (at, key) in keys.enumerate() {
                if self.0.len() > end {
                    break;
                }
                self.0.push(if at == 0 { b'[' } else { b',' });
                self.string(key);
            }
            self.0.push(b']');
        }
    }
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

/// Whether a request only lists the alarms.
pub(crate) fn lists_alarms(method: Method, request: &[u8]) -> bool {
    method == Method::Alarm && !fields(request).any(|(field, action, _)| field == 1 && action != 0)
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
    // Even a stranger may send a transaction without keys.
    let is_void = matches!(method, Some(Method::Txn | Method::DeleteRange)) && change.events.is_empty();
    if change.is_refused || is_void || method.is_none() && !is_membership {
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
        Some(Method::Put | Method::Txn) => {}
        Some(method) => subject(line, method, proposal.request),
        None => {
            let change = ConfChange::decode(change.entry.data.clone()).unwrap_or_default();
            let kind = change.r#type().as_str_name().trim_start_matches("ConfChange");
            line.text("change", kind.as_bytes())
                .id("member", change.node_id());
        }
    }
    if matches!(
        method,
        Some(Method::Put | Method::Txn | Method::DeleteRange | Method::LeaseRevoke)
    ) {
        let keys = |kind| {
            change
                .events
                .iter()
                .filter(move |event| event.kind == kind)
                .map(mvcc::Event::key)
        };
        line.number("count", change.events.len() as u64);
        line.list("put", keys(EventKind::Put));
        line.list("deleted", keys(EventKind::Delete));
    }
    line.end();
}

/// Appends the lines for a call.
pub(crate) fn call(out: &mut Vec<u8>, times: &mut Times, call: &Call<'_>, now: u64) {
    let mut write = |add_subject: &dyn Fn(&mut Line<'_>)| {
        let line = &mut Line::begin(out, times, now, call.name.unwrap_or(name_of(call.method)));
        line.text("user", call.user.as_bytes()).address(call.address);
        add_subject(line);
        match call.outcome {
            Outcome::Done(_) => line,
            Outcome::Refused(why) => line.text("refused", why.as_bytes()),
            Outcome::Failed(why) => line.text("error", why.as_bytes()),
        }
        .end();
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

/// Adds what a request is about. The numbers are those of the fields in etcd's rpc.proto.
fn subject(line: &mut Line<'_>, method: Method, request: &[u8]) {
    let find = |message, wanted| fields(message).filter(|(field, ..)| *field == wanted).last();
    let bytes = |message, field| find(message, field).map_or(&[][..], |(.., bytes)| bytes);
    let text = |field| bytes(request, field);
    let number = |field| find(request, field).map_or(0, |it| it.1);
    let choice =
        |names: [&'static str; 3], at: u64| names.get(at as usize).map_or(&[][..], |name| name.as_bytes());
    match method {
        Method::Put => line.text("key", text(1)),
        Method::Range | Method::RangeStream | Method::DeleteRange | Method::Watch => {
            line.text("key", text(1)).text("range_end", text(2))
        }
        Method::Compact => line.number("compact_revision", number(1)),
        Method::LeaseGrant => line.id("lease", number(2)).number("ttl", number(1)),
        Method::LeaseRevoke | Method::LeaseTimeToLive => line.id("lease", number(1)),
        Method::Alarm => line
            .text("action", choice(["", "activate", "deactivate"], number(1)))
            .text("alarm", choice(["", "NOSPACE", "CORRUPT"], number(3)))
            .id("member", number(2)),
        Method::MemberRemove | Method::MemberUpdate | Method::MemberPromote | Method::MoveLeader => {
            line.id("member", number(1))
        }
        Method::Downgrade => line
            .text("action", choice(["validate", "enable", "cancel"], number(1)))
            .text("version", text(2)),
        Method::Authenticate
        | Method::UserAdd
        | Method::UserGet
        | Method::UserDelete
        | Method::UserChangePassword => line.text("name", text(1)),
        Method::UserGrantRole | Method::UserRevokeRole => line.text("name", text(1)).text("role", text(2)),
        Method::RoleAdd | Method::RoleGet | Method::RoleDelete => line.text("role", text(1)),
        Method::RoleGrantPermission => line
            .text("role", text(1))
            .text(
                "permission",
                choice(
                    ["read", "write", "readwrite"],
                    find(text(2), 1).map_or(0, |it| it.1),
                ),
            )
            .text("key", bytes(text(2), 2))
            .text("range_end", bytes(text(2), 3)),
        Method::RoleRevokePermission => line
            .text("role", text(1))
            .text("key", text(2))
            .text("range_end", text(3)),
        _ => line,
    };
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb as pb;

    use super::*;

    #[test]
    fn a_client_cannot_disguise_the_key_that_it_reads() {
        // A harmless key, an unknown field of 32 bits, and the real key.
        let range = b"\x0a\x01a\xfd\x01\0\0\0\0\x0a\x06secret";
        let mut out = Vec::new();
        subject(&mut Line(&mut out), Method::Range, range);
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
