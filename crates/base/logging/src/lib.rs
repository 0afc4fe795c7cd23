//! The server log, in the format of etcd's logger (zap), so that existing parsers can read it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod clock;
mod config;
mod journal;
mod log;
pub mod request;
mod rotate;
mod sink;
mod systemd;

pub use config::{LogConfig, Rotation, parse_level};
pub use gocompat::log::Level;
pub use gocompat::zap::{Style, timestamp};
pub use log::{Line, Log};
pub use systemd::{notify_systemd, notify_systemd_status};
