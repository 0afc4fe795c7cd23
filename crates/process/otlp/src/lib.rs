//! Traces of requests, as etcd makes them with OpenTelemetry. A [`Tracer`] decides which requests are sampled and puts
//! their finished spans into a bounded queue. An [`Exporter`] sends them to a collector on its own thread. A request never
//! waits for either.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod exporter;
pub mod messages;
mod parent;
mod tracer;

pub use exporter::{Exporter, start};
pub use tracer::{Span, Tracer};
