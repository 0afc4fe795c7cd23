//! Records which user caused each new revision, and reports that once per batch of entries. This is purely for
//! observers and never affects what the apply stage does.

use bytes::Bytes;
use state_machine::OpKind;
use types::Revision;

use super::ApplyStage;
use crate::measure::{AppliedBatch, Author, Cause, Measure};
use crate::router::Router;

impl ApplyStage {
    /// Records that request `id`, sent by `user`, created `revision`.
    pub(super) fn note_author(&mut self, revision: Revision, op: Option<OpKind>, id: u64, user: Bytes) {
        let cause = match op {
            Some(OpKind::LeaseRevoke) => self.cause_of_revocation(id, &user),
            _ => Cause::Request,
        };
        match self.authors.last_mut() {
            Some(author) if author.cause == cause && author.user == user => author.last = revision,
            _ => self.authors.push(Author {
                first: revision,
                last: revision,
                user,
                cause,
            }),
        }
    }

    /// Distinguishes a lease expiry from an explicit revocation. In the log an expiry looks like a revocation by root,
    /// so only the member that proposed the entry can be sure which it was.
    fn cause_of_revocation(&self, id: u64, user: &[u8]) -> Cause {
        match (self.shared.is_own(id), self.shared.fronts_of(id).is_empty()) {
            (true, true) => Cause::LeaseExpired,
            (false, false) => Cause::LeaseRevoked,
            _ if user.is_empty() || user == b"root" => Cause::LeaseEnded,
            _ => Cause::LeaseRevoked,
        }
    }

    pub(super) fn report_batch(&mut self, router: &dyn Router) {
        let store = self.replica.machine.store();
        router.measure(Measure::AppliedBatch(AppliedBatch {
            index: store.consistent().0,
            revision: store.revision(),
            authors: &self.authors,
        }));
        self.authors.clear();
    }
}
