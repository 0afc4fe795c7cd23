//! The proxy's Prometheus metrics, exported under the same names as in etcd's proxy (grpcproxy/metrics.go).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use api::error::Code;
use api::method::Shape;
use listener::metrics::process::{Process, write_go, write_process};
use listener::metrics::text::Text;
use listener::route::Route;

/// The proxy's counters and gauges.
#[derive(Default)]
pub struct Metrics {
    pub cache_hits: Cell<u64>,
    pub cache_misses: Cell<u64>,
    pub cached: Cell<usize>,
    /// The number of watchers that are coalesced onto another watcher's watch.
    pub watchers_shared: Cell<usize>,
    /// Watch responses saved by coalescing. A response that goes to `n` watchers counts as `n - 1`.
    pub events_shared: Cell<u64>,
    /// Successful and failed health checks.
    pub health: [Cell<u64>; 2],
    /// Call statistics by gRPC method path. Only known methods are counted.
    calls: RefCell<BTreeMap<&'static str, MethodCalls>>,
}

#[derive(Default)]
struct MethodCalls {
    kind: &'static str,
    started: u64,
    received: u64,
    sent: u64,
    handled: BTreeMap<Code, u64>,
}

/// Increments a counter by `count`.
pub fn add(number: &Cell<u64>, count: u64) {
    number.set(number.get() + count);
}

/// Records the metrics of one call. If the record is dropped before [`CallRecord::end`], the call counts as canceled by
/// the client.
pub struct CallRecord {
    metrics: Rc<Metrics>,
    path: Option<&'static str>,
    has_ended: Cell<bool>,
}

impl CallRecord {
    /// Counts the start of a call. Calls to unknown methods (`route` is `None`) are not counted.
    pub fn new(metrics: &Rc<Metrics>, route: Option<Route>) -> CallRecord {
        let record = CallRecord {
            metrics: metrics.clone(),
            path: route.map(Route::path),
            has_ended: Cell::new(false),
        };
        let kind = match route.map(Route::shape) {
            None | Some(Shape::Unary) => "unary",
            Some(Shape::ServerStream) => "server_stream",
            Some(Shape::Duplex) => "bidi_stream",
        };
        record.count(|calls| {
            calls.kind = kind;
            calls.started += 1;
        });
        record
    }

    /// Counts a message received from the client.
    pub fn received(&self) {
        self.count(|calls| calls.received += 1);
    }

    /// Counts a message to the client.
    pub fn sent(&self) {
        self.count(|calls| calls.sent += 1);
    }

    /// Counts the end of the call.
    pub fn end(&self, code: Code) {
        if !self.has_ended.replace(true) {
            self.count(|calls| *calls.handled.entry(code).or_default() += 1);
        }
    }

    fn count(&self, change: impl FnOnce(&mut MethodCalls)) {
        if let Some(path) = self.path {
            change(self.metrics.calls.borrow_mut().entry(path).or_default());
        }
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        self.end(Code::Canceled);
    }
}

/// The page of `/proxy/metrics`.
#[rustfmt::skip]
pub fn page(metrics: &Metrics) -> String {
    let mut text = Text::default();
    // These names end in `_total` like counters, but etcd exports them as gauges, so we do too.
    text.gauge("etcd_grpc_proxy_cache_hits_total", "Reads that were served from the cache.", metrics.cache_hits.get());
    text.gauge("etcd_grpc_proxy_cache_misses_total", "Serializable reads that were not in the cache.", metrics.cache_misses.get());
    text.gauge("etcd_grpc_proxy_cache_keys_total", "Responses in the cache.", metrics.cached.get());
    text.gauge("etcd_grpc_proxy_watchers_coalescing_total", "Watchers that share the watch of another one.", metrics.watchers_shared.get());
    text.counter("etcd_grpc_proxy_events_coalescing_total", "Watch responses that were shared, for each watcher after the first.", metrics.events_shared.get());
    text.counter("etcd_server_health_success", "Health checks that succeeded.", metrics.health[0].get());
    text.counter("etcd_server_health_failures", "Health checks that failed.", metrics.health[1].get());
    write_calls(&mut text, metrics);
    let process = Process::now();
    write_process(&mut text, &process);
    write_go(&mut text, &process, 1);
    text.finish()
}

fn write_calls(text: &mut Text, metrics: &Metrics) {
    let calls = metrics.calls.borrow();
    let labels = |path: &str, kind: &str| {
        let (service, method) = path[1..].rsplit_once('/').unwrap_or_default();
        format!("grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
    };
    let mut family = |name: &str, help: &str, of: fn(&MethodCalls) -> u64| {
        text.head(name, "counter", help);
        for (path, calls) in calls.iter() {
            text.labelled(name, &labels(path, calls.kind), of(calls));
        }
    };
    family("grpc_server_started_total", "Calls that have started.", |calls| {
        calls.started
    });
    family(
        "grpc_server_msg_received_total",
        "Messages from clients.",
        |calls| calls.received,
    );
    family("grpc_server_msg_sent_total", "Messages to clients.", |calls| {
        calls.sent
    });
    let name = "grpc_server_handled_total";
    text.head(name, "counter", "Calls that have ended.");
    for (path, calls) in calls.iter() {
        for (code, count) in &calls.handled {
            let labels = format!("grpc_code=\"{}\",{}", code.name(), labels(path, calls.kind));
            text.labelled(name, &labels, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use api::version::ReleaseLine;

    use super::*;

    #[test]
    fn a_call_that_is_dropped_counts_as_canceled() {
        let metrics = Rc::new(Metrics::default());
        let route = Route::find("/etcdserverpb.Watch/Watch", ReleaseLine::V3_7).unwrap();
        let record = CallRecord::new(&metrics, Some(route));
        record.received();
        drop(record);
        CallRecord::new(&metrics, Some(route)).end(Code::Unavailable);
        let page = page(&metrics);
        let labels = "grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"";
        for line in [
            format!("grpc_server_started_total{{{labels}}} 2"),
            format!("grpc_server_msg_received_total{{{labels}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{labels}}} 1"),
        ] {
            assert!(page.lines().any(|found| found == line), "{line} in {page}");
        }
    }
}
