//! The gRPC server, which follows grpc-go in its framing, status codes, limits and keepalive behaviour.
//!
//! It is built directly on our `http2` crate, so that a single task can serve all the calls of a connection (`conn`).
//! `admit` checks the headers of each request, `calls` tracks the open calls, and `sender` and `pieces` write the
//! responses. Messages go to the frontend still encoded, and are only decoded here for logging (`stats`) and tracing
//! (`trace`). Requests that aren't gRPC are passed to `http` by `http_calls`.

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
