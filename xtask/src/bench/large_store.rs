//! Follows a large store through its life: it is filled, overwritten, killed under load, half deleted, compacted and
//! defragmented. At scale 1, it has 4 million keys of 1 KiB.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::disturbance::{add_learner, etcdctl, output, puts_during};
use super::{Figure, Protection, SETTLING_TIME, Scratch, Server, field, file_megabytes, load};

pub const NAME: &str = "large-store";
pub const GROWTH: &str = "large-store-growth";

const KEYS: f64 = 4e6;
const KEYS_PER_DELETION: usize = 100_000;

/// Measures the steps that we compare with etcd.
pub fn measure(binary: &Path, peers: &Path, scale: &str) -> Result<Vec<Figure>, String> {
    let store = Store::new(binary, peers, scale)?;
    let (server, mut figures) = store.fill_and_restart()?;
    figures.extend(store.shrink(&server)?);
    Ok(figures)
}

/// Measures Mainstay alone, including the steps that copy the whole store. Those need twice its size on the disk. A run
/// can take an hour, so the results are printed after each step.
pub fn growth(binary: &Path, peers: &Path, scale: &str) -> Result<(), String> {
    let print = |figures: Vec<Figure>| {
        for figure in figures {
            let work = figure.detail.trim_start_matches(": ");
            println!("| {work} | {} | {} |", figure.shown(), figure.note);
        }
    };
    println!("| work | Mainstay | note |\n|---|---:|---|");
    let store = Store::new(binary, peers, scale)?;
    let (server, figures) = store.fill_and_restart()?;
    print(figures);
    print(vec![store.read(&server)?]);
    print(vec![store.back_up(&server)?]);
    print(vec![store.add_member(&server)?]);
    print(store.shrink(&server)?);
    Ok(())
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

/// The directory of one store, and the programs that work on it.
struct Store<'a> {
    binary: &'a Path,
    peers: &'a Path,
    scale: &'a str,
    keys: usize,
    dir: Scratch,
}

impl<'a> Store<'a> {
    fn new(binary: &'a Path, peers: &'a Path, scale: &'a str) -> Result<Store<'a>, String> {
        let factor = scale
            .parse::<f64>()
            .map_err(|error| format!("--scale: {error}"))?;
        Ok(Store {
            binary,
            peers,
            scale,
            keys: (KEYS * factor) as usize,
            dir: Scratch::new()?,
        })
    }

    fn tool(&self) -> PathBuf {
        self.peers.join("tool")
    }

    fn run(&self, server: &Server, scenario: &str) -> Result<String, String> {
        load(
            std::slice::from_ref(server),
            &self.tool(),
            scenario,
            self.scale,
            Protection::default(),
        )
    }

    /// The time since `start`, with the present size of the data file as its note.
    fn duration(&self, detail: &'static str, start: Instant) -> Result<Figure, String> {
        Ok(Figure {
            note: format!("data file: {:.0} MB", file_megabytes(&self.dir.0)?),
            ..Figure::new(detail, start.elapsed().as_secs_f64(), "s")
        })
    }

    fn fill_and_restart(&self) -> Result<(Server, Vec<Figure>), String> {
        let plain = Protection::default();
        let mut server = Server::start(self.binary, &self.dir.0, plain)?;
        self.run(&server, "fill-large")?;
        let cpu = field(&self.run(&server, "put-large-64")?, "cpu_us_per_op")?;
        let mut figures = vec![
            Figure::new(": CPU time per put, 64 clients", cpu, "µs"),
            Figure::new(": memory", server.anonymous_megabytes()?, "MB"),
        ];

        let mut writer = Command::new(self.tool())
            .args(["bench", "-scenario", "put-large-64"])
            .args(["-scale", self.scale, "-endpoint", &server.url])
            .spawn()
            .map_err(|error| format!("{}: {error}", self.tool().display()))?;
        std::thread::sleep(Duration::from_secs(1));
        let _ = writer.kill();
        server.kill();
        let _ = writer.wait();
        let start = Instant::now();
        // A member that is added later has to find this one at its old peer URL.
        let (peer, cluster) = (&server.peer_url, format!("default={}", server.peer_url));
        let mut server = Server::spawn(
            Command::new(self.binary),
            &self.dir.0,
            "default",
            peer,
            &cluster,
            plain,
        )?;
        server.wait_until_ready()?;
        figures.push(self.duration(": ready after SIGKILL", start)?);
        // Give the member time for the checks that it does in the background.
        std::thread::sleep(SETTLING_TIME.mul_f64(self.keys as f64 / 1e6));
        Ok((server, figures))
    }

    fn read(&self, server: &Server) -> Result<Figure, String> {
        let gets = self.run(server, "get-large-64")?;
        let p99 = field(&gets, "p99_us")? / 1000.0;
        Ok(Figure {
            note: format!("{:.0}/s", field(&gets, "ops")? / field(&gets, "seconds")?),
            ..Figure::new(": p99 of gets of random keys, 64 clients", p99, "ms")
        })
    }

    /// Times `work` while a client keeps writing. The work gets an empty directory, which is removed afterwards.
    fn copy(
        &self,
        detail: &'static str,
        server: &Server,
        work: impl Fn(&Path) -> Result<(), String>,
    ) -> Result<Figure, String> {
        let copy = self.dir.0.join("copy");
        std::fs::create_dir(&copy).map_err(|error| error.to_string())?;
        let start = Instant::now();
        let latencies = puts_during(Command::new(self.tool()), &server.url, || work(&copy))?;
        let figure = Figure {
            note: format!("slowest put: {:.0} ms", field(&latencies, "max_us")? / 1000.0),
            ..Figure::new(detail, start.elapsed().as_secs_f64(), "s")
        };
        std::fs::remove_dir_all(&copy).map_err(|error| error.to_string())?;
        Ok(figure)
    }

    fn back_up(&self, server: &Server) -> Result<Figure, String> {
        self.copy(": backup", server, |copy| {
            let mut command = Command::new(self.binary);
            command.args(["backup", "now", "--command-timeout=1h"]);
            command.args(["--endpoints", &server.url]);
            output(command.arg(format!("--backup-target=file://{}", copy.display()))).map(drop)
        })
    }

    fn add_member(&self, server: &Server) -> Result<Figure, String> {
        let peers = self.peers;
        self.copy(": a new member catches up", server, |copy| {
            let learner = add_learner(self.binary, peers, server, copy, &revision(peers, server)?)?;
            etcdctl(
                peers,
                &server.url,
                &["member", "remove", &member_id(peers, &learner)?],
            )
        })
    }

    /// Deletes half of the keys, and then compacts and defragments the store.
    fn shrink(&self, server: &Server) -> Result<Vec<Figure>, String> {
        let ctl = |args: &[&str]| etcdctl(self.peers, &server.url, args);
        let key = |number: usize| format!("fill/{number:08}");
        let latencies = puts_during(Command::new(self.tool()), &server.url, || {
            let mut starts = (0..self.keys).step_by(2 * KEYS_PER_DELETION);
            starts
                .try_for_each(|start| ctl(&["del", "--range", &key(start), &key(start + KEYS_PER_DELETION)]))
        })?;
        let slowest = field(&latencies, "max_us")? / 1000.0;
        let deletion = Figure::new(
            ": slowest put while deleting 100,000 keys at a time",
            slowest,
            "ms",
        );

        let timed = |detail, args: &[&str]| {
            let start = Instant::now();
            ctl(args)?;
            self.duration(detail, start)
        };
        let compact = ["compact", "--physical", &revision(self.peers, server)?];
        Ok(vec![
            deletion,
            timed(": compaction after deleting half of the keys", &compact)?,
            timed(": defragmentation after that", &["defrag"])?,
        ])
    }
}
