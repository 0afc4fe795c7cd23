//! Measures how long requests take from arrival to response, and logs slow reads.

use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use api::etcdserverpb as pb;
use api::etcdserverpb::response_op::Response;
use api::method::Method;
use bytes::Bytes;
use logging::{Level, request};
use member::frontend::{Ending, StreamPoll};
use prost::Message;
use state_machine::OpKind;

use super::large_responses::RangeSummary;
use super::{Common, Front, MeasuredCall};
use crate::metrics::RequestKind;

impl Front {
    /// Records the metrics for a call that was answered immediately. Such a call is either a read or was rejected. For
    /// a read, this returns the time at which it finished.
    pub(super) fn record_immediate_response(
        &self,
        measured: &MeasuredCall,
        result: &Result<Bytes, Status>,
    ) -> Option<Instant> {
        // Invalid requests aren't measured, because etcd starts its timer only after validation.
        let refused_by_store = |status: &Status| *status == error::COMPACTED || *status == error::FUTURE_REV;
        let reads = matches!(measured.method, Method::Range | Method::Txn);
        if reads && result.as_ref().err().is_none_or(refused_by_store) {
            let took = self.now() - measured.at;
            self.read(measured, result, 0, took, took);
            return Some(measured.at + took);
        }
        None
    }

    /// Records the metrics for a call that wasn't answered immediately. `round` is when the front thread began its
    /// current pass over its mailbox.
    pub(super) fn record_response(
        &self,
        measured: &MeasuredCall,
        result: &Result<Bytes, Status>,
        omitted_bytes: usize,
        ending: Ending,
        round: Instant,
        now: Instant,
    ) {
        let took = now - measured.at;
        match (ending, measured.method) {
            (Ending::Read, Method::Range | Method::Txn) => {
                self.read(measured, result, omitted_bytes, took, now - round)
            }
            (Ending::Other, Method::Hash) => self.metrics().hashes.observe_alone(took),
            (Ending::Other, Method::HashKv) => self.metrics().hashes_of_revisions.observe_alone(took),
            (Ending::Applied | Ending::Unanswered, method) => {
                if let Some(kind) = RequestKind::of(method) {
                    self.metrics().request(kind, ending == Ending::Applied, took);
                }
            }
            _ => {}
        }
    }

    /// Records the metrics for a read. `took` is its total duration, while `reading` excludes the wait for Raft's read
    /// index.
    fn read(
        &self,
        measured: &MeasuredCall,
        result: &Result<Bytes, Status>,
        omitted_bytes: usize,
        took: Duration,
        reading: Duration,
    ) {
        let metrics = self.metrics();
        let kind = match measured.method {
            Method::Txn => RequestKind::ReadonlyTxn,
            _ => RequestKind::Op(OpKind::Range),
        };
        metrics.request(kind, result.is_ok(), took);
        metrics.ranges[usize::from(result.is_ok())].observe_alone(reading);
        if took > self.common.config.warning_apply_duration {
            metrics.slow_reads.add(1);
            let measured = measured.clone();
            self.inspect_response(result, move |common, result| {
                warn_of_slow_read(common, &measured, result, omitted_bytes, took)
            });
        }
    }

    /// Records the metrics for one poll of a stream. `start` is when the poll began.
    pub(super) fn stream_polled(&self, polled: &StreamPoll, start: Instant) {
        let given = polled.counts;
        if given.events + given.controls + given.progress == 0 {
            return;
        }
        let took = self.now() - start;
        let metrics = self.metrics();
        if given.events > 0 {
            metrics.watch_events.observe_alone(took);
            metrics.watch_per_event.observe_alone(took / given.events);
        } else if given.controls > 0 {
            metrics.watch_control.observe_alone(took);
        } else {
            metrics.watch_progress.observe_alone(took);
        }
    }
}

/// Logs a slow read in etcd's format (etcd: txn/util.go, WarnOfExpensiveReadOnlyRangeRequest and
/// WarnOfExpensiveReadOnlyTxnRequest).
fn warn_of_slow_read(
    common: &Common,
    measured: &MeasuredCall,
    result: &Result<Bytes, Status>,
    omitted_bytes: usize,
    took: Duration,
) {
    if !common.log.is_on(Level::Warn) {
        return;
    }
    let (prefix, text) = match measured.method {
        Method::Txn => (
            "read-only txn ",
            pb::TxnRequest::decode(measured.message.clone()).map(|txn| request::txn(&txn)),
        ),
        _ => (
            "read-only range ",
            pb::RangeRequest::decode(measured.message.clone()).map(|range| request::range(&range)),
        ),
    };
    let response = result
        .as_ref()
        .map(|message| response_text(measured.method, message, message.len() + omitted_bytes))
        .unwrap_or_default();
    let line = common
        .log
        .warn("apply request took too long")
        .span("took", took)
        .span("expected-duration", common.config.warning_apply_duration)
        .text("prefix", prefix)
        .text("request", text.unwrap_or_default())
        .text("response", response);
    match result {
        Ok(_) => line.emit(),
        Err(status) => line.error(&status.message).emit(),
    }
}

fn response_text(method: Method, response: &Bytes, size: usize) -> String {
    if method != Method::Txn {
        let count = RangeSummary::decode(&response[..]).map_or(0, |response| response.kvs.len());
        return format!("range_response_count:{count} size:{size}");
    }
    let response = pb::TxnResponse::decode(response.clone()).unwrap_or_default();
    let counts: Vec<String> = response
        .responses
        .iter()
        .filter_map(|op| match &op.response {
            Some(Response::ResponseRange(range)) => Some(format!("range_response_count:{}", range.kvs.len())),
            _ => None,
        })
        .collect();
    format!("responses:<{}> size:{size}", counts.join(" "))
}
