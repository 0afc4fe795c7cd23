//! Executes puts, deletes and ranges within a write transaction, and keeps lease attachments up to date. To keep the
//! apply stage fast, a write only reads the data file when it needs a previous value or lease.

use api::error::{self, Code, Status};
use api::etcdserverpb as pb;
use bytes::Bytes;
use mvcc::{Reader, Record, Wait, WriteTxn};
use types::LeaseId;

use crate::error::Error;
use crate::leases::Leases;
use crate::read::range_options;
use crate::reply::Op;
use crate::wire::message_len;

/// The maximum size of a gRPC message (etcd: v3rpc/grpc.go, maxSendBytes).
pub(crate) const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// The reason why an operation was not executed.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The request is invalid. All members refuse it.
    Refused(Status),
    /// The member must stop, for example because its store has failed.
    Failed(Error),
}

impl From<Status> for Stop {
    fn from(status: Status) -> Stop {
        Stop::Refused(status)
    }
}

impl From<mvcc::Error> for Stop {
    fn from(error: mvcc::Error) -> Stop {
        match crate::read::refusal(&error) {
            Some(status) => Stop::Refused(status),
            None => Stop::Failed(error.into()),
        }
    }
}

/// The stored key-value pair that a put replaces. `None` if the key does not exist or the pair is not needed.
type Previous = Option<Bytes>;

/// Validates a put. Also reads the key-value pair that it would replace, if it keeps a part of that pair. As in etcd
/// (txn/put.go), the lease is checked first.
pub(crate) fn check_put(
    reader: &Reader<'_>,
    leases: &Leases,
    put: &pb::PutRequest,
) -> Result<Previous, Stop> {
    if put.lease != 0 && !leases.contains(LeaseId(put.lease)) {
        return Err(Stop::Refused(error::LEASE_NOT_FOUND));
    }
    if !put.ignore_value && !put.ignore_lease {
        return Ok(None);
    }
    let previous = reader.get(&put.key, reader.revision(), Wait::Block)?;
    Ok(Some(previous.ok_or(error::KEY_NOT_FOUND)?))
}

/// A write transaction, with the leases that its keys are attached to.
pub(crate) struct Writer<'a> {
    pub(crate) txn: WriteTxn<'a>,
    pub(crate) leases: &'a mut Leases,
    /// Whether to build a response. If no client is waiting, we skip the reads that only the response needs.
    pub(crate) answered: bool,
    pub(crate) budget: ResponseBudget,
}

/// Tracks the size of the key-value pairs in a response against a limit. Exceeding the limit must never affect what is
/// written, because only one member builds the response, while all members must write the same data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseBudget {
    used: usize,
    max: usize,
    /// Whether one of the pairs is in a damaged page, which must not affect what is written either.
    is_damaged: bool,
}

impl ResponseBudget {
    pub(crate) fn new(max: usize) -> ResponseBudget {
        ResponseBudget {
            used: 0,
            max,
            is_damaged: false,
        }
    }

    /// Adds the encoded size of `kvs` to the size of the response. Returns whether the response is still within the
    /// limit.
    pub(crate) fn charge<'a>(&mut self, kvs: impl IntoIterator<Item = &'a Bytes>) -> bool {
        let lens = kvs.into_iter().map(|kv| message_len(2, kv.len()));
        self.used = lens.fold(self.used, usize::saturating_add);
        self.used <= self.max
    }

    /// The error for a response that can't be built. If it is too large, the words are those of grpc-go.
    pub(crate) fn refusal(&self) -> Option<Status> {
        if self.is_damaged {
            return Some(error::RESPONSE_DAMAGED);
        }
        (self.used > self.max).then(|| {
            let used = self.used;
            let max = self.max;
            Status::with(
                Code::ResourceExhausted,
                format!("grpc: trying to send message larger than max ({used} vs. {max})"),
            )
        })
    }
}

impl Writer<'_> {
    /// Puts a key, or fails without writing anything. If the put is part of a transaction, it has already been checked
    /// against the state before that transaction. We check it again here, this time with the effects of the
    /// transaction's earlier operations.
    pub(crate) fn put(&mut self, put: &pb::PutRequest) -> Result<Op, Stop> {
        let reader = self.txn.reader();
        let mut previous = check_put(&reader, self.leases, put)?;
        if put.prev_kv && self.answered && previous.is_none() {
            let read = reader.get(&put.key, reader.revision(), Wait::Block);
            previous = self.for_response(read)?.flatten();
        }
        if put.prev_kv || put.ignore_value || put.ignore_lease {
            self.txn.count_range();
        }
        let before = match &previous {
            None => Record::default(),
            Some(pair) => Record::decode(pair).ok_or_else(|| damaged(&put.key))?,
        };
        let value = if put.ignore_value {
            before.value
        } else {
            &put.value
        };
        let lease = if put.ignore_lease {
            before.lease
        } else {
            LeaseId(put.lease)
        };
        let done = self.txn.put(&put.key, value, lease);
        if lease != LeaseId::NONE || done.previous.is_some_and(|info| info.leased) {
            self.leases.attach(&put.key, lease);
        }
        let shown = previous.filter(|_| put.prev_kv && self.answered);
        self.charge(&shown);
        Ok(Op::Put {
            revision: done.revision,
            prev_kv: shown.filter(|_| self.answered),
        })
    }

    pub(crate) fn delete_range(&mut self, delete: &pb::DeleteRangeRequest) -> Result<Op, Stop> {
        let mut prev_kvs = Vec::new();
        if delete.prev_kv && self.answered {
            let options = mvcc::RangeOptions {
                key: &delete.key,
                range_end: &delete.range_end,
                ..Default::default()
            };
            let read = self.txn.range(&options);
            prev_kvs = self
                .for_response(read)?
                .map_or_else(Vec::new, |result| result.kvs);
            self.charge(&prev_kvs);
            if !self.answered {
                prev_kvs = Vec::new();
            }
        }
        let deleted = self.txn.delete_range(&delete.key, &delete.range_end);
        for key in &deleted.leased {
            self.leases.detach(key);
        }
        Ok(Op::DeleteRange {
            revision: self.txn.revision(),
            deleted: deleted.count as i64,
            prev_kvs,
        })
    }

    /// Reads a range, including the effects of earlier operations of the transaction.
    pub(crate) fn range(&mut self, range: &pb::RangeRequest) -> Result<Op, Stop> {
        if !self.answered {
            return Ok(Op::Nothing);
        }
        let read = self.txn.range(&range_options(range));
        let Some(result) = self.for_response(read)? else {
            return Ok(Op::Nothing);
        };
        self.charge(&result.kvs);
        match self.answered {
            true => Ok(Op::Range(result.into())),
            false => Ok(Op::Nothing),
        }
    }

    /// Takes a read that only the response needs. If its page is damaged, the transaction goes on without a response.
    fn for_response<T>(&mut self, read: Result<T, mvcc::Error>) -> Result<Option<T>, Stop> {
        if read.as_ref().is_err_and(mvcc::Error::is_damaged_page) {
            (self.answered, self.budget.is_damaged) = (false, true);
            return Ok(None);
        }
        Ok(Some(read?))
    }

    /// Counts `kvs` towards the response size limit. Once the limit is exceeded, the transaction keeps running but
    /// stops building its response.
    fn charge<'b>(&mut self, kvs: impl IntoIterator<Item = &'b Bytes>) {
        self.answered &= self.budget.charge(kvs);
    }
}

fn damaged(key: &[u8]) -> Stop {
    let shown = String::from_utf8_lossy(&key[..key.len().min(64)]).into_owned();
    Stop::Failed(Error::Store(mvcc::Error::Corrupt {
        bucket: mvcc::schema::KEY,
        key: shown,
        why: "the stored pair does not decode".to_string(),
    }))
}
