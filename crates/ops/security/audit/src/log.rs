//! The audit log: a bounded queue of lines, and the thread that writes them.
//!
//! After a crash, a member applies the entries that its data file lacks again. So if the data file never gets ahead of
//! the audit log, no change can be missing. [`Log::wait_for_sync`] ensures that, unless the log is too slow. The file
//! `member/audit-position` has the last entry that the log accounts for, and any jump from there becomes a `Gap` line.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use api::method::Method;
use logging::{Followed, Output, Rotation};
use mutex::lock;
use state_machine::author::{Change, Proposal};
use types::LogIndex;

use crate::allowances::Allowances;
use crate::line::{self, Call, Line, Outcome, Times};

/// The most bytes that wait in memory. Calls may only use half of them.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// From this many on, successful calls count against their client's allowance too.
const RATIONING_BYTES: usize = 8 << 20;
/// The queue consists of chunks of about this size, each of which is written at once.
const CHUNK_BYTES: usize = 128 << 10;
/// How long lines gather before they are written.
const GATHERING: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long the data file waits for the log.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(1);

/// The flags that begin with `--audit-log`.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// A file, `stdout`, `stderr` or `systemd/journal`.
    pub output: String,
    /// How to rotate a file.
    pub rotation: Option<Rotation>,
    /// Whether reads get a line too.
    pub has_reads: bool,
    /// The users and common names of whom only refusals are recorded.
    pub ignored: Vec<String>,
}

/// How the log is doing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    /// Whether the output is failing, or too slow to keep up.
    pub is_behind: bool,
    /// The entries in all gaps since the start that are due to the output.
    pub lost_entries: u64,
    /// The calls since the start that got no line, because of the output or because there were too many refusals.
    pub lost_calls: u64,
}

/// The audit log of one member. Only [`Log::wait_for_sync`] ever blocks.
pub struct Log {
    settings: Settings,
    clock: fn() -> u64,
    started_ms: u64,
    /// This file exists while the output is behind, so that the next start knows that calls may be missing.
    marker: PathBuf,
    state: Mutex<State>,
    /// Wakes the writer, and those who wait for it.
    changed: [Condvar; 2],
}

#[derive(Default)]
struct State {
    chunks: Vec<Vec<u8>>,
    /// The size of the chunks, including those that are being written.
    bytes: usize,
    times: Times,
    /// The last entry that the member has applied, the last that the queue accounts for, and the same for the output.
    seen: LogIndex,
    queued: LogIndex,
    synced: LogIndex,
    /// Dropped calls that no line has reported yet.
    unreported_calls: u64,
    allowances: Allowances,
    status: Status,
    /// When the output was given the lines that it is writing.
    writing_since: Option<std::time::Instant>,
    is_urgent: bool,
    is_closed: bool,
}

impl Log {
    /// Opens the output, and starts the writer. `position` is the path of our position in the log of the member with
    /// this `identity` (see [`crate::Authors::new`]), and `ids` has the IDs of its cluster and itself. `clock` returns
    /// Unix milliseconds, and `report` is told when the output begins to fail, or works again.
    ///
    /// # Errors
    /// If the output can't be opened.
    pub fn start(
        settings: Settings,
        (position, identity): (PathBuf, u64),
        ids: (u64, u64),
        clock: fn() -> u64,
        report: impl Fn(Result<(), &io::Error>) + Send + 'static,
    ) -> io::Result<Arc<Log>> {
        let output = Output::open_private(&settings.output, settings.rotation)?;
        let index = read_position(&position, identity).unwrap_or_default();
        let mut state = State {
            seen: index,
            queued: index,
            synced: index,
            ..State::default()
        };
        state.push(|out, times| {
            Line::begin(out, times, clock(), "Start")
                .id("cluster", ids.0)
                .id("member", ids.1)
                .end()
        });
        let marker = position.with_file_name("audit-behind");
        state.status.is_behind = marker.exists();
        if state.status.is_behind {
            state.push(|out, times| {
                Line::begin(out, times, clock(), "Gap")
                    .text("calls", b"unknown")
                    .end()
            });
        }
        let log = Arc::new(Log {
            started_ms: clock(),
            marker,
            settings,
            clock,
            state: Mutex::new(state),
            changed: Default::default(),
        });
        let writer = log.clone();
        let run = move || writer.write(output, (&position, identity), &report);
        std::thread::Builder::new().name("audit".into()).spawn(run)?;
        Ok(log)
    }

    /// Records an entry. Call this for every entry, in order.
    pub fn change(&self, change: &Change<'_>, proposal: &Proposal<'_>) {
        let index = change.index();
        let state = &mut *lock(&self.state);
        if index <= state.seen {
            // We can't have seen an entry that is newer than this process, so somebody has put another log in place.
            if proposal
                .stamp
                .is_none_or(|stamp| stamp.unix_ms <= self.started_ms)
            {
                return;
            }
            (state.queued, state.synced) = Default::default();
        }
        state.seen = index - 1;
        state.report_losses(self.clock);
        state.seen = index;
        if state.queued + 1 < index || state.bytes >= QUEUE_BYTES_MAX {
            state.status.lost_entries += 1;
            return;
        }
        state.queued = index;
        let is_idle = state.bytes == 0;
        let certificate = proposal
            .stamp
            .map(|stamp| stamp.certificate)
            .filter(|_| proposal.user.is_empty());
        if !self.ignores(certificate.unwrap_or(proposal.user)) {
            let now = proposal.stamp.map_or_else(self.clock, |stamp| stamp.unix_ms);
            state.push(|out, times| line::change(out, times, change, proposal, now));
        }
        if is_idle && state.bytes > 0 {
            self.changed[0].notify_one();
        }
    }

    /// Records that the member has the entries up to `index`, although it may not have applied them all itself.
    pub fn skip_to(&self, index: LogIndex) {
        let state = &mut *lock(&self.state);
        state.seen = state.seen.max(index);
        state.report_losses(self.clock);
        self.changed[0].notify_one();
    }

    /// Whether a successful call to this method may get a line from [`Log::call`]. Entries have their own lines.
    pub fn wants(&self, method: Method) -> bool {
        is_administrative(method) || self.settings.has_reads && is_read(method)
    }

    /// Records a call. The caller selects those that are of interest, and we apply the filter and the limits.
    pub fn call(&self, call: &Call<'_>) {
        let is_refusal = matches!(call.outcome, Outcome::Refused(_));
        if !is_refusal && self.ignores(call.user.as_bytes()) {
            return;
        }
        let now = (self.clock)();
        let state = &mut *lock(&self.state);
        if state.bytes == 0 {
            self.changed[0].notify_one();
        }
        let is_rationed = match call.outcome {
            Outcome::Done(_) => state.bytes >= RATIONING_BYTES,
            // It may have taken effect all the same.
            Outcome::Failed(_) => !is_administrative(call.method) || call.user.is_empty(),
            Outcome::Refused(_) => true,
        };
        let client = is_rationed
            .then(|| state.allowances.admit(call.user, call.address, now))
            .flatten();
        if state.bytes >= QUEUE_BYTES_MAX / 2 || is_rationed && client.is_none() {
            state.unreported_calls += 1;
            state.status.lost_calls += 1;
            return;
        }
        let before = state.bytes;
        state.push(|out, times| line::call(out, times, call, now));
        if let Some(client) = client {
            state.allowances.charge(&client, state.bytes - before);
        }
    }

    /// Waits until the output has synced every change so far. Gives up after a second, and then doesn't wait again until
    /// the output has caught up.
    pub fn wait_for_sync(&self) {
        let mut state = lock(&self.state);
        let wanted = state.seen;
        if state.synced >= wanted {
            return;
        }
        state.is_urgent = true;
        self.changed[0].notify_one();
        let is_waiting = |state: &mut State| state.synced < wanted && !state.status.is_behind;
        let waited = self.changed[1].wait_timeout_while(state, SYNC_WAIT_MAX, is_waiting);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.synced < wanted {
            self.set_behind(&mut state, true);
        }
    }

    /// Writes what is left, if that takes no more than a second, and ends the writer.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        (state.is_closed, state.is_urgent) = (true, true);
        self.changed[0].notify_one();
        drop(self.changed[1].wait_timeout_while(state, SYNC_WAIT_MAX, |state| state.has_work()));
        self.check_output();
    }

    /// Notices an output that hangs, even if no change is waiting for it. Call this about once a second.
    pub fn check_output(&self) {
        let mut state = lock(&self.state);
        if state
            .writing_since
            .is_some_and(|since| state.is_closed || since.elapsed() >= SYNC_WAIT_MAX)
        {
            self.set_behind(&mut state, true);
        }
    }

    /// How the log is doing.
    pub fn status(&self) -> Status {
        lock(&self.state).status
    }

    fn set_behind(&self, state: &mut State, is_behind: bool) {
        match (
            std::mem::replace(&mut state.status.is_behind, is_behind),
            is_behind,
        ) {
            (false, true) => drop(File::create(&self.marker)),
            (true, false) => drop(fs::remove_file(&self.marker)),
            _ => {}
        }
    }

    fn ignores(&self, name: &[u8]) -> bool {
        !name.is_empty()
            && self
                .settings
                .ignored
                .iter()
                .any(|ignored| ignored.as_bytes() == name)
    }

    fn write(&self, mut output: Output, position: (&Path, u64), report: &dyn Fn(Result<(), &io::Error>)) {
        let mut chunks = VecDeque::new();
        let mut is_failing = false;
        let mut reported_at = 0;
        loop {
            let idle =
                self.changed[0].wait_while(lock(&self.state), |state| !state.has_work() && !state.is_closed);
            let state = idle.unwrap_or_else(PoisonError::into_inner);
            let gathered = self.changed[0].wait_timeout_while(state, GATHERING, |state| !state.is_urgent);
            let (mut state, _) = gathered.unwrap_or_else(PoisonError::into_inner);
            let now = (self.clock)();
            state.report_losses(self.clock);
            if state.unreported_calls > 0
                && !is_failing
                && (state.is_closed || now.abs_diff(reported_at) >= 10_000)
            {
                let calls = std::mem::take(&mut state.unreported_calls);
                state.push(|out, times| Line::begin(out, times, now, "Gap").number("calls", calls).end());
                reported_at = now;
            }
            chunks.extend(state.chunks.drain(..));
            let index = state.queued;
            let is_closed = state.is_closed;
            let has_moved = state.queued != state.synced;
            state.is_urgent = false;
            state.writing_since = Some(std::time::Instant::now());
            drop(state);

            let began = std::time::Instant::now();
            let mut written = 0;
            let mut write = || {
                if output.follow_name()? == Followed::Deleted {
                    let mut gap = Vec::new();
                    Line::begin(&mut gap, &mut Times::default(), now, "Gap")
                        .text("file", b"deleted")
                        .end();
                    output.append(&gap)?;
                }
                while let Some(chunk) = chunks.front() {
                    output.append(chunk)?;
                    written += chunks.pop_front().map_or(0, |chunk: Vec<u8>| chunk.len());
                }
                if written > 0 || is_failing {
                    output.sync()?;
                }
                if has_moved {
                    write_position(position, index)?;
                }
                Ok(())
            };
            let result = write();
            if std::mem::replace(&mut is_failing, result.is_err()) != is_failing {
                report(result.as_ref().copied());
            }
            let mut state = lock(&self.state);
            state.bytes -= written;
            state.writing_since = None;
            state.synced = if is_failing { state.synced } else { index };
            self.set_behind(&mut state, is_failing || began.elapsed() >= SYNC_WAIT_MAX);
            self.changed[1].notify_all();
            drop(state);
            if is_closed {
                return;
            } else if is_failing {
                std::thread::sleep(RETRY_AFTER);
            }
        }
    }
}

impl State {
    fn has_work(&self) -> bool {
        self.bytes > 0
            || self.queued < self.seen
            || self.unreported_calls > 0
            || self.status.is_behind
            || self.is_urgent && self.synced < self.seen
    }

    fn push(&mut self, format: impl FnOnce(&mut Vec<u8>, &mut Times)) {
        let mut chunk = (self.chunks.pop_if(|chunk| chunk.len() < CHUNK_BYTES)).unwrap_or_default();
        let before = chunk.len();
        format(&mut chunk, &mut self.times);
        self.bytes += chunk.len() - before;
        self.chunks.extend(Some(chunk).filter(|chunk| !chunk.is_empty()));
    }

    /// Adds a line for the entries that we have missed, once there is plenty of room again.
    fn report_losses(&mut self, clock: fn() -> u64) {
        if self.queued < self.seen && self.bytes < QUEUE_BYTES_MAX / 2 {
            let first = self.queued.0 + 1;
            let last = self.seen.0;
            self.push(|out, times| {
                let mut line = Line::begin(out, times, clock(), "Gap");
                line.number("first_index", first).number("last_index", last).end();
            });
            self.queued = self.seen;
        }
    }
}

/// Whether a method acts on the cluster without an entry that names its author.
fn is_administrative(method: Method) -> bool {
    use Method::{
        Defragment, Downgrade, MemberAdd, MemberPromote, MemberRemove, MemberUpdate, MoveLeader, Snapshot,
    };
    matches!(
        method,
        Defragment
            | Downgrade
            | MemberAdd
            | MemberPromote
            | MemberRemove
            | MemberUpdate
            | MoveLeader
            | Snapshot
    )
}

/// Whether a method can read keys, users or roles.
fn is_read(method: Method) -> bool {
    use Method::{LeaseTimeToLive, Range, RangeStream, RoleGet, RoleList, Txn, UserGet, UserList, Watch};
    matches!(
        method,
        LeaseTimeToLive | Range | RangeStream | RoleGet | RoleList | Txn | UserGet | UserList | Watch
    )
}

fn read_position(path: &Path, identity: u64) -> Option<LogIndex> {
    let text = fs::read_to_string(path).ok()?;
    let index = text
        .strip_prefix(&format!("{identity:016x} "))?
        .trim()
        .parse()
        .ok()?;
    Some(LogIndex(index))
}

/// The text has a fixed length and fits into a sector, so it is replaced atomically, and needs no new space.
fn write_position((path, identity): (&Path, u64), index: LogIndex) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    file.write_all_at(format!("{identity:016x} {:020}\n", index.0).as_bytes(), 0)?;
    file.sync_data()
}
