//! Measures the puts of one client while the member does long work, and compares them with the puts before it.
//!
//! The programs that cause the work would run on other machines. Here they have the lowest priority, and keep their
//! files in memory.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use super::{Figure, Protection, Scratch, Server, field, free_port, load, url};

/// How long the undisturbed puts are measured.
const UNDISTURBED: Duration = Duration::from_secs(5);
/// How long a learner may take to catch up.
const CATCH_UP_SECONDS_MAX: u32 = 300;

/// Returns the 99th percentile and the maximum of the puts during `work`. `peers` is the directory of etcd's programs.
pub fn measure(binary: &Path, peers: &Path, work: &str) -> Result<Vec<Figure>, String> {
    let (dir, elsewhere) = (Scratch::new()?, Scratch::in_memory()?);
    let servers = [Server::start(binary, &dir.0, Protection::default())?];
    let (tool, endpoint) = (peers.join("tool"), &servers[0].url);
    let data = match work {
        "defragmentation" => "fill-400000",
        "compaction" => "fill-history",
        _ => "fill-gigabyte",
    };
    // Each operation of these scenarios creates one revision.
    let revision = field(&load(&servers, &tool, data, "1", Protection::default())?, "ops")?.to_string();
    let compact = || etcdctl(peers, endpoint, &["compact", "--physical", &revision]);
    let undisturbed = puts_during(&tool, endpoint, || {
        sleep(UNDISTURBED);
        Ok(())
    })?;
    if work == "defragmentation" {
        compact()?;
    }
    let snapshot = elsewhere.0.join("snapshot").display().to_string();
    let disturbed = puts_during(&tool, endpoint, || match work {
        "defragmentation" => etcdctl(peers, endpoint, &["defrag"]),
        "compaction" => compact(),
        "snapshot" => etcdctl(peers, endpoint, &["snapshot", "save", &snapshot]),
        "list" => etcdctl(peers, endpoint, &["get", "--prefix", "fill/"]),
        _ => add_learner(binary, peers, &servers[0], &elsewhere.0),
    })?;
    let figure = |detail, name| {
        Ok::<Figure, String>(Figure {
            note: format!("undisturbed: {:.1} ms", field(&undisturbed, name)? / 1000.0),
            ..Figure::new(detail, field(&disturbed, name)? / 1000.0, "ms")
        })
    };
    Ok(vec![figure(": p99", "p99_us")?, figure(": slowest", "max_us")?])
}

/// Returns the latencies as JSON.
fn puts_during(
    tool: &Path,
    endpoint: &str,
    work: impl FnOnce() -> Result<(), String>,
) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", tool.display());
    let mut client = Command::new(tool)
        .args(["bench", "-scenario", "put-until-eof", "-endpoint", endpoint])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let mut output = BufReader::new(client.stdout.take().expect("the output is a pipe"));
    let mut text = String::new();
    output.read_line(&mut text).map_err(failed)?;
    let worked = work();
    // This closes the standard input of the client first.
    client.wait().map_err(failed)?;
    output.read_to_string(&mut text).map_err(failed)?;
    worked.map(|()| text)
}

/// Adds a learner, and waits until it has the keys.
fn add_learner(binary: &Path, peers: &Path, leader: &Server, dir: &Path) -> Result<(), String> {
    let peer = url(free_port()?, Protection::default());
    etcdctl(
        peers,
        &leader.url,
        &["member", "add", "learner", "--learner", "--peer-urls", &peer],
    )?;
    let mut command = in_background(binary);
    command.arg("--initial-cluster-state=existing");
    let cluster = format!("default={},learner={peer}", leader.peer_url);
    let learner = Server::spawn(command, dir, "learner", &peer, &cluster, Protection::default())?;
    for _ in 0..CATCH_UP_SECONDS_MAX {
        sleep(Duration::from_secs(1));
        // The read fails until the learner has the last revision of the data set.
        if etcdctl(
            peers,
            &learner.url,
            &["get", "--consistency=s", "--rev=11000", "fill/"],
        )
        .is_ok()
        {
            return Ok(());
        }
    }
    Err(format!(
        "the learner did not catch up in {CATCH_UP_SECONDS_MAX} s"
    ))
}

fn etcdctl(peers: &Path, endpoint: &str, args: &[&str]) -> Result<(), String> {
    let output = in_background(&peers.join("3.7/etcdctl"))
        .args(["--endpoints", endpoint, "--command-timeout=5m"])
        .args(args)
        .stdout(Stdio::null())
        .output()
        .map_err(|error| format!("etcdctl: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!(
            "etcdctl {}: {}",
            args[0],
            String::from_utf8_lossy(&output.stderr)
        )),
    }
}

fn in_background(program: &Path) -> Command {
    let mut command = Command::new("chrt");
    command.args(["--idle", "0"]).arg(program);
    command
}
