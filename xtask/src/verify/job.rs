//! Runs the script of a step or a tool in the background, and makes sure that its processes end with it.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The functions that every script can use.
pub const LIBRARY: &str = include_str!("lib.sh");

/// Runs its arguments, and ends the whole process group once its standard input is closed. We hold the other end of that
/// pipe, so the kernel closes it for us even if we are killed, and a resumed run never meets the servers of the last one.
/// The pause lets scripts clean up. Some tests send signals, which they would find ignored if we ran under `nohup`.
const WATCHDOG: &str = r#"
exec 3<&0 </dev/null
(trap '' TERM; read -r _ <&3; kill -TERM 0; sleep 5; kill -KILL 0) >/dev/null 2>&1 &
exec env --default-signal "$@" 3<&-
"#;

/// Variables that begin like this change what the tests do, so a script doesn't inherit them.
const SETTINGS: [&str; 3] = ["MAINSTAY_", "ETCD", "RUST_TEST_"];
/// These only say where a program is, so a script does inherit them.
const LOCATIONS: [&str; 2] = ["MAINSTAY_BROWSER", "MAINSTAY_POSTGRES_BIN"];

/// What all the scripts of a run have in common.
pub struct Shell {
    /// The working directory.
    pub root: PathBuf,
    /// The directory of the logs.
    pub logs: PathBuf,
    pub variables: Vec<(&'static str, PathBuf)>,
}

/// A running script. Dropping it ends all the processes that it has started.
pub struct Job {
    name: String,
    child: Child,
    log: PathBuf,
    started: Instant,
    time_limit: Duration,
}

/// How a job has ended.
#[derive(Debug)]
pub struct End {
    pub name: String,
    /// What went wrong, in a few words.
    pub failure: Option<String>,
    pub took: Duration,
    pub log: PathBuf,
}

impl Shell {
    /// Starts a script, behind the words of `wrapper`. Its output replaces the log of the last job with that name.
    pub fn start(
        &self,
        name: &str,
        wrapper: &[&str],
        script: &str,
        time_limit: Duration,
    ) -> Result<Job, String> {
        let log = self.logs.join(format!("{}.log", name.replace('/', "-")));
        let failed = |error| format!("{}: {error}", log.display());
        fs::create_dir_all(&self.logs).map_err(failed)?;
        let file = File::create(&log).map_err(failed)?;
        let mut command = Command::new("sh");
        for (variable, _) in std::env::vars_os() {
            let text = variable.to_string_lossy();
            if SETTINGS.iter().any(|start| text.starts_with(start)) && !LOCATIONS.contains(&&*text) {
                command.env_remove(variable);
            }
        }
        command
            .args(["-c", WATCHDOG, "sh"])
            .args(wrapper)
            .args(["bash", "-c", &format!("{LIBRARY}\n{script}"), name])
            .envs(self.variables.clone())
            .current_dir(&self.root)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(file.try_clone().map_err(failed)?)
            .stderr(file);
        Ok(Job {
            name: name.to_owned(),
            child: command.spawn().map_err(|error| format!("{name}: {error}"))?,
            log,
            started: Instant::now(),
            time_limit,
        })
    }
}

impl Job {
    /// Returns how the job has ended, or `None` while it runs. Stops the job if it is over its time limit.
    pub fn poll(&mut self) -> Result<Option<End>, String> {
        let failed = |error| format!("{}: {error}", self.name);
        let took = self.started.elapsed();
        let failure = match self.child.try_wait().map_err(failed)? {
            Some(status) => (!status.success()).then(|| status.to_string()),
            None if took > self.time_limit => {
                // Waiting closes the watchdog's pipe.
                self.child.wait().map_err(failed)?;
                Some("over its time limit".to_owned())
            }
            None => return Ok(None),
        };
        Ok(Some(End {
            name: self.name.clone(),
            failure,
            took,
            log: self.log.clone(),
        }))
    }
}

impl End {
    /// Everything that the job has printed.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }
}
