//! Sends finished spans to a collector in batches. The limits are those of the Go SDK: sdk/trace/batch_span_processor.go.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{fmt, io, thread};

use config::Tracing;
use logging::Log;
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{RetryPolicy, WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider, Span, SpanData, SpanExporter, SpanProcessor,
};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::tracer::{Tracer, sampler};

/// The maximum number of finished spans that can be queued for export.
const QUEUE_MAX: usize = 2048;
/// The largest number of spans in a request.
const BATCH_MAX: usize = 512;
/// How long a span may wait for its batch to fill up.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// How long the collector may take to answer a request (Go SDK: exporters/otlp/otlptrace/otlptracegrpc,
/// DefaultTimeout).
const EXPORT_MAX: Duration = Duration::from_secs(10);

/// The background threads that send spans.
pub struct Exporter(SdkTracerProvider);

/// Starts the threads that send spans.
///
/// # Errors
/// Fails if a thread cannot be spawned.
pub fn start(settings: &Tracing, log: &Log) -> io::Result<(Arc<Tracer>, Exporter)> {
    let limits = BatchConfigBuilder::default()
        .with_max_queue_size(QUEUE_MAX)
        .with_max_export_batch_size(BATCH_MAX)
        .with_scheduled_delay(BATCH_DELAY);
    let collector = Collector::start(&settings.address, log)?;
    let mut resource = Resource::builder_empty().with_service_name(settings.service_name.clone());
    if !settings.instance_id.is_empty() {
        resource =
            resource.with_attribute(KeyValue::new("service.instance.id", settings.instance_id.clone()));
    }
    let provider = SdkTracerProvider::builder()
        .with_span_processor(Queue {
            backlog: collector.backlog.clone(),
            batches: BatchSpanProcessor::new(collector, limits.build()),
        })
        .with_sampler(sampler(settings.sampled_per_million))
        .with_resource(resource.build())
        .build();
    Ok((Arc::new(Tracer::new(&provider)), Exporter(provider)))
}

impl Exporter {
    /// Flushes the queued spans, waiting for at most `limit`. Spans that end later are lost.
    pub fn stop(&self, limit: Duration) {
        let _ = self.0.shutdown_with_timeout(limit);
    }
}

impl Drop for Exporter {
    /// Shuts the exporter down without waiting. Otherwise the SDK would wait for the collector on whichever thread
    /// drops the last span.
    fn drop(&mut self) {
        self.stop(Duration::ZERO);
    }
}

/// Wraps the SDK's queue and counts its spans, so that we can log an overflow. The SDK would drop spans silently.
#[derive(Debug)]
struct Queue {
    batches: BatchSpanProcessor,
    backlog: Arc<Backlog>,
}

#[derive(Debug, Default)]
struct Backlog {
    spans: AtomicUsize,
    /// Whether a span was dropped since the last export.
    overflowed: AtomicBool,
}

impl SpanProcessor for Queue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        let add = |spans| (spans < QUEUE_MAX).then_some(spans + 1);
        match self
            .backlog
            .spans
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
        {
            Ok(_) => self.batches.on_end(span),
            Err(_) => self.backlog.overflowed.store(true, Ordering::Relaxed),
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.batches.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.batches.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.batches.set_resource(resource);
    }
}

/// Gives the OTLP exporter the tokio runtime that it needs, and reports its failures in the server log.
struct Collector {
    /// The collector's address for log messages, with any credentials hidden.
    address: String,
    /// Holds the error if the address or an `OTEL_` variable is invalid. Every export then fails, but the member still
    /// starts.
    exporter: Result<opentelemetry_otlp::SpanExporter, String>,
    runtime: Handle,
    /// The runtime's thread ends when this is dropped.
    _running: oneshot::Sender<()>,
    log: Log,
    backlog: Arc<Backlog>,
    /// Whether the last batch of spans failed to export. We use this to log only the first of several consecutive
    /// failures.
    is_failing: AtomicBool,
}

impl Collector {
    fn start(address: &str, log: &Log) -> io::Result<Collector> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(1)
            .build()?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel();
        // The runtime also runs between batches, so that it notices when the collector closes the connection.
        thread::Builder::new()
            .name("traces".into())
            .spawn(move || runtime.block_on(ended))?;
        let has_scheme = address.contains("://") || address.starts_with("unix:");
        let _context = handle.enter();
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_endpoint(format!("{}{address}", if has_scheme { "" } else { "http://" }))
            .with_timeout(EXPORT_MAX)
            .with_retry_policy(RetryPolicy::disabled())
            .build();
        Ok(Collector {
            address: config::shown_value("address", address),
            exporter: exporter.map_err(|error| error.to_string()),
            runtime: handle.clone(),
            _running: running,
            log: log.clone(),
            backlog: Arc::default(),
            is_failing: AtomicBool::new(false),
        })
    }

    async fn send(&self, batch: Vec<SpanData>) -> Result<(), String> {
        // The exporter's own timeout covers neither the connection attempt nor the body of the response.
        match timeout(EXPORT_MAX, self.exporter.as_ref()?.export(batch)).await {
            Ok(sent) => sent.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {EXPORT_MAX:?}")),
        }
    }
}

impl SpanExporter for Collector {
    /// Blocking is fine here, because the SDK calls this method on a dedicated thread.
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.backlog.spans.fetch_sub(batch.len(), Ordering::Relaxed);
        let mut sent = self.runtime.block_on(self.send(batch));
        if self.backlog.overflowed.swap(false, Ordering::Relaxed) {
            sent = sent.and(Err("the queue is full".to_owned()));
        }
        let was_failing = self.is_failing.swap(sent.is_err(), Ordering::Relaxed);
        match sent {
            Err(error) if !was_failing => self
                .log
                .warn("spans of traces are lost")
                .text("address", &self.address)
                .error(error)
                .emit(),
            Ok(()) if was_failing => self.log.info("the collector accepts traces again").emit(),
            _ => {}
        }
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        if let Ok(exporter) = &mut self.exporter {
            exporter.set_resource(resource);
        }
    }
}

impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

#[cfg(test)]
mod tests {
    use logging::{Level, LogConfig, Style};

    use super::*;

    #[test]
    fn only_the_first_of_several_failures_is_logged() {
        for (address, reason) in [("127.0.0.1:1", "refused"), ("no address", "invalid endpoint")] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("log");
            let log = LogConfig {
                level: Level::Info,
                style: Style::Json,
                outputs: vec![file.display().to_string()],
                rotation: None,
            };
            let log = Log::start(&log).unwrap();
            let settings = Tracing {
                address: address.to_owned(),
                service_name: String::new(),
                instance_id: String::new(),
                sampled_per_million: 1_000_000,
            };
            let (tracer, exporter) = start(&settings, &log).unwrap();
            for _ in 0..3 {
                tracer.begin(|_| None, "call").unwrap().end();
                exporter.0.force_flush().unwrap();
            }
            log.flush();
            let text = std::fs::read_to_string(&file).unwrap();
            assert_eq!(text.matches("spans of traces are lost").count(), 1, "{text}");
            assert!(text.contains(reason), "{text}");
        }
    }
}
