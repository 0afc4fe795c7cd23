//! Connects the `audit` crate to a running member.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::error::{self, Code, Status};
use api::method::Method;
use audit::{Authors, Call, Outcome, Seen};
use logging::Log;
use member::{Availability, Shared};
use state_machine::author::{Change, Proposal};
use types::LogIndex;

use crate::clock::{Clock, unix_ms};

const TICK: Duration = Duration::from_millis(500);
/// A member counts as keeping up after this many good ticks in a row, and until a tick is this late.
const GOOD_TICKS_MIN: u32 = 3;
const TICK_GAP_MAX_MS: u64 = 1500;
/// The most committed entries that a member may have yet to apply in a good tick.
const BACKLOG_MAX: u64 = 1000;

/// Records the origin of everything that the member applies.
pub struct Auditor {
    pub authors: Authors,
    /// `None` without `--audit-log`.
    pub audit_log: Option<Arc<audit::Log>>,
    views: mvcc::ViewSource,
    log: Log,
    /// Until this Unix time in milliseconds, the entries that the member applies are known to be fresh.
    prompt_until: AtomicU64,
}

impl Auditor {
    pub fn start(
        config: &config::Config,
        member: &member::Member,
        clock: Clock,
        log: &Log,
    ) -> io::Result<Arc<Auditor>> {
        let shared = member.shared.clone();
        let dir = config.data_dir.join("member");
        // The member of a journal gets a new ID at each start.
        let identity = match shared.journal {
            Some(_) => shared.cluster_id,
            None => shared.cluster_id ^ shared.member_id.0,
        };
        let reporter = log.clone();
        let weak_shared = Arc::downgrade(&shared);
        let report = move |result: Result<(), &io::Error>| {
            if let Some(shared) = weak_shared.upgrade() {
                shared.chores.report("write the audit log", &result, &reporter);
            }
        };
        let settings = audit::Settings {
            output: config.audit_log.clone(),
            rotation: config.log.rotation,
            has_reads: config.audit_log_reads,
            ignored: config.audit_log_ignore.clone(),
        };
        let audit_log = if config.audit_log.is_empty() {
            None
        } else {
            let owner = audit::Owner {
                cluster_id: types::ClusterId(shared.cluster_id),
                member_id: shared.member_id,
                dir: dir.clone(),
                identity,
            };
            let audit_log = audit::Log::start(settings, owner, unix_ms, report).map_err(|error| {
                io::Error::other(format!(
                    "can't open --audit-log {}: {}",
                    config.audit_log,
                    gocompat::of_system(&error)
                ))
            })?;
            Some(audit_log)
        };
        let auditor = Arc::new(Auditor {
            authors: Authors::new(dir.join("authors"), identity),
            audit_log,
            views: member.views.clone(),
            log: log.clone(),
            prompt_until: AtomicU64::new(0),
        });
        let view = member.views.load();
        auditor.authors.add_bound(view.revision, unix_ms());
        if let Some(audit_log) = &auditor.audit_log {
            audit_log.skip_to(view.applied_index);
        }
        shared.set_wall_clock(clock.now(), unix_ms());
        let weak = Arc::downgrade(&auditor);
        let shared = Arc::downgrade(&shared);
        std::thread::Builder::new()
            .name("wall-clock".into())
            .spawn(move || follow_clock(&weak, &shared, clock))?;
        Ok(auditor)
    }

    /// Records an entry. This runs on the apply stage's thread, and only touches memory.
    pub fn applied(&self, change: &Change<'_>) {
        let proposal = Proposal::of(change.entry);
        if let Some(revision) = change.revision() {
            self.authors.add(revision, &proposal, || {
                let unix_ms = unix_ms();
                let is_prompt = unix_ms < self.prompt_until.load(Ordering::Relaxed);
                Seen { unix_ms, is_prompt }
            });
        }
        if let Some(audit_log) = &self.audit_log {
            audit_log.change(change, &proposal);
        }
    }

    /// Records that a snapshot has replaced the entries up to `index`.
    pub fn installed(&self, index: LogIndex, revision: types::Revision) {
        self.prompt_until.store(0, Ordering::Relaxed);
        self.authors.add_bound(revision, unix_ms());
        if let Some(audit_log) = &self.audit_log {
            audit_log.skip_to(index);
        }
    }

    /// Call this before the data file commits, since its entries won't be applied again after a crash.
    pub fn before_commit(&self, chores: &member::Chores) {
        let flushed = self.authors.flush(self.views.load().compact_revision);
        chores.report("record the authors of new revisions", &flushed, &self.log);
        if let Some(audit_log) = &self.audit_log {
            audit_log.wait_for_sync();
        }
    }

    /// Records a call of a client, if it is of interest.
    pub fn called(
        &self,
        client: &usage_stats::Client,
        method: Method,
        request: &[u8],
        result: Result<&[u8], &Status>,
    ) {
        let Some(audit_log) = &self.audit_log else { return };
        let outcome = match result {
            Err(status) if is_refusal(status) => Outcome::Refused(&status.message),
            _ if !audit_log.wants(method) => return,
            Err(status) => Outcome::Failed(&status.message),
            Ok(response) => Outcome::Done(response),
        };
        let may_reveal_password = method == Method::Authenticate && !self.names_user(request);
        audit_log.call(&Call {
            name: None,
            method,
            request: if may_reveal_password { &[] } else { request },
            user: &client.user,
            address: client.address,
            outcome,
        });
    }

    /// Whether a login is for an existing user. Any other name may be a password that was typed into the wrong field.
    fn names_user(&self, login: &[u8]) -> bool {
        // The login may be malformed, so we look for its name instead of decoding an `AuthenticateRequest`.
        const NAME: u64 = 1;
        let names = state_machine::author::fields(login).filter(|(field, ..)| *field == NAME);
        let Some((_, _, name)) = names.last() else {
            return false;
        };
        let view = self.views.load();
        state_machine::Shared::of(&view).is_some_and(|shared| shared.auth.roles_of(name).is_ok())
    }
}

fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code,
        Code::PermissionDenied | Code::Unauthenticated | Code::ResourceExhausted
    ) || [
        error::AUTH_FAILED,
        error::USER_EMPTY,
        error::USER_NOT_FOUND,
        error::AUTH_OLD_REVISION,
        error::NO_PASSWORD_USER,
    ]
    .contains(status)
}

/// Keeps the member's stamps in step with the system's clock, which may be set at any time. It also notices when the
/// member is frozen or cut off, because it then applies the entries of etcd long after they were written.
fn follow_clock(auditor: &Weak<Auditor>, shared: &Weak<Shared>, clock: Clock) {
    let mut good_ticks = 0;
    let mut last_caught_up = unix_ms();
    while let Some((auditor, shared)) = auditor.upgrade().zip(shared.upgrade()) {
        let now = unix_ms();
        shared.set_wall_clock(clock.now(), now);
        let is_caught_up = shared.is_ready()
            && shared.availability() == Availability::Available
            && shared.raft_status.committed() <= shared.applied() + BACKLOG_MAX;
        let is_good = is_caught_up && now.abs_diff(last_caught_up) < TICK_GAP_MAX_MS;
        if is_caught_up {
            last_caught_up = now;
        }
        good_ticks = if is_good {
            GOOD_TICKS_MIN.min(good_ticks + 1)
        } else {
            0
        };
        let until = if good_ticks == GOOD_TICKS_MIN {
            now + TICK_GAP_MAX_MS
        } else {
            0
        };
        auditor.prompt_until.store(until, Ordering::Relaxed);
        if let Some(audit_log) = &auditor.audit_log {
            audit_log.check_output();
        }
        let log = &auditor.log;
        shared
            .chores
            .report("write the server log", &log.last_write(), log);
        drop((auditor, shared));
        std::thread::sleep(TICK);
    }
}
