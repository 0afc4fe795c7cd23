//! gRPC on HTTP/2: framing, statuses, limits and keepalive as in grpc-go. This module does not interpret the
//! messages. Requests that are not gRPC go to `http`.

mod admit;
mod calls;
mod conn;
mod debug;
mod health_watch;
mod http_calls;
mod pieces;
mod ready_calls;
mod sender;
mod stats;
mod trace;

pub use admit::ConnectionPolicy;
pub use conn::serve;
