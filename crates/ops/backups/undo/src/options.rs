//! What the user asks for, and what we propose in return.

use backup::Moment;

use crate::keys::Selection;
use crate::plan::Plan;

/// What to undo, and where.
pub struct Options {
    /// The keys. With a `namespace`, this is the API server's `--etcd-prefix`.
    pub keys: Selection,
    /// The Kubernetes namespace to restore.
    pub namespace: Option<String>,
    /// The state to go back to. By default, that is the state before the last deletion.
    pub moment: Option<Moment>,
    /// What to do with keys that exist, but differ from that state.
    pub changed: Changed,
    /// Whether the backups are those of another cluster, to which this cluster's revisions don't apply.
    pub is_foreign: bool,
    /// The one endpoint through which we read keys. Any other may belong to another cluster, in which the same
    /// revisions mean something else, so the plan must be written through this endpoint too.
    pub endpoint: String,
    /// The endpoints that may be asked for the revision at a time.
    pub endpoints: Vec<String>,
}

/// What to do with a key that has changed since the state that we go back to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Changed {
    /// Overwrite it if the user has chosen a moment and no namespace, and otherwise keep it.
    Default,
    /// Put the old value back.
    Overwrite,
    /// Keep the new value.
    Keep,
}

/// A way back to an earlier state.
pub struct Undo {
    /// The changes.
    pub plan: Plan,
    /// The revision of that state.
    pub revision: i64,
    /// Whether the state comes from the backups, instead of the cluster's own history.
    pub is_from_backups: bool,
    /// The deletion that this undoes, unless the user has chosen a moment.
    pub deleted: Option<Deleted>,
}

/// A deletion that we have found.
#[derive(Clone, Debug)]
pub struct Deleted {
    /// How many keys it removed.
    pub keys: usize,
    /// When it happened, in Unix seconds, if that is known.
    pub time: Option<i64>,
    /// Who made it, if it was found in the backups and they tell.
    pub author: Option<String>,
}
