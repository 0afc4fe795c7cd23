//! Brings back keys that were deleted or overwritten, while the cluster keeps running.
//!
//! [`plan`] picks a revision, reads the keys as they were then (`history`), and compares them with the present. The
//! result is a [`Plan`], which only ever writes keys, and never deletes one. `prefix` does this for the keys under a
//! prefix, and `kubernetes` for the objects of a namespace. `rules` says which keys must be left alone.
//!
//! The console applies the same rules to a single key ([`obstacle`]). `mainstay import` and `mainstay backup get --put`
//! fill a [`Plan`] of their own, so that all of them write in the same way.
//!
//! All calls that use the cluster or the backups are blocking.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod error;
mod history;
mod host;
pub mod keys;
mod kubernetes;
mod options;
mod plan;
mod prefix;
mod rules;

use backup::Moment;

pub use error::{Error, HostError, Searched};
use history::History;
pub use host::{Backups, Connection, Host};
pub use options::{Changed, Deleted, Options, Undo};
pub use plan::{Action, Outcome, Plan, Step};
pub use rules::{Skip, is_locked, obstacle};

/// Works out what it takes to undo a change. This writes nothing.
///
/// # Errors
/// If the cluster or the backups can't be read, or if they don't show the state that `options` asks for beyond doubt.
pub fn plan(host: &dyn Host, options: &Options) -> Result<Undo, Error> {
    let mut history = History::open(host, options)?;
    let moment = options.moment.as_ref();
    let revision = moment.map(|moment| resolve(&mut history, moment)).transpose()?;
    let mut undo = match &options.namespace {
        Some(name) => kubernetes::plan(&mut history, name, revision)?,
        None => prefix::plan(&mut history, revision)?,
    };
    undo.plan.cluster_id = Some(history.cluster_id);
    Ok(undo)
}

/// The revision that a moment stands for.
fn resolve(history: &mut History<'_>, moment: &Moment) -> Result<i64, Error> {
    match moment {
        Moment::Revision(revision) => Ok(revision.0),
        Moment::Before(revision) => Ok(revision.0 - 1),
        Moment::Time(_) | Moment::Latest => history.revision_at(moment),
        Moment::BeforeChange(_) if history.options.is_foreign => history.revision_at(moment),
        Moment::BeforeChange(key) => match history.present(keys::only(key, 0))?.pop() {
            Some(kv) => Ok(kv.mod_revision - 1),
            None => Ok(history.last_deletion_of(key)?.before),
        },
    }
}
