//! The commands that Mainstay adds to those of etcdctl. Apart from `certs`, they share its global flags and its
//! connection.

pub(crate) mod backup;
pub(crate) mod certs;
pub(crate) mod console;
pub(crate) mod contexts;
pub(crate) mod doctor;
mod document;
pub(crate) mod history;
pub(crate) mod journal;
pub(crate) mod list;
mod plan;
pub(crate) mod recover;
pub(crate) mod replace;
pub(crate) mod top;
pub(crate) mod transfer;
pub(crate) mod undo;
pub(crate) mod unfence;
