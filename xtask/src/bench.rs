//! Benchmarks Mainstay against etcd on CPU time per operation, memory and restart time.
//!
//! Both servers run one after the other on the same machine under the same load, so the ratios carry over to other
//! machines better than the absolute numbers do. The submodules measure the cost of the console, latency during
//! maintenance work, behaviour under overload, a Kubernetes control plane, and members on a journal.

mod chart;
mod console;
mod control_plane;
mod disturbance;
mod etcd_tool;
mod failover;
mod file_systems;
mod journal;
mod large_store;
mod network;
mod overload;
mod replicas;
mod soak;
mod traffic;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use clap::builder::{PossibleValuesParser, RangedU64ValueParser};

use crate::{absolute, peers, release_binary, run, target};

/// The rows of the results table, as (cluster size, scenario name, description).
const ROWS: &[(usize, &str, &str)] = &[
    (3, "put-64", "put, 64 clients"),
    (3, "put-512", "put, 512 clients"),
    (3, "get-linearizable-256", "linearizable get, 256 clients"),
    (3, replicas::NAME, "put that 10,000 watchers on read replicas see"),
    (3, failover::KILLED, "pause in writes when the leader is killed"),
    (
        3,
        failover::FROZEN,
        "pause in writes when the leader's machine dies",
    ),
    (3, network::REGIONS, "round trip of 40 ms"),
    (3, network::ZONES, "round trip of 2.5 ms"),
    (3, network::ELECTIONS, "half an hour with jitter and slow syncs"),
    (3, network::KUBERNETES_GET, "get by Kubernetes 1.38"),
    (3, etcd_tool::NAME, "etcd's `benchmark`"),
    (1, "put-on-ext4", "put on ext4"),
    (1, "put-on-xfs", "put on XFS"),
    (1, "put-on-btrfs", "put on Btrfs"),
    (3, traffic::NAME, "traffic of Kubernetes"),
    (1, traffic::NAME, "traffic of Kubernetes"),
    (1, large_store::NAME, "large store"),
    (1, large_store::GROWTH, "large store, without etcd"),
    (1, "put-1", "put, 1 client"),
    (1, "put-64", "put, 64 clients"),
    (1, "put-512", "put, 512 clients"),
    (1, "put-lease-64", "put with a lease, 64 clients"),
    (1, "kubernetes-txn-256", "transaction of Kubernetes, 256 clients"),
    (1, "get-linearizable-256", "linearizable get, 256 clients"),
    (1, "get-serializable-256", "serializable get, 256 clients"),
    (1, "list-10000", "list of 10,000 keys"),
    (1, "list-500", "list of 500 keys"),
    (1, "watch-200", "put that 200 watchers see"),
    (1, "watch-10000", "put that 10,000 watchers see"),
    (
        1,
        "watch-streams-200",
        "put that 200 watchers see, each on its own stream",
    ),
    (
        1,
        "watch-streams-10000",
        "put that 10,000 watchers see, each on its own stream",
    ),
    (
        1,
        "memory-watch-streams-10000",
        "memory with 10,000 watchers, each on its own stream",
    ),
    (
        1,
        "memory-compaction",
        "memory with 20,000 keys of 1 KiB, after puts and compactions",
    ),
    (1, "memory-fill-400000", "200,000 keys of 1 KiB, written twice"),
    (1, "memory-fill-1000000", "1,000,000 keys of 256 B"),
    (
        1,
        "put-during-defragmentation",
        "put during a defragmentation of 570 MB",
    ),
    (
        1,
        "put-during-compaction",
        "put during a compaction of 1,000,000 revisions",
    ),
    (1, "put-during-snapshot", "put during a snapshot of 1 GB"),
    (1, "put-during-catch-up", "put while a learner receives 1 GB"),
    (1, "put-during-list", "put during a list of 1 GB"),
    (1, "put-during-backup", "put during a backup of 1 GB"),
    (1, "overload-puts", "put during an overload by puts"),
    (
        1,
        "overload-transactions",
        "put during an overload by transactions of 100 puts",
    ),
    (
        1,
        "overload-leases",
        "put during an overload by grants of short leases",
    ),
    (1, "overload-lists", "put during an overload by lists of 50 MB"),
    (
        1,
        "overload-watches",
        "put during an overload by watches with 1 MB of history",
    ),
];

/// How many times CPU time is measured, alternating between the servers. The round with the median ratio is reported.
const ROUNDS: usize = 3;

/// How long a server gets to release the memory that it used for a compaction or for starting up.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// The largest cluster that the benchmark starts.
const MEMBERS_MAX: usize = 7;

#[derive(clap::Args)]
pub struct Options {
    /// Compare with this server instead of etcd 3.7, for example an earlier build of Mainstay
    #[arg(long, value_name = "PATH")]
    against: Option<PathBuf>,
    /// Measure this build of Mainstay instead of making a release build
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Compare the settings of the console instead of two servers
    #[arg(long, conflicts_with_all = ["against", "tls", "auth"])]
    console: bool,
    /// Send puts and gets with the Rust crate etcd-client instead of etcd's Go library
    #[arg(long, requires = "scenarios", conflicts_with_all = ["console", "tls", "auth"])]
    rust_client: bool,
    /// The size of the cluster; by default, one member and three
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::from(1..=MEMBERS_MAX as u64))]
    members: Option<usize>,
    /// Multiply the number of requests by this factor; for large-store and with --journal, the size of the data
    #[arg(long, default_value = "1")]
    scale: String,
    /// Instead of comparing, look for leaks: run a member under mixed load for this many minutes, and report each minute
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["scenarios", "console"])]
    soak: Option<u32>,
    /// Measure nothing, and draw the README's chart from the results in docs/concepts/performance.md
    #[arg(long, exclusive = true)]
    chart: bool,
    #[command(flatten)]
    protection: Protection,
    /// The rows to measure; all of them by default
    #[arg(value_parser = PossibleValuesParser::new(ROWS.iter().map(|row| row.1).chain(journal::names()).collect::<BTreeSet<_>>()))]
    scenarios: Vec<String>,
    #[command(flatten)]
    journal: journal::Options,
    #[command(flatten)]
    control_plane: control_plane::Options,
}

impl Options {
    fn binary(&self) -> Result<PathBuf, String> {
        match &self.binary {
            Some(path) => absolute(path),
            None => release_binary(),
        }
    }
}

/// The security features that are enabled during a benchmark.
#[derive(Clone, Copy, Default, clap::Args)]
pub struct Protection {
    /// TLS between clients and members, and between members.
    #[arg(long)]
    pub tls: bool,
    /// Authentication. The benchmark uses a user with a password, whose role covers all of its keys.
    #[arg(long)]
    pub auth: bool,
}

fn is_failover(row: &str) -> bool {
    [failover::KILLED, failover::FROZEN].contains(&row)
}

fn needs_three_members(row: &str) -> bool {
    [
        network::REGIONS,
        network::ZONES,
        network::ELECTIONS,
        network::KUBERNETES_GET,
        etcd_tool::NAME,
    ]
    .contains(&row)
}

/// The rows to measure: the number of members, and the scenario.
fn rows(options: &Options) -> Result<Vec<(usize, String)>, String> {
    let size = options.members;
    let mut names = options.scenarios.clone();
    if let Some(name) = names.iter().find(|name| journal::names().any(|row| row == *name)) {
        return Err(format!("{name} is only measured with --journal"));
    }
    let protected = options.protection.tls || options.protection.auth;
    let is_plain = |name: &String| {
        name.starts_with("memory") || name.starts_with("put-during") || name.starts_with(large_store::NAME)
    };
    let is_overload = |name: &String| name.starts_with("overload");
    if options.console && names.iter().any(|name| is_plain(name) || is_overload(name)) {
        return Err("--console measures only scenarios with plain requests".to_string());
    }
    if options.console && names.is_empty() {
        names.push("put-512".to_string());
    }
    let is_possible = |(members, name): &(usize, String)| match is_plain(name) {
        true => *members == 1 && !protected,
        false if name == replicas::NAME => !protected && !options.console,
        false if is_failover(name) => *members >= 3 && !protected && !options.console,
        false if needs_three_members(name) => *members == 3 && !protected && !options.console,
        false if name == traffic::NAME || name.starts_with(file_systems::PREFIX) => {
            !protected && !options.console
        }
        false => !(is_overload(name) && protected),
    };
    if names.is_empty() {
        // `ROWS` only has rows for one and for three members, so any cluster with more than one member uses the
        // three-member rows.
        let rows = ROWS
            .iter()
            .filter(|row| row.1 != large_store::GROWTH && row.1 != network::ELECTIONS)
            .filter(|row| !row.1.starts_with(file_systems::PREFIX))
            .filter(|row| size.is_none_or(|size| (row.0 > 1) == (size > 1)))
            .map(|row| (size.unwrap_or(row.0), row.1.to_string()))
            .filter(is_possible);
        return Ok(rows.collect());
    }
    let default_size = |name: &str| {
        if is_failover(name) || needs_three_members(name) {
            3
        } else {
            1
        }
    };
    let rows: Vec<(usize, String)> = names
        .into_iter()
        .map(|name| (size.unwrap_or(default_size(&name)), name))
        .collect();
    match rows.iter().find(|row| !is_possible(row)) {
        Some((_, name)) => Err(format!(
            "{name} is not measured with these --members, --tls and --auth"
        )),
        None => Ok(rows),
    }
}

/// Runs each selected benchmark against both servers, each time with an empty data directory, and prints the results as
/// a table.
pub fn run_all(options: &Options) -> Result<(), String> {
    if options.chart {
        return chart::write();
    }
    if let Some(minutes) = options.soak {
        return soak::run_all(minutes, options);
    }
    if options.journal.journal {
        return journal::compare(options);
    }
    if options.control_plane.enabled {
        return control_plane::compare(options);
    }
    let rows = rows(options)?;
    let peers = peers::provide(&[peers::CURRENT_LINE])?;
    let tool = match options.rust_client {
        true => crate::clients::rust_load()?,
        false => peers.join("tool"),
    };
    let against = options.against.clone().unwrap_or_else(|| peers.join("3.7/etcd"));
    let ours = options.binary()?;
    if options.console {
        return console::compare(&ours, &tool, &rows, options);
    }
    if rows.iter().any(|row| row.1 == large_store::GROWTH) {
        return match rows.len() {
            1 => large_store::growth(&ours, &peers, &options.scale),
            _ => Err(format!(
                "{} can't be combined with other rows",
                large_store::GROWTH
            )),
        };
    }
    println!("| members | work | etcd | Mainstay | ratio | etcd: rate; p99 | Mainstay: rate; p99 |");
    println!("|---|---|---|---|---|---|---|");
    for (members, name) in rows.iter().filter(|row| row.1 != replicas::NAME) {
        let what = ROWS.iter().find(|row| row.1 == name).map_or("", |row| row.2);
        let binaries = [&against, &ours];
        let [theirs, own] = if let Some(data) = name.strip_prefix("memory-") {
            binaries.map(|binary| memory(binary, &tool, data, options))
        } else if let Some(kind) = name.strip_prefix("overload-") {
            binaries.map(|binary| overload::measure(binary, &tool, kind, *members))
        } else if let Some(work) = name.strip_prefix("put-during-") {
            binaries.map(|binary| disturbance::measure(binary, &peers, work))
        } else if name == large_store::NAME {
            binaries.map(|binary| large_store::measure(binary, &peers, &options.scale))
        } else if name == traffic::NAME {
            binaries.map(|binary| traffic::measure(binary, &tool, *members))
        } else if name == network::ELECTIONS {
            let scale = options
                .scale
                .parse()
                .map_err(|error| format!("--scale: {error}"))?;
            network::elections([&against, &ours], &tool, scale)
        } else if let Some(kind) = name.strip_prefix(file_systems::PREFIX) {
            binaries.map(|binary| file_systems::measure(binary, &tool, kind, *members))
        } else if name == etcd_tool::NAME {
            binaries.map(|binary| etcd_tool::measure(binary, *members))
        } else if name == network::KUBERNETES_GET {
            binaries.map(|binary| network::kubernetes_gets(binary, &tool))
        } else if name == network::REGIONS || name == network::ZONES {
            binaries.map(|binary| network::latencies(binary, &tool, name))
        } else if is_failover(name) {
            median_round(|| binaries.map(|binary| failover::measure(binary, &tool, *members, name)))?
                .map(|figure| Ok(vec![figure]))
        } else {
            let round = || binaries.map(|binary| requests(binary, &tool, name, *members, options));
            median_round(round)?.map(|figure| Ok(vec![figure]))
        };
        let (theirs, own) = (theirs?, own?);
        for (theirs, own) in theirs.iter().zip(own) {
            println!(
                "| {members} | {what}{} | {} | {} | {:.1}× | {} | {} |",
                theirs.detail,
                theirs.shown(),
                own.shown(),
                match own.more_is_better {
                    true => own.value / theirs.value,
                    false => theirs.value / own.value,
                },
                theirs.note,
                own.note
            );
        }
    }
    if rows.iter().any(|row| row.1 == replicas::NAME) {
        replicas::compare(&ours, &tool, options)?;
    }
    Ok(())
}

fn median_round(round: impl Fn() -> [Result<Figure, String>; 2]) -> Result<[Figure; 2], String> {
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let [theirs, own] = round();
        rounds.push([theirs?, own?]);
    }
    let ratio = |[theirs, own]: &[Figure; 2]| theirs.value / own.value;
    rounds.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
    Ok(rounds.swap_remove(ROUNDS / 2))
}

/// One measurement of one server.
struct Figure {
    /// A label that distinguishes this measurement from the others of the same scenario.
    detail: &'static str,
    value: f64,
    unit: &'static str,
    note: String,
    /// Set for work that was done. All other figures are costs.
    more_is_better: bool,
}

impl Figure {
    fn new(detail: &'static str, value: f64, unit: &'static str) -> Figure {
        Figure {
            detail,
            value,
            unit,
            note: String::new(),
            more_is_better: false,
        }
    }

    fn shown(&self) -> String {
        let digits = usize::from(self.value < 100.0) + usize::from(self.value < 3.0);
        format!("{:.digits$} {}", self.value, self.unit)
    }
}

/// Runs a scenario on a new cluster and measures the CPU time per operation, summed over all members.
fn requests(
    binary: &Path,
    tool: &Path,
    scenario: &str,
    members: usize,
    options: &Options,
) -> Result<Figure, String> {
    let dir = Scratch::new()?;
    let servers = start_cluster(&|| Command::new(binary), &dir.0, members, options.protection)?;
    let text = load(&servers, tool, scenario, &options.scale, options.protection)?;
    let rate = field(&text, "ops")? / field(&text, "seconds")?;
    Ok(Figure {
        note: format!("{rate:.0}/s; {:.1} ms", field(&text, "p99_us")? / 1000.0),
        ..Figure::new("", field(&text, "cpu_us_per_op")?, "µs")
    })
}

/// Extracts the numeric field `name` from a line of JSON.
pub fn field(text: &str, name: &str) -> Result<f64, String> {
    let at = text
        .find(&format!("\"{name}\":"))
        .ok_or_else(|| format!("no {name} in {text}"))?;
    let rest = &text[at + name.len() + 3..];
    let end = rest.find([',', '}']).unwrap_or(rest.len());
    rest[..end]
        .trim()
        .parse()
        .map_err(|error| format!("{name}: {error}"))
}

/// Measures anonymous memory with a scenario's data set. For large data sets, it also restarts the server after
/// SIGKILL, and measures the time to the first response and the memory after the restart.
fn memory(binary: &Path, tool: &Path, data: &str, options: &Options) -> Result<Vec<Figure>, String> {
    let dir = Scratch::new()?;
    let mut server = Server::start(binary, &dir.0, options.protection)?;
    let settled = |detail, server: &Server| {
        std::thread::sleep(SETTLING_TIME);
        Ok::<Figure, String>(Figure::new(detail, server.anonymous_megabytes()?, "MB"))
    };
    if data == "compaction" {
        for _ in 0..3 {
            run(Command::new(tool)
                .args(["overwrite", "-endpoint", &server.url, "-keys=20000", "-size=1024"])
                .args(["-writes=65000", "-compact"])
                .stdout(Stdio::null()))?;
        }
        let at_once = Figure::new(": at once", server.anonymous_megabytes()?, "MB");
        return Ok(vec![at_once, settled(": 3 s later", &server)?]);
    }
    let servers = std::slice::from_ref(&server);
    let scale = if data.starts_with("watch") {
        &options.scale
    } else {
        "1"
    };
    let text = load(servers, tool, data, scale, options.protection)?;
    let filled = Figure::new("", field(&text, "memory_kilobytes")? / 1024.0, "MB");
    if data.starts_with("watch") {
        return Ok(vec![filled]);
    }
    server.kill();
    let start = Instant::now();
    let server = Server::start(binary, &dir.0, options.protection)?;
    let ready = start.elapsed().as_secs_f64();
    Ok(vec![
        Figure {
            detail: ": memory",
            ..filled
        },
        settled(": memory 3 s after a restart", &server)?,
        Figure::new(": ready after SIGKILL", ready, "s"),
    ])
}

/// The size of the data file of the server in `dir`.
pub fn file_megabytes(dir: &Path) -> Result<f64, String> {
    let path = dir.join("data/member/snap/db");
    let file = fs::metadata(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(file.len() as f64 / f64::from(1 << 20))
}

/// A directory that is removed when the value is dropped.
pub struct Scratch(pub PathBuf);

impl Scratch {
    pub fn new() -> Result<Scratch, String> {
        Scratch::under(&target())
    }

    /// A directory in RAM, for large files whose I/O would otherwise slow down the member's syncs.
    pub fn in_memory() -> Result<Scratch, String> {
        Scratch::under(Path::new("/dev/shm"))
    }

    fn under(parent: &Path) -> Result<Scratch, String> {
        let dir = parent.join(format!("bench-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        Ok(Scratch(dir))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A running server. Dropping it kills the process.
pub struct Server {
    child: Child,
    /// The client URL.
    pub url: String,
    peer_url: String,
    log_path: PathBuf,
    /// The port that serves `/health` without TLS.
    health: u16,
}

impl Server {
    pub fn start(binary: &Path, dir: &Path, protection: Protection) -> Result<Server, String> {
        // This peer URL only applies to a new data directory. An existing member keeps its stored URL.
        let peer = url(free_port()?, protection);
        let cluster = format!("default={peer}");
        let mut server = Server::spawn(Command::new(binary), dir, "default", &peer, &cluster, protection)?;
        server.wait_until_ready()?;
        Ok(server)
    }

    fn spawn(
        mut command: Command,
        dir: &Path,
        name: &str,
        peer: impl Into<PeerUrls>,
        cluster: &str,
        protection: Protection,
    ) -> Result<Server, String> {
        let peer = peer.into();
        command.args([
            format!("--listen-peer-urls={}", peer.listen),
            format!("--initial-advertise-peer-urls={}", peer.advertised),
            format!("--initial-cluster={cluster}"),
        ]);
        let mut server = Server::spawn_without_peers(command, dir, name, protection)?;
        server.peer_url = peer.advertised;
        Ok(server)
    }

    fn spawn_without_peers(
        mut command: Command,
        dir: &Path,
        name: &str,
        protection: Protection,
    ) -> Result<Server, String> {
        let client = url(free_port()?, protection);
        let health = free_port()?;
        let log_path = dir.join("log");
        let log = fs::File::create(&log_path).map_err(|error| error.to_string())?;
        command
            .arg(format!("--data-dir={}", dir.join("data").display()))
            .args([
                format!("--name={name}"),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-metrics-urls=http://127.0.0.1:{health}"),
            ])
            .args(["--quota-backend-bytes=68719476736", "--log-level=error"]);
        if protection.tls {
            command.args(["--auto-tls", "--peer-auto-tls"]);
        }
        let child = command
            // The load tool's `crowd` command waits for progress notifications. etcd 3.5 ignores this variable.
            .env("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s")
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| format!("{}: {error}", command.get_program().display()))?;
        Ok(Server {
            child,
            url: client,
            peer_url: String::new(),
            log_path,
            health,
        })
    }

    fn wait_until_ready(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + Duration::from_secs(600);
        while Instant::now() < deadline {
            if let Ok(Some(status)) = self.child.try_wait() {
                let log = fs::read_to_string(&self.log_path).unwrap_or_default();
                return Err(format!("the server stopped: {status}\n{log}"));
            }
            if healthy(self.health) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Err("the server was not ready within ten minutes".to_string())
    }

    /// The resident memory that is not backed by a file, which excludes the page cache.
    pub fn anonymous_megabytes(&self) -> Result<f64, String> {
        self.status_megabytes("RssAnon:")
    }

    fn status_megabytes(&self, name: &str) -> Result<f64, String> {
        let path = format!("/proc/{}/status", self.child.id());
        let text = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        let line = text
            .lines()
            .find(|line| line.starts_with(name))
            .unwrap_or_default();
        let kilobytes = line.split_whitespace().nth(1).and_then(|n| n.parse::<f64>().ok());
        kilobytes
            .map(|kilobytes| kilobytes / 1024.0)
            .ok_or_else(|| format!("{path}: no {name}"))
    }

    /// The number of open file descriptors.
    pub fn descriptors(&self) -> Result<usize, String> {
        let path = format!("/proc/{}/fd", self.child.id());
        let open = fs::read_dir(&path).map_err(|error| format!("{path}: {error}"))?;
        Ok(open.count())
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Where a member listens for its peers, and where they connect to.
#[derive(Clone)]
struct PeerUrls {
    listen: String,
    advertised: String,
}

impl From<&String> for PeerUrls {
    fn from(url: &String) -> PeerUrls {
        PeerUrls {
            listen: url.clone(),
            advertised: url.clone(),
        }
    }
}

impl PeerUrls {
    fn direct(members: usize, protection: Protection) -> Result<Vec<PeerUrls>, String> {
        (0..members)
            .map(|_| Ok(PeerUrls::from(&url(free_port()?, protection))))
            .collect()
    }
}

/// Starts the members of a cluster and waits until all of them are ready.
fn start_cluster(
    command: &dyn Fn() -> Command,
    dir: &Path,
    members: usize,
    protection: Protection,
) -> Result<Vec<Server>, String> {
    start_members(command, dir, &PeerUrls::direct(members, protection)?, protection)
}

fn start_members(
    command: &dyn Fn() -> Command,
    dir: &Path,
    peers: &[PeerUrls],
    protection: Protection,
) -> Result<Vec<Server>, String> {
    let cluster = Vec::from_iter(
        peers
            .iter()
            .enumerate()
            .map(|(n, peer)| format!("m{n}={}", peer.advertised)),
    )
    .join(",");
    let mut servers = Vec::new();
    for (n, peer) in peers.iter().enumerate() {
        let name = format!("m{n}");
        let dir = dir.join(&name);
        fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        servers.push(Server::spawn(
            command(),
            &dir,
            &name,
            peer.clone(),
            &cluster,
            protection,
        )?);
    }
    for server in &mut servers {
        server.wait_until_ready()?;
    }
    Ok(servers)
}

/// Runs a scenario against all members. Returns the results as JSON.
fn load(
    servers: &[Server],
    tool: &Path,
    scenario: &str,
    scale: &str,
    protection: Protection,
) -> Result<String, String> {
    let endpoints: Vec<&str> = servers.iter().map(|server| server.url.as_str()).collect();
    let ids: Vec<String> = servers
        .iter()
        .map(|server| server.child.id().to_string())
        .collect();
    let output = Command::new(tool)
        .args(["bench", "-scenario", scenario, "-scale", scale])
        .args(["-endpoint", &endpoints.join(","), "-pid", &ids.join(",")])
        .arg(format!("-auth={}", protection.auth))
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("{}: {error}", tool.display()))?;
    if !output.status.success() {
        return Err(format!("{scenario}: the load failed"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn url(port: u16, protection: Protection) -> String {
    let scheme = if protection.tls { "https" } else { "http" };
    format!("{scheme}://127.0.0.1:{port}")
}

/// Returns a free port that no earlier call has returned. It lies below the kernel's ephemeral range, so outgoing
/// connections can't take it.
fn free_port() -> Result<u16, String> {
    static NEXT: AtomicU16 = AtomicU16::new(7000);
    std::iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed))
        .take_while(|port| *port < 10_000)
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .ok_or_else(|| "no port from 7000 to 9999 is left".to_string())
}

/// Whether `/health` reports success, which includes a linearizable read.
fn healthy(port: u16) -> bool {
    page(port, "/health").is_ok_and(|text| text.contains("\"health\":\"true\""))
}

/// Sends a GET request and returns the raw response, including the status line and headers.
fn page(port: u16, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    std::io::read_to_string(stream)
}
