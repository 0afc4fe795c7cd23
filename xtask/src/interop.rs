//! Runs the tests against etcd and its clients.

use std::path::Path;
use std::process::Command;

use crate::{build_binary, clients, console, kubernetes, peers, root, run};

/// Builds etcd and our binary. Runs the tests of the crate `conformance`, and the storage tests of Kubernetes.
/// `--all` runs their long forms, which need etcd's next release, the tests of the file formats, and the client libraries
/// of other languages.
pub fn run_all(args: &[String]) -> Result<(), String> {
    let all = match args {
        [] => false,
        [flag] if flag == "--all" => true,
        _ => return Err("usage: cargo xtask interop [--all]".to_string()),
    };
    let peers = match all {
        true => peers::build_with_next()?,
        false => peers::build()?,
    };
    let ours = build_binary(!all)?;
    // `--workspace` chooses the features of `cargo test`, so that nothing is built twice.
    let mut tests = Command::new("cargo");
    // Members wait for each other and for the disk most of the time, so more tests than processors run at once.
    tests
        .args(["test", "--workspace", "--test", "conformance"])
        .args(["--", "--include-ignored", "--test-threads=4"])
        .args(["--skip", console::TESTS])
        .env("MAINSTAY_BIN", &ours)
        .env("MAINSTAY_PEERS", &peers)
        .current_dir(root());
    if all {
        tests.env("MAINSTAY_INTEROP", "all");
    }
    run(&mut tests)?;
    kubernetes::run_tests(&ours, !all, &[])?;
    if all {
        formats(&peers)?;
        clients::run_all(&[peers.join("3.7/etcd"), ours])?;
    }
    Ok(())
}

/// Runs the tests of the file formats with etcd's own code: the bbolt tool checks our data files, and etcd's WAL
/// package takes turns with ours.
fn formats(peers: &Path) -> Result<(), String> {
    let sources = root().join("crates/storage/wal/tests/go");
    let source = |name: &str| sources.join(name).display().to_string();
    let (main, v36, v37) = (source("main.go"), source("v36.go"), source("v37.go"));
    let tools = [peers.join("waltool-3.6"), peers.join("waltool-3.7")];
    peers::go(&root().join("interop/peers/3.6"), &tools[0], &[&main, &v36])?;
    peers::go(
        &root().join("interop/peers/3.7"),
        &tools[1],
        &["-tags=etcd37", &main, &v37],
    )?;
    let tools: Vec<String> = tools.iter().map(|tool| tool.display().to_string()).collect();
    run(Command::new("cargo")
        .args(["test", "--package", "bbolt", "--package", "wal"])
        .args(["--", "--include-ignored"])
        .env("MAINSTAY_BBOLT", peers.join("bbolt"))
        .env("MAINSTAY_GO_WALTOOL", tools.join(":"))
        .current_dir(root()))
}
