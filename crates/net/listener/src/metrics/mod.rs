//! The parts of `/metrics` that the server and the gRPC proxy share: the text format of Prometheus, and process metrics.

pub mod process;
pub mod text;
