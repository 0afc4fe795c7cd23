//! One run of `mainstay recover`: it gathers the facts, plans what to do or refuses, and carries out the plan.
//!
//! `probe` looks for running members, `sources` reads backups, `losses` notices data that only the backups still have,
//! and `staging` writes the new files. `by_hand` and `rejoin` are the commands for a single member. `findings` describes what
//! we saw, and `advice` says what to do next.
//!
//! Access to the backup target is blocking, so all of this runs outside the async runtime, and enters it only for
//! requests to members.

mod advice;
mod by_hand;
mod findings;
mod losses;
mod probe;
mod rejoin;
mod sources;
mod staging;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use backup::Moment;
use config::Config;
use fence::{Fence, Standing};
use installation::Installation;
use tokio::runtime::Runtime;
use types::{ClusterId, Lookup};

pub use self::findings::Summary;
pub use self::rejoin::Rejoin;
use self::sources::Sources;
use crate::decision::{Answers, Plan, Purpose, Situation};
use crate::error::Error;
use crate::exchange::Directories;
use crate::local::{Files, Local};
use crate::new_cluster::NewCluster;
use crate::refusal::Refusal;
use crate::restore::Unfinished;
use crate::state_file;

/// How long a server that is waiting without data may take to make way for us, and how often we look.
const MAKE_WAY_MAX: Duration = Duration::from_secs(10);
const LOCK_PAUSE: Duration = Duration::from_millis(100);

/// The peer URL of a member that has been given none.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// One run of the command. Call [`Recovery::plan`], show the result to the operator, and pass it to
/// [`Recovery::carry_out`]. If either fails, [`Recovery::advice`] says what to do.
pub struct Recovery<'a> {
    options: &'a Options,
    /// The member's settings, where they come from, and how the member is stopped and started.
    installation: &'a Installation,
    runtime: &'a Runtime,
    observer: &'a dyn Fn(Event<'_>),
    dirs: Directories,
    /// The locked data directory, once it exists. The lock keeps out other runs of this command.
    lock: Option<File>,
    seen: Situation,
    /// The client URLs in the member list of each peer that has a leader, by its peer URL.
    listed_urls: BTreeMap<String, Vec<String>>,
    sources: Sources,
}

/// What the operator has asked for.
pub struct Options {
    /// Where the member's data should come from.
    pub goal: Goal,
    /// Whether the plan will only be shown. Members may then still be running, so that plan can't be carried out.
    pub is_dry_run: bool,
    /// Whether this member may rejoin a cluster that lacks some of its writes, or be repaired although that may lose some.
    pub accepts_loss: bool,
    /// Whether the new cluster is a copy or a replacement, if the operator has said so.
    pub purpose: Option<Purpose>,
    /// URLs of old members where another program answers now.
    pub unrelated_urls: Vec<String>,
    /// The URL of the backup target, unless there is none or it should be ignored.
    pub backup_target: Option<String>,
    /// The hexadecimal ID of the cluster whose backups to use, instead of the member's own.
    pub backup_cluster: Option<String>,
    /// The file with the private keys for encrypted backups.
    pub key_file: Option<String>,
    /// How to connect to members. Its endpoints are probed in addition to the URLs that we find ourselves.
    pub client: client::Config,
    /// Whether the TLS settings in `client` were given on purpose. Otherwise, we use the member's certificates.
    pub has_client_tls: bool,
    /// How long to wait for each response.
    pub timeout: Duration,
}

/// Where the member's data should come from.
#[derive(Debug, PartialEq, Eq)]
pub enum Goal {
    /// The member's own files or the backup target, whichever has more.
    Newest,
    /// A point in time in the backup target.
    Moment(Moment),
    /// The backup with this ID or name.
    Backup(String),
    /// A snapshot or a data file.
    Snapshot(PathBuf),
    /// The running cluster at these client URLs, or at those of the other members if the list is empty.
    Rejoin(Vec<String>),
}

/// Something that the operator should see while a recovery is at work.
pub enum Event<'a> {
    /// A finding, and before it what it is about, such as a member's name or "Backup".
    Finding(&'a str, &'a str),
    /// A line of text between the findings.
    Text(&'a str),
    /// A problem that doesn't stop the recovery.
    Warning(&'a str),
    /// A long step has advanced.
    Progress {
        /// The name of the step.
        step: &'static str,
        /// The bytes done since the last event.
        bytes: u64,
        /// The bytes of the whole step.
        total: u64,
    },
}

/// What a recovery will do.
#[derive(Debug)]
pub enum Action {
    /// Replace the old cluster with a new one, whose only member is on this machine.
    Replace(Plan),
    /// Set the member's files aside, so that it can join a running cluster.
    Rejoin(Rejoin),
    /// Finish a swap of files that an interrupted run had already committed.
    Resume,
}

/// What a recovery has done.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The directories that hold the member's old files.
    pub old_directories: Vec<PathBuf>,
    /// Where the damaged data file is after a repair.
    pub damaged_file: Option<PathBuf>,
    /// The new cluster, if this run has made one.
    pub new_cluster: Option<NewCluster>,
    /// What the operator should do now, line by line.
    pub next_steps: Vec<String>,
}

/// Whether a [`Recovery`] is examining or changing this data directory.
pub fn is_at_work(data_dir: &Path) -> bool {
    File::open(data_dir).is_ok_and(|dir| matches!(dir.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

impl<'a> Recovery<'a> {
    /// Prepares a recovery of the installed member, without looking at anything yet.
    pub fn new(
        installation: &'a Installation,
        options: &'a Options,
        runtime: &'a Runtime,
        observer: &'a dyn Fn(Event<'_>),
    ) -> Recovery<'a> {
        let config = &installation.config;
        Recovery {
            options,
            installation,
            runtime,
            observer,
            dirs: Directories {
                disk: disk::RealDisk::shared(),
                data: config.data_dir.clone(),
                wal: config.wal_dir.clone(),
            },
            lock: None,
            seen: Situation {
                peer_urls: config
                    .initial_advertise_peer_urls
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                unrelated_urls: options.unrelated_urls.clone(),
                backup_is_selected: options.goal != Goal::Newest,
                purpose: options.purpose,
                has_target: options.backup_target.is_some() || config.backup.is_some(),
                is_preview: options.is_dry_run,
                ..Situation::default()
            },
            listed_urls: BTreeMap::new(),
            sources: Sources::default(),
        }
    }

    /// What we have observed so far.
    pub fn situation(&self) -> &Situation {
        &self.seen
    }

    /// Examines the member's files, the other members and the backups, and decides what to do. This changes nothing,
    /// except that `rejoin` finishes an interrupted swap. The member can't start until the recovery is dropped.
    pub fn plan(&mut self) -> Result<Action, Error> {
        if let Some(action) = self.examine()? {
            return Ok(action);
        }
        if let Goal::Rejoin(_) = self.options.goal {
            let plan = self.plan_rejoin()?;
            if self.options.is_dry_run {
                self.rehearse(|_, dirs| dirs.stage_join())?;
            }
            return Ok(Action::Rejoin(plan));
        }
        self.prefer_repair()?;
        let planned = self.plan_new_cluster();
        self.show_observations();
        if planned.is_err() {
            if self.only_needs_snapshot_files_repaired()? {
                return Err(Refusal::Repairable.into());
            }
            self.show_finished_recovery();
        }
        let plan = planned?;
        self.check_settings()?;
        if self.options.is_dry_run && self.seen.local.files != Files::InUse {
            self.rehearse(|this, dirs| this.stage(&plan, dirs).map(drop))?;
        }
        Ok(Action::Replace(plan))
    }

    /// Locks and reads the member's files. Returns [`Action::Resume`] if an interrupted run has to be finished first.
    fn examine(&mut self) -> Result<Option<Action>, Error> {
        if self.config().journal.is_some() || crate::check::is_journal_cache(&self.dirs.data) {
            return Err(Refusal::Journal.into());
        }
        self.show("Settings", format!("from {}", self.installation.origin));
        self.lock()?;
        if !Unfinished::is_in(&self.dirs.data) && self.dirs.is_committed()? {
            if self.options.is_dry_run {
                return Err(Refusal::Interrupted.into());
            }
            if !matches!(self.options.goal, Goal::Rejoin(_)) {
                return Ok(Some(Action::Resume));
            }
            // If that run has made a new cluster, it must now be set aside like any other, instead of being started.
            for old in self.finish()? {
                self.show(
                    "Here",
                    format!("An interrupted run has set files aside in {}.", old.display()),
                );
            }
        }
        self.read_local()?;
        self.await_waiting_server()?;
        self.show_local();
        self.check_data_dir()?;
        self.check_wal_dir()?;
        Ok(None)
    }

    /// Takes the operator's answer if the situation [lacks a purpose](Situation::lacks_purpose), and returns the new plan.
    pub fn set_purpose(&mut self, purpose: Purpose) -> Result<Action, Error> {
        self.seen.purpose = Some(purpose);
        Ok(Action::Replace(self.seen.plan()?))
    }

    /// Does what [`Recovery::plan`] has returned.
    ///
    /// # Panics
    /// In a dry run.
    pub fn carry_out(&mut self, action: &Action, answers: &Answers) -> Result<Outcome, Error> {
        assert!(!self.options.is_dry_run, "a dry run tolerates running members");
        match action {
            Action::Replace(plan) => self.make_new_cluster(plan, answers),
            Action::Rejoin(plan) => self.rejoin(plan, answers),
            Action::Resume => self.resume(),
        }
    }

    fn make_new_cluster(&mut self, plan: &Plan, answers: &Answers) -> Result<Outcome, Error> {
        if self.seen.lacks_purpose() {
            return Err(Refusal::NoPurpose.into());
        }
        plan.accept(answers)?;
        let (cluster, advice) = self.with_staging(|this| {
            let staged = this.stage(plan, &this.dirs.clone())?;
            this.check_again(plan)?;
            this.commit()?;
            Ok(staged)
        })?;
        let old_directories = self.finish()?;
        self.fence_old_clusters(cluster.id, plan);
        Ok(Outcome {
            old_directories,
            new_cluster: Some(cluster),
            next_steps: self.steps_for_new_cluster(cluster.id, plan.is_copy, &advice),
            ..Outcome::default()
        })
    }

    fn rejoin(&mut self, plan: &Rejoin, answers: &Answers) -> Result<Outcome, Error> {
        plan.accept(answers)?;
        // This reads the old data file, which the commit closes.
        let mut next_steps = Vec::from_iter(self.login_step());
        self.with_staging(|this| {
            this.dirs.stage_join()?;
            this.commit()
        })?;
        let old_directories = self.finish()?;
        next_steps.extend(self.steps_to_join(&plan.urls));
        Ok(Outcome {
            old_directories,
            next_steps,
            ..Outcome::default()
        })
    }

    fn resume(&mut self) -> Result<Outcome, Error> {
        let old_directories = self.finish()?;
        self.read_local()?;
        Ok(Outcome {
            old_directories,
            next_steps: self.steps_after_resuming()?,
            ..Outcome::default()
        })
    }

    fn plan_new_cluster(&mut self) -> Result<Plan, Error> {
        // Probe first, so that we notice a running cluster before downloading anything.
        self.probe();
        if let Err(refusal) = self.seen.check_stopped() {
            self.look_for_losses();
            return Err(refusal.into());
        }
        self.read_sources()?;
        // The backup may list members that we didn't know of.
        self.probe();
        let planned = self.seen.plan();
        self.check_losses(&planned)?;
        Ok(planned?)
    }

    /// Says which clusters the new one replaces: the one whose data it gets, that cluster's earlier replacements, and the one
    /// on this machine. Whatever they have replaced stays so.
    fn standing(&self, plan: &Plan) -> Standing {
        if plan.is_copy {
            let mut standing = Standing::default();
            standing.is_copy = true;
            return standing;
        }
        let local = self.seen.local.cluster_id;
        let all = [plan.cluster_id].into_iter().chain(local);
        let mut standing = Standing::replacing(all.chain(self.seen.replacements.iter().copied()));
        if let Some((id, fence)) = local.zip(self.stored_fence()) {
            standing.inherit(fence.standing.records(id));
            standing.is_copy = fence.standing.is_copy && self.restores_own_cluster();
        }
        standing.inherit(self.sources.earlier_records.iter().copied());
        standing
    }

    /// Tells the old clusters, through the backup target, that they have been replaced.
    fn fence_old_clusters(&self, new_id: ClusterId, plan: &Plan) {
        let Some(old) = &self.sources.archive else { return };
        if let Err(error) = old.location.archive(new_id.0).write_records(&self.standing(plan)) {
            self.warn(format!(
                "The replacement isn't recorded in the target, and the new member will do that once it can: {error}"
            ));
        }
    }

    /// Whether an earlier run has made a copy here. We go by the stored standing, because this run may have other flags.
    fn has_made_copy(&self) -> bool {
        self.stored_fence().is_some_and(|fence| fence.standing.is_copy)
    }

    /// The old member's fence. If it can't be read, we only lose its permission to skip checks.
    fn stored_fence(&self) -> Option<Fence> {
        let path = state_file::of_fence(&self.dirs.data, self.seen.local.member_id?);
        match state_file::read(&*self.dirs.disk, &path) {
            Lookup::Found(fence) => Some(fence),
            Lookup::Absent | Lookup::Unknown(_) => None,
        }
    }

    /// Checks that the plan still holds, because members may have come back while we were prompting or copying.
    fn check_again(&mut self, plan: &Plan) -> Result<(), Error> {
        self.check_target_again()?;
        self.seen.probes.clear();
        self.probe();
        let was_empty = self.seen.local.files == Files::Empty;
        if was_empty {
            self.read_local()?;
        }
        let is_empty = self.seen.local.files == Files::Empty;
        if self.seen.plan()? != *plan || is_empty != was_empty {
            return Err(Refusal::Changed.into());
        }
        Ok(())
    }

    /// Finishes a committed swap, and returns the directories that hold the old files.
    fn finish(&self) -> Result<Vec<PathBuf>, Error> {
        let old = self
            .dirs
            .finish()
            .map_err(|error| Error::Finish(Box::new(error)))?;
        old.iter().for_each(|dir| self.hand_over(dir));
        // The doubts were about the old files. Those that name the old member stay, in case its files are put back.
        let is_settled = |doubt: &doubts::Doubt| {
            !matches!(doubt, doubts::Doubt::Outvoted(_) | doubts::Doubt::Disputed { .. })
        };
        let _ = doubts::remove(&*self.dirs.disk, &self.dirs.data, is_settled);
        Ok(old)
    }

    fn lock(&mut self) -> Result<(), Error> {
        if self.lock.is_some() {
            return Ok(());
        }
        let path = &self.dirs.data;
        let dir = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened.map_err(|error| Error::Lock(path.clone(), error))?,
        };
        // Fail only if another process holds the lock. We ignore other errors, because some network file systems can't
        // lock a directory, and that must not prevent a recovery.
        let fails_to_lock = || matches!(dir.try_lock(), Err(TryLockError::WouldBlock));
        // `is_at_work` holds the lock for a moment, so try twice. Locking again does no harm if we have the lock.
        if fails_to_lock() {
            thread::sleep(LOCK_PAUSE);
        }
        if fails_to_lock() {
            return Err(Refusal::OtherRecovery(path.clone()).into());
        }
        self.lock = Some(dir);
        Ok(())
    }

    /// Waits until a server without data has noticed our lock, and has let go of its empty data file.
    fn await_waiting_server(&mut self) -> Result<(), Error> {
        let is_waiting = |local: &Local| local.files == Files::InUse && local.cluster_id.is_none();
        let deadline = Instant::now() + MAKE_WAY_MAX;
        while self.config().auto_cluster.is_some()
            && is_waiting(&self.seen.local)
            && Instant::now() < deadline
        {
            thread::sleep(LOCK_PAUSE);
            self.read_local()?;
        }
        Ok(())
    }

    fn read_local(&mut self) -> Result<(), Error> {
        if Unfinished::is_in(&self.dirs.data) {
            self.show(
                "Here",
                "A 'snapshot restore' into this directory was interrupted. You can also run that again.",
            );
            return Ok(());
        }
        let observer = self.observer;
        let step = "checking";
        let total = self.dirs.data_file().metadata().map_or(0, |file| file.len());
        let mut progress = |bytes| observer(Event::Progress { step, bytes, total });
        self.seen.local = Local::read(&self.dirs, &mut self.seen.members, &mut progress)?;
        self.seen.cluster_id = self.seen.cluster_id.or(self.seen.local.cluster_id);
        Ok(())
    }

    /// Fails if there is a data file but no WAL directory, which suggests that the operator forgot `--wal-dir`. The
    /// overlooked WAL would have writes that the data file lacks, and could later bring the old member back.
    fn check_wal_dir(&self) -> Result<(), Refusal> {
        let wal_dir = self.dirs.wal_dir();
        let local = &self.seen.local;
        let joins = self.config().auto_cluster.is_some()
            || !self.config().join.endpoints.is_empty()
            || matches!(self.options.goal, Goal::Rejoin(_));
        // A server that was waiting to join its cluster leaves a data file without any data.
        let is_blank = local.db.is_some() && local.applied() == types::LogIndex::ZERO && joins;
        if local.files != Files::InUse && self.dirs.data_file().exists() && !is_blank && !wal_dir.exists() {
            return Err(Refusal::NoWalDir(wal_dir));
        }
        Ok(())
    }

    /// Fails if `--data-dir` points one directory level above or below the member's real data directory. The old member
    /// would otherwise keep its data, and could later form a quorum with other old members.
    fn check_data_dir(&self) -> Result<(), Refusal> {
        if self.seen.local.files != Files::Empty {
            return Ok(());
        }
        if self.dirs.data.join("snap/db").exists() {
            return Err(Refusal::InsideDataDir(self.dirs.data.clone()));
        }
        if let Some(path) = self.dirs.nested_data_dir() {
            return Err(Refusal::AboveDataDir(path));
        }
        Ok(())
    }

    /// Fails if the command seems to be running without the member's settings, because it would then use the wrong
    /// directory or store a wrong peer URL. Also rejects `--force-new-cluster`, and directories that we can't exchange.
    fn check_settings(&self) -> Result<(), Refusal> {
        let urls = &self.seen.peer_urls;
        if self.config().force_new_cluster {
            return Err(Refusal::ForceNewCluster);
        }
        if let Some(dir) = self.dirs.immovable() {
            return Err(Refusal::MountPoint(dir));
        }
        if urls == &[DEFAULT_PEER_URL] && !self.seen.members.iter().any(|member| member.peer_urls == *urls) {
            return Err(Refusal::NoPeerUrl);
        }
        Ok(())
    }

    fn config(&self) -> &'a Config {
        &self.installation.config
    }

    fn own_client_urls(&self) -> Vec<String> {
        let urls = &self.config().advertise_client_urls;
        urls.iter().map(ToString::to_string).collect()
    }

    fn show(&self, subject: &str, text: impl Display) {
        (self.observer)(Event::Finding(subject, &text.to_string()));
    }

    fn warn(&self, text: impl Display) {
        (self.observer)(Event::Warning(&text.to_string()));
    }

    fn progress(&self, step: &'static str, bytes: u64, total: u64) {
        (self.observer)(Event::Progress { step, bytes, total });
    }
}
