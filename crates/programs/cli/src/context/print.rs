//! Prints responses in the formats `simple`, `fields`, `json`, `protobuf` and `table`.

use api::etcdserverpb::{ResponseHeader, response_op::Response};
use api::{etcdserverpb as pb, mvccpb};
use bytes::Bytes;
use serde_json::{Value, json};
use types::LeaseId;

use super::decode;
use crate::flags::Parsed;
use crate::screen::{Stream, say_bytes, write_out};
use crate::terminal::{BAD, GOOD, NAME, paint};
use crate::text::{hex, hex_lease_id, quote};
use crate::{EXIT_BAD_FEATURE, Failure, json, table};

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

/// Prints responses in the selected format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Printer {
    pub(crate) format: Format,
    pub(crate) hex: bool,
    pub(crate) value_only: bool,
    /// Whether to print readable JSON and to use colour, instead of matching etcdctl byte for byte.
    is_friendly: bool,
}

impl Printer {
    pub(crate) fn new(parsed: &Parsed, is_native: bool) -> Result<Printer, Failure> {
        let format = match parsed.text("write-out") {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return Err(Failure::unsupported_format()),
        };
        Ok(Printer {
            format,
            hex: parsed.is("hex"),
            value_only: parsed.is("print-value-only"),
            is_friendly: is_native
                && matches!(
                    parsed.command.path,
                    ["get" | "put" | "del" | "txn" | "watch" | "lock" | "elect"]
                ),
        })
    }

    fn json(&self, value: Value) {
        match self.is_friendly {
            false => say!("{}", json::line(&value)),
            true if Stream::Out.is_terminal() => say!("{:#}", json::readable(value)),
            true => say!("{}", json::readable(value)),
        }
    }

    /// Prints a response as JSON or protobuf, which needs no command-specific code. Returns `false` for `simple` and
    /// `fields`, which the caller prints itself.
    pub(crate) fn raw(&self, name: &str, answer: &[u8]) -> Result<bool, Failure> {
        match self.format {
            Format::Json => self.json(json::message(name, answer)?),
            Format::Protobuf => write_out(|out| out.write_all(answer)),
            Format::Table => return Err(self.unsupported()),
            Format::Simple | Format::Fields => return Ok(false),
        }
        Ok(true)
    }

    /// The error to return if the command doesn't support the selected output format.
    pub(crate) fn unsupported(&self) -> Failure {
        let name = match self.format {
            Format::Simple => "simple",
            Format::Fields => "fields",
            Format::Json => "json",
            Format::Protobuf => "protobuf",
            Format::Table => "table",
        };
        Failure::new(EXIT_BAD_FEATURE, format!("{name} not supported as output format"))
            .with_tip("simple, fields and json work with most commands")
    }

    pub(crate) fn put(&self, answer: &[u8]) -> Result<(), Failure> {
        if self.raw("PutResponse", answer)? {
            return Ok(());
        }
        self.put_message(&decode(answer)?);
        Ok(())
    }

    fn put_message(&self, put: &pb::PutResponse) {
        if self.format == Format::Fields {
            self.header(put.header.as_ref());
            put.prev_kv.iter().for_each(|kv| self.kv_fields("Prev", kv));
            return;
        }
        say!("OK");
        put.prev_kv.iter().for_each(|kv| self.kv(kv));
    }

    pub(crate) fn get(&self, answer: &[u8]) -> Result<(), Failure> {
        if self.raw("RangeResponse", answer)? {
            return Ok(());
        }
        self.get_message(&decode(answer)?);
        Ok(())
    }

    fn get_message(&self, range: &pb::RangeResponse) {
        if self.format == Format::Fields {
            self.header(range.header.as_ref());
            range.kvs.iter().for_each(|kv| self.kv_fields("", kv));
            say!("\"More\" : {}\n\"Count\" : {}", range.more, range.count);
            return;
        }
        range.kvs.iter().for_each(|kv| self.kv(kv));
    }

    pub(crate) fn del(&self, answer: &[u8]) -> Result<(), Failure> {
        if self.raw("DeleteRangeResponse", answer)? {
            return Ok(());
        }
        self.del_message(&decode(answer)?);
        Ok(())
    }

    fn del_message(&self, del: &pb::DeleteRangeResponse) {
        if self.format == Format::Fields {
            self.header(del.header.as_ref());
            say!("\"Deleted\" : {}", del.deleted);
            del.prev_kvs.iter().for_each(|kv| self.kv_fields("Prev", kv));
            return;
        }
        say!("{}", del.deleted);
        del.prev_kvs.iter().for_each(|kv| self.kv(kv));
    }

    pub(crate) fn txn(&self, answer: &[u8]) -> Result<(), Failure> {
        if self.format == Format::Json {
            let txn: pb::TxnResponse = decode(answer)?;
            self.json(txn_json(&txn)?);
            return Ok(());
        }
        if self.raw("TxnResponse", answer)? {
            return Ok(());
        }
        let txn: pb::TxnResponse = decode(answer)?;
        if self.format == Format::Fields {
            self.header(txn.header.as_ref());
            say!("\"Succeeded\" : {}", txn.succeeded);
        } else {
            say!("{}", if txn.succeeded { "SUCCESS" } else { "FAILURE" });
        }
        for op in &txn.responses {
            if self.format == Format::Simple {
                say!("");
            }
            match &op.response {
                Some(Response::ResponsePut(put)) => self.put_message(put),
                Some(Response::ResponseRange(range)) => self.get_message(range),
                Some(Response::ResponseDeleteRange(del)) => self.del_message(del),
                other => say!("unexpected response {other:?}"),
            }
        }
        Ok(())
    }

    pub(crate) fn watch(&self, answer: &[u8], message: &pb::WatchResponse) -> Result<(), Failure> {
        match self.format {
            Format::Protobuf => write_out(|out| out.write_all(answer)),
            Format::Table => return Err(self.unsupported()),
            Format::Json => {
                let plain = json::message("WatchResponse", answer)?;
                let field = |name: &str| plain.get(name).cloned().unwrap_or(Value::Null);
                let shown = json!({
                    "Header": field("header"),
                    "Events": field("events"),
                    "CompactRevision": message.compact_revision,
                    "Canceled": message.canceled,
                    "Created": message.created,
                    "CancelReason": message.cancel_reason,
                });
                self.json(shown);
                return Ok(());
            }
            Format::Fields => self.header(message.header.as_ref()),
            Format::Simple => {}
        }
        for event in &message.events {
            let kind = if event.r#type == 0 { "PUT" } else { "DELETE" };
            let none = mvccpb::KeyValue::default();
            let kv = event.kv.as_ref().unwrap_or(&none);
            if self.format == Format::Fields {
                say!("\"Type\" : {kind}");
                event.prev_kv.iter().for_each(|kv| self.kv_fields("Prev", kv));
                self.kv_fields("", kv);
            } else {
                match self.is_friendly {
                    true => say!("{}", paint(if event.r#type == 0 { GOOD } else { BAD }, kind)),
                    false => say!("{kind}"),
                }
                event.prev_kv.iter().for_each(|kv| self.kv(kv));
                self.kv(kv);
            }
        }
        Ok(())
    }

    /// Prints the bytes of a key and of its value, each on a line.
    fn kv(&self, kv: &mvccpb::KeyValue) {
        let shown = |bytes: &Bytes| {
            if self.hex {
                Bytes::from(hex(bytes))
            } else {
                bytes.clone()
            }
        };
        match str::from_utf8(&shown(&kv.key)) {
            _ if self.value_only => {}
            Ok(key) if self.is_friendly => say!("{}", paint(NAME, key)),
            _ => say_bytes(&shown(&kv.key)),
        }
        say_bytes(&shown(&kv.value));
    }

    fn kv_fields(&self, prefix: &str, kv: &mvccpb::KeyValue) {
        say!("\"{prefix}Key\" : {}", quote(&kv.key));
        say!("\"{prefix}CreateRevision\" : {}", kv.create_revision);
        say!("\"{prefix}ModRevision\" : {}", kv.mod_revision);
        say!("\"{prefix}Version\" : {}", kv.version);
        say!("\"{prefix}Value\" : {}", quote(&kv.value));
        say!("\"{prefix}Lease\" : {}", self.lease_id(LeaseId(kv.lease)));
    }

    /// Formats a lease ID for the `fields` output format.
    pub(crate) fn lease_id(&self, id: LeaseId) -> String {
        if self.hex {
            hex_lease_id(id)
        } else {
            id.0.to_string()
        }
    }

    /// Formats a member ID or cluster ID for the `fields` output format.
    pub(crate) fn id(&self, id: u64) -> String {
        if self.hex {
            format!("{id:x}")
        } else {
            id.to_string()
        }
    }

    pub(crate) fn header(&self, header: Option<&ResponseHeader>) {
        let none = ResponseHeader::default();
        let header = header.unwrap_or(&none);
        say!("\"ClusterID\" : {}", self.id(header.cluster_id));
        say!("\"MemberID\" : {}", self.id(header.member_id));
        // Responses that are not about the store have no revision.
        if header.revision > 0 {
            say!("\"Revision\" : {}", header.revision);
        }
        say!("\"RaftTerm\" : {}", header.raft_term);
    }

    /// Prints rows as a table, or separated by commas.
    pub(crate) fn rows(&self, head: &[&str], rows: &[Vec<String>]) {
        if self.format == Format::Table {
            say!("{}", table::render(head, rows));
        } else {
            rows.iter().for_each(|row| say!("{}", row.join(", ")));
        }
    }
}

/// Converts a transaction response to JSON as Go's client does, which wraps the result of each operation in a field
/// called `Response`.
fn txn_json(txn: &pb::TxnResponse) -> Result<Value, Failure> {
    use prost::Message;
    let mut shown = serde_json::Map::new();
    if let Some(header) = &txn.header {
        shown.insert(
            "header".into(),
            json::message("ResponseHeader", &header.encode_to_vec())?,
        );
    }
    if txn.succeeded {
        shown.insert("succeeded".into(), Value::Bool(true));
    }
    let mut responses = Vec::new();
    for op in &txn.responses {
        let inner = match &op.response {
            Some(Response::ResponseRange(range)) => {
                json!({"response_range": json::message("RangeResponse", &range.encode_to_vec())?})
            }
            Some(Response::ResponsePut(put)) => {
                json!({"response_put": json::message("PutResponse", &put.encode_to_vec())?})
            }
            Some(Response::ResponseDeleteRange(del)) => {
                json!({"response_delete_range": json::message("DeleteRangeResponse", &del.encode_to_vec())?})
            }
            Some(Response::ResponseTxn(txn)) => json!({"response_txn": txn_json(txn)?}),
            None => json!({}),
        };
        responses.push(json!({"Response": inner}));
    }
    if !responses.is_empty() {
        shown.insert("responses".into(), Value::Array(responses));
    }
    Ok(Value::Object(shown))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_lease_id_can_be_parsed() {
        assert_eq!(hex_lease_id(LeaseId(-3)), "-000000000000003");
        for id in [i64::MIN, -3, 0, 3, i64::MAX] {
            assert_eq!(
                crate::flags::parse_radix(&hex_lease_id(LeaseId(id)), 16).ok(),
                Some(id)
            );
        }
    }
}
