//! Measures behaviour under overload. It finds a cluster's capacity for one kind of request, then sends the leader ten
//! times that rate while measuring the put latency of a well-behaved client.
//!
//! In production, the clients would run on other machines. To approximate that, the members and the clients each get
//! half of the processors, and the load generator runs at the lowest priority.

use std::path::Path;
use std::process::Command;

use super::disturbance::{output, puts_during, undisturbed_puts};
use super::{Figure, Protection, Scratch, Server, field, page, start_cluster};

/// The memory limit for each member, so that a runaway member exits before it takes the machine down.
const MEMORY_BYTES_MAX: u64 = 4 << 30;

/// The label and unit of each measurement, and whether more is better.
const FIGURES: [(&str, &str, bool); 8] = [
    (": capacity", "served/s", true),
    (": p99 at capacity", "ms", false),
    (": at ten times the capacity", "served", true),
    (": p99 at ten times the capacity", "ms", false),
    (": highest memory", "MB", false),
    (": elections", "", false),
    (": p99 afterwards", "ms", false),
    (": memory afterwards", "MB", false),
];

/// Returns the [`FIGURES`]. If a member exits, the remaining values are NaN.
pub fn measure(binary: &Path, tool: &Path, kind: &str, members: usize) -> Result<Vec<Figure>, String> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let pinned = |first: usize, end: usize| {
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", &format!("{first}-{}", end - 1)]);
        command
    };
    let member = || {
        let mut command = pinned(0, processors.div_ceil(2));
        command
            .args(["prlimit", &format!("--data={MEMORY_BYTES_MAX}")])
            .arg(binary);
        command
    };
    let client = |prefix: &[&str]| {
        let mut command = pinned(processors / 2, processors);
        command.args(prefix).arg(tool);
        command
    };
    let dir = Scratch::new()?;
    let mut servers = start_cluster(&member, &dir.0, members, Protection::default())?;
    let mut values = Vec::new();
    if let Err(error) = overload(&servers, &client, kind, &mut values) {
        // A dying process closes its sockets before it exits, so wait before checking for an exit.
        std::thread::sleep(super::SETTLING_TIME);
        if servers
            .iter_mut()
            .all(|server| matches!(server.child.try_wait(), Ok(None)))
        {
            return Err(error);
        }
    }
    values.resize(FIGURES.len(), (f64::NAN, "a member has exited".to_owned()));
    let figure = |((detail, unit, more_is_better), (value, note))| Figure {
        more_is_better,
        note,
        ..Figure::new(detail, value, unit)
    };
    Ok(FIGURES.into_iter().zip(values).map(figure).collect())
}

/// Runs the overload scenario, and appends a value and a note to `values` for each entry of `FIGURES`.
fn overload(
    servers: &[Server],
    client: &dyn Fn(&[&str]) -> Command,
    kind: &str,
    values: &mut Vec<(f64, String)>,
) -> Result<(), String> {
    let is_leader = |server: &&Server| metric(server, "etcd_server_is_leader") == Ok(1.0);
    let leader = servers.iter().find(is_leader).ok_or("no member leads")?;
    let p99 = |latencies: &str| field(latencies, "p99_us").map(|micros| micros / 1000.0);
    let load = |flag: &str| {
        let mut command = client(&["chrt", "--idle", "0"]);
        command.args(["overload", "-endpoint", &leader.url, "-kind", kind, flag]);
        let mut counts = String::new();
        let send = || output(&mut command).map(|text| counts = text);
        let latencies = puts_during(client(&[]), &leader.url, send)?;
        Ok::<_, String>((p99(&latencies)?, counts))
    };
    let leader_changes = || metric(leader, "etcd_server_leader_changes_seen_total");
    output(client(&[]).args(["lists", "-endpoint", &leader.url]))?;
    let undisturbed = p99(&undisturbed_puts(client(&[]), &leader.url)?)?;
    let changes_before = leader_changes()?;

    let (latency, counts) = load("-for=4s")?;
    let capacity = field(&counts, "served")? / field(&counts, "seconds")?;
    let memory = leader.status_megabytes("VmHWM:")?;
    let note = format!("undisturbed: {undisturbed:.1} ms; {memory:.0} MB");
    values.push((capacity, String::new()));
    values.push((latency, note));

    // Send at least one request per second, because the load tool treats a rate of 0 as an instruction to measure the
    // capacity again.
    let (latency, counts) = load(&format!("-rate={}", (10.0 * capacity).max(1.0)))?;
    values.push((field(&counts, "served")?, counts.trim().to_owned()));
    values.push((latency, String::new()));
    values.push((leader.status_megabytes("VmHWM:")?, String::new()));

    // Run a round of normal puts and discard the result, to give the member time to revoke leases and free memory.
    undisturbed_puts(client(&[]), &leader.url)?;
    values.push((leader_changes()? - changes_before, String::new()));
    let after = undisturbed_puts(client(&[]), &leader.url)?;
    values.push((p99(&after)?, String::new()));
    values.push((leader.anonymous_megabytes()?, String::new()));
    Ok(())
}

/// The value of a metric without labels.
pub(super) fn metric(server: &Server, name: &str) -> Result<f64, String> {
    let text = page(server.health, "/metrics").map_err(|error| format!("/metrics: {error}"))?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.ok_or_else(|| format!("/metrics has no {name}"))
}
