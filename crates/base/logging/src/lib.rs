//! The server log, written in the format of etcd's logger (zap) so that existing parsers and alerts keep working.
//!
//! Logging must never stall the server. The calling thread formats each line and puts it on a bounded queue, and a
//! background thread writes it out. If the outputs can't keep up, lines are dropped and the log reports how many.
//!
//! Start with `log`, which has the handle and the queue. `sink` writes to the configured outputs, using `rotate` for
//! log rotation and `journal` for the systemd journal. `request` formats requests without their values or passwords,
//! and `systemd` sends readiness notifications.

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
pub use sink::{Followed, Output};
pub use systemd::{notify_systemd, notify_systemd_status};
