//! The code that runs once: from the command line to a serving member, and from a signal to the exit code.

pub(crate) mod bootstrap;
pub(crate) mod embedded;
pub(crate) mod journal_start;
pub(crate) mod process_lookup;
pub(crate) mod root_user;
pub(crate) mod run;
pub(crate) mod server;
