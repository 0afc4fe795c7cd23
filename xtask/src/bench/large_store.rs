//! Follows a large store through its life: it is filled, overwritten, killed under load, half deleted, compacted and
//! defragmented. At scale 1, it has 4 million keys of 1 KiB.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use super::disturbance::{etcdctl, output, puts_during};
use super::{Figure, Protection, SETTLING_TIME, Scratch, Server, field, file_megabytes, load};

pub const NAME: &str = "large-store";

const KEYS: f64 = 4e6;
const KEYS_PER_DELETION: usize = 100_000;

pub fn measure(binary: &Path, peers: &Path, scale: &str) -> Result<Vec<Figure>, String> {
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
    let server = Server::start(binary, &dir.0, plain)?;
    figures.push(with_size(Figure::new(
        ": ready after SIGKILL",
        start.elapsed().as_secs_f64(),
        "s",
    ))?);
    // Give the member time for the checks that it does in the background.
    std::thread::sleep(SETTLING_TIME.mul_f64(keys / 1e6));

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

    let mut status = Command::new(peers.join("3.7/etcdctl"));
    status.args(["--endpoints", &server.url, "get", "none", "-w", "json"]);
    let revision = field(&output(&mut status)?, "revision")?.to_string();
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
