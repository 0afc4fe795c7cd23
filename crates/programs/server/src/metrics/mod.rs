//! Collects the server's metrics, which `http::metrics_page` renders for Prometheus. Names, labels, types and bucket
//! bounds match etcd's, so that existing dashboards and alerts keep working.
//!
//! Counting must not slow requests down, so each front thread has its own counters (`calls`), which are only added up
//! when the page is rendered. A request therefore takes no lock and writes to no cache line that another thread writes.
//! The other modules cover the `stages`, the `disk`, peer traffic (`network`), `backups`, the doctor's `findings` and
//! usage statistics (`figures`).

pub mod backups;
pub mod calls;
mod disk;
pub mod figures;
mod findings;
pub mod histogram;
mod network;
mod single_run;
mod stages;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use calls::VERSIONS_MAX;
pub use calls::{FrontMetrics, RequestKind};
pub use disk::{DiskMetrics, MeasuredDisk};
pub use findings::{Examination, Findings};
use mutex::lock;
pub use network::NetworkMetrics;
pub use stages::StageMetrics;

/// The index in `Metrics::versions` for clients that do not send their version.
pub const UNKNOWN_VERSION: usize = 0;
/// The maximum length of a client version string that gets its own counter.
const VERSION_BYTES_MAX: usize = 32;

/// The results of one check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Checked {
    /// The last result.
    pub ok: bool,
    /// How often the check has failed and succeeded, in that order.
    pub counts: [u64; 2],
}

/// All metrics of the server.
#[derive(Debug)]
pub struct Metrics {
    /// One for each front thread.
    pub fronts: Vec<FrontMetrics>,
    pub disk: DiskMetrics,
    pub stages: StageMetrics,
    /// Traffic between members.
    pub network: NetworkMetrics,
    pub findings: Findings,
    /// `etcd_server_health_success`.
    pub health_success: AtomicU64,
    /// `etcd_server_health_failures`.
    pub health_failures: AtomicU64,
    /// The results of health checks, keyed by endpoint and check name.
    pub checks: Mutex<BTreeMap<(&'static str, &'static str), Checked>>,
    /// The client versions seen so far. A version's position in this list is the index of its counters.
    pub versions: Mutex<Vec<String>>,
    /// Requests for the metrics page, as `[in progress, finished]`.
    pub pages: [AtomicU64; 2],
}

impl Metrics {
    pub fn new(fronts: usize, extensive: bool) -> Metrics {
        Metrics {
            fronts: (0..fronts).map(|_| FrontMetrics::new(extensive)).collect(),
            disk: DiskMetrics::default(),
            stages: StageMetrics::default(),
            network: NetworkMetrics::default(),
            findings: Findings::default(),
            health_success: AtomicU64::new(0),
            health_failures: AtomicU64::new(0),
            checks: Mutex::new(BTreeMap::new()),
            versions: Mutex::new(vec!["unknown".to_string()]),
            pages: [AtomicU64::new(0), AtomicU64::new(0)],
        }
    }

    /// The index of a client version. This takes a lock, so connections cache the result.
    pub fn version_number(&self, version: &str) -> usize {
        let mut versions = lock(&self.versions);
        if let Some(known) = versions.iter().position(|known| known == version) {
            return known;
        }
        if versions.len() >= VERSIONS_MAX || version.len() > VERSION_BYTES_MAX {
            return VERSIONS_MAX;
        }
        versions.push(version.to_string());
        versions.len() - 1
    }

    /// Records a check of `/livez` or `/readyz`.
    pub fn checked(&self, kind: &'static str, check: &'static str, ok: bool) {
        let mut checks = lock(&self.checks);
        let checked = checks.entry((kind, check)).or_default();
        checked.ok = ok;
        checked.counts[usize::from(ok)] += 1;
    }

    /// Runs `make`, which renders the metrics page, and counts the request as in progress meanwhile.
    pub fn making_page<T>(&self, make: impl FnOnce() -> T) -> T {
        self.pages[0].fetch_add(1, Ordering::Relaxed);
        let made = make();
        self.pages[0].fetch_sub(1, Ordering::Relaxed);
        self.pages[1].fetch_add(1, Ordering::Relaxed);
        made
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_client_versions_is_limited() {
        let metrics = Metrics::new(1, false);
        assert_eq!(metrics.version_number("unknown"), UNKNOWN_VERSION);
        assert_eq!(metrics.version_number("3.7"), 1);
        assert_eq!(metrics.version_number("3.6"), 2);
        assert_eq!(metrics.version_number("3.7"), 1);
        for number in 0..100 {
            metrics.version_number(&format!("v{number}"));
        }
        assert_eq!(metrics.version_number("new"), VERSIONS_MAX);
        assert_eq!(metrics.version_number(&"x".repeat(1000)), VERSIONS_MAX);
        assert_eq!(metrics.version_number("3.6"), 2);
    }
}
