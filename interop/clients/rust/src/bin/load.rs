//! The put and get scenarios of `cargo xtask bench --rust-client`. It takes the arguments of the Go tool's `bench`
//! command, in the order in which xtask passes them, and prints the same JSON.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use etcd_client::Client;

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const CONNECTIONS: usize = 32;
const KEYS_TO_READ: u64 = 10_000;

/// Sends `ops` requests from `tasks` tasks, and returns their latencies.
async fn run(clients: &[Client], tasks: usize, ops: u64, is_put: bool) -> Outcome<Vec<Duration>> {
    let (next, mut running) = (Arc::new(AtomicU64::new(0)), tokio::task::JoinSet::new());
    for mut client in clients.iter().cycle().take(tasks).map(Client::kv_client) {
        let next = next.clone();
        running.spawn(async move {
            let mut latencies = Vec::new();
            while let n = next.fetch_add(1, Ordering::Relaxed)
                && n < ops
            {
                let start = Instant::now();
                match is_put {
                    true => drop(
                        client
                            .put(format!("bench/{:08}", n % 100_000), [b'v'; 256], None)
                            .await?,
                    ),
                    false => drop(
                        client
                            .get(format!("bench/{:08}", n * 7919 % KEYS_TO_READ), None)
                            .await?,
                    ),
                }
                latencies.push(start.elapsed());
            }
            Outcome::Ok(latencies)
        });
    }
    let latencies: Outcome<Vec<_>> = running.join_all().await.into_iter().collect();
    Ok(latencies?.concat())
}

fn cpu_micros(pids: &str) -> Outcome<f64> {
    let mut nanos = 0.0;
    for pid in pids.split(',') {
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let text = std::fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
            nanos += text
                .split(' ')
                .next()
                .and_then(|it| it.parse().ok())
                .unwrap_or(0.0);
        }
    }
    Ok(nanos / 1000.0)
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, _, _, scenario, _, scale, _, endpoints, _, pids, _] = &args[..] else {
        return Err("run this through `cargo xtask bench --rust-client`".into());
    };
    let (tasks, ops, is_put) = match scenario.as_str() {
        "put-64" => (64, 60_000.0, true),
        "put-512" => (512, 100_000.0, true),
        "get-linearizable-256" => (256, 100_000.0, false),
        _ => return Err("--rust-client only has put-64, put-512 and get-linearizable-256".into()),
    };
    let ops = (ops * scale.parse::<f64>()?) as u64;
    let mut clients = Vec::new();
    for endpoint in endpoints.split(',').cycle().take(CONNECTIONS) {
        clients.push(Client::connect([endpoint], None).await?);
    }
    run(&clients, tasks, KEYS_TO_READ, true).await?;
    let (cpu, start) = (cpu_micros(pids)?, Instant::now());
    let mut latencies = run(&clients, tasks, ops, is_put).await?;
    let (seconds, cpu) = (
        start.elapsed().as_secs_f64(),
        (cpu_micros(pids)? - cpu) / ops as f64,
    );
    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100].as_micros();
    println!(r#"{{"ops":{ops},"seconds":{seconds},"cpu_us_per_op":{cpu},"p99_us":{p99}}}"#);
    Ok(())
}
