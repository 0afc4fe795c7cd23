//! A set of changes that the user previews and confirms, and the code that writes them.
//!
//! Each write is conditional on the key being as it was in the preview, so a plan never replaces a change that the user
//! hasn't seen. Writes are sent in order, in transactions of several keys. A plan that is interrupted leaves some keys
//! written, and the next run finds nothing left to do for those.

use std::collections::VecDeque;

use api::error::{Code, LEASE_NOT_FOUND, PERMISSION_DENIED, REQUEST_TOO_LARGE, Status, TOO_MANY_OPS};
use api::etcdserverpb as pb;
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::mvccpb::KeyValue;
use bytes::Bytes;

use crate::error::Error;
use crate::host::Connection;
use crate::rules::{Skip, is_same, kubernetes_path};

/// The size of a transaction. Both limits are below those of a member with default settings.
const BATCH_KEYS: usize = 100;
const BATCH_BYTES: usize = 1 << 20;
/// What a version of a key takes in the data file, besides the key and the value.
const ROW_OVERHEAD_BYTES: usize = 50;
const PAGE_BYTES: usize = 4096;
/// The share of the quota at which the quota guard compacts.
const FULL_PERCENT: i64 = 95;

/// Changes to keys, and what the user should know before agreeing to them.
#[derive(Default)]
pub struct Plan {
    /// The changes, in the order in which they are made.
    pub steps: Vec<Step>,
    /// Keys that we leave alone, each with the reason.
    pub skipped: Vec<(Bytes, Skip)>,
    /// The number of keys that are already as they should be.
    pub unchanged: usize,
    /// What may not work as the user expects.
    pub warnings: Vec<String>,
    /// Advice that follows the preview.
    pub notes: Vec<String>,
    /// Set if others are expected to create some of the keys while we work, so that this is no reason to fail.
    pub expects_conflicts: bool,
    /// Set if the keys are known to be Kubernetes objects, even under an unusual `--etcd-prefix`.
    pub is_kubernetes: bool,
    /// Whether the values come from the cluster's own history, rather than from backups or a file.
    pub(crate) needs_history: bool,
    /// The cluster that the preview is about, if the plan will be written through another connection.
    pub cluster_id: Option<u64>,
}

/// The change to one key.
pub struct Step {
    /// What kind of change it is.
    pub action: Action,
    /// The key with its new value and lease.
    pub wanted: KeyValue,
    /// The key as the preview saw it. For a missing key, the mod revision is 0.
    pub seen: KeyValue,
    /// What has become of the change.
    pub outcome: Outcome,
}

/// The kind of a [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Writes a key that is missing.
    Create,
    /// Writes a key that exists.
    Overwrite,
    /// Deletes a key.
    Delete,
}

/// What has become of a [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It hasn't been tried, or the member hasn't confirmed it.
    Planned,
    /// The member has made the change.
    Done,
    /// The change couldn't be made.
    Skipped(Skip),
}

impl Plan {
    /// Plans to write `wanted`, unless the key, which is now `present`, is already the same.
    pub fn put(&mut self, wanted: KeyValue, present: Option<KeyValue>) {
        match present {
            Some(present) if is_same(&present, &wanted) => self.unchanged += 1,
            Some(present) => self.steps.push(Step::new(Action::Overwrite, wanted, present)),
            None => self
                .steps
                .push(Step::new(Action::Create, wanted, KeyValue::default())),
        }
    }

    /// Plans to delete a key.
    pub fn delete(&mut self, present: KeyValue) {
        self.steps
            .push(Step::new(Action::Delete, present.clone(), present));
    }

    /// Whether the writes may take the store to its quota, or to where the quota guard compacts. A plan that is too small to
    /// matter may always be tried. etcd 3.5 doesn't tell its quota.
    fn may_fill(&self, store: &pb::StatusResponse) -> bool {
        let sizes = self
            .steps
            .iter()
            .map(|step| step.wanted.key.len() + step.wanted.value.len() + ROW_OVERHEAD_BYTES);
        // Small rows fill nine tenths of a page, and large ones take whole pages.
        let stored = sizes.map(|bytes| match PAGE_BYTES * 9 / 10 / bytes {
            0 => bytes.next_multiple_of(PAGE_BYTES),
            rows_per_page => PAGE_BYTES.div_ceil(rows_per_page),
        });
        let cost = stored.sum::<usize>() as i64;
        let percent = store.db_size_quota / 100;
        percent > 0 && cost > percent && store.db_size_in_use.saturating_add(cost) > FULL_PERCENT * percent
    }

    /// The steps that have this outcome.
    pub fn having(&self, outcome: Outcome) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(move |step| step.outcome == outcome)
    }

    /// Makes the changes, and records the outcome of each. A key that the member refuses doesn't hold up the others.
    ///
    /// # Errors
    /// If a request fails for a reason that isn't particular to one key. It began with the first step that is still
    /// [`Outcome::Planned`].
    pub fn write(&mut self, member: &Connection<'_>) -> Result<(), Error> {
        // A tunnel or a DNS name may lead elsewhere by now, and a missing key is missing in every cluster.
        if let Some((expected, first)) = self.cluster_id.zip(self.steps.first())
            && member.cluster_id(&first.wanted.key)? != expected
        {
            return Err(Error::OtherCluster(member.client.authority().to_owned()));
        }
        // Only a compaction would make room again, and that would destroy the keys that we haven't written yet.
        if self.needs_history
            && let Some(store) = member.status().filter(|store| self.may_fill(store))
        {
            return Err(Error::NoRoom(types::Revision(
                store.header.unwrap_or_default().revision,
            )));
        }
        let mut progress = (member.progress)("writing", self.steps.len() as u64);
        let mut batches = VecDeque::from([&mut self.steps[..]]);
        while let Some(steps) = batches.pop_front().filter(|steps| !steps.is_empty()) {
            let length = batch_length(steps, self.is_kubernetes);
            let (batch, rest) = steps.split_at_mut(length);
            if !rest.is_empty() {
                batches.push_front(rest);
            }
            if let [step] = batch {
                step.outcome = step.write_alone(member)?;
            } else if !write_together(member, batch)? {
                // Halve the batch until the key that has changed, or that the member refuses, is alone.
                let (first, second) = batch.split_at_mut(length / 2);
                batches.push_front(second);
                batches.push_front(first);
                continue;
            }
            progress(length as u64);
        }
        Ok(())
    }
}

/// How many of the first `steps` go into one transaction. A step that exceeds the limit by itself goes alone.
///
/// So does a Kubernetes object. The API server resumes a slow watcher after the last revision that it has sent, so a
/// controller would never learn of the other objects in that revision (k8s.io/apiserver: pkg/storage/cacher/cacher.go).
fn batch_length(steps: &[Step], is_kubernetes: bool) -> usize {
    let mut bytes = 0;
    for (at, step) in steps.iter().enumerate() {
        // The key appears both in the condition and in the write.
        bytes += 2 * step.wanted.key.len() + step.wanted.value.len();
        let is_object = is_kubernetes || kubernetes_path(&step.wanted.key).is_some();
        if is_object || at == BATCH_KEYS || bytes > BATCH_BYTES {
            return at.max(1);
        }
    }
    steps.len()
}

/// Makes several changes in one transaction. Returns false if none was made, but a part of them may still succeed.
///
/// We don't nest transactions, because older releases of etcd store a nested put during a NOSPACE alarm and we don't.
fn write_together(member: &Connection<'_>, steps: &mut [Step]) -> Result<bool, Error> {
    let mut request = pb::TxnRequest::default();
    for single in steps.iter().map(Step::transaction) {
        request.compare.extend(single.compare);
        request.success.extend(single.success);
    }
    let response: pb::TxnResponse = match member.call("KV/Txn", &request) {
        Err(Error::Status(status)) if status == TOO_MANY_OPS || refusal(&status).is_some() => {
            return Ok(false);
        }
        response => response?,
    };
    if response.succeeded {
        for step in steps {
            step.outcome = Outcome::Done;
        }
    }
    Ok(response.succeeded)
}

/// The errors that one key can cause, and that reject its whole transaction.
fn refusal(status: &Status) -> Option<Skip> {
    // gRPC itself refuses a request that is far too large, with a status that isn't one of etcd's.
    let is_beyond_grpc = status.code == Code::ResourceExhausted && status.message.contains("larger than max");
    match status {
        _ if *status == REQUEST_TOO_LARGE || is_beyond_grpc => Some(Skip::TooLarge),
        _ if *status == LEASE_NOT_FOUND => Some(Skip::LeaseEnded),
        _ if *status == PERMISSION_DENIED => Some(Skip::Denied),
        _ => None,
    }
}

fn outcome(was_unchanged: bool) -> Outcome {
    match was_unchanged {
        true => Outcome::Done,
        false => Outcome::Skipped(Skip::Changed),
    }
}

fn operation(request: Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

impl Step {
    fn new(action: Action, wanted: KeyValue, seen: KeyValue) -> Step {
        Step {
            action,
            wanted,
            seen,
            outcome: Outcome::Planned,
        }
    }

    /// Makes this change in a transaction of its own.
    ///
    /// A value that only just fits into a plain put leaves no room for the condition. It is skipped all the same, because
    /// without the condition we could overwrite another client's write.
    fn write_alone(&self, member: &Connection<'_>) -> Result<Outcome, Error> {
        match member.call::<pb::TxnResponse>("KV/Txn", &self.transaction()) {
            Err(Error::Status(status)) => refusal(&status).map(Outcome::Skipped).ok_or(status.into()),
            response => Ok(outcome(response?.succeeded)),
        }
    }

    /// A transaction that makes the change if the key is still as the preview saw it.
    fn transaction(&self) -> pb::TxnRequest {
        let is_unchanged = pb::Compare {
            key: self.wanted.key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(self.seen.mod_revision)),
            ..Default::default()
        };
        let write = match self.action {
            Action::Delete => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: self.wanted.key.clone(),
                ..Default::default()
            }),
            Action::Create | Action::Overwrite => Request::RequestPut(pb::PutRequest {
                key: self.wanted.key.clone(),
                value: self.wanted.value.clone(),
                lease: self.wanted.lease,
                ..Default::default()
            }),
        };
        pb::TxnRequest {
            compare: vec![is_unchanged],
            success: vec![operation(write)],
            failure: Vec::new(),
        }
    }
}
