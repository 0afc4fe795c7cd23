//! `Lock` and `Campaign`: join the queue, wait until the older keys are gone, and leave it again if the call fails.
//!
//! A client that gets no response repeats its call with the same lease, often at another member. All those calls share
//! one key, their requests may be applied in any order, and each call tries to delete the key when it is cancelled.
//! Three rules keep such a deletion away from a key with which another call has won:
//!
//! 1. A call deletes the key only on the condition that the last write is its own.
//! 2. A call wins only if the key is the oldest and the last write is its own. If necessary, it writes the key again.
//! 3. A call never deletes a key that already was the oldest when the call wrote it, unless that write created it.
//!
//! By the first two rules, no deletion that was prepared before a win can succeed. By the third, none is prepared
//! after it. The price is that a key stays until its lease ends whenever we cannot tell whether somebody holds it.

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
    /// The value of a campaign, or `None` for a lock.
    value: Option<Bytes>,
    state: State,
    /// The last write of this call, unless the key has been deleted since.
    place: Option<Place>,
    /// Whether a write has failed in such a way that it may have been applied.
    is_unsure: bool,
    /// Whether the caller has left or has got an error, so that only the key remains to be deleted.
    has_ended: bool,
    /// Whether the call has been in the queue, which proves that its lease once existed.
    has_joined: bool,
}

#[derive(Clone, Copy)]
struct Place {
    created: Revision,
    written: Revision,
    /// See the third rule.
    may_delete: bool,
    /// The newest revision at which the key is known to have existed.
    seen: Revision,
    /// Whether somebody else had written the key by then.
    is_shared: bool,
}

/// What the call waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// A conditional write of the key.
    Writing,
    /// A read of the key and its predecessor.
    Checking,
    /// A change of either key.
    Waiting,
    /// The first change of a key that has vanished.
    Investigating,
    /// A read that shows whether a write with an unknown outcome has left a key.
    Surveying,
    /// The deletion of the key, or the pause before another attempt.
    Leaving,
}

/// The queue at one revision.
struct Sight {
    header: ResponseHeader,
    own: Option<KeyValue>,
    /// A key that is older than the own one.
    ahead: Option<KeyValue>,
}

impl Sight {
    fn of(response: &TxnResponse) -> Sight {
        let mut ranges = found(response);
        let (own, other) = (ranges.next().flatten(), ranges.next().flatten());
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
                    // Only the response can tell which revision the deletion has to depend on.
                    State::Writing => Next::KeepWaiting.into(),
                    _ => self.leave(cluster),
                }
            }
            Input::Response(Ok(_)) if self.state == State::Leaving => Next::Done.into(),
            Input::Response(response) => match decode::<TxnResponse>(response) {
                Ok(response) if self.state == State::Checking => self.checked(Sight::of(&response)),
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

    /// Writes the key if it is still at the revision `seen`. Without a `value`, only its revision changes.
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

    /// The ranges from which a [`Sight`] is made.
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
        let (created, written) = (Revision(own.create_revision), Revision(own.mod_revision));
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

    /// Continues after a survey, or after a write that did not find the key as expected.
    fn write_again(&mut self, sight: Sight, cluster: Cluster) -> Step {
        let seen = sight.own.map(|own| Revision(own.mod_revision));
        let is_oldest = sight.ahead.is_none();
        if !self.has_ended {
            // While the key waits, a new value takes a second write. A single one could be applied after this call was
            // cancelled and another has won, and would then replace the leader's value.
            let value = self.value.clone().filter(|_| is_oldest);
            return match seen {
                Some(seen) => self.write(seen, value),
                None => self.join(),
            };
        }
        let is_own = self.place.is_some_and(|place| Some(place.written) == seen);
        match seen {
            // The last write may be ours or that of a waiting call. After another one, we know its revision.
            Some(seen) if self.is_unsure && !is_own && !is_oldest => self.write(seen, None),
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

    fn checked(&mut self, sight: Sight) -> Step {
        let Some(mut place) = self.place else {
            return self.join();
        };
        let Some(own) = sight
            .own
            .filter(|own| Revision(own.create_revision) == place.created)
        else {
            // If another call had written the key, it has probably deleted it, and this one still wants its turn.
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
            // The lease has ended, or somebody has removed the caller from the queue on purpose.
            (_, None) => self.fail(self.gone(), cluster),
        }
    }

    fn win(&self, place: Place, header: ResponseHeader) -> Step {
        let (key, header) = (self.key.clone(), Some(header));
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

    /// Deletes the key, as far as that is safe.
    fn leave(&mut self, cluster: Cluster) -> Step {
        self.state = State::Leaving;
        if self.owns_lease {
            // This also stops a write that is still on its way.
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
            // etcd ignores the second rule, so a client may hold the oldest key without having written it.
            let is_oldest = none_older(&self.prefix, place.created);
            deletion = Op::RequestTxn(txn(Some(is_oldest), Vec::new(), vec![deletion]));
        }
        let is_own = written_at(&self.key, place.written);
        Step::request(Method::Txn, &txn(Some(is_own), vec![deletion], Vec::new()))
    }
}

/// A write that exceeds the quota is applied although it fails.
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
