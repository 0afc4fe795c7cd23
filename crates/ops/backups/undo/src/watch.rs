//! Reads past deletions from a member with a watch. Unlike the method behind `mainstay history`, this also works on etcd,
//! and tells us the lease that each key had.

use std::ops::RangeInclusive;
use std::time::Duration;

use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use api::mvccpb::KeyValue;
use prost::Message;
use tokio::time::{Instant, timeout};

use crate::error::Error;
use crate::host::Connection;

/// How often we ask whether a watch has caught up. etcd ignores the question until it has.
const PROGRESS_EVERY: Duration = Duration::from_millis(50);
/// How long a watch may stay silent while the member searches its history.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// How a watch has ended.
pub(crate) enum Watched {
    /// It has covered all the revisions.
    Completely,
    /// A compaction at this revision has removed some of them.
    Compacted(i64),
}

/// Calls `see` for each key in `range` that one of the `revisions` has deleted, oldest first. It receives the revision of
/// the deletion, and the key as it was before.
pub(crate) async fn deletions(
    member: &Connection<'_>,
    range: &pb::RangeRequest,
    revisions: RangeInclusive<i64>,
    mut see: impl FnMut(i64, &KeyValue),
) -> Result<Watched, Error> {
    if revisions.is_empty() {
        return Ok(Watched::Completely);
    }
    let (first, last) = revisions.into_inner();
    let mut progress = (member.progress)("searching the history", 0);
    let mut stream = member.client.stream("/etcdserverpb.Watch/Watch", &[]).await?;
    stream.send(&create_request(range, first))?;
    let mut heard_at = Instant::now();
    loop {
        let Ok(message) = timeout(PROGRESS_EVERY, stream.next()).await else {
            if heard_at.elapsed() > SILENCE_MAX.max(member.timeout) {
                return Err(Error::SearchHangs);
            }
            stream.send(&progress_request())?;
            continue;
        };
        heard_at = Instant::now();
        let message = message?.ok_or_else(|| Error::SearchEnded("the member stopped".to_owned()))?;
        let response = pb::WatchResponse::decode(message)?;
        if response.compact_revision >= first {
            return Ok(Watched::Compacted(response.compact_revision));
        }
        if response.canceled {
            return Err(Error::SearchEnded(response.cancel_reason));
        }
        let is_progress = response.events.is_empty() && !response.created;
        if is_progress && response.header.is_some_and(|header| header.revision >= last) {
            return Ok(Watched::Completely);
        }
        progress(response.events.len() as u64);
        for event in response.events {
            let kv = event.kv.unwrap_or_default();
            if kv.mod_revision > last {
                return Ok(Watched::Completely);
            }
            see(kv.mod_revision, event.prev_kv.as_ref().unwrap_or(&kv));
        }
    }
}

fn create_request(range: &pb::RangeRequest, start_revision: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        start_revision,
        filters: vec![FilterType::Noput.into()],
        prev_kv: true,
        fragment: true,
        ..Default::default()
    };
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

fn progress_request() -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
    }
}
