//! Measures the cost of the traffic that a Kubernetes API server sends: few requests, at their own pace, over TLS.

use std::path::Path;
use std::process::Command;

use super::disturbance::output;
use super::{Figure, PeerUrls, Protection, Scratch, field, start_members};

pub const NAME: &str = "kubernetes-traffic";

/// Returns the CPU time and the disk traffic per write, summed over all members.
pub fn measure(binary: &Path, tool: &Path, members: usize) -> Result<Vec<Figure>, String> {
    let dir = Scratch::new()?;
    let protection = Protection {
        tls: true,
        auth: false,
    };
    // Real members have been restarted, which changes how the page cache holds their files.
    let peers = PeerUrls::direct(members, protection)?;
    let start = || start_members(&|| Command::new(binary), &dir.0, &peers, protection);
    drop(start()?);
    let servers = start()?;
    let ids: Vec<String> = servers
        .iter()
        .map(|server| server.child.id().to_string())
        .collect();
    // As with kubeadm, the API server only talks to one member.
    let text =
        output(Command::new(tool).args(["traffic", "-endpoint", &servers[0].url, "-pid", &ids.join(",")]))?;
    let note = format!(
        "{:.0}/s; {:.1} ms",
        field(&text, "rate")?,
        field(&text, "p99_us")? / 1000.0
    );
    Ok(vec![
        Figure {
            note,
            ..Figure::new(": CPU time per write", field(&text, "cpu_us_per_write")?, "µs")
        },
        Figure::new(
            ": written to disk per write",
            field(&text, "disk_bytes_per_write")? / 1024.0,
            "KiB",
        ),
    ])
}
