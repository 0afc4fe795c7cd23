//! What this crate needs from the program that runs it: connections, the backups, and a user to talk to.

use std::time::Duration;

use api::error::PERMISSION_DENIED;
use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use backup::{Change, Moment, Restored, Search, Snapshot};
use client::Client;
use prost::Message;
use tokio::runtime::Runtime;
use types::Revision;

use crate::error::{Error, HostError};
use crate::keys;

/// With values of the largest default size, a page still fits in a response.
const PAGE_KEYS: i64 = 500;
/// The size of a page without values.
const PAGE_NAMES: i64 = 10_000;

/// The program that has the user's settings and credentials.
pub trait Host {
    /// Connects to one endpoint, and logs in.
    fn connect(&self, endpoint: &str) -> Result<Connection<'_>, HostError>;

    /// Whether the user's endpoints are reached over TLS, which they can be without having a scheme.
    fn uses_tls(&self) -> bool;

    /// Asks a member about the times of its revisions. Returns `None` if it doesn't answer.
    ///
    /// `name` is the question: `at` for the revision at the time `number`, or `revisions` for the time of the revision
    /// `number`.
    fn ask_times(&self, endpoint: &str, name: &str, number: i64) -> Option<serde_json::Value>;

    /// Opens the backups of the running cluster, or those of the other cluster that the user has chosen.
    fn backups(&self, cluster_id: u64) -> Result<Box<dyn Backups + '_>, HostError>;

    /// Tells the user something at once.
    fn note(&self, text: &str);
}

/// The backups of one cluster.
pub trait Backups {
    /// The last revision that can be restored.
    fn newest_revision(&self) -> Option<Revision>;

    /// Sentences about the changes up to the revision `compacted` that the backups lack: those that haven't been uploaded
    /// yet, those in a gap, and those before a recovery.
    fn blind_spots(&self, compacted: Revision) -> Vec<String>;

    /// Loads the state at a moment.
    fn state_at(&self, moment: &Moment) -> Result<Restored, HostError>;

    /// Loads a state whose history includes `revision`.
    fn state_with(&self, revision: Revision) -> Result<Snapshot, HostError>;

    /// See [`backup::Inventory::search_starts`].
    fn search_starts(&self, until: i64) -> Vec<i64>;

    /// Does what [`backup::Restorer::changes`] does, and returns its descriptions of the parts that it couldn't read.
    fn changes(&self, search: Search<'_>, see: &mut dyn FnMut(i64, Change))
    -> Result<Vec<String>, HostError>;
}

/// Counts keys as done. The task is over when this is dropped.
type Progress = Box<dyn FnMut(u64)>;

/// A connection to one member, with blocking calls.
pub struct Connection<'a> {
    /// The runtime on which `client` was connected.
    pub runtime: &'a Runtime,
    /// The client.
    pub client: Client,
    /// How long one request may take.
    pub timeout: Duration,
    /// Begins to show the progress of a task, given its name and its number of keys, or 0 if that is unknown.
    pub progress: fn(&'static str, u64) -> Progress,
}

impl Connection<'_> {
    /// Sends a request. `method` names the service and the method, such as `KV/Range`.
    pub(crate) fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Error> {
        let method = format!("/etcdserverpb.{method}");
        let call = async { tokio::time::timeout(self.timeout, self.client.unary(&method, request)).await };
        let response = self.runtime.block_on(call).map_err(|_| Error::TimedOut {
            authority: self.client.authority().to_owned(),
            timeout: self.timeout,
        })?;
        Ok(R::decode(response?)?)
    }

    /// Sends one range request.
    ///
    /// # Errors
    /// If it fails.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.call("KV/Range", request)
    }

    /// Passes each key of a range to `see`, in order. All keys are from one revision, which is returned.
    ///
    /// # Errors
    /// If a request fails.
    pub fn scan(&self, mut request: pb::RangeRequest, mut see: impl FnMut(KeyValue)) -> Result<i64, Error> {
        let mut progress = (self.progress)("reading", 0);
        request.limit = if request.keys_only { PAGE_NAMES } else { PAGE_KEYS };
        loop {
            let page = self.range(&request)?;
            if request.revision == keys::NOW {
                request.revision = page.header.unwrap_or_default().revision;
            }
            let next = match page.kvs.last() {
                Some(last) if page.more => Some(keys::after(&last.key)),
                _ => None,
            };
            progress(page.kvs.len() as u64);
            page.kvs.into_iter().for_each(&mut see);
            match next {
                Some(next) => request.key = next,
                None => return Ok(request.revision),
            }
        }
    }

    /// Passes those of the sorted `names` to `see` that exist.
    ///
    /// # Errors
    /// If a request fails.
    pub fn look_up(&self, names: &[&[u8]], mut see: impl FnMut(KeyValue)) -> Result<(), Error> {
        let Some((first, last)) = names.first().zip(names.last()) else {
            return Ok(());
        };
        let span = pb::RangeRequest {
            range_end: keys::after(last),
            ..keys::only(first, keys::NOW)
        };
        let mut see = |kv: KeyValue| {
            if names.binary_search(&&kv.key[..]).is_ok() {
                see(kv);
            }
        };
        match self.scan(span, &mut see) {
            // The user may have the right to these keys, but not to the ones between them.
            Err(Error::Status(status)) if status == PERMISSION_DENIED => {
                for name in names {
                    let response = self.range(&keys::only(name, keys::NOW))?;
                    response.kvs.into_iter().for_each(&mut see);
                }
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Asks for the member's cluster ID. The user must be allowed to read `key`.
    ///
    /// # Errors
    /// If the request fails.
    pub fn cluster_id(&self, key: &[u8]) -> Result<u64, Error> {
        let request = pb::RangeRequest {
            count_only: true,
            ..keys::only(key, keys::NOW)
        };
        Ok(self.range(&request)?.header.unwrap_or_default().cluster_id)
    }

    /// The cluster's revision. We ask for `range`, because the user may not be allowed to read anything else.
    pub(crate) fn newest_revision(&self, range: &pb::RangeRequest) -> Result<i64, Error> {
        let probe = pb::RangeRequest {
            limit: 1,
            keys_only: true,
            ..range.clone()
        };
        Ok(self.range(&probe)?.header.unwrap_or_default().revision)
    }

    /// The member's status, if it tells us.
    pub(crate) fn status(&self) -> Option<pb::StatusResponse> {
        self.call("Maintenance/Status", &pb::StatusRequest {}).ok()
    }

    /// Returns all keys of a range, in order.
    pub(crate) fn read(&self, request: pb::RangeRequest) -> Result<Vec<KeyValue>, Error> {
        let mut kvs = Vec::new();
        self.scan(request, |kv| kvs.push(kv))?;
        Ok(kvs)
    }
}
