//! The list of recent slow or large requests. It records keys, but never values.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::message::KeyRange;
use crate::prefix;
use crate::stages::Stages;

/// The maximum number of groups in the list.
const GROUPS_MAX: usize = 200;
/// A slow request is only merged into a group of similar requests if the group's latest request is at most this old.
const PAUSE_MS_MAX: u64 = 5 * 60_000;

/// A group of slow requests with the same client, method, prefix and error. The sizes and times are those of the
/// slowest request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowRequest {
    /// When the latest request ended, in Unix milliseconds and accurate to about a second.
    pub time: u64,
    /// The number of requests.
    pub count: u64,
    /// The sender.
    pub client: Client,
    /// The gRPC method without its service.
    pub method: String,
    /// The requested keys, or `None` if the method takes no key.
    pub range: Option<KeyRange>,
    /// The number of keys returned or deleted.
    pub keys: Option<u64>,
    /// The size of the request.
    pub bytes_in: u64,
    /// The size of the response.
    pub bytes_out: u64,
    /// The beginning of the error message.
    pub error: Option<String>,
    /// The time per stage.
    pub stages: Stages,
}

impl SlowRequest {
    fn is_like(&self, other: &SlowRequest) -> bool {
        (&self.client, &self.method, &self.error) == (&other.client, &other.method, &other.error)
            && self.prefix() == other.prefix()
    }

    /// The prefix of the requested keys, and whether the request is for a single key rather than a range.
    fn prefix(&self) -> Option<(&[u8], bool)> {
        Some(match self.range.as_ref()? {
            KeyRange::Key(key) => (prefix::of(key), true),
            KeyRange::Prefix(key) | KeyRange::From(key) | KeyRange::Between(key, _) => {
                (prefix::of(key), false)
            }
        })
    }
}

/// The groups, newest first.
#[derive(Default)]
pub(crate) struct SlowRequests(VecDeque<SlowRequest>);

impl SlowRequests {
    pub(crate) fn add(&mut self, mut request: SlowRequest, time: u64) {
        let mut recent = self
            .0
            .iter()
            .take_while(|known| known.time + PAUSE_MS_MAX >= time);
        let similar = recent.position(|known| known.is_like(&request));
        if let Some(known) = similar.and_then(|position| self.0.remove(position)) {
            let count = known.count + request.count;
            request = std::cmp::max_by_key(known, request, |request| request.stages.total());
            request.count = count;
        }
        self.0.truncate(GROUPS_MAX - 1);
        self.0.push_front(SlowRequest { time, ..request });
    }

    pub(crate) fn newest_first(&self) -> Vec<SlowRequest> {
        self.0.iter().cloned().collect()
    }
}
