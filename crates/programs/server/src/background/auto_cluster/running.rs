//! The part of `--auto-cluster` that runs beside a member: it replies to questions, and drives the [`Reconciler`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use api::error::{self, Status};
use auto_cluster::{Answer, Change, List, Reconciler, Reply, Report, State, Step, Survey};
use config::{AutoCluster, Config};
use disk::Disk;
use fence::Rival;
use logging::Log;
use member::frontend::{PeerRequest, Reconfiguration};
use member::{Fatal, Shared};
use mutex::lock;
use rafthttp::{Dialer, HttpResponse};
use types::ClusterId;

use super::record::Record;
use super::{ListWatcher, Reasons, start_checks, wire};
use crate::background::fencing::Fencing;
use crate::driver::Driver;
use crate::metrics::Metrics;
use crate::requests::accept::OwnRequests;
use crate::startup::bootstrap::StartError;

/// The pause between two rounds while there is something to do, and while there isn't.
const BUSY_PAUSE: Duration = Duration::from_millis(250);
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// How long a start waits for the other processes once most have replied. They may be switched off.
const STRAGGLER_PATIENCE: Duration = Duration::from_millis(300);

// A founder must listen for long enough to hear from a member whose rounds are slowed by a peer that doesn't respond.
const _: () = assert!(wire::TIMEOUT.as_millis() + IDLE_PAUSE.as_millis() < auto_cluster::LISTEN.as_millis());

/// What the thread needs from the running server.
pub struct Parts {
    pub driver: Arc<Driver>,
    pub requests: OwnRequests,
    pub dialer: Dialer,
    /// Where the results of each round are published for `doctor`.
    pub metrics: Arc<Metrics>,
    pub log: Log,
}

/// The state of `--auto-cluster` on a member with data.
pub struct Running {
    name: String,
    settings: AutoCluster,
    data_dir: PathBuf,
    disk: Arc<dyn Disk>,
    shared: Arc<Shared>,
    views: mvcc::ViewSource,
    fencing: Arc<Fencing>,
    client_url: Option<String>,
    /// See [`Survey::is_refused`].
    is_refused: AtomicBool,
    since: Instant,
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
    /// If the ticket cannot be deleted, or the data directory is another member's.
    pub fn open(
        config: &Config,
        settings: &AutoCluster,
        disk: &Arc<dyn Disk>,
        shared: &Arc<Shared>,
        views: &mvcc::ViewSource,
        fencing: &Arc<Fencing>,
        dialer: &Dialer,
    ) -> Result<Arc<Running>, StartError> {
        start_checks::has_own_data(&config.name, settings, shared)?;
        start_checks::is_no_clone(settings, shared, dialer)?;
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
            views: views.clone(),
            fencing: fencing.clone(),
            client_url: config.advertise_client_urls.first().map(ToString::to_string),
            is_refused: AtomicBool::new(false),
            since: Instant::now(),
            latest: Mutex::new(Latest {
                list: settings.list.clone(),
                dropped: record.note_list(&settings.list),
                note: String::new(),
                reconciler: Reconciler::default(),
            }),
        }))
    }

    /// Takes note that a peer has refused a raft connection, saying that this member was removed. One peer's word isn't
    /// enough to act on, because it may have been started with `--force-new-cluster`.
    pub fn note_refusal(&self) {
        self.is_refused.store(true, Ordering::SeqCst);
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

    /// Starts the thread, which ends when the member stops. It drops `first_look` after its first round.
    pub fn start(self: &Arc<Self>, parts: Parts, first_look: Sender<()>) -> std::io::Result<()> {
        let this = self.clone();
        thread::Builder::new()
            .name("auto-cluster".into())
            .spawn(move || this.run(&parts, Some(first_look)))
            .map(drop)
    }

    fn run(&self, parts: &Parts, mut first_look: Option<Sender<()>>) {
        let log = &parts.log;
        let mut watcher = ListWatcher::new(&self.settings);
        let mut reasons = Reasons::new();
        let mut stored = Record::read(&*self.disk, &self.data_dir);
        let mut record = stored.clone();
        while !self.shared.raft_status.is_stopped() {
            self.take_list(watcher.poll(&self.shared.chores, log), &mut record);
            // If the disk is full, the member carries on with the record in memory, and tries again in the next round.
            if record != stored && record.write(&*self.disk, &self.data_dir).is_ok() {
                stored = record.clone();
            }
            let survey = self.survey(&parts.dialer, first_look.is_some());
            let (step, moved) = self.fencing.update(|fence| {
                let reconciler = &mut lock(&self.latest).reconciler;
                (
                    reconciler.next(&survey, fence, self.since.elapsed()),
                    reconciler.moved().clone(),
                )
            });
            if !matches!(step, Step::Fail(_)) {
                drop(first_look.take());
            }
            parts.driver.set_moved_members(moved);
            let rivals = lock(&self.latest).reconciler.rivals().to_vec();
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
                    return parts.driver.leave();
                }
                Step::Fail(reason) => {
                    let what = "--auto-cluster".to_owned();
                    return parts.driver.fail(Fatal { what, reason });
                }
            };
            match note.as_str() {
                "" => reasons.clear(),
                note => reasons.report("--auto-cluster is waiting", note, log),
            }
            *lock(&parts.metrics.findings.roster) = Some(roster(&survey, &note, &rivals));
            lock(&self.latest).note = note;
            thread::sleep(pause);
        }
    }

    fn take_list(&self, list: List, record: &mut Record) {
        let mut latest = lock(&self.latest);
        latest.dropped = record.note_list(&list);
        latest.list = list;
    }

    fn survey(&self, dialer: &Dialer, are_clients_waiting: bool) -> Survey {
        let own = self.report();
        let urls = lock(&self.latest).reconciler.urls(&own, self.since.elapsed());
        let arrivals = wire::ask_all(dialer, urls.iter().zip(&urls), &own);
        let mut answers = BTreeMap::new();
        let mut patience = Duration::MAX;
        while let Ok((url, answer)) = arrivals.recv_timeout(patience) {
            answers.insert(url, answer);
            let replies = answers.values().filter_map(Answer::report).count();
            if are_clients_waiting && quorum::is_majority(replies, own.list.len()) {
                patience = STRAGGLER_PATIENCE;
            }
        }
        let info = self.shared.cluster_info();
        let ids = info.members.iter().map(|member| member.id);
        Survey {
            own,
            answers,
            is_refused: self.is_refused.swap(false, Ordering::SeqCst),
            connected: ids.filter(|id| self.shared.active_since(*id).is_some()).collect(),
        }
    }

    fn report(&self) -> Report {
        let shared = &self.shared;
        let raft = &self.shared.raft_status;
        // Read these two first. The membership that we read afterwards is then at least as new as they promise.
        let is_ready = shared.is_ready();
        let applied = shared.applied();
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
        let is_present = |id| id == shared.member_id || shared.active_since(id).is_some();
        let voters = || info.members.iter().filter(|member| !member.is_learner);
        let has_quorum = match raft.leader() {
            leader if leader == shared.member_id => {
                let present = voters().filter(|voter| is_present(voter.id));
                quorum::is_majority(present.count(), voters().count())
            }
            leader => is_present(leader),
        };
        let fence = self.fencing.current();
        let view = self.views.load();
        let latest = lock(&self.latest);
        Report {
            name: self.name.clone(),
            url: stored_url.unwrap_or(&self.settings.url).clone(),
            list: latest.list.clone(),
            note: latest.note.clone(),
            state: State::Running(auto_cluster::Running {
                cluster_id: ClusterId(shared.cluster_id),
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
                process: self.fencing.process,
                store: Some((view.applied_index, view.applied_term, view.revision)),
                client_url: self.client_url.clone(),
                has_quorum,
                is_fenced: fence.reason().is_some(),
                standing: fence.standing,
            }),
        }
    }
}

fn roster(survey: &Survey, note: &str, rivals: &[Rival]) -> doctor::Roster {
    let listed = survey.own.list.iter().map(|(name, url)| {
        let answer = survey.answers.get(url);
        doctor::RosterEntry {
            name: name.clone(),
            url: url.clone(),
            is_waiting: matches!(answer, Some(Answer::Reply(reply)) if matches!(reply.report.state, State::Empty(_))),
            error: match answer {
                Some(Answer::Silent(reason)) => Some(reason.clone()),
                _ => None,
            },
        }
    });
    doctor::Roster {
        listed: listed.collect(),
        note: note.to_owned(),
        rivals: rivals.to_vec(),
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
    parts.requests.call(request)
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
