//! A temporary directory with the files and processes of one or more servers, which are numbered from 0.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::programs::find_programs;
use crate::session::Session;

/// Cleans up when its input ends, which also happens if our process is killed. Each line lists the running servers.
const JANITOR: &str = r#"
trap '' HUP INT TERM
while read -r line; do pids=$line; done
for pid in $pids; do kill -QUIT "$pid"; kill -CONT "$pid"; done
tries=0
while [ -n "$pids" ] && ls "$1"/*/postmaster.pid && [ $((tries += 1)) -lt 100 ]; do sleep 0.1; done
rm -rf "$1"
"#;

/// Small and quick to start. `fsync` stays on, because members refuse a server without it.
const CONFIGURATION: &str = "
listen_addresses = '127.0.0.1'
shared_buffers = 16MB
dynamic_shared_memory_type = mmap
min_wal_size = 32MB
wal_init_zero = off
log_checkpoints = off
max_logical_replication_workers = 0
";

pub(crate) struct Site {
    pub dir: PathBuf,
    pub ports: Vec<u16>,
    pub password: String,
    pub processes: Vec<Option<Child>>,
    programs: PathBuf,
    /// The user and group that run the servers, if we are root.
    owner: Option<(u32, u32)>,
    janitor: Child,
}

impl Site {
    /// Creates the directory, and the data directory of server 0.
    pub fn create(parent: &Path, servers: usize, wal_segment_megabytes: u32) -> io::Result<Site> {
        let programs = find_programs()?;
        let ports = (0..servers).map(|_| free_port()).collect::<io::Result<_>>()?;
        let password = random_hex(16)?;
        let dir = std::path::absolute(parent)?.join(format!("mainstay-pg-{}", random_hex(4)?));
        let created = DirBuilder::new().mode(0o700).create(&dir);
        created.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot create {}: {error}", dir.display()))
        })?;
        let janitor = Command::new("sh")
            .args(["-c", JANITOR, "sh"])
            .arg(&dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        let mut site = Site {
            dir,
            ports,
            password,
            processes: (0..servers).map(|_| None).collect(),
            programs,
            owner: None,
            janitor,
        };
        if fs::metadata(&site.dir)?.uid() == 0 {
            site.owner = Some(unprivileged_user()?);
            site.hand_over(&site.dir)?;
        }
        let mut initdb = site.command("initdb");
        initdb
            .args([
                "--username=postgres",
                "--auth=reject",
                "--encoding=UTF8",
                "--no-locale",
                "--no-sync",
            ])
            .arg(format!("--wal-segsize={wal_segment_megabytes}"))
            .arg(site.data(0));
        let output = initdb
            .output()
            .map_err(|error| site.cannot_run("initdb", &error))?;
        if !output.status.success() {
            return Err(site.cannot_run("initdb", &String::from_utf8_lossy(&output.stderr).trim()));
        }
        Ok(site)
    }

    /// Sets the rules for TCP clients and further lines of postgresql.conf, before server 0 starts.
    pub fn configure(&self, hba: &str, settings: &str) -> io::Result<()> {
        let hba = format!("local all postgres trust\nlocal replication postgres trust\n{hba}\n");
        self.write(&self.data(0).join("pg_hba.conf"), hba.as_bytes())?;
        let sockets = self.dir.to_string_lossy().replace('\'', "''");
        let settings = format!("{CONFIGURATION}unix_socket_directories = '{sockets}'\n{settings}\n");
        self.write(&self.data(0).join("postgresql.conf"), settings.as_bytes())
    }

    /// Starts server 0, and creates the role `mainstay`, whose only right is to create schemas.
    pub fn start_first(&mut self) -> io::Result<()> {
        self.spawn(0)?;
        let mut session = self.wait_for_session(0)?;
        session.sql("SET synchronous_commit = local")?;
        session.sql(&format!(
            "CREATE ROLE mainstay LOGIN PASSWORD '{}'",
            self.password
        ))?;
        session
            .sql("GRANT CREATE ON DATABASE postgres TO mainstay")
            .map(drop)
    }

    pub fn url(&self, servers: &[usize]) -> String {
        let hosts = servers
            .iter()
            .map(|server| format!("127.0.0.1:{}", self.ports[*server]));
        let hosts = hosts.collect::<Vec<_>>().join(",");
        format!("postgres://mainstay:{}@{hosts}/postgres", self.password)
    }

    pub fn data(&self, server: usize) -> PathBuf {
        self.dir.join(server.to_string())
    }

    pub fn log(&self, server: usize) -> PathBuf {
        self.dir.join(format!("{server}.log"))
    }

    pub fn session(&self, server: usize) -> io::Result<Session> {
        Session::open(&self.dir.join(format!(".s.PGSQL.{}", self.ports[server])))
    }

    pub fn spawn(&mut self, server: usize) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(self.log(server))?;
        let mut postgres = self.command("postgres");
        postgres
            .arg("-D")
            .arg(self.data(server))
            .args(["-p", &self.ports[server].to_string()])
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C must not stop the server before the member that uses it.
            .process_group(0);
        let process = postgres
            .spawn()
            .map_err(|error| self.cannot_run("postgres", &error))?;
        self.processes[server] = Some(process);
        self.tell_janitor()
    }

    pub fn wait_for_session(&mut self, server: usize) -> io::Result<Session> {
        let session = wait_for("the server accepts connections", || {
            match self.processes[server].as_mut().map(Child::try_wait) {
                // The process has no exit status yet, so it is still running.
                Some(Ok(None)) => Ok(self.session(server).ok()),
                _ => {
                    self.processes[server] = None;
                    self.tell_janitor()?;
                    Err(io::Error::other("the server has exited"))
                }
            }
        });
        session.map_err(|error| {
            let log = fs::read_to_string(self.log(server)).unwrap_or_default();
            let mut last: Vec<&str> = log.lines().rev().take(10).collect();
            last.reverse();
            self.cannot_run(
                "postgres",
                &format!("{error}. Its log ends with:\n{}", last.join("\n")),
            )
        })
    }

    /// Sends the current list of running servers to the [`JANITOR`] script.
    pub fn tell_janitor(&mut self) -> io::Result<()> {
        let pids = self
            .processes
            .iter()
            .flatten()
            .map(|process| process.id().to_string());
        let line = pids.collect::<Vec<_>>().join(" ") + "\n";
        let input = self.janitor.stdin.as_mut();
        input.map_or(Ok(()), |input| input.write_all(line.as_bytes()))
    }

    /// Writes a file that only the servers can read.
    pub fn write(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(path)?.write_all(content)?;
        self.hand_over(path)
    }

    /// If we are root, gives a file to the user that runs the servers.
    pub fn hand_over(&self, path: &Path) -> io::Result<()> {
        let chown = |(user, group)| std::os::unix::fs::lchown(path, Some(user), Some(group));
        self.owner.map_or(Ok(()), chown)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .env("LC_ALL", "C");
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PG")) {
            command.env_remove(name);
        }
        if let Some((user, group)) = self.owner {
            command.uid(user).gid(group);
        }
        command
    }

    fn cannot_run(&self, program: &str, reason: &dyn std::fmt::Display) -> io::Error {
        let user = self
            .owner
            .map(|(user, _)| format!(" as user {user}"))
            .unwrap_or_default();
        let program = self.programs.join(program);
        let dir = self.dir.display();
        io::Error::other(format!(
            "cannot run {}{user} in {dir}: {reason}",
            program.display()
        ))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // Waiting closes the janitor's input.
        let _ = self.janitor.wait();
        for process in self.processes.iter_mut().flatten() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Polls until `look` returns a value or an error, for at most a minute.
pub(crate) fn wait_for<T>(what: &str, mut look: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
    let deadline = Instant::now() + Duration::from_secs(60);
    while Instant::now() < deadline {
        if let Some(found) = look()? {
            return Ok(found);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let message = format!("gave up waiting until {what}");
    Err(io::Error::new(io::ErrorKind::TimedOut, message))
}

fn unprivileged_user() -> io::Result<(u32, u32)> {
    let id = |flag: &str, user: &str| {
        let output = Command::new("id").args([flag, user]).output().ok()?;
        String::from_utf8_lossy(&output.stdout).trim().parse().ok()
    };
    let mut users = ["postgres", "nobody"].into_iter();
    users.find_map(|user| id("-u", user).zip(id("-g", user))).ok_or_else(|| {
        io::Error::other("PostgreSQL refuses to run as root, and there is no user `postgres` or `nobody`. Run this as another user")
    })
}

/// Picks a port below the ephemeral range, where no outgoing connection can take it while its server restarts.
fn free_port() -> io::Result<u16> {
    const FIRST: u32 = 30_000;
    const COUNT: u32 = 2_768;
    static TRIED: AtomicU32 = AtomicU32::new(0);
    // Each process starts at another place in the range, and each call continues where the last one stopped.
    let start = std::process::id().wrapping_mul(331) % COUNT;
    for _ in 0..COUNT {
        let tried = TRIED.fetch_add(1, Ordering::Relaxed);
        let port = (FIRST + (start + tried) % COUNT) as u16;
        if is_port_free(port) {
            return Ok(port);
        }
    }
    Err(io::Error::other("cannot listen on any port of 127.0.0.1"))
}

/// Whether a server could listen on this TCP port of 127.0.0.1 right now.
pub fn is_port_free(port: u16) -> bool {
    // Closing isn't enough, because a child that another thread is spawning shares the socket until its `exec`.
    TcpListener::bind(("127.0.0.1", port))
        .and_then(|listener| TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both))
        .is_ok()
}

fn random_hex(bytes: usize) -> io::Result<String> {
    let mut random = vec![0; bytes];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    Ok(random.iter().map(|byte| format!("{byte:02x}")).collect())
}
