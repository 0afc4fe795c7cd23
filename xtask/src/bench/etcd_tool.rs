//! Runs etcd's own `benchmark` program with the loads from etcd's page on performance.

use std::path::Path;
use std::process::Command;

use super::disturbance::output;
use super::{Figure, Protection, Scratch, start_cluster};
use crate::peers;

pub const NAME: &str = "etcd-benchmark";

const ONE: &str = "--conns=1 --clients=1 --total=10000";
const MANY: &str = "--conns=100 --clients=1000 --total=100000";
const PUT: &str = "put --key-size=8 --sequential-keys --val-size=256";
const LINEARIZABLE: &str = "range key --consistency=l";
const SERIALIZABLE: &str = "range key --consistency=s";

/// Returns the rate of each load, with its mean latency as the note.
pub fn measure(binary: &Path, members: usize) -> Result<Vec<Figure>, String> {
    let peers = peers::provide(&["benchmark"])?;
    let dir = Scratch::new()?;
    let mut servers = start_cluster(&|| Command::new(binary), &dir.0, members, Protection::default())?;
    let leader = super::failover::take_leader(&mut servers)?;
    let all = Vec::from_iter(servers.iter().chain([&leader]).map(|server| server.url.as_str())).join(",");
    output(Command::new(peers.join("3.7/etcdctl")).args([
        "--endpoints",
        &all,
        "put",
        "key",
        &"v".repeat(256),
    ]))?;
    let loads = [
        (": put, 1 client, to the leader", PUT, ONE, &leader.url),
        (": put, 1,000 clients, to the leader", PUT, MANY, &leader.url),
        (": put, 1,000 clients", PUT, MANY, &all),
        (": linearizable get, 1 client", LINEARIZABLE, ONE, &all),
        (": serializable get, 1 client", SERIALIZABLE, ONE, &all),
        (": linearizable get, 1,000 clients", LINEARIZABLE, MANY, &all),
        (": serializable get, 1,000 clients", SERIALIZABLE, MANY, &all),
    ];
    let mut figures = Vec::new();
    for (detail, request, clients, endpoints) in loads {
        let line = format!("{request} {clients} --precise --endpoints={endpoints}");
        let report = output(Command::new(peers.join("benchmark")).args(line.split(' ')))?;
        if report.contains("Error distribution") {
            return Err(format!("requests failed in `benchmark {line}`:\n{report}"));
        }
        let number = |label: &str| {
            let word = report.split_whitespace().skip_while(|word| *word != label).nth(1);
            let number = word.and_then(|word| word.parse::<f64>().ok());
            number.ok_or_else(|| format!("no {label} in {report}"))
        };
        figures.push(Figure {
            note: format!("mean {:.2} ms", number("Average:")? * 1000.0),
            more_is_better: true,
            ..Figure::new(detail, number("Requests/sec:")?, "per second")
        });
    }
    Ok(figures)
}
