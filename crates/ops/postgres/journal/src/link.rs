//! A running member's main connection.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use journal_protocol::{
    Append, Appended, Caller, Confirmed, Error, Overview, ROW_OVERHEAD_BYTES, Request, Response, Resume,
    Round,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio_postgres::Row;
use types::LeaseId;

use crate::connection::{APPEND, Call, Commit, Connection};
use crate::errors::{unavailable, unexpected};
use crate::reports::Event;
use crate::settings::Settings;
use crate::values::{self, Argument, bytes, get, number};

/// We can't see how much of an append the server has received, so its round gets extra time for sending it at 4 Mbit/s.
const SENDING_MICROS_PER_BYTE: u64 = 2;
/// The most extra time. After that, the clients have given up anyway.
const SENDING_TIME_MAX: Duration = Duration::from_secs(6);

/// Runs the requests of a journal stage on a thread of its own, which ends when the `Link` is dropped.
pub struct Link {
    requests: UnboundedSender<(Request, Duration)>,
}

impl Link {
    /// Starts the thread, which connects when it gets the first request. `on_event` is called on that thread.
    ///
    /// # Errors
    ///
    /// Fails if the settings are invalid, or if there is no thread to be had.
    pub fn start(journal: &config::Journal, on_event: Box<dyn Fn(Event) + Send>) -> Result<Link, Error> {
        let (notifications, mut notified) = watch::channel(0);
        let mut connection = Connection::new(Settings::new(journal)?, Some(notifications));
        let (requests, mut queue) = unbounded_channel();
        let runtime = crate::postgres::runtime()?;
        let serve = move || {
            // The callback runs outside the runtime, so that it may block.
            while let Some(event) = runtime.block_on(next_event(&mut connection, &mut queue, &mut notified)) {
                if let Some(took) = connection.opened_in.take() {
                    on_event(Event::Connected { took });
                }
                on_event(event);
            }
            // Don't wait for a name lookup that hangs.
            runtime.shutdown_background();
        };
        let spawned = std::thread::Builder::new().name("journal".into()).spawn(serve);
        spawned.map_err(|error| unavailable(format!("can't start a thread: {error}")))?;
        Ok(Link { requests })
    }

    /// Sends a request without blocking. Exactly one [`Event::Response`] follows. Waiting for a connection and
    /// running the request may each take `timeout`, or longer if it moves a lot of data.
    pub fn send(&self, request: Request, timeout: Duration) {
        // The thread runs for as long as we exist.
        drop(self.requests.send((request, timeout)));
    }
}

/// Runs the next request, or reports a notification. Returns `None` once the [`Link`] has been dropped.
///
/// Notifications wait while a request is in flight, because its response usually makes them unnecessary.
async fn next_event(
    connection: &mut Connection,
    queue: &mut UnboundedReceiver<(Request, Duration)>,
    notified: &mut watch::Receiver<u64>,
) -> Option<Event> {
    let (request, timeout) = tokio::select! {
        biased;
        request = queue.recv() => request?,
        Ok(()) = notified.changed() => return Some(Event::Notified { row: *notified.borrow_and_update() }),
    };
    let result = match &request {
        Request::Resume(request) => resume(connection, request, timeout).await,
        Request::Round(request) => round(connection, request, timeout).await,
    };
    if let Ok(Response::Confirmed(confirmed)) = &result
        && *notified.borrow() <= confirmed.rows.last.row
    {
        notified.mark_unchanged();
    }
    Some(Event::Response(result))
}

fn caller_arguments(caller: &Caller) -> [Argument<'_>; 5] {
    [
        number(caller.cluster_id.0),
        number(caller.member.0),
        number(caller.epoch),
        number(caller.position.row),
        bytes(&caller.position.chain),
    ]
}

fn lease_numbers(leases: &[LeaseId]) -> Vec<i64> {
    leases.iter().map(|lease| lease.0).collect()
}

async fn resume(connection: &mut Connection, request: &Resume, timeout: Duration) -> Result<Response, Error> {
    let mut arguments = vec![Argument::Flag(connection.settings.needs_standby)];
    arguments.extend(caller_arguments(&request.caller));
    arguments.extend([
        number(request.caller.position.index.0),
        Argument::Text(request.profile.name.clone()),
        Argument::Texts(&request.profile.client_urls),
        Argument::Text(request.profile.version.to_string()),
        Argument::Flag(request.is_new),
        number(request.replaces.map(|id| id.0)),
        Argument::Flag(request.opens_gate),
    ]);
    let function = "resume";
    let rows = connection
        .call(&[Call { function, arguments }], Commit::Synchronous, timeout)
        .await?;
    let row = &rows[0];
    Ok(match get(row, "outcome")? {
        "resumed" => {
            let started = get::<SystemTime>(row, "server")?.duration_since(SystemTime::UNIX_EPOCH);
            let server = started.unwrap_or_default().as_micros() as u64;
            Response::Resumed { server }
        }
        "must resume" => Response::MustResume,
        "gate closed" => Response::GateClosed,
        "trimmed" => Response::Trimmed,
        "removed" => Response::Removed,
        "id taken" => Response::IdTaken,
        "replaced" => Response::Replaced,
        _ => Response::Halted(values::halt(row)?.ok_or_else(unexpected)?, values::members(row)?),
    })
}

fn append_step<'a>(from: &'a Caller, append: &'a Append) -> Call<'a> {
    let expiries = append.expiries.as_ref();
    let mut arguments = Vec::from(caller_arguments(from));
    arguments.extend([
        bytes(&append.data),
        bytes(&append.digest),
        number(u64::from(append.entries)),
        number(append.data.len() as u64 + ROW_OVERHEAD_BYTES),
        Argument::Numbers(Some(lease_numbers(&append.leases))),
        number(append.term.map(|term| term.0)),
        number(append.new_leader.map(|id| id.0)),
        Argument::Numbers(expiries.map(|expiries| lease_numbers(&expiries.leases))),
        number(expiries.map(|expiries| expiries.decided_at)),
    ]);
    let function = APPEND;
    Call { function, arguments }
}

fn confirm_step(round: &Round, needs_standby: bool) -> Call<'_> {
    let report = round.report.as_ref();
    let compaction = report.and_then(|report| report.compaction);
    let mut arguments = vec![Argument::Flag(needs_standby)];
    arguments.extend(caller_arguments(&round.caller));
    arguments.extend([
        number(round.bytes_max as u64),
        Argument::Bytes(round.append.as_ref().map(|append| &append.digest[..])),
        number(report.map(|report| report.applied.0)),
        Argument::Numbers(
            compaction.map(|last| vec![last.revision.0, last.compact_revision.0, last.hash.into()]),
        ),
        Argument::Numbers(report.map(|report| report.evicts.iter().map(|id| id.0 as i64).collect())),
    ]);
    let function = "confirm";
    Call { function, arguments }
}

async fn round(connection: &mut Connection, round: &Round, timeout: Duration) -> Result<Response, Error> {
    let append = round
        .append
        .iter()
        .map(|append| append_step(&round.caller, append));
    let calls: Vec<Call<'_>> = append
        .chain([confirm_step(round, connection.settings.needs_standby)])
        .collect();
    let size = round.append.as_ref().map_or(0, |append| append.data.len() as u64);
    let timeout = timeout + Duration::from_micros(size * SENDING_MICROS_PER_BYTE).min(SENDING_TIME_MAX);
    let results = connection.call(&calls, Commit::Synchronous, timeout).await?;
    let (confirmed, append_results) = results.split_last().ok_or_else(unexpected)?;
    let mut appended = None;
    if let Some(result) = append_results.first() {
        let Some(outcome) = append_outcome(result, round)? else {
            return Ok(Response::MustResume);
        };
        appended = Some(outcome);
    }
    let Some(rows) = values::rows(confirmed, &round.caller.position)? else {
        return Ok(Response::MustResume);
    };
    let overview = match round.report {
        None => None,
        Some(_) => Some(Overview {
            members: values::members(confirmed)?,
            snapshot_bytes: get::<i64>(confirmed, "snapshot_bytes")? as u64,
        }),
    };
    Ok(Response::Confirmed(Box::new(Confirmed {
        appended,
        rows,
        overview,
    })))
}

/// Decodes the result of the SQL function `append`. Returns `None` if the member must resume first.
fn append_outcome(result: &Row, round: &Round) -> Result<Option<Appended>, Error> {
    // Depending on the outcome, this is the new row's number or the IDs of the renewed leases.
    let numbers = get::<Option<Vec<i64>>>(result, "numbers")?.unwrap_or_default();
    let outcome = get::<Option<&str>>(result, "outcome")?;
    Ok(match (outcome, &numbers[..]) {
        (Some("row"), [number]) => Some(Appended::Row(*number as u64)),
        (Some("term ended"), _) => Some(Appended::TermEnded),
        (Some("renewed"), _) => {
            let renewed = BTreeSet::from_iter(numbers);
            let expiries = round.append.iter().flat_map(|append| &append.expiries);
            let leases = expiries.flat_map(|expiries| expiries.leases.iter().copied());
            let leases = leases.filter(|lease| renewed.contains(&lease.0));
            Some(Appended::Renewed(leases.collect()))
        }
        _ => None,
    })
}
