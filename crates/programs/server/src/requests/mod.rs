//! The path of a request, from its connection to the frontend and back.
//!
//! A connection arrives in `accept`, and is then served by `grpc` or by `http` (the JSON gateway, health checks and metrics).
//! Both pass their calls to `front_thread`, which owns the member's frontend, or to `services` for locks and elections.
//! `console` attaches the web console.

pub(crate) mod accept;
pub(crate) mod console;
pub(crate) mod evidence;
pub(crate) mod front_thread;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod services;
