//! Measures for how long writes pause when the leader's process is killed, or when its machine dies.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::disturbance::scenario_during;
use super::overload::metric;
use super::{Figure, Protection, Scratch, Server, field, start_cluster};

pub const KILLED: &str = "leader-failover";
/// A frozen process is as silent as a dead machine: its connections stay open, and nothing is refused.
pub const FROZEN: &str = "leader-frozen";

/// Returns the slowest put of a client that writes through a follower and retries on failure.
pub fn measure(binary: &Path, tool: &Path, members: usize, row: &str) -> Result<Figure, String> {
    let dir = Scratch::new()?;
    let mut servers = start_cluster(&|| Command::new(binary), &dir.0, members, Protection::default())?;
    let leader = take_leader(&mut servers)?;
    let signal = if row == FROZEN { "-STOP" } else { "-KILL" };
    let latencies = scenario_during(Command::new(tool), "put-with-retries", &servers[0].url, || {
        std::thread::sleep(Duration::from_secs(1));
        crate::run(Command::new("sh").args(["-c", &format!("kill {signal} {}", leader.child.id())]))?;
        std::thread::sleep(Duration::from_secs(3));
        Ok(())
    })?;
    Ok(Figure::new("", field(&latencies, "max_us")? / 1000.0, "ms"))
}

pub fn take_leader(servers: &mut Vec<Server>) -> Result<Server, String> {
    let leader = servers
        .iter()
        .position(|server| metric(server, "etcd_server_is_leader") == Ok(1.0));
    Ok(servers.remove(leader.ok_or("no member leads")?))
}
