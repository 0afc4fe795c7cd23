//! Decides which requests are sampled, and records their spans.

use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span as _, SpanKind, Status, TraceContextExt, Tracer as _, TracerProvider};
use opentelemetry::{Context, InstrumentationScope, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};

/// The longest `tracestate` that is passed on. The specification asks for at least 512 bytes.
const STATE_BYTES_MAX: usize = 512;
/// Longer attribute values, such as huge keys, are truncated to keep the span queue small.
const TEXT_BYTES_MAX: usize = 1024;

/// Builds a sampler that behaves like etcd's. If a request carries a parent span, we follow that span's sampling
/// decision. Of all other requests, `per_million` in a million are sampled.
pub(crate) fn sampler(per_million: u32) -> Sampler {
    Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(f64::from(per_million) / 1e6)))
}

/// Begins the spans of requests.
pub struct Tracer(SdkTracer);

impl Tracer {
    pub(crate) fn new(provider: &SdkTracerProvider) -> Tracer {
        let scope = InstrumentationScope::builder("mainstay").with_version(env!("CARGO_PKG_VERSION"));
        Tracer(provider.tracer_with_scope(scope.build()))
    }

    /// Begins the span of a request, or returns `None` if the request is not sampled. `header` returns the value of a
    /// request header.
    pub fn begin<'a>(&self, header: impl Fn(&str) -> Option<&'a str>, name: &'static str) -> Option<Span> {
        let headers = Headers {
            parent: header("traceparent"),
            state: header("tracestate").filter(|state| state.len() <= STATE_BYTES_MAX),
        };
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
        let builder = self.0.span_builder(name).with_kind(SpanKind::Server);
        let span = builder.start_with_context(&self.0, &parent);
        span.is_recording().then(|| Span {
            tracer: self.0.clone(),
            span,
        })
    }
}

struct Headers<'a> {
    parent: Option<&'a str>,
    state: Option<&'a str>,
}

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        match name {
            "traceparent" => self.parent,
            "tracestate" => self.state,
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}

/// A span in progress. Dropping it ends it.
pub struct Span {
    tracer: SdkTracer,
    span: opentelemetry_sdk::trace::Span,
}

impl Span {
    /// Begins a span within this one.
    pub fn child(&self, name: &'static str) -> Span {
        // Despite its name, this method does not mark the parent as remote.
        let parent = Context::new().with_remote_span_context(self.span.span_context().clone());
        Span {
            tracer: self.tracer.clone(),
            span: self.tracer.start_with_context(name, &parent),
        }
    }

    /// Adds an attribute.
    pub fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        self.span.set_attribute(KeyValue::new(key, value.into().0));
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, message: &str) {
        self.span.set_status(Status::error(message.to_owned()));
    }

    /// Ends the span and queues it. It is lost if the queue is full.
    pub fn end(mut self) {
        self.span.end();
    }
}

/// An attribute value. Strings are truncated and made valid UTF-8, because they may come from a client's key.
#[derive(Debug, PartialEq)]
pub struct Value(opentelemetry::Value);

impl From<&[u8]> for Value {
    fn from(text: &[u8]) -> Value {
        let text = text.get(..TEXT_BYTES_MAX).unwrap_or(text);
        Value(String::from_utf8_lossy(text).into_owned().into())
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        text.as_bytes().into()
    }
}

impl From<bool> for Value {
    fn from(flag: bool) -> Value {
        Value(flag.into())
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Value {
        Value(number.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_applies_only_if_the_client_has_not_decided() {
        for (per_million, flags, is_sampled) in [
            (0, Some("01"), true),
            (0, Some("03"), true),
            (1_000_000, Some("00"), false),
            (0, None, false),
            (1_000_000, None, true),
        ] {
            let tracer = Tracer::new(
                &SdkTracerProvider::builder()
                    .with_sampler(sampler(per_million))
                    .build(),
            );
            let parent =
                flags.map(|flags| format!("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-{flags}"));
            let span = tracer.begin(|name| parent.as_deref().filter(|_| name == "traceparent"), "call");
            assert_eq!(span.is_some(), is_sampled, "{per_million} {flags:?}");
        }
    }

    #[test]
    fn texts_are_valid_and_bounded() {
        assert_eq!(Value::from(&b"a\xff"[..]).0.as_str(), "a\u{fffd}");
        let long = "x".repeat(TEXT_BYTES_MAX + 1);
        assert_eq!(Value::from(&long[..]).0.as_str(), &long[1..]);
    }
}
