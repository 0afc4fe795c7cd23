//! Runs a member's [`Fence`]: stores it, and puts it into effect.
//!
//! The evidence comes from `auto_cluster` and from `backups`, through [`Fencing::update`].

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use config::Config;
use disk::Disk;
use fence::{Fence, Reason, Standing};
use logging::Log;
use member::Shared;
use mutex::lock;
use recovery::state_file;
use types::{Lookup, MemberId};

/// How long a starting member keeps its clients waiting for its first look at the backup target and at its peers.
pub const FIRST_LOOK_MAX: Duration = Duration::from_millis(2500);

/// The header of the peer endpoint `/version` through which a leader and its followers share what they have read in the target.
pub const STANDING_HEADER: &str = "x-mainstay-standing";

pub struct Fencing {
    /// See [`fence::Position::process`].
    pub process: u64,
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The command that lifts the fence.
    command: String,
    /// Only members with `--auto-cluster` can tell their cluster from another one with the same ID.
    is_auto_cluster: bool,
    has_read_target: AtomicBool,
    log: Log,
    fence: Mutex<Fence>,
    /// What the file holds. It has its own lock, so that a hung disk doesn't block those who read `fence`.
    stored: Mutex<Fence>,
    logged: Mutex<Option<Reason>>,
}

impl Fencing {
    /// Reads the stored fence, and puts it into effect.
    ///
    /// # Errors
    /// If the file exists but can't be read.
    pub fn open(
        config: &Config,
        disk: &Arc<dyn Disk>,
        shared: &Arc<Shared>,
        log: &Log,
    ) -> Result<Arc<Fencing>, String> {
        let path = state_file::of_fence(&config.data_dir, shared.member_id);
        let stored: Fence = match state_file::read(&**disk, &path) {
            Lookup::Found(fence) => fence,
            Lookup::Absent => Fence::default(),
            Lookup::Unknown(reason) => {
                return Err(format!(
                    "{reason}. This file says whether another cluster has replaced this member's. If none has, delete it"
                ));
            }
        };
        let mut fence = stored.clone();
        fence.standing.note_evicted(&shared.evicted);
        match &config.auto_cluster {
            Some(settings) if settings.restore => {
                fence.unconfirmed = Some("it hasn't responded yet".to_owned())
            }
            Some(_) => {}
            None => fence.rivals.clear(),
        }
        shared.set_fenced(fence.reason().is_some());
        let endpoint = config
            .advertise_client_urls
            .first()
            .filter(|_| !shared.member_id.is_replica())
            .map(|url| format!(" --endpoints={url}"));
        Ok(Arc::new(Fencing {
            process: RandomState::new().hash_one(()),
            shared: shared.clone(),
            disk: disk.clone(),
            path,
            command: format!("mainstay recover --keep{}", endpoint.unwrap_or_default()),
            is_auto_cluster: config.auto_cluster.is_some(),
            has_read_target: AtomicBool::new(false),
            log: log.clone(),
            logged: Mutex::new(fence.unconfirmed.clone().map(Reason::Unconfirmed)),
            fence: Mutex::new(fence),
            stored: Mutex::new(stored),
        }))
    }

    pub fn current(&self) -> Fence {
        lock(&self.fence).clone()
    }

    /// Changes the fence. This may wait for the disk, but the change is in effect by then.
    pub fn update<T>(&self, change: impl FnOnce(&mut Fence) -> T) -> T {
        let mut fence = lock(&self.fence);
        let result = change(&mut fence);
        self.shared.set_fenced(fence.reason().is_some());
        self.announce(fence.reason());
        drop(fence);
        let mut stored = lock(&self.stored);
        let wanted = Fence {
            unconfirmed: None,
            has_old_majority: false,
            ..self.current()
        };
        // On a full disk, the fence stays in effect, and the next update tries again.
        if wanted != *stored && state_file::write(&*self.disk, &self.path, &wanted).is_ok() {
            *stored = wanted;
        }
        result
    }

    /// Takes note of what the backup target says.
    pub fn note_target(&self, standing: &Standing) {
        let is_first = !self.has_read_target.swap(true, Ordering::SeqCst);
        self.update(|fence| {
            fence.standing.merge(standing);
            // A cluster that hasn't served yet loses nothing by waiting for its peers, and must not add to the backups
            // of the one that was kept.
            let must_wait = self.is_auto_cluster
                && fence.standing.is_passed_over(self.shared.cluster_id)
                && (is_first || fence.unconfirmed.is_some());
            fence.unconfirmed =
                must_wait.then(|| "it only says that one cluster with this ID was kept".to_owned());
        });
    }

    fn is_voter(&self, id: MemberId) -> bool {
        let members = &self.shared.cluster_info().members;
        members.iter().any(|member| member.id == id && !member.is_learner)
    }

    /// Call this when the wait for the first look is over. Until then, an unconfirmed start is normal and isn't logged.
    pub fn end_first_look(&self) {
        lock(&self.logged).take_if(|reason| matches!(reason, Reason::Unconfirmed(_)));
        self.update(|_| ());
    }

    fn announce(&self, reason: Option<Reason>) {
        match (
            std::mem::replace(&mut *lock(&self.logged), reason.clone()),
            reason,
        ) {
            (before, now) if before == now => {}
            (Some(Reason::Unconfirmed(_)), Some(Reason::Unconfirmed(_))) => {}
            (_, None) => self.log.info("this member accepts writes").emit(),
            (_, Some(reason)) => {
                let advice = format!(
                    "its data is unchanged, and 'mainstay doctor' shows your choices. Only if you are sure that this is \
                     the cluster to keep, run '{}'{}",
                    self.command,
                    if self.shared.member_id.is_replica() {
                        " against a voter"
                    } else {
                        ""
                    }
                );
                self.log
                    .error("this member refuses writes")
                    .show("reason", reason)
                    .text("advice", advice)
                    .emit();
            }
        }
    }

    /// Carries out `mainstay recover --keep`, and returns why the member was fenced, if it was.
    ///
    /// # Errors
    /// If this member has no quorum. Keeping its cluster would fence the other one, and leave none that accepts writes.
    /// Also if it has no vote, or if the other cluster may be somebody else's.
    pub fn keep(&self) -> Result<Option<Reason>, &'static str> {
        if !self.shared.is_ready() || self.shared.raft_status.leader() == MemberId::NONE {
            return Err(
                "this member has no quorum; start the other members of its cluster, or stop all members and run \
                        'mainstay recover' on its machine",
            );
        }
        if !self.is_voter(self.shared.member_id) {
            return Err("this member has no vote; run the command with the endpoint of a voter");
        }
        if self.current().has_unrelated_rival() {
            return Err(
                "the --auto-cluster list leads to a member of a working cluster that has nothing to do with this one, and \
                 which this command would stop; correct the list, or stop that member first",
            );
        }
        Ok(self.update(|fence| {
            let reason = fence.reason();
            self.log
                .warn("an operator has chosen to keep this cluster")
                .emit();
            let twin = (self.is_auto_cluster && !fence.has_old_majority).then_some(self.shared.cluster_id);
            match reason {
                // The operator only wants to start without the target, and may not know of any other cluster.
                Some(Reason::Unconfirmed(_)) => fence.unconfirmed = None,
                _ => fence.keep(twin, crate::clock::unix_ms()),
            }
            reason
        }))
    }

    /// The value of [`STANDING_HEADER`].
    pub fn header(&self) -> String {
        serde_json::json!([
            self.shared.cluster_id,
            self.shared.member_id,
            self.current().standing
        ])
        .to_string()
    }

    /// Takes another member's [`STANDING_HEADER`], if we exchange Raft messages with it. This never waits for the disk.
    pub fn hear(self: &Arc<Self>, header: &str) {
        let Ok((cluster_id, sender, mut theirs)) = serde_json::from_str::<(u64, MemberId, Standing)>(header)
        else {
            return;
        };
        let is_peer = cluster_id == self.shared.cluster_id && self.shared.active_since(sender).is_some();
        // Two clusters with the same ID can share a learner, so it can't tell us that ours is the one that was kept.
        if !self.is_voter(sender) {
            theirs.replaces.remove(&cluster_id);
        }
        let mut merged = self.current().standing;
        merged.merge(&theirs);
        // The sender repeats its news, so we can skip it while a thread is still storing the previous news.
        if is_peer && merged != self.current().standing && self.stored.try_lock().is_ok() {
            let this = self.clone();
            let _ =
                std::thread::Builder::new().spawn(move || this.update(|fence| fence.standing.merge(&theirs)));
        }
    }

    /// Updates the explanation of an unconfirmed start. This never waits for the disk.
    pub fn note_unreadable_target(&self, error: String) {
        if let Some(why) = &mut lock(&self.fence).unconfirmed {
            *why = error;
        }
    }
}
