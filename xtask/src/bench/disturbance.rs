//! Measures how much long-running work, such as a compaction or a backup, raises the put latency of a single client.
//!
//! In production, the programs that trigger the work would run on other machines. To approximate that, they run at the
//! lowest priority and keep their files in memory.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use super::{Figure, Protection, Scratch, Server, field, file_megabytes, free_port, load, url};

/// How long we measure put latency without any background work, as a baseline.
const UNDISTURBED: Duration = Duration::from_secs(5);
/// The time limit for a new learner to catch up, or for a backup to finish.
const WORK_SECONDS_MAX: u32 = 1200;

/// Returns the 99th percentile and maximum put latency while the task named by `work` runs. `peers` is the directory
/// containing etcd's programs.
pub fn measure(binary: &Path, peers: &Path, work: &str) -> Result<Vec<Figure>, String> {
    let (dir, elsewhere) = (Scratch::new()?, Scratch::in_memory()?);
    let servers = [Server::start(binary, &dir.0, Protection::default())?];
    let (tool, endpoint) = (peers.join("tool"), &servers[0].url);
    let data = match work {
        "defragmentation" => "fill-400000",
        "compaction" => "fill-history",
        _ => "fill-gigabyte",
    };
    // Each operation that loads the data creates one revision, so the operation count gives us a revision to compact
    // at.
    let revision = field(&load(&servers, &tool, data, "1", Protection::default())?, "ops")?.to_string();
    let compact = || etcdctl(peers, endpoint, &["compact", "--physical", &revision]);
    let undisturbed = undisturbed_puts(Command::new(&tool), endpoint)?;
    if work == "backup" {
        drop(servers);
        return backup(binary, &tool, &dir.0, &elsewhere.0, &undisturbed);
    }
    if work == "defragmentation" {
        compact()?;
    }
    let snapshot = elsewhere.0.join("snapshot").display().to_string();
    let disturbed = puts_during(Command::new(&tool), endpoint, || match work {
        "defragmentation" => etcdctl(peers, endpoint, &["defrag"]),
        "compaction" => compact(),
        "snapshot" => etcdctl(peers, endpoint, &["snapshot", "save", &snapshot]),
        "list" => etcdctl(peers, endpoint, &["get", "--prefix", "fill/"]),
        _ => add_learner(binary, peers, &servers[0], &elsewhere.0, "11000").map(drop),
    })?;
    latencies(&undisturbed, &disturbed)
}

/// Measures puts during a backup of the member in `dir`. etcd has no scheduled backups, so we take its backup with
/// `mainstay backup now`.
fn backup(
    binary: &Path,
    tool: &Path,
    dir: &Path,
    bucket: &Path,
    undisturbed: &str,
) -> Result<Vec<Figure>, String> {
    let (ours, bucket_url) = (
        crate::target().join("release/mainstay"),
        format!("file://{}", bucket.display()),
    );
    let mut command = Command::new(binary);
    command.env("ETCD_BACKUP_TARGET", &bucket_url);
    let peer = url(free_port()?, Protection::default());
    let mut server = Server::spawn(
        command,
        dir,
        "default",
        &peer,
        &format!("default={peer}"),
        Protection::default(),
    )?;
    server.wait_until_ready()?;
    let size_before = file_megabytes(dir)?;
    let ctl = |name| {
        output(
            in_background(&ours)
                .args(["backup", name, "-w", "json", "--command-timeout=5m"])
                .args(["--endpoints", &server.url, "--backup-target", &bucket_url]),
        )
    };
    let disturbed = puts_during(Command::new(tool), &server.url, || {
        if binary != ours {
            return ctl("now").map(drop);
        }
        wait_for("the backup", || {
            ctl("list").is_ok_and(|list| list.contains("sha256"))
        })
    })?;
    let mut figures = latencies(undisturbed, &disturbed)?;
    figures.push(Figure {
        note: format!("before: {size_before:.0} MB"),
        ..Figure::new(": data file", file_megabytes(dir)?, "MB")
    });
    Ok(figures)
}

pub(super) fn undisturbed_puts(tool: Command, endpoint: &str) -> Result<String, String> {
    puts_during(tool, endpoint, || {
        sleep(UNDISTURBED);
        Ok(())
    })
}

fn latencies(undisturbed: &str, disturbed: &str) -> Result<Vec<Figure>, String> {
    let figure = |detail, name| {
        Ok::<Figure, String>(Figure {
            note: format!("undisturbed: {:.1} ms", field(undisturbed, name)? / 1000.0),
            ..Figure::new(detail, field(disturbed, name)? / 1000.0, "ms")
        })
    };
    Ok(vec![figure(": p99", "p99_us")?, figure(": slowest", "max_us")?])
}

/// Runs `work` while a client sends puts, and returns the put latencies as JSON.
pub(super) fn puts_during(
    tool: Command,
    endpoint: &str,
    work: impl FnOnce() -> Result<(), String>,
) -> Result<String, String> {
    scenario_during(tool, "put-until-eof", endpoint, work)
}

pub(super) fn scenario_during(
    mut tool: Command,
    scenario: &str,
    endpoint: &str,
    work: impl FnOnce() -> Result<(), String>,
) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("the client that puts: {error}");
    let mut client = tool
        .args(["bench", "-scenario", scenario, "-endpoint", endpoint])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let mut output = BufReader::new(client.stdout.take().expect("the output is a pipe"));
    let mut text = String::new();
    output.read_line(&mut text).map_err(failed)?;
    let worked = work();
    if worked.is_err() {
        // Kill the client, because it would wait forever if the server has exited.
        client.kill().map_err(failed)?;
    }
    // `wait` closes the client's stdin first, which tells it to finish.
    client.wait().map_err(failed)?;
    output.read_to_string(&mut text).map_err(failed)?;
    worked.map(|()| text)
}

/// Adds a learner, and waits until it has reached `revision`.
pub(super) fn add_learner(
    binary: &Path,
    peers: &Path,
    leader: &Server,
    dir: &Path,
    revision: &str,
) -> Result<Server, String> {
    let peer = url(free_port()?, Protection::default());
    etcdctl(
        peers,
        &leader.url,
        &["member", "add", "learner", "--learner", "--peer-urls", &peer],
    )?;
    let mut command = in_background(binary);
    command.arg("--initial-cluster-state=existing");
    let cluster = format!("default={},learner={peer}", leader.peer_url);
    let mut learner = Server::spawn(command, dir, "learner", &peer, &cluster, Protection::default())?;
    let read = [
        "get",
        "--consistency=s",
        "--rev",
        revision,
        "fill/",
        "--command-timeout=1s",
    ];
    let mut has_exited = false;
    wait_for("the learner", || {
        has_exited = !matches!(learner.child.try_wait(), Ok(None));
        has_exited || etcdctl(peers, &learner.url, &read).is_ok()
    })?;
    match has_exited {
        true => Err(format!(
            "the learner has stopped: {}",
            std::fs::read_to_string(&learner.log_path).unwrap_or_default()
        )),
        false => Ok(learner),
    }
}

fn wait_for(subject: &str, mut is_done: impl FnMut() -> bool) -> Result<(), String> {
    for _ in 0..WORK_SECONDS_MAX {
        sleep(Duration::from_secs(1));
        if is_done() {
            return Ok(());
        }
    }
    Err(format!("{subject} did not finish in {WORK_SECONDS_MAX} s"))
}

pub(super) fn etcdctl(peers: &Path, endpoint: &str, args: &[&str]) -> Result<(), String> {
    let mut command = in_background(&peers.join("3.7/etcdctl"));
    command.args(["--endpoints", endpoint, "--command-timeout=1h"]);
    output(command.args(args).stdout(Stdio::null())).map(drop)
}

pub(super) fn output(command: &mut Command) -> Result<String, String> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        )),
    }
}

fn in_background(program: &Path) -> Command {
    let mut command = Command::new("chrt");
    command.args(["--idle", "0"]).arg(program);
    command
}
