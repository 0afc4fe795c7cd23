//! Assembles a server from its parts, and shuts it down again.
//!
//! [`Server::start`] goes through four phases. Each needs the result of the one before, because their order protects
//! data: no cluster hears of the member until its settings and ports are known to be good, the files are opened only when the
//! member knows its cluster, and it starts to vote and to purge its WAL only once [`Opened`] has made that safe. The
//! caller (`run` or `embedded`) then waits for events, and lets clients in once the member can serve them.

use std::hash::{BuildHasher, RandomState};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use api::auth::Secrets;
use api::version::ReleaseLine;
use config::{AutoCompaction, Config, Url, arch};
use disk::Disk;
use listener::descriptors::{self, ConnectionLimits};
use listener::{Listener, ListenerKind};
use logging::Log;
use member::{Fatal, Shared};
use mutex::lock;
use otlp::{Exporter, Tracer};
use rafthttp::Dialer;
use recovery::repair::{Obstacle, check_limit, find_damage, recent_repairs};
use tokio::sync::Semaphore;
use types::MemberId;

use crate::background::auto_cluster::{self, Lobby};
use crate::background::backups::{self, Source};
use crate::background::fencing::{FIRST_LOOK_MAX, Fencing};
use crate::background::repair;
use crate::background::usage_host;
use crate::clock::{Clock, unix_ms};
use crate::driver::{Driver, DriverOptions, Event, LONG_THREADS, Mailbox, Pool, READ_THREADS};
use crate::metrics::{MeasuredDisk, Metrics};
use crate::peers::kinds::PeerKinds;
use crate::peers::transport;
use crate::requests::accept::listen;
use crate::requests::accept::tls_configs::TlsConfigs;
use crate::requests::accept::{self, CommandSender, FrontCommand};
use crate::requests::front_thread::Common;
use crate::startup::bootstrap::StartError::Settings;
use crate::startup::bootstrap::{self, Once, SelfJoin, StandIn, StartError, discovery, initial_cluster};
use crate::startup::journal_start;
use crate::startup::journal_start::Starting;
use crate::startup::root_user::RootPassword;

/// Pause between attempts to open a data directory that another process has locked.
const LOCK_PAUSE: Duration = Duration::from_millis(100);
/// How long we wait for a locked data directory before logging etcd's message about it (server/storage/backend.go).
const LOCK_WARNING: Duration = Duration::from_secs(10);
/// The resolution of the journal stage's timers, unless `--journal-poll-interval` needs a finer one.
const JOURNAL_TICK: Duration = Duration::from_millis(100);
/// How long a start waits for a good copy of a damaged data file, while its cluster lacks a vote.
const REPAIR_PATIENCE: Duration = Duration::from_secs(5);
/// How long the stages may take to write their queues to disk when the server stops.
const STOP_MAX: Duration = Duration::from_secs(60);
/// How long clients get to read the end of their streams. A frozen client must not delay a restart.
const CLOSE_MAX: Duration = Duration::from_millis(500);
/// How long we wait for the remaining traces to be exported when the server stops.
const LAST_TRACES_MAX: Duration = Duration::from_secs(2);

pub struct Server {
    driver: Arc<Driver>,
    fronts: Arc<Vec<CommandSender>>,
    /// The client listeners, which are bound but don't accept connections until `accept_clients` takes them.
    client_listeners: Mutex<Vec<Listener>>,
    /// Answers on those listeners meanwhile, if the member has a journal.
    stand_in: Mutex<Option<StandIn>>,
    events: Receiver<Event>,
    /// Keeps the channel of `events` open.
    _sender: Sender<Event>,
    log: Log,
    traces: Option<Exporter>,
    backups: Option<backups::Backups>,
    has_repaired: bool,
    pub repair_backups: Option<backup::Settings>,
    /// The address of each listener, with the port that the kernel has chosen.
    #[cfg(test)]
    pub addresses: Vec<(ListenerKind, String)>,
    pub common: Arc<Common>,
}

impl Server {
    /// Opens the listeners and the member, and starts all threads. Clients aren't served until the caller invokes
    /// [`accept_clients`](Server::accept_clients), which it should do when [`next_event`](Server::next_event) reports
    /// that the member is ready or readable.
    pub fn start(
        config: Config,
        log: Log,
        disk: Arc<dyn Disk>,
        sender: Sender<Event>,
        events: Receiver<Event>,
    ) -> Result<Server, StartError> {
        resolve(config, log, disk)?
            .bootstrap()?
            .open()?
            .serve(sender, events)
    }

    fn accept(&self, listeners: Vec<Listener>) {
        if let Some(first) = self.fronts.first() {
            let _ = first.send(FrontCommand::Accept(listeners, self.fronts.clone()));
        }
    }

    /// Starts accepting client connections.
    pub fn accept_clients(&self) {
        self.open(std::mem::take(&mut *lock(&self.client_listeners)));
    }

    fn open(&self, listeners: Vec<Listener>) {
        for listener in &listeners {
            self.announce_listener(listener);
        }
        self.accept(listeners);
    }

    /// Logs that a listener is serving. As in etcd, a listener with both plain text and TLS logs two lines
    /// (embed/serve.go and embed/etcd.go).
    fn announce_listener(&self, listener: &Listener) {
        let traffic = match listener.kind {
            ListenerKind::Client { http: true } => "grpc+http",
            ListenerKind::Client { http: false } => "grpc",
            ListenerKind::Metrics => {
                let scheme = if listener.tls.is_some() { "https" } else { "http" };
                let url = format!("{scheme}://{}", listener.address);
                self.log.info("serving metrics").text("address", url).emit();
                return;
            }
            ListenerKind::ClientHttp | ListenerKind::Peer => "http",
        };
        let serving = |text: &str| {
            self.log
                .info(text)
                .text("traffic", traffic)
                .text("address", &listener.address)
                .emit();
        };
        if listener.tls.as_ref().is_none_or(|tls| tls.plain_too) {
            serving("serving client traffic insecurely; this is strongly discouraged!");
        }
        if listener.tls.is_some() {
            serving("serving client traffic securely");
        }
    }

    /// The etcd release line that the member emulates.
    pub fn release_line(&self) -> ReleaseLine {
        self.driver.shared().line
    }

    /// Waits for the next event. Returns `None` if none arrives within `time`.
    pub fn next_event_within(&self, time: Duration) -> Option<Event> {
        event_until(&self.events, Instant::now() + time).map(|event| self.note(event))
    }

    pub fn next_event(&self) -> Event {
        self.note(self.events.recv().expect("the server itself holds a sender"))
    }

    /// Ends the stand-in before anybody can hear that the member is ready.
    fn note(&self, event: Event) -> Event {
        lock(&self.stand_in).take_if(|_| matches!(event, Event::Ready | Event::Readable));
        event
    }

    /// The damage in the data file.
    pub fn damage(&self) -> Option<String> {
        self.common
            .views
            .load()
            .db
            .damage()
            .map(|damage| damage.to_string())
    }

    /// Whether this process has started for a repair, but replaced nothing.
    pub fn has_restarted_in_vain(&self) -> bool {
        auto_cluster::inherited_damage().is_some() && !self.has_repaired
    }

    /// Whether a member that can't go on should start again for a repair, instead of exiting.
    pub fn may_repair_at_once(&self) -> bool {
        self.common.config.auto_repair_limit > 0 && !self.has_restarted_in_vain()
    }

    /// Explains what is keeping the member from becoming ready.
    pub fn why_not_ready(&self) -> String {
        let shared = self.driver.shared();
        if let Some(journal) = &shared.journal {
            return journal_start::why_not_ready(&journal.status());
        }
        if shared.is_sidelined() {
            return "its data file is damaged".to_owned();
        }
        let reason = shared
            .availability()
            .log_failure()
            .unwrap_or(match shared.raft_status.leader() {
                MemberId::NONE => "there is no leader",
                _ => "its name and URLs are not committed yet",
            });
        reason.to_owned()
    }

    /// Closes the client ports, ends all streams, and closes each connection once its requests have been answered.
    pub fn dismiss_clients(&self) {
        self.tell_fronts(|| FrontCommand::Stop);
        self.tell_fronts(|| FrontCommand::Close);
    }

    fn tell_fronts(&self, command: fn() -> FrontCommand) {
        for front in self.fronts.iter() {
            let _ = front.send(command());
        }
    }

    /// Shuts down gracefully. The server stops accepting clients, gives in-flight requests up to `timeout` to finish,
    /// and lets the member write its queues to disk. The rest of the log archive and the remaining traces are sent
    /// last.
    pub fn stop(&self, timeout: Duration) -> Result<(), Fatal> {
        let drain_after = |command: fn() -> FrontCommand, limit| {
            self.tell_fronts(command);
            drain(&self.events, self.fronts.len(), Instant::now() + limit)
        };
        // Streams end last, because a client that knows no other member can't renew its lease until we have restarted.
        if drain_after(|| FrontCommand::Stop, timeout)? == Drained::Fronts
            && drain_after(|| FrontCommand::Close, timeout.min(CLOSE_MAX))? == Drained::Fronts
        {
            self.driver.stop();
            until_stopped(&self.events, Instant::now() + STOP_MAX)?;
        }
        self.driver.close();
        self.finish_uploads();
        Ok(())
    }

    /// Sends the last log entries and traces of a member that has stopped. Its WAL may be the only one with those entries.
    pub fn finish_uploads(&self) {
        if let Some(backups) = &self.backups {
            backups.stop(&self.log);
        }
        if let Some(traces) = &self.traces {
            traces.stop(LAST_TRACES_MAX);
        }
    }

    /// Tells all threads to exit, even after a failure. This is for an embedded server, whose process keeps running.
    /// The returned reference lets the caller wait: the driver is freed once the stage and front threads have ended.
    pub fn close(self) -> Weak<Driver> {
        self.dismiss_clients();
        self.driver.shared().raft_status.set_stopped();
        self.driver.close();
        Arc::downgrade(&self.driver)
    }
}

/// How a member finds its cluster. `config` refuses flags that would select more than one way.
enum Bootstrap {
    /// As etcd does, from `--initial-cluster` or by discovery.
    Static,
    Join,
    AutoCluster(config::AutoCluster),
    /// The journal has the membership, so there are neither peers nor a WAL.
    Journal(config::Journal, Arc<Starting>),
}

impl Bootstrap {
    fn of(config: &Config) -> Bootstrap {
        match (&config.journal, &config.auto_cluster) {
            (Some(journal), _) => Bootstrap::Journal(journal.clone(), Starting::now()),
            (None, Some(settings)) => Bootstrap::AutoCluster(settings.clone()),
            (None, None) if config.join.is_asked_for() => Bootstrap::Join,
            (None, None) => Bootstrap::Static,
        }
    }

    /// A journal's member can wait for any time, both before it is open and after, so something has to answer for it.
    fn stand_in(&self, listeners: &[Listener], log: &Log) -> std::io::Result<Option<StandIn>> {
        match self {
            Bootstrap::Journal(_, starting) => StandIn::start(listeners, starting.clone(), log).map(Some),
            _ => Ok(None),
        }
    }

    fn has_peers(&self) -> bool {
        !matches!(self, Bootstrap::Journal(..))
    }
}

/// A server whose settings are checked and whose ports are bound.
struct Resolved {
    config: Config,
    member: member::Config,
    bootstrap: Bootstrap,
    /// Whether we found a `member` directory, a WAL, and files that don't name their cluster's release line.
    is_initialized: bool,
    has_data: bool,
    lacks_line: bool,
    /// Whether this process has replaced a damaged data file.
    has_repaired: bool,
    repair_backups: Option<backup::Settings>,
    root_password: Option<RootPassword>,
    backups: Option<backup::Settings>,
    tls_configs: TlsConfigs,
    limits: ConnectionLimits,
    listeners: Vec<Listener>,
    dialer: Dialer,
    disk: Arc<dyn Disk>,
    clock: Clock,
    log: Log,
    metrics: Arc<Metrics>,
    tracing: Option<(Arc<Tracer>, Exporter)>,
}

/// A server that knows its cluster, so that opening its files can't create a wrong one.
struct Bootstrapped(Resolved);

/// A member that is safe to run. Its fence is in effect, its `--auto-cluster` ticket is deleted, and the log archive
/// holds the WAL segments that it hasn't uploaded yet, which the driver would otherwise purge.
struct Opened {
    setup: Resolved,
    member: member::Member,
    fencing: Arc<Fencing>,
    auto_cluster: Option<Arc<auto_cluster::Running>>,
    backups: Option<backups::Backups>,
    /// Each thread that looks for a cluster that has replaced ours holds a sender until it has looked once.
    first_look: (Sender<()>, Receiver<()>),
}

fn resolve(mut config: Config, log: Log, disk: Arc<dyn Disk>) -> Result<Resolved, StartError> {
    let bootstrap = Bootstrap::of(&config);
    let fronts = thread::available_parallelism().map_or(1, usize::from);
    check_directory(&config, &*disk)?;
    let root_password = RootPassword::read(&config).map_err(Settings)?;
    let backups = backup::Settings::of(&config)?;
    if let Bootstrap::AutoCluster(_) = bootstrap {
        auto_cluster::prepare(&config, &disk, &log)?;
    }
    let is_initialized = announce_directory(&config, &log, &*disk);
    log.info("configuring peer listeners")
        .list("listen-peer-urls", texts(&config.listen_peer_urls))
        .emit();
    let mut tls_configs = TlsConfigs::default();
    tls_configs.load_peers(&config, &log).map_err(Settings)?;
    if config.max_learners < 0 {
        // No cluster can satisfy a negative limit (etcd: membership.ValidateMaxLearnerConfig).
        return Err(Settings("membership: too many learner members in cluster".into()));
    }
    log.info("configuring client listeners")
        .list("listen-client-urls", texts(&config.listen_client_urls))
        .emit();
    tls_configs.load_clients(&config, &log).map_err(Settings)?;
    let limits = ConnectionLimits::within(descriptors::limit(), fronts)?;
    let listeners = listen::open_all(&config, &tls_configs, &limits)?;
    let mut lacks_line = false;
    if bootstrap.has_peers() && !config.emulated_is_given && is_initialized {
        let line = wait_for_directory(&log, || member::release_line(&disk, &config.data_dir))?;
        let line = line.or_else(|| member::release_line_in_wal(&*disk, &wal_dir(&config)));
        lacks_line = line.is_none();
        // A member that has joined a cluster may not have received the cluster version yet. In that case, use the
        // etcd release line that its peers reported when it joined.
        let learned =
            || member::last_release_line(&*disk, &config.data_dir).filter(|_| has_log(&config, &*disk));
        config.emulated = line.or_else(learned).unwrap_or_default();
    }
    let has_data = has_log(&config, &*disk);
    (config.check_leftovers(config.emulated, has_data)).map_err(Settings)?;
    let knows_members = has_data || matches!(bootstrap, Bootstrap::Join);
    if bootstrap.has_peers() && (!knows_members || config.force_new_cluster) {
        discovery::prepare(&mut config, &log).map_err(Settings)?;
    }
    let metrics = Arc::new(Metrics::new(fronts, config.metrics_extensive));
    let tracing = config.tracing.as_ref();
    let tracing = tracing.map(|settings| otlp::start(settings, &log)).transpose()?;
    if tracing.is_some() {
        log.info("distributed tracing setup enabled").emit();
    }
    announce_start(&config, &log, fronts, is_initialized);
    let clock = Clock::start();
    let member = member_config(&config, fronts, &log)?;
    let tls = tls_configs.for_dialing(&config.peer_tls.server_name, &log);
    let repair_backups = backups.clone();
    Ok(Resolved {
        dialer: transport::dialer(&config, tls.map_err(Settings)?),
        disk: Arc::new(MeasuredDisk::new(disk, metrics.clone(), log.clone())),
        config,
        member,
        bootstrap,
        is_initialized,
        has_data,
        lacks_line,
        has_repaired: false,
        repair_backups,
        root_password,
        backups,
        tls_configs,
        limits,
        listeners,
        clock,
        log,
        metrics,
        tracing,
    })
}

impl Resolved {
    /// Finds, joins, forms or restores the member's cluster, which can take any time.
    fn bootstrap(mut self) -> Result<Bootstrapped, StartError> {
        let given = &self.config;
        let member = &mut self.member;
        let disk = &self.disk;
        let dialer = &self.dialer;
        let listeners = &self.listeners;
        let log = &self.log;
        match &self.bootstrap {
            Bootstrap::Static => {
                bootstrap::before_opening(member, given, &**disk, dialer, log)?;
                if self.lacks_line {
                    bootstrap::resume_join(member, given, dialer);
                }
            }
            Bootstrap::Join => SelfJoin {
                given,
                disk,
                dialer,
                listeners,
                log,
            }
            .before_opening(member)?,
            Bootstrap::AutoCluster(settings) => Lobby {
                given,
                settings,
                backups: self.backups.as_ref(),
                disk,
                dialer,
                listeners,
                log,
            }
            .before_opening(member)?,
            Bootstrap::Journal(..) => {}
        }
        // Check again, because a new member has only now learned its cluster's release line.
        (given.check_leftovers(member.line, self.has_data)).map_err(Settings)?;
        Ok(Bootstrapped(self))
    }
}

impl Bootstrapped {
    /// Opens or creates the member's files, and puts everything in place that must precede its first message.
    fn open(self) -> Result<Opened, StartError> {
        let Bootstrapped(mut setup) = self;
        let has_peers = setup.bootstrap.has_peers();
        let is_new = has_peers && !has_log(&setup.config, &*setup.disk);
        let mut member = open_or_repair(&mut setup)?;
        let bump = setup.config.force_new_cluster_bump_amount;
        if setup.config.force_new_cluster && bump > 0 {
            drop(member);
            bootstrap::bump_revision(&setup.disk, &setup.member, bump, &setup.log)?;
            member = open_member(&mut setup)?;
        }
        setup.config.emulated = setup.member.line;
        let config = &setup.config;
        let disk = &setup.disk;
        let dialer = &setup.dialer;
        let log = &setup.log;
        let shared = &member.shared;
        let views = &member.views;
        let new_cluster = setup.member.new_cluster;
        bootstrap::check_role(config, shared)?;
        if !config.force_new_cluster {
            bootstrap::check_not_outcast(config, shared)?;
        }
        if setup.is_initialized
            && !config.join.endpoints.is_empty()
            && shared.cluster_info().members.len() == 1
        {
            log.warn("ignoring --join, because the data directory already has a cluster of one; if it shouldn't, run 'mainstay doctor' here")
                .emit();
        }
        let is_restart = has_peers && setup.is_initialized && setup.member.assigned_id.is_none();
        if is_restart && config.gates.is_on("InitialCorruptCheck") {
            bootstrap::before_serving(&member, &setup.member, dialer, log).map_err(Settings)?;
        }
        if let Some(backups) = &setup.backups
            && let Err(error) = backups.guard.note_start(!has_peers || is_new && !new_cluster)
        {
            log.warn("cannot record that this member makes backups")
                .error(error)
                .emit();
        }
        note_derived(config, &**disk, log);
        if recent_repairs(&auto_cluster::directories(config, disk), unix_ms()).is_ok_and(|count| count > 0) {
            *mutex::lock(&setup.metrics.findings.repaired_at) = Some(Instant::now());
        }
        let is_alone = setup.member.initial_cluster.len() == 1 && new_cluster;
        if !setup.is_initialized && is_alone && !matches!(setup.bootstrap, Bootstrap::Join) {
            let _ = setup.metrics.findings.has_founded_cluster.set(());
        }
        let fencing = Fencing::open(config, disk, shared, log).map_err(Settings)?;
        let mut auto_cluster = None;
        if let Bootstrap::AutoCluster(settings) = &setup.bootstrap {
            let running =
                auto_cluster::Running::open(config, settings, disk, shared, views, &fencing, dialer);
            auto_cluster = Some(running?);
        }
        let first_look = mpsc::channel();
        let backups = setup.backups.take().map(|settings| {
            let journal = config.journal.clone();
            let looked = first_look.0.clone();
            let source = Source::new(shared, views, dialer, disk, &setup.member, journal);
            backups::start(
                settings,
                source,
                is_new && new_cluster,
                fencing.clone(),
                looked,
                log,
            )
        });
        Ok(Opened {
            backups: backups.transpose()?,
            setup,
            member,
            fencing,
            auto_cluster,
            first_look,
        })
    }
}

impl Opened {
    /// Starts the driver, the front threads and the peer transport.
    fn serve(mut self, sender: Sender<Event>, events: Receiver<Event>) -> Result<Server, StartError> {
        let setup = self.setup;
        let (first_look, first_looks) = self.first_look;
        let config = setup.config;
        let log = setup.log;
        let clock = setup.clock;
        let fronts = setup.member.fronts;
        let shared = self.member.shared.clone();
        let views = self.member.views.clone();
        let front_parts = std::mem::take(&mut self.member.fronts);
        let mailboxes: Vec<Arc<Mailbox>> = front_parts.iter().map(|_| Arc::default()).collect();
        let options = DriverOptions {
            clock,
            log: log.clone(),
            metrics: setup.metrics.clone(),
            peer_kinds: PeerKinds::default(),
            timeline: (config.console.mode != config::ConsoleMode::Off).then(Arc::default),
            auditor: crate::background::auditor::Auditor::start(&config, &self.member, clock, &log)?,
            warning_apply_duration: config.warning_apply_duration,
            events: sender.clone(),
            request_timeout: setup.member.request_timeout(),
            tick: match &setup.bootstrap {
                Bootstrap::Journal(journal, _) => JOURNAL_TICK.min(journal.poll_interval),
                _ => Duration::from_millis(config.heartbeat_ms),
            },
            journal: config.journal.clone(),
            reads: Pool::start("read", READ_THREADS)?,
            large_reads: Pool::start_in_background("large-read", fronts.div_ceil(2).max(2))?,
            long: Pool::start("long", LONG_THREADS)?,
            repairs: Pool::start_for_entries("repair")?,
            passwords: Pool::start("password", fronts)?,
        };
        let driver = Driver::start(self.member, mailboxes.clone(), options)?;
        announce_serving(&config, &log, &shared);
        bootstrap::start_auto_promotion(&config, &shared, &log)?;
        setup.tls_configs.announce_clients(&config, &log);
        let peer_options = transport::PeerOptions {
            config: setup.member,
            disk: setup.disk,
            log: log.clone(),
            metrics: setup.metrics.clone(),
            shared: shared.clone(),
            views: views.clone(),
            clock,
            calls_in_flight_max: setup.limits.forwarded,
            auto_cluster: self.auto_cluster.clone(),
            fencing: self.fencing.clone(),
        };
        let usage =
            (driver.timeline()).map(|_| usage_host::start(clock, &views, &mailboxes, config.console.metrics));
        let calls_max = usize::try_from(config.max_concurrent_streams).unwrap_or(usize::MAX);
        let (tracer, traces) = setup.tracing.unzip();
        let common = Arc::new(Common {
            usage: usage.transpose()?,
            gateway_calls: Semaphore::new(calls_max.min(Semaphore::MAX_PERMITS)),
            fencing: self.fencing.clone(),
            console: Default::default(),
            console_pools: Default::default(),
            dialer: setup.dialer.clone(),
            auto_cluster: (self.auto_cluster.clone())
                .map(|running| Box::new(move |body: &[u8]| running.respond(body)) as _),
            config,
            shared,
            views,
            driver: driver.clone(),
            clock,
            log: log.clone(),
            metrics: setup.metrics.clone(),
            tracer,
            backups: self.backups.as_ref().map(|backups| backups.status.clone()),
        });
        crate::requests::console::start_observer(&common)?;
        let mut commands = Vec::new();
        for (parts, mailbox) in front_parts.into_iter().zip(mailboxes) {
            commands.push(accept::start(common.clone(), parts, mailbox, sender.clone())?);
        }
        let front = commands.first().expect("there is a front thread").clone();
        let mut listeners = setup.listeners;
        #[cfg(test)]
        let addresses = Vec::from_iter(listeners.iter().map(|bound| (bound.kind, bound.address.clone())));
        let mut take = |kind| Vec::from_iter(listeners.extract_if(.., |listener| listener.kind == kind));
        let peer_listeners = take(ListenerKind::Peer);
        let metrics_listeners = take(ListenerKind::Metrics);
        for Listener { address, .. } in &peer_listeners {
            log.info("serving peer traffic").text("address", address).emit();
        }
        if setup.bootstrap.has_peers() {
            let dialer = setup.dialer.clone();
            transport::start(&driver, peer_options, dialer, &front, peer_listeners)?;
        }
        if let Some(password) = setup.root_password {
            let _ = front.send(FrontCommand::EnableAuth(password));
        }
        if let Some(backups) = &self.backups {
            backups.enable(accept::OwnRequests(front.clone()));
        }
        if let Some(running) = &self.auto_cluster {
            let parts = auto_cluster::Parts {
                driver: driver.clone(),
                requests: accept::OwnRequests(front),
                dialer: setup.dialer,
                metrics: setup.metrics,
                log: log.clone(),
            };
            running.start(parts, first_look.clone())?;
        }
        let server = Server {
            driver,
            fronts: Arc::new(commands),
            stand_in: Mutex::new(setup.bootstrap.stand_in(&listeners, &log)?),
            client_listeners: Mutex::new(listeners),
            events,
            _sender: sender,
            log,
            traces,
            backups: self.backups,
            has_repaired: setup.has_repaired,
            repair_backups: setup.repair_backups,
            #[cfg(test)]
            addresses,
            common,
        };
        // Serve metrics right away, so that monitoring can reach a member that is still waiting for a quorum.
        server.open(metrics_listeners);
        // A cluster that has been replaced should find out before it accepts its first write.
        drop(first_look);
        let _ = first_looks.recv_timeout(FIRST_LOOK_MAX);
        Ok(server)
    }
}

/// Why the wait for the front threads ended.
#[derive(Debug, PartialEq, Eq)]
enum Drained {
    /// The front threads have answered their clients, or ran out of time.
    Fronts,
    /// The member stopped by itself because it was removed from its cluster. Its only `Event::Stopped` has been
    /// consumed, so the caller must not wait for another.
    Member,
}

fn drain(events: &Receiver<Event>, fronts: usize, deadline: Instant) -> Result<Drained, Fatal> {
    let mut busy = fronts;
    while busy > 0 {
        match event_until(events, deadline) {
            Some(Event::Drained) => busy -= 1,
            Some(Event::Stopped) => return Ok(Drained::Member),
            Some(Event::Fatal(fatal)) => return Err(fatal),
            Some(_) => {}
            None => break,
        }
    }
    Ok(Drained::Fronts)
}

fn until_stopped(events: &Receiver<Event>, deadline: Instant) -> Result<(), Fatal> {
    loop {
        match event_until(events, deadline) {
            Some(Event::Stopped) => return Ok(()),
            Some(Event::Fatal(fatal)) => return Err(fatal),
            Some(_) => {}
            None => {
                return Err(Fatal {
                    what: "member".to_string(),
                    reason: "it did not stop in time; the WAL has all that was acknowledged".to_string(),
                });
            }
        }
    }
}

fn event_until(events: &Receiver<Event>, deadline: Instant) -> Option<Event> {
    let left = deadline.saturating_duration_since(Instant::now());
    events.recv_timeout(left).ok()
}

/// Whether the member has a WAL. An unreadable WAL counts as existing, and the error will be reported when the member
/// is opened.
fn has_log(config: &Config, disk: &dyn Disk) -> bool {
    wal::exists(disk, &wal_dir(config)).unwrap_or(true)
}

fn wal_dir(config: &Config) -> std::path::PathBuf {
    let usual = || config.data_dir.join("member/wal");
    config.wal_dir.clone().unwrap_or_else(usual)
}

/// Opens the member, after replacing its data file if that is damaged.
fn open_or_repair(setup: &mut Resolved) -> Result<member::Member, StartError> {
    let dirs = auto_cluster::directories(&setup.config, &setup.disk);
    let member = match setup.bootstrap.has_peers() {
        // The other members are gone, so there is nobody to ask for a copy.
        true if setup.config.force_new_cluster => open_member(setup)?,
        true => open_with_peers(setup, &dirs)?,
        false => open_on_journal(setup, &dirs)?,
    };
    if member.views.load().db.damage().is_none() {
        repair::forget_damage(&dirs);
    }
    Ok(member)
}

/// If there is no good copy, the member starts on what it has, and only waits for one if even that is impossible.
fn open_with_peers(setup: &mut Resolved, dirs: &recovery::Directories) -> Result<member::Member, StartError> {
    let inherited = auto_cluster::inherited_damage();
    let has_failed = inherited.is_some();
    let known = inherited.or_else(|| repair::recorded_damage(dirs));
    let damage = match known {
        Some(damage) => damage,
        None => match open_member(setup) {
            Err(error @ StartError::Member(member::Error::Damaged { .. })) => {
                find_damage(dirs).ok_or(error)?
            }
            opened => return opened,
        },
    };
    let mut patience = REPAIR_PATIENCE;
    loop {
        let stopped = repair::Stopped {
            settings: repair::settings(&setup.config),
            has_failed,
            config: &setup.member,
            dirs,
            backups: setup.repair_backups.as_ref(),
            dialer: &setup.dialer,
            listeners: &setup.listeners,
            log: &setup.log,
        };
        let outcome = stopped.repair(&damage, patience)?;
        setup.has_repaired = outcome == repair::Outcome::Replaced;
        setup.member.expects_damage = !setup.has_repaired;
        match open_member(setup) {
            Err(StartError::Member(member::Error::Damaged { .. }))
                if outcome == repair::Outcome::NoSourceYet =>
            {
                patience = Duration::MAX;
            }
            opened => return opened,
        }
    }
}

/// The member of a journal replaces a damaged data file while it opens.
fn open_on_journal(setup: &mut Resolved, dirs: &recovery::Directories) -> Result<member::Member, StartError> {
    if let Err(Obstacle::Lasting(reason)) = check_limit(dirs, setup.config.auto_repair_limit, unix_ms())
        && let Some(damage) = find_damage(dirs)
    {
        return Err(Settings(format!(
            "{damage}. This member doesn't repair itself, because {reason}. To load a new copy from the journal, move {} away",
            dirs.data_file().display()
        )));
    }
    let repairs = || recent_repairs(dirs, unix_ms()).unwrap_or(0);
    let before = repairs();
    let opened = open_member(setup);
    setup.has_repaired = repairs() > before;
    opened
}

/// Opens the member. Without `--emulated-version`, it emulates the release line that its cluster is on.
fn open_member(setup: &mut Resolved) -> Result<member::Member, StartError> {
    let config = &setup.config;
    let disk = &setup.disk;
    let clock = setup.clock;
    let log = &setup.log;
    let member = &mut setup.member;
    if let Bootstrap::Journal(settings, starting) = &setup.bootstrap {
        let _stand_in = setup.bootstrap.stand_in(&setup.listeners, log)?;
        let open = || {
            journal_start::open(
                disk,
                member,
                settings,
                config.emulated_is_given,
                starting,
                clock,
                log,
            )
        };
        return Ok(wait_for_directory(log, open)?);
    }
    // Every retry would log the same lines again, so filter out the duplicates.
    let once = Once::new(log);
    // The seed keeps request IDs unique even if the clock is wrong, so it must not be derived from the clock.
    let seed = RandomState::new().hash_one(());
    loop {
        let open = || member::open(disk, member, clock.now(), unix_ms(), seed, &once);
        match wait_for_directory(log, open) {
            // The cluster was upgraded after the data file was last written, so retry with the cluster's newer release
            // line.
            Err(member::Error::BelowCluster { cluster, .. })
                if !config.emulated_is_given && ReleaseLine::of(cluster) > member.line =>
            {
                member.line = ReleaseLine::of(cluster);
            }
            other => {
                if !config.emulated_is_given && member.line < ReleaseLine::default() {
                    log.info("serving as the release of this cluster; to upgrade it, set --emulated-version on all members")
                        .show("etcd-version", member.line.release())
                        .show("newest-version", ReleaseLine::default().release())
                        .emit();
                }
                return Ok(other?);
            }
        }
    }
}

/// Calls `open`, and retries for as long as another process has the data directory locked.
fn wait_for_directory<T>(
    log: &Log,
    mut open: impl FnMut() -> Result<T, member::Error>,
) -> Result<T, member::Error> {
    let start = Instant::now();
    let mut waits = false;
    let mut warned = false;
    loop {
        let path = match open() {
            Err(member::Error::Locked { path }) => path,
            other => return other,
        };
        if !std::mem::replace(&mut waits, true) {
            log.warn("the data directory is in use, so this server waits until the other process ends; a second server needs its own --data-dir")
                .show("path", path.display())
                .text("used-by", disk::user_of(&path).unwrap_or_default())
                .emit();
        }
        if !warned && start.elapsed() >= LOCK_WARNING {
            warned = true;
            log.info("db file is flocked by another process, or taking too long")
                .show("path", path.display())
                .text("took", "10s")
                .emit();
        }
        thread::sleep(LOCK_PAUSE);
    }
}

fn member_config(config: &Config, fronts: usize, log: &Log) -> Result<member::Config, StartError> {
    let default = member::Config::default();
    let journal = config.journal.as_ref();
    Ok(member::Config {
        journal_poll_interval: journal.map_or(default.journal_poll_interval, |journal| journal.poll_interval),
        journal_snapshot_bytes: journal
            .map_or(default.journal_snapshot_bytes, |journal| journal.snapshot_bytes),
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        line: config.emulated,
        initial_cluster: match config.journal {
            Some(_) => Vec::new(),
            None => initial_cluster(&config.initial_cluster).map_err(Settings)?,
        },
        initial_cluster_token: config.initial_cluster_token.clone(),
        new_cluster: config.initial_cluster_state == "new",
        advertise_peer_urls: texts(&config.initial_advertise_peer_urls),
        advertise_client_urls: texts(&config.advertise_client_urls),
        force_new_cluster: config.force_new_cluster,
        tick: Duration::from_millis(config.heartbeat_ms),
        notices_silence: config.detect_silent_leader,
        election_ticks: u32::try_from(config.election_ms / config.heartbeat_ms).unwrap_or(u32::MAX),
        initial_election_tick_advance: config.initial_election_tick_advance,
        pre_vote: config.pre_vote,
        snapshot_count: config.snapshot_count,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        snapshots_max: size(config.max_snapshots),
        wals_max: size(config.max_wals),
        quota_backend_bytes: config.quota_backend_bytes,
        backend_batch_interval: config.backend_batch_interval,
        backend_batch_limit: config.backend_batch_limit,
        request_bytes_max: config.max_request_bytes,
        client_memory_bytes: config.client_memory_limit.unwrap_or_else(|| {
            let derived = budget::default_limit(doctor_host::available_memory_bytes());
            derived.max(config::client_memory_min(config.max_request_bytes))
        }),
        txn_ops_max: config.max_txn_ops,
        strict_reconfig_check: config.strict_reconfig_check,
        has_auto_cluster: config.auto_cluster.is_some(),
        learners_max: usize::try_from(config.max_learners).unwrap_or(0),
        compaction_batch_limit: config.compaction_batch_limit,
        compaction_sleep_interval: config.compaction_sleep_interval,
        auto_compaction: match config.auto_compaction {
            AutoCompaction::Off => member::AutoCompaction::Off,
            AutoCompaction::Periodic(span) => member::AutoCompaction::Periodic(span),
            AutoCompaction::Revision(kept) => member::AutoCompaction::Revision(kept),
        },
        warning_apply_duration: config.warning_apply_duration,
        lease_checkpoint: config.gates.is_on("LeaseCheckpoint"),
        lease_checkpoint_persist: config.gates.is_on("LeaseCheckpointPersist"),
        corrupt_check_time: config.corrupt_check_time,
        compact_hash_check_time: match config.gates.is_on("CompactHashCheck") {
            true => config.compact_hash_check_time,
            false => Duration::ZERO,
        },
        downgrade_check_time: config.downgrade_check_time,
        watch_progress_interval: config.watch_progress_notify_interval,
        data_check_interval: config.data_check_interval,
        auto_disarm: config.auto_disarm,
        serves_before_ready: config.serve_before_ready,
        quota_guard: config.quota_guard,
        limits_file: config.limits_file.clone(),
        bootstrap_defrag_threshold_megabytes: config.bootstrap_defrag_threshold_megabytes,
        unsafe_no_fsync: config.unsafe_no_fsync,
        fronts,
        secrets: open_secrets(config, log)?,
        auth_token_ttl: Duration::from_secs(config.auth_token_ttl),
        ..default
    })
}

fn open_secrets(config: &Config, log: &Log) -> Result<Arc<dyn Secrets>, StartError> {
    let settings = credentials::Settings {
        auth_token: &config.auth_token,
        bcrypt_cost: config.bcrypt_cost,
    };
    credentials::open(settings, unix_ms, Arc::new(log.clone())).map_err(|error| {
        log.warn("failed to create token provider").error(&error).emit();
        Settings(error.to_string())
    })
}

fn size(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// The URLs as text, for the server log.
pub fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// Catches two common mistakes: a `--data-dir` that points at the `member` subdirectory, and a directory mounted in
/// place of the data file. In the first case we would create an empty store, which would look as if all data were lost.
/// The same would happen after a restore that was killed.
fn check_directory(config: &Config, disk: &dyn Disk) -> Result<(), StartError> {
    let dir = &config.data_dir;
    let has = |name: &str| matches!(disk.metadata(&dir.join(name)), Ok(Some(_)));
    let is_placeholder = matches!(disk.metadata(&dir.join("member")), Ok(Some(found)) if !found.is_dir);
    if has(recovery::RESTORE_STAGING) && !has("member/snap") || is_placeholder {
        return Err(Settings(format!(
            "{} is not a directory, which means that 'snapshot restore' has not finished; run it again, or if the \
             other members are running, run 'mainstay recover --dry-run' to see how to join them",
            dir.join("member").display()
        )));
    }
    let data_file = dir.join("member/snap/db");
    if matches!(disk.metadata(&data_file), Ok(Some(found)) if found.is_dir) {
        return Err(Settings(format!(
            "{} is a directory, but it must be the data file; a container runtime creates a directory when it \
             mounts a file that doesn't exist, so mount the whole data directory instead",
            data_file.display()
        )));
    }
    match has("snap/db") && has("wal") && !has("member") {
        true => Err(Settings(format!(
            "{} is a part of a data directory; give the folder that contains it as --data-dir",
            dir.display()
        ))),
        false => Ok(()),
    }
}

/// Records the settings that `--auto-cluster` has filled in, so that a start without the mode can ask for them.
fn note_derived(config: &Config, disk: &dyn Disk, log: &Log) {
    let path = config.data_dir.join(config::DERIVED_FILE);
    let derived = config.auto_cluster.as_ref().map_or("", |mode| &mode.derived);
    let write = || {
        if derived.is_empty() {
            return disk.metadata(&path)?.map_or(Ok(()), |_| disk.remove_file(&path));
        }
        let temporary = path.with_extension("flags.tmp");
        let file = disk.open(&temporary, disk::Open::Truncate)?;
        file.write_at(derived.as_bytes(), 0)?;
        file.sync_all()?;
        disk.rename(&temporary, &path)
    };
    if let Err(error) = write() {
        log.warn("cannot record the settings that --auto-cluster has filled in")
            .error(error)
            .emit();
    }
}

fn announce_directory(config: &Config, log: &Log, disk: &dyn Disk) -> bool {
    let is_member = matches!(disk.metadata(&config.data_dir.join("member")), Ok(Some(_)));
    let (text, kind) = match is_member {
        true => ("server has already been initialized", "member"),
        false => ("Initialize and start etcd server", "empty"),
    };
    log.info(text)
        .show("data-dir", config.data_dir.display())
        .text("dir-type", kind)
        .emit();
    is_member
}

/// Logs the settings in the same order as etcd does (etcd: embed/etcd.go, print).
fn announce_start(config: &Config, log: &Log, cores: usize, is_initialized: bool) {
    let number = |size: usize| u64::try_from(size).unwrap_or(u64::MAX);
    let wal_dir = config.wal_dir.as_ref();
    let wal_dir = wal_dir.map(|dir| dir.display().to_string()).unwrap_or_default();
    let retention = match config.auto_compaction {
        AutoCompaction::Off => Duration::ZERO,
        AutoCompaction::Periodic(span) => span,
        // In revision mode, etcd stores the number of revisions to keep as if it were a duration in nanoseconds, and
        // logs it that way.
        AutoCompaction::Revision(kept) => Duration::from_nanos(u64::try_from(kept).unwrap_or(0)),
    };
    log.info("starting an etcd server")
        .show("etcd-version", config.emulated.release())
        .text("mainstay-version", env!("CARGO_PKG_VERSION"))
        .text("os", std::env::consts::OS)
        .text("arch", arch())
        .num("max-cpu-set", number(cores))
        .num("max-cpu-available", number(cores))
        .flag("member-initialized", is_initialized)
        .text("name", &config.name)
        .show("data-dir", config.data_dir.display())
        .text("wal-dir", &wal_dir)
        .text("wal-dir-dedicated", &wal_dir)
        .show("member-dir", config.data_dir.join("member").display())
        .flag("force-new-cluster", config.force_new_cluster)
        .span("heartbeat-interval", Duration::from_millis(config.heartbeat_ms))
        .span("election-timeout", Duration::from_millis(config.election_ms))
        .flag(
            "initial-election-tick-advance",
            config.initial_election_tick_advance,
        )
        .num("snapshot-count", config.snapshot_count)
        .num("max-wals", config.max_wals)
        .num("max-snapshots", config.max_snapshots)
        .num("snapshot-catchup-entries", config.snapshot_catchup_entries)
        .list(
            "initial-advertise-peer-urls",
            texts(&config.initial_advertise_peer_urls),
        )
        .list("listen-peer-urls", texts(&config.listen_peer_urls))
        .list("advertise-client-urls", texts(&config.advertise_client_urls))
        .list("listen-client-urls", texts(&config.listen_client_urls))
        .list("listen-metrics-urls", texts(&config.listen_metrics_urls))
        .list("cors", &config.cors)
        .list("host-whitelist", &config.host_whitelist)
        .text("initial-cluster", &config.initial_cluster)
        .text("initial-cluster-state", &config.initial_cluster_state)
        .text("initial-cluster-token", &config.initial_cluster_token)
        .num("quota-backend-bytes", quota(config.quota_backend_bytes))
        .num("max-request-bytes", number(config.max_request_bytes))
        .num("max-concurrent-streams", config.max_concurrent_streams)
        .flag("pre-vote", config.pre_vote)
        .text("feature-gates", &config.gates.given)
        .flag("initial-corrupt-check", config.gates.is_on("InitialCorruptCheck"))
        .span("corrupt-check-time-interval", config.corrupt_check_time)
        .span("compact-check-time-interval", config.compact_hash_check_time)
        .text("auto-compaction-mode", &config.auto_compaction_mode)
        .span("auto-compaction-retention", retention)
        .span("auto-compaction-interval", retention)
        .text("discovery-token", &config.discovery.token)
        .text(
            "discovery-endpoints",
            config::without_credentials(&config.discovery.endpoints.join(",")),
        )
        .span("discovery-dial-timeout", config.discovery.dial_timeout)
        .span("discovery-request-timeout", config.discovery.request_timeout)
        .span("discovery-keepalive-time", config.discovery.keepalive_time)
        .span("discovery-keepalive-timeout", config.discovery.keepalive_timeout)
        .flag(
            "discovery-insecure-transport",
            config.discovery.insecure_transport,
        )
        .flag(
            "discovery-insecure-skip-tls-verify",
            config.discovery.insecure_skip_tls_verify,
        )
        .text("discovery-cert", &config.discovery.cert)
        .text("discovery-key", &config.discovery.key)
        .text("discovery-cacert", &config.discovery.cacert)
        .text(
            "discovery-user",
            config::shown_value("discovery-user", &config.discovery.user),
        )
        .span("downgrade-check-interval", config.downgrade_check_time)
        .num("max-learners", config.max_learners)
        .text("v2-deprecation", "write-only")
        .emit();
}

/// The effective quota: 0 selects the default of 2 GiB.
fn quota(given: i64) -> i64 {
    if given == 0 { 2 << 30 } else { given }
}

fn announce_serving(config: &Config, log: &Log, shared: &Shared) {
    log.info("now serving peer/client/metrics")
        .text("local-member-id", format!("{:x}", shared.member_id))
        .list(
            "initial-advertise-peer-urls",
            texts(&config.initial_advertise_peer_urls),
        )
        .list("listen-peer-urls", texts(&config.listen_peer_urls))
        .list("advertise-client-urls", texts(&config.advertise_client_urls))
        .list("listen-client-urls", texts(&config.listen_client_urls))
        .list("listen-metrics-urls", texts(&config.listen_metrics_urls))
        .emit();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config_of;

    /// If a member is removed from its cluster during shutdown, it sends `Event::Stopped` earlier than usual. `stop`
    /// must not wait for a second one.
    #[test]
    fn stop_does_not_wait_for_a_member_that_has_stopped_by_itself() {
        let (sender, events) = std::sync::mpsc::channel();
        let far = Instant::now() + STOP_MAX;
        for event in [Event::Drained, Event::Ready, Event::Stopped] {
            sender.send(event).unwrap();
        }
        assert_eq!(drain(&events, 2, far).unwrap(), Drained::Member);
        for event in [Event::Drained, Event::Drained, Event::Stopped] {
            sender.send(event).unwrap();
        }
        assert_eq!(drain(&events, 2, far).unwrap(), Drained::Fronts);
        until_stopped(&events, far).unwrap();
        assert!(until_stopped(&events, Instant::now()).is_err());
    }

    /// Covers `--auth-token`, `--bcrypt-cost` and `--auth-token-ttl`.
    #[test]
    fn auth_flags_reach_the_member() {
        let member = |args: &[&str]| {
            let config = config_of(args);
            member_config(&config, 1, &Log::start(&config.log).unwrap())
        };
        let usual = member(&[]).unwrap();
        assert!(usual.secrets.token_prefix().is_some());
        assert_eq!(usual.auth_token_ttl, Duration::from_secs(300));
        let set = member(&["--auth-token=", "--bcrypt-cost=5", "--auth-token-ttl=7"]).unwrap();
        assert_eq!(set.secrets.token_prefix(), None);
        assert!(set.secrets.hash_password("x").unwrap().starts_with("$2a$05$"));
        assert_eq!(set.auth_token_ttl, Duration::from_secs(7));
        let error = member(&["--auth-token=jwt"]).unwrap_err();
        assert_eq!(error.to_string(), "auth: invalid auth options");
    }
}
