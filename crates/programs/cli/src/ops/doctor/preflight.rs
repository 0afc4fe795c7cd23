//! `doctor --preflight`, which tries out a member's settings on this machine before the member is started with them.
//!
//! It has to be harmless, because the member may still be running, for example just before etcd is replaced with
//! Mainstay. So it creates no directories, and writes only a temporary file to the WAL disk and to the backup bucket.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::version::{MIN_CLUSTER_VERSION, ReleaseLine, Version};
use config::{Config, Loaded, Scheme, Sources, Url};
use doctor::{ClockOffset, Cluster, Member, Preflight};
use futures_util::future::join_all;
use gocompat::of_system;
use journal_protocol::Engine;
use rustix::fs::{Access, FallocateFlags};

use crate::context::Context;
use crate::progress::Progress;
use crate::{EXIT_ERROR, Failure};

/// The size and number of writes in the usual `fio` disk benchmark for etcd, 22 MiB in total.
const WRITE_BYTES: usize = 2300;
const WRITES: usize = 10_000;
/// Time limit for the disk test, so that a slow disk doesn't keep the operator waiting.
const DISK_TEST_MAX: Duration = Duration::from_secs(5);
/// The disk test's file. Its name is fixed so that the next run can clean up after an interrupted run.
const TEST_FILE: &str = ".mainstay-preflight";

/// Collects the facts for the preflight checks. In the returned `Cluster`, the first member is the local one, and the
/// others only have a name and a clock offset. The returned `Context` has the connection settings to use in suggested
/// commands.
pub(super) async fn collect(context: &Context) -> Result<(Context, Cluster), Failure> {
    let installed = match context.args() {
        [] => super::installed::find()?,
        _ => None,
    };
    let (config, kind) = match installed {
        Some(member) => (member.config, Some(member.kind)),
        None => (load(context.args())?, None),
    };
    let wal_dir = wal_dir(&config);
    // A member with a WAL or with `--join` ignores `--initial-cluster`.
    let is_new = !wal::exists(&*disk::RealDisk::shared(), &wal_dir).unwrap_or(false);
    let process = predecessor(&config);
    let running = match process {
        Some(_) => running_versions(context, &config).await,
        None => None,
    };
    // A process may already be running this member, such as the etcd that Mainstay is about to replace. We only accept
    // it as such a predecessor if it tells us its version. Otherwise we report its ports and files as being in use.
    let predecessor = process.filter(|_| running.is_some());
    let cluster_version = match running {
        Some((_, cluster_version)) => cluster_version,
        None => data_file(&config).and_then(|db| mvcc::schema::cluster_version(&db.snapshot()).ok()?),
    };
    let line = match cluster_version {
        Some(version) if !config.emulated_is_given && version > MIN_CLUSTER_VERSION => {
            ReleaseLine::of(version)
        }
        _ => config.emulated,
    };
    config.check_leftovers(line, !is_new).map_err(refused)?;
    let is_listed = is_new && !config.join.is_asked_for();
    let listed = initial_cluster(if is_listed { &config.initial_cluster } else { "" })?;
    let mut found = Preflight {
        joins: config.initial_cluster_state != "new" || config.join.is_asked_for(),
        contradictions: contradictions(&config, &listed),
        unusable_urls: try_listeners(&config, predecessor.is_some()),
        predecessor,
        ..Preflight::default()
    };
    let advertised = config
        .advertise_client_urls
        .iter()
        .chain(&config.initial_advertise_peer_urls);
    let urls = advertised.chain(listed.iter().map(|(_, url)| url)).filter(is_tcp);
    let unresolved = urls.filter_map(|url| Some((url.to_string(), addresses(url).err()?.to_string())));
    found.unresolved_urls = BTreeSet::from_iter(unresolved).into_iter().collect();
    // Use a separate thread, because the clients for buckets and PostgreSQL block on Tokio runtimes of their own. Tokio
    // doesn't allow that on a thread that is already running async code.
    let tried = std::thread::scope(|scope| {
        scope
            .spawn(|| (try_backups(&config), try_journal(&config)))
            .join()
    });
    let (backups, journal) = tried.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    found.contradictions.extend(journal);
    found
        .contradictions
        .extend(backups.map_err(|error| refused(error.to_string()))?);
    try_directories(&config, &mut found);
    let mut host = doctor::Host {
        kind,
        ..doctor_host::of_settings(&config)
    };
    let client = &context.security.info;
    if !client.cert_file.is_empty() {
        host.certificates.extend(doctor_host::client_certificate(
            &config,
            &client.cert_file,
            &client.key_file,
        ));
    }
    let mut members = vec![Member {
        name: config.name.clone(),
        host: Some(host),
        clock: Some(ClockOffset::default()),
        ..Member::default()
    }];
    let peers = || listed.iter().filter(|(name, _)| *name != config.name);
    let clocks = join_all(peers().map(|(_, url)| try_peer(context, &config, url))).await;
    for ((name, url), clock) in peers().zip(clocks) {
        let clock = clock.unwrap_or_else(|failure| {
            found.unreachable_peers.push((url.to_string(), failure.text));
            None
        });
        members.push(Member {
            name: name.clone(),
            clock,
            ..Member::default()
        });
    }
    let cluster = Cluster {
        members,
        has_journal: config.journal.is_some(),
        needs_login: (is_new && !found.joins && config.journal.is_none()).then_some(false),
        preflight: Some(found),
        files: Some(recovery::check::for_preflight(
            &config.data_dir,
            &wal_dir,
            config.join.is_asked_for(),
        )),
        ..Cluster::default()
    };
    Ok((super::installed::reaching(context, &config), cluster))
}

pub(super) fn wal_dir(config: &Config) -> PathBuf {
    let default = || config.data_dir.join("member/wal");
    config.wal_dir.clone().unwrap_or_else(default)
}

/// Reads the settings as the server does.
pub(crate) fn load(args: &[String]) -> Result<Config, Failure> {
    let env =
        std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    let sources = Sources {
        args,
        env: &env.collect::<Vec<_>>(),
        read_file: &|path| fs::read_to_string(path),
        default_host: &doctor_host::default_host,
    };
    match config::load(&sources, &mut Vec::new()) {
        Ok(Loaded::Run(config)) => Ok(*config),
        Ok(Loaded::Print(_)) => Err(Failure::bad_args("these flags do not start a member")),
        Err(config::ConfigError::Shadowed(variable)) => {
            Err(refused(format!("both {variable} and its flag are set")))
        }
        Err(error) => Err(refused(error.to_string())),
    }
}

/// The member's data file. `None` if it is missing, damaged or in use.
pub(super) fn data_file(config: &Config) -> Option<bbolt::Db> {
    let options = bbolt::Options {
        read_only: true,
        ..bbolt::Options::default()
    };
    bbolt::Db::open(
        &disk::RealDisk::shared(),
        &config.data_dir.join("member/snap/db"),
        options,
    )
    .ok()
}

/// Finds the process that is currently running this member, if any. We only count a process that is using the data
/// file, and only if the member's peer port is taken as well. If the port is free, the process that uses the data file
/// is running a different member.
fn predecessor(config: &Config) -> Option<String> {
    let is_taken = |url| bind(url).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    let has_port = config.listen_peer_urls.iter().filter(is_tcp).any(is_taken);
    disk::user_of(&config.data_dir.join("member/snap/db")).filter(|_| has_port)
}

/// The release of the running member, and the version of its cluster.
pub(super) async fn running_versions(
    context: &Context,
    config: &Config,
) -> Option<(Version, Option<Version>)> {
    for url in config
        .initial_advertise_peer_urls
        .iter()
        .chain(&config.listen_peer_urls)
    {
        let peer = as_peer(context, config, &url.to_string());
        if let Ok(Ok(page)) =
            tokio::time::timeout(context.timeout(), client::page::get(&peer, "/version")).await
        {
            let page: serde_json::Value = serde_json::from_str(&page).ok()?;
            let version = |field: &str| page[field].as_str()?.parse().ok();
            return Some((version("etcdserver")?, version("etcdcluster")));
        }
    }
    None
}

fn refused(reason: String) -> Failure {
    Failure::new(
        EXIT_ERROR,
        format!("the server would refuse these settings: {reason}"),
    )
}

pub(crate) fn initial_cluster(text: &str) -> Result<Vec<(String, Url)>, Failure> {
    let mut listed = Vec::new();
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').unwrap_or((item, ""));
        let urls = api::url::parse_list(url)
            .map_err(|error| refused(format!("{item} in --initial-cluster: {error}")))?;
        listed.extend(urls.into_iter().map(|url| (name.to_owned(), url)));
    }
    Ok(listed)
}

fn is_tcp(url: &&Url) -> bool {
    matches!(url.scheme(), Scheme::Http | Scheme::Https)
}

fn addresses(url: &Url) -> io::Result<BTreeSet<SocketAddr>> {
    Ok(url.address().to_socket_addrs()?.collect())
}

fn contradictions(config: &Config, listed: &[(String, Url)]) -> Vec<String> {
    let mut found = Vec::new();
    let resolved = |url| addresses(url).unwrap_or_default();
    for url in config
        .initial_advertise_peer_urls
        .iter()
        .filter(|_| !listed.is_empty())
    {
        let mut own = listed
            .iter()
            .filter(|(name, other)| *name == config.name && other.scheme() == url.scheme());
        if !own.any(|(_, other)| other == url || !resolved(other).is_disjoint(&resolved(url))) {
            found.push(format!(
                "--initial-cluster lacks {}={url}, the name and the advertised peer URL of this member.",
                config.name
            ));
        }
    }
    let has_client_pair = config.client_auto_tls || !config.client_tls.cert_file.is_empty();
    let has_peer_pair = config.peer_auto_tls || !config.peer_tls.cert_file.is_empty();
    for (urls, has_pair, prefix) in [
        (&config.listen_client_urls, has_client_pair, ""),
        (&config.listen_client_http_urls, has_client_pair, ""),
        (&config.listen_metrics_urls, has_client_pair, ""),
        (&config.listen_peer_urls, has_peer_pair, "peer-"),
    ] {
        let lacking = urls
            .iter()
            .filter(|url| url.scheme() == Scheme::Https && !has_pair);
        found.extend(
            lacking
                .map(|url| format!("The listener {url} needs --{prefix}cert-file and --{prefix}key-file.")),
        );
    }
    found
}

/// Tries to listen on all of the member's TCP addresses, and returns the URLs that fail. The listeners are all open at
/// the same time, so that we also notice when two flags use the same port.
fn try_listeners(config: &Config, is_running: bool) -> Vec<(String, String)> {
    let mut open = Vec::new();
    let mut failed = Vec::new();
    for urls in [
        &config.listen_peer_urls,
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
    ] {
        // Bind each address only once per flag, because URLs that differ only in their scheme share a listener.
        let mut seen = BTreeSet::new();
        for url in urls
            .iter()
            .filter(is_tcp)
            .filter(|url| seen.insert(url.address()))
        {
            match bind(url) {
                Ok(listener) => open.push(listener),
                Err(error)
                    if error.kind() == io::ErrorKind::AddrInUse
                        && (is_running || config.socket_reuse_port) => {}
                Err(error) => failed.push((url.to_string(), of_system(&error))),
            }
        }
    }
    failed
}

fn bind(url: &Url) -> io::Result<TcpListener> {
    // The server binds `localhost` to IPv4 only, so do the same.
    TcpListener::bind(url.address().replace("localhost", "127.0.0.1"))
}

/// Tests the backup bucket by writing a small object, reading it back and deleting it. A failure to delete is only an
/// error if the member prunes old backups, since it needs no permission to delete otherwise.
fn try_bucket(settings: &backup::Settings) -> Result<(), String> {
    let target = &settings.location.target;
    let name = format!("{TEST_FILE}-{:016x}", fastrand::u64(..));
    let failed =
        |action: &str, error: io::Error| format!("cannot {action} {}/{name}: {error}", settings.location.url);
    target
        .write(&name, &mut name.as_bytes())
        .map_err(|error| failed("write", error))?;
    let read = target
        .read(&name)
        .and_then(|object| io::read_to_string(object.take(1024)));
    let deleted = target.delete(&name);
    if read.map_err(|error| failed("read", error))? != name {
        return Err(failed(
            "read",
            io::Error::other("the bucket returns other bytes than it has received"),
        ));
    }
    match deleted {
        Err(error) if settings.prunes => Err(failed("delete", error)),
        _ => Ok(()),
    }
}

/// Returns the reason why the member couldn't use its journal, if there is one.
fn try_journal(config: &Config) -> Option<String> {
    let settings = config.journal.as_ref()?;
    if wal::exists(&*disk::RealDisk::shared(), &wal_dir(config)).unwrap_or(false) {
        let dir = config.data_dir.display();
        return Some(format!(
            "{dir} belongs to a member with a WAL. Give a journal's member a --data-dir of its own."
        ));
    }
    let described = journal::Postgres::new(settings).and_then(|mut engine| engine.describe());
    let reason = match described {
        Ok(journal) => journal.halt?.explain(&journal.members),
        Err(error) => error.to_string(),
    };
    Some(format!("The journal can't be used: {reason}."))
}

/// Returns the reasons why backups would fail.
fn try_backups(config: &Config) -> Result<Vec<String>, backup::Error> {
    let Some(settings) = backup::Settings::of(config)? else {
        return Ok(Vec::new());
    };
    let will_be_created = settings.location.is_missing() && settings.guard.digest_if_used().is_none();
    let failure = settings.location.clusters().err().filter(|_| !will_be_created);
    let mut reasons = Vec::from_iter(failure.map(|error| error.to_string()));
    if reasons.is_empty() && settings.location.is_bucket() {
        reasons.extend(try_bucket(&settings).err());
    }
    let target = settings.location.url.strip_prefix("file://").map(Path::new);
    // The member creates a new backup target itself, so we check the target's nearest existing ancestor. A work
    // directory has to exist already, unless it is the default inside the data directory.
    let work_dir = Some(settings.work_dir).filter(|dir| *dir != config.data_dir.join("member"));
    for dir in target
        .map(doctor_host::existing_ancestor)
        .into_iter()
        .chain(work_dir)
    {
        if let Err(error) = rustix::fs::access(&dir, Access::WRITE_OK) {
            reasons.push(format!(
                "cannot write to {}: {}",
                dir.display(),
                of_system(&error.into())
            ));
        }
    }
    Ok(reasons
        .iter()
        .map(|reason| format!("Backups would fail: {reason}."))
        .collect())
}

/// Checks directory permissions, and then benchmarks the WAL disk. The benchmark is skipped while the member is
/// running, because it would slow the member down.
fn try_directories(config: &Config, found: &mut Preflight) {
    let failed = &mut found.unusable_directories;
    let data_file = config.data_dir.join("member/snap/db");
    if let Some(user) = disk::user_of(&data_file).filter(|_| found.predecessor.is_none()) {
        failed.push((
            config.data_dir.display().to_string(),
            format!("it is in use by {user}"),
        ));
    }
    for path in [&data_file].into_iter().chain(&config.wal_dir) {
        let existing = doctor_host::existing_ancestor(path);
        if let Err(error) = rustix::fs::access(&existing, Access::READ_OK | Access::WRITE_OK) {
            failed.push((existing.display().to_string(), of_system(&error.into())));
        }
    }
    if failed.is_empty() && found.predecessor.is_none() && config.journal.is_none() {
        let dir = doctor_host::existing_ancestor(config.wal_dir.as_ref().unwrap_or(&config.data_dir));
        let file = dir.join(TEST_FILE);
        let _ = fs::remove_file(&file);
        match time_syncs(&file) {
            Ok(took) => found.sync_seconds = Some(took.as_secs_f64()),
            Err(error) => failed.push((dir.display().to_string(), of_system(&error))),
        }
        let _ = fs::remove_file(&file);
    }
}

/// Measures the 99th percentile of `fdatasync` latency. The file isn't unlinked until afterwards, because some file
/// systems skip syncing a deleted file.
fn time_syncs(path: &Path) -> io::Result<Duration> {
    let total = (WRITES * WRITE_BYTES) as u64;
    let mut file = File::create_new(path)?;
    // Preallocate the file where possible, as the member does with WAL segments.
    let _ = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, total);
    let mut progress = Progress::of_bytes("testing the disk", total);
    let start = Instant::now();
    let mut times = Vec::new();
    let mut bytes = [0; WRITE_BYTES];
    while times.len() < WRITES && start.elapsed() < DISK_TEST_MAX {
        fastrand::fill(&mut bytes);
        file.write_all(&bytes)?;
        let before = Instant::now();
        file.sync_data()?;
        times.push(before.elapsed());
        progress.add(WRITE_BYTES as u64);
    }
    times.sort_unstable();
    Ok(times.get(times.len() * 99 / 100).copied().unwrap_or_default())
}

/// Connects as the member would, and reads the clock of the peer.
async fn try_peer(context: &Context, config: &Config, url: &Url) -> Result<Option<ClockOffset>, Failure> {
    let clock = survey::pages::clock(&as_peer(context, config, &url.to_string()), context.timeout()).await;
    clock.map_err(|error| Failure::new(EXIT_ERROR, error.to_string()))
}

/// The settings with which the member connects to a peer URL.
pub(crate) fn as_peer(context: &Context, config: &Config, url: &str) -> client::Config {
    let mut peer = context.config(vec![url.to_string()]);
    peer.security.info = config.tls_to_peers();
    peer
}
