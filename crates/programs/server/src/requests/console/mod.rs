//! Runs the web console (the `console` crate) without slowing down ordinary clients.
//!
//! Console handlers may block, so they run on low-priority thread pools, with a separate pool for each *lane* (kind of
//! request). The front thread only reads the HTTP request and makes API calls on the handler's behalf. `local` gives
//! the handlers access to the member.

mod local;
pub mod login;

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ::console::{Lane, Observer};
use member::frontend::{Context, Credentials};
use tokio::sync::{mpsc, oneshot};

use crate::requests::front_thread::{Common, Front, call};
pub use local::{Local, REPORT_PATH};

/// The user agent of the calls that we make for a client.
const AGENT: &str = "mainstay-console";
/// The timeout for each API call that a handler makes.
const CALL_MAX: Duration = Duration::from_secs(5);
/// How often a member copies the time series of the other members.
const COPY_INTERVAL: Duration = Duration::from_secs(60);
/// The number of threads for [`Lane::Data`].
const DATA_THREADS: usize = 2;

/// Starts the thread that records events and time series, unless the console is off.
pub fn start_observer(common: &Arc<Common>) -> std::io::Result<()> {
    if common.config.console.mode == config::ConsoleMode::Off {
        return Ok(());
    }
    let common = Arc::downgrade(common);
    let mut observer = Observer::default();
    let started = thread::Builder::new().name("observer".to_owned()).spawn(move || {
        let mut copied_at = Instant::now();
        let mut round = 0;
        while let Some(common) = common.upgrade() {
            if copied_at.elapsed() >= COPY_INTERVAL {
                copy_series(&common, round);
                (copied_at, round) = (Instant::now(), round + 1);
            }
            let local = Local { common, calls: None };
            local.common.console.observe(&local, &mut observer);
            drop(local);
            thread::sleep(Observer::PAUSE);
        }
    });
    started.map(drop)
}

/// Copies the other members' time series on a pool thread, because the observer would miss events while it waited for
/// a slow member.
fn copy_series(common: &Arc<Common>, round: u64) {
    if common.shared.journal.is_some() || common.shared.cluster_info().members.len() < 2 {
        return;
    }
    let pool = common.console_pools[Lane::Data as usize].get("console", DATA_THREADS);
    if let Some(pool) = pool.ok().filter(|pool| pool.waiting() == 0) {
        let local = Local {
            common: common.clone(),
            calls: None,
        };
        pool.run(Box::new(move || local.common.console.copy_series(&local, round)));
    }
}

/// Runs `work` on the lane's thread pool. Returns `None` if the pool's queue is full.
pub async fn run<T: Send + 'static>(
    front: &Rc<Front>,
    lane: Lane,
    client: Option<IpAddr>,
    work: impl FnOnce(&Local) -> T + Send + 'static,
) -> Option<T> {
    let (threads, jobs_max) = match lane {
        // This queue is long because a browser requests all static files at once.
        Lane::Quick => (1, 256),
        Lane::Status => (1, 64),
        Lane::Data => (DATA_THREADS, 64),
    };
    let (calls, requested) = mpsc::channel(1);
    let (done, result) = oneshot::channel();
    let local = Local {
        common: front.common.clone(),
        calls: Some(calls),
    };
    let pool = front.common.console_pools[lane as usize]
        .get("console", threads)
        .ok()?;
    if pool.waiting() >= jobs_max {
        return None;
    }
    pool.run(Box::new(move || {
        // Skip the work if the client disconnected while the job was queued.
        if !done.is_closed() {
            let _ = done.send(work(&local));
        }
    }));
    // The calls run in their own task, which outlives a client that disconnects. Otherwise a change could take effect
    // without being recorded in the server log.
    tokio::task::spawn_local(make_calls(front.clone(), client, requested));
    result.await.ok()
}

/// Makes the API calls that a console handler requests, until the handler finishes.
async fn make_calls(front: Rc<Front>, client: Option<IpAddr>, mut requested: mpsc::Receiver<local::Call>) {
    while let Some(request) = requested.recv().await {
        // The console has already authenticated the user, so we pass the name as if it came from a client certificate.
        // The frontend still checks the user's current roles.
        let credentials = Credentials {
            token: None,
            common_name: request.user,
        };
        let context = Context {
            deadline: Some(front.now() + CALL_MAX),
            require_leader: true,
            credentials: Some(Arc::new(credentials)),
            client,
            agent: Some(AGENT.into()),
            ..Context::default()
        };
        let called = call::unary(&front, request.method, request.message, context);
        let response = tokio::time::timeout(CALL_MAX, called).await;
        let _ = request.reply.send(response.unwrap_or(Err(api::error::TIMEOUT)));
    }
}
