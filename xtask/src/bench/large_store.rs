//! Follows a large store through its life: it is filled, overwritten, killed under load, half deleted, compacted and
//! defragmented. At scale 1, it has 4 million keys of 1 KiB.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use super::disturbance::{add_learner, etcdctl, output, puts_during};
use super::{Figure, Protection, SETTLING_TIME, Scratch, Server, field, file_megabytes, load};

pub const NAME: &str = "large-store";
pub const GROWTH: &str = "large-store-growth";

const KEYS: f64 = 4e6;
const KEYS_PER_DELETION: usize = 100_000;

/// Measures Mainstay alone, including the steps that copy the whole store. Those need twice its size on the disk.
pub fn growth(binary: &Path, peers: &Path, scale: &str) -> Result<(), String> {
    println!("| work | Mainstay | note |\n|---|---:|---|");
    for figure in measure(binary, peers, scale, true)? {
        let work = figure.detail.trim_start_matches(": ");
        println!("| {work} | {} | {} |", figure.shown(), figure.note);
    }
    Ok(())
}

/// Takes a backup and adds a member while a client keeps writing.
fn copy(binary: &Path, peers: &Path, server: &Server, dir: &Path) -> Result<Vec<Figure>, String> {
    let copies = dir.join("copies");
    let timed = |detail, work: &dyn Fn() -> Result<(), String>| {
        std::fs::create_dir(&copies).map_err(|error| error.to_string())?;
        let start = Instant::now();
        let latencies = puts_during(Command::new(peers.join("tool")), &server.url, work)?;
        let figure = Figure {
            note: format!("slowest put: {:.0} ms", field(&latencies, "max_us")? / 1000.0),
            ..Figure::new(detail, start.elapsed().as_secs_f64(), "s")
        };
        std::fs::remove_dir_all(&copies).map_err(|error| error.to_string())?;
        Ok::<_, String>(figure)
    };
    let backup = timed(": backup", &|| {
        let mut command = Command::new(binary);
        command.args([
            "backup",
            "now",
            "--command-timeout=1h",
            "--endpoints",
            &server.url,
        ]);
        output(command.arg(format!("--backup-target=file://{}", copies.display()))).map(drop)
    })?;
    let join = timed(": a new member catches up", &|| {
        let learner = add_learner(binary, peers, server, &copies, &revision(peers, server)?)?;
        let id = member_id(peers, &learner)?;
        etcdctl(peers, &server.url, &["member", "remove", &id])
    })?;
    Ok(vec![backup, join])
}

/// Returns a field of the response header that `server` sends, as text.
fn header_field(peers: &Path, server: &Server, name: &str) -> Result<String, String> {
    let mut command = Command::new(peers.join("3.7/etcdctl"));
    command.args([
        "--endpoints",
        &server.url,
        "get",
        "none",
        "--consistency=s",
        "-w",
        "fields",
    ]);
    let (text, label) = (output(&mut command)?, format!("\"{name}\" : "));
    let value = text.lines().find_map(|line| line.strip_prefix(&label));
    value
        .map(str::to_owned)
        .ok_or_else(|| format!("no {name} in {text}"))
}

fn revision(peers: &Path, server: &Server) -> Result<String, String> {
    header_field(peers, server, "Revision")
}

fn member_id(peers: &Path, server: &Server) -> Result<String, String> {
    let id = header_field(peers, server, "MemberID")?.parse::<u64>();
    Ok(format!("{:x}", id.map_err(|error| error.to_string())?))
}

pub fn measure(binary: &Path, peers: &Path, scale: &str, is_thorough: bool) -> Result<Vec<Figure>, String> {
    let keys = KEYS
        * scale
            .parse::<f64>()
            .map_err(|error| format!("--scale: {error}"))?;
    let (dir, tool, plain) = (Scratch::new()?, peers.join("tool"), Protection::default());
    let mut server = Server::start(binary, &dir.0, plain)?;
    let run = |server: &Server, scenario| load(std::slice::from_ref(server), &tool, scenario, scale, plain);
    let with_size = |figure| {
        let note = format!("data file: {:.0} MB", file_megabytes(&dir.0)?);
        Ok::<_, String>(Figure { note, ..figure })
    };
    run(&server, "fill-large")?;
    let puts = run(&server, "put-large-64")?;
    let mut figures = vec![
        Figure::new(
            ": CPU time per put, 64 clients",
            field(&puts, "cpu_us_per_op")?,
            "µs",
        ),
        Figure::new(": memory", server.anonymous_megabytes()?, "MB"),
    ];

    let mut writer = Command::new(&tool)
        .args([
            "bench",
            "-scenario",
            "put-large-64",
            "-scale",
            scale,
            "-endpoint",
            &server.url,
        ])
        .spawn()
        .map_err(|error| format!("{}: {error}", tool.display()))?;
    std::thread::sleep(Duration::from_secs(1));
    let _ = writer.kill();
    server.kill();
    let _ = writer.wait();
    let start = Instant::now();
    // A member that is added later has to find this one at its old peer URL.
    let (peer, cluster) = (&server.peer_url, format!("default={}", server.peer_url));
    let mut server = Server::spawn(Command::new(binary), &dir.0, "default", peer, &cluster, plain)?;
    server.wait_until_ready()?;
    figures.push(with_size(Figure::new(
        ": ready after SIGKILL",
        start.elapsed().as_secs_f64(),
        "s",
    ))?);
    // Give the member time for the checks that it does in the background.
    std::thread::sleep(SETTLING_TIME.mul_f64(keys / 1e6));
    if is_thorough {
        let gets = run(&server, "get-large-64")?;
        figures.push(Figure {
            note: format!("{:.0}/s", field(&gets, "ops")? / field(&gets, "seconds")?),
            ..Figure::new(
                ": p99 of gets of random keys, 64 clients",
                field(&gets, "p99_us")? / 1000.0,
                "ms",
            )
        });
        figures.extend(copy(binary, peers, &server, &dir.0)?);
    }

    let ctl = |args: &[&str]| etcdctl(peers, &server.url, args);
    let key = |number: usize| format!("fill/{number:08}");
    let latencies = puts_during(Command::new(&tool), &server.url, || {
        let mut starts = (0..keys as usize).step_by(2 * KEYS_PER_DELETION);
        starts.try_for_each(|start| ctl(&["del", "--range", &key(start), &key(start + KEYS_PER_DELETION)]))
    })?;
    let slowest = field(&latencies, "max_us")? / 1000.0;
    figures.push(Figure::new(
        ": slowest put while deleting 100,000 keys at a time",
        slowest,
        "ms",
    ));

    let revision = revision(peers, &server)?;
    for (detail, args) in [
        (
            ": compaction after deleting half of the keys",
            &["compact", "--physical", &revision][..],
        ),
        (": defragmentation after that", &["defrag"]),
    ] {
        let start = Instant::now();
        ctl(args)?;
        figures.push(with_size(Figure::new(
            detail,
            start.elapsed().as_secs_f64(),
            "s",
        ))?);
    }
    Ok(figures)
}
