//! Texts in the forms that users and their scripts know from etcd: durations, quoted strings and system errors as in
//! Go, and log lines as in [`zap`]. It does no I/O and reads no clock.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod duration;
pub mod log;
mod text;
pub mod zap;

pub use duration::{duration, parse_duration, parse_duration_flag};
pub use text::{hex, human_bytes, of_system, parse_bool, quote, quote_all};
