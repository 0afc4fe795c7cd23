//! PostgreSQL servers for tests of members and commands that use a journal.
//!
//! [`Database::harness`] names the servers in `ETCD_JOURNAL`, so a [`Member`] or a [`crate::cluster::Cluster`] that is
//! started with it runs on the journal, without any flags for peers.

use std::process::{Child, Command, Stdio};

use local_postgres::{Cluster, Settings};
use serde_json::Value;

use crate::{Harness, Member};

/// PostgreSQL servers that demand a password.
pub struct Database {
    /// The servers, and the means to break them.
    pub postgres: Cluster,
    /// The programs, with the journal's settings in their environment.
    pub harness: Harness,
    /// The working directory of the commands.
    pub desk: Member,
}

impl Database {
    /// Starts a primary with this many synchronous standbys. There is no journal until you run `journal create`.
    pub fn start(standbys: usize) -> Database {
        let settings = Settings {
            standbys,
            hba: "host all mainstay 127.0.0.1/32 scram-sha-256".to_owned(),
            ..Settings::default()
        };
        let postgres = Cluster::start_with(&settings).expect("PostgreSQL starts");
        let mut harness = Harness::find();
        harness.env.push(("ETCD_JOURNAL", postgres.url()));
        if standbys == 0 {
            harness.env.push(("ETCD_JOURNAL_DURABILITY", "server".to_owned()));
        }
        Database {
            postgres,
            harness,
            desk: Member::new("journal-desk"),
        }
    }

    /// Like [`Database::harness`], with another URL in `ETCD_JOURNAL`.
    pub fn harness_with(&self, url: &str) -> Harness {
        let mut harness = self.harness.clone();
        harness.env.push(("ETCD_JOURNAL", url.to_owned()));
        harness
    }

    /// Prepares to run `mainstay` with the words of `line` as its arguments.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.harness.mainstay);
        command
            .args(line.split_whitespace())
            .envs(self.harness.env.clone())
            .current_dir(&self.desk.dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Starts a command without waiting for it.
    pub fn spawn(&self, line: &str) -> Child {
        self.command(line).spawn().expect("mainstay runs")
    }

    /// Returns whether a command has succeeded, and its output from both streams, which must not contain the password.
    pub fn finish(&self, child: Child) -> (bool, String) {
        let output = child.wait_with_output().expect("the command ends");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!text.contains(self.postgres.password()), "{text}");
        (output.status.success(), text)
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let (is_ok, text) = self.finish(self.spawn(line));
        assert!(is_ok, "{line}: {text}");
        text
    }

    /// Like [`Database::ok`], with `-w json`.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        let text = self.ok(&format!("{line} -w json"));
        serde_json::from_str(text.lines().next().unwrap_or_default()).expect("JSON")
    }

    /// Runs a command that must fail, with `expected` in its output.
    #[track_caller]
    pub fn fails(&self, line: &str, expected: &str) {
        let (is_ok, text) = self.finish(self.spawn(line));
        assert!(
            !is_ok && text.contains(expected),
            "{line}: expected {expected:?} in {text}"
        );
    }
}

impl Drop for Database {
    /// The servers' files are always deleted, so we copy their logs to a directory that a failed test keeps.
    fn drop(&mut self) {
        if std::thread::panicking() {
            for server in self
                .postgres
                .standbys()
                .into_iter()
                .chain([self.postgres.primary()])
            {
                let path = self.desk.dir.join(format!("postgres-{server}.log"));
                let _ = std::fs::write(path, self.postgres.log(server));
            }
        }
    }
}
