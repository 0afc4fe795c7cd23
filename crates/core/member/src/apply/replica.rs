//! The replicated state that this member serves, together with everything derived from it. Installing a snapshot from
//! the leader replaces the whole `Replica`, so nothing of the old state can be left behind.

use api::clock::Instant;
use api::etcdserverpb::AlarmType;
use api::version::Version;
use state_machine::Machine;
use types::MemberId;

use super::VersionWindow;
use super::compaction::Compaction;
use super::leader_requests::PendingRequest;
use crate::config::Config;
use crate::policy::lessor::{CHECKPOINT_INTERVAL, Lessor, LessorConfig};
use crate::shared::Shared;

pub(super) struct Replica {
    pub(super) machine: Machine,
    pub(super) lessor: Lessor<PendingRequest>,
    pub(super) compaction: Compaction,
    pub(super) window: VersionWindow,
    /// The storage version in the data file.
    pub(super) storage_version: Option<Version>,
    /// Whether members, versions or alarms have changed since the last publication.
    pub(super) cluster_info_changed: bool,
    /// Whether the NOSPACE alarm of this member is raised.
    pub(super) out_of_space: bool,
    pub(super) auth_enabled: bool,
    /// The number of changes made since a view was last published to readers.
    pub(super) unpublished: usize,
}

impl Replica {
    pub(super) fn new(
        mut machine: Machine,
        window: VersionWindow,
        storage_version: Option<Version>,
        config: &Config,
        shared: &Shared,
        now: Instant,
    ) -> Replica {
        let leases = machine.leases().iter();
        let mut lessor = Lessor::new(
            LessorConfig {
                checkpoint: config.lease_checkpoint,
                checkpoint_interval: CHECKPOINT_INTERVAL,
                retry_interval: config.request_timeout(),
            },
            leases.map(|(id, lease)| (id, lease.ttl, lease.remaining)),
        );
        if shared.journal.is_some() {
            lessor.share_timers(now, config.election_timeout());
            machine.forget_removed_members();
        }
        Replica {
            lessor,
            compaction: Compaction::new(now),
            window,
            storage_version,
            cluster_info_changed: false,
            out_of_space: has_no_space_alarm(&machine, shared.member_id),
            auth_enabled: machine.auth().is_enabled(),
            unpublished: 0,
            machine,
        }
    }
}

pub(super) fn has_no_space_alarm(machine: &Machine, member_id: MemberId) -> bool {
    let mut raised = machine.alarms().list(AlarmType::Nospace as i32);
    raised.any(|alarm| MemberId(alarm.member_id) == member_id)
}
