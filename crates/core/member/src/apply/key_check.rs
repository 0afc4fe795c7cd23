//! Compares this member's keys with voters that take no part in a [comparison](super::comparison), because they run etcd.
//!
//! All that we can ask of them is etcd's hash, which leaves out some old versions and everything but the keys. That is
//! enough to add checksums or to report a difference, but it neither makes the file protected nor outvotes anybody. An
//! etcd member applies nothing while it hashes, so we only ask until the file has its checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gocompat::log::LogLine;
use mvcc::KeyValueHash;
use types::{MemberId, Revision};

use super::ApplyStage;
use super::corruption_check::hash_step;
use crate::message::{HashPurpose, Hashed, ToPeer};
use crate::policy::hash_comparison::{PeerHashResponse, Standing, standing};
use crate::router::Router;

/// How long a voter may take to hash its keys.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct KeyCheck {
    step: Step,
}

#[derive(Default)]
enum Step {
    #[default]
    Idle,
    /// We are hashing our own keys, in the job with this ID.
    Hashing(u64),
    Asking {
        own: KeyValueHash,
        /// See [`mvcc::HashKv::is_stable`].
        is_stable: bool,
        missing: BTreeSet<MemberId>,
        /// The hashes that answer the same question as ours.
        hashes: BTreeMap<MemberId, u32>,
    },
    Agreed,
}

impl ApplyStage {
    pub(super) fn check_keys(&mut self, router: &dyn Router) {
        let view = self.views.load();
        if matches!(self.key_check.step, Step::Idle)
            && !view.db.has_checksums()
            && !self.connected_voters().is_empty()
            && let Ok(hash) = view.hash_kv(Revision::ZERO)
        {
            let id = self.proposals.next_id();
            self.key_check.step = Step::Hashing(id);
            hash_step(Box::new(hash), HashPurpose::KeyCheck(id), router);
        }
    }

    pub(super) fn keys_hashed(&mut self, hashed: Hashed, id: u64, router: &dyn Router) {
        // The hash of a file that a snapshot has replaced says nothing about the new file.
        if self.stopping || !matches!(self.key_check.step, Step::Hashing(awaited) if awaited == id) {
            return;
        }
        let missing = self.connected_voters();
        let own = match hashed.result {
            Ok(None) => return hash_step(hashed.hash, hashed.purpose, router),
            Ok(Some(own)) if !missing.is_empty() => own,
            _ => {
                self.key_check.step = Step::Idle;
                return;
            }
        };
        for &to in &missing {
            let revision = revision_to_ask(&own);
            let timeout = HASH_TIMEOUT;
            router.to_peer(ToPeer::HashRequest {
                to,
                revision,
                timeout,
            });
        }
        let mut hashes = BTreeMap::new();
        if !self.shared.raft_status.is_learner() {
            hashes.insert(self.shared.member_id, own.hash);
        }
        self.key_check.step = Step::Asking {
            own,
            is_stable: hashed.hash.is_stable(),
            missing,
            hashes,
        };
    }

    pub(super) fn voter_hashed(&mut self, answer: &PeerHashResponse, router: &dyn Router) {
        let voters = self.voters().len();
        let Step::Asking {
            own,
            is_stable,
            missing,
            hashes,
        } = &mut self.key_check.step
        else {
            return;
        };
        if answer.revision != revision_to_ask(own) || !missing.remove(&answer.from) {
            return;
        }
        if let Some(theirs) = answer.hash {
            let is_same_revision = answer.revision == own.revision || theirs.current_revision == own.revision;
            if is_same_revision && theirs.compact_revision == own.compact_revision {
                hashes.insert(answer.from, theirs.hash);
            }
        }
        if !missing.is_empty() {
            return;
        }
        self.key_check.step = match standing(own.hash, &Vec::from_iter(hashes.values().copied()), voters) {
            Standing::Agrees => {
                self.comparison.opponents.retain(|id| !hashes.contains_key(id));
                self.scrubbing.add_checksums(self.now);
                Step::Agreed
            }
            Standing::Outvoted | Standing::Differs if *is_stable => {
                hashes.retain(|_, hash| *hash != own.hash);
                self.comparison.opponents.extend(hashes.keys());
                let line = LogLine::warn("this member's keys differ from those of another member");
                router.log(line.with("revision", own.revision));
                Step::Idle
            }
            _ => Step::Idle,
        };
        self.record_dispute(router);
    }
}

/// For the revision of a compaction, a member answers with the hash from before it. So we ask for the newest instead.
fn revision_to_ask(own: &KeyValueHash) -> Revision {
    match own.revision > own.compact_revision {
        true => own.revision,
        false => Revision::ZERO,
    }
}
