//! Measures the console's overhead by comparing `--console=off`, the default settings, and ten open consoles.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use super::{Options, Scratch, field, load, start_cluster};

/// The configurations to compare, as (name, value of `--console`, whether ten consoles are open).
const VARIANTS: [(&str, &str, bool); 3] = [
    ("off", "off", false),
    ("default", "read-only", false),
    ("ten consoles", "read-only", true),
];

/// The page of each open console.
const PAGES: [(&str, &str); 10] = [
    ("overview", "{}"),
    ("traffic", "{}"),
    ("space", "{}"),
    ("cluster", "{}"),
    ("keys", "{}"),
    ("overview", "{}"),
    ("traffic", r#"{"view":"clients","window":"1h"}"#),
    ("space", "{}"),
    ("traffic", r#"{"view":"slow"}"#),
    ("traffic", r#"{"view":"watchers"}"#),
];

/// Each console refreshes its page and its health bar this often.
const REFRESH: Duration = Duration::from_secs(5);

/// How many times each configuration is measured. The differences are small, so this needs more rounds than the
/// comparison with etcd.
const ROUNDS: usize = 7;

/// Prints the medians of each row.
pub(super) fn compare(
    binary: &Path,
    tool: &Path,
    rows: &[(usize, String)],
    options: &Options,
) -> Result<(), String> {
    println!("| members | work | console | CPU per operation | range | operations per second | memory |");
    println!("|---|---|---|---|---|---|---|");
    for row @ (members, name) in rows {
        let mut results: [[Vec<f64>; 3]; 3] = Default::default();
        // Rotate the order of the variants in each round, so that it doesn't bias the results.
        for at in (0..3 * ROUNDS).map(|run| (run + run / 3) % 3) {
            let figures = measure(binary, tool, row, VARIANTS[at], options)?;
            results[at]
                .iter_mut()
                .zip(figures)
                .for_each(|(all, figure)| all.push(figure));
        }
        results
            .iter_mut()
            .flatten()
            .for_each(|all| all.sort_by(f64::total_cmp));
        let medians = |at: usize| results[at].each_ref().map(|all| all[ROUNDS / 2]);
        for (at, (variant, ..)) in VARIANTS.iter().enumerate() {
            let ([cpu, rate, memory], off) = (medians(at), medians(0));
            println!(
                "| {members} | {name} | {variant} | {cpu:.2} µs ({:+.1} %) | {:.2} to {:.2} | {rate:.0} ({:+.1} %) | {memory:.1} MB ({:+.1}) |",
                100.0 * (cpu / off[0] - 1.0),
                results[at][0][0],
                results[at][0][ROUNDS - 1],
                100.0 * (rate / off[1] - 1.0),
                memory - off[2],
            );
        }
    }
    Ok(())
}

/// Runs one scenario. Returns the CPU time per operation, the operations per second, and the memory usage of the member
/// that serves the consoles.
fn measure(
    binary: &Path,
    tool: &Path,
    (members, scenario): &(usize, String),
    (_, mode, is_open): (&str, &str, bool),
    options: &Options,
) -> Result<[f64; 3], String> {
    let dir = Scratch::new()?;
    let member = || {
        let mut command = std::process::Command::new(binary);
        command.arg(format!("--console={mode}"));
        command
    };
    let servers = start_cluster(&member, &dir.0, *members, options.protection)?;
    let address = servers[0].url.trim_start_matches("http://").to_owned();
    let (running, ended) = channel();
    let consoles = is_open.then(|| std::thread::spawn(move || poll(&address, &ended)));
    let text = load(&servers, tool, scenario, &options.scale, options.protection)?;
    let memory = servers[0].anonymous_megabytes()?;
    drop(running);
    if let Some(consoles) = consoles {
        consoles.join().map_err(|_| "the consoles have panicked")??;
    }
    let rate = field(&text, "ops")? / field(&text, "seconds")?;
    Ok([field(&text, "cpu_us_per_op")?, rate, memory])
}

fn poll(address: &str, ended: &Receiver<()>) -> Result<(), String> {
    for (name, body) in PAGES.iter().cycle() {
        for (name, body) in [("health", "{}"), (name, body)] {
            let response = post(address, name, body).map_err(|error| format!("{name}: {error}"))?;
            if response.split(' ').nth(1) != Some("200") {
                return Err(format!("{name}: {response}"));
            }
        }
        if ended.recv_timeout(REFRESH / PAGES.len() as u32) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    Ok(())
}

fn post(address: &str, name: &str, body: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    let request = format!(
        "POST /console/api/{name} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         X-Mainstay-Console: 1\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
