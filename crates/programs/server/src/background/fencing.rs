//! Runs a member's [`Fence`]: stores it, and puts it into effect.
//!
//! The evidence comes from `auto_cluster` and from `backups`, through [`Fencing::update`].

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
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
    log: Log,
    fence: Mutex<Fence>,
    /// What the file holds. It has its own lock, so that a hung disk doesn't block those who read `fence`.
    stored: Mutex<Fence>,
    /// The reason that we last logged, so that each change is logged once.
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
        fence.note_forced(&shared.evicted);
        if let Some(settings) = &config.auto_cluster {
            let info = shared.cluster_info();
            let voters = info.members.iter().filter(|member| !member.is_learner);
            fence.note_voters(voters.map(|voter| voter.id), settings.list.len());
            fence.has_list = true;
        }
        let endpoint = config
            .advertise_client_urls
            .first()
            .map(|url| format!(" --endpoints={url}"));
        let this = Arc::new(Fencing {
            process: RandomState::new().hash_one(()),
            shared: shared.clone(),
            disk: disk.clone(),
            path,
            command: format!("mainstay unfence{}", endpoint.unwrap_or_default()),
            log: log.clone(),
            logged: Mutex::default(),
            fence: Mutex::new(fence),
            stored: Mutex::new(stored),
        });
        // An empty update puts the fence into effect and stores it. That can't wait, because a forced removal is only
        // in the log until the next snapshot.
        this.update(|_| ());
        Ok(this)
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
        let wanted = self.current();
        // On a full disk, the fence stays in effect, and the next update tries again.
        if wanted != *stored && state_file::write(&*self.disk, &self.path, &wanted).is_ok() {
            *stored = wanted;
        }
        result
    }

    fn announce(&self, reason: Option<Reason>) {
        let previous = std::mem::replace(&mut *lock(&self.logged), reason);
        if previous == reason {
            return;
        }
        match reason {
            None => self.log.info("this member accepts writes").emit(),
            Some(reason) => {
                let advice = format!(
                    "its data is unchanged, and 'mainstay doctor' shows your choices. Only if you are sure that this is \
                     the cluster to keep, run '{}'",
                    self.command
                );
                let line = self.log.error("this member refuses writes");
                line.show("reason", reason).text("advice", advice).emit();
            }
        }
    }

    /// Carries out `mainstay unfence`, and returns why the member was fenced, if it was.
    pub fn lift(&self) -> Option<Reason> {
        self.update(|fence| {
            let reason = fence.reason()?;
            self.log.warn("an operator has lifted the fence").emit();
            fence.lift();
            Some(reason)
        })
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
        let Ok((cluster_id, sender, theirs)) = serde_json::from_str::<(u64, MemberId, Standing)>(header)
        else {
            return;
        };
        let is_peer = cluster_id == self.shared.cluster_id && self.shared.active_since(sender).is_some();
        let mut merged = self.current().standing;
        merged.merge(&theirs);
        // The sender repeats its news, so we can skip it while a thread is still storing the previous news.
        if is_peer && merged != self.current().standing && self.stored.try_lock().is_ok() {
            let this = self.clone();
            let _ =
                std::thread::Builder::new().spawn(move || this.update(|fence| fence.standing.merge(&theirs)));
        }
    }
}
