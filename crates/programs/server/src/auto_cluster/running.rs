//! The part of `--auto-cluster` that runs beside a member: it replies to questions, and drives the [`Reconciler`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use api::error::{self, Status};
use auto_cluster::{Answer, Change, List, Reconciler, Reply, Report, State, Step, Survey};
use config::{AutoCluster, Config};
use disk::Disk;
use logging::Log;
use member::frontend::{PeerRequest, Reconfiguration};
use member::{Router, Shared, ToRaft};
use mutex::lock;
use rafthttp::HttpResponse;

use super::record::Record;
use super::{ListWatcher, Reasons, wire};
use crate::bootstrap::StartError;
use crate::driver::{Driver, Event};

/// The pause between two rounds while there is something to do, and while there isn't.
const BUSY_PAUSE: Duration = Duration::from_millis(250);
const IDLE_PAUSE: Duration = Duration::from_secs(1);

// A founder must listen for long enough to hear from a member whose rounds are slowed by a peer that doesn't respond.
const _: () = assert!(wire::TIMEOUT.as_millis() + IDLE_PAUSE.as_millis() < auto_cluster::LISTEN.as_millis());

type ResultSender = Sender<Result<(), Status>>;

/// What the thread needs from the running server.
pub struct Parts {
    pub driver: Arc<Driver>,
    /// Passes a request to a front thread, which sends back the result.
    pub submit: Box<dyn Fn(PeerRequest, ResultSender) + Send>,
    pub events: Sender<Event>,
    pub log: Log,
}

/// The state of `--auto-cluster` on a member with data.
pub struct Running {
    name: String,
    settings: AutoCluster,
    data_dir: PathBuf,
    disk: Arc<dyn Disk>,
    shared: Arc<Shared>,
    since: Instant,
    holds_clients: AtomicBool,
    latest: Mutex<Latest>,
}

/// The results of the latest round.
struct Latest {
    list: List,
    dropped: BTreeSet<String>,
    note: String,
    reconciler: Reconciler,
}

impl Running {
    /// Call this after the member has been opened and before it talks to its peers. It deletes the ticket, which must
    /// never be used again once the member may have voted.
    ///
    /// # Errors
    /// If the ticket cannot be deleted.
    pub fn open(
        config: &Config,
        settings: &AutoCluster,
        disk: &Arc<dyn Disk>,
        shared: &Arc<Shared>,
    ) -> Result<Arc<Running>, StartError> {
        let mut record = Record::read(&**disk, &config.data_dir);
        if record.ticket.take().is_some() {
            record
                .write(&**disk, &config.data_dir)
                .map_err(StartError::Settings)?;
        }
        Ok(Arc::new(Running {
            name: config.name.clone(),
            settings: settings.clone(),
            data_dir: config.data_dir.clone(),
            disk: disk.clone(),
            shared: shared.clone(),
            since: Instant::now(),
            holds_clients: AtomicBool::new(record.is_only_copy),
            latest: Mutex::new(Latest {
                list: settings.list.clone(),
                dropped: record.note_list(&settings.list),
                note: String::new(),
                reconciler: Reconciler::default(),
            }),
        }))
    }

    /// Whether clients have to wait although the member is ready. A restored cluster begins with one member, and it
    /// shouldn't acknowledge writes that the loss of a single disk would undo.
    pub fn holds_clients(&self) -> bool {
        self.holds_clients.load(Ordering::SeqCst)
    }

    /// Responds to another process's question.
    pub fn respond(&self, question: &[u8]) -> HttpResponse {
        wire::respond(question, |asker| {
            lock(&self.latest)
                .reconciler
                .handle_question(asker, self.since.elapsed());
            Some(Reply {
                report: self.report(),
                asker_was_removed: self
                    .shared
                    .cluster_info()
                    .removed
                    .binary_search(&asker.id())
                    .is_ok(),
            })
        })
    }

    /// Starts the thread, which ends when the member stops.
    pub fn start(self: &Arc<Self>, parts: Parts) -> std::io::Result<()> {
        let this = self.clone();
        thread::Builder::new()
            .name("auto-cluster".into())
            .spawn(move || this.run(&parts))
            .map(drop)
    }

    fn run(&self, parts: &Parts) {
        let log = &parts.log;
        let (mut watcher, mut reasons) = (ListWatcher::new(&self.settings), Reasons::new());
        let mut stored = Record::read(&*self.disk, &self.data_dir);
        let mut record = stored.clone();
        while !self.shared.raft_status.is_stopped() {
            self.take_list(watcher.poll(log), &mut record, parts);
            // If the disk is full, the member carries on with the record in memory, and tries again in the next round.
            if record != stored && record.write(&*self.disk, &self.data_dir).is_ok() {
                stored = record.clone();
            }
            let survey = self.survey(&parts.driver);
            let (step, moved) = {
                let reconciler = &mut lock(&self.latest).reconciler;
                (
                    reconciler.next(&survey, self.since.elapsed()),
                    reconciler.moved().clone(),
                )
            };
            parts.driver.set_moved_members(moved);
            let pause = if step == Step::Idle {
                IDLE_PAUSE
            } else {
                BUSY_PAUSE
            };
            let note = match step {
                Step::Idle => String::new(),
                Step::Wait(reason) => reason,
                Step::Change(change, text) => match apply(change, parts) {
                    Ok(()) => {
                        log.warn("changed the membership").text("change", text).emit();
                        String::new()
                    }
                    Err(status) => explain(&status),
                },
                Step::Leave => {
                    log.warn("another member reports that this member was removed from the cluster")
                        .emit();
                    parts.driver.to_raft(ToRaft::Stop);
                    return parts.driver.run_stages();
                }
            };
            match note.as_str() {
                "" => reasons.clear(),
                note => reasons.report("--auto-cluster is waiting", note, log),
            }
            lock(&self.latest).note = note;
            thread::sleep(pause);
        }
    }

    /// Adopts the current list, and lets clients in once the data has a second copy or isn't meant to have one.
    fn take_list(&self, list: List, record: &mut Record, parts: &Parts) {
        let info = self.shared.cluster_info();
        let voters = info.members.iter().filter(|member| !member.is_learner).count();
        if record.is_only_copy && self.shared.is_ready() && (voters > 1 || list.len() == 1) {
            record.is_only_copy = false;
            self.holds_clients.store(false, Ordering::SeqCst);
            let _ = parts.events.send(Event::Ready);
        }
        let mut latest = lock(&self.latest);
        latest.dropped = record.note_list(&list);
        latest.list = list;
    }

    fn survey(&self, driver: &Driver) -> Survey {
        let own = self.report();
        let urls = lock(&self.latest).reconciler.urls(&own, self.since.elapsed());
        let (sender, responses) = mpsc::channel();
        for text in urls {
            let url = api::url::parse_all([text.as_str()])
                .ok()
                .and_then(|mut urls| urls.pop());
            if let (Some(url), Some(transport)) = (url, driver.transport()) {
                let sender = sender.clone();
                transport.call(url, wire::question(&own), move |response| {
                    let _ = sender.send((text, response.map_err(|error| error.to_string())));
                });
            }
        }
        drop(sender);
        let answers: BTreeMap<String, Answer> = responses
            .iter()
            .map(|(url, response)| (url, wire::answer(response)))
            .collect();
        let info = self.shared.cluster_info();
        let ids = info.members.iter().map(|member| member.id);
        Survey {
            own,
            answers,
            connected: ids.filter(|id| self.shared.active_since(*id).is_some()).collect(),
        }
    }

    fn report(&self) -> Report {
        let (shared, raft) = (&self.shared, &self.shared.raft_status);
        // Read these two first. The membership that we read afterwards is then at least as new as they promise.
        let (is_ready, applied) = (shared.is_ready(), shared.applied());
        let info = shared.cluster_info();
        let members = info.members.iter().map(|member| auto_cluster::Member {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            is_learner: member.is_learner,
            has_started: !member.client_urls.is_empty(),
        });
        let known = info
            .cluster_version
            .filter(|version| *version > api::version::MIN_CLUSTER_VERSION);
        // If the process was started with a list that doesn't have it, its settings only have a guess of its URL.
        let own = info.members.iter().find(|member| member.id == shared.member_id);
        let stored_url = own
            .and_then(|own| own.peer_urls.first())
            .filter(|_| !self.settings.list.contains_key(&self.name));
        let latest = lock(&self.latest);
        Report {
            name: self.name.clone(),
            url: stored_url.unwrap_or(&self.settings.url).clone(),
            list: latest.list.clone(),
            note: latest.note.clone(),
            state: State::Running(auto_cluster::Running {
                cluster_id: shared.cluster_id,
                id: shared.member_id,
                leader: raft.leader(),
                is_ready: is_ready
                    && !(raft.a_disk_is_full() || raft.wal_is_stalled() || raft.data_file_is_stalled()),
                applied,
                version: known.unwrap_or(shared.line.version()).to_string(),
                members: members.collect(),
                // A cluster ID is the hash of the IDs of the members that formed the cluster.
                has_only_founders: state_machine::cluster_id(info.members.iter().map(|member| member.id))
                    == shared.cluster_id,
                dropped: latest.dropped.clone(),
            }),
        }
    }
}

/// Makes a change, and waits until it has been applied or has timed out.
fn apply(change: Change, parts: &Parts) -> Result<(), Status> {
    let request = PeerRequest::Reconfigure(match change {
        Change::Add(member) => Reconfiguration::AddLearner {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_urls,
        },
        Change::Promote(id) => Reconfiguration::Promote(id),
        Change::Move(id, url) => Reconfiguration::Update(id, vec![url]),
        Change::TransferLeadership(id) => Reconfiguration::TransferLeadership(id),
        Change::Remove(id) => Reconfiguration::Remove(id),
    });
    let (sender, result) = mpsc::channel();
    (parts.submit)(request, sender);
    result.recv().unwrap_or(Err(error::STOPPED))
}

fn explain(status: &Status) -> String {
    match status {
        _ if *status == error::UNHEALTHY => {
            "a member is removed once the others have been connected for 5 s".to_owned()
        }
        _ if *status == error::TOO_MANY_LEARNERS => {
            "a learner that was added by hand has to be promoted or removed first, or raise --max-learners"
                .to_owned()
        }
        _ => format!(
            "a membership change has failed, and will be tried again: {}",
            status.message
        ),
    }
}
