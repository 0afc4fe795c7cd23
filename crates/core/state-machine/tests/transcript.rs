//! Replays random requests that were recorded against a real etcd, and compares our responses with etcd's byte for
//! byte, including IDs and terms. The recording was made by `golden/gen`.

use api::error::from_message;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{self as pb, InternalRaftRequest};
use api::version::ReleaseLine;
use bytes::{Buf, Bytes};
use prost::Message;
use state_machine::{ReplyAfter, read};
use types::Revision;

use crate::common::{CLUSTER, MEMBER, Rig, TERM};

struct Record {
    kind: u8,
    code: u8,
    request: Bytes,
    answer: Bytes,
}

fn records(mut file: Bytes) -> Vec<Record> {
    let mut records = Vec::new();
    while file.has_remaining() {
        let (kind, code) = (file.get_u8(), file.get_u8());
        let mut part = || {
            let length = file.get_u32() as usize;
            file.split_to(length)
        };
        let (request, answer) = (part(), part());
        records.push(Record {
            kind,
            code,
            request,
            answer,
        });
    }
    records
}

/// Returns our response: the encoded message, or the text of an error.
fn answer(rig: &mut Rig, record: &Record) -> Result<Bytes, String> {
    let mut request = InternalRaftRequest::default();
    let data = record.request.clone();
    match record.kind {
        1 => request.put = Some(Message::decode(data).unwrap()),
        2 => request.delete_range = Some(Message::decode(data).unwrap()),
        3 => {
            let txn = pb::TxnRequest::decode(data).unwrap();
            if let Some(response) = read_txn(rig, &txn) {
                return response;
            }
            request.txn = Some(txn);
        }
        4 => request.compaction = Some(Message::decode(data).unwrap()),
        5 => request.lease_grant = Some(Message::decode(data).unwrap()),
        6 => request.lease_revoke = Some(Message::decode(data).unwrap()),
        7 => request.alarm = Some(Message::decode(data).unwrap()),
        8 => return Ok(hash(rig)),
        _ => {
            let range = pb::RangeRequest::decode(data).unwrap();
            let view = rig.view();
            let response = read_range(&view.reader(), &range, header(view.revision.0));
            return response.map(|response| response.encode_to_vec().into());
        }
    }
    let physical = request
        .compaction
        .as_ref()
        .filter(|compaction| compaction.physical);
    let after = physical.map_or(ReplyAfter::Apply, |compaction| {
        ReplyAfter::Compaction(Revision(compaction.revision))
    });
    let reply = rig.apply(request, true).unwrap().reply.unwrap();
    assert_eq!(reply.id, rig.index.0);
    if reply.result.is_ok() {
        assert_eq!(reply.after, after);
    }
    reply.result.map_err(|status| status.message.into_owned())
}

fn header(revision: i64) -> pb::ResponseHeader {
    pb::ResponseHeader {
        cluster_id: CLUSTER,
        member_id: MEMBER.0,
        revision,
        raft_term: TERM.0,
    }
}

fn refused(error: mvcc::Error) -> String {
    let status = read::refusal(&error).expect("the store does not fail");
    status.message.into_owned()
}

fn read_range(
    reader: &mvcc::Reader<'_>,
    range: &pb::RangeRequest,
    header: pb::ResponseHeader,
) -> Result<pb::RangeResponse, String> {
    let options = read::range_options(range);
    let found = reader.range(&options, mvcc::Wait::Block).map_err(refused)?;
    let kvs = found.kvs.into_iter().map(|kv| Message::decode(kv).unwrap());
    Ok(pb::RangeResponse {
        header: Some(header),
        kvs: kvs.collect(),
        more: found.more,
        count: found.count,
    })
}

/// Serves a read-only transaction from a view without proposing it, as a member does. Returns `None` for any other
/// transaction.
fn read_txn(rig: &mut Rig, txn: &pb::TxnRequest) -> Option<Result<Bytes, String>> {
    let range_of = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => Some(range.clone()),
        _ => None,
    };
    let all_ranges = |ops: &[pb::RequestOp]| ops.iter().map(range_of).collect::<Option<Vec<_>>>();
    let (success, failure) = (all_ranges(&txn.success)?, all_ranges(&txn.failure)?);
    let view = rig.view();
    let reader = view.reader();
    let read = || {
        let succeeded = read::compare(&reader, txn, mvcc::Wait::Block).map_err(refused)?;
        let ranges = if succeeded { success } else { failure };
        for range in &ranges {
            read::check_range(&reader, range).map_err(refused)?;
        }
        let inner = pb::ResponseHeader {
            revision: view.revision.0,
            ..Default::default()
        };
        let responses = ranges.iter().map(|range| {
            let response = Some(Response::ResponseRange(read_range(&reader, range, inner)?));
            Ok(pb::ResponseOp { response })
        });
        let response = pb::TxnResponse {
            header: Some(header(view.revision.0)),
            succeeded,
            responses: responses.collect::<Result<_, String>>()?,
        };
        Ok(response.encode_to_vec().into())
    };
    Some(read())
}

fn hash(rig: &mut Rig) -> Bytes {
    let view = rig.view();
    let hash = view
        .hash_kv(Revision::ZERO)
        .unwrap()
        .finish(mvcc::Wait::Block)
        .unwrap();
    let response = pb::HashKvResponse {
        header: Some(header(view.revision.0)),
        hash: hash.hash,
        compact_revision: hash.compact_revision.0,
        hash_revision: hash.revision.0,
    };
    response.encode_to_vec().into()
}

/// If the request contains a `keys_only` range, returns `response` with its lease IDs cleared, because etcd 3.7.1
/// leaves them out of such responses.
fn without_leases(record: &Record, response: &Result<Bytes, String>) -> Option<pb::TxnResponse> {
    let range_response = |data: Bytes| pb::ResponseOp {
        response: Some(Response::ResponseRange(Message::decode(data).unwrap())),
    };
    let (has_keys_only, mut response) = match (record.kind, response.clone().ok()?) {
        (3, data) => {
            let request = pb::TxnRequest::decode(record.request.clone()).unwrap();
            let text = format!("{request:?}");
            (text.contains("keys_only: true"), Message::decode(data).unwrap())
        }
        (0, data) => {
            let request = pb::RangeRequest::decode(record.request.clone()).unwrap();
            let responses = vec![range_response(data)];
            let response = pb::TxnResponse {
                responses,
                ..Default::default()
            };
            (request.keys_only, response)
        }
        _ => return None,
    };
    assert!(has_keys_only, "only these may differ: {:?}", record.request);
    remove_leases(&mut response);
    Some(response)
}

fn remove_leases(txn: &mut pb::TxnResponse) {
    for op in &mut txn.responses {
        match &mut op.response {
            Some(Response::ResponseRange(range)) => range.kvs.iter_mut().for_each(|kv| kv.lease = 0),
            Some(Response::ResponseTxn(txn)) => remove_leases(txn),
            _ => {}
        }
    }
}

/// Replays the transcript, with a commit to the file after every `commit_every` entries.
fn replay(commit_every: usize) {
    let file = Bytes::from_static(include_bytes!("golden/transcript-3.7.bin"));
    let records = records(file);
    assert_eq!(records.len(), 1500);
    let mut rig = Rig::new(ReleaseLine::V3_7);
    for (at, record) in records.iter().enumerate() {
        let ours = answer(&mut rig, record);
        let theirs = match record.code {
            0 => Ok(record.answer.clone()),
            code => {
                let text = String::from_utf8(record.answer.to_vec()).unwrap();
                assert_eq!(from_message(&text).unwrap().code.number(), code);
                Err(text)
            }
        };
        let differs_in_leases = || {
            let ours = without_leases(record, &ours);
            ours.is_some() && ours == without_leases(record, &theirs)
        };
        if ours != theirs && !differs_in_leases() {
            let kind = record.kind;
            panic!(
                "record {at}, kind {kind}, request {:?}: ours {ours:?}, etcd's {theirs:?}",
                record.request
            );
        }
        if at % commit_every == commit_every - 1 {
            rig.commit();
        }
    }
}

#[test]
fn answers_are_those_of_etcd_from_memory() {
    replay(usize::MAX);
}

#[test]
fn answers_are_those_of_etcd_from_the_file() {
    replay(7);
}
