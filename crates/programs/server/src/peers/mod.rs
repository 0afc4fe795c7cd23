//! Talking to the other members.
//!
//! `transport` connects the stages to the `rafthttp` crate, `codec` encodes the requests that aren't Raft messages, and
//! `kinds` finds out what each member supports. The peers' HTTP requests are answered in `requests::http::peer_endpoints`.

pub(crate) mod codec;
pub(crate) mod kinds;
pub(crate) mod transport;
