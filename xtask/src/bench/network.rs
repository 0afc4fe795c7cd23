//! Measures three members that are some distance apart, and whose disks take a while to sync.
//!
//! A relay in front of each peer port delays the traffic, and `strace` delays each sync, for etcd and Mainstay alike.

use std::hash::{BuildHasher, RandomState};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use super::disturbance::{output, scenario_during};
use super::overload::metric;
use super::{
    Figure, PeerUrls, Protection, Scratch, Server, field, free_port, start_cluster, start_members, url,
};

pub const REGIONS: &str = "across-regions";
pub const ZONES: &str = "across-zones";
pub const ELECTIONS: &str = "elections";
pub const KUBERNETES_GET: &str = "kubernetes-get";

#[derive(Clone, Copy)]
struct Delays {
    one_way: Duration,
    /// Each piece of data is late by a random part of this too.
    jitter: Duration,
    sync: Duration,
}

/// Returns the median latencies of one client.
pub fn latencies(binary: &Path, tool: &Path, row: &str) -> Result<Vec<Figure>, String> {
    let delays = Delays {
        one_way: Duration::from_micros(if row == REGIONS { 20_000 } else { 1100 }),
        jitter: Duration::ZERO,
        sync: Duration::from_millis(2),
    };
    let dir = Scratch::new()?;
    let figures = [
        (": write through the leader", "leader_put_us"),
        (": write through a follower", "follower_put_us"),
        (": a watcher on a follower sees a write", "follower_event_us"),
        (": read through a follower", "follower_get_us"),
        (": read through a follower, during writes", "busy_follower_get_us"),
        (": read through the leader, during writes", "busy_leader_get_us"),
    ];
    medians(start(binary, &dir.0, delays)?, tool, &figures)
}

/// Returns the median time for which an API server's get waits for the store, on members without any delays.
pub fn kubernetes_gets(binary: &Path, tool: &Path) -> Result<Vec<Figure>, String> {
    let dir = Scratch::new()?;
    let servers = start_cluster(&|| Command::new(binary), &dir.0, 3, Protection::default())?;
    let figures = [
        (": through the leader", "leader_cache_us"),
        (": through a follower", "follower_cache_us"),
        (": through the leader, during writes", "busy_leader_cache_us"),
        (": through a follower, during writes", "busy_follower_cache_us"),
        (
            ": through the leader, beside 16 writers",
            "flooded_leader_cache_us",
        ),
        (
            ": through a follower, beside 16 writers",
            "flooded_follower_cache_us",
        ),
    ];
    medians(servers, tool, &figures)
}

/// Runs the tool's `latencies` command. `figures` has the label of each wanted figure, and the tool's name for it.
fn medians(
    mut servers: Vec<Server>,
    tool: &Path,
    figures: &[(&'static str, &str)],
) -> Result<Vec<Figure>, String> {
    let leader = super::failover::take_leader(&mut servers)?;
    let text = output(Command::new(tool).args([
        "latencies",
        "-endpoint",
        &leader.url,
        "-follower",
        &servers[0].url,
    ]))?;
    let figure = |&(detail, name)| Ok(Figure::new(detail, field(&text, name)? / 1000.0, "ms"));
    figures.iter().map(figure).collect()
}

/// Counts the terms that each of two clusters uses up in half an hour of writes, with jitter and slow syncs. Both run at
/// once, so that they suffer alike from whatever else keeps the machine busy.
pub fn elections(binaries: [&Path; 2], tool: &Path, scale: f64) -> [Result<Vec<Figure>, String>; 2] {
    let delays = Delays {
        one_way: Duration::from_millis(1),
        jitter: Duration::from_millis(30),
        sync: Duration::from_millis(20),
    };
    let dir = Scratch::new();
    let count = |at: usize| {
        let dir = dir.as_ref().map_err(String::clone)?.0.join(at.to_string());
        let servers = start(binaries[at], &dir, delays)?;
        scenario_during(Command::new(tool), "put-until-eof", &servers[0].url, || {
            thread::sleep(Duration::from_secs(1800).mul_f64(scale));
            Ok(())
        })?;
        let leaders = metric(&servers[0], "etcd_server_leader_changes_seen_total")?;
        Ok(vec![Figure::new("", leaders, "leaders")])
    };
    thread::scope(|scope| {
        let counts = [0, 1].map(|at| scope.spawn(move || count(at)));
        counts.map(|count| count.join().expect("counting doesn't panic"))
    })
}

fn start(binary: &Path, dir: &Path, delays: Delays) -> Result<Vec<Server>, String> {
    let mut peers = Vec::new();
    for _ in 0..3 {
        let (front, back) = (free_port()?, free_port()?);
        let listener = TcpListener::bind(("127.0.0.1", front)).map_err(|error| error.to_string())?;
        thread::spawn(move || {
            for one in listener.incoming().flatten() {
                if let Ok(other) = TcpStream::connect(("127.0.0.1", back)) {
                    drop(relay(&one, &other, delays).and(relay(&other, &one, delays)));
                }
            }
        });
        let [advertised, listen] = [front, back].map(|port| url(port, Protection::default()));
        peers.push(PeerUrls { listen, advertised });
    }
    let command = || {
        // With -D, the server remains our child. The seccomp filter lets all other system calls run at full speed.
        let mut command = Command::new("strace");
        command.args(
            "-D -f -qq --seccomp-bpf -o /dev/null -e signal=none -e trace=fsync,fdatasync -e".split(' '),
        );
        command
            .arg(format!(
                "inject=fsync,fdatasync:delay_exit={}",
                delays.sync.as_micros()
            ))
            .arg(binary);
        command
    };
    start_members(&command, dir, &peers, Protection::default())
}

/// Copies one direction of a connection. Data is delayed without holding up the data behind it, as on a long link.
fn relay(from: &TcpStream, to: &TcpStream, delays: Delays) -> std::io::Result<()> {
    let (mut from, mut to, (sender, receiver)) = (from.try_clone()?, to.try_clone()?, channel());
    to.set_nodelay(true)?;
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            let jitter = delays.jitter * (RandomState::new().hash_one(()) % 100) as u32 / 100;
            drop(sender.send((Instant::now() + delays.one_way + jitter, buffer[..len].to_vec())));
        }
    });
    thread::spawn(move || {
        let copied = receiver.into_iter().try_for_each(|(due, data)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&data)
        });
        drop((copied, to.shutdown(Shutdown::Both)));
    });
    Ok(())
}
