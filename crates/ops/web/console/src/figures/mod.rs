//! The API calls `space` and `traffic`, which return the statistics that the `usage-stats` crate collects, and `limits`.

pub(crate) mod limits;
pub(crate) mod names;
pub(crate) mod space;
pub(crate) mod traffic;
