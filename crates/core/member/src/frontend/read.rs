//! Runs reads against a single view and encodes the responses. This covers ranges, read-only transactions and the
//! chunks of a range stream.
//!
//! Front threads call these functions with [`Wait::Refuse`], so that a read fails instead of waiting for the disk. The
//! read is then repeated on a pool thread with [`Wait::Block`].

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use mvcc::{RangeOptions, RangeResult, Reader, Record, View, Wait};
use state_machine::read::{check_range, compare, range_options};
use state_machine::wire::message_len;
use types::Revision;

use super::encode::{self, Header, RangeTail};

/// The longest message that gRPC can send (etcd: v3rpc/grpc.go, maxSendBytes).
pub(super) const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

/// Limits how many more key-value pairs a transaction may have left to stream than there are keys in the store.
/// Overlapping ranges can return the same key many times, and each pair takes some memory even before it is read, so we
/// refuse a transaction that exceeds this limit.
const REPEATED_PAIRS_MAX: u64 = 1 << 20;

/// The maximum number of bytes that one request may read from the data file on a front thread. Limiting the response
/// size isn't enough, because a comparison or a sort can read far more than it returns.
const INLINE_FILE_BYTES_MAX: usize = 512 << 10;

/// The reason why a read failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The error of the store.
    Store(mvcc::Error),
    /// The response would be longer than a message may be.
    TooLarge(usize),
    /// There isn't enough memory for the response. The memory may be held by earlier responses that the client hasn't
    /// received yet.
    Overloaded,
}

impl From<mvcc::Error> for Failure {
    fn from(error: mvcc::Error) -> Failure {
        Failure::Store(error)
    }
}

impl From<budget::Refused> for Failure {
    fn from(_: budget::Refused) -> Failure {
        Failure::Overloaded
    }
}

/// Fails if the key-value pairs in `results` would take more than `len_max` bytes when encoded. This lets us refuse a
/// response before allocating memory for it.
fn check_len(results: &[RangeResult], len_max: usize) -> Result<(), Failure> {
    let pairs = results.iter().flat_map(|result| &result.kvs);
    let len: usize = pairs.map(|kv| message_len(2, kv.len())).sum();
    match len > len_max {
        true => Err(Failure::TooLarge(len)),
        false => Ok(()),
    }
}

/// The result of a read, which is incomplete if it reached its byte limit.
pub(super) enum Response {
    Whole(Bytes),
    Incomplete(Box<Incomplete>),
}

/// The results of a read that reached its byte limit. The remaining pairs are read while the response is streamed.
pub(super) struct Incomplete {
    pub(super) header: Header,
    /// Whether the transaction's comparisons all succeeded. `None` for a plain range request, in which case `results`
    /// has exactly one element.
    pub(super) succeeded: Option<bool>,
    pub(super) results: Vec<RangeResult>,
    /// For each result, whether its request leaves out the values.
    pub(super) keys_only: Vec<bool>,
    /// The oldest revision at which a range was read.
    pub(super) oldest_revision: Revision,
}

impl Incomplete {
    /// Encodes the response with every key-value pair left empty, for statistics.
    pub(super) fn outline(&self) -> Bytes {
        let empty_pair = encode::range_response(&[Bytes::new()], &RangeTail::default());
        let txn = self
            .succeeded
            .map(|succeeded| encode::read_txn_response(self.header, succeeded, &[]));
        let mut out = Vec::from(txn.unwrap_or_default());
        for result in &self.results {
            let fields = encode::range_response(&[], &self.tail_of(result));
            let pairs = empty_pair.repeat(result.kvs.len() + result.unread.len());
            if self.succeeded.is_some() {
                encode::put_range_op_prefix(&mut out, fields.len() + pairs.len());
            }
            out.extend_from_slice(&fields);
            out.extend_from_slice(&pairs);
        }
        out.into()
    }

    /// The fields of a range response other than its pairs. Inside a transaction, the header contains only the
    /// revision.
    pub(super) fn tail_of(&self, result: &RangeResult) -> RangeTail {
        RangeTail::of(self.succeeded.map_or(self.header, |_| Header::default()), result)
    }
}

/// The reader for one request.
fn reader(view: &View, wait: Wait) -> Reader<'_> {
    match wait {
        Wait::Refuse => view.reader().with_file_budget(INLINE_FILE_BYTES_MAX),
        Wait::Block => view.reader(),
    }
}

/// The response to a range request.
pub(super) fn range(
    view: &View,
    request: &RangeRequest,
    header: Header,
    wait: Wait,
    bytes_max: Option<usize>,
) -> Result<Response, Failure> {
    let result = reader(view, wait).range(
        &RangeOptions {
            bytes_max,
            ..range_options(request)
        },
        wait,
    )?;
    if !result.unread.is_empty() {
        return Ok(Response::Incomplete(Box::new(Incomplete {
            header,
            succeeded: None,
            results: vec![result],
            keys_only: vec![request.keys_only],
            oldest_revision: view.reader().check_revision(Revision(request.revision))?,
        })));
    }
    check_len(std::slice::from_ref(&result), ANSWER_BYTES_MAX)?;
    let tail = RangeTail::of(header, &result);
    Ok(Response::Whole(encode::range_response(&result.kvs, &tail)))
}

/// The response to a read-only transaction. All its ranges share `bytes_max`.
pub(super) fn txn(
    view: &View,
    request: &TxnRequest,
    header: Header,
    wait: Wait,
    mut bytes_max: Option<usize>,
) -> Result<Response, Failure> {
    let reader = reader(view, wait);
    let succeeded = compare(&reader, request, wait)?;
    let ops = match succeeded {
        true => &request.success,
        false => &request.failure,
    };
    // All revisions are checked before the first read (etcd: txn.go, checkTxn).
    for range in ranges(ops) {
        check_range(&reader, range)?;
    }
    let mut results = Vec::with_capacity(ops.len());
    let mut unread = 0;
    for range in ranges(ops) {
        let result = reader.range(
            &RangeOptions {
                bytes_max,
                ..range_options(range)
            },
            wait,
        )?;
        bytes_max = bytes_max.map(|max| max.saturating_sub(result.kvs.iter().map(Bytes::len).sum()));
        unread += result.unread.len() as u64;
        if unread > view.keys() + REPEATED_PAIRS_MAX && !results.is_empty() {
            return Err(Failure::Overloaded);
        }
        results.push(result);
    }
    check_len(&results, ANSWER_BYTES_MAX)?;
    let header = header.with_revision(view.revision);
    if unread == 0 {
        return Ok(Response::Whole(encode::read_txn_response(
            header, succeeded, &results,
        )));
    }
    let revisions = ranges(ops).map(|range| range.revision).filter(|&at| at > 0);
    Ok(Response::Incomplete(Box::new(Incomplete {
        header,
        succeeded: Some(succeeded),
        results,
        keys_only: ranges(ops).map(|range| range.keys_only).collect(),
        oldest_revision: revisions.min().map_or(view.revision, Revision),
    })))
}

/// The range requests among the operations.
pub(super) fn ranges(ops: &[RequestOp]) -> impl Iterator<Item = &RangeRequest> {
    ops.iter().filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// The number of key-value pairs in the first chunk of a range stream. Later chunks grow or shrink towards a target
/// size in bytes (etcd: v3_server.go).
const FIRST_CHUNK: i64 = 10;

/// The cursor of a range stream. Each chunk is read at the same revision, but from the newest view of the store.
/// Because the stream doesn't hold on to a view, a slow client can't keep old pages from being reused. The drawback is
/// that the revision may be compacted before the stream ends.
#[derive(Debug)]
pub(super) struct Chunk {
    request: RangeRequest,
    header: Header,
    /// The store's revision when the first chunk was read, or 0 until then.
    header_revision: Revision,
    count: i64,
    total_limit: i64,
    chunk_bytes: usize,
    last_message_bytes: usize,
    finished: bool,
}

impl Chunk {
    pub(super) fn new(mut request: RangeRequest, header: Header, chunk_bytes: usize) -> Chunk {
        let total_limit = match request.limit {
            limit if limit > 0 => limit,
            _ => i64::MAX,
        };
        request.limit = FIRST_CHUNK.min(total_limit);
        Chunk {
            request,
            header,
            header_revision: Revision::ZERO,
            count: 0,
            total_limit,
            chunk_bytes,
            last_message_bytes: 0,
            finished: false,
        }
    }

    /// The key and range end of the part that hasn't been read yet.
    pub(super) fn range(&self) -> (&Bytes, &Bytes) {
        (&self.request.key, &self.request.range_end)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.finished
    }

    /// Reads the next message of the stream. Only the stream's last message has the header, `more` and `count` fields.
    /// An error leaves the cursor unchanged.
    pub(super) fn read(&mut self, view: &View, wait: Wait) -> Result<Bytes, mvcc::Error> {
        if wait == Wait::Refuse && self.last_message_bytes > INLINE_FILE_BYTES_MAX {
            return Err(mvcc::Error::OverBudget);
        }
        let options = RangeOptions {
            skip_total: !self.request.count_only,
            ..range_options(&self.request)
        };
        let result = reader(view, wait).range(&options, wait)?;
        let header_revision = match self.header_revision {
            Revision::ZERO => result.revision,
            pinned => pinned,
        };
        let last = RangeTail {
            header: Some(self.header.with_revision(header_revision)),
            more: false,
            count: result.count,
        };
        if self.request.count_only {
            self.finished = true;
            return Ok(encode::range_stream_response(&[], &last));
        }
        let revision = match self.request.revision {
            at if at > 0 => Revision(at),
            _ => header_revision,
        };
        let count = self.count + result.kvs.len() as i64;
        let done = !result.more || count >= self.total_limit;
        let next_key = match result.kvs.last() {
            Some(kv) if result.more => key_after(kv)?,
            _ => Bytes::new(),
        };
        let mut tail = RangeTail::default();
        if done {
            let remaining = match result.more {
                true => view.reader().count(&next_key, &self.request.range_end, revision),
                false => 0,
            };
            tail = RangeTail {
                more: result.more,
                count: count + remaining,
                ..last
            };
        }
        let message = encode::range_stream_response(&result.kvs, &tail);
        self.finished = done;
        self.count = count;
        self.header_revision = header_revision;
        self.request.revision = revision.0;
        self.request.key = next_key;
        self.last_message_bytes = message.len();
        self.adapt(message.len());
        Ok(message)
    }

    /// Adapts the number of pairs per chunk to `size`, the length of the last message. The number doubles if the
    /// message was under half the target size, and halves if it was over twice the target size.
    fn adapt(&mut self, size: usize) {
        if size < self.chunk_bytes / 2 {
            self.request.limit = self.request.limit.saturating_mul(2);
        } else if size > self.chunk_bytes * 2 {
            self.request.limit /= 2;
        }
        self.request.limit = self
            .request
            .limit
            .clamp(1, (self.total_limit - self.count).max(1));
    }
}

/// The smallest key that sorts after the key of the encoded pair `kv`.
fn key_after(kv: &[u8]) -> Result<Bytes, mvcc::Error> {
    let record = Record::decode(kv).ok_or_else(|| mvcc::Error::Corrupt {
        bucket: "key",
        key: format!("{} bytes", kv.len()),
        why: "is not an encoded pair".to_owned(),
    })?;
    let mut key = Vec::with_capacity(record.key.len() + 1);
    key.extend_from_slice(record.key);
    key.push(0);
    Ok(key.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size check must work on the computed length, before the response is encoded. The pairs here all share one
    /// buffer, so they add up to 2 GiB without using that much memory.
    #[test]
    fn a_response_longer_than_a_grpc_message_is_refused() {
        let value = Bytes::from(vec![0; 1 << 20]);
        let result = |pairs| RangeResult {
            kvs: vec![value.clone(); pairs],
            ..RangeResult::default()
        };
        assert!(check_len(&[result(2047)], ANSWER_BYTES_MAX).is_ok());
        for results in [vec![result(2048)], vec![result(1024), result(1024)]] {
            let refused = check_len(&results, ANSWER_BYTES_MAX);
            assert!(matches!(refused, Err(Failure::TooLarge(len)) if len > ANSWER_BYTES_MAX));
        }
    }
}
