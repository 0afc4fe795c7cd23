//! Computes the [`Digest`] of the replicated state.
//!
//! A member that differs stops serving, so we leave out whatever can differ between healthy members:
//!
//! - rows that a compaction has yet to delete, and the tombstones at its revision, which only some etcd releases keep;
//! - the remaining time of a lease, and a TTL that a member may have raised to its own minimum;
//! - password hashes, which each member salted for itself before etcd 3.5, and the order of a role's permissions;
//! - learners, which each member accepts or refuses by its own `--max-learners`;
//! - the members' names and client URLs, the removed members and the cluster version, of which etcd 3.5 has the
//!   authoritative copy outside the data file.

use std::sync::Arc;

use api::authpb::Role;
use api::comparison::{Digest, REPORT_FIELD, Report};
use api::etcdserverpb::AlarmType;
use bytes::Bytes;
use mvcc::schema::{self, Rows};
use mvcc::{Record, Rev, RevKey, View, Wait};
use prost::Message;
use types::Revision;

use crate::author::{HEADER, fields};
use crate::request::User;
use crate::{Auth, Machine};

/// The minimum TTL at the longest election timeout that etcd allows, which is 50 seconds.
const HIGHEST_MIN_TTL: i64 = 75;
/// How much one step reads, counting [`ROW_BYTES`] for each row besides its value.
const STEP_BYTES: usize = 8 << 20;
const ROW_BYTES: usize = 400;

/// The report in the header of a log entry, if it has one. Members write that header, so no client can forge a report.
pub fn report_in(entry: &[u8]) -> Option<Report> {
    let (_, _, header) = fields(entry).find(|(field, ..)| *field == HEADER)?;
    let (_, _, report) = fields(header).find(|(field, ..)| *field == u64::from(REPORT_FIELD))?;
    Report::decode(report).ok()
}

/// A digest whose keys are still being read.
pub struct Digester {
    view: Arc<View>,
    digest: Digest,
    next: Rev,
}

impl Digester {
    /// Begins with all that is in memory. `view` must have been published after the machine's last entry.
    pub fn new(machine: &Machine, view: Arc<View>) -> Digester {
        let compacted = view.compact_revision.max(Revision::ZERO);
        let digest = Digest {
            revision: view.revision.0,
            keys: Sum::default().number(compacted.0).0,
            leases: sum_leases(machine).0,
            auth: sum_auth(machine.auth()).0,
            members: sum_members(machine).0,
        };
        let next = Rev::default();
        Digester { view, digest, next }
    }

    /// Reads a few megabytes, for which it may wait for the disk. Returns the digest once there is no more to read.
    pub fn step(&mut self) -> Result<Option<Digest>, mvcc::Error> {
        let mut sum = Sum(self.digest.keys);
        let mut bytes = 0;
        let mut next = None;
        self.view.rows(self.next, Wait::Block, |at, value| {
            if bytes >= STEP_BYTES {
                next = Some(at.rev);
                return Ok(false);
            }
            bytes += value.len() + ROW_BYTES;
            if is_readable(&self.view, at, value) {
                sum = sum.bytes(&at.rev.to_bytes()).number(at.tombstone).bytes(value);
            }
            Ok(true)
        })?;
        self.digest.keys = sum.0;
        self.next = next.unwrap_or_default();
        Ok(next.is_none().then_some(self.digest))
    }
}

/// Whether a client can still read a row: it is either newer than the last compaction, or was current at that revision.
fn is_readable(view: &View, at: RevKey, value: &[u8]) -> bool {
    let was_current = |record: Record<'_>| {
        let info = view.reader().info(record.key, view.compact_revision);
        // The row that records a bumped revision has no key.
        !record.key.is_empty() && info.is_some_and(|info| info.modified == at.rev)
    };
    at.rev.main > view.compact_revision || Record::decode(value).is_some_and(was_current)
}

/// Summarizes the users, roles and leases in a data file, bucket by bucket, so that a damaged file can be compared as far as
/// it is readable. A sum is `None` if its bucket isn't. Like a [`Digest`], it leaves out what can differ between healthy members.
pub fn sum_buckets(file: &impl Rows) -> [(&'static str, Option<u32>); 4] {
    let sum_rows = |bucket, add: fn(Sum, Bytes) -> Option<Sum>| {
        let mut rows = file.rows(bucket).ok()?.into_iter();
        rows.try_fold(Sum::default(), |sum, (name, row)| add(sum.bytes(&name), row))
    };
    let users = sum_rows(schema::AUTH_USERS, |sum, row| {
        let user = User::decode(row).ok()?;
        let lacks_password = user.options.is_some_and(|options| options.no_password);
        Some(sum.bytes(&user.name).number(lacks_password).set(&user.roles))
    });
    let roles = sum_rows(schema::AUTH_ROLES, |sum, row| {
        let role = Role::decode(row).ok()?;
        Some(
            sum.bytes(&role.name)
                .set(role.key_permission.iter().map(Message::encode_to_vec)),
        )
    });
    let is_enabled = schema::auth_enabled(file)
        .ok()
        .map(|it| Sum::default().number(it));
    let add_lease =
        |sum: Sum, lease: &schema::Lease| sum.number(lease.id.0).number(lease.ttl.max(HIGHEST_MIN_TTL));
    let leases = schema::leases(file)
        .ok()
        .map(|all| all.iter().fold(Sum::default(), add_lease));
    [
        (schema::AUTH_USERS, users),
        (schema::AUTH_ROLES, roles),
        (schema::AUTH, is_enabled),
        (schema::LEASE, leases),
    ]
    .map(|(bucket, sum)| (bucket, sum.map(|sum| sum.0)))
}

fn sum_leases(machine: &Machine) -> Sum {
    machine.leases().iter().fold(Sum::default(), |sum, (id, lease)| {
        sum.number(id.0).number(lease.ttl.max(HIGHEST_MIN_TTL))
    })
}

fn sum_auth(auth: &Auth) -> Sum {
    let mut sum = Sum::default();
    // The revision can decide whether an entry is refused, but only while authentication is on.
    if auth.is_enabled() {
        sum = sum.number(auth.revision());
    }
    for name in auth.user_names() {
        let roles = auth.roles_of(name).unwrap_or_default();
        sum = sum.bytes(name).number(auth.lacks_password(name)).set(roles);
    }
    for name in auth.role_names() {
        let permissions = auth.permissions_of(name).unwrap_or_default();
        sum = sum
            .bytes(name)
            .set(permissions.iter().map(Message::encode_to_vec));
    }
    sum
}

fn sum_members(machine: &Machine) -> Sum {
    let alarms = machine.alarms().list(AlarmType::None as i32);
    let sum = Sum::default().set(alarms.map(|alarm| alarm.encode_to_vec()));
    let voters = machine
        .membership()
        .members
        .values()
        .filter(|member| !member.is_learner);
    voters.fold(sum, |sum, voter| sum.number(voter.id.0).set(&voter.peer_urls))
}

/// A running CRC-32C. Lengths are included, so that no bytes can move from one field to the next unnoticed.
#[derive(Clone, Copy, Default)]
struct Sum(u32);

impl Sum {
    fn number(self, number: impl Into<i128>) -> Sum {
        Sum(crc32c::crc32c_append(self.0, &number.into().to_le_bytes()))
    }

    fn bytes(self, bytes: &[u8]) -> Sum {
        Sum(crc32c::crc32c_append(self.number(bytes.len() as u64).0, bytes))
    }

    /// Adds items whose order doesn't matter.
    fn set(self, items: impl IntoIterator<Item = impl AsRef<[u8]> + Ord>) -> Sum {
        let mut items = Vec::from_iter(items);
        items.sort_unstable();
        let counted = self.number(items.len() as u64);
        items.iter().fold(counted, |sum, item| sum.bytes(item.as_ref()))
    }
}
