//! Finds the member that is installed on this machine, so that `recover` and `doctor` work without being told its
//! settings, and can print commands that fit the way it is run.
//!
//! [`find`] collects candidates from systemd units (`systemd`), static pod manifests (`pod`), well-known settings files
//! (`files`) and running processes (`process`). Each candidate is a command line and an environment, which `launch`
//! parses with the server's own code. Destructive commands act on the result, so `search` never picks one of several
//! plausible members: it fails and lists them.
//!
//! Everything is read from files, so neither systemd nor the kubelet has to be running.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod error;
mod files;
mod kind;
mod launch;
mod machine;
mod pod;
mod process;
mod search;
mod systemd;
#[cfg(test)]
mod tests;
mod words;

pub use error::Error;
pub use kind::{Kind, Step};
pub use launch::{Installation, Owner};
pub use search::{ROOT_VARIABLE, Search, find};
pub use words::{quote, quote_path};
