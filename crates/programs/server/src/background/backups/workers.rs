//! The threads that carry out the archiver's actions, and their replacement when they hang or panic.
//!
//! Workers can fail in two ways that return no error. A call to a network file system can block forever. And
//! `object_store` panics on some malformed responses and settings, of which `backup-cloud` can only check those that we
//! know. A panic normally ends the process, and the same input would take down every member, so our panic hook parks the
//! thread instead.
//!
//! In both cases the worker is *lost*: its action is reported as failed, and a new thread takes over. This is safe
//! because a worker holds none of the member's locks while it uses the target. It may hold locks inside `object_store`,
//! which is why each worker opens the target for itself.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, Once, Weak};
use std::time::{Duration, Instant};
use std::{panic, thread};

use backup::{
    Action, Archive, Error, Input, Inventory, Lane, Listing, Location, Outcome, Settings, Target, Worker,
};
use mutex::lock;

use super::source::Source;
use crate::metrics::backups::Status;

/// An action is abandoned after this long without progress. The limit is generous because uploading a single part of a
/// file to a slow bucket can take almost this long.
const STALL_MAX: Duration = Duration::from_secs(20 * 60);
/// The same limit for heartbeats, which are tiny. It grows by this much with each worker that still hangs.
const HEARTBEAT_STALL: Duration = Duration::from_secs(60);
/// The same limit for the actions that a fence waits for. It grows with the square of the workers that still hang, so
/// that a slow target gets the time it needs, and a long outage doesn't use up the workers.
const URGENT_STALL: Duration = Duration::from_secs(5);
/// A worker that hangs is replaced at once, unless this many still hang, because each of them holds a stack and a few
/// file descriptors. They exit as soon as their calls return.
const HUNG_WORKERS_MAX: usize = 32;
/// The same limit for workers that have panicked. It is lower because they never exit.
const PANICS_MAX: usize = 8;
/// The nice value of backup workers, which gives them about a tenth of a normal thread's CPU time. With an even lower
/// priority, a worker could be descheduled for a long time while holding an allocator or page cache lock that other
/// threads need.
const NICENESS: i32 = 10;

/// The state shared by the archiver thread and its workers.
pub(super) struct Common {
    pub(super) settings: Settings,
    pub(super) source: Source,
    pub(super) messages: Sender<Message>,
    /// The last result of [`backup::Archiver::must_hurry`].
    pub(super) must_hurry: Arc<AtomicBool>,
    pub(super) status: Arc<Mutex<Status>>,
    /// Whether this process has started a new, empty cluster.
    pub(super) is_founder: bool,
    pub(super) fencing: Arc<crate::background::fencing::Fencing>,
}

impl Common {
    /// Closes the losses whose data has come back, and searches for data under a former cluster ID while `has_suspect`.
    fn review_losses(&self, archive: &Archive, own: &Inventory, has_suspect: &mut bool) -> Result<(), Error> {
        let source = &self.source;
        lock(&self.status).losses.clone_from(&own.losses);
        for loss in own.losses.iter().filter(|loss| !loss.is_accepted) {
            // The target's newest state must be ours too, or a restore would pick the history that lacks the data.
            let newest = own.newest().filter(|newest| newest.index > loss.end.index);
            if newest.is_some_and(|newest| source.has_passed(loss.end) && source.has_passed(newest)) {
                archive.record_loss(loss.accepted())?;
            }
        }
        if *has_suspect {
            let is_empty = source.shared.is_ready() && source.views.load().revision.0 <= 1;
            let name = &self.settings.options.member;
            let found = super::other_clusters::find(archive, own, name, self.is_founder || is_empty)?;
            *has_suspect = found.is_some();
            lock(&self.status).of_other_cluster = found;
        }
        match *has_suspect || !own.losses.is_empty() {
            true => self.list_losses(archive),
            false => Ok(()),
        }
    }

    fn list_losses(&self, archive: &Archive) -> Result<(), Error> {
        let losses = archive.losses()?;
        lock(&self.status).losses = losses;
        Ok(())
    }
}

/// A message to the driver.
pub(super) enum Message {
    Report(Report),
    /// Requests the final upload before shutdown. The result is sent back on the channel.
    Stop(Sender<Result<(), String>>),
    Quit,
}

/// A worker's report to its supervisor.
pub(super) struct Report {
    pub(super) lane: Lane,
    /// The total size of the completed WAL segments that haven't been archived yet, if the worker has measured it.
    pub(super) held_bytes: Option<u64>,
    worker: Arc<Vitals>,
    event: Event,
}

enum Event {
    Done(Box<Result<Outcome, Error>>),
    Panicked,
    Measured,
}

#[derive(Clone, Copy)]
enum Loss {
    Hung,
    Panicked,
}

/// What a worker shares with its supervisor.
#[derive(Default)]
struct Vitals {
    has_progressed: AtomicBool,
    /// The local copy of the data, while the worker uploads it.
    copy: Mutex<Option<File>>,
}

/// The body of a worker thread.
type Work = Arc<dyn Fn(Task, Receiver<Option<Action>>) + Send + Sync>;

/// Runs the actions of one lane on a worker thread. Every action gets a result, even if the
/// worker hangs or panics.
pub(super) struct Supervisor {
    lane: Lane,
    url: String,
    messages: Sender<Message>,
    work: Work,
    /// The worker's job queue and shared state. Sending `None` instead of an action asks the worker to measure how much
    /// WAL is waiting to be archived.
    worker: Option<(Sender<Option<Action>>, Arc<Vitals>)>,
    began_at: Instant,
    /// When the current action last made progress, or `None` if no action is running.
    progressed_at: Option<Instant>,
    /// The error to report if no worker could be started for the current action.
    refusal: Option<Error>,
    /// How long the current action may go without progress.
    stall_max: Duration,
    panics: usize,
    /// The workers that were abandoned because they hung. Each one drops its vitals when it exits.
    hung: Vec<Weak<Vitals>>,
}

impl Supervisor {
    pub(super) fn new(lane: Lane, common: Arc<Common>) -> Supervisor {
        static HOOK: Once = Once::new();
        if common.settings.location.is_bucket() {
            HOOK.call_once(set_hook);
        }
        let url = common.settings.location.url.clone();
        let messages = common.messages.clone();
        Supervisor::with_work(
            lane,
            url,
            messages,
            Arc::new(move |task, jobs| task.run(&common, jobs)),
        )
    }

    fn with_work(lane: Lane, url: String, messages: Sender<Message>, work: Work) -> Supervisor {
        Supervisor {
            lane,
            url,
            messages,
            work,
            worker: None,
            began_at: Instant::now(),
            progressed_at: None,
            refusal: None,
            stall_max: STALL_MAX,
            panics: 0,
            hung: Vec::new(),
        }
    }

    /// Begins an action. Its result comes from [`Supervisor::accept`] or [`Supervisor::time_out`].
    pub(super) fn run(&mut self, action: Action, now: Instant) {
        self.began_at = now;
        self.hung.retain(|vitals| vitals.strong_count() > 0);
        let attempt = self.hung.len() as u32 + 1;
        self.stall_max = STALL_MAX.min(match action {
            Action::ExchangeRecords(_) => URGENT_STALL * attempt.pow(2),
            Action::FindHeartbeat | Action::Beat(_) => HEARTBEAT_STALL * attempt,
            _ => STALL_MAX,
        });
        if self.worker.is_none() {
            self.refusal = self.spawn().err();
        }
        if let Some((jobs, _)) = &self.worker {
            self.progressed_at = Some(self.began_at);
            let _ = jobs.send(Some(action));
        }
    }

    /// Asks the worker to measure how much WAL is waiting to be archived. The archiver thread can't do this itself,
    /// because it must never block on a disk.
    pub(super) fn measure_held_bytes(&self) {
        if let Some((jobs, _)) = &self.worker {
            let _ = jobs.send(None);
        }
    }

    /// The time since the last action began.
    pub(super) fn elapsed(&self) -> Duration {
        self.began_at.elapsed()
    }

    /// Returns the result of the current action if it has ended or timed out. Takes `report` if it is for us.
    pub(super) fn poll(&mut self, report: &mut Option<Report>, now: Instant) -> Option<Input> {
        match report.take_if(|report| self.owns(report)) {
            Some(report) => self.accept(report),
            None => self.time_out(now),
        }
    }

    fn owns(&self, report: &Report) -> bool {
        let worker = self.worker.as_ref();
        worker.is_some_and(|(_, vitals)| Arc::ptr_eq(vitals, &report.worker))
    }

    /// Extracts the result of an action from a report. Reports from abandoned workers are ignored.
    pub(super) fn accept(&mut self, report: Report) -> Option<Input> {
        if !self.owns(&report) {
            return None;
        }
        let result = match report.event {
            Event::Done(result) => *result,
            Event::Panicked => {
                self.panics += 1;
                Err(self.lose(Loss::Panicked))
            }
            Event::Measured => return None,
        };
        self.progressed_at = None;
        Some(Input::Done(self.lane, result))
    }

    /// Returns a failure if the current action will never be reported, because its worker has hung or couldn't be
    /// started.
    pub(super) fn time_out(&mut self, now: Instant) -> Option<Input> {
        if let Some(error) = self.refusal.take() {
            return Some(Input::Done(self.lane, Err(error)));
        }
        let (progressed_at, (_, vitals)) = self.progressed_at.as_mut().zip(self.worker.as_ref())?;
        if vitals.has_progressed.swap(false, Ordering::Relaxed) {
            *progressed_at = now;
        }
        self.progressed_at.take_if(|at| now - *at > self.stall_max)?;
        self.hung.push(Arc::downgrade(vitals));
        Some(Input::Done(self.lane, Err(self.lose(Loss::Hung))))
    }

    fn lose(&mut self, loss: Loss) -> Error {
        if let Some(copy) = self
            .worker
            .take()
            .and_then(|(_, vitals)| lock(&vitals.copy).take())
        {
            // The lost worker keeps its local copy of the data open, so repeated losses could fill the disk. We
            // truncate the copy to free the space, on a separate thread because the local disk may be what is hanging.
            // If the worker does wake up again, the backup that it uploads will fail verification.
            let _ = thread::Builder::new().spawn(move || copy.set_len(0));
        }
        self.error_of(loss)
    }

    fn error_of(&self, loss: Loss) -> Error {
        match loss {
            Loss::Panicked => Error::Settings(
                "the client for the bucket has failed on a malformed response or setting; check the endpoint and the \
                 cloud's environment variables, and then restart this member"
                    .to_owned(),
            ),
            Loss::Hung => Error::Target {
                action: "use",
                path: self.url.clone(),
                source: io::Error::other(match self.hung.len() < HUNG_WORKERS_MAX {
                    true => "an attempt made no progress for too long; check the target and the local disk",
                    false => "too many attempts still hang; if the target works again, restart this member",
                }),
            },
        }
    }

    fn spawn(&mut self) -> Result<(), Error> {
        if self.panics >= PANICS_MAX {
            return Err(self.error_of(Loss::Panicked));
        }
        if self.hung.len() >= HUNG_WORKERS_MAX {
            return Err(self.error_of(Loss::Hung));
        }
        let (jobs, inbox) = mpsc::channel();
        let task = Task {
            lane: self.lane,
            messages: self.messages.clone(),
            vitals: Arc::default(),
        };
        let vitals = task.vitals.clone();
        let work = self.work.clone();
        let name = match self.lane {
            Lane::Log => "backup-log",
            Lane::Backup => "backup",
            Lane::Heartbeat => "backup-beat",
        };
        // Computing an entry's fingerprint may decode a deeply nested transaction, which needs a large stack.
        let thread = thread::Builder::new().stack_size(state_machine::APPLY_STACK_BYTES);
        let spawned = thread.name(name.to_owned()).spawn(move || work(task, inbox));
        spawned.map_err(|error| Error::Source(format!("cannot start a thread: {error}")))?;
        self.worker = Some((jobs, vitals));
        Ok(())
    }
}

#[derive(Clone)]
struct Task {
    lane: Lane,
    messages: Sender<Message>,
    vitals: Arc<Vitals>,
}

thread_local! {
    static TASK: Cell<Option<Task>> = const { Cell::new(None) };
}

impl Task {
    fn run(self, common: &Common, jobs: Receiver<Option<Action>>) {
        // A busy cluster must not look dead.
        if self.lane != Lane::Heartbeat {
            let _ = rustix::process::nice(NICENESS);
        }
        TASK.set(Some(self.clone()));
        let Common { settings, source, .. } = common;
        let mut archive = None;
        let mut wal = source.wal();
        let mut has_suspect = true;
        let mut must_record_target = self.lane == Lane::Backup;
        let mut carry_out = |action| {
            let (unprotected, archive) = &*match &mut archive {
                Some(archive) => archive,
                none => none.insert(self.open(common)?),
            };
            let adopted = settings
                .guard
                .adopt(unprotected, &|| source.find_user_of_target(&unprotected.digest()));
            if must_record_target && let Some(digest) = settings.guard.digest_if_used() {
                // Backups must go on while the database is away, so we just try again before the next action.
                must_record_target = source.record_target(&digest).is_err();
            }
            // Clients may be waiting for the records, which we can read even if the target has no room for a mark.
            if !matches!(action, Action::ExchangeRecords(_)) {
                adopted?;
            }
            let mut worker = Worker {
                archive,
                settings,
                cluster: source,
                wal: &mut wal,
                rules: source.rules,
                void_entries: &|| source.shared.void_entries(),
                progress: &|_, _, _| self.vitals.note_progress(),
                on_draft: &|draft| {
                    *lock(&self.vitals.copy) = draft.snapshot.reader().and_then(File::try_clone).ok()
                },
            };
            let outcome = worker.run(action).inspect_err(|error| {
                if matches!(error, backup::Error::Wal(error) if error.is_damage()) {
                    (source.shared.wal_is_suspect).store(true, std::sync::atomic::Ordering::SeqCst);
                }
            })?;
            match &outcome {
                Outcome::Standing(found) => common.fencing.update(|fence| fence.standing.merge(found)),
                // This may fail if the target forbids overwriting. We then write the records again once they have expired.
                Outcome::BackedUp { .. } => drop(archive.write_records(&common.fencing.current().standing)),
                _ => {}
            }
            // Keeping `doctor` informed must not fail a backup, so we ignore errors and try again next time.
            let has_open_loss = lock(&common.status).losses.iter().any(|loss| !loss.is_accepted);
            let _ = match &outcome {
                Outcome::Inventory(own) => common.review_losses(archive, own, &mut has_suspect),
                Outcome::LossRecorded(_) => common.list_losses(archive),
                Outcome::LastHeartbeat(_) if has_open_loss => common.list_losses(archive),
                _ => Ok(()),
            };
            Ok(outcome)
        };
        for job in jobs {
            let event = job.map_or(Event::Measured, |action| Event::Done(Box::new(carry_out(action))));
            let copy = lock(&self.vitals.copy).take();
            drop(copy);
            self.report(event, (self.lane == Lane::Log).then(|| source.held_bytes()));
        }
    }

    /// Opens the target, both without its guard and as an archive with it.
    fn open(&self, common: &Common) -> Result<(Location, Archive), Error> {
        let Location { url, target } = Location::open(&common.settings.target)?;
        let target = Arc::new(Watched(target, self.vitals.clone()));
        let mut location = Location { url, target };
        // The log archive has no rate limit. It has to keep up with the clients, or it would get a gap.
        if let (Lane::Backup, Some(limit)) = (self.lane, common.settings.rate_limit) {
            location = limit.apply(location, common.must_hurry.clone());
        }
        let archive = Archive {
            location: common.settings.guard.protect(location.clone()),
            cluster_id: common.source.shared.cluster_id,
        };
        Ok((location, archive))
    }

    fn report(&self, event: Event, held_bytes: Option<u64>) {
        let _ = self.messages.send(Message::Report(Report {
            lane: self.lane,
            held_bytes,
            worker: self.vitals.clone(),
            event,
        }));
    }
}

fn set_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let is_of_library = panic
            .location()
            .is_some_and(|at| at.file().contains("object_store"));
        let Some(task) = is_of_library.then(|| TASK.take()).flatten() else {
            return previous(panic);
        };
        task.report(Event::Panicked, None);
        loop {
            thread::park();
        }
    }));
}

impl Vitals {
    fn note_progress(&self) {
        self.has_progressed.store(true, Ordering::Relaxed);
    }
}

/// Wraps a backup target or a reader, and records each call as progress so that the worker isn't taken for hung.
struct Watched<T>(T, Arc<Vitals>);

impl Target for Watched<Arc<dyn Target>> {
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        self.0.write(path, &mut Watched(content, self.1.clone()))
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(Watched(self.0.read(path)?, self.1.clone())))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.1.note_progress();
        self.0.list(folder)
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.1.note_progress();
        self.0.delete(path)
    }

    fn delete_empty_folder(&self, folder: &str) {
        self.0.delete_empty_folder(folder);
    }
}

impl<R: Read> Read for Watched<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1.note_progress();
        self.0.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const PATIENCE: Duration = Duration::from_secs(60);

    fn failure(input: Option<Input>) -> Option<String> {
        input.map(|input| match input {
            Input::Done(Lane::Log, Err(error)) => error.to_string(),
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn a_worker_without_progress_is_reported_and_replaced() {
        // The test plays the part of each worker thread, so a worker appears to hang until the test reports a result
        // for it.
        let (messages, inbox) = mpsc::channel();
        let (started, workers) = mpsc::channel();
        let work: Work = Arc::new(move |task, jobs| drop(started.send((task, jobs))));
        let mut supervisor = Supervisor::with_work(Lane::Log, "file:///nfs".to_owned(), messages, work);
        let finish = |task: &Task| {
            task.report(Event::Done(Box::new(Ok(Outcome::EntriesMissing))), None);
            match inbox.try_recv() {
                Ok(Message::Report(report)) => report,
                _ => panic!("no report"),
            }
        };
        let mut now = Instant::now();
        let mut hung = Vec::new();
        for _ in 0..HUNG_WORKERS_MAX {
            supervisor.run(Action::ListAll, now);
            let (task, _jobs) = workers.recv_timeout(PATIENCE).unwrap();
            let mut copy = tempfile::tempfile().unwrap();
            copy.write_all(b"data").unwrap();
            *lock(&task.vitals.copy) = Some(copy.try_clone().unwrap());

            // A slow transfer never times out, as long as it keeps making progress.
            for _ in 0..3 {
                now += STALL_MAX + SECOND;
                Watched(io::repeat(0), task.vitals.clone())
                    .read_exact(&mut [0])
                    .unwrap();
                assert_eq!(failure(supervisor.time_out(now)), None);
            }
            assert_eq!(failure(supervisor.time_out(now + STALL_MAX)), None);
            now += STALL_MAX + SECOND;
            let error = failure(supervisor.time_out(now)).unwrap();
            assert!(
                error.contains("file:///nfs") && error.contains("attempt"),
                "{error}"
            );
            let deadline = Instant::now() + PATIENCE;
            while copy.metadata().unwrap().len() > 0 {
                assert!(Instant::now() < deadline, "the local copy keeps its disk space");
                thread::yield_now();
            }

            // The action has already been reported as failed, so a late report from the lost worker is ignored.
            assert!(supervisor.accept(finish(&task)).is_none());
            assert_eq!(failure(supervisor.time_out(now)), None);
            hung.push(task);
        }
        // Only the limit on hung workers holds up the next one, and only until one of them has exited.
        supervisor.run(Action::ListAll, now);
        assert!(failure(supervisor.time_out(now)).unwrap().contains("still hang"));
        hung.pop();
        supervisor.run(Action::ListAll, now);
        let (task, jobs) = workers.recv_timeout(PATIENCE).unwrap();
        assert!(matches!(jobs.try_recv(), Ok(Some(Action::ListAll))));
        let result = supervisor.accept(finish(&task));
        assert!(matches!(result, Some(Input::Done(Lane::Log, Ok(_)))));
        assert_eq!(failure(supervisor.time_out(now + 2 * STALL_MAX)), None);
    }

    #[test]
    fn a_panic_in_the_library_only_fails_the_action() {
        const NAME: &str = "a_panic_in_the_library_only_fails_the_action";
        const PASSED: i32 = 42;
        // A parked thread keeps the hook locked, and the test harness would then hang at its end. So we use a process of our
        // own, which exits before that.
        if std::env::var_os(NAME).is_none() {
            let mut again = std::process::Command::new(std::env::current_exe().unwrap());
            let output = again.arg(NAME).env(NAME, "1").output().unwrap();
            return assert_eq!(output.status.code(), Some(PASSED), "{output:?}");
        }
        set_hook();
        let (messages, inbox) = mpsc::channel();
        let work: Work = Arc::new(|task, _jobs| {
            TASK.set(Some(task));
            super::super::fake_object_store::fail();
        });
        let mut supervisor = Supervisor::with_work(Lane::Log, String::new(), messages, work);
        let is_reported = |_| {
            supervisor.run(Action::ListAll, Instant::now());
            let Ok(Message::Report(report)) = inbox.recv_timeout(PATIENCE) else {
                return false;
            };
            matches!(supervisor.accept(report), Some(Input::Done(_, Err(_))))
        };
        std::process::exit(if (0..2).all(is_reported) { PASSED } else { 1 });
    }

    #[test]
    fn a_hung_look_for_decisions_is_given_up_early_and_the_next_gets_longer() {
        let (started, _workers) = mpsc::channel();
        let work: Work = Arc::new(move |task, _| drop(started.send(task)));
        let mut supervisor = Supervisor::with_work(Lane::Heartbeat, String::new(), mpsc::channel().0, work);
        let now = Instant::now();
        for seconds in [5u32, 20, 45] {
            supervisor.run(Action::ExchangeRecords(Default::default()), now);
            assert!(supervisor.time_out(now + seconds * SECOND).is_none());
            assert!(supervisor.time_out(now + (seconds + 1) * SECOND).is_some());
        }
    }
}
