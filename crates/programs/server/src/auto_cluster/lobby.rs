//! Where a server without data waits until its [`Newcomer`] lets it start.
//!
//! No member exists yet, so a [`StandIn`] replies to the other members' questions.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use auto_cluster::{Action, Empty, Newcomer, Start, Target};
use client::page::WAITING;
use config::AutoCluster;
use disk::{Disk, Lock, Open};
use listener::Listener;
use logging::Log;
use member::Join;
use mutex::lock;
use rafthttp::{Dialer, HttpResponse};
use recovery::state_file;
use types::{Lookup, MemberId};

use super::record::Record;
use super::{ListWatcher, Reasons, directories, restore, wire};
use crate::bootstrap::{self, StandIn, StartError, Waiter};

/// The pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(250);
/// The additional pause after a look at the backup target, which may be charged by the request.
const TARGET_PAUSE: Duration = Duration::from_secs(1);
/// The additional pause after a restore has failed.
const RESTORE_PAUSE: Duration = Duration::from_secs(15);
/// How far systemd's start timeout is extended after each round.
const START_EXTENSION: Duration = Duration::from_secs(120);

/// The parts of a starting server that the wait needs.
pub struct Lobby<'a> {
    pub given: &'a config::Config,
    pub settings: &'a AutoCluster,
    pub backups: Option<&'a backup::Settings>,
    pub disk: &'a Arc<dyn Disk>,
    pub dialer: &'a Dialer,
    /// The server's listeners. They are already bound, but nothing else accepts connections on them yet.
    pub listeners: &'a [Listener],
    pub log: &'a Log,
}

/// The state that the stand-in server shares with the waiting thread.
struct Waiting {
    newcomer: Mutex<Newcomer>,
    since: Instant,
}

impl Waiter for Waiting {
    fn reason(&self) -> String {
        match lock(&self.newcomer).note() {
            "" => "it has only just started".to_owned(),
            note => note.to_owned(),
        }
    }

    fn reply(&self, question: &[u8]) -> Option<HttpResponse> {
        Some(wire::respond(question, |asker| {
            lock(&self.newcomer).reply(asker, self.since.elapsed())
        }))
    }

    fn handle_raft_request(&self, peer_urls: &[u8]) {
        let name = format!("the member at {}", peer_urls.escape_ascii());
        lock(&self.newcomer).handle_raft_request(name, self.since.elapsed());
    }
}

impl Lobby<'_> {
    /// Takes the place of [`bootstrap::before_opening`]. Returns at once if the member has a WAL. Otherwise it blocks
    /// for as long as it takes, and then stores in `config` how the member has to start.
    ///
    /// # Errors
    /// If the data directory is unusable, or a fixed list doesn't have this member.
    pub fn before_opening(&self, config: &mut member::Config) -> Result<(), StartError> {
        if let Some(backups) = self.backups.filter(|_| self.settings.restore) {
            restore::identities(backups, self.settings).map_err(StartError::Settings)?;
        }
        config.new_cluster = false;
        let must_join = wal::awaits_join(&**self.disk, &config.wal_dir());
        if config.force_new_cluster {
            return Ok(());
        }
        // Treat an unreadable WAL as existing. The error will be reported when the member is opened.
        if !must_join && wal::exists(&**self.disk, &config.wal_dir()).unwrap_or(true) {
            return Ok(());
        }
        if self.settings.file.is_empty() && !self.settings.list.contains_key(&config.name) {
            return Err(StartError::Settings(format!(
                "--auto-cluster has no member called {:?}; add it to the list, or set --name to one of the listed names",
                config.name
            )));
        }
        if let Some(nested) = directories(self.given, self.disk).nested_data_dir() {
            return Err(StartError::Settings(format!(
                "the data directory has no data of its own, but {} has a member's data; set --data-dir \
                 to that, or move it out of the data directory",
                nested.display()
            )));
        }
        member::check_empty(self.disk, config, self.log)?;
        let own = Empty {
            ticket: match Record::read(&**self.disk, &config.data_dir).ticket {
                Some((name, ticket)) if name == config.name => ticket,
                _ => self.draw_ticket()?,
            },
            must_join,
            caller: None,
            target: self.backups.map(|backups| Target {
                url: backups.location.url.clone(),
                backups: None,
            }),
        };
        let (name, url) = (config.name.clone(), self.settings.url.clone());
        let waiting = Arc::new(Waiting {
            newcomer: Mutex::new(Newcomer::new(name, url, own, self.settings.restore)),
            since: Instant::now(),
        });
        self.log
            .info("this member has no data, and is asking the other members whether they have any")
            .emit();
        let stand_in = StandIn::start(self.listeners, waiting.clone(), self.log)?;
        let start = self.wait(&waiting, config);
        drop(stand_in);
        let id = lock(&waiting.newcomer).ticket();
        config.assigned_id = Some(id);
        match start? {
            Some(start) => {
                let path = state_file::of_fence(&config.data_dir, id);
                state_file::write(&**self.disk, &path, &start.fence())
                    .map_err(|error| StartError::Settings(error.to_string()))?;
                self.configure(start, config);
            }
            None if self.given.emulated_is_given => {}
            None => config.line = member::release_line(self.disk, &config.data_dir)?.unwrap_or(config.line),
        }
        Ok(())
    }

    /// Runs rounds until the member may start. Returns `None` if it has restored its files from a backup.
    fn wait(&self, waiting: &Waiting, config: &member::Config) -> Result<Option<Start>, StartError> {
        let (mut list, mut reasons) = (ListWatcher::new(self.settings), Reasons::new());
        let newcomer = || lock(&waiting.newcomer);
        let data_file = self.lock_data_file(config)?;
        let dirs = directories(self.given, self.disk);
        let mut staged: Option<restore::Staged> = None;
        loop {
            let list = list.poll(self.log);
            if list
                .get(&self.given.name)
                .is_some_and(|url| *url != self.settings.url)
            {
                return Err(StartError::Changed("the list has a new peer URL for this member"));
            }
            // A volume may be mounted late, and then we must stop saying that we have no data.
            if !data_file.is_at(&config.db_path()).unwrap_or(false) {
                return Err(StartError::Changed("the data directory has been replaced"));
            }
            let round = newcomer().begin_round(list);
            wire::ask_all(self.dialer, &round.peers, &round.report, &|name, answer| {
                newcomer().handle_answer(round.number, name, answer)
            });
            let here = round.report.list.values().cloned().collect();
            let (mut action, mut pause) = (newcomer().end_round(waiting.since.elapsed()), PAUSE);
            if let (Action::CheckBackups, Some(backups)) = (&action, self.backups) {
                let would_restore = self.settings.restore && newcomer().is_founder();
                let found = restore::look(backups, would_restore.then_some(&here));
                pause += match &found {
                    Lookup::Found(activity) => (activity.interval / 10).clamp(TARGET_PAUSE, RESTORE_PAUSE),
                    Lookup::Absent | Lookup::Unknown(_) => TARGET_PAUSE,
                };
                action = newcomer().handle_backups(found, waiting.since.elapsed());
            }
            // A disk or the old cluster may have come back while we were downloading.
            if action != Action::Restore && staged.take().is_some() {
                let _ = dirs.discard();
            }
            match (action, self.backups) {
                (Action::Start(start), _) => return Ok(Some(start)),
                (Action::DrawTicket, _) => {
                    let ticket = self.draw_ticket()?;
                    newcomer().set_ticket(ticket);
                }
                (Action::Restore, Some(backups)) => {
                    let error = match staged.take().map(|ready| (ready.announce(), ready)) {
                        Some((Ok(()), ready)) => {
                            drop(data_file);
                            return ready.install(&dirs, self.log).map(|()| None);
                        }
                        Some((Err(error), _)) => error.into(),
                        None => match self.stage(waiting, backups, &here) {
                            Ok(ready) => {
                                staged = Some(ready);
                                continue;
                            }
                            Err(error) => error,
                        },
                    };
                    let _ = dirs.discard();
                    self.log
                        .error("cannot restore the cluster from its backups")
                        .error(&error)
                        .emit();
                    newcomer().set_note(format!(
                        "the restore has failed, and will be tried again: {error}"
                    ));
                    pause += RESTORE_PAUSE;
                }
                _ => {}
            }
            let reason = newcomer().note().to_owned();
            logging::notify_systemd_status(&format!("waiting: {reason}"), Some(START_EXTENSION));
            reasons.report(WAITING, &reason, self.log);
            thread::sleep(pause);
        }
    }

    /// Locks the empty data file, which tells `mainstay recover` and other servers that the directory is in use.
    fn lock_data_file(&self, config: &member::Config) -> Result<Arc<dyn disk::File>, StartError> {
        let path = config.db_path();
        let file = self.disk.open(&path, Open::Write);
        match file.and_then(|file| Ok(file.try_lock(Lock::Exclusive)?.then_some(file))) {
            Ok(Some(file)) => Ok(file),
            Ok(None) => Err(member::Error::Locked { path }.into()),
            Err(error) => Err(StartError::Settings(format!(
                "cannot lock {}: {error}",
                path.display()
            ))),
        }
    }

    /// Restores the cluster to the staging directories.
    fn stage(
        &self,
        waiting: &Waiting,
        backups: &backup::Settings,
        here: &BTreeSet<String>,
    ) -> Result<restore::Staged, Box<dyn Error>> {
        let newcomer = || lock(&waiting.newcomer);
        let (reasons, step) = (RefCell::new(Reasons::new()), Cell::new(("", 0)));
        let progress = |what: &'static str, bytes: u64, total: u64| {
            let before = Some(step.get())
                .filter(|(last, _)| *last == what)
                .map(|(_, done)| done);
            let done = before.unwrap_or(0) + bytes;
            step.set((what, done));
            let percent = |bytes: u64| (bytes * 100 / total.max(1)).min(100);
            if before.map(percent) != Some(percent(done)) {
                let note = format!("restoring the backups: {what}, {} %", percent(done));
                logging::notify_systemd_status(&note, Some(START_EXTENSION));
                reasons.borrow_mut().report(WAITING, &note, self.log);
                newcomer().set_note(note);
            }
        };
        let member = state_machine::Member {
            id: newcomer().ticket(),
            name: self.given.name.clone(),
            peer_urls: vec![self.settings.url.clone()],
            ..state_machine::Member::default()
        };
        let dirs = directories(self.given, self.disk);
        restore::stage(backups, self.settings, &dirs, &member, here, &progress)
    }

    /// Draws a ticket and stores it. If it weren't stored, members that all restarted right after the founder had
    /// formed the cluster would no longer belong to it.
    fn draw_ticket(&self) -> Result<MemberId, StartError> {
        let ticket = MemberId(RandomState::new().hash_one(&self.given.name).max(1));
        let mut record = Record::read(&**self.disk, &self.given.data_dir);
        record.ticket = Some((self.given.name.clone(), ticket));
        let written = record.write(&**self.disk, &self.given.data_dir);
        written.map(|()| ticket).map_err(StartError::Settings)
    }

    fn configure(&self, start: Start, config: &mut member::Config) {
        let stored = |member: &auto_cluster::Member| state_machine::Member {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            is_learner: member.is_learner,
            ..state_machine::Member::default()
        };
        let (members, version, text) = match &start {
            Start::Found { members, version } => (members, version.as_ref(), "forming a new cluster"),
            Start::Join(cluster) => (&cluster.members, Some(&cluster.version), "joining the cluster"),
        };
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        self.log.info(text).list("members", names).emit();
        if let Some(version) = version.and_then(|version| version.parse().ok()) {
            bootstrap::adopt_release_line(config, self.given, version);
        }
        config.new_cluster = matches!(start, Start::Found { .. });
        config.join = Some(Join {
            cluster_id: match &start {
                Start::Found { .. } => state_machine::cluster_id(members.iter().map(|member| member.id)),
                Start::Join(cluster) => cluster.cluster_id,
            },
            members: members.iter().map(stored).collect(),
        });
    }
}
