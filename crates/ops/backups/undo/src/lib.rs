//! Brings back keys that were deleted or overwritten, while the cluster keeps running.
//!
//! [`plan`] picks a revision, either by a time (`times`) or by the last of the `deletions`. It reads the keys as they were
//! then (`reader`), and compares them with the present. The result is a [`Plan`], which only ever writes keys, and never
//! deletes one. `plain` does this for a key or a prefix, and `kubernetes` for the objects of a namespace. `rules` says
//! which keys must be left alone.
//!
//! The console applies the same rules to a single key ([`obstacle`]). `mainstay import` fills a [`Plan`] of its own, so
//! that it writes in the same way.
//!
//! All calls that use the cluster or the backups are blocking.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod deletions;
mod error;
mod host;
pub mod keys;
mod kubernetes;
mod options;
mod plain;
mod plan;
mod reader;
mod rules;
mod times;
mod watch;

use backup::Moment;

pub use error::{Error, HostError, Searched};
pub use host::{Backups, Connection, Host};
pub use options::{Changed, Deleted, Options, Undo};
pub use plan::{Action, Outcome, Plan, Step};
use reader::Reader;
pub use rules::{Skip, is_locked, obstacle};

/// Works out what it takes to undo a change. This writes nothing.
///
/// # Errors
/// If the cluster or the backups can't be read, or if they don't show the state that `options` asks for beyond doubt.
pub fn plan(host: &dyn Host, options: &Options) -> Result<Undo, Error> {
    let mut reader = Reader::open(host, options)?;
    let moment = options.moment.as_ref();
    let revision = moment.map(|moment| resolve(&mut reader, moment)).transpose()?;
    let mut undo = match &options.namespace {
        Some(name) => kubernetes::plan(&mut reader, name, revision)?,
        None => plain::plan(&mut reader, revision)?,
    };
    undo.plan.needs_history = !undo.is_from_backups;
    undo.plan.cluster_id = Some(reader.cluster_id);
    undo.plan.is_kubernetes = options.namespace.is_some();
    Ok(undo)
}

/// The revision that a moment stands for.
fn resolve(reader: &mut Reader<'_>, moment: &Moment) -> Result<i64, Error> {
    match moment {
        Moment::Revision(revision) => Ok(revision.0),
        Moment::Before(revision) => Ok(revision.0 - 1),
        Moment::Time(_) | Moment::Latest => reader.revision_at(moment),
        Moment::BeforeChange(_) if reader.options.is_foreign => reader.revision_at(moment),
        Moment::BeforeChange(key) => match reader.present(keys::only(key, keys::NOW))?.pop() {
            Some(kv) => Ok(kv.mod_revision - 1),
            None => Ok(reader.last_deletion_of(key)?.before),
        },
    }
}
