//! `cargo xtask bench --control-plane`: a real API server with simulated nodes, on etcd and then on Mainstay. The
//! benchmark needs Kubernetes' client library, so it is the Go program in `interop/kubernetes/control-plane`.

use std::process::Command;

use clap::value_parser;

use super::Scratch;
use crate::{absolute, peers, root, run};

#[derive(clap::Args)]
#[group(id = "control-plane-options", requires = "enabled")]
#[command(next_help_heading = "Control plane")]
pub struct Options {
    /// Run Kubernetes' API server with simulated nodes through a failover, a defragmentation and a backup
    #[arg(long = "control-plane")]
    #[arg(conflicts_with_all = ["scenarios", "console", "journal", "soak", "members", "scale", "tls", "auth"])]
    pub enabled: bool,
    /// The number of nodes, each of which renews its lease every ten seconds
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(20..))]
    nodes: u32,
    /// The number of pods
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(100..))]
    pods: u32,
    /// The number of pods that are replaced per second
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=1000))]
    churn: u32,
    /// The length of each of the four phases
    #[arg(long, default_value_t = 40, value_parser = value_parser!(u32).range(10..))]
    phase_seconds: u32,
}

/// Prints the results as Markdown tables. Fails if either store didn't get the load that was asked for.
pub fn compare(all: &super::Options) -> Result<(), String> {
    let options = &all.control_plane;
    let peers = peers::provide(&[peers::CURRENT_LINE, "kubernetes", "kwok"])?;
    let etcd = all.against.clone().unwrap_or_else(|| peers.join("3.7/etcd"));
    let module = root().join("interop/kubernetes");
    let kwok = peers::module_folder(&root().join("interop/kwok"), "sigs.k8s.io/kwok")?;
    let driver = peers::directory().join("control-plane");
    run(peers::go(&module, "build")
        .arg("-o")
        .arg(&driver)
        .arg("./control-plane"))?;
    let dir = Scratch::new()?;
    run(Command::new(driver).current_dir(&dir.0).args([
        format!("-peers={}", peers.display()),
        format!("-kwok-sources={}", kwok.display()),
        format!("-etcd={}", absolute(&etcd)?.display()),
        format!("-mainstay={}", all.binary()?.display()),
        format!("-nodes={}", options.nodes),
        format!("-pods={}", options.pods),
        format!("-churn={}", options.churn),
        format!("-phase={}s", options.phase_seconds),
    ]))
}
