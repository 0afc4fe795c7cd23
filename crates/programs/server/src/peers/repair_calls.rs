//! What a damaged member and its sources need from each other: their status, and the delivery of a copy. See
//! `background::repair` for the damaged member's side, and `requests::http::repair_source` for the source's side.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use disk::Disk;
use mutex::lock;
use rafthttp::{Call, Dialer};
use recovery::repair::Status;
use state_machine::Member;
use types::MemberId;

use crate::peers::call::send;
use crate::peers::codec::REPAIR_PATH;

/// How long we wait for a member's status, which it gives at once.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

pub fn connected_members(shared: &member::Shared) -> Vec<Member> {
    let mut members = shared.cluster_info().members.clone();
    members.retain(|member| shared.active_since(member.id).is_some());
    members
}

/// Asks all `members` at once for their status, and returns the answers that arrive within `timeout`.
pub fn statuses(dialer: &Dialer, members: &[Member], timeout: Duration) -> BTreeMap<MemberId, Status> {
    let deadline = Instant::now() + timeout;
    let (sender, answers) = channel();
    // A member's URLs may include former ones, at which nothing answers.
    for (id, url) in members
        .iter()
        .flat_map(|it| it.peer_urls.iter().map(|url| (it.id, url.clone())))
    {
        let (sender, dialer) = (sender.clone(), dialer.clone());
        let ask = move || {
            let response = send(&dialer, &url, Call::get(REPAIR_PATH, timeout)).ok()?;
            let status = serde_json::from_slice::<Status>(&response.body).ok()?;
            // Such a URL may also belong to another member by now.
            (status.member_id == id).then(|| sender.send(status))
        };
        drop(std::thread::Builder::new().spawn(ask));
    }
    drop(sender);
    let mut statuses = BTreeMap::new();
    while statuses.len() < members.len()
        && let Ok(status) = answers.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        statuses.insert(status.member_id, status);
    }
    statuses
}

/// The status of `member`, unless it doesn't answer or doesn't run Mainstay 2.
pub fn status_of(dialer: &Dialer, member: &Member) -> Option<Status> {
    statuses(dialer, std::slice::from_ref(member), STATUS_TIMEOUT).remove(&member.id)
}

/// What the transport reports about a snapshot from the member that we have asked.
enum Arrival {
    Began,
    File(PathBuf),
    Ended,
}

/// Hands a copy from the transport to the thread that has asked for it.
#[derive(Default)]
pub struct CopyReceiver {
    awaited: Mutex<Option<(MemberId, Sender<Arrival>)>>,
}

impl CopyReceiver {
    /// Accepts a copy from `source` until the result is dropped.
    pub fn expect<'a>(&'a self, source: MemberId, disk: &'a dyn Disk) -> ExpectedCopy<'a> {
        let (sender, arrivals) = channel();
        *lock(&self.awaited) = Some((source, sender));
        ExpectedCopy {
            receiver: self,
            arrivals,
            disk,
        }
    }

    pub fn is_waiting(&self) -> bool {
        lock(&self.awaited).is_some()
    }

    /// Takes over the file that has been `received`, or removes it if nobody is waiting for it.
    pub fn accept(&self, disk: &dyn Disk, received: PathBuf, from: MemberId) -> Result<(), String> {
        if self.pass_on(from, Arrival::File(received.clone())) {
            return Ok(());
        }
        drop(disk.remove_file(&received));
        Err("this member hasn't asked for a copy".to_owned())
    }

    /// Reports that the transfer of a snapshot has begun or ended.
    pub fn note_transfer(&self, from: MemberId, is_receiving: bool) {
        self.pass_on(
            from,
            if is_receiving {
                Arrival::Began
            } else {
                Arrival::Ended
            },
        );
    }

    fn pass_on(&self, from: MemberId, arrival: Arrival) -> bool {
        let awaited = lock(&self.awaited);
        (awaited.as_ref()).is_some_and(|(source, sender)| *source == from && sender.send(arrival).is_ok())
    }
}

/// A copy that is on its way.
pub struct ExpectedCopy<'a> {
    receiver: &'a CopyReceiver,
    arrivals: Receiver<Arrival>,
    disk: &'a dyn Disk,
}

impl ExpectedCopy<'_> {
    /// Returns the file, and calls `on_wait` at least once per `timeout` until then. The transfer has to begin within that
    /// time. After that there is no limit, because the transport ends a transfer that stalls.
    pub fn wait(self, timeout: Duration, on_wait: impl Fn()) -> Result<PathBuf, &'static str> {
        let mut is_receiving = false;
        loop {
            on_wait();
            match self.arrivals.recv_timeout(timeout) {
                Ok(Arrival::Began) => is_receiving = true,
                Ok(Arrival::File(path)) => return Ok(path),
                Ok(Arrival::Ended) if is_receiving => {
                    return Err("its copy was cut off, or this disk has no room for it");
                }
                Err(_) if !is_receiving => return Err("its copy hasn't arrived"),
                Ok(Arrival::Ended) | Err(_) => {}
            }
        }
    }
}

impl Drop for ExpectedCopy<'_> {
    fn drop(&mut self) {
        *lock(&self.receiver.awaited) = None;
        for late in self.arrivals.try_iter() {
            if let Arrival::File(path) = late {
                drop(self.disk.remove_file(&path));
            }
        }
    }
}
