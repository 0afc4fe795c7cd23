//! The audit log: a bounded queue of lines, and the thread that writes them.
//!
//! After a crash, a member applies the entries that its data file lacks again. So if the data file never gets ahead of
//! the audit log, no change can be missing. [`Log::wait_for_sync`] ensures that, unless the log is too slow. The file
//! `member/audit-position` has the last entry that the log accounts for, and any jump from there becomes a `Gap` line.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::method::Method;
use logging::{Followed, Output, Rotation};
use mutex::lock;
use state_machine::author::{Change, Proposal};
use types::{ClusterId, LogIndex, MemberId};

use crate::allowances::Allowances;
use crate::json::{Line, Times};
use crate::record::{self, Call, Outcome};

/// The most bytes that wait in memory.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// Once this many bytes wait, the remaining room is reserved for changes.
const CROWDED_BYTES: usize = QUEUE_BYTES_MAX / 2;
/// Once this many bytes wait, successful calls count against their client's allowance too.
const RATIONING_BYTES: usize = 8 << 20;
/// The queue consists of chunks of about this size, each of which is written at once.
const CHUNK_BYTES: usize = 128 << 10;
/// How long lines gather before they are written.
const GATHERING: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long the data file waits for the log.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(1);

/// Dropped calls are reported at most this often, or the reports themselves would flood the log.
const CALL_GAP_EVERY_MS: u64 = 10_000;

const POSITION_FILE: &str = "audit-position";
/// This file exists while the output is behind, so that the next start knows that calls may be missing.
const BEHIND_FILE: &str = "audit-behind";

/// The member that writes a log.
pub struct Owner {
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// Its ID.
    pub member_id: MemberId,
    /// The folder `member` in its data directory.
    pub dir: PathBuf,
    /// See [`crate::Authors::new`].
    pub identity: u64,
}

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
    owner: Owner,
    state: Mutex<State>,
    /// Wakes the writer.
    work_added: Condvar,
    /// Wakes those who wait for the writer.
    batch_done: Condvar,
}

/// What only the writer's thread uses.
struct Writer {
    output: Output,
    /// The chunks that it has taken from the queue. After a failure, the unwritten ones stay here.
    chunks: VecDeque<Vec<u8>>,
    /// The bytes that it has written, but not yet subtracted from [`State::bytes`].
    written_bytes: usize,
    is_failing: bool,
    last_call_gap_ms: u64,
}

/// The state of the queue at the moment when the writer emptied it.
struct Batch {
    last_index: LogIndex,
    has_new_entries: bool,
    is_final: bool,
}

#[derive(Default)]
struct State {
    chunks: Vec<Vec<u8>>,
    /// The size of the chunks, including those that are being written.
    bytes: usize,
    times: Times,
    /// The last entry that the member has applied.
    seen: LogIndex,
    /// The last entry that the queue accounts for.
    queued: LogIndex,
    /// The last entry that the output has synced.
    synced: LogIndex,
    /// Dropped calls that no line has reported yet.
    unreported_calls: u64,
    allowances: Allowances,
    status: Status,
    /// When the output was given the lines that it is writing.
    writing_since: Option<Instant>,
    /// Whether somebody waits for the writer, which then skips [`GATHERING`].
    is_urgent: bool,
    is_closed: bool,
}

impl Log {
    /// Opens the output, and starts the writer. `clock` returns Unix milliseconds, and `report` is told when the
    /// output begins to fail, or works again.
    ///
    /// # Errors
    /// If the output can't be opened.
    pub fn start(
        settings: Settings,
        owner: Owner,
        clock: fn() -> u64,
        report: impl Fn(Result<(), &io::Error>) + Send + 'static,
    ) -> io::Result<Arc<Log>> {
        let output = Output::open_private(&settings.output, settings.rotation)?;
        let index = read_position(&owner).unwrap_or_default();
        let mut state = State {
            seen: index,
            queued: index,
            synced: index,
            ..State::default()
        };
        state.push(|out, times| {
            Line::begin(out, times, clock(), "Start")
                .id("cluster", owner.cluster_id.0)
                .id("member", owner.member_id.0)
                .number("after_index", index.0)
                .end()
        });
        state.status.is_behind = owner.dir.join(BEHIND_FILE).exists();
        if state.status.is_behind {
            state.push(|out, times| {
                Line::begin(out, times, clock(), "Gap")
                    .text("calls", b"unknown")
                    .end()
            });
        }
        let log = Arc::new(Log {
            started_ms: clock(),
            owner,
            settings,
            clock,
            state: Mutex::new(state),
            work_added: Condvar::new(),
            batch_done: Condvar::new(),
        });
        let writer = log.clone();
        let run = move || writer.write(output, &report);
        std::thread::Builder::new().name("audit".into()).spawn(run)?;
        Ok(log)
    }

    /// Records an entry. Call this for every entry, in order.
    pub fn change(&self, change: &Change<'_>, proposal: &Proposal<'_>) {
        let index = change.index();
        let state = &mut *lock(&self.state);
        if index <= state.seen {
            let is_replayed = proposal
                .stamp
                .is_none_or(|stamp| stamp.unix_ms <= self.started_ms);
            if is_replayed {
                return;
            }
            // We can't have seen an entry that is newer than this process, so somebody has replaced the raft log.
            state.queued = LogIndex::ZERO;
            state.synced = LogIndex::ZERO;
        }
        // A gap must come before this entry, and must not include it.
        state.seen = index - 1;
        state.report_missed_entries(self.clock);
        state.seen = index;
        let has_unreported_gap = state.queued + 1 < index;
        if has_unreported_gap || state.bytes >= QUEUE_BYTES_MAX {
            state.status.lost_entries += 1;
            return;
        }
        state.queued = index;
        let was_empty = state.bytes == 0;
        let author = match proposal.stamp {
            Some(stamp) if proposal.user.is_empty() => stamp.certificate,
            _ => proposal.user,
        };
        if !self.ignores(author) {
            let now = proposal.stamp.map_or_else(self.clock, |stamp| stamp.unix_ms);
            state.push(|out, times| record::change(out, times, change, proposal, now));
        }
        if was_empty && state.bytes > 0 {
            self.work_added.notify_one();
        }
    }

    /// Records that the member has the entries up to `index`, although it may not have applied them all itself.
    pub fn skip_to(&self, index: LogIndex) {
        let state = &mut *lock(&self.state);
        state.seen = state.seen.max(index);
        state.report_missed_entries(self.clock);
        self.work_added.notify_one();
    }

    /// Whether a successful call to this method may get a line from [`Log::call`]. Entries have their own lines.
    pub fn wants(&self, method: Method) -> bool {
        is_administrative(method) || (self.settings.has_reads && is_read(method))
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
            self.work_added.notify_one();
        }
        let is_rationed = match call.outcome {
            Outcome::Done(_) => state.bytes >= RATIONING_BYTES,
            // A known user's administrative call is exempt, because it may have taken effect despite the failure.
            Outcome::Failed(_) => !is_administrative(call.method) || call.user.is_empty(),
            Outcome::Refused(_) => true,
        };
        let client_to_charge = if is_rationed {
            state.allowances.admit(call.user, call.address, now)
        } else {
            None
        };
        let is_over_allowance = is_rationed && client_to_charge.is_none();
        if state.bytes >= CROWDED_BYTES || is_over_allowance {
            state.unreported_calls += 1;
            state.status.lost_calls += 1;
            return;
        }
        let before = state.bytes;
        state.push(|out, times| record::call(out, times, call, now));
        if let Some(client) = client_to_charge {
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
        self.work_added.notify_one();
        let is_waiting = |state: &mut State| state.synced < wanted && !state.status.is_behind;
        let waited = self
            .batch_done
            .wait_timeout_while(state, SYNC_WAIT_MAX, is_waiting);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.synced < wanted {
            self.set_behind(&mut state, true);
        }
    }

    /// Writes what is left, if that takes no more than a second, and ends the writer.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.is_urgent = true;
        self.work_added.notify_one();
        drop(
            self.batch_done
                .wait_timeout_while(state, SYNC_WAIT_MAX, |state| state.has_work()),
        );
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
        if state.status.is_behind == is_behind {
            return;
        }
        state.status.is_behind = is_behind;
        let path = self.owner.dir.join(BEHIND_FILE);
        if is_behind {
            drop(File::create(path));
        } else {
            drop(fs::remove_file(path));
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

    /// The writer's thread.
    fn write(&self, output: Output, report: &dyn Fn(Result<(), &io::Error>)) {
        let mut writer = Writer {
            output,
            chunks: VecDeque::new(),
            written_bytes: 0,
            is_failing: false,
            last_call_gap_ms: 0,
        };
        loop {
            let batch = self.take_batch(&mut writer);
            let began = Instant::now();
            let result = self.write_batch(&mut writer, &batch);
            if writer.is_failing != result.is_err() {
                writer.is_failing = result.is_err();
                report(result.as_ref().copied());
            }
            self.finish_batch(&mut writer, &batch, began);
            if batch.is_final {
                return;
            }
            if writer.is_failing {
                std::thread::sleep(RETRY_AFTER);
            }
        }
    }

    /// Waits for work, and then a little longer, so that more lines can share one sync.
    fn gather(&self) -> MutexGuard<'_, State> {
        let is_idle = |state: &mut State| !state.has_work() && !state.is_closed;
        let woken = self.work_added.wait_while(lock(&self.state), is_idle);
        let state = woken.unwrap_or_else(PoisonError::into_inner);
        let gathered = self
            .work_added
            .wait_timeout_while(state, GATHERING, |state| !state.is_urgent);
        let (state, _) = gathered.unwrap_or_else(PoisonError::into_inner);
        state
    }

    /// Waits for lines, and moves them from the queue to the writer.
    fn take_batch(&self, writer: &mut Writer) -> Batch {
        let mut state = self.gather();
        let now = (self.clock)();
        state.report_missed_entries(self.clock);
        let is_call_gap_due = state.is_closed || now.abs_diff(writer.last_call_gap_ms) >= CALL_GAP_EVERY_MS;
        if state.unreported_calls > 0 && !writer.is_failing && is_call_gap_due {
            let calls = std::mem::take(&mut state.unreported_calls);
            state.push(|out, times| Line::begin(out, times, now, "Gap").number("calls", calls).end());
            writer.last_call_gap_ms = now;
        }
        writer.chunks.extend(state.chunks.drain(..));
        state.is_urgent = false;
        state.writing_since = Some(Instant::now());
        Batch {
            last_index: state.queued,
            has_new_entries: state.queued != state.synced,
            is_final: state.is_closed,
        }
    }

    /// This may hang, so it runs without the lock.
    fn write_batch(&self, writer: &mut Writer, batch: &Batch) -> io::Result<()> {
        if writer.output.follow_name()? == Followed::Deleted {
            let mut gap = Vec::new();
            Line::begin(&mut gap, &mut Times::default(), (self.clock)(), "Gap")
                .text("file", b"deleted")
                .end();
            writer.output.append(&gap)?;
        }
        while let Some(chunk) = writer.chunks.front() {
            writer.output.append(chunk)?;
            writer.written_bytes += chunk.len();
            writer.chunks.pop_front();
        }
        if writer.written_bytes > 0 || writer.is_failing {
            writer.output.sync()?;
        }
        // The position must never be ahead of the synced lines, or a crash would hide a gap.
        if batch.has_new_entries {
            write_position(&self.owner, batch.last_index)?;
        }
        Ok(())
    }

    fn finish_batch(&self, writer: &mut Writer, batch: &Batch, began: Instant) {
        let mut state = lock(&self.state);
        debug_assert!(
            writer.written_bytes <= state.bytes,
            "a chunk counts until it is written"
        );
        state.bytes -= std::mem::take(&mut writer.written_bytes);
        state.writing_since = None;
        if !writer.is_failing {
            state.synced = batch.last_index;
        }
        self.set_behind(&mut state, writer.is_failing || began.elapsed() >= SYNC_WAIT_MAX);
        self.batch_done.notify_all();
    }
}

impl State {
    fn has_work(&self) -> bool {
        self.bytes > 0
            || self.queued < self.seen
            || self.unreported_calls > 0
            || self.status.is_behind
            || (self.is_urgent && self.synced < self.seen)
    }

    /// Lets `format` append lines to the last chunk, or to a new one if that is full.
    fn push(&mut self, format: impl FnOnce(&mut Vec<u8>, &mut Times)) {
        let mut chunk = (self.chunks.pop_if(|chunk| chunk.len() < CHUNK_BYTES)).unwrap_or_default();
        let before = chunk.len();
        format(&mut chunk, &mut self.times);
        self.bytes += chunk.len() - before;
        if !chunk.is_empty() {
            self.chunks.push(chunk);
        }
    }

    /// Adds a line for the entries that we have missed, once there is plenty of room again.
    fn report_missed_entries(&mut self, clock: fn() -> u64) {
        if self.queued < self.seen && self.bytes < CROWDED_BYTES {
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

fn read_position(owner: &Owner) -> Option<LogIndex> {
    let text = fs::read_to_string(owner.dir.join(POSITION_FILE)).ok()?;
    let index = text
        .strip_prefix(&format!("{:016x} ", owner.identity))?
        .trim()
        .parse()
        .ok()?;
    Some(LogIndex(index))
}

/// The text has a fixed length and fits into a sector, so it is replaced atomically, and needs no new space.
fn write_position(owner: &Owner, index: LogIndex) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(owner.dir.join(POSITION_FILE))?;
    file.write_all_at(format!("{:016x} {:020}\n", owner.identity, index.0).as_bytes(), 0)?;
    file.sync_data()
}
