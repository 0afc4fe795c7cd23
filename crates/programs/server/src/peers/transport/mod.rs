//! Connects the member to the `rafthttp` transport, which owns the connections to the other members.
//!
//! [`Peers`] receives the transport's callbacks. It queues raft messages and snapshots for the raft stage, hands all
//! other HTTP requests to the first front thread, and stops the member if it learns that it was removed from the
//! cluster. `versions` polls the other members for their versions.

mod versions;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use api::clock::Instant;
use config::Config;
use disk::Disk;
use gocompat::log::LogLine;
use listener::{Listener, handshake};
use logging::Log;
use member::{Router, Shared, ToRaft};
use mutex::lock;
use raft::Message;
use rafthttp::{Count, Dialer, HttpRequest, Options, RaftHandler, Responder, Transport, TransportTask};
use tls::ClientSide;
use tokio::sync::mpsc::WeakUnboundedSender;
use tokio::task::spawn_local;
use types::MemberId;

use crate::clock::Clock;
use crate::driver::Driver;
use crate::metrics::Metrics;
use crate::requests::accept::{CommandSender, FrontCommand};

/// The timeout for connecting to a peer is one election timeout plus this (etcd: config/config.go, PeerDialTimeout).
const DIAL_MORE: Duration = Duration::from_secs(1);

/// The callbacks of the transport.
pub struct Peers {
    driver: Weak<Driver>,
    options: PeerOptions,
    /// The command channel of the front thread that answers HTTP requests from peers. It is a weak sender, so that it
    /// doesn't keep the thread alive.
    front: WeakUnboundedSender<FrontCommand>,
    /// The members that we are connected to, each with the time at which it became connected.
    active: Mutex<BTreeMap<MemberId, Instant>>,
    /// Whether we have already logged that this member was removed from the cluster.
    is_leaving: AtomicBool,
}

/// The options of the connections to other members.
pub struct PeerOptions {
    pub config: member::Config,
    pub disk: Arc<dyn Disk>,
    pub log: Log,
    pub metrics: Arc<Metrics>,
    pub shared: Arc<Shared>,
    /// The store, with which received snapshots are compared.
    pub views: mvcc::ViewSource,
    /// The clock that was used to open the member.
    pub clock: Clock,
    pub calls_in_flight_max: usize,
    /// With `--auto-cluster`, this decides whether to believe a peer that says that we were removed.
    pub auto_cluster: Option<Arc<crate::background::auto_cluster::Running>>,
    pub fencing: Arc<crate::background::fencing::Fencing>,
}

/// Makes the dialer for connections to other members.
pub fn dialer(config: &Config, side: Option<Arc<ClientSide>>) -> Dialer {
    let urls = &config.initial_advertise_peer_urls;
    let local_address = if config.gates.is_on("SetMemberLocalAddr") {
        urls.iter()
            .filter_map(|url| url.host().parse::<std::net::IpAddr>().ok())
            .find(|address| !address.is_loopback() && !address.is_unspecified())
    } else {
        None
    };
    let timeout = DIAL_MORE + Duration::from_millis(config.election_ms);
    Dialer::new(side, timeout, local_address)
}

/// Starts the transport for a running member. HTTP requests from peers are answered by the front thread `front`.
pub fn start(
    driver: &Arc<Driver>,
    options: PeerOptions,
    dialer: Dialer,
    front: &CommandSender,
    listeners: Vec<Listener>,
) -> std::io::Result<()> {
    let shared = &options.shared;
    let transport_options = Options {
        member_id: shared.member_id,
        cluster_id: shared.cluster_id,
        version: shared.line.release(),
        peer_urls: options.config.advertise_peer_urls.clone(),
        dialer,
        disk: options.disk.clone(),
        snap_dir: options.config.snap_dir(),
        calls_in_flight_max: options.calls_in_flight_max,
    };
    let joined = options.config.join.clone();
    let log = options.log.clone();
    let peers = Arc::new(Peers {
        driver: Arc::downgrade(driver),
        options,
        front: front.downgrade(),
        active: Mutex::default(),
        is_leaving: AtomicBool::new(false),
    });
    let transport = Transport::start(transport_options, peers.clone())?;
    if let Some(joined) = joined {
        let members = joined.members.iter();
        transport.join(members.map(|member| (member.id, &member.peer_urls[..])));
    }
    for listener in listeners {
        transport.spawn(accept_peers(listener, log.clone()));
    }
    transport.spawn(versions::task(peers));
    driver.connect(transport);
    Ok(())
}

/// Creates a task that accepts connections from other members. It runs on the transport's thread.
pub fn accept_peers(listener: Listener, log: Log) -> TransportTask {
    Box::new(move |server| {
        Box::pin(async move {
            listener::accept_all(&log, listener, |incoming, acceptor| {
                let server = server.clone();
                let tls = acceptor.tls.clone();
                let log = log.clone();
                spawn_local(async move {
                    let Ok(plain) = incoming.register() else { return };
                    let address = plain.addresses().map(|(_, remote)| remote);
                    if let Some(socket) = handshake::admit(&log, plain, tls.as_deref()).await {
                        server.serve(socket, address).await;
                    }
                });
            })
            .await;
        })
    })
}

impl Peers {
    fn protect_quota(&self, driver: &Driver) {
        let db = &self.options.views.load().db;
        let quota = state_machine::Quota::from_config(self.options.config.quota_backend_bytes);
        if let (Some(occupied), Some(quota)) = (db.size_occupied(), quota.bytes_max())
            && driver
                .replica_downloads
                .protect_quota(db.size_in_use(), occupied, quota)
        {
            self.options
                .log
                .warn("cancelled the snapshot download of a read replica, to stay below the quota")
                .text("advice", "if this repeats, raise --quota-backend-bytes or give the replica a faster disk or network")
                .emit();
        }
    }

    fn tell(&self, message: ToRaft) {
        if let Some(driver) = self.driver.upgrade() {
            driver.to_raft(message);
            driver.run_stages();
        }
    }
}

impl gocompat::log::Log for Peers {
    fn log(&self, line: LogLine) {
        self.options.log.log(line);
    }
}

impl RaftHandler for Peers {
    fn deliver(&self, messages: &mut Vec<Message>) {
        if let Some(driver) = self.driver.upgrade() {
            driver.deliver(messages);
        }
    }

    fn unreachable(&self, id: MemberId) {
        self.tell(ToRaft::Unreachable { id });
    }

    fn down(&self, id: MemberId) {
        self.tell(ToRaft::Down { id });
    }

    fn is_disk_full(&self) -> bool {
        self.options.shared.raft_status.a_disk_is_full()
    }

    fn probed(&self, id: MemberId, is_disk_full: bool) {
        self.options.shared.set_disk_full(id, is_disk_full);
    }

    fn snapshot_sent(&self, id: MemberId, arrived: bool) {
        self.tell(ToRaft::SnapshotSent { id, arrived });
    }

    fn accept_snapshot(&self, received: PathBuf, mut message: Message) -> Result<(), String> {
        let PeerOptions {
            disk, config, views, ..
        } = &self.options;
        if message.term == crate::peers::codec::COPY_TERM
            && let Some(driver) = self.driver.upgrade()
        {
            return driver.copy_receiver.accept(&**disk, received, message.from);
        }
        let accepted = member::peer::accept_snapshot(disk, &received, &mut message, config, views);
        if let Err(member::Error::ForeignSnapshot) = accepted {
            let from = message.from;
            let term = message.term;
            self.tell(ToRaft::ForeignSnapshot { from, term });
        }
        accepted.map_err(|error| error.to_string())?;
        if let Some(driver) = self.driver.upgrade() {
            driver.deliver_snapshot(message);
        }
        Ok(())
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.options
            .shared
            .cluster_info()
            .removed
            .binary_search(&id)
            .is_ok()
    }

    fn removed_from_cluster(&self) {
        if let Some(running) = &self.options.auto_cluster {
            return running.note_refusal();
        }
        if self.is_leaving.swap(true, Ordering::SeqCst) {
            return;
        }
        // These two lines match etcd's (etcdserver/server.go run, and rafthttp's errMemberRemoved). We add the advice because
        // the removal may be the work of `--force-new-cluster`, and then this member may have the only copy of some writes.
        self.options
            .log
            .warn("server error")
            .error("the member has been permanently removed from the cluster")
            .emit();
        self.options
            .log
            .warn("data-dir used by this member must be removed")
            .text(
                "advice",
                "unless you removed it on purpose, keep its files and run 'mainstay recover --dry-run' here",
            )
            .emit();
        if let Some(driver) = self.driver.upgrade() {
            driver.leave();
        }
    }

    fn serve_http(&self, request: HttpRequest, responder: Responder) {
        // If the front thread has ended, dropping `responder` closes the connection.
        if let Some(front) = self.front.upgrade() {
            let _ = front.send(FrontCommand::PeerRequest(request, responder));
        }
    }

    fn count(&self, count: Count) {
        if let Count::Active(id, is_active) = count {
            let mut active = lock(&self.active);
            match is_active {
                true => drop(active.insert(id, self.options.clock.now())),
                false => drop(active.remove(&id)),
            }
            self.options.shared.set_active(active.clone());
        }
        if let Count::SnapshotReceiving(from, is_receiving) = count
            && let Some(driver) = self.driver.upgrade()
        {
            driver.copy_receiver.note_transfer(from, is_receiving);
        }
        self.options.metrics.network.count(count);
    }
}
