//! A member's watch response, shared by all watchers in a group. Its events are encoded once per combination of watch
//! options instead of once per watcher, which keeps fan-out cheap.

use std::cell::OnceCell;

use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{ResponseHeader, WatchResponse};
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use budget::Budget;
use bytes::Bytes;
use prost::Message;
use types::Revision;

/// A watcher's options, which decide which events it receives and whether they include the previous value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
}

impl Options {
    /// Builds the options from the `prev_kv` and `filters` fields of a watch request.
    pub fn new(prev_kv: bool, filters: &[i32]) -> Options {
        Options {
            prev_kv,
            no_put: filters.contains(&FilterType::Noput.into()),
            no_delete: filters.contains(&FilterType::Nodelete.into()),
        }
    }

    fn number(self) -> usize {
        usize::from(self.prev_kv) | usize::from(self.no_put) << 1 | usize::from(self.no_delete) << 2
    }

    fn wants(self, event: &Event) -> bool {
        match event.r#type() {
            EventType::Put => !self.no_put,
            EventType::Delete => !self.no_delete,
        }
    }
}

/// Events of one or more whole revisions.
pub struct Batch {
    pub header: ResponseHeader,
    events: Vec<Event>,
    /// The lazily encoded events for each combination of options, indexed by `Options::number`.
    encoded: [OnceCell<Bytes>; 8],
    /// If several watchers share this batch, this holds the proxy-wide budget that the encoded events are charged to,
    /// and the number of those watchers. `None` if the batch isn't shared.
    pub payer: Option<(Budget, usize)>,
}

impl Batch {
    /// `events` must not be empty.
    pub fn new(header: ResponseHeader, events: Vec<Event>) -> Batch {
        Batch {
            header,
            events,
            encoded: Default::default(),
            payer: None,
        }
    }

    /// The revision of the first event.
    pub fn first(&self) -> Revision {
        self.events.first().map_or(Revision::ZERO, revision)
    }

    /// The revision of the last event.
    pub fn last(&self) -> Revision {
        self.events.last().map_or(Revision::ZERO, revision)
    }

    /// The approximate memory of the events, not counting their cached encodings.
    pub fn len(&self) -> usize {
        self.events.iter().map(Event::encoded_len).sum()
    }

    /// The encoded events from revision `next` on. Empty if the watcher wants none of them.
    pub fn encoded(&self, next: Revision, options: Options) -> Bytes {
        let encode = || match &self.payer {
            Some((root, _)) => root.hold(self.encode(next, options)),
            None => self.encode(next, options),
        };
        match self.first() >= next {
            true => {
                let encoded = &self.encoded[options.number()];
                encoded.get_or_init(encode).clone()
            }
            false => encode(),
        }
    }

    /// How many bytes of `encoded` (from [`Batch::encoded`]) are not charged to an individual client, because several
    /// watchers share them.
    ///
    /// With `n` watchers, each client is still charged for `1/n` of the bytes. If shared bytes were free, stalled
    /// clients could fill the proxy-wide budget and get healthy clients disconnected.
    pub fn shared_bytes(&self, encoded: &Bytes) -> usize {
        match &self.payer {
            Some((root, watchers)) if encoded.len() >= root.negligible_bytes() => {
                encoded.len() - encoded.len() / watchers
            }
            _ => 0,
        }
    }

    fn encode(&self, next: Revision, options: Options) -> Bytes {
        let wanted = |event: &&Event| revision(event) >= next && options.wants(event);
        let events = self.events.iter().filter(wanted).map(|event| Event {
            prev_kv: event.prev_kv.clone().filter(|_| options.prev_kv),
            ..event.clone()
        });
        // Encode only the events. Concatenated protobuf messages merge, so each watcher can prepend its own header and
        // watch ID.
        let response = WatchResponse {
            events: events.collect(),
            ..WatchResponse::default()
        };
        response.encode_to_vec().into()
    }
}

pub fn revision(event: &Event) -> Revision {
    event
        .kv
        .as_ref()
        .map_or(Revision::ZERO, |kv| Revision(kv.mod_revision))
}

#[cfg(test)]
pub mod tests {
    use api::mvccpb::KeyValue;

    use super::*;

    /// A put or a delete at a revision.
    pub fn event(revision: i64, kind: EventType) -> Event {
        let kv = |mod_revision| KeyValue {
            key: "k".into(),
            mod_revision,
            ..KeyValue::default()
        };
        Event {
            r#type: kind.into(),
            kv: Some(kv(revision)),
            prev_kv: Some(kv(revision - 1)),
        }
    }

    fn revisions(encoded: &Bytes) -> Vec<i64> {
        let response = WatchResponse::decode(encoded.clone()).unwrap();
        response.events.iter().map(|event| revision(event).0).collect()
    }

    #[test]
    fn watchers_with_the_same_options_share_the_encoded_events() {
        let events = vec![
            event(3, EventType::Put),
            event(3, EventType::Delete),
            event(4, EventType::Put),
        ];
        let batch = Batch::new(ResponseHeader::default(), events);
        let plain = Options::default();
        let one = batch.encoded(Revision(1), plain);
        let other = batch.encoded(Revision(3), plain);
        assert_eq!(one.as_ptr(), other.as_ptr());
        assert_eq!(revisions(&one), [3, 3, 4]);
        assert_eq!(revisions(&batch.encoded(Revision(4), plain)), [4]);
        assert!(batch.encoded(Revision(5), plain).is_empty());
        let no_put = Options::new(false, &[FilterType::Noput.into()]);
        assert_eq!(revisions(&batch.encoded(Revision(1), no_put)), [3]);
        let decoded = |options| {
            WatchResponse::decode(batch.encoded(Revision(1), options))
                .unwrap()
                .events
        };
        assert!(decoded(plain).iter().all(|event| event.prev_kv.is_none()));
        let with_previous = Options::new(true, &[]);
        assert!(decoded(with_previous).iter().all(|event| event.prev_kv.is_some()));
    }
}
