//! An LRU cache of range responses, from which the proxy answers serializable reads (grpcproxy/cache).
//!
//! A write through this proxy invalidates the entries that overlap its key range. The proxy can't see writes that
//! bypass it, so entries also expire after a few seconds. The auth token is part of the cache key, because one user
//! must not receive a response that was authorized for another.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use types::Revision;

/// The maximum number of cached responses, as in grpcproxy/cache/store.go.
const ENTRIES_MAX: usize = 2048;
/// The maximum total size of the cached responses.
const BYTES_MAX: usize = 64 << 20;
/// How many recent writes the cache remembers. If more writes than this happen while a read is in flight, we can no
/// longer tell whether the read's response is stale, so we don't cache it.
const WRITES_MAX: usize = 1024;

/// The size limit for a request's keys and auth token, which stops huge keys from filling the memory. A read over the
/// limit isn't cached. A write over the limit is recorded as if it had touched all keys, so that we needn't store its
/// key.
const KEY_BYTES_MAX: usize = 4 << 10;

/// How long an entry stays valid. This bounds how long the cache can hide a write that bypassed the proxy, or keep
/// serving a user whose permission was revoked.
const AGE_MAX: Duration = Duration::from_secs(5);

/// The cache key, made of the auth token and the encoded request.
type Key = (Option<String>, Bytes);

/// The result of a cache lookup.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    Response(Bytes),
    /// The revision in the request was compacted.
    Compacted,
    Nothing,
}

/// An LRU cache of responses to range requests.
#[derive(Default)]
pub struct Cache {
    entries: HashMap<Key, Entry>,
    /// The cache keys, least recently used first. Each is indexed by the value that the `last_use` counter had when the
    /// key was last used.
    uses: BTreeMap<u64, Key>,
    last_use: u64,
    bytes: usize,
    /// Like `bytes`, but with the removed responses that slow clients are still receiving.
    live_bytes: Arc<AtomicUsize>,
    compacted: Revision,
    /// The key ranges of recent writes, used to detect a write that raced with a read of the same range.
    writes: VecDeque<(Bytes, Bytes)>,
    /// The total number of writes so far, including those that have dropped out of `writes`.
    writes_count: u64,
}

struct Entry {
    response: Bytes,
    key: Bytes,
    range_end: Bytes,
    /// Whether the read asked for a specific revision. Later writes can't change such a response.
    is_past: bool,
    used: u64,
    /// When the read was sent. The data in the response can't be older than this, so the entry's age counts from here.
    received_after: Instant,
}

/// The state of the cache when a read began.
#[derive(Clone, Copy)]
pub struct Read {
    began: Instant,
    writes: u64,
}

impl Cache {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Finds the response to a serializable read.
    pub fn get(&mut self, now: Instant, token: Option<&String>, request: &RangeRequest) -> Found {
        if request.revision > 0 && Revision(request.revision) < self.compacted {
            return Found::Compacted;
        }
        let key = key_of(token, request);
        let is_current = |entry: &&mut Entry| now - entry.received_after <= AGE_MAX;
        let Some(entry) = self.entries.get_mut(&key).filter(is_current) else {
            return Found::Nothing;
        };
        self.last_use += 1;
        self.uses.remove(&entry.used);
        entry.used = self.last_use;
        self.uses.insert(entry.used, key);
        Found::Response(entry.response.clone())
    }

    /// Records the cache's state before a read is sent to a member. Pass the result to [`Cache::add`] with the
    /// response, so that it can detect writes that raced with the read.
    pub fn begin_read(&self, now: Instant) -> Read {
        Read {
            began: now,
            writes: self.writes_count,
        }
    }

    /// Stores a response, unless there was a write to its range since the read began.
    pub fn add(&mut self, read: Read, token: Option<&String>, request: &RangeRequest, response: Bytes) {
        let is_past = request.revision > 0;
        let key_length = request.key.len() + request.range_end.len() + token.map_or(0, String::len);
        let since = usize::try_from(self.writes_count - read.writes).unwrap_or(usize::MAX);
        let range = (&request.key, &request.range_end);
        let is_stale = since > self.writes.len()
            || self
                .writes
                .iter()
                .rev()
                .take(since)
                .any(|(key, range_end)| overlap((key, range_end), range));
        if (!is_past && is_stale)
            || (is_past && Revision(request.revision) < self.compacted)
            || response.len() > BYTES_MAX
            || key_length > KEY_BYTES_MAX
        {
            return;
        }
        let key = key_of(token, request);
        self.remove(&key);
        if self.live_bytes.load(Ordering::Relaxed) + response.len() > 2 * BYTES_MAX {
            return;
        }
        let response = client::counted(response, 0, &self.live_bytes);
        self.last_use += 1;
        self.bytes += response.len();
        self.uses.insert(self.last_use, key.clone());
        let entry = Entry {
            response,
            key: copy(&request.key),
            range_end: copy(&request.range_end),
            is_past,
            used: self.last_use,
            received_after: read.began,
        };
        self.entries.insert(key, entry);
        while self.entries.len() > ENTRIES_MAX || self.bytes > BYTES_MAX {
            match self.uses.first_key_value().map(|(_, key)| key.clone()) {
                Some(oldest) => self.remove(&oldest),
                None => return,
            }
        }
    }

    fn remove(&mut self, key: &Key) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= entry.response.len();
            self.uses.remove(&entry.used);
        }
    }

    /// Removes the responses that a write to this range may change. Call this both before sending the write and after
    /// its response arrives, since a concurrent read may cache the old value in between. It scans all entries, which is
    /// acceptable because there are few.
    pub fn invalidate(&mut self, key: &Bytes, range_end: &Bytes) {
        self.writes_count += 1;
        self.writes.push_back(match key.len() + range_end.len() {
            0..=KEY_BYTES_MAX => (copy(key), copy(range_end)),
            _ => (Bytes::new(), Bytes::from_static(b"\0")),
        });
        if self.writes.len() > WRITES_MAX {
            self.writes.pop_front();
        }
        let written = (key, range_end);
        let stale = self
            .entries
            .iter()
            .filter(|(_, entry)| !entry.is_past && overlap(written, (&entry.key, &entry.range_end)));
        let stale: Vec<Key> = stale.map(|(key, _)| key.clone()).collect();
        stale.iter().for_each(|key| self.remove(key));
    }

    /// Records a compaction. Reads of older revisions fail from now on.
    pub fn compact(&mut self, revision: Revision) {
        self.compacted = self.compacted.max(revision);
    }
}

/// Copies a slice out of a message, because a `Bytes` slice would keep the whole message in memory.
fn copy(part: &Bytes) -> Bytes {
    Bytes::copy_from_slice(part)
}

/// Builds the cache key. It ignores the `serializable` flag, so that the response to a linearizable read can serve
/// later serializable reads.
fn key_of(token: Option<&String>, request: &RangeRequest) -> Key {
    let request = RangeRequest {
        serializable: true,
        ..request.clone()
    };
    (token.cloned(), request.encode_to_vec().into())
}

/// Whether two key ranges overlap. An empty range end means a single key, and `\0` means an unbounded range.
pub fn overlap(a: (&Bytes, &Bytes), b: (&Bytes, &Bytes)) -> bool {
    let begins_before_end = |key: &Bytes, (start, end): (&Bytes, &Bytes)| match &end[..] {
        b"" => key <= start,
        b"\0" => true,
        end => &key[..] < end,
    };
    begins_before_end(a.0, b) && begins_before_end(b.0, a)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(key: &'static str, range_end: &'static str, revision: i64) -> RangeRequest {
        RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            revision,
            ..RangeRequest::default()
        }
    }

    #[test]
    fn ranges_overlap_by_the_rules_of_requests() {
        for (a, b, expect) in [
            (("a", ""), ("a", ""), true),
            (("a", ""), ("b", ""), false),
            (("a", "c"), ("b", ""), true),
            (("a", "c"), ("c", ""), false),
            (("a", "c"), ("b", "d"), true),
            (("a", "c"), ("c", "d"), false),
            (("b", "\0"), ("c", ""), true),
            (("b", "\0"), ("a", ""), false),
            (("b", "\0"), ("a", "c"), true),
        ] {
            let bytes = |(key, end): (&'static str, &'static str)| (Bytes::from(key), Bytes::from(end));
            let a = bytes(a);
            let b = bytes(b);
            assert_eq!(overlap((&a.0, &a.1), (&b.0, &b.1)), expect, "{a:?} {b:?}");
            assert_eq!(overlap((&b.0, &b.1), (&a.0, &a.1)), expect, "{b:?} {a:?}");
        }
    }

    #[test]
    fn slow_clients_cannot_keep_any_number_of_responses_alive() {
        let (mut cache, now, request) = (Cache::default(), Instant::now(), read("a", "", 0));
        let response = Bytes::from(vec![0; BYTES_MAX]);
        let mut is_cached = |held: &mut Vec<Found>| {
            cache.add(cache.begin_read(now), None, &request, response.clone());
            held.push(cache.get(now, None, &request));
            held.last() != Some(&Found::Nothing)
        };
        let mut held = Vec::new();
        assert_eq!([(); 3].map(|()| is_cached(&mut held)), [true, true, false]);
        held.clear();
        assert!(is_cached(&mut held));
    }

    #[test]
    fn a_write_removes_current_responses_of_its_range() {
        let mut cache = Cache::default();
        let reads = [
            read("a", "", 0),
            read("a", "c", 0),
            read("c", "", 0),
            read("a", "", 5),
        ];
        let store = |cache: &mut Cache| {
            for request in &reads {
                let began = cache.begin_read(Instant::now());
                cache.add(began, None, request, "x".into());
            }
        };
        store(&mut cache);
        cache.invalidate(&"a".into(), &Bytes::new());
        let found = reads
            .each_ref()
            .map(|read| cache.get(Instant::now(), None, read) != Found::Nothing);
        assert_eq!(found, [false, false, true, true]);
        cache.compact(Revision(6));
        assert_eq!(cache.get(Instant::now(), None, &reads[3]), Found::Compacted);
        store(&mut cache);
        assert_eq!(cache.len(), 4, "the compacted response was stored before");
    }

    /// If a write to the same range completes while a read is in flight, the read may return the old value.
    #[test]
    fn a_read_that_a_write_overtook_is_not_stored() {
        let mut cache = Cache::default();
        let request = read("a", "", 0);
        let began = cache.begin_read(Instant::now());
        cache.invalidate(&"b".into(), &Bytes::new());
        cache.add(began, None, &request, "old".into());
        assert_eq!(cache.len(), 1);
        cache.invalidate(&"a".into(), &Bytes::new());
        cache.add(began, None, &request, "old".into());
        assert_eq!(cache.len(), 0);
        (0..=WRITES_MAX).for_each(|_| cache.invalidate(&"b".into(), &Bytes::new()));
        cache.add(began, None, &request, "old".into());
        assert_eq!(cache.len(), 0);
    }

    #[test]
    fn users_do_not_share_responses() {
        let mut cache = Cache::default();
        let request = read("a", "", 0);
        let one = "one".to_owned();
        let other = "other".to_owned();
        let began = cache.begin_read(Instant::now());
        cache.add(began, Some(&one), &request, "x".into());
        assert_eq!(
            cache.get(Instant::now(), Some(&one), &request),
            Found::Response("x".into())
        );
        assert_eq!(cache.get(Instant::now(), Some(&other), &request), Found::Nothing);
        assert_eq!(cache.get(Instant::now(), None, &request), Found::Nothing);
    }

    #[test]
    fn the_least_recently_used_response_leaves_first() {
        let mut cache = Cache::default();
        let request = |revision| read("a", "", revision);
        let began = cache.begin_read(Instant::now());
        for revision in 1..=2048 {
            cache.add(began, None, &request(revision), "x".into());
        }
        assert_ne!(cache.get(Instant::now(), None, &request(1)), Found::Nothing);
        cache.add(began, None, &request(3000), Bytes::from(vec![0; 10]));
        assert_eq!(cache.len(), ENTRIES_MAX);
        assert_ne!(cache.get(Instant::now(), None, &request(1)), Found::Nothing);
        assert_eq!(cache.get(Instant::now(), None, &request(2)), Found::Nothing);
        cache.add(began, None, &request(3001), Bytes::from(vec![0; BYTES_MAX]));
        assert_eq!(cache.len(), 1);
    }

    #[test]
    fn an_old_response_is_not_served() {
        let mut cache = Cache::default();
        let now = Instant::now();
        let request = read("a", "", 5);
        cache.add(cache.begin_read(now), None, &request, "x".into());
        assert_ne!(cache.get(now + AGE_MAX, None, &request), Found::Nothing);
        let later = now + AGE_MAX + Duration::from_millis(1);
        assert_eq!(cache.get(later, None, &request), Found::Nothing);
    }

    #[test]
    fn long_keys_and_tokens_are_not_stored() {
        let mut cache = Cache::default();
        let long = "k".repeat(KEY_BYTES_MAX);
        let request = |key: &str| RangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..RangeRequest::default()
        };
        let now = Instant::now();
        for (key, token, is_stored) in [
            (&*long, None, true),
            (&*long, Some("t".to_owned()), false),
            ("k", Some(long.clone()), false),
        ] {
            let request = request(key);
            cache.add(cache.begin_read(now), token.as_ref(), &request, "x".into());
            let found = cache.get(now, token.as_ref(), &request);
            assert_eq!(found != Found::Nothing, is_stored, "{token:?}");
        }
        // The cache doesn't store an oversized key, so it assumes that this write may have touched any key. The read
        // that is in flight therefore isn't cached.
        let began = cache.begin_read(now);
        cache.invalidate(&(long + "k").into(), &Bytes::new());
        cache.add(began, None, &request("a"), "x".into());
        assert_eq!(cache.get(now, None, &request("a")), Found::Nothing);
    }

    #[test]
    fn a_message_is_not_kept_for_its_key() {
        let mut cache = Cache::default();
        let message = Bytes::from(vec![b'k'; 1000]);
        let mut request = read("", "", 0);
        (request.key, request.range_end) = (message.slice(..1), message.slice(..2));
        let began = cache.begin_read(Instant::now());
        cache.add(began, None, &request, "x".into());
        cache.invalidate(&message.slice(1..2), &Bytes::new());
        cache.invalidate(&Bytes::from_static(b"a"), &message.slice(2..3));
        drop(request);
        assert!(message.is_unique());
    }
}
