//! A primary with synchronous standbys, and a failover manager that tests drive by hand. It only works on Linux.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::session::Session;
use crate::site::{Site, wait_for};

/// `synchronous_standby_names` is set on the standbys too, so that a promoted one never commits alone.
const REPLICATION: &str = "
synchronous_standby_names = 'ANY 1 (*)'
wal_keep_size = 256MB
wal_retrieve_retry_interval = 50ms
";

/// How to set up a [`Cluster`].
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of standbys, 2 by default. With 0, members need `--journal-durability=server`.
    pub standbys: usize,
    /// The lines of pg_hba.conf for TCP clients. By default, every role but the superuser is trusted.
    pub hba: String,
    /// Lines for postgresql.conf, which override ours.
    pub configuration: String,
    /// Turns TLS on.
    pub tls: Option<Tls>,
    /// The size of a WAL segment. Our default is 1, and PostgreSQL's is 16.
    pub wal_segment_megabytes: u32,
    /// Where to create the temporary directory.
    pub parent: PathBuf,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            standbys: 2,
            hba: "host all postgres 127.0.0.1/32 reject\nhost all all 127.0.0.1/32 trust".to_owned(),
            configuration: String::new(),
            tls: None,
            wal_segment_megabytes: 1,
            parent: std::env::temp_dir(),
        }
    }
}

/// The servers' TLS files, as PEM text.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The certificate chain.
    pub certificate: String,
    /// Its private key.
    pub key: String,
    /// The authority for client certificates.
    pub client_ca: Option<String>,
}

/// What becomes of the old primary in [`Cluster::fail_over`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldPrimary {
    /// It crashes first.
    Killed,
    /// It keeps running and accepts connections, but no standby acknowledges its commits any more.
    Running,
}

/// Servers that are numbered from 0 and keep their ports. Server 0 is the first primary.
pub struct Cluster {
    site: Site,
    primary: usize,
}

impl Cluster {
    /// Starts a primary and two standbys, either of which can acknowledge a commit.
    pub fn start() -> io::Result<Cluster> {
        Cluster::start_with(&Settings::default())
    }

    /// Starts the servers, and waits until all standbys are streaming.
    pub fn start_with(settings: &Settings) -> io::Result<Cluster> {
        let mut site = Site::create(
            &settings.parent,
            settings.standbys + 1,
            settings.wal_segment_megabytes,
        )?;
        let mut configuration = String::from(if settings.standbys > 0 { REPLICATION } else { "" });
        if let Some(tls) = &settings.tls {
            site.write(&site.data(0).join("server.crt"), tls.certificate.as_bytes())?;
            site.write(&site.data(0).join("server.key"), tls.key.as_bytes())?;
            configuration += "ssl = on\n";
            if let Some(client_ca) = &tls.client_ca {
                site.write(&site.data(0).join("clients.crt"), client_ca.as_bytes())?;
                configuration += "ssl_ca_file = 'clients.crt'\n";
            }
        }
        site.configure(&settings.hba, &(configuration + &settings.configuration))?;
        site.start_first()?;
        let mut cluster = Cluster { site, primary: 0 };
        for standby in cluster.standbys() {
            cluster.rebuild(standby)?;
        }
        Ok(cluster)
    }

    /// The URL for `--journal`, with all hosts and the password of the role `mainstay`, which may only create schemas.
    pub fn url(&self) -> String {
        self.url_of(&Vec::from_iter(0..self.site.ports.len()))
    }

    /// Like [`Cluster::url`], with only these servers, in this order.
    pub fn url_of(&self, servers: &[usize]) -> String {
        self.site.url(servers)
    }

    /// The URL of the primary's Unix socket, which also works from another network namespace. It needs a `local` line
    /// in [`Settings::hba`].
    pub fn socket_url(&self) -> String {
        let sockets = self.site.dir.display();
        let port = self.port(self.primary);
        format!("postgres://mainstay@/postgres?host={sockets}&port={port}")
    }

    /// The password in the URL.
    pub fn password(&self) -> &str {
        &self.site.password
    }

    /// The server's port on 127.0.0.1.
    pub fn port(&self, server: usize) -> u16 {
        self.site.ports[server]
    }

    /// The server that was promoted last.
    pub fn primary(&self) -> usize {
        self.primary
    }

    /// All other servers, whatever their state.
    pub fn standbys(&self) -> Vec<usize> {
        (0..self.site.ports.len())
            .filter(|server| *server != self.primary)
            .collect()
    }

    /// Everything that the server has logged.
    pub fn log(&self, server: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.site.log(server)).unwrap_or_default()).into_owned()
    }

    /// The process IDs of a running server, beginning with the postmaster.
    pub fn pids(&self, server: usize) -> Vec<u32> {
        let Some(postmaster) = self.postmaster(server) else {
            return Vec::new();
        };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let children = entries.filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
            // The format is `PID (NAME) STATE PARENT ...`, and the name may contain spaces and parentheses.
            let (_, after_name) = stat.rsplit_once(") ")?;
            let parent: u32 = after_name.split(' ').nth(1)?.parse().ok()?;
            (parent == postmaster).then_some(pid)
        });
        std::iter::once(postmaster).chain(children).collect()
    }

    /// The ID of a running server's main process, which starts all the others.
    fn postmaster(&self, server: usize) -> Option<u32> {
        self.site.processes[server].as_ref().map(|process| process.id())
    }

    /// Connects as the superuser, for example to hold a lock.
    pub fn session(&self, server: usize) -> io::Result<Session> {
        self.site.session(server)
    }

    /// Runs [`Session::sql`] on a new connection.
    pub fn sql(&self, server: usize, text: &str) -> io::Result<String> {
        self.session(server)?.sql(text)
    }

    /// Waits until a query returns true, for at most a minute.
    pub fn wait_until(&self, server: usize, query: &str) -> io::Result<()> {
        let mut session = self.session(server)?;
        wait_for(query, || Ok((session.sql(query)? == "t").then_some(())))
    }

    /// Changes a setting with `ALTER SYSTEM`, and waits until the server has told all its processes to reload it.
    pub fn set(&self, server: usize, name: &str, value: &str) -> io::Result<()> {
        let mut session = self.session(server)?;
        let before = session.sql("SELECT pg_conf_load_time()")?;
        session.sql(&format!(
            "ALTER SYSTEM SET {name} = '{}'",
            value.replace('\'', "''")
        ))?;
        session.sql("SELECT pg_reload_conf()")?;
        // The postmaster starts the backend of a new connection only after it has signalled the existing ones.
        wait_for("the settings are reloaded", || {
            Ok((self.sql(server, "SELECT pg_conf_load_time()")? != before).then_some(()))
        })
    }

    /// Crashes a server, if it runs. Its clients lose their connections without a message.
    pub fn kill(&mut self, server: usize) -> io::Result<()> {
        self.freeze(server)?;
        let pids = self.pids(server);
        if let Some((postmaster, children)) = pids.split_first() {
            signal("KILL", children)?;
            // After SIGKILL, the postmaster's shared memory segment would stay allocated until the machine restarts.
            signal("QUIT", &[*postmaster])?;
            signal("CONT", &[*postmaster])?;
        }
        self.reap(server)
    }

    /// Shuts a server down in an orderly way, as `pg_ctl stop` does.
    pub fn stop(&mut self, server: usize) -> io::Result<()> {
        signal("INT", self.postmaster(server).as_slice())?;
        self.reap(server)
    }

    /// Starts a server on its existing files, in the role that it had. If it is still running, it crashes first.
    pub fn restart(&mut self, server: usize) -> io::Result<()> {
        self.kill(server)?;
        self.site.spawn(server)?;
        self.site.wait_for_session(server).map(drop)
    }

    /// Suspends all processes of a server. Its connections stay open, and the kernel still accepts new ones.
    pub fn freeze(&self, server: usize) -> io::Result<()> {
        // The postmaster comes first, so that it starts no process that we would miss.
        signal("STOP", self.postmaster(server).as_slice())?;
        signal("STOP", &self.pids(server))
    }

    /// Undoes [`Cluster::freeze`].
    pub fn thaw(&self, server: usize) -> io::Result<()> {
        signal("CONT", &self.pids(server))
    }

    /// Disconnects a standby from its primary, so that it receives and acknowledges nothing more.
    pub fn detach(&self, standby: usize) -> io::Result<()> {
        self.set(standby, "primary_conninfo", "")?;
        self.wait_until(standby, "SELECT count(*) = 0 FROM pg_stat_wal_receiver")
    }

    /// Connects a standby to the current primary, and waits until it can acknowledge commits.
    pub fn attach(&self, standby: usize) -> io::Result<()> {
        let sockets = self.site.dir.display();
        let port = self.port(self.primary);
        let primary = format!("host='{sockets}' port={port} user=postgres application_name=server{standby}");
        self.set(standby, "primary_conninfo", &primary)?;
        self.wait_until_streaming(standby)
    }

    /// Promotes a standby without any precautions. Its commits wait until another standby is attached or rebuilt.
    pub fn promote(&mut self, standby: usize) -> io::Result<()> {
        self.sql(standby, "SELECT pg_promote(false)")?;
        self.primary = standby;
        self.wait_until(standby, "SELECT NOT pg_is_in_recovery()")
    }

    /// Replaces the primary as a strict failover manager does: the new primary has every acknowledged commit, and the
    /// old one can acknowledge no more. There must be at least two standbys, all of them running.
    ///
    /// Returns the old primary as soon as the new one can commit. [`Cluster::rebuild`] it before the next failover.
    pub fn fail_over(&mut self, fate: OldPrimary) -> io::Result<usize> {
        let old = self.primary;
        let standbys = self.standbys();
        if fate == OldPrimary::Killed {
            self.kill(old)?;
        }
        // We can only tell which standby has the most WAL once none of them receives any.
        let mut positions = Vec::new();
        for standby in standbys {
            self.detach(standby)?;
            let bytes = self.position(
                standby,
                "greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())",
            )?;
            // The standby with the most WAL sorts last and wins. In a tie, the servers take turns.
            let is_next_in_turn = standby == (old + 1) % self.site.ports.len();
            positions.push((bytes, is_next_in_turn, standby));
        }
        positions.sort();
        let (_, _, best) = positions
            .pop()
            .ok_or_else(|| io::Error::other("there is no standby to promote"))?;
        self.promote(best)?;
        let fork = self.position(best, "pg_last_wal_replay_lsn()")?;
        for (bytes, _, standby) in positions {
            // A standby that has the beginning of an unfinished record asks the new primary for the rest. If the record
            // had crossed into another segment, PostgreSQL 15 keeps asking until the primary has written that far.
            if bytes > fork {
                self.rebuild(standby)?;
            } else {
                self.attach(standby)?;
            }
        }
        Ok(old)
    }

    /// Evaluates an expression for a position in the WAL, in bytes.
    fn position(&self, server: usize, expression: &str) -> io::Result<u64> {
        let bytes = self.sql(server, &format!("SELECT {expression} - '0/0'"))?;
        bytes.parse().map_err(io::Error::other)
    }

    /// An asynchronous failover: kills all other servers, promotes `standby`, and rebuilds the others from it. Whatever
    /// was committed since you called [`Cluster::detach`] for that standby is lost.
    pub fn fail_over_to_lagging(&mut self, standby: usize) -> io::Result<()> {
        let others = Vec::from_iter((0..self.site.ports.len()).filter(|server| *server != standby));
        others.iter().try_for_each(|server| self.kill(*server))?;
        self.promote(standby)?;
        others.iter().try_for_each(|server| self.rebuild(*server))
    }

    /// Kills a server if it runs, replaces its files with a base backup of the primary, and starts it as a standby.
    pub fn rebuild(&mut self, server: usize) -> io::Result<()> {
        assert_ne!(server, self.primary, "the primary cannot be its own standby");
        self.kill(server)?;
        let data = self.site.data(server);
        if data.exists() {
            fs::remove_dir_all(&data)?;
        }
        // pg_basebackup would take several times as long.
        let mut backup = self.session(self.primary)?;
        backup.sql("SELECT pg_backup_start('standby', true)")?;
        self.copy(&self.site.data(self.primary), &data)?;
        let label = backup.sql("SELECT labelfile FROM pg_backup_stop(false)")?;
        self.site.write(&data.join("backup_label"), label.as_bytes())?;
        self.site.write(&data.join("standby.signal"), b"")?;
        let sockets = self.site.dir.display();
        let port = self.port(self.primary);
        let primary = format!(
            "primary_conninfo = 'host=''{sockets}'' port={port} user=postgres application_name=server{server}'"
        );
        self.site
            .write(&data.join("postgresql.auto.conf"), primary.as_bytes())?;
        self.restart(server)?;
        self.wait_until_streaming(server)
    }

    fn wait_until_streaming(&self, standby: usize) -> io::Result<()> {
        let streams = format!(
            "SELECT count(*) > 0 FROM pg_stat_replication \
             WHERE application_name = 'server{standby}' AND state = 'streaming' AND flush_lsn IS NOT NULL"
        );
        self.wait_until(self.primary, &streams)
    }

    fn reap(&mut self, server: usize) -> io::Result<()> {
        if let Some(mut process) = self.site.processes[server].take() {
            process.wait()?;
        }
        self.site.tell_janitor()
    }

    /// Copies a running server's files, except for the WAL segments, which the standby will stream.
    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(to)?;
        self.site.hand_over(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let source = entry.path();
            let target = to.join(entry.file_name());
            let is_segment =
                from.ends_with("pg_wal") && source.extension().is_none_or(|end| end != "history");
            let copied = if entry.file_type()?.is_dir() {
                self.copy(&source, &target)
            } else if is_segment || source.ends_with("postmaster.pid") || from.ends_with("pg_dynshmem") {
                continue;
            } else {
                fs::copy(&source, &target).and_then(|_| self.site.hand_over(&target))
            };
            // The server may delete files during a backup, and replaying the WAL makes up for that.
            match copied {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Sends a signal to those of the processes that still exist.
fn signal(name: &str, pids: &[u32]) -> io::Result<()> {
    if !pids.is_empty() {
        let mut kill = Command::new("sh");
        kill.args(["-c", "kill \"$@\"", "sh", "-s", name])
            .stderr(Stdio::null());
        kill.args(pids.iter().map(u32::to_string)).status()?;
    }
    Ok(())
}
