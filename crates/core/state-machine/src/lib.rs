//! The replicated state machine: applies committed entries to keys, leases, alarms, users and the membership.
//!
//! [`Machine::apply`] takes one entry after the other and returns a reply and [`Effect`]s. Members that apply the same
//! raft log have the same state, byte for byte; this includes members that run etcd. The machine owns the store. It
//! never reads a clock or a file: decisions that depend on time, such as the expiry of a lease, are made by its caller
//! and arrive as entries.
//!
//! Start with `machine`, which checks alarms, permissions and the quota, and then dispatches each request: to `kv` for
//! puts and deletes, `txn` and `compare` for transactions, `leases` for leases, `auth` for users and roles, and
//! `cluster` and `membership` for changes to the cluster. `entry` decodes the requests, and `effect` describes what the
//! caller has to do afterwards.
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
mod cluster;
mod compare;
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
