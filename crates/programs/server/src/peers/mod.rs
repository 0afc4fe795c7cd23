//! Talking to the other members.
//!
//! `transport` connects the stages to the `rafthttp` crate, `codec` encodes the requests that aren't Raft messages,
//! `call` sends them, `kinds` finds out what each member supports, and `repair_calls` serves the repair of a data file.
//! The peers' HTTP requests are answered in `requests::http::peer_endpoints`.

pub(crate) mod call;
pub(crate) mod codec;
pub(crate) mod kinds;
pub(crate) mod repair_calls;
pub(crate) mod transport;
