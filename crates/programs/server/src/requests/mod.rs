//! The path of a request, from its connection to the frontend and back.

pub(crate) mod accept;
pub(crate) mod console;
pub(crate) mod front_thread;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod services;
