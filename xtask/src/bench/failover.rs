//! Measures for how long writes pause when the leader's process is killed.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::disturbance::scenario_during;
use super::overload::metric;
use super::{Figure, Protection, Scratch, field, start_cluster};

pub const NAME: &str = "leader-failover";

/// Returns the slowest put of a client that writes through a follower and retries on failure.
pub fn measure(binary: &Path, tool: &Path, members: usize) -> Result<Figure, String> {
    let dir = Scratch::new()?;
    let mut servers = start_cluster(&|| Command::new(binary), &dir.0, members, Protection::default())?;
    let leader = servers
        .iter()
        .position(|server| metric(server, "etcd_server_is_leader") == Ok(1.0));
    let mut leader = servers.remove(leader.ok_or("no member leads")?);
    let latencies = scenario_during(Command::new(tool), "put-with-retries", &servers[0].url, || {
        std::thread::sleep(Duration::from_secs(1));
        leader.kill();
        std::thread::sleep(Duration::from_secs(3));
        Ok(())
    })?;
    Ok(Figure::new("", field(&latencies, "max_us")? / 1000.0, "ms"))
}
