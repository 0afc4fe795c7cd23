//! Sets data aside instead of deleting it, because it may be the last copy of an acknowledged write.
//!
//! Code that replaces a member's data has two choices. It can show that the new data includes the old data, for example
//! with [`compare`], or it can move the old data into a [`Folder`]. A folder's name is never used again, and only the
//! operator deletes it. [`list`] finds all copies, including those of earlier releases.
//!
//! ```text
//! DATA-DIR/REASON-TIME/set-aside.json   why, when, and how far the copy goes
//!                      member/          the `snap` and `wal` of a whole member, or
//!                      db               a data file alone
//! WAL-DIR.REASON-TIME/                  the WAL, if the member has a --wal-dir
//! ```
//!
//! Damaged WAL segments and `.snap` files stay in their directories as in etcd, under the name that
//! [`wal::broken_path`] chooses.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod compare;
mod folder;
mod list;
mod reason;
#[cfg(test)]
mod tests;

pub use compare::{Comparison, History, compacted, compare, revision_of};
pub use folder::{Extent, Folder, lacks_room};
pub use list::{Kept, list};
pub use reason::Reason;
