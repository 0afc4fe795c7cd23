//! Decides which requests are sampled, and records their spans.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::sync::mpsc::Sender;

use crate::messages::{self, Attribute, Value};
use crate::parent::{Parent, SAMPLED};

/// Bits of the flags of a span: the sender knows whether the parent belongs to another process, and it does.
const KNOWS_REMOTE: u32 = 0x100;
const IS_REMOTE: u32 = 0x200;

/// The longest `tracestate` that is passed on. The specification asks for at least 512 bytes.
const STATE_BYTES_MAX: usize = 512;

/// Begins the spans of requests, and queues them when they end.
pub struct Tracer {
    /// A request without a parent is sampled if the last 63 bits of its trace ID are below this number.
    sampled_below: u64,
    finished: Sender<messages::Span>,
    lost: AtomicU64,
}

impl Tracer {
    /// Samples `per_million` of the requests without a parent.
    pub(crate) fn new(per_million: u32, finished: Sender<messages::Span>) -> Tracer {
        Tracer {
            sampled_below: u64::try_from((u128::from(per_million) << 63) / 1_000_000).unwrap_or(u64::MAX),
            finished,
            lost: AtomicU64::new(0),
        }
    }

    /// Begins the span of a request. Returns `None` if the request is not sampled. The client decides that, if it has sent
    /// a parent. `header` returns the value of a request header.
    pub fn begin<'a>(
        self: &Arc<Tracer>,
        header: impl Fn(&str) -> Option<&'a [u8]>,
        name: &str,
    ) -> Option<Span> {
        let parent = header("traceparent").and_then(Parent::parse);
        let trace_id = match parent {
            Some(parent) => (parent.flags & SAMPLED != 0).then_some(parent.trace_id),
            None => Some(fastrand::u128(1..).to_be_bytes()).filter(|id| self.samples(*id)),
        }?;
        let mut record = messages::Span {
            trace_id: trace_id.into(),
            flags: u32::from(SAMPLED) | KNOWS_REMOTE,
            ..messages::Span::default()
        };
        if let Some(parent) = parent {
            record.parent_span_id = parent.span_id.into();
            record.flags |= u32::from(parent.flags) | IS_REMOTE;
            let state = header("tracestate").filter(|state| state.len() <= STATE_BYTES_MAX);
            record.trace_state = String::from_utf8_lossy(state.unwrap_or_default()).into_owned();
        }
        Some(Span::begin(self, record, name, messages::SERVER))
    }

    /// As the Go SDK decides: sdk/trace/sampling.go, traceIDRatioSampler.
    fn samples(&self, trace_id: [u8; 16]) -> bool {
        let last = u128::from_be_bytes(trace_id) as u64;
        last >> 1 < self.sampled_below
    }

    /// The number of spans that the full queue has not accepted since the last call.
    pub(crate) fn take_lost(&self) -> u64 {
        self.lost.swap(0, Ordering::Relaxed)
    }
}

/// A span in progress. It is lost if it is dropped before its end.
pub struct Span {
    tracer: Arc<Tracer>,
    began: Instant,
    record: messages::Span,
}

impl Span {
    fn begin(tracer: &Arc<Tracer>, record: messages::Span, name: &str, kind: i32) -> Span {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Span {
            tracer: tracer.clone(),
            began: Instant::now(),
            record: messages::Span {
                span_id: fastrand::u64(1..).to_be_bytes().into(),
                name: name.to_owned(),
                kind,
                start_unix_nanos: nanos(now.unwrap_or_default()),
                ..record
            },
        }
    }

    /// Begins a span within this one.
    pub fn child(&self, name: &str) -> Span {
        let record = messages::Span {
            trace_id: self.record.trace_id.clone(),
            parent_span_id: self.record.span_id.clone(),
            trace_state: self.record.trace_state.clone(),
            flags: self.record.flags & !IS_REMOTE,
            ..messages::Span::default()
        };
        Span::begin(&self.tracer, record, name, messages::INTERNAL)
    }

    /// Adds an attribute.
    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.record.attributes.push(Attribute::new(key, value));
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, message: &str) {
        self.record.status = Some(messages::Status {
            message: message.to_owned(),
            code: messages::ERROR,
        });
    }

    /// Ends the span and queues it. It is lost if the queue is full.
    pub fn end(mut self) {
        self.record.end_unix_nanos = self.record.start_unix_nanos + nanos(self.began.elapsed());
        if self.tracer.finished.try_send(self.record).is_err() {
            self.tracer.lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::{Receiver, channel};

    use super::*;

    fn tracer(per_million: u32, queue: usize) -> (Arc<Tracer>, Receiver<messages::Span>) {
        let (finished, queue) = channel(queue);
        (Arc::new(Tracer::new(per_million, finished)), queue)
    }

    /// Begins the span of a request whose parent has these flags.
    fn begin_child(tracer: &Arc<Tracer>, flags: &str) -> Option<Span> {
        let parent = format!("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-{flags}");
        let header = |name: &str| match name {
            "traceparent" => Some(parent.as_bytes()),
            "tracestate" => Some(&b"a=b"[..]),
            _ => None,
        };
        tracer.begin(header, "call")
    }

    #[test]
    fn the_client_decides_whether_its_request_is_sampled() {
        for (per_million, flags, is_sampled) in [(0, "01", true), (0, "03", true), (1_000_000, "00", false)] {
            let (tracer, _queue) = tracer(per_million, 1);
            let span = begin_child(&tracer, flags);
            assert_eq!(span.is_some(), is_sampled, "{per_million} {flags}");
        }
    }

    #[test]
    fn requests_without_a_parent_are_sampled_by_trace_id() {
        let half = 1_u128 << 63;
        for (per_million, last, is_sampled) in [
            (0, 0, false),
            (500_000, half - 1, true),
            (500_000, half, false),
            (1_000_000, u128::from(u64::MAX), true),
        ] {
            let (tracer, _queue) = tracer(per_million, 1);
            // The first half of the ID does not count.
            let id = (7 << 64 | last).to_be_bytes();
            assert_eq!(tracer.samples(id), is_sampled, "{per_million} {last}");
        }
        assert!(tracer(0, 1).0.begin(|_| None, "x").is_none());
        assert!(tracer(1_000_000, 1).0.begin(|_| None, "x").is_some());
    }

    #[test]
    fn spans_name_their_parents() {
        let (tracer, mut queue) = tracer(0, 2);
        let call = begin_child(&tracer, "01").unwrap();
        call.child("operation").end();
        call.end();
        let (operation, call) = (queue.try_recv().unwrap(), queue.try_recv().unwrap());
        assert_eq!(call.parent_span_id, 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
        assert_eq!(operation.parent_span_id, call.span_id);
        // The flags of etcd 3.7.
        assert_eq!((call.flags, operation.flags), (769, 257));
        for span in [&call, &operation] {
            let trace_id = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736_u128;
            assert_eq!(span.trace_id, trace_id.to_be_bytes());
            assert_eq!(span.trace_state, "a=b");
            assert!(span.start_unix_nanos <= span.end_unix_nanos);
        }
    }

    #[test]
    fn a_full_queue_drops_new_spans() {
        let (tracer, mut queue) = tracer(1_000_000, 1);
        for name in ["first", "second"] {
            tracer.begin(|_| None, name).unwrap().end();
        }
        assert_eq!(queue.try_recv().unwrap().name, "first");
        assert!(queue.try_recv().is_err());
        assert_eq!((tracer.take_lost(), tracer.take_lost()), (1, 0));
    }
}
