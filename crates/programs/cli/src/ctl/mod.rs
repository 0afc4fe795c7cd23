//! The commands that etcdctl has too.

pub(crate) mod auth;
pub(crate) mod check;
pub(crate) mod cluster;
mod connection;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod member;
pub(crate) mod mirror;
pub(crate) mod own;
mod process_tree;
mod queue;
pub(crate) mod snapshot;
pub(crate) mod supervise;
pub(crate) mod txn;
pub(crate) mod watch;
pub(crate) mod watchdog;

use crate::flags::Tool;

/// Parses the lines that `txn` and `watch --interactive` read, which are etcdctl's commands under any program name.
static INPUT_LINES: Tool = Tool {
    name: "etcdctl",
    about: "",
    examples: crate::examples::EXAMPLES,
    synonyms: &[],
    env_prefix: Some("ETCDCTL"),
    flags_override: false,
    values: &[],
    sibling: &INPUT_LINES,
    globals: crate::context::FLAGS,
    commands: &[kv::GET, kv::PUT, kv::DEL, watch::WATCH],
};
