//! The replicated state machine, which applies committed raft entries to the keys, leases, alarms, users and
//! membership.
//!
//! [`Machine::apply`] takes one entry at a time, and returns a reply for the waiting client and a list of [`Effect`]s
//! for the caller to carry out. The machine owns the store, and [`Machine::publish`] exposes its state to readers.
//!
//! Members that apply the same raft log must reach the same state, byte for byte, even if some of them run etcd. This
//! is why the crate reproduces etcd's behaviour down to the order of its checks and the quirks of its data structures.
//! It is also why the machine never reads a clock or opens a file. Decisions that depend on time, such as lease expiry,
//! are made by the caller and arrive as entries.
//!
//! Start with `machine`, which checks alarms, permissions and the quota, and then dispatches each request:
//!
//! - `kv` executes puts and deletes, and `txn` and `compare` execute transactions.
//! - `leases`, `alarms` and `auth` hold the leases, the alarms, and the users and roles.
//! - `cluster` and `membership` apply changes to the cluster.
//! - `entry` decodes requests, `reply` encodes responses, and `effect` describes what the caller has to do afterwards.
//! - `restore` and `storage` load the state from the data file, and [`v2store`] handles etcd's snapshot document.
//!
//! ```
//! # use std::path::Path;
//! # use api::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader};
//! # use prost::Message;
//! # use state_machine::{Committed, EntryKind, Machine, Options, Quota};
//! # use types::{LogIndex, MemberId, Revision, Term};
//! # let db = bbolt::Db::open(&disk::mem::MemDisk::new().shared(), Path::new("/db"), bbolt::Options::default())?;
//! # let (store, _) = mvcc::Store::open(db, mvcc::StoreOptions::default())?;
//! # let options = Options {
//! #     line: api::version::ReleaseLine::V3_7,
//! #     cluster_id: 1,
//! #     member_id: MemberId(2),
//! #     quota: Quota::from_config(0),
//! #     min_ttl: 2,
//! #     checkpoint_persist: false,
//! #     learners_max: 1,
//! #     seed: None,
//! # };
//! let mut machine = Machine::restore(store, options)?;
//! let request = InternalRaftRequest {
//!     header: Some(RequestHeader { id: 7, ..Default::default() }),
//!     put: Some(PutRequest { key: "a".into(), value: "1".into(), ..Default::default() }),
//!     ..Default::default()
//! };
//! let data = request.encode_to_vec().into();
//! let entry = Committed { index: LogIndex(1), term: Term(1), kind: EntryKind::Normal, data };
//! let applied = machine.apply(&entry, |id| id == 7)?;
//! assert!(applied.reply.is_some_and(|reply| reply.result.is_ok()));
//! assert_eq!(machine.publish().view.revision, Revision(2));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod alarms;
mod auth;
pub mod author;
mod cluster;
mod compare;
mod digest;
mod effect;
mod entry;
mod error;
mod go_protobuf;
mod gojson;
mod ids;
mod kv;
mod leases;
mod machine;
mod membership;
mod membership_repair;
mod min_version;
mod op;
mod quota;
pub mod read;
mod reply;
mod request;
mod restore;
mod storage;
mod txn;
pub mod v2store;
pub mod wire;

pub use alarms::Alarms;
pub use auth::Auth;
pub use digest::{Digester, report_in, sum_buckets};
pub use effect::{Applied, Effect, Reply, ReplyAfter};
pub use entry::{
    Caller, Committed, EntryKind, cluster_version, is_v2_write, published_attributes, request_id,
    without_token,
};
pub use error::Error;
pub use go_protobuf::APPLY_STACK_BYTES;
pub use ids::{cluster_id, member_id};
pub use leases::{LEASE_TTL_MAX, Lease, Leases};
pub use machine::{Machine, Options, Shared};
pub use membership::{ChangeContext, Member, Membership};
pub use membership_repair::MembershipRepair;
pub use min_version::minimal_version;
pub use mvcc::schema::Downgrade;
pub use op::OpKind;
pub use quota::{QUOTA_DEFAULT_BYTES, Quota, lease_cost, put_cost, txn_cost};
pub use reply::{Header, wire_member};
