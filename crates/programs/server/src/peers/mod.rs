//! Talking to the other members.

pub(crate) mod codec;
pub(crate) mod kinds;
pub(crate) mod transport;
