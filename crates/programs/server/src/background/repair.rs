//! The sockets and threads around `recovery::repair`, with which a member replaces its damaged data file.
//!
//! A running member that finds damage gets a good copy in [`begin`], and installs it without stopping. A member that can't
//! run on its data file is [`Stopped`] until it has a copy. The member of a journal restarts, and loads its copy from there.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use client::page::REPAIRING;
use disk::{Disk, Lock, Open};
use doubts::Doubt;
use gocompat::log::LogLine;
use listener::{Listener, ListenerKind};
use logging::Log;
use member::Availability;
use mutex::lock;
use raft::Message;
use rafthttp::{Call, Count, Dialer, HttpRequest, HttpResponse, RaftHandler, Responder, Transport};
use recovery::Directories;
use recovery::repair::{
    Obstacle, Repair, Request, Running, Settings, Sources, Witness, check_limit, copy_for, copy_own_file,
    find_damage, is_intact, keep_damaged_file, newest_backup, restore_backup,
};
use state_machine::Member;
use types::{ClusterId, LogIndex, MemberId};

use crate::background::auto_cluster;
use crate::clock::unix_ms;
use crate::driver::Event;
use crate::peers::call::send;
use crate::peers::codec::REPAIR_PATH;
use crate::peers::repair_calls::{CopyReceiver, STATUS_TIMEOUT, connected_members, status_of, statuses};
use crate::requests::front_thread::Common;
use crate::startup::bootstrap::{self, Gauge, StandIn, StartError, Waiter};

/// How long a member may take to read its WAL and answer, or to begin sending its copy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two attempts is a quarter of the time that we have been trying, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How much more time we ask of systemd with each report of progress. It has to outlast a pause and an attempt.
const START_EXTENSION: Duration = PAUSE_MAX.saturating_mul(4);
/// How much of another member's response we look at, since it may end up in our log.
const RESPONSE_CHARS_MAX: usize = 200;
/// A running member tries more often, because the quorum may begin to need its snapshot at any moment.
const RUNNING_PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a running member waits at most before it downloads backups again that have failed it. The pause grows quickly.
const TRIAL_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How long the member of a journal keeps running after it has restarted for a repair in vain.
const REST: Duration = Duration::from_secs(60);
/// How long a running member leaves the backups alone while another member says that it could be a source.
const MEMBERS_FIRST: Duration = Duration::from_secs(60);
/// A backup target that hangs mustn't keep us from asking the members again.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
/// Members that give their status within this time are asked for a copy first.
const PROMPT_ANSWER: Duration = Duration::from_millis(500);
const SYNC_POLL: Duration = Duration::from_millis(10);
/// How many pages we read at a time to see whether the damage has gone.
const RECHECK_PAGES: u64 = 256;
/// The errors of a file system that has no hard links, or no room for another.
const NO_LINK: [ErrorKind; 5] = [
    ErrorKind::PermissionDenied,
    ErrorKind::Unsupported,
    ErrorKind::TooManyLinks,
    ErrorKind::StorageFull,
    ErrorKind::QuotaExceeded,
];

const REPAIRED: &str = "repaired the data file; check this machine's disk";
const READS_AGAIN: &str = "the data file can be read again; check this machine's disk";

pub fn settings(config: &config::Config) -> Settings {
    Settings {
        repairs_max: config.auto_repair_limit,
        checkpoint_persist: config.gates.is_on("LeaseCheckpointPersist"),
    }
}

/// The damage that the previous process has found, if it is still there.
pub fn recorded_damage(dirs: &Directories) -> Option<String> {
    // We can ignore an error here, because opening the member reports it.
    let recorded = doubts::read(&*dirs.disk, &dirs.data).ok()?;
    recorded.get(&Doubt::DamagedPage)?;
    find_damage(dirs)
}

/// Cleans up once the data file is sound. If this fails, the next start merely checks that file once more.
pub fn forget_damage(dirs: &Directories) {
    let is_damage = |doubt: &Doubt| *doubt == Doubt::DamagedPage;
    drop(doubts::remove(&*dirs.disk, &dirs.data, is_damage));
}

/// What has become of a damaged data file during a start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// We or the operator have replaced it.
    Replaced,
    /// Either it can be read again, or waiting won't help.
    Kept,
    NoSourceYet,
}

/// A member that isn't open yet.
pub struct Stopped<'a> {
    pub settings: Settings,
    /// Whether the previous process couldn't go on with this file, so that starting with it would be in vain.
    pub has_failed: bool,
    pub config: &'a member::Config,
    pub dirs: &'a Directories,
    pub backups: Option<&'a backup::Settings>,
    pub dialer: &'a Dialer,
    pub listeners: &'a [Listener],
    pub log: &'a Log,
}

impl Stopped<'_> {
    /// Repairs the data file. While a source may still turn up, it goes on trying for as long as `patience` says.
    pub fn repair(&self, damage: &str, patience: Duration) -> Result<Outcome, StartError> {
        let log = self.log;
        let began = Instant::now();
        let path = self.dirs.data_file();
        log.warn("repairing the damaged data file").error(damage).emit();
        let inbox = Arc::new(Inbox {
            reason: Mutex::new("it is looking for a good copy".to_owned()),
            receiver: CopyReceiver::default(),
            disk: self.dirs.disk.clone(),
        });
        let clients = self
            .listeners
            .iter()
            .filter(|listener| listener.kind != ListenerKind::Peer);
        let _stand_in = StandIn::start(clients, inbox.clone(), log)?;
        let mut others = Others::new(self.dialer, self.dirs, self.backups, Asker::Stopped(&inbox));
        others.answers_by = began.checked_add(patience).filter(|_| !self.has_failed);
        let damaged = self.dirs.disk.open(&path, Open::Read).ok();
        let is_replaced = || {
            damaged
                .as_ref()
                .is_some_and(|file| matches!(file.is_at(&path), Ok(false)))
        };
        let may_start = patience < Duration::MAX && !self.has_failed;
        let mut transport = None;
        let mut reasons = auto_cluster::Reasons::new();
        // Other processes may use the files between our attempts, and `mainstay repair` may well be one of them.
        while !is_replaced() {
            let attempt = self.begin_attempt();
            if transport.is_none()
                && let Ok(repair) = &attempt
            {
                others.cluster_id = repair.cluster_id.0;
                others.member_id = repair.member_id;
                others.are_for_later = may_start && !repair.is_only_voter();
                transport = Some(self.listen(repair, &inbox)?);
            }
            match attempt.and_then(|repair| repair.run(&mut others, unix_ms())) {
                Ok(repaired) => {
                    log.warn(REPAIRED)
                        .text("source", &repaired.source)
                        .show("damaged-file", repaired.kept.unwrap_or_default().display())
                        .span("took", began.elapsed())
                        .emit();
                    break;
                }
                Err(_) if is_intact(self.dirs) => {
                    log.warn(READS_AGAIN).emit();
                    return Ok(Outcome::Kept);
                }
                Err(Obstacle::Lasting(reason)) => {
                    log.error("this member can't repair itself")
                        .text("reason", reason)
                        .emit();
                    return Ok(Outcome::Kept);
                }
                Err(Obstacle::Passing(_)) if others.are_for_later => {
                    log.warn(
                        "starting with the damaged data file, in order to vote while we get a good copy",
                    )
                    .emit();
                    return Ok(Outcome::NoSourceYet);
                }
                Err(Obstacle::Passing(reason)) => {
                    let text = "waiting for a good copy of the data file";
                    logging::notify_systemd_status(text, Some(START_EXTENSION));
                    reasons.report(text, &reason, log);
                    *lock(&inbox.reason) = "no good copy is available yet, and its log says why".to_owned();
                    let pause = pause(began);
                    if began.elapsed() + pause >= patience || others.time_left().is_zero() {
                        return Ok(Outcome::NoSourceYet);
                    }
                    std::thread::sleep(pause);
                }
            }
        }
        Ok(Outcome::Replaced)
    }

    fn begin_attempt(&self) -> Result<Repair<'_>, Obstacle> {
        let file = self.dirs.disk.open(&self.dirs.data_file(), Open::Read);
        let is_free = file.and_then(|file| file.try_lock(Lock::Exclusive));
        if matches!(is_free, Ok(false)) {
            return Err(Obstacle::Passing(
                "another process is using the data file".to_owned(),
            ));
        }
        Repair::new(self.dirs, self.settings, unix_ms())
    }

    /// Starts a transport that accepts nothing but snapshots.
    fn listen(&self, repair: &Repair<'_>, inbox: &Arc<Inbox>) -> std::io::Result<Transport> {
        let options = rafthttp::Options {
            member_id: repair.member_id,
            cluster_id: repair.cluster_id.0,
            version: self.config.line.release(),
            peer_urls: self.config.advertise_peer_urls.clone(),
            dialer: self.dialer.clone(),
            disk: self.dirs.disk.clone(),
            snap_dir: self.config.snap_dir(),
            calls_in_flight_max: 1,
        };
        drop(wal::snapfile::remove_leftovers(
            &*self.dirs.disk,
            &options.snap_dir,
        ));
        let transport = Transport::start(options, inbox.clone())?;
        for listener in self
            .listeners
            .iter()
            .filter(|listener| listener.kind == ListenerKind::Peer)
        {
            transport.spawn(crate::peers::transport::accept_peers(
                bootstrap::duplicate(listener)?,
                self.log.clone(),
            ));
        }
        Ok(transport)
    }
}

/// How long to wait after an attempt, if the first one was made at `began`.
fn pause(began: Instant) -> Duration {
    // Two members that have got in each other's way must not keep doing so.
    let jitter = PAUSE_MIN.mul_f64((RandomState::new().hash_one(()) % 100) as f64 / 100.0);
    (began.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX) + jitter
}

/// Starts a thread that keeps trying to repair the data file of a running member, until that file has been replaced. For the
/// member of a journal, it sends [`Event::MayRepair`] instead, and begins with a pause if it `must_rest`.
pub fn begin(
    common: &Arc<Common>,
    backups: Option<backup::Settings>,
    must_rest: bool,
    events: Sender<Event>,
    log: &Log,
) {
    static TURN: Mutex<()> = Mutex::new(());
    let common = common.clone();
    let thread_log = log.clone();
    let repair = move || {
        let (_alone, log) = (lock(&TURN), &thread_log);
        let dirs = auto_cluster::directories(&common.config, &disk::RealDisk::shared());
        drop(doubts::add(&*dirs.disk, &dirs.data, Doubt::DamagedPage));
        if common.config.auto_repair_limit == 0 {
            let line = log.error("this member can't repair itself");
            return line.text("reason", "--auto-repair-limit is 0").emit();
        }
        if common.shared.journal.is_some() {
            if must_rest {
                std::thread::sleep(REST);
            }
            retry_while_damaged(&common, log, || check_restart(&common, &dirs));
            return drop(events.send(Event::MayRepair));
        }
        let mut others = Others::new(&common.dialer, &dirs, backups.as_ref(), Asker::Running(&common));
        others.cluster_id = common.shared.cluster_id;
        others.member_id = common.shared.member_id;
        let first_bytes = common.views.load().db.size();
        retry_while_damaged(&common, log, || {
            repair_running(&common, &mut others, first_bytes, log)
        });
        forget_damage(&dirs);
    };
    if let Err(error) = std::thread::Builder::new().name("repair".into()).spawn(repair) {
        log.error("this member can't repair itself").error(error).emit();
    }
}

/// Repeats `attempt` until it succeeds, or until a snapshot from the leader has replaced the data file.
fn retry_while_damaged(common: &Common, log: &Log, mut attempt: impl FnMut() -> Result<(), Obstacle>) {
    let began = Instant::now();
    let mut reasons = auto_cluster::Reasons::new();
    let is_damaged = || common.views.load().db.damage().is_some();
    while is_damaged() {
        let attempted = Instant::now();
        let Some(obstacle) = attempt().err().filter(|_| is_damaged()) else {
            return;
        };
        reasons.report(
            "the repair of the data file has to wait",
            &obstacle.to_string(),
            log,
        );
        // The attempt may have replayed the WAL, and must not keep a core busy.
        let cooldown = attempted.elapsed().min(PAUSE_MAX) * 2;
        std::thread::sleep(pause(began).min(RUNNING_PAUSE_MAX).max(cooldown));
    }
}

/// Gets a good copy, and has the member install it. `first_bytes` is the size of the data file when the damage was found. The file
/// may have grown since then for lack of compactions, which a copy catches up on.
fn repair_running(
    common: &Common,
    others: &mut Others<'_>,
    first_bytes: u64,
    log: &Log,
) -> Result<(), Obstacle> {
    let (shared, dirs, began) = (&common.shared, others.dirs, Instant::now());
    let offered_bytes = largest_source(common);
    let file_bytes = offered_bytes.unwrap_or(0).max(first_bytes);
    check_room(dirs, file_bytes + file_bytes / 4)?;
    others.are_backups_for_later = offered_bytes.is_some() && others.since.elapsed() < MEMBERS_FIRST;
    let applied = mvcc::schema::consistent_index(&common.views.load().db);
    shared.hold_wal_for_repair(applied.ok().map(|(index, _)| index));
    let found = running(common).and_then(|member| {
        // A disk that has damaged one file may have damaged the other. After a scrub, the new entries go to another segment.
        let mut reader = wal::CommittedReader::new(dirs.disk.clone(), dirs.wal_dir());
        if !matches!(reader.read(member.committed.0, member.committed), Ok(Some(_))) {
            shared.wal_is_suspect.store(true, Ordering::SeqCst);
        }
        copy_for(dirs, settings(&common.config), member, others, unix_ms())
    });
    let has_found = found.is_ok();
    let repaired = match found {
        Ok(copy) => replace_data_file(common, dirs, &copy.path).map(|kept| {
            *lock(&common.metrics.findings.repaired_at) = Some(Instant::now());
            let kept = kept.map_or("deleted".to_owned(), |path| path.display().to_string());
            let line = log.warn(REPAIRED).text("source", &copy.source);
            line.text("damaged-file", kept)
                .span("took", began.elapsed())
                .emit();
        }),
        Err(_) if reads_again(common, &mut others.recheck) => {
            copy_own_file(dirs, &common.views.load().db.clone())
                .and_then(|path| install(common, &path))
                .map(|()| log.warn(READS_AGAIN).emit())
        }
        Err(obstacle) => Err(obstacle),
    };
    others.has_lost_copy = has_found && repaired.is_err();
    shared.hold_wal_for_repair(None);
    repaired
}

/// Describes the member as it is now, once its WAL has synced the entries so far.
fn running(common: &Common) -> Result<Running, Obstacle> {
    let (shared, view) = (&common.shared, common.views.load());
    let committed = shared.last_entry(&view);
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while shared.durable() < committed.0 {
        if Instant::now() > deadline {
            return Err(Obstacle::Passing("its WAL is stuck".to_owned()));
        }
        std::thread::sleep(SYNC_POLL);
    }
    Ok(Running {
        member_id: shared.member_id,
        cluster_id: ClusterId(shared.cluster_id),
        members: shared.cluster_info().members.clone(),
        rows: view.db.clone(),
        committed,
    })
}

/// Installs the copy at `path`, and returns where the damaged file is now, or `None` if it has been deleted.
fn replace_data_file(common: &Common, dirs: &Directories, path: &Path) -> Result<Option<PathBuf>, Obstacle> {
    let kept = link_damaged_file(common, dirs).inspect_err(|_| drop(std::fs::remove_file(path)))?;
    install(common, path).inspect_err(|_| drop(kept.as_ref().map(std::fs::remove_file)))?;
    // If this fails, the file is just as safe where it is.
    Ok(kept.map(|kept| keep_damaged_file(dirs, &kept, unix_ms()).unwrap_or(kept)))
}

/// Gives the damaged file a second name. If we moved it, a start after a crash could find no data file.
fn link_damaged_file(common: &Common, dirs: &Directories) -> Result<Option<PathBuf>, Obstacle> {
    let damaged = common.views.load().db.clone();
    let link = wal::broken_path(&*dirs.disk, &dirs.data_file()).map_err(recovery::Error::from)?;
    // The copy has been checked against the readable keys of such a file, so keeping it isn't worth a full disk.
    let may_go = damaged.has_checksums() && mvcc::schema::consistent_index(&damaged).is_ok();
    if may_go && check_room(dirs, damaged.size()).is_err() {
        return Ok(None);
    }
    match std::fs::hard_link(dirs.data_file(), &link) {
        Ok(()) => Ok(Some(link)),
        Err(error) if may_go && NO_LINK.contains(&error.kind()) => Ok(None),
        Err(error) => Err(Obstacle::Passing(format!(
            "{} can't be created: {error}",
            link.display()
        ))),
    }
}

fn install(common: &Common, path: &Path) -> Result<(), Obstacle> {
    common.driver.install_copy(path.to_owned()).map_err(|reason| {
        drop(std::fs::remove_file(path));
        Obstacle::Passing(format!("the good copy can't be installed: {reason}"))
    })
}

/// The size in bytes of the largest data file that a connected member could send us, or `None` if none could.
fn largest_source(common: &Common) -> Option<u64> {
    let statuses = statuses(&common.dialer, &connected_members(&common.shared), STATUS_TIMEOUT);
    statuses.values().filter_map(|status| status.copy_bytes).max()
}

/// Checks that this many `bytes` are free on the disk of the data file.
fn check_room(dirs: &Directories, bytes: u64) -> Result<(), Obstacle> {
    match dirs.disk.free_bytes(&dirs.data_file()) {
        Some(free) if free < bytes => Err(Obstacle::Passing(format!(
            "it needs {} of free disk space for a second data file",
            gocompat::format_size(bytes)
        ))),
        _ => Ok(()),
    }
}

/// Checks that the member of a journal would come back from a restart, with a new data file.
fn check_restart(common: &Common, dirs: &Directories) -> Result<(), Obstacle> {
    if common.shared.availability() != Availability::Available {
        return Err(Obstacle::Passing("the cluster isn't available".to_owned()));
    }
    // It keeps the damaged file, and needs room for growth.
    check_room(dirs, 2 * common.views.load().db.size())?;
    // A restart would put changes into effect that the operator may not have finished, and might fail on them.
    if (CONFIG_FILE.get()).is_some_and(|(path, content)| std::fs::read(path).ok() != *content) {
        let text = "a restart would repair it, but --config-file has changed";
        return Err(Obstacle::Passing(text.to_owned()));
    }
    check_limit(dirs, common.config.auto_repair_limit, unix_ms())
}

/// The path of `--config-file`, and its content at the start.
static CONFIG_FILE: OnceLock<(String, Option<Vec<u8>>)> = OnceLock::new();

/// Notes what `--config-file` says now, for [`check_restart`].
pub fn remember_config_file(path: &str) {
    CONFIG_FILE.get_or_init(|| (path.to_owned(), std::fs::read(path).ok()));
}

/// Whether the data file is intact after all, as when its storage has only been away for a moment. `scrub` stays just before
/// the bad page, so that another attempt costs little.
fn reads_again(common: &Common, scrub: &mut bbolt::Scrub) -> bool {
    loop {
        match scrub.step(&common.views.load().db, RECHECK_PAGES) {
            Ok(false) => {}
            Ok(true) => {
                *scrub = bbolt::Scrub::default();
                return true;
            }
            Err(_) => return false,
        }
    }
}

/// The state of the member that needs a copy.
#[derive(Clone, Copy)]
enum Asker<'a> {
    Running(&'a Common),
    Stopped(&'a Inbox),
}

/// The other members and the backups.
struct Others<'a> {
    dialer: &'a Dialer,
    dirs: &'a Directories,
    backups: Option<&'a backup::Settings>,
    /// Our own IDs. A stopped member only learns them from its WAL, but does so before it asks anybody.
    cluster_id: u64,
    member_id: MemberId,
    asker: Asker<'a>,
    /// When we stop waiting for sources that hang, because the cluster may be waiting for us.
    answers_by: Option<Instant>,
    /// Whether we make no new copy until we are running, because the cluster may need our vote.
    are_for_later: bool,
    /// Whether we leave the backups alone, because a member is going to offer its data once it has compared it.
    are_backups_for_later: bool,
    /// Whether the last copy couldn't be installed. One from the WAL would only fail again, so the others get a turn.
    has_lost_copy: bool,
    /// When we began to look for a copy.
    since: Instant,
    listing: doctor_host::MayHang,
    /// When the running member may download the backups again, and what to say until then.
    trial: Option<(Instant, Obstacle)>,
    trial_pause: Duration,
    /// See [`reads_again`].
    recheck: bbolt::Scrub,
}

impl<'a> Others<'a> {
    fn new(
        dialer: &'a Dialer,
        dirs: &'a Directories,
        backups: Option<&'a backup::Settings>,
        asker: Asker<'a>,
    ) -> Others<'a> {
        Others {
            dialer,
            dirs,
            backups,
            cluster_id: 0,
            member_id: MemberId::NONE,
            asker,
            answers_by: None,
            are_for_later: false,
            are_backups_for_later: false,
            has_lost_copy: false,
            since: Instant::now(),
            listing: doctor_host::MayHang::new(),
            trial: None,
            trial_pause: PAUSE_MIN,
            recheck: bbolt::Scrub::default(),
        }
    }

    /// Says what a stopped member is doing.
    fn explain(&self, reason: &str) {
        if let Asker::Stopped(inbox) = self.asker {
            *lock(&inbox.reason) = reason.to_owned();
        }
    }

    /// Keeps systemd from giving up on the start of a stopped member.
    fn report_progress(&self) {
        if let Asker::Stopped(_) = self.asker {
            logging::notify_systemd_status("repairing the data file", Some(START_EXTENSION));
        }
    }

    fn time_left(&self) -> Duration {
        (self.answers_by).map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()))
    }

    /// Sends a [`Request`], and returns the body of the response.
    fn call(&mut self, member: &Member, index: Option<LogIndex>) -> Result<String, Obstacle> {
        let request = Request {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            index,
        };
        let body = serde_json::json!(request).to_string();
        let mut response = Err(String::new());
        for url in &member.peer_urls {
            let timeout = index.map_or(ANSWER_TIMEOUT, |_| self.time_left().min(ANSWER_TIMEOUT));
            let call = Call {
                method: "POST",
                body: body.clone().into(),
                ..Call::get(REPAIR_PATH, timeout)
            };
            response = send(self.dialer, url, call);
            if response.is_ok() {
                break;
            }
        }
        let response = response.map_err(Obstacle::Passing)?;
        let text = String::from_iter(
            String::from_utf8_lossy(&response.body)
                .trim()
                .chars()
                .take(RESPONSE_CHARS_MAX),
        );
        match response.status {
            200 => Ok(text),
            404 => Err(Obstacle::Lasting(
                "it runs etcd, which has no checksums".to_owned(),
            )),
            409 => Err(Obstacle::Lasting(text)),
            _ => Err(Obstacle::Passing(text)),
        }
    }
}

impl Sources for Others<'_> {
    fn allow_new_copy(&mut self) -> Result<(), Obstacle> {
        match self.are_for_later {
            true => Err(Obstacle::Passing(
                "the cluster may need our vote first".to_owned(),
            )),
            false => Ok(()),
        }
    }

    fn allow_replay(&mut self) -> Result<(), Obstacle> {
        match self.has_lost_copy {
            true => Err(Obstacle::Passing("its WAL will be tried again".to_owned())),
            false => Ok(()),
        }
    }

    fn responsive(&mut self, members: &[Member]) -> BTreeSet<MemberId> {
        statuses(self.dialer, members, PROMPT_ANSWER)
            .into_keys()
            .collect()
    }

    fn ask(&mut self, member: &Member, index: LogIndex) -> Result<Witness, Obstacle> {
        // A voter that hangs would keep us waiting. A replica may be fine, since it only has to connect to the leader.
        if let Asker::Running(common) = self.asker
            && !member.is_learner
            && common.shared.active_since(member.id).is_none()
        {
            return Err(Obstacle::Passing("it isn't connected".to_owned()));
        }
        let offer = self.call(member, Some(index))?;
        if status_of(self.dialer, member).is_none() {
            let text = "it may run Mainstay 1.2, which compares only keys";
            return Err(Obstacle::Passing(text.to_owned()));
        }
        serde_json::from_str(&offer).map_err(|error| Obstacle::Passing(error.to_string()))
    }

    fn fetch(&mut self, member: &Member) -> Result<PathBuf, Obstacle> {
        let receiver = match self.asker {
            Asker::Running(common) => &common.driver.copy_receiver,
            Asker::Stopped(inbox) => &inbox.receiver,
        };
        let expected = receiver.expect(member.id, &*self.dirs.disk);
        self.call(member, None)?;
        self.explain("it is copying the data of another member");
        let copy = expected.wait(ANSWER_TIMEOUT, || self.report_progress());
        copy.map_err(|text| Obstacle::Passing(text.to_owned()))
    }

    fn newest_backup(&mut self, last: LogIndex) -> Result<Option<LogIndex>, Obstacle> {
        let Some(backups) = self.backups else {
            return Ok(None);
        };
        if self.are_backups_for_later {
            return Err(Obstacle::Passing("the other members come first".to_owned()));
        }
        let archive = backups.location.archive(self.cluster_id);
        let limit = self.time_left().min(LISTING_TIMEOUT);
        let newest = self.listing.within(limit, move || newest_backup(&archive, last));
        newest.unwrap_or_else(|| Err(Obstacle::Passing("the target doesn't answer".to_owned())))
    }

    fn restore(&mut self, last: LogIndex) -> Result<(PathBuf, Witness), Obstacle> {
        if let Some((_, obstacle)) = self.trial.as_ref().filter(|(at, _)| Instant::now() < *at) {
            return Err(obstacle.clone());
        }
        let lasting = |text: &str| Obstacle::Lasting(text.to_owned());
        let backups = self.backups.ok_or_else(|| lasting("there are none"))?;
        let identities = (backups.identities()).map_err(|_| lasting("this member can't decrypt them"))?;
        self.explain("it is restoring a backup");
        let progress = |_, _, _| self.report_progress();
        let path = self.dirs.data_file().with_extension("tmp.repair");
        let archive = backups.location.archive(self.cluster_id);
        let saved = restore_backup(&archive, last, &identities, &backups.work_dir, &progress, &path);
        if let Asker::Running(_) = self.asker {
            let again = Obstacle::Passing("they will be tried again later".to_owned());
            self.trial = Some((
                Instant::now() + self.trial_pause,
                saved.clone().err().unwrap_or(again),
            ));
            self.trial_pause = (8 * self.trial_pause).min(TRIAL_PAUSE_MAX);
        }
        saved.map(|end| (path, end))
    }
}

/// Answers on all ports while the member is stopped for its repair.
struct Inbox {
    reason: Mutex<String>,
    receiver: CopyReceiver,
    disk: Arc<dyn Disk>,
}

impl Waiter for Inbox {
    fn reason(&self) -> String {
        lock(&self.reason).clone()
    }

    fn kind(&self) -> (&'static str, Gauge) {
        let gauge = Gauge {
            name: "mainstay_data_file_damaged",
            help: "Whether the data file is damaged.",
            value: 1,
        };
        (REPAIRING, gauge)
    }
}

impl gocompat::log::Log for Inbox {
    fn log(&self, _: LogLine) {}
}

impl RaftHandler for Inbox {
    fn refusal(&self) -> Option<HttpResponse> {
        Some(HttpResponse::error(503, "it is damaged too"))
    }

    fn accept_snapshot(&self, received: PathBuf, message: Message) -> Result<(), String> {
        self.receiver.accept(&*self.disk, received, message.from)
    }

    fn count(&self, count: Count) {
        if let Count::SnapshotReceiving(from, is_receiving) = count {
            self.receiver.note_transfer(from, is_receiving);
        }
    }

    fn is_removed(&self, _: MemberId) -> bool {
        false
    }

    fn deliver(&self, _: &mut Vec<Message>) {}
    fn unreachable(&self, _: MemberId) {}
    fn down(&self, _: MemberId) {}
    fn snapshot_sent(&self, _: MemberId, _: bool) {}
    fn removed_from_cluster(&self) {}
    fn serve_http(&self, _: HttpRequest, _: Responder) {}
}
