//! Parses and formats text the way Go does, because etcd's users and their scripts depend on those formats in flags,
//! error messages and logs.
//!
//! The functions at the top level handle durations, quoted strings, sizes and system errors. `log` defines log lines as
//! plain data, and [`zap`] renders them in the formats of etcd's logger. The crate does no I/O and reads no clock, so
//! deterministic code can use it. Writing the log is the job of the `logging` crate.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod duration;
pub mod log;
mod text;
pub mod zap;

pub use duration::{duration, parse_duration, parse_duration_flag};
pub use text::{format_size, hex, human_bytes, of_system, parse_bool, parse_size, quote, quote_all};
