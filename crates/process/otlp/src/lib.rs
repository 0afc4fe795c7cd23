//! Traces requests with OpenTelemetry, as etcd does. This crate configures the OpenTelemetry SDK to behave like etcd's,
//! and limits how much data a client can put into a span.
//!
//! A [`Tracer`] decides which requests are sampled and puts their finished spans into a bounded queue. An [`Exporter`]
//! sends them to a collector in the background, so a request never waits for the collector.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod exporter;
mod tracer;

pub use exporter::{Exporter, start};
pub use tracer::{Span, Tracer, Value};
