//! Starts one of the systems that the journal's benchmark compares, and puts it under load.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use local_postgres::{Cluster, Settings};

use crate::bench::{Protection, Scratch, Server, field, free_port, start_cluster, url};

/// All data goes here. Unlike /tmp, this directory is always on a disk, and unlike a home directory, PostgreSQL's user
/// can reach it.
const PARENT: &str = "/var/tmp";

/// PostgreSQL's own defaults, where `local_postgres` has smaller ones, and enough connections for 100 tenants.
const POSTGRES: &str = "
shared_buffers = 128MB
min_wal_size = 80MB
wal_init_zero = on
dynamic_shared_memory_type = posix
max_connections = 600
";

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum System {
    Journal,
    Kine,
    Etcd,
    Raft,
}

/// The systems in the order of the table's columns.
pub const SYSTEMS: [System; 4] = [System::Journal, System::Kine, System::Etcd, System::Raft];

impl System {
    pub fn name(self) -> &'static str {
        ["journal", "kine", "etcd", "Raft"][self as usize]
    }

    pub fn uses_postgres(self) -> bool {
        matches!(self, System::Journal | System::Kine)
    }
}

pub struct Programs {
    pub mainstay: PathBuf,
    /// The directory of kine, etcd and the load tool.
    pub peers: PathBuf,
}

/// Settings that only some systems have.
#[derive(Clone, Copy)]
pub struct Tuning {
    /// The size of kine's connection pool. Its default has no limit but keeps only 20 idle connections, which makes
    /// PostgreSQL start new processes all the time under load.
    pub kine_connections: usize,
    pub kine_poll_interval: &'static str,
    pub snapshot_bytes: Option<u64>,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            kine_connections: 20,
            kine_poll_interval: "1s",
            snapshot_bytes: None,
        }
    }
}

/// The processes of one system, with empty data. Dropping it stops them and deletes the data.
pub struct Deployment<'a> {
    pub servers: Vec<Server>,
    /// A primary and two synchronous standbys, if the system uses PostgreSQL.
    pub postgres: Option<Cluster>,
    pub dir: Scratch,
    /// The database that new journals and their members use.
    database: String,
    system: System,
    programs: &'a Programs,
    tuning: Tuning,
}

impl Deployment<'_> {
    /// Starts two instances on PostgreSQL, or three members with Raft.
    pub fn start(programs: &Programs, system: System, tuning: Tuning) -> Result<Deployment<'_>, String> {
        let mut deployment = Deployment::without_servers(programs, system, tuning)?;
        deployment.add_cluster(if system.uses_postgres() { 2 } else { 3 })?;
        Ok(deployment)
    }

    pub fn without_servers(
        programs: &Programs,
        system: System,
        tuning: Tuning,
    ) -> Result<Deployment<'_>, String> {
        let settings = Settings {
            configuration: POSTGRES.to_owned(),
            wal_segment_megabytes: 16,
            parent: PARENT.into(),
            ..Settings::default()
        };
        let postgres = system.uses_postgres().then(|| Cluster::start_with(&settings));
        Ok(Deployment {
            servers: Vec::new(),
            postgres: postgres.transpose().map_err(|error| error.to_string())?,
            dir: Scratch::under(Path::new(PARENT))?,
            database: "postgres".to_owned(),
            system,
            programs,
            tuning,
        })
    }

    /// Starts a cluster that shares nothing but PostgreSQL with the others. The first one has the schema `tenant0`.
    pub fn add_cluster(&mut self, members: usize) -> Result<(), String> {
        let tenant = format!("tenant{}", self.servers.len());
        match &self.postgres {
            None => {
                let command = || Command::new(self.program());
                let servers =
                    start_cluster(&command, &self.dir.0.join(tenant), members, Protection::default())?;
                self.servers.extend(servers);
                return Ok(());
            }
            Some(_) if self.system == System::Journal => succeed(
                Command::new(self.program())
                    .args(["journal", "create", "--journal-schema", &tenant])
                    .env("ETCD_JOURNAL", self.journal_url()),
            )?,
            Some(_) => drop(self.sql(&format!("CREATE SCHEMA {tenant} AUTHORIZATION mainstay"))?),
        }
        (0..members).try_for_each(|_| self.add_instance(&tenant))
    }

    /// Starts a journal with two members in a database of its own, as the guide recommends.
    pub fn add_neighbour(&mut self) -> Result<(), String> {
        self.database = format!("neighbour{}", self.servers.len());
        self.sql(&format!("CREATE DATABASE {} OWNER mainstay", self.database))?;
        self.add_cluster(2)
    }

    fn journal_url(&self) -> String {
        let url = self.postgres.as_ref().map(Cluster::url).unwrap_or_default();
        format!("{url}?dbname={}", self.database)
    }

    /// Adds a member with an empty directory to the only cluster. Returns the time from its start until it serves.
    pub fn join(&mut self) -> Result<Duration, String> {
        if self.system.uses_postgres() {
            let start = Instant::now();
            return self.add_instance("tenant0").map(|()| start.elapsed());
        }
        let (name, peer) = (
            format!("m{}", self.servers.len()),
            url(free_port()?, Protection::default()),
        );
        let mut add = Command::new(self.programs.peers.join("3.7/etcdctl"));
        add.args([
            "--endpoints",
            &self.servers[0].url,
            "member",
            "add",
            &name,
            "--peer-urls",
            &peer,
        ]);
        // A cluster refuses new members until the others have been connected for five seconds.
        retry(|| succeed(&mut add))?;
        let peers = self.servers.iter().map(|server| &server.peer_url).chain([&peer]);
        let cluster = Vec::from_iter(peers.enumerate().map(|(n, url)| format!("m{n}={url}"))).join(",");
        let mut command = Command::new(self.program());
        command.arg("--initial-cluster-state=existing");
        let (dir, start) = (self.member_dir("tenant0")?, Instant::now());
        let mut server = Server::spawn(command, &dir, &name, &peer, &cluster, Protection::default())?;
        server.wait_until_ready()?;
        self.servers.push(server);
        Ok(start.elapsed())
    }

    fn add_instance(&mut self, schema: &str) -> Result<(), String> {
        let postgres = self.postgres.as_ref().ok_or("this system has no PostgreSQL")?;
        let dir = self.member_dir(schema)?;
        let mut command = Command::new(self.program());
        let server = if self.system == System::Journal {
            command
                .env("ETCD_JOURNAL", self.journal_url())
                .args(["--journal-schema", schema])
                .args(
                    self.tuning
                        .snapshot_bytes
                        .map(|bytes| format!("--journal-snapshot-bytes={bytes}")),
                );
            let name = format!("m{}", self.servers.len());
            let mut server = Server::spawn_without_peers(command, &dir, &name, Protection::default())?;
            server.wait_until_ready()?;
            server
        } else {
            let (port, pool) = (free_port()?, self.tuning.kine_connections);
            let ports = [0, 1, 2]
                .map(|server| postgres.port(server).to_string())
                .join(",");
            let log_path = dir.join("log");
            let log = fs::File::create(&log_path).map_err(|error| error.to_string())?;
            command.stderr(log).args([
                format!("--listen-address=127.0.0.1:{port}"),
                "--metrics-bind-address=0".to_owned(),
                format!(
                    "--endpoint=postgres://mainstay@/postgres?host=127.0.0.1,127.0.0.1,127.0.0.1&port={ports}\
                     &target_session_attrs=read-write&sslmode=disable&search_path={schema}"
                ),
                format!("--datastore-max-open-connections={pool}"),
                format!("--datastore-max-idle-connections={pool}"),
                format!("--datastore-poll-interval={}", self.tuning.kine_poll_interval),
            ]);
            let server = Server {
                child: command.spawn().map_err(|error| format!("kine: {error}"))?,
                url: url(port, Protection::default()),
                peer_url: String::new(),
                log_path,
                health: port,
            };
            // kine has no health check, but it only listens once its table exists.
            let log = || fs::read_to_string(&server.log_path).unwrap_or_default();
            retry(|| TcpStream::connect(("127.0.0.1", port)).map_err(|error| format!("{error}\n{}", log())))?;
            server
        };
        self.servers.push(server);
        Ok(())
    }

    fn member_dir(&self, tenant: &str) -> Result<PathBuf, String> {
        let dir = self.dir.0.join(format!("{tenant}/m{}", self.servers.len()));
        fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        Ok(dir)
    }

    fn program(&self) -> PathBuf {
        match self.system {
            System::Journal | System::Raft => self.programs.mainstay.clone(),
            System::Kine => self.programs.peers.join("kine"),
            System::Etcd => self.programs.peers.join("3.7/etcd"),
        }
    }

    fn sql(&self, text: &str) -> Result<String, String> {
        let postgres = self.postgres.as_ref().ok_or("this system has no PostgreSQL")?;
        (postgres.sql(postgres.primary(), text)).map_err(|error| format!("{text}: {error}"))
    }

    /// Runs a query that returns one number on PostgreSQL's primary.
    pub fn number(&self, query: &str) -> Result<f64, String> {
        let text = self.sql(query)?;
        text.parse().map_err(|_| format!("{query} returned {text:?}"))
    }

    /// The CPU time that the servers and all of PostgreSQL's processes have used so far.
    pub fn cpu_seconds(&self) -> f64 {
        self.postgres_cpu_seconds() + cpu_seconds_of(self.servers.iter().map(|server| server.child.id()))
    }

    pub fn postgres_cpu_seconds(&self) -> f64 {
        cpu_seconds_of(
            (self.postgres.iter()).flat_map(|cluster| (0..3).flat_map(|server| cluster.pids(server))),
        )
    }

    /// Starts the tool's `apiserver` command with these flags against all servers, and lets it warm up.
    pub fn load(&self, flags: &str) -> Result<Load, String> {
        let endpoints = Vec::from_iter(self.servers.iter().map(|server| server.url.as_str()));
        let mut load = Load::start(&self.programs.peers, &endpoints, flags)?;
        load.report()?;
        if self.system == System::Kine {
            // Without statistics, which autovacuum would only gather after a minute, kine's queries get bad plans.
            self.sql("ANALYZE")?;
        }
        load.run_for(Duration::from_secs(1))?;
        Ok(load)
    }
}

/// Clients that keep sending requests until this value is dropped.
pub struct Load {
    child: Child,
    output: BufReader<ChildStdout>,
}

/// The requests of one period.
pub struct Report {
    pub requests: f64,
    pub seconds: f64,
    pub median_ms: f64,
    pub p99_ms: f64,
    pub slowest_ms: f64,
}

impl Load {
    pub fn start(peers: &Path, endpoints: &[&str], flags: &str) -> Result<Load, String> {
        let mut child = Command::new(peers.join("tool"))
            .args(["apiserver", "-endpoint", &endpoints.join(",")])
            .args(flags.split_whitespace())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("the load tool: {error}"))?;
        let output = BufReader::new(child.stdout.take().expect("the output is piped"));
        Ok(Load { child, output })
    }

    /// Waits until every client has completed another request, and returns the requests since the last report.
    pub fn report(&mut self) -> Result<Report, String> {
        let input = self.child.stdin.as_mut().expect("the input is piped");
        let mut line = String::new();
        if !matches!(
            writeln!(input).and_then(|()| self.output.read_line(&mut line)),
            Ok(1..)
        ) {
            return Err("the load failed".to_owned());
        }
        Ok(Report {
            requests: field(&line, "requests")?,
            seconds: field(&line, "seconds")?,
            median_ms: field(&line, "p50_ms")?,
            p99_ms: field(&line, "p99_ms")?,
            slowest_ms: field(&line, "max_ms")?,
        })
    }

    pub fn run_for(&mut self, period: Duration) -> Result<Report, String> {
        std::thread::sleep(period);
        self.report()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn cpu_seconds_of(pids: impl Iterator<Item = u32>) -> f64 {
    // Fields 14 to 17 are the user and system time of the process and of its finished children, in ticks of 10 ms.
    let ticks = pids.filter_map(|pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
        times.map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<f64>>()
    });
    ticks.sum::<f64>() / 100.0
}

/// Runs a command without showing its output, unless it fails.
fn succeed(command: &mut Command) -> Result<(), String> {
    let program = command.get_program().display().to_string();
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr))),
        Err(error) => Err(format!("{program}: {error}")),
    }
}

/// Repeats an attempt until it succeeds, for at most half a minute.
pub fn retry<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(50)),
            result => return result,
        }
    }
}
