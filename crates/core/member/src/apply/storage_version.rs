//! Brings the storage version of the data file in line with the cluster version. Each member does so by itself (etcd:
//! server/etcdserver/version/monitor.go, UpdateStorageVersionIfNeeded).

use api::version::ReleaseLine;
use gocompat::log::{Level, LogLine};

use super::ApplyStage;
use crate::policy::version_monitor;
use crate::router::Router;

impl ApplyStage {
    pub(super) fn check_storage_version(&mut self, router: &dyn Router) {
        let replica = &mut self.replica;
        let line = self.config.line;
        let membership = replica.machine.membership();
        let stored = replica.storage_version;
        let Some(target) = version_monitor::storage_version(membership, stored, line) else {
            return;
        };
        let downgrade = version_monitor::downgrade_target(membership);
        if let Some(stored) = stored {
            router.log(
                LogLine::info("cluster version differs from storage version.")
                    .with("cluster-version", target.to_string())
                    .with("storage-version", stored.to_string()),
            );
        }
        let failed = |error: String| {
            router.log(
                LogLine::new(Level::Error, "failed to update storage version")
                    .with("cluster-version", target.to_string())
                    .with("error", error),
            );
        };
        let from = stored.unwrap_or(ReleaseLine::V3_5.version());
        let needed = replica.window.minimal_version(self.commits.snapshot_index());
        if target < from && target < needed {
            return failed(format!(
                "cannot downgrade storage, WAL contains newer entries, as the target version ({target}) is lower than \
                 the version ({needed}) detected from WAL logs"
            ));
        }
        if target < from && self.commits.snapshot_index() < replica.window.version_set_at {
            // Take a snapshot before migrating the data file. An older etcd replays the entries after the last
            // snapshot, and would exit if one of them set a higher cluster version. Lowering the cluster version
            // normally triggers this snapshot, but a full disk or a crash can prevent it.
            return self.commits.want_snapshot();
        }
        if let Err(error) = mvcc::schema::migrate(replica.machine.store().backend(), from, target, line) {
            return failed(error.to_string());
        }
        replica.storage_version = Some(target);
        replica.cluster_info_changed = true;
        replica.unpublished += 1;
        router.log(LogLine::info("updated storage version").with("new-storage-version", target.to_string()));
        if let Some(downgrade) = downgrade {
            router.log(
                LogLine::info("The server is ready to downgrade")
                    .with("target-version", downgrade.to_string())
                    .with("server-version", line.release().to_string()),
            );
        }
    }
}
