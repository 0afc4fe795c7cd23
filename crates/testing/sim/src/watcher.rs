//! Watch clients. Each must receive every change in its range exactly once and in order, even across member restarts.

use api::etcdserverpb as pb;
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::watch_request::RequestUnion;
use bytes::Bytes;
use member::frontend::Frame;
use prost::Message;
use types::Revision;

use crate::actor::Connection;
use crate::auth_checker::RequestOrigin;
use crate::client::Op;
use crate::state_checker::{StateChecker, text};

pub struct Watcher {
    key: Bytes,
    end: Bytes,
    prev_kv: bool,
    progress: bool,
    /// The first revision that the watcher has not received.
    pub next: Revision,
    pub stream: Option<Connection>,
    /// Whether the member has installed a snapshot since the last events.
    pub has_new_snapshot: bool,
    /// How many times the watcher received events after its member had installed a snapshot.
    pub continued_after_install: u64,
    no_put: bool,
    no_delete: bool,
    /// The number of received events.
    pub seen: u64,
    /// The number of received progress notifications.
    pub progress_notifications: u64,
    /// How many times a compaction removed revisions that the watcher still needed.
    pub compacted_away: u64,
    /// The user, and the state of the cluster when the stream began.
    pub origin: RequestOrigin,
    /// The revision of the last received event.
    pub given: Option<Revision>,
    /// The message that cancelled the watcher.
    pub ended: Option<pb::WatchResponse>,
}

impl Watcher {
    pub fn new(rng: &mut fastrand::Rng) -> Watcher {
        let (key, end) = match rng.u8(0..4) {
            0 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            1 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            2 => (Bytes::from_static(b"k05"), Bytes::new()),
            _ => (Bytes::from_static(b"k06"), Bytes::from_static(b"t06")),
        };
        Watcher {
            key,
            end,
            prev_kv: rng.bool(),
            progress: rng.bool(),
            next: Revision(1),
            stream: None,
            has_new_snapshot: false,
            continued_after_install: 0,
            no_put: rng.u8(0..8) == 0,
            no_delete: rng.u8(0..8) == 0,
            seen: 0,
            progress_notifications: 0,
            compacted_away: 0,
            origin: RequestOrigin::default(),
            given: None,
            ended: None,
        }
    }

    pub fn range(&self) -> Op {
        Op::Read(pb::RangeRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            ..pb::RangeRequest::default()
        })
    }

    /// Rewinds the watcher to the compact revision, which is the oldest that can be watched. It must then receive all
    /// changes made at that revision, including deletions (etcd issue 17780).
    pub fn restart_at_compaction(&mut self, compacted: Revision) {
        if compacted > Revision::ZERO {
            self.next = self.next.min(compacted);
        }
    }

    /// The first message on a new stream.
    pub fn request(&self) -> Bytes {
        let mut filters = Vec::new();
        if self.no_put {
            filters.push(FilterType::Noput as i32);
        }
        if self.no_delete {
            filters.push(FilterType::Nodelete as i32);
        }
        let create = pb::WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            start_revision: self.next.0,
            progress_notify: self.progress,
            prev_kv: self.prev_kv,
            filters,
            ..pb::WatchCreateRequest::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        request.encode_to_vec().into()
    }

    /// Checks a message. Returns `Ok(false)` if the watcher was cancelled and needs another stream.
    pub fn handle_message(&mut self, frame: &Frame, state_checker: &StateChecker) -> Result<bool, String> {
        let message: Vec<u8> = frame.parts.iter().flat_map(|part| part.iter().copied()).collect();
        let response = pb::WatchResponse::decode(message.as_slice()).map_err(|error| error.to_string())?;
        let in_context = |violation: String| {
            format!(
                "watcher of {} to {} from {}: {violation}",
                text(&self.key),
                text(&self.end),
                self.next
            )
        };
        if response.canceled {
            let compacted = Revision(response.compact_revision);
            if compacted > Revision::ZERO {
                if compacted > state_checker.model.compacted || compacted < self.next {
                    return Err(in_context(format!(
                        "the cancellation names compact revision {compacted}, the model has {}",
                        state_checker.model.compacted
                    )));
                }
                self.next = compacted;
                self.compacted_away += 1;
            }
            self.ended = Some(response);
            return Ok(false);
        }
        if response.created {
            return Ok(true);
        }
        let revision = Revision(response.header.as_ref().map_or(0, |header| header.revision));
        let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) else {
            let missed = self.expected(state_checker, revision);
            if let Some((at, key)) = missed.first() {
                return Err(in_context(format!(
                    "a progress notification for {revision} arrived before the change of {} at {at}",
                    text(key)
                )));
            }
            self.next = self.next.max(revision + 1);
            self.progress_notifications += 1;
            return Ok(true);
        };
        let last = Revision(last.mod_revision);
        let expected = self.expected(state_checker, last);
        if expected.len() != response.events.len() || revision < last {
            return Err(in_context(format!(
                "{} events up to {last} with header revision {revision}, the model has {}",
                response.events.len(),
                expected.len()
            )));
        }
        for ((at, key), event) in expected.iter().zip(&response.events) {
            self.same(event, *at, key, state_checker).map_err(in_context)?;
        }
        self.seen += response.events.len() as u64;
        self.continued_after_install += u64::from(std::mem::take(&mut self.has_new_snapshot));
        self.next = last + 1;
        self.given = Some(last);
        Ok(true)
    }

    fn same(
        &self,
        event: &api::mvccpb::Event,
        at: Revision,
        key: &[u8],
        state_checker: &StateChecker,
    ) -> Result<(), String> {
        let kv = event.kv.clone().unwrap_or_default();
        if Revision(kv.mod_revision) != at || kv.key.as_ref() != key {
            return Err(format!("{event:?} instead of {} at {at}", text(key)));
        }
        let made = state_checker.model.version_at(key, at);
        let value = made.and_then(|version| version.value.as_deref());
        let is_delete = event.r#type == api::mvccpb::event::EventType::Delete as i32;
        if is_delete != value.is_none() || (!is_delete && value != Some(kv.value.as_ref())) {
            return Err(format!("{event:?} instead of {made:?}"));
        }
        if !self.prev_kv {
            return Ok(());
        }
        let before = state_checker.model.before(key, at);
        match (&event.prev_kv, before) {
            (None, None) => Ok(()),
            // A compaction may have removed the previous value.
            (None, Some(before)) if before.revision < state_checker.model.compacted => Ok(()),
            (Some(found), Some(before))
                if Revision(found.mod_revision) == before.revision
                    && Some(found.value.as_ref()) == before.value.as_deref() =>
            {
                Ok(())
            }
            (found, before) => Err(format!("prev_kv {found:?} at {at} instead of {before:?}")),
        }
    }

    /// Whether the watcher has received all changes up to a revision.
    pub fn is_complete(&self, state_checker: &StateChecker, revision: Revision) -> bool {
        self.expected(state_checker, revision).is_empty()
    }

    /// The changes that the watcher must still receive up to a revision.
    fn expected<'a>(&self, state_checker: &'a StateChecker, to: Revision) -> Vec<(Revision, &'a [u8])> {
        let mut events = state_checker.model.events(&self.key, &self.end, self.next, to);
        events.retain(|(at, key)| {
            let made = state_checker.model.version_at(key, *at);
            let is_put = made.is_some_and(|version| version.value.is_some());
            !(if is_put { self.no_put } else { self.no_delete })
        });
        events
    }

    pub fn describe(&self) -> String {
        format!("{} to {} from {}", text(&self.key), text(&self.end), self.next)
    }
}
