//! Sends finished spans to a collector in batches, on a thread of its own. The limits are those of the Go SDK:
//! sdk/trace/batch_span_processor.go.

use std::io;
use std::mem;
use std::sync::{Arc, mpsc as std_mpsc};
use std::thread;
use std::time::Duration;

use api::error::{Code, Status};
use client::{Client, Keepalive, Security};
use config::Tracing;
use logging::Log;
use prost::Message;
use tokio::sync::Notify;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::{Instant, timeout, timeout_at};

use crate::messages::{
    Attribute, ExportRequest, ExportResponse, Resource, ResourceSpans, Scope, ScopeSpans, Span,
};
use crate::tracer::Tracer;

/// The number of finished spans that may wait.
const QUEUE_MAX: usize = 2048;
/// The largest number of spans in a request.
const BATCH_MAX: usize = 512;
/// How long a span may wait for others.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// How long the collector may take for a request: exporters/otlp/otlptrace/otlptracegrpc, DefaultTimeout.
const EXPORT_MAX: Duration = Duration::from_secs(10);
/// The largest response of a collector.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

const METHOD: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// The thread that sends spans.
pub struct Exporter {
    stop: Arc<Notify>,
    /// Disconnected when the thread has ended.
    ended: std_mpsc::Receiver<()>,
}

/// Starts the thread that sends spans.
///
/// # Errors
/// If the system refuses a thread.
pub fn start(settings: &Tracing, log: &Log) -> io::Result<(Arc<Tracer>, Exporter)> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .max_blocking_threads(1)
        .build()?;
    let (finished, queue) = channel(QUEUE_MAX);
    let tracer = Arc::new(Tracer::new(settings.sampled_per_million, finished));
    let stop = Arc::new(Notify::new());
    let (running, ended) = std_mpsc::channel();
    let collector = Collector {
        settings: settings.clone(),
        connection: None,
        log: log.clone(),
        is_failing: false,
    };
    let (lost, stopped) = (tracer.clone(), stop.clone());
    thread::Builder::new().name("traces".into()).spawn(move || {
        runtime.block_on(run(queue, &lost, &stopped, collector));
        drop(running);
    })?;
    Ok((tracer, Exporter { stop, ended }))
}

impl Exporter {
    /// Sends the spans that are left. Later ones are lost. Gives up after `limit`.
    pub fn stop(&self, limit: Duration) {
        self.stop.notify_one();
        // Returns an error when the thread has ended, and when the time is over.
        let _ = self.ended.recv_timeout(limit);
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        self.stop.notify_one();
    }
}

async fn run(mut queue: Receiver<Span>, tracer: &Tracer, stop: &Notify, mut collector: Collector) {
    let (mut batch, mut is_open) = (Vec::new(), true);
    while is_open {
        tokio::select! {
            more = fill(&mut queue, &mut batch) => is_open = more,
            () = stop.notified() => queue.close(),
        }
        if !batch.is_empty() {
            collector.send(mem::take(&mut batch), tracer.take_lost()).await;
        }
    }
}

/// Waits until the batch is full, or its first span has waited long enough. Returns false if there will be no more spans.
async fn fill(queue: &mut Receiver<Span>, batch: &mut Vec<Span>) -> bool {
    if queue.recv_many(batch, BATCH_MAX).await == 0 {
        return false;
    }
    let end = Instant::now() + BATCH_DELAY;
    while batch.len() < BATCH_MAX {
        match timeout_at(end, queue.recv_many(batch, BATCH_MAX - batch.len())).await {
            Ok(0) => return false,
            Ok(_) => {}
            Err(_) => break,
        }
    }
    true
}

/// The connection to the collector.
struct Collector {
    settings: Tracing,
    connection: Option<Client>,
    log: Log,
    /// Whether the last batch was lost. Only the first of several failures is logged.
    is_failing: bool,
}

impl Collector {
    /// Sends a batch once. `lost` spans did not fit into the queue before it.
    async fn send(&mut self, spans: Vec<Span>, lost: u64) {
        let request = self.request(spans);
        let sent = timeout(EXPORT_MAX, self.export(&request)).await;
        let sent = sent.unwrap_or_else(|_| Err(format!("no response within {EXPORT_MAX:?}")));
        let sent = sent.and_then(|()| match lost {
            0 => Ok(()),
            _ => Err("there are more spans than the collector accepts".to_owned()),
        });
        let was_failing = mem::replace(&mut self.is_failing, sent.is_err());
        match sent {
            Err(error) if !was_failing => self
                .log
                .warn("spans of traces are lost")
                .text("address", &self.settings.address)
                .error(error)
                .emit(),
            Ok(()) if was_failing => self.log.info("the collector accepts traces again").emit(),
            _ => {}
        }
    }

    async fn export(&mut self, request: &ExportRequest) -> Result<(), String> {
        let text = |status: Status| status.message.into_owned();
        if let Some(client) = self.connection.take() {
            match client.unary(METHOD, request).await {
                // The collector may have restarted since the last batch.
                Err(status) if status.code == Code::Unavailable => {}
                response => {
                    self.connection = Some(client);
                    return check(&response.map_err(text)?);
                }
            }
        }
        let config = client::Config {
            endpoints: vec![self.settings.address.clone()],
            dial_timeout: EXPORT_MAX,
            keepalive: Keepalive {
                time: Duration::ZERO,
                timeout: Duration::ZERO,
                without_calls: false,
            },
            security: Security {
                insecure_transport: true,
                ..Security::default()
            },
            identity: None,
            receive_bytes_max: RESPONSE_BYTES_MAX,
        };
        let client = Client::connect(&config, None).await;
        let client = client.map_err(|error| match error {
            client::Error::TimedOut { last } => last,
            other => other.to_string(),
        })?;
        let response = client.unary(METHOD, request).await.map_err(text)?;
        self.connection = Some(client);
        check(&response)
    }

    fn request(&self, spans: Vec<Span>) -> ExportRequest {
        let settings = &self.settings;
        let mut attributes = vec![Attribute::new("service.name", &settings.service_name[..])];
        if !settings.instance_id.is_empty() {
            attributes.push(Attribute::new("service.instance.id", &settings.instance_id[..]));
        }
        let scope = Scope {
            name: "mainstay".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        ExportRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(Resource { attributes }),
                scope_spans: vec![ScopeSpans {
                    scope: Some(scope),
                    spans,
                }],
            }],
        }
    }
}

/// Reads the response of a collector, which can reject single spans.
fn check(response: &[u8]) -> Result<(), String> {
    let response = ExportResponse::decode(response).map_err(|error| error.to_string())?;
    match response.partial_success {
        Some(partial) if partial.rejected_spans > 0 => Err(partial.error_message),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use logging::{Level, LogConfig, Style};

    use super::*;

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(future)
    }

    #[test]
    fn remaining_spans_are_sent_in_batches() {
        let (finished, mut queue) = channel(QUEUE_MAX);
        for _ in 0..BATCH_MAX + 1 {
            finished.try_send(Span::default()).unwrap();
        }
        queue.close();
        let mut fill = || {
            let mut batch = Vec::new();
            (block_on(fill(&mut queue, &mut batch)), batch.len())
        };
        assert_eq!((fill(), fill()), ((true, BATCH_MAX), (false, 1)));
    }

    #[test]
    fn only_the_first_of_several_failures_is_logged() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("log");
        let log = LogConfig {
            level: Level::Info,
            style: Style::Json,
            outputs: vec![file.display().to_string()],
            rotation: None,
        };
        let log = Log::start(&log).unwrap();
        let mut collector = Collector {
            settings: Tracing {
                address: "127.0.0.1:1".to_owned(),
                service_name: String::new(),
                instance_id: String::new(),
                sampled_per_million: 0,
            },
            connection: None,
            log: log.clone(),
            is_failing: false,
        };
        block_on(async {
            for _ in 0..3 {
                collector.send(vec![Span::default()], 0).await;
            }
        });
        log.flush();
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(text.matches("spans of traces are lost").count(), 1, "{text}");
        assert!(text.contains("refused"), "{text}");
    }
}
