//! The code that runs once: from the command line to a serving member, and from a signal to the exit code.
//!
//! `run` is the entry point, and `embedded` is its counterpart for a server inside another program. Both use `server`, which
//! starts and stops all the parts. Before the member opens, `bootstrap` may have to discover or join a cluster, or
//! `journal_start` to wait for the database. `root_user` can turn authentication on before the first client is served, and
//! `process_lookup` names the process that has taken our port.

pub(crate) mod bootstrap;
pub(crate) mod embedded;
pub(crate) mod journal_start;
pub(crate) mod process_lookup;
pub(crate) mod root_user;
pub(crate) mod run;
pub(crate) mod server;
