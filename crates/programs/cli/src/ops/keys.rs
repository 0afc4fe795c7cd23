//! Reads all keys under a prefix, in pages, for the commands that work on whole prefixes.

use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use client::{Client, prefix_end};

use crate::Failure;
use crate::context::{Context, decode};
use crate::progress::Progress;

/// With values of the largest default size, a page still fits in a response.
const PAGE_KEYS: i64 = 500;

/// The request for all keys that begin with `prefix`, as of `revision` or, if that is 0, as of now.
pub(super) fn under(prefix: &[u8], revision: i64) -> pb::RangeRequest {
    let (key, range_end) = match prefix {
        [] => (vec![0], vec![0]),
        _ => (prefix.to_vec(), prefix_end(prefix)),
    };
    pb::RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        revision,
        ..Default::default()
    }
}

/// The request for a single key.
pub(super) fn only(key: &[u8], revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: Bytes::copy_from_slice(key),
        revision,
        ..Default::default()
    }
}

/// The key that follows `key` in sort order.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

pub(super) async fn range(
    context: &Context,
    client: &Client,
    request: &pb::RangeRequest,
) -> Result<pb::RangeResponse, Failure> {
    decode(&context.call(client, "KV/Range", request).await?)
}

/// Passes each key of a range to `see`, in order. All keys are from one revision, which is returned.
pub(super) async fn scan(
    context: &Context,
    client: &Client,
    mut request: pb::RangeRequest,
    mut see: impl FnMut(KeyValue),
) -> Result<i64, Failure> {
    let mut progress = Progress::of_keys("reading");
    request.limit = if request.keys_only {
        20 * PAGE_KEYS
    } else {
        PAGE_KEYS
    };
    loop {
        let page = range(context, client, &request).await?;
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
        }
        let next = page.kvs.last().filter(|_| page.more).map(|last| after(&last.key));
        progress.add(page.kvs.len() as u64);
        page.kvs.into_iter().for_each(&mut see);
        match next {
            Some(next) => request.key = next,
            None => return Ok(request.revision),
        }
    }
}

/// Returns all keys of a range, in order.
pub(super) async fn read(
    context: &Context,
    client: &Client,
    request: pb::RangeRequest,
) -> Result<Vec<KeyValue>, Failure> {
    let mut kvs = Vec::new();
    scan(context, client, request, |kv| kvs.push(kv)).await?;
    Ok(kvs)
}
