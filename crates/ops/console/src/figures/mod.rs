//! The calls `space` and `traffic`, which show the figures of the crate `usage-stats`.

mod names;
pub(crate) mod space;
pub(crate) mod traffic;
