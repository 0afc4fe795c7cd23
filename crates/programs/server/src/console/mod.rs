//! Runs the crate `console` on threads with low priority. A front thread only reads its requests and makes its calls.

mod local;

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use ::console::{Lane, Observer};
use member::frontend::{Context, Credentials};
use tokio::sync::{mpsc, oneshot};

use crate::front_thread::{Common, Front, call};
pub use local::{Local, REPORT_PATH};

/// How long a call of a handler may wait for the cluster.
const CALL_MAX: Duration = Duration::from_secs(5);

/// Starts the thread that records events and time series, unless the console is off.
pub fn start_observer(common: &Arc<Common>) -> std::io::Result<()> {
    if common.config.console.mode == config::ConsoleMode::Off {
        return Ok(());
    }
    let (common, mut observer) = (Arc::downgrade(common), Observer::default());
    let started = thread::Builder::new().name("observer".to_owned()).spawn(move || {
        while let Some(common) = common.upgrade() {
            let local = Local { common, calls: None };
            local.common.console.observe(&local, &mut observer);
            drop(local);
            thread::sleep(Observer::PAUSE);
        }
    });
    started.map(drop)
}

/// Runs `work` on a thread of the lane. Returns `None` if too many requests wait there.
pub async fn run<T: Send + 'static>(
    front: &Rc<Front>,
    lane: Lane,
    client: Option<IpAddr>,
    work: impl FnOnce(&Local) -> T + Send + 'static,
) -> Option<T> {
    let (threads, jobs_max) = match lane {
        // A browser asks for all files at once.
        Lane::Quick => (1, 256),
        Lane::Status => (1, 64),
        Lane::Data => (2, 64),
        Lane::Password => (2, 16),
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
        // The client may have gone while the job was waiting.
        if !done.is_closed() {
            let _ = done.send(work(&local));
        }
    }));
    // This task outlives a client that disconnects. Otherwise a change could take effect without its line in the server log.
    tokio::task::spawn_local(make_calls(front.clone(), client, requested));
    result.await.ok()
}

/// Makes the calls of one job until it ends.
async fn make_calls(front: Rc<Front>, client: Option<IpAddr>, mut requested: mpsc::Receiver<local::Call>) {
    while let Some(request) = requested.recv().await {
        // The frontend treats the user like the name in a certificate, and checks its current roles.
        let credentials = Credentials {
            token: None,
            common_name: request.user,
        };
        let context = Context {
            deadline: Some(front.now() + CALL_MAX),
            require_leader: true,
            credentials: Some(Arc::new(credentials)),
            client,
            agent: Some("mainstay-console".into()),
            ..Context::default()
        };
        let called = call::unary(&front, request.method, request.message, context);
        let response = tokio::time::timeout(CALL_MAX, called).await;
        let _ = request.reply.send(response.unwrap_or(Err(api::error::TIMEOUT)));
    }
}
