//! Implements `Lock` and `Campaign`. A call joins the queue by writing its key, waits until all older keys are gone,
//! and deletes its key again if it fails or is cancelled.
//!
//! Retries make this difficult. A client that gets no response repeats its call with the same lease, often at another
//! member. All of these calls share one key, their requests may be applied in any order, and each tries to delete the
//! key when it is cancelled. Three rules stop such a deletion from releasing a lock that another call has won:
//!
//! 1. A call's deletion only succeeds if that call was the last to write the key.
//! 2. A call only wins if the key is the oldest and that call was the last to write it. If necessary, it writes the key
//!    again.
//! 3. A call never deletes a key that was already the oldest when the call wrote it, unless that write created the key.
//!
//! The first two rules ensure that a deletion prepared before a win can't succeed, and the third ensures that none is
//! prepared afterwards. The price is that whenever we can't tell whether somebody holds a key, it stays until its lease
//! ends.
//!
//! A call may also go on after its client has left, if the hang-up was lost. So once its key has been first in the queue, a
//! call neither brings that key back nor replaces a value that somebody else has set: its client may have won meanwhile.

use std::time::Duration;

use api::error::{self, Code, Status};
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::{
    LeaseRevokeRequest, PutRequest, RangeRequest, ResponseHeader, TxnResponse, WatchResponse,
};
use api::method::Method;
use api::mvccpb::KeyValue;
use api::v3electionpb::{CampaignResponse, LeaderKey};
use api::v3lockpb::LockResponse;
use bytes::Bytes;
use types::{LeaseId, Revision};

use crate::leader::NOT_LEADER;
use crate::requests::{
    changes, delete, found, get, is_delete, key_of, none_older, oldest, predecessor, prefix_of, txn,
    written_at,
};
use crate::step::{Cluster, Input, Next, Recipe, Step, decode, is_turned_away, unknown};

/// The pause before a failed attempt to leave the queue is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

const SESSION_EXPIRED: Status = unknown("mutex: session is expired");

pub(crate) struct Acquire {
    name: Bytes,
    prefix: Bytes,
    key: Bytes,
    lease: LeaseId,
    /// Whether the lease was granted for this call, so that no other call can share the key.
    owns_lease: bool,
    /// The value that the candidate proposes in an election, or `None` for a lock.
    value: Option<Bytes>,
    state: State,
    /// The key's place in the queue as of this call's last write, or `None` if the key has been deleted since.
    place: Option<Place>,
    /// Whether a write has failed with an unknown outcome, such as a timeout.
    is_unsure: bool,
    /// Whether the caller has cancelled the call or received an error. If so, all that remains is to clean up the key.
    has_ended: bool,
    /// Whether the call has been in the queue, which proves that its lease once existed.
    has_joined: bool,
}

#[derive(Clone, Copy)]
struct Place {
    created: Revision,
    written: Revision,
    /// Whether this call may delete the key. It must not if the key already existed and was the oldest in the queue
    /// when this call wrote it, because another call may then hold the lock (rule 3 in the module documentation).
    may_delete: bool,
    /// The newest revision at which the key is known to have existed.
    seen: Revision,
    /// Whether another call had overwritten the key as of revision `seen`.
    is_shared: bool,
}

/// What the call waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// A conditional write of the key.
    Writing,
    /// A read of the key and its predecessor.
    Checking,
    /// A change to the call's own key, or to the key ahead of it in the queue.
    Waiting,
    /// The watch event that shows what happened to the key, which has disappeared.
    Investigating,
    /// A read that shows whether the key exists after a write whose outcome is unknown.
    Surveying,
    /// The deletion of the key, or the pause before another attempt.
    Leaving,
}

/// The state of the lock or election queue, as read by a single transaction.
struct Sight {
    header: ResponseHeader,
    own: Option<KeyValue>,
    /// A key that is ahead of this call's key in the queue, if there is one.
    ahead: Option<KeyValue>,
}

impl Sight {
    fn of(response: &TxnResponse) -> Sight {
        let mut ranges = found(response);
        let own = ranges.next().flatten();
        let other = ranges.next().flatten();
        let created = own.as_ref().map_or(i64::MAX, |own| own.create_revision);
        Sight {
            header: response.header.unwrap_or_default(),
            ahead: other.filter(|other| other.create_revision < created),
            own,
        }
    }
}

impl Recipe for Acquire {
    fn start(&mut self, granted: Option<LeaseId>) -> Step {
        self.owns_lease = granted.is_some();
        self.lease = granted.unwrap_or(self.lease);
        self.key = key_of(&self.prefix, self.lease);
        self.join()
    }

    fn step(&mut self, input: Input, cluster: Cluster) -> Step {
        match input {
            Input::Cancelled => {
                self.has_ended = true;
                match self.state {
                    // Don't clean up until the pending write has returned, because the deletion must be conditional on
                    // that write's revision.
                    State::Writing => Next::KeepWaiting.into(),
                    _ => self.leave(cluster),
                }
            }
            Input::Response(Ok(_)) if self.state == State::Leaving => Next::Done.into(),
            Input::Response(response) => match decode::<TxnResponse>(response) {
                Ok(response) if self.state == State::Checking => self.checked(Sight::of(&response), cluster),
                Ok(response) if self.state == State::Writing && response.succeeded => {
                    self.wrote(Sight::of(&response), cluster)
                }
                Ok(response) => self.write_again(Sight::of(&response), cluster),
                Err(status) => self.fail(status, cluster),
            },
            Input::Watched(Ok(response)) => self.watched(response, cluster),
            Input::Watched(Err(status)) => self.fail(status, cluster),
            Input::Resumed => self.leave(cluster),
            Input::Start => Next::KeepWaiting.into(),
        }
    }
}

impl Acquire {
    pub(crate) fn new(name: Bytes, lease: LeaseId, value: Option<Bytes>) -> Acquire {
        Acquire {
            prefix: prefix_of(&name),
            name,
            key: Bytes::new(),
            lease,
            owns_lease: false,
            value,
            state: State::Writing,
            place: None,
            is_unsure: false,
            has_ended: false,
            has_joined: false,
        }
    }

    fn join(&mut self) -> Step {
        self.place = None;
        self.write(Revision::ZERO, Some(self.value.clone().unwrap_or_default()))
    }

    /// Writes the key, provided that its last write is still at revision `seen`. If `value` is `None`, the key keeps
    /// its value and only gets a new revision.
    fn write(&mut self, seen: Revision, value: Option<Bytes>) -> Step {
        self.state = State::Writing;
        let put = Op::RequestPut(PutRequest {
            key: self.key.clone(),
            lease: self.lease.0,
            ignore_value: value.is_none(),
            value: value.unwrap_or_default(),
            ..Default::default()
        });
        let reads = self.reads(oldest(&self.prefix));
        let success = [vec![put], reads.clone()].concat();
        let unchanged = written_at(&self.key, seen);
        Step::request(Method::Txn, &txn(Some(unchanged), success, reads))
    }

    /// Builds the two range requests whose results make up a [`Sight`]. The first reads this call's key. The second is
    /// `other`, changed to return only keys.
    fn reads(&self, other: RangeRequest) -> Vec<Op> {
        let other = RangeRequest {
            keys_only: true,
            ..other
        };
        vec![Op::RequestRange(get(&self.key)), Op::RequestRange(other)]
    }

    fn wrote(&mut self, sight: Sight, cluster: Cluster) -> Step {
        let Some(own) = sight.own else {
            return self.fail(self.gone(), cluster);
        };
        let created = Revision(own.create_revision);
        let written = Revision(own.mod_revision);
        let may_delete = created == written || sight.ahead.is_some();
        let place = Place {
            created,
            written,
            may_delete,
            seen: written,
            is_shared: false,
        };
        (self.place, self.is_unsure, self.has_joined) = (Some(place), false, true);
        if self.has_ended {
            self.leave(cluster)
        } else if self.value.as_ref().is_some_and(|value| *value != own.value) {
            self.write(written, self.value.clone())
        } else if sight.ahead.is_some() {
            self.check(place)
        } else {
            self.win(place, sight.header)
        }
    }

    /// Decides on the next step after a conditional write has failed because the key had changed, or after the read in
    /// [`State::Surveying`] has returned.
    fn write_again(&mut self, sight: Sight, cluster: Cluster) -> Step {
        let seen = sight.own.as_ref().map(|own| Revision(own.mod_revision));
        let is_oldest = sight.ahead.is_none();
        if !self.has_ended {
            if self.is_superseded(&sight) {
                return self.fail(self.gone(), cluster);
            }
            // Only set our value now if the key is the oldest in the queue. Otherwise keep the existing value, and set
            // ours in a later write. This write might be applied late, after this call was cancelled and another call
            // has won the election, and it must not overwrite that leader's value.
            let value = self.value.clone().filter(|_| is_oldest);
            return match seen {
                Some(seen) => self.write(seen, value),
                None => self.join(),
            };
        }
        let is_own = self.place.is_some_and(|place| Some(place.written) == seen);
        match seen {
            // We can't tell whether the last write was ours or that of another waiting call. Write the key again to get
            // a revision that we know is ours. A call that waits at an etcd member wouldn't notice the deletion that
            // follows, and would win without a key.
            Some(seen) if self.is_unsure && !is_own && !is_oldest && cluster == Cluster::Uniform => {
                self.write(seen, None)
            }
            _ => {
                self.is_unsure = false;
                self.place = self.place.filter(|_| is_own);
                self.leave(cluster)
            }
        }
    }

    fn check(&mut self, place: Place) -> Step {
        self.state = State::Checking;
        let reads = self.reads(predecessor(&self.prefix, place.created));
        Step::request(Method::Txn, &txn(None, reads, Vec::new()))
    }

    /// Whether another call may have won with our key since we last wrote it, and then released it or changed its value.
    fn is_superseded(&self, sight: &Sight) -> bool {
        let Some(place) = self.place else { return false };
        let is_first =
            (sight.ahead.as_ref()).is_none_or(|ahead| Revision(ahead.create_revision) > place.created);
        let is_intact = |own: &KeyValue| {
            let has_our_value = self.value.as_ref().is_none_or(|value| *value == own.value);
            Revision(own.create_revision) == place.created && has_our_value
        };
        is_first && !sight.own.as_ref().is_some_and(is_intact)
    }

    fn checked(&mut self, sight: Sight, cluster: Cluster) -> Step {
        let Some(mut place) = self.place else {
            return self.join();
        };
        if self.is_superseded(&sight) {
            return self.fail(self.gone(), cluster);
        }
        let Some(own) = sight
            .own
            .filter(|own| Revision(own.create_revision) == place.created)
        else {
            // Our key is gone. Another call with the same lease had written it too, and probably deleted it when that
            // call was cancelled. This call is still waiting, so it joins the queue again.
            if place.is_shared {
                return self.join();
            }
            (self.state, self.place) = (State::Investigating, None);
            return Next::Watch(vec![changes(&self.key, place.seen)]).into();
        };
        place.seen = Revision(sight.header.revision);
        place.is_shared = Revision(own.mod_revision) != place.written;
        self.place = Some(place);
        match sight.ahead {
            // Each call watches only its predecessor, so that a deletion wakes one call instead of all.
            Some(ahead) => {
                self.state = State::Waiting;
                Next::Watch(vec![
                    changes(&ahead.key, place.seen),
                    changes(&self.key, place.seen),
                ])
                .into()
            }
            None if place.is_shared => self.write(Revision(own.mod_revision), self.value.clone()),
            None => self.win(place, sight.header),
        }
    }

    fn watched(&mut self, response: WatchResponse, cluster: Cluster) -> Step {
        let is_compacted = response.compact_revision != 0;
        if response.canceled && !is_compacted {
            return self.fail(Status::with(Code::Unknown, response.cancel_reason), cluster);
        }
        match (response.events.first(), self.place) {
            (None, _) if !is_compacted => Next::KeepWaiting.into(),
            (_, Some(place)) => self.check(place),
            (Some(first), None) if !is_delete(first) => self.join(),
            // Our key was deleted, either because its lease ended or because somebody deliberately removed the caller
            // from the queue.
            (_, None) => self.fail(self.gone(), cluster),
        }
    }

    fn win(&self, place: Place, header: ResponseHeader) -> Step {
        let key = self.key.clone();
        let header = Some(header);
        if self.value.is_none() {
            return Step::success(&LockResponse { header, key });
        }
        let leader = LeaderKey {
            name: self.name.clone(),
            key,
            rev: place.created.0,
            lease: self.lease.0,
        };
        Step::success(&CampaignResponse {
            header,
            leader: Some(leader),
        })
    }

    /// The error for a caller whose key has vanished.
    fn gone(&self) -> Status {
        if self.value.is_some() {
            NOT_LEADER
        } else {
            SESSION_EXPIRED
        }
    }

    fn fail(&mut self, status: Status, cluster: Cluster) -> Step {
        self.is_unsure |= self.state == State::Writing && may_have_been_applied(&status);
        if std::mem::replace(&mut self.has_ended, true) {
            let has_key = self.is_unsure || self.place.is_some() || self.owns_lease;
            self.state = State::Leaving;
            return match has_key && is_transient(&status) {
                true => Next::Pause(RETRY_PAUSE).into(),
                false => Next::Done.into(),
            };
        }
        let has_expired = self.has_joined && status == error::LEASE_NOT_FOUND;
        let status = if has_expired { self.gone() } else { status };
        Step {
            next: self.leave(cluster).next,
            ..Step::failure(status)
        }
    }

    /// Removes the call's key from the queue, if that is safe.
    fn leave(&mut self, cluster: Cluster) -> Step {
        self.state = State::Leaving;
        if self.owns_lease {
            // Revoking the lease deletes the key, and also makes any write that is still in flight fail.
            return Step::request(Method::LeaseRevoke, &LeaseRevokeRequest { id: self.lease.0 });
        }
        if self.is_unsure {
            self.state = State::Surveying;
            return Step::request(
                Method::Txn,
                &txn(None, self.reads(oldest(&self.prefix)), Vec::new()),
            );
        }
        let Some(place) = self.place.filter(|place| place.may_delete) else {
            return Next::Done.into();
        };
        let mut deletion = delete(&self.key);
        if cluster == Cluster::Mixed {
            // Some members may run etcd, which grants a lock without rewriting its key. So if the key is the oldest, a
            // client may hold the lock without our noticing. We therefore delete the key only if it isn't the oldest.
            let is_oldest = none_older(&self.prefix, place.created);
            deletion = Op::RequestTxn(txn(Some(is_oldest), Vec::new(), vec![deletion]));
        }
        let is_own = written_at(&self.key, place.written);
        Step::request(Method::Txn, &txn(Some(is_own), vec![deletion], Vec::new()))
    }
}

/// Whether a write may have been applied despite this error. That includes a write that exceeds the quota, which is
/// applied even though it reports an error.
fn may_have_been_applied(status: &Status) -> bool {
    let is_timeout = matches!(status.code, Code::Unavailable | Code::DeadlineExceeded);
    is_timeout && !is_turned_away(status) || *status == error::NO_SPACE
}

fn is_transient(status: &Status) -> bool {
    let may_pass = matches!(
        status.code,
        Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted
    );
    may_pass && *status != error::STOPPED || *status == error::AUTH_OLD_REVISION
}
