//! Maintenance calls: status, hashes, downgrades and leadership transfers.

use api::error::{self, Code, Status};
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::{
    AlarmMember, AlarmResponse, AlarmType, DowngradeInfo, DowngradeRequest, DowngradeResponse,
    HashKvResponse, HashResponse, StatusResponse,
};
use api::membershippb::DowngradeInfoSetRequest;
use api::version::{ReleaseLine, Version};
use bytes::Bytes;
use mvcc::Wait;
use prost::Message;
use state_machine::Caller;
use types::{MemberId, Revision};

use super::identity::auth_of;
use super::linearizable::Read;
use super::snapshot::SnapshotReader;
use super::{Context, Frontend, Outcome, PendingRequest, RaftRequest, Token, WaitFor};
use crate::policy::version_monitor;
use crate::router::JobKind;
use crate::shared::ClusterInfo;

/// The number of rows that one job hashes.
const HASH_ROWS_MAX: usize = 20_000;

/// The field number of `downgrade_info_set` in an `InternalRaftRequest`.
const DOWNGRADE_INFO_SET: u32 = 1302;

impl Frontend {
    /// The alarms of a kind, or all alarms for `NONE`.
    pub(super) fn alarms(&self, kind: i32, revision: Revision) -> Bytes {
        let info = self.shared.cluster_info();
        let all = kind == AlarmType::None as i32;
        let wanted = info.alarms.iter().filter(|alarm| all || alarm.alarm == kind);
        let response = AlarmResponse {
            header: Some(self.header().with_revision(revision).to_message()),
            alarms: wanted.copied().collect(),
        };
        response.encode_to_vec().into()
    }

    pub(super) fn status(&self) -> StatusResponse {
        let view = self.views.peek();
        let info = self.shared.cluster_info();
        let raft_status = &self.shared.raft_status;
        let line = self.config.line;
        let leader = raft_status.leader();
        let mut errors = Vec::new();
        if raft_status.is_leaderless() {
            errors.push(error::NO_LEADER.message.into_owned());
        }
        errors.extend(info.alarms.iter().map(|alarm| alarm_text(alarm, line)));
        if raft_status.a_disk_is_full() {
            errors.push("a disk of this member is full, so it refuses writes".to_owned());
        }
        errors.extend(
            self.shared
                .distrusts_data()
                .map(|refusal| refusal.message.into_owned()),
        );
        let mut response = StatusResponse {
            header: Some(self.header().with_revision(view.revision).to_message()),
            version: line.release().to_string(),
            db_size: view.db.size() as i64,
            leader: leader.0,
            raft_index: raft_status.committed().0,
            raft_term: raft_status.term().0,
            raft_applied_index: self.shared.applied().0,
            errors,
            db_size_in_use: view.db.size_in_use() as i64,
            is_learner: raft_status.is_learner(),
            ..StatusResponse::default()
        };
        if line >= ReleaseLine::V3_6 {
            response.storage_version = storage_version(&info);
            response.db_size_quota = match self.config.quota_bytes {
                0 => state_machine::QUOTA_DEFAULT_BYTES as i64,
                bytes => bytes,
            };
            response.downgrade_info = Some(DowngradeInfo {
                enabled: info.downgrade_target.is_some(),
                target_version: info
                    .downgrade_target
                    .map(|target| target.to_string())
                    .unwrap_or_default(),
            });
        }
        response
    }

    pub(super) fn move_leader(
        &mut self,
        token: Token,
        to: MemberId,
        context: &Context,
    ) -> Result<Outcome, Status> {
        if self.shared.raft_status.leader() != self.config.member_id {
            return Err(error::NOT_LEADER);
        }
        let info = self.shared.cluster_info();
        if !info.members.iter().any(|m| m.id == to && !m.is_learner) {
            return Err(error::BAD_LEADER_TRANSFEREE);
        }
        if to == self.config.member_id {
            return Ok(Outcome::Done(Ok(Bytes::new())));
        }
        const TOO_LONG: Status = Status::new(
            Code::Unknown,
            "etcdserver: request timed out, leader transfer took too long",
        );
        let own = self.now + self.config.request_timeout;
        let at = context.deadline.map_or(own, |client| client.min(own));
        let id = self.wait(token, WaitFor::Leader { to }, Some((at, TOO_LONG)));
        self.leader.transfers.insert(id);
        self.to_raft.push(RaftRequest::TransferLeader { to });
        Ok(Outcome::Pending)
    }

    pub(super) fn hash_kv(
        &mut self,
        token: Token,
        revision: Revision,
        context: &Context,
    ) -> Result<Outcome, Status> {
        let hash = self.views.load().hash_kv(revision);
        let hash = Box::new(self.client_result(hash)?);
        let id = self.wait(token, WaitFor::Hash, Frontend::client_deadline(context));
        self.continue_hash_kv(id, hash);
        Ok(Outcome::Pending)
    }

    /// Like `client_result`, for a request that reads the whole file. It is meant for this member, so the error
    /// for damage doesn't invite another attempt.
    pub(super) fn scan_result<T>(&mut self, result: Result<T, mvcc::Error>) -> Result<T, Status> {
        match result {
            Err(error) if error.is_damaged_page() => Err(Status::with(
                api::error::Code::Internal,
                format!("mainstay: {error}"),
            )),
            result => self.client_result(result),
        }
    }

    fn continue_hash_kv(&mut self, id: u64, mut hash: Box<mvcc::HashKv>) {
        self.push_job(JobKind::Hash, move || {
            let result = hash.step(HASH_ROWS_MAX, Wait::Block);
            move |frontend: &mut Frontend| frontend.hash_kv_step(id, hash, result)
        });
    }

    fn hash_kv_step(
        &mut self,
        id: u64,
        hash: Box<mvcc::HashKv>,
        result: Result<Option<mvcc::KeyValueHash>, mvcc::Error>,
    ) {
        if !self.waiting.contains_key(&id) {
            return;
        }
        match self.scan_result(result) {
            Ok(None) => self.continue_hash_kv(id, hash),
            Ok(Some(found)) => {
                let response = HashKvResponse {
                    header: Some(self.header().with_revision(hash.current_revision()).to_message()),
                    hash: found.hash,
                    compact_revision: found.compact_revision.0,
                    hash_revision: match self.config.line {
                        ReleaseLine::V3_5 => 0,
                        _ => found.revision.0,
                    },
                };
                self.finish(id, Ok(response.encode_to_vec().into()));
            }
            Err(status) => self.finish(id, Err(status)),
        }
    }

    /// Continues a hash or snapshot request once the apply stage has pinned a version of the data file, which later
    /// writes won't change. That version contains everything that was applied when the request arrived.
    pub(super) fn pinned(&mut self, id: u64, result: Result<bbolt::Stream, Status>) {
        let Some(PendingRequest { what, caller, .. }) = self.waiting.get_mut(&id) else {
            return;
        };
        let token = *caller;
        // Check the caller's permission again, because the pinned file may contain users that were added since the
        // request arrived.
        let result = match what {
            WaitFor::PinnedForHash(caller) | WaitFor::PinnedForStream(caller) => auth_of(&self.views.peek())
                .and_then(|auth| auth.check_root(caller))
                .and(result),
            _ => result,
        };
        match (&what, result) {
            (_, Err(status)) => self.finish(id, Err(status)),
            (WaitFor::PinnedForHash(_), Ok(file)) if !file.is_written() => {
                self.finish(id, Err(error::NO_SPACE))
            }
            (WaitFor::PinnedForHash(_), Ok(_)) => {
                *what = WaitFor::Hash;
                let hash = self.views.load().hash();
                self.continue_hash(id, Box::new(hash));
            }
            (_, Ok(stream)) => {
                self.forget(id);
                let version = match self.config.line {
                    ReleaseLine::V3_5 => String::new(),
                    _ => storage_version(&self.shared.cluster_info()),
                };
                let reader = Box::new(SnapshotReader::new(stream, version));
                self.snapshot_ready(token, reader);
            }
        }
    }

    fn continue_hash(&mut self, id: u64, mut hash: Box<mvcc::Hash>) {
        self.push_job(JobKind::Hash, move || {
            let result = hash.step(HASH_ROWS_MAX, Wait::Block);
            move |frontend: &mut Frontend| frontend.hash_step(id, hash, result)
        });
    }

    fn hash_step(&mut self, id: u64, hash: Box<mvcc::Hash>, result: Result<Option<u32>, mvcc::Error>) {
        if !self.waiting.contains_key(&id) {
            return;
        }
        match self.scan_result(result) {
            Ok(None) => self.continue_hash(id, hash),
            Ok(Some(found)) => {
                let response = HashResponse {
                    header: Some(self.header().with_revision(hash.revision()).to_message()),
                    hash: found,
                };
                self.finish(id, Ok(response.encode_to_vec().into()));
            }
            Err(status) => self.finish(id, Err(status)),
        }
    }

    /// Handles a downgrade request. Checks the format of the requested version and the cluster version, and then reads
    /// the downgrade state linearizably (etcd: server/etcdserver/version/version.go).
    pub(super) fn downgrade(
        &mut self,
        token: Token,
        request: DowngradeRequest,
        context: &Context,
    ) -> Result<Outcome, Status> {
        match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                downgrade_target(&request.version)?;
                if self.shared.cluster_info().cluster_version.is_none() {
                    return Err(self.unmet_precondition(error::CLUSTER_VERSION_UNAVAILABLE));
                }
            }
            Ok(DowngradeAction::Cancel) => {}
            Err(_) => return Err(Status::new(Code::Unknown, "etcdserver: unknown method")),
        }
        Ok(self.read_linearizable(token, Read::Downgrade(request), context))
    }

    /// Validates a downgrade request against the cluster's state. Returns the request to propose, or `None` if there is
    /// nothing to change.
    pub(super) fn downgrade_checked(
        &self,
        request: &DowngradeRequest,
    ) -> Result<Option<DowngradeInfoSetRequest>, Status> {
        let info = self.shared.cluster_info();
        let action = DowngradeAction::try_from(request.action);
        if action == Ok(DowngradeAction::Cancel) {
            if info.downgrade_target.is_none() {
                // There is no downgrade to cancel. etcd 3.5 returns an error, whereas 3.6 and 3.7 only log this and
                // report success.
                return match self.shared.line {
                    ReleaseLine::V3_5 => Err(error::NO_INFLIGHT_DOWNGRADE),
                    ReleaseLine::V3_6 | ReleaseLine::V3_7 => Ok(None),
                };
            }
            return Ok(Some(DowngradeInfoSetRequest::default()));
        }
        let target = downgrade_target(&request.version)?;
        let Some(cluster) = info.cluster_version else {
            return Err(self.unmet_precondition(error::CLUSTER_VERSION_UNAVAILABLE));
        };
        let allowed = cluster
            .minor
            .checked_sub(1)
            .map(|minor| Version::new(cluster.major, minor, 0));
        // Mainstay can't emulate releases before 3.5, so no member could restart after such a downgrade.
        if Some(target) != allowed || target < ReleaseLine::V3_5.version() {
            return Err(error::INVALID_DOWNGRADE_TARGET_VERSION);
        }
        if info.downgrade_target.is_some() {
            return Err(error::DOWNGRADE_IN_PROCESS);
        }
        Ok(
            (action == Ok(DowngradeAction::Enable)).then(|| DowngradeInfoSetRequest {
                enabled: true,
                ver: target.to_string(),
            }),
        )
    }

    pub(super) fn propose_downgrade(&mut self, id: u64, request: &DowngradeInfoSetRequest) {
        match self.proposal(
            DOWNGRADE_INFO_SET,
            request,
            id,
            &Caller::default(),
            Some((None, None)),
        ) {
            Ok(data) => {
                if let Some(waiting) = self.waiting.get_mut(&id) {
                    // Remember the cluster version now, because the leader may lower it before we build the response.
                    let before = self.shared.cluster_info().cluster_version;
                    waiting.what = WaitFor::Downgrade { before };
                }
                self.send_proposal(id, data);
            }
            Err(status) => self.finish(id, Err(status)),
        }
    }

    /// The response to a downgrade request. It names the cluster version as `X.Y`.
    pub(super) fn downgrade_answer(&self, cluster: Option<Version>, revision: Revision) -> Bytes {
        let version = match cluster {
            Some(version) => format!("{}.{}", version.major, version.minor),
            None => String::new(),
        };
        let response = DowngradeResponse {
            header: Some(self.header().with_revision(revision).to_message()),
            version,
        };
        response.encode_to_vec().into()
    }
}

fn storage_version(info: &ClusterInfo) -> String {
    info.storage_version
        .map(|version| version.to_string())
        .unwrap_or_default()
}

/// Parses `X.Y.Z` or `X.Y`, ignoring the patch version (etcd: cluster_util.go, convertToClusterVersion).
fn downgrade_target(text: &str) -> Result<Version, Status> {
    version_monitor::parse_downgrade_target(text).ok_or(error::WRONG_DOWNGRADE_VERSION_FORMAT)
}

/// Formats an alarm the way Go prints an `AlarmMember` protobuf message. Before etcd 3.7, the text ends with a space.
fn alarm_text(alarm: &AlarmMember, line: ReleaseLine) -> String {
    let mut text = String::new();
    if alarm.member_id != 0 {
        text.push_str(&format!("memberID:{} ", alarm.member_id));
    }
    match AlarmType::try_from(alarm.alarm) {
        Ok(AlarmType::None) => {}
        Ok(kind) => text.push_str(&format!("alarm:{} ", kind.as_str_name())),
        Err(_) => text.push_str(&format!("alarm:{} ", alarm.alarm)),
    }
    match line {
        ReleaseLine::V3_7 => text.trim_end().to_owned(),
        _ => text,
    }
}
