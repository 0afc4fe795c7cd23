//! Implements `Proclaim`, `Leader` and `Observe`. The leader of an election is whoever owns the oldest key under the
//! election's name, and that key holds the value the leader has proclaimed (etcd: client/v3/concurrency/election.go).

use api::error::Status;
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::{
    PutRequest, RangeResponse, ResponseHeader, TxnResponse, WatchCreateRequest, WatchResponse,
};
use api::method::Method;
use api::mvccpb::KeyValue;
use api::v3electionpb::{LeaderKey, LeaderResponse, ProclaimResponse};
use bytes::Bytes;
use prost::Message;
use types::{LeaseId, Revision};

use crate::requests::{changes, created_at, end_of, is_delete, oldest, prefix_of, txn};
use crate::step::{Cluster, Input, Next, Recipe, Step, decode, is_turned_away, unknown};

pub(crate) const NOT_LEADER: Status = unknown("election: not leader");
const NO_LEADER: Status = unknown("election: no leader");

pub(crate) struct Proclaim {
    pub(crate) leader: LeaderKey,
    pub(crate) value: Bytes,
}

impl Recipe for Proclaim {
    fn start(&mut self, granted: Option<LeaseId>) -> Step {
        let put = Op::RequestPut(PutRequest {
            key: self.leader.key.clone(),
            value: self.value.clone(),
            lease: granted.map_or(self.leader.lease, |lease| lease.0),
            ..Default::default()
        });
        let leads = created_at(&self.leader.key, Revision(self.leader.rev));
        Step::request(Method::Txn, &txn(Some(leads), vec![put], Vec::new()))
    }

    fn step(&mut self, input: Input, _: Cluster) -> Step {
        let Input::Response(response) = input else {
            return Next::Done.into();
        };
        match decode::<TxnResponse>(response) {
            Ok(response) if response.succeeded => Step::success(&ProclaimResponse {
                header: response.header,
            }),
            Ok(_) => Step::failure(NOT_LEADER),
            Err(status) => Step::failure(status),
        }
    }
}

pub(crate) struct Leader {
    prefix: Bytes,
}

impl Leader {
    pub(crate) fn new(name: &[u8]) -> Leader {
        Leader {
            prefix: prefix_of(name),
        }
    }
}

impl Recipe for Leader {
    fn start(&mut self, _: Option<LeaseId>) -> Step {
        Step::request(Method::Range, &oldest(&self.prefix))
    }

    fn step(&mut self, input: Input, _: Cluster) -> Step {
        let Input::Response(response) = input else {
            return Next::Done.into();
        };
        match decode::<RangeResponse>(response).map(|found| (found.header, found.kvs.into_iter().next())) {
            Ok((_, None)) => Step::failure(NO_LEADER),
            Ok((header, kv)) => Step::success(&LeaderResponse { header, kv }),
            Err(status) => Step::failure(status),
        }
    }
}

pub(crate) struct Observe {
    prefix: Bytes,
    /// True if we are watching the current leader's key, and false if we are waiting for the first candidate.
    has_leader: bool,
}

impl Observe {
    pub(crate) fn new(name: &[u8]) -> Observe {
        Observe {
            prefix: prefix_of(name),
            has_leader: false,
        }
    }

    fn follow(&mut self, header: ResponseHeader, kv: KeyValue) -> Step {
        self.has_leader = true;
        let next = Next::Watch(vec![changes(&kv.key, Revision(header.revision))]);
        Step {
            messages: vec![report(Some(header), Some(kv))],
            ..next.into()
        }
    }

    fn read(&mut self, found: RangeResponse) -> Step {
        let header = found.header.unwrap_or_default();
        if let Some(kv) = found.kvs.into_iter().next() {
            return self.follow(header, kv);
        }
        self.has_leader = false;
        let candidates = WatchCreateRequest {
            range_end: end_of(&self.prefix),
            ..changes(&self.prefix, Revision(header.revision))
        };
        Next::Watch(vec![candidates]).into()
    }

    fn watched(&mut self, response: WatchResponse) -> Step {
        let header = response.header;
        if !self.has_leader {
            let put = response.events.into_iter().find(|event| !is_delete(event));
            return match put.and_then(|event| event.kv) {
                // Watch the new leader's key from the revision at which it was written. The revision in the response
                // header may be later, and starting there could skip changes.
                Some(kv) => self.follow(
                    ResponseHeader {
                        revision: kv.mod_revision,
                        ..header.unwrap_or_default()
                    },
                    kv,
                ),
                None => Next::KeepWaiting.into(),
            };
        }
        let step = match response.events.iter().any(is_delete) {
            true => self.start(None),
            false => Next::KeepWaiting.into(),
        };
        let puts = response.events.into_iter().take_while(|event| !is_delete(event));
        Step {
            messages: puts.map(|event| report(header, event.kv)).collect(),
            ..step
        }
    }
}

impl Recipe for Observe {
    fn start(&mut self, _: Option<LeaseId>) -> Step {
        Step::request(Method::Range, &oldest(&self.prefix))
    }

    fn step(&mut self, input: Input, _: Cluster) -> Step {
        // etcd ends the stream without an error if a read or a watch fails.
        let ended = || Step {
            end: Some(Ok(())),
            ..Next::Done.into()
        };
        match input {
            Input::Response(response) => match decode(response) {
                Ok(found) => self.read(found),
                Err(status) if is_turned_away(&status) => Step::failure(status),
                Err(_) => ended(),
            },
            Input::Watched(Ok(response)) if response.compact_revision != 0 => self.start(None),
            Input::Watched(Ok(response)) if !response.canceled => self.watched(response),
            Input::Watched(_) => ended(),
            Input::Start | Input::Resumed | Input::Cancelled => Next::Done.into(),
        }
    }
}

fn report(header: Option<ResponseHeader>, kv: Option<KeyValue>) -> Bytes {
    LeaderResponse { header, kv }.encode_to_vec().into()
}
