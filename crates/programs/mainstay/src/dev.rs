//! `mainstay dev`, which runs a throwaway cluster on this machine for experiments and tests. Each member is a child
//! process with its data in a temporary directory. A member that exits is restarted after a delay, so that users can
//! kill one to watch a failover. The backups go to the same directory. With `--journal`, the members share a throwaway PostgreSQL server instead of using Raft.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use clap::{Arg, ArgAction, value_parser};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;

/// Clusters of more than five members are rare, and our port scheme would run out at the seventh member.
const MEMBERS_MAX: u16 = 5;

/// How long a killed member stays down, giving the user time to try the cluster without it. A single-member cluster is
/// restarted after a second instead.
const RESTART_AFTER: Duration = Duration::from_secs(30);

/// An environment variable that tells a server that it was started by `mainstay dev`.
const MEMBER_VARIABLE: &str = "MAINSTAY_DEV_MEMBER";

/// If `mainstay dev` started this process, asks the kernel to kill it when the parent exits. Otherwise the members
/// would keep running if the parent were killed with SIGKILL.
pub fn end_with_parent() {
    if std::env::var_os(MEMBER_VARIABLE).is_some() {
        let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    }
}

/// The `dev` subcommand's definition.
pub fn command() -> clap::Command {
    clap::Command::new("dev")
        .about("Runs a temporary cluster on this machine. Ctrl-C stops it and deletes its data")
        .arg(
            Arg::new("members")
                .long("members")
                .value_name("N")
                .help("Number of members, from 1 to 5")
                .default_value("3")
                .value_parser(value_parser!(u16).range(1..=i64::from(MEMBERS_MAX))),
        )
        .arg(
            Arg::new("journal")
                .long("journal")
                .help("Keep the log in a temporary PostgreSQL server instead of using Raft. PostgreSQL must be installed")
                .action(ArgAction::SetTrue),
        )
}

/// Runs the cluster until a signal arrives, restarting any member that exits.
pub fn run(members: u16, has_journal: bool) -> ExitCode {
    match serve(members, has_journal) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(members: u16, has_journal: bool) -> io::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGCHLD, SIGUSR1])?;
    if !ignores_hangup() {
        signals.add_signal(SIGHUP)?;
    }
    let dir = tempfile::Builder::new().prefix("mainstay-dev-").tempdir()?;
    fs::create_dir(dir.path().join("backups"))?;
    let journal = has_journal.then(|| Journal::start(dir.path())).transpose()?;
    let mut cluster = Cluster::start(members, dir.path(), journal)?;
    while !cluster.is_healthy()? {
        if signals.pending().any(is_end) {
            return Ok(());
        }
        cluster.check()?;
    }
    let program = std::env::args().next().unwrap_or_default();
    let text = format!(
        "Mainstay {}: a cluster of {members} member{}\n\n  clients  {}\n  console  {}/console/\n  logs     {dir}/*.log\n  backups  {dir}/backups\n  try      {program} status\n\n\
         {}Ctrl-C ends the cluster and deletes its data.\n",
        env!("CARGO_PKG_VERSION"),
        if members == 1 { "" } else { "s" },
        clients(1..=members),
        client(1),
        cluster
            .journal
            .as_ref()
            .map(|journal| journal.advice(&program))
            .unwrap_or_default(),
        dir = dir.path().display(),
    );
    io::stdout().write_all(text.as_bytes())?;
    for signal in signals.forever() {
        if is_end(signal) {
            break;
        }
        let restart_after = if members == 1 {
            Duration::from_secs(1)
        } else {
            RESTART_AFTER
        };
        let restart_later = || {
            std::thread::spawn(move || {
                std::thread::sleep(restart_after);
                signal_hook::low_level::raise(SIGUSR1)
            });
        };
        if signal == SIGUSR1 && cluster.running.len() < usize::from(members) {
            let text = match cluster.restart_ended() {
                Ok(()) => format!("All {members} members run again.\n"),
                Err(error) => {
                    restart_later();
                    format!("{error}\n")
                }
            };
            io::stderr().write_all(text.as_bytes())?;
        }
        for member in cluster.remove_ended()? {
            let text = format!(
                "m{member} has ended, and starts again within {} seconds.\n{}\n",
                restart_after.as_secs(),
                cluster.state()
            );
            io::stderr().write_all(text.as_bytes())?;
            restart_later();
        }
    }
    Ok(())
}

/// Whether SIGHUP is being ignored, as it is under `nohup`.
fn ignores_hangup() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & (1 << (SIGHUP - 1)) != 0)
}

fn is_end(signal: i32) -> bool {
    ![SIGCHLD, SIGUSR1].contains(&signal)
}

/// The client URL of a member. The first one has etcd's usual port, the others 22379, 32379 and so on.
fn client(member: u16) -> String {
    format!("http://localhost:{}", port(member, 2379))
}

fn peer(member: u16) -> String {
    format!("http://localhost:{}", port(member, 2380))
}

fn port(member: u16, first: u16) -> u16 {
    if member == 1 {
        first
    } else {
        member * 10_000 + first
    }
}

fn clients(members: impl Iterator<Item = u16>) -> String {
    let clients: Vec<String> = members.map(client).collect();
    clients.join(",")
}

/// A PostgreSQL server with an empty journal. It stops when this is dropped.
struct Journal {
    _server: local_postgres::Server,
    /// The settings for members and commands. The password is in a file, so they can be shown.
    variables: [(&'static str, String); 3],
}

impl Journal {
    fn start(dir: &Path) -> io::Result<Journal> {
        let server = local_postgres::Server::start()?;
        let password_file = dir.join("journal-password");
        let mut file = fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&password_file)?;
        file.write_all(server.password().as_bytes())?;
        let variables = [
            (
                "ETCD_JOURNAL",
                server.url().replace(&format!(":{}@", server.password()), "@"),
            ),
            ("ETCD_JOURNAL_PASSWORD_FILE", password_file.display().to_string()),
            ("ETCD_JOURNAL_DURABILITY", "server".to_owned()),
        ];
        let created = Command::new(std::env::current_exe()?)
            .args(["journal", "create"])
            .env_clear()
            .env("TMPDIR", dir)
            .envs(variables.clone())
            .output()?;
        if !created.status.success() {
            let text = String::from_utf8_lossy(&created.stderr);
            return Err(io::Error::other(text.trim_start_matches("Error: ").trim_end()));
        }
        Ok(Journal {
            _server: server,
            variables,
        })
    }

    /// Tells the user how to reach the journal.
    fn advice(&self, program: &str) -> String {
        let exports = self
            .variables
            .iter()
            .map(|(name, value)| format!("  export {name}='{value}'\n"));
        format!(
            "The log is in a temporary PostgreSQL server. To look at it from another terminal:\n\n{}  {program} journal status\n\n",
            exports.collect::<String>()
        )
    }
}

/// The members. Their processes are killed when this is dropped.
struct Cluster {
    dir: PathBuf,
    members: u16,
    running: BTreeMap<u16, Child>,
    journal: Option<Journal>,
}

impl Cluster {
    fn start(members: u16, dir: &Path, journal: Option<Journal>) -> io::Result<Cluster> {
        let mut cluster = Cluster {
            dir: dir.to_owned(),
            members,
            running: BTreeMap::new(),
            journal,
        };
        cluster.restart_ended()?;
        Ok(cluster)
    }

    /// Starts every member that isn't running. Fails if one of their ports is in use.
    fn restart_ended(&mut self) -> io::Result<()> {
        let urls: Vec<String> = (1..=self.members)
            .map(|member| format!("m{member}={}", peer(member)))
            .collect();
        for member in 1..=self.members {
            if self.running.contains_key(&member) {
                continue;
            }
            let peer_port = self.journal.is_none().then(|| port(member, 2380));
            for port in std::iter::once(port(member, 2379)).chain(peer_port) {
                TcpListener::bind(("127.0.0.1", port)).map_err(|_| {
                    let user = server::listener_on(port).unwrap_or("another program".to_string());
                    io::Error::other(format!(
                        "m{member} cannot start: port {port} is in use by {user}. Stop it first"
                    ))
                })?;
            }
            let client = client(member);
            let peer = peer(member);
            let name = format!("m{member}");
            let data = self.dir.join(&name);
            let log = self.dir.join(format!("{name}.log"));
            let mut command = Command::new(std::env::current_exe()?);
            command
                .arg("server")
                .arg(format!("--name={name}"))
                .arg(format!("--data-dir={}", data.display()))
                .arg(format!("--listen-client-urls={client}"))
                .arg(format!("--advertise-client-urls={client}"))
                .arg(format!("--log-outputs={}", log.display()))
                .arg("--log-format=console")
                .arg(format!("--backup-target=file://{}/backups", self.dir.display()))
                .env_clear()
                .env(MEMBER_VARIABLE, "1")
                .stdin(Stdio::null());
            match &self.journal {
                Some(journal) => command.envs(journal.variables.clone()),
                None => command
                    .arg("--backup-log-interval=5s")
                    .arg(format!("--listen-peer-urls={peer}"))
                    .arg(format!("--initial-advertise-peer-urls={peer}"))
                    .arg(format!("--initial-cluster={}", urls.join(","))),
            };
            self.running.insert(member, command.spawn()?);
        }
        Ok(())
    }

    /// Whether all members serve clients. This takes up to a second.
    fn is_healthy(&self) -> io::Result<bool> {
        let status = Command::new(std::env::current_exe()?)
            .args(["ctl", "endpoint", "health", "--command-timeout=1s", "--endpoints"])
            .arg(clients(1..=self.members))
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()?;
        Ok(status.success())
    }

    /// Returns an error if a member's process has exited. The error contains the last line of that member's log.
    fn check(&mut self) -> io::Result<()> {
        for (member, child) in &mut self.running {
            if child.try_wait()?.is_some() {
                let log = fs::read_to_string(self.dir.join(format!("m{member}.log"))).unwrap_or_default();
                let last = log.lines().last().unwrap_or("it wrote no log");
                return Err(io::Error::other(format!("member {member} has ended: {last}")));
            }
        }
        Ok(())
    }

    /// Removes the members whose processes have exited from `running`, and returns their numbers.
    fn remove_ended(&mut self) -> io::Result<Vec<u16>> {
        let mut ended = Vec::new();
        for (member, child) in &mut self.running {
            ended.extend(child.try_wait()?.map(|_| *member));
        }
        self.running.retain(|member, _| !ended.contains(member));
        Ok(ended)
    }

    /// A message that tells the user whether the cluster still has a quorum, and how to reach it.
    fn state(&self) -> String {
        let running = self.running.len();
        let members = usize::from(self.members);
        if self.journal.is_some() && running == 0 {
            return "No member is running, but the journal has all the data.".to_owned();
        }
        if self.journal.is_none() && !quorum::is_majority(running, members) {
            return format!("{running} of {members} members: without a majority, reads and writes fail.");
        }
        let endpoints = clients(self.running.keys().copied());
        let program = std::env::args().next().unwrap_or_default();
        format!("The cluster still works: {program} ctl --endpoints={endpoints} member list")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
