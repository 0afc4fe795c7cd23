//! Implements the `console` crate's `Member` trait, through which the web console reads this member's state and makes
//! calls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ::console::{Backups, Member, PeerState, Reading, Snapshots};
use api::error::{self, Status};
use api::method::Method;
use bytes::Bytes;
use gocompat::log::LogLine;
use listener::route::Route;
use member::MemberInfo;
use mutex::lock;
use state_machine::OpKind;
use survey::inside::Examined;
use tokio::sync::{mpsc, oneshot};

use crate::clock::unix_ms;
use crate::metrics::calls::{RequestKind, number_of};
use crate::metrics::histogram::buckets;
use crate::requests::evidence;
use crate::requests::front_thread::Common;

/// The path prefix on peer URLs under which a member serves reports to other members' consoles. etcd responds with 404.
pub const REPORT_PATH: &str = "/mainstay/report/";
/// The timeout for fetching a report from another member, per peer URL.
const REPORT_MAX: Duration = Duration::from_secs(1);
/// How long the Backups page waits for a new listing of the target.
const LISTING_WAIT_MAX: Duration = Duration::from_secs(2);
/// Results of the doctor's checks are ignored once they are this old.
const EXAMINED_AGE_MAX: Duration = Duration::from_secs(60);

pub struct Local {
    pub common: Arc<Common>,
    /// Sends calls to the front thread that received the HTTP request. `None` on the observer thread, which makes no
    /// calls.
    pub(super) calls: Option<mpsc::Sender<Call>>,
}

/// An API call that a console handler asks a front thread to make.
pub(super) struct Call {
    pub user: Option<Arc<str>>,
    pub method: Method,
    pub message: Bytes,
    pub reply: oneshot::Sender<Result<Bytes, Status>>,
}

impl Member for Local {
    fn config(&self) -> &config::Config {
        &self.common.config
    }

    fn shared(&self) -> &member::Shared {
        &self.common.shared
    }

    fn view(&self) -> Arc<mvcc::View> {
        self.common.views.load()
    }

    fn authors(&self) -> &audit::Authors {
        &self.common.driver.auditor().authors
    }

    fn audit_log(&self) -> Option<&audit::Log> {
        self.common.driver.auditor().audit_log.as_deref()
    }

    fn usage(&self) -> &usage_stats::Usage {
        let usage = self.common.usage.as_ref();
        usage.expect("a member with a console counts its usage")
    }

    fn now_ms(&self) -> u64 {
        unix_ms()
    }

    fn log(&self, line: LogLine) {
        gocompat::log::Log::log(&self.common.log, line);
    }

    fn examined(&self) -> Option<Examined> {
        let last = self.common.metrics.findings.last.borrow();
        let recent = last
            .as_ref()
            .filter(|last| last.ended.elapsed() < EXAMINED_AGE_MAX);
        recent.map(|last| last.facts.clone())
    }

    fn cluster(&self) -> doctor::Cluster {
        evidence::cluster(&self.common)
    }

    fn reading(&self) -> Reading {
        let metrics = &self.common.metrics;
        let requests = |kinds: &[RequestKind]| {
            buckets(
                metrics
                    .fronts
                    .iter()
                    .flat_map(|front| kinds.iter().flat_map(|kind| &front.requests[kind.number()])),
            )
        };
        let memory = procfs::process::Process::myself().and_then(|process| process.statm());
        Reading {
            writes: requests(&[OpKind::Put, OpKind::DeleteRange, OpKind::Txn].map(RequestKind::Op)),
            rates: self.usage().rates(),
            wal_syncs: buckets([match self.shared().journal {
                Some(_) => &metrics.stages.journal_round,
                None => &metrics.disk.wal_fsync,
            }]),
            used_bytes: self.view().db.size_in_use(),
            watchers: self
                .shared()
                .front_counters
                .iter()
                .map(|front| front.watchers.get())
                .sum(),
            memory_bytes: memory.map_or(0, |memory| memory.resident * procfs::page_size()),
        }
    }

    fn snapshots(&self) -> Snapshots {
        let fronts = self.common.metrics.fronts.iter();
        let calls = fronts.map(|front| &front.calls[number_of(Route::Member(Method::Snapshot))]);
        let newest = self
            .common
            .backups
            .as_ref()
            .map_or(0, |backups| lock(backups).newest);
        Snapshots {
            sent: calls
                .map(|calls| calls.handled[error::Code::Ok as usize].get())
                .sum(),
            last_backup_ms: (newest > 0).then(|| newest.unsigned_abs().saturating_mul(1000)),
        }
    }

    fn backups(&self) -> Option<Backups> {
        let status = self.common.backups.as_ref()?;
        lock(status).is_listing_wanted = true;
        // If the target takes longer, the page shows the age of the listing, and asks again.
        let until = Instant::now() + LISTING_WAIT_MAX;
        while lock(status).is_listing_due() && Instant::now() < until {
            std::thread::sleep(LISTING_WAIT_MAX / 100);
        }
        let status = lock(status);
        Some(Backups {
            target: status.target.clone(),
            is_encrypted: status.is_encrypted,
            interval_seconds: status.interval.as_secs(),
            log_interval_seconds: status.log.interval.map(|interval| interval.as_secs()),
            listing: status.listing.clone(),
            has_listing_failed: status.has_listing_failed,
        })
    }

    fn has_certificate_for(&self, host: &str) -> bool {
        let files = &self.common.config.client_tls;
        tls::Inspected::pair(&files.cert_file, &files.key_file).is_ok_and(|pair| pair.is_valid_for(host))
    }

    fn call(&self, user: Option<Arc<str>>, method: Method, message: Bytes) -> Result<Bytes, Status> {
        let (reply, response) = oneshot::channel();
        let calls = self.calls.as_ref().ok_or(error::STOPPED)?;
        calls
            .blocking_send(Call {
                user,
                method,
                message,
                reply,
            })
            .map_err(|_| error::STOPPED)?;
        response.blocking_recv().unwrap_or(Err(error::STOPPED))
    }

    fn ask_peer(&self, peer: &MemberInfo, name: &str) -> Result<Bytes, PeerState> {
        if self.shared().journal.is_some() {
            return Err(PeerState::NoPeers);
        }
        // Skip disconnected peers, because a machine that is down would delay every page until the timeout.
        self.shared()
            .active_since(peer.id)
            .ok_or(PeerState::Unreachable)?;
        let response = peer.peer_urls.iter().find_map(|url| {
            let mut call = rafthttp::Call::get(&format!("{REPORT_PATH}{name}"), REPORT_MAX);
            call.headers.push((
                "x-etcd-cluster-id".to_owned(),
                format!("{:x}", self.shared().cluster_id),
            ));
            let url = api::url::parse_all([url.as_str()]).ok()?.pop()?;
            rafthttp::call_and_wait(&self.common.dialer, &url, call).ok()
        });
        match response {
            Some(response) if response.status == 200 => Ok(response.body),
            Some(response) if response.status == 403 => Err(PeerState::Refused),
            Some(response) if response.status == 404 => Err(PeerState::NotReported),
            _ => Err(PeerState::Unreachable),
        }
    }
}
