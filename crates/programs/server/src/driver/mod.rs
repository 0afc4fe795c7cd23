//! The threads and queues that run a member's stages.
//!
//! Each stage (raft, WAL, apply and backend) has a message queue but no thread of its own (`stage`). A few workers run
//! whichever stage has work (`hand_over`), while `router` delivers the stages' output, `timer` supplies the ticks and
//! `pool` runs slow jobs. This module knows nothing about clients or sockets. A write takes this path:
//!
//! ```text
//!  front thread ──requests──▶ raft stage (on the thread that brings the work: it never blocks)
//!                               │ wake-up
//!                               ▼
//!                          a worker: wal (one sync per batch) ─▶ raft ─▶ apply ── wake-up ──▶ front thread
//! ```
//!
//! After a sync, the worker runs the following stages itself, so a lone write costs only two thread wake-ups. If more
//! WAL writes are waiting, it stays with the WAL and wakes another worker for the other stages. Under load, each stage
//! thus ends up with a thread to itself, and messages move between them in batches.

mod hand_over;
mod journal_link;
mod mailbox;
mod peer_queue_budget;
mod peer_requests;
mod pool;
mod router;
mod stage;
mod timer;
mod worker_parker;
mod yielding;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread;
use std::time::Duration;

use logging::Log;
use member::frontend::{ApplyRequest, RaftRequest};
use member::{
    ApplyStage, BackendStage, ClusterInfo, ConsensusStage, Fatal, JobKind, LogStage, Member, Router, Shared,
    ToApply, ToBackend, ToRaft, ToWal,
};
use mutex::lock;
use rafthttp::Transport;
use types::MemberId;

use journal_link::JournalLink;
pub use mailbox::{FromMember, Mailbox};
use peer_queue_budget::PeerQueueBudget;
pub use pool::{LazyPool, Pool};
use stage::Stage;
use worker_parker::WorkerParker;

use crate::background::auditor::Auditor;
use crate::clock::Clock;
use crate::metrics::Metrics;

/// One worker for each stage that may block: WAL, apply and backend. With failpoints, the raft stage may block too.
const WORKERS: usize = if failpoint::ENABLED { 4 } else { 3 };
/// Threads for reads that need the disk.
pub const READ_THREADS: usize = 4;
/// Threads for long jobs: compaction, hashes, snapshots, defragmentation.
pub const LONG_THREADS: usize = 3;

/// An event for the thread that started the server.
#[derive(Debug)]
pub enum Event {
    /// The process received this signal.
    Signal(i32),
    /// The member has been removed from its cluster, and has begun to stop.
    Removed,
    /// The member has stopped, and has finished writing its files.
    Stopped,
    /// The member failed and cannot continue.
    Fatal(Fatal),
    /// The data file is damaged, but the member can continue for now.
    Damaged,
    /// The member of a journal can restart in order to replace its damaged data file.
    MayRepair,
    /// A front thread has finished its in-flight requests.
    Drained,
    /// The member is ready for clients.
    Ready,
    /// The member is not ready yet, but can serve reads of its own state.
    Readable,
}

/// A running member.
pub struct Driver {
    pub peer_kinds: crate::peers::kinds::PeerKinds,
    pub replica_downloads: crate::background::replica_downloads::ReplicaDownloads,
    pub copy_receiver: crate::peers::repair_calls::CopyReceiver,
    /// The caller of [`Driver::install_copy`].
    repair_waiter: Mutex<Option<Sender<Result<(), String>>>>,
    raft: Stage<ConsensusStage, ToRaft>,
    wal: Stage<LogStage, ToWal>,
    apply: Stage<ApplyStage, ToApply>,
    backend: Stage<BackendStage, ToBackend>,
    workers: WorkerParker,
    options: DriverOptions,
    fronts: Vec<Arc<Mailbox>>,
    /// When the apply stage next has to run, even if no message arrives for it.
    apply_wake: timer::Alarm,
    /// When the WAL stage next has to run, even if no message arrives for it.
    wal_wake: timer::Alarm,
    /// When the timer thread wakes next, in nanoseconds since the clock started.
    timer_wake: AtomicU64,
    timer: OnceLock<thread::Thread>,
    /// `Event::Ready` has been sent.
    announced: AtomicBool,
    /// `Event::Readable` has been sent.
    announced_readable: AtomicBool,
    /// Set by `close` to make the threads exit.
    closed: AtomicBool,
    shared: Arc<Shared>,
    /// Limits the memory of peer messages that are queued for the raft stage.
    peer_queue_budget: PeerQueueBudget,
    /// The connections to other members, once they exist.
    transport: OnceLock<Transport>,
    /// The connections to the journal, if the member has one, until the driver is closed.
    journal: Mutex<Option<JournalLink>>,
    /// The membership that was last passed to the transport.
    transport_cluster: Mutex<Option<Arc<ClusterInfo>>>,
    /// Peer URLs that take precedence over those in the membership. Lock this after `transport_cluster`.
    moved_members: Mutex<BTreeMap<MemberId, String>>,
    /// Lets jobs and callbacks reach the driver later without keeping it alive.
    myself: Weak<Driver>,
}

/// The constructor options of a [`Driver`].
pub struct DriverOptions {
    /// The clock that was used to open the member.
    pub clock: Clock,
    pub log: Log,
    pub metrics: Arc<Metrics>,
    /// Shared with the backup threads, which start before the driver.
    pub peer_kinds: crate::peers::kinds::PeerKinds,
    /// `None` with `--console=off`.
    pub timeline: Option<Arc<usage_stats::Timeline>>,
    pub auditor: Arc<Auditor>,
    /// `--warning-apply-duration`.
    pub warning_apply_duration: Duration,
    /// How long a request may wait for a quorum, or for another member.
    pub request_timeout: Duration,
    /// Threads for reads from disk.
    pub reads: Pool,
    /// Threads for large reads, at a low priority.
    pub large_reads: Pool,
    /// Threads for long jobs.
    pub long: Pool,
    /// The thread that brings the copy for a repair up to date. Commits wait for it, so it takes no other jobs.
    pub repairs: Pool,
    /// Threads for password hashing. There is one for every two cores, so that guessed passwords can't take all the CPU
    /// time. They keep the normal priority, or other programs on a busy machine would make logins time out.
    pub passwords: Pool,
    /// The channel on which the driver sends the member's events.
    pub events: Sender<Event>,
    /// The time between two ticks of the consensus stage.
    pub tick: Duration,
    /// Where the log is, unless the members keep it themselves.
    pub journal: Option<config::Journal>,
}

impl Driver {
    /// Starts the threads and the member. `mailboxes[n]` belongs to front thread `n`. The caller must already have
    /// taken `opened.fronts`.
    pub fn start(
        mut opened: Member,
        mailboxes: Vec<Arc<Mailbox>>,
        options: DriverOptions,
    ) -> std::io::Result<Arc<Driver>> {
        let driver = Arc::new_cyclic(|myself| Driver {
            raft: Stage::empty(),
            wal: Stage::empty(),
            apply: Stage::empty(),
            backend: Stage::empty(),
            workers: WorkerParker::default(),
            peer_kinds: options.peer_kinds.clone(),
            replica_downloads: Default::default(),
            copy_receiver: Default::default(),
            repair_waiter: Mutex::default(),
            options,
            fronts: mailboxes,
            // With nothing to replay and no leader, no message would ever start the stage's timers.
            apply_wake: timer::Alarm::due(),
            wal_wake: timer::Alarm::off(),
            timer_wake: AtomicU64::new(0),
            timer: OnceLock::new(),
            announced: AtomicBool::new(false),
            announced_readable: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            shared: opened.shared.clone(),
            peer_queue_budget: PeerQueueBudget::default(),
            transport: OnceLock::new(),
            journal: Mutex::default(),
            transport_cluster: Mutex::default(),
            moved_members: Mutex::default(),
            myself: myself.clone(),
        });
        if let Some(settings) = &driver.options.journal {
            *lock(&driver.journal) = Some(JournalLink::start(settings, &driver)?);
        }
        opened.start(driver.options.clock.now(), &*driver);
        driver.raft.install(opened.raft);
        driver.wal.install(opened.wal);
        driver.apply.install(opened.apply);
        driver.backend.install(opened.backend);
        for _ in 0..WORKERS {
            let worker = driver.clone();
            thread::Builder::new()
                .name("stage".into())
                .stack_size(state_machine::APPLY_STACK_BYTES)
                .spawn(move || worker.work())?;
        }
        timer::start(driver.clone())?;
        driver.run_stages();
        Ok(driver)
    }

    /// Has the member replace its damaged data file with `copy`, and waits for the result. Calls must not overlap.
    pub fn install_copy(&self, copy: std::path::PathBuf) -> Result<(), String> {
        let (waiter, result) = channel();
        *lock(&self.repair_waiter) = Some(waiter);
        self.to_apply(ToApply::Repair(copy));
        self.run_stages();
        result.recv().map_err(|error| error.to_string())?
    }

    /// The parts of the member that every thread may read.
    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    /// The timestamps of recent batches, for the console's latency breakdown. `None` with `--console=off`.
    pub fn timeline(&self) -> Option<&Arc<usage_stats::Timeline>> {
        self.options.timeline.as_ref()
    }

    /// Installs the peer transport. Until this is called, all other members count as unreachable.
    pub fn connect(&self, transport: Transport) {
        let is_first = self.transport.set(transport).is_ok();
        assert!(is_first, "a driver has only one transport");
        self.update_transport_members();
    }

    /// The connections to other members, once they exist.
    pub fn transport(&self) -> Option<&Transport> {
        self.transport.get()
    }

    /// Passes the member list to the peer transport if the list has changed.
    fn update_transport_members(&self) {
        let Some(transport) = self.transport.get() else {
            return;
        };
        let mut known = lock(&self.transport_cluster);
        let cluster = self.shared.cluster_info();
        let is_same =
            |known: &Arc<ClusterInfo>| Arc::ptr_eq(known, &cluster) || known.members == cluster.members;
        if known.as_ref().is_some_and(is_same) {
            return;
        }
        let moved = lock(&self.moved_members);
        transport.set_members(cluster.members.iter().map(|member| {
            let urls = moved.get(&member.id).map(std::slice::from_ref);
            (member.id, urls.unwrap_or(&member.peer_urls))
        }));
        *known = Some(cluster);
    }

    /// Makes the transport reach these members at new addresses, which the membership doesn't have yet.
    pub fn set_moved_members(&self, moved: BTreeMap<MemberId, String>) {
        if std::mem::replace(&mut *lock(&self.moved_members), moved.clone()) != moved {
            *lock(&self.transport_cluster) = None;
            self.update_transport_members();
        }
    }

    /// Starts a graceful shutdown. `Event::Stopped` is sent when it is complete.
    pub fn stop(&self) {
        self.raft.push(ToRaft::Stop, true);
        self.run_stages();
    }

    /// Stops a member that was removed from its cluster.
    pub fn leave(&self) {
        member::Router::removed(self);
        self.stop();
        // A graceful shutdown waits for the disks, but a hung disk may be the very reason why this member was removed.
        // Its files are no longer needed, so after a timeout we report it as stopped anyway. If this thread can't be
        // spawned, the shutdown simply has no such timeout.
        let events = self.options.events.clone();
        let patience = 2 * self.options.request_timeout;
        let _ = std::thread::Builder::new().name("removed".into()).spawn(move || {
            std::thread::sleep(patience);
            let _ = events.send(Event::Stopped);
        });
    }

    /// Ends the threads and closes the member's files. Call this after `Event::Stopped`.
    pub fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        if let Some(transport) = self.transport.get() {
            transport.stop();
        }
        let journal = lock(&self.journal).take();
        drop(journal);
        self.workers.close();
        self.options.reads.close();
        self.options.large_reads.close();
        self.options.long.close();
        self.options.repairs.close();
        self.options.passwords.close();
        if let Some(timer) = self.timer.get() {
            timer.unpark();
        }
        self.raft.remove();
        self.wal.remove();
        self.apply.remove();
        self.backend.remove();
        self.options.auditor.audit_log.iter().for_each(|log| log.close());
    }

    pub fn auditor(&self) -> &Auditor {
        &self.options.auditor
    }

    /// Queues the requests of a front thread and runs the stages.
    pub fn submit(&self, raft: Vec<RaftRequest>, apply: Vec<ApplyRequest>) {
        if !raft.is_empty() {
            self.raft.push(ToRaft::Requests(raft), true);
        }
        if !apply.is_empty() {
            self.apply.push(ToApply::Requests(apply), true);
        }
        self.run_stages();
    }

    /// Runs a job of a front thread on a pool thread.
    pub fn front_job(&self, kind: JobKind, work: impl FnOnce() + Send + 'static) {
        match kind {
            JobKind::LargeRead => self.options.large_reads.run(yielding::job(work)),
            JobKind::Password => self.options.passwords.run(Box::new(work)),
            _ => self.options.reads.run(Box::new(work)),
        }
    }

    /// Runs the raft stage if it has work and no other thread is running it. Returns whether this thread ran it.
    fn run_raft_here(&self) -> bool {
        self.raft.run_ready(|raft, batch| {
            self.peer_queue_budget.release(batch);
            raft.handle(batch, self.options.clock.now(), self);
        })
    }

    /// Queues a snapshot message for the raft stage, once the snapshot's data file has arrived.
    pub fn deliver_snapshot(&self, message: raft::Message) {
        self.peer_queue_budget.reserve_always(&message);
        self.raft.push(ToRaft::Peer(Box::new(message)), true);
        self.run_stages();
    }

    /// Queues peer messages for the raft stage. Messages that don't fit in the budget are left in `messages`.
    pub fn deliver(&self, messages: &mut Vec<raft::Message>) {
        for message in std::mem::take(messages) {
            match self.peer_queue_budget.try_reserve(&message) {
                true => self.raft.push(ToRaft::Peer(Box::new(message)), true),
                false => messages.push(message),
            }
        }
        self.run_stages();
    }

    fn run_wal(&self) -> bool {
        self.wal.run_ready(|wal, batch| {
            let now = self.options.clock.now();
            let last_index = |message: &ToWal| match message {
                ToWal::Save(save) => save.last_index(),
                _ => None,
            };
            if let Some(timeline) = self.timeline()
                && let Some(index) = batch.iter().rev().find_map(last_index)
            {
                timeline.sync_begins(index, now);
            }
            wal.handle(batch, now, self);
            self.wake_timer_before(self.wal_wake.set(wal.next_wake()));
            self.follow_up(|| self.wal.has_more());
        })
    }

    fn run_apply(&self) -> bool {
        self.apply.run_ready(|apply, batch| {
            apply.handle(batch, self.options.clock.now(), self);
            self.wake_timer_before(self.apply_wake.set(apply.next_wake()));
            self.update_transport_members();
            if self.shared.is_ready() && !self.announced.swap(true, Ordering::SeqCst) {
                let _ = self.options.events.send(Event::Ready);
            }
            if self.shared.is_readable() && !self.announced_readable.swap(true, Ordering::SeqCst) {
                let _ = self.options.events.send(Event::Readable);
            }
            self.follow_up(|| self.apply.has_more());
        })
    }

    fn run_backend(&self) -> bool {
        self.backend.run_ready(|backend, batch| {
            if batch
                .iter()
                .any(|message| matches!(message, ToBackend::Commit(_)))
            {
                self.options.auditor.before_commit(&self.shared().chores);
            }
            backend.handle(batch, self);
            self.follow_up(|| self.backend.has_more());
        })
    }

    /// Reports a fatal error that a front thread has detected.
    pub fn fail(&self, fatal: Fatal) {
        let _ = self.options.events.send(Event::Fatal(fatal));
    }
}
