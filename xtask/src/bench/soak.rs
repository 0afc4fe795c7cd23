//! A soak test for leaks. It runs a member for a long time under puts, compactions, short-lived watchers, snapshots and
//! defragmentations, and prints its memory, descriptors, file size and latencies every minute.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use super::{Options, Protection, Scratch, Server, field, file_megabytes};
use crate::{peers, run};

/// Puts per minute, each of 1 KiB.
const PUTS: u32 = 60_000;

/// Runs our release build, or the server of `--against`, and prints a row each minute.
pub fn run_all(minutes: u32, options: &Options) -> Result<(), String> {
    let peers = peers::provide(&[peers::CURRENT_LINE])?;
    let ours = options.binary()?;
    let dir = Scratch::new()?;
    let server = Server::start(
        options.against.as_ref().unwrap_or(&ours),
        &dir.0,
        Protection::default(),
    )?;
    let mut client = SteadyClient::start(&peers.join("tool"), &server.url)?;
    println!("| minute | memory | file | descriptors | p50 | p99 | slowest request | findings of doctor |");
    println!("|---|---|---|---|---|---|---|---|");
    for minute in 1..=minutes {
        let next = Instant::now() + Duration::from_secs(60);
        one_minute(&peers, &server)?;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        let latencies = client.report()?;
        println!(
            "| {minute} | {:.0} MB | {:.0} MB | {} | {:.1} ms | {:.1} ms | {:.0} ms | {} |",
            server.anonymous_megabytes()?,
            file_megabytes(&dir.0)?,
            server.descriptors()?,
            field(&latencies, "p50_ms")?,
            field(&latencies, "p99_ms")?,
            field(&latencies, "max_ms")?,
            findings(&ours, &server)?,
        );
    }
    client.end()
}

/// Runs one minute's workload.
fn one_minute(peers: &Path, server: &Server) -> Result<(), String> {
    let tool = |args: &[&str]| {
        let mut command = Command::new(peers.join("tool"));
        command.arg(args[0]).args(["-endpoint", &server.url]);
        run(command.args(&args[1..]).stdout(Stdio::null()))
    };
    let ctl = |args: &[&str]| {
        let mut command = Command::new(peers.join("3.7/etcdctl"));
        command.args(["--endpoints", &server.url, "--command-timeout=60s"]);
        run(command.args(args).stdout(Stdio::null()).stderr(Stdio::null()))
    };
    tool(&["crowd", "-connections=100", "-watches=20", "-writes=2000"])?;
    let writes = format!("-writes={PUTS}");
    tool(&["overwrite", "-keys=20000", "-clients=16", &writes, "-compact"])?;
    let dir = Scratch::in_memory()?;
    let snapshot = dir.0.join("snapshot");
    ctl(&["snapshot", "save", &snapshot.to_string_lossy()])?;
    ctl(&["defrag"])
}

/// Runs `doctor` and returns the names of the checks that report a finding. `member-single` and `backup` always do,
/// because the soak test runs a single member without backups.
fn findings(mainstay: &Path, server: &Server) -> Result<String, String> {
    let output = Command::new(mainstay)
        .args(["doctor", "-w", "json", "--endpoints", &server.url])
        .output()
        .map_err(|error| format!("doctor: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let names = text
        .split("\"check\":\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    Ok(names.collect::<Vec<_>>().join(", "))
}

/// A client that writes, reads and watches one key. It fails if a read is stale, or an event is missing or repeated.
struct SteadyClient {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl SteadyClient {
    fn start(tool: &Path, url: &str) -> Result<SteadyClient, String> {
        let mut child = Command::new(tool)
            .args(["steady", "-endpoint", url])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{}: {error}", tool.display()))?;
        match (child.stdin.take(), child.stdout.take()) {
            (Some(input), Some(output)) => Ok(SteadyClient {
                child,
                input,
                output: BufReader::new(output),
            }),
            _ => Err("the client has no pipes".to_string()),
        }
    }

    /// The latencies since the last report, as JSON.
    fn report(&mut self) -> Result<String, String> {
        let mut line = String::new();
        let sent = writeln!(self.input, "report");
        let read = sent.and_then(|()| self.output.read_line(&mut line));
        match read {
            Ok(0) => Err("the steady client ended".to_string()),
            Ok(_) => Ok(line),
            Err(error) => Err(format!("the steady client: {error}")),
        }
    }

    fn end(mut self) -> Result<(), String> {
        writeln!(self.input, "end").map_err(|error| error.to_string())?;
        let status = self.child.wait().map_err(|error| error.to_string())?;
        match status.success() {
            true => Ok(()),
            false => Err(format!("the steady client failed: {status}")),
        }
    }
}
