//! Where a server without data waits until its [`Newcomer`] lets it start.
//!
//! No member exists yet, so a [`StandIn`] replies to the other members' questions. The server makes way for
//! `mainstay recover`, because in a container, stopping it would also end the place in which to run that command.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use auto_cluster::{Action, Backups, Empty, Newcomer, Start, Target};
use client::page::WAITING;
use config::AutoCluster;
use disk::{Disk, Lock, Open};
use listener::Listener;
use logging::Log;
use member::Join;
use mutex::lock;
use rafthttp::{Dialer, HttpResponse};
use recovery::state_file;
use types::MemberId;

use super::record::Record;
use super::{ListWatcher, Reasons, directories, wire};
use crate::startup::bootstrap::{self, StandIn, StartError, Waiter};

/// The pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(250);
/// The additional pause after a look at the backup target, which may be charged by the request.
const TARGET_PAUSE: Duration = Duration::from_secs(1);
/// After this time, we report that we are waiting for the target.
const TARGET_PATIENCE: Duration = Duration::from_secs(10);
/// How far systemd's start timeout is extended after each round.
const START_EXTENSION: Duration = Duration::from_secs(120);

const MAKING_WAY: &str = "'mainstay recover' is working on its data directory";
const MADE_WAY: &str = "'mainstay recover' has run on the data directory";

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

/// Stands in while `mainstay recover` is at work, when we can't tell the other members whether we have data.
struct MakingWay;

impl Waiter for MakingWay {
    fn reason(&self) -> String {
        MAKING_WAY.to_owned()
    }

    fn reply(&self, question: &[u8]) -> Option<HttpResponse> {
        Some(wire::respond(question, |_| None))
    }
}

/// Lists the backup target on another thread, so that we go on watching our disk and the other members if it is slow.
#[derive(Default)]
struct TargetWatcher {
    listing: Option<(JoinHandle<Backups>, Instant)>,
    /// Whether a round since the listing began has failed to find the same empty members. A cluster may then have added a backup.
    is_outdated: bool,
    has_answered: bool,
}

impl TargetWatcher {
    /// Returns what the target holds once a listing has finished, and starts a listing if none is running. If the first
    /// one takes too long, the result is [`Backups::Unknown`].
    fn poll(&mut self, location: &backup::Location) -> Option<Backups> {
        let Some((thread, began)) = &self.listing else {
            let location = location.clone();
            let list = move || match location.clusters() {
                Ok(clusters) if clusters.is_empty() => Backups::Absent,
                Ok(_) => Backups::Present,
                Err(error) => Backups::Unknown(error.to_string()),
            };
            match thread::Builder::new().spawn(list) {
                Ok(thread) => self.listing = Some((thread, Instant::now())),
                Err(error) => return Some(Backups::Unknown(error.to_string())),
            }
            self.is_outdated = false;
            return None;
        };
        if !thread.is_finished() {
            let is_silent = !self.has_answered && began.elapsed() > TARGET_PATIENCE;
            return is_silent
                .then(|| Backups::Unknown(format!("it hasn't answered within {TARGET_PATIENCE:?}")));
        }
        let (thread, _) = self.listing.take()?;
        self.has_answered = !self.is_outdated;
        thread.join().ok().filter(|_| self.has_answered)
    }
}

impl Lobby<'_> {
    /// Takes the place of [`bootstrap::before_opening`]. A member without a WAL blocks here for as long as it
    /// takes, and `config` then says how it has to start. Any member waits while `mainstay recover` is at work.
    ///
    /// # Errors
    /// If the data directory is unusable, or a fixed list doesn't have this member.
    pub fn before_opening(&self, config: &mut member::Config) -> Result<(), StartError> {
        let is_recovering = || recovery::is_at_work(&self.given.data_dir);
        if !is_recovering() {
            // The command may begin at any moment, and its locks and files can make any of our steps fail.
            let found = self.find_cluster(config);
            if found.is_ok() || !is_recovering() {
                return found;
            }
        }
        let _stand_in = StandIn::start(self.listeners, Arc::new(MakingWay), self.log)?;
        while is_recovering() {
            logging::notify_systemd_status(MAKING_WAY, Some(START_EXTENSION));
            thread::sleep(PAUSE);
        }
        Err(StartError::Changed(MADE_WAY))
    }

    fn find_cluster(&self, config: &mut member::Config) -> Result<(), StartError> {
        config.new_cluster = false;
        let must_join = wal::awaits_join(&**self.disk, &config.wal_dir());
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
        let name = config.name.clone();
        let url = self.settings.url.clone();
        let waiting = Arc::new(Waiting {
            newcomer: Mutex::new(Newcomer::new(name, url, own)),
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
        let start = start?;
        let path = state_file::of_fence(&config.data_dir, id);
        state_file::write(&**self.disk, &path, &start.fence())
            .map_err(|error| StartError::Settings(error.to_string()))?;
        self.configure(start, config);
        Ok(())
    }

    /// Runs rounds until the member may start.
    fn wait(&self, waiting: &Waiting, config: &member::Config) -> Result<Start, StartError> {
        let chores = member::Chores::default();
        let mut list = ListWatcher::new(self.settings);
        let mut reasons = Reasons::new();
        let newcomer = || lock(&waiting.newcomer);
        let data_file = self.lock_data_file(config)?;
        let mut target = TargetWatcher::default();
        loop {
            let list = list.poll(&chores, self.log);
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
            if recovery::is_at_work(&config.data_dir) {
                return Err(StartError::Changed(MADE_WAY));
            }
            let round = newcomer().begin_round(list);
            for (name, answer) in wire::ask_all(self.dialer, &round.peers, &round.report) {
                newcomer().handle_answer(round.number, &name, answer);
            }
            let mut action = newcomer().end_round(waiting.since.elapsed());
            let mut pause = PAUSE;
            if let (Action::CheckBackups, Some(backups)) = (&action, self.backups) {
                if let Some(found) = target.poll(&backups.location) {
                    action = newcomer().handle_backups(found);
                    pause += TARGET_PAUSE;
                }
            } else {
                target.is_outdated = true;
            }
            match action {
                Action::Start(start) => return Ok(start),
                Action::DrawTicket => {
                    let ticket = self.draw_ticket()?;
                    newcomer().set_ticket(ticket);
                }
                Action::Wait | Action::CheckBackups => {}
            }
            let reason = newcomer().note().to_owned();
            logging::notify_systemd_status(&format!("waiting: {reason}"), Some(START_EXTENSION));
            reasons.report(WAITING, &reason, self.log);
            thread::sleep(pause);
        }
    }

    /// Locks the empty data file, which tells other servers that the directory is in use.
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
                Start::Join(cluster) => cluster.cluster_id.0,
            },
            members: members.iter().map(stored).collect(),
        });
    }
}
