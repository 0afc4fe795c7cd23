//! Tests etcd client libraries for other languages, each with a program in `interop/clients`. All dependencies are
//! installed under `target/clients`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::bench::{Protection, Scratch, Server};
use crate::stand_in::StandIn;
use crate::suites::Options;
use crate::{root, run, target};

/// A client library and its program.
struct Client {
    name: &'static str,
    tools: &'static [&'static str],
    /// Installs the program, given its source and installation directories, and returns the command that runs it. The
    /// program connects to the URL in `ENDPOINT`, and expects `MEMBERS` members with `PEER_URLS` peer URLs each.
    install: fn(&Path, &Path) -> Result<Command, String>,
}

const CLIENTS: [Client; 4] = [
    Client {
        name: "python",
        tools: &["python3"],
        install: python,
    },
    Client {
        name: "node",
        tools: &["node", "npm"],
        install: node,
    },
    Client {
        name: "java",
        tools: &["java", "mvn"],
        install: java,
    },
    Client {
        name: "rust",
        tools: &["cargo"],
        install: rust,
    },
];

/// Runs each client library's test program against a fresh `server`. On a journal, that server is one of three members.
pub fn run_all(server: &Path, options: &Options) -> Result<(), String> {
    let on_journal = options.journal;
    if let Some(name) = options
        .tests
        .iter()
        .find(|name| CLIENTS.iter().all(|client| client.name != *name))
    {
        return Err(format!("there is no client {name:?}"));
    }
    let is_chosen =
        |client: &&Client| options.tests.is_empty() || options.tests.iter().any(|name| name == client.name);
    for client in CLIENTS.iter().filter(is_chosen) {
        if let Some(missing) = client.tools.iter().find(|tool| !is_installed(tool)) {
            return Err(format!(
                "the test of the {} client needs {missing}: install it",
                client.name
            ));
        }
        let output = target().join("clients").join(client.name);
        fs::create_dir_all(&output).map_err(|error| format!("{}: {error}", output.display()))?;
        let source = root().join("interop/clients").join(client.name);
        let mut command = (client.install)(&source, &output)?;
        if options.build_only {
            continue;
        }
        println!("client library of {} at {}:", client.name, server.display());
        let dir = Scratch::new()?;
        let etcd = StandIn::new(server, on_journal)?;
        let running = Server::start(&etcd.program, &dir.0, Protection::default())?;
        let (members, peer_urls) = if on_journal { ("3", "0") } else { ("1", "1") };
        command.env("MEMBERS", members).env("PEER_URLS", peer_urls);
        run(command.env("ENDPOINT", &running.url))?;
    }
    Ok(())
}

fn is_installed(tool: &str) -> bool {
    Command::new(tool)
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

fn python(source: &Path, output: &Path) -> Result<Command, String> {
    let python = output.join("bin/python");
    // An interrupted run can leave an environment without pip.
    if !output.join("bin/pip").exists() {
        run(Command::new("python3").args(["-m", "venv"]).arg(output))?;
    }
    run(Command::new(&python)
        .args(["-m", "pip", "install", "--quiet", "--requirement"])
        .arg(source.join("requirements.txt")))?;
    let mut command = Command::new(python);
    command.arg(source.join("client.py"));
    Ok(command)
}

fn node(source: &Path, output: &Path) -> Result<Command, String> {
    for file in ["package.json", "package-lock.json"] {
        fs::copy(source.join(file), output.join(file)).map_err(|error| format!("{file}: {error}"))?;
    }
    run(Command::new("npm")
        .args(["ci", "--silent", "--ignore-scripts", "--no-audit", "--no-fund"])
        .current_dir(output))?;
    let mut command = Command::new("node");
    command.arg(source.join("client.js")).current_dir(output);
    Ok(command)
}

fn java(source: &Path, output: &Path) -> Result<Command, String> {
    let mut command = Command::new("mvn");
    command
        .args(["--quiet", "--batch-mode", "compile", "exec:java"])
        .arg(format!("-Doutput={}", output.display()))
        .current_dir(source);
    Ok(command)
}

fn rust(source: &Path, output: &Path) -> Result<Command, String> {
    build_rust(source, output, &["--bin=client-rust"])?;
    Ok(Command::new(output.join("debug/client-rust")))
}

/// Builds the load generator that uses the Rust client, and returns its path.
pub fn rust_load() -> Result<PathBuf, String> {
    let output = target().join("clients/rust");
    build_rust(
        &root().join("interop/clients/rust"),
        &output,
        &["--bin=load", "--release"],
    )?;
    Ok(output.join("release/load"))
}

fn build_rust(source: &Path, output: &Path, args: &[&str]) -> Result<(), String> {
    let mut build = Command::new("cargo");
    build
        .args(["build", "--quiet", "--locked"])
        .args(args)
        .env("CARGO_TARGET_DIR", output)
        .current_dir(source);
    // The build of `etcd-client` needs protoc. protox takes the same arguments and is written in Rust.
    if !is_installed("protoc") {
        let protox = output.join("bin/protox");
        if !protox.exists() {
            run(Command::new("cargo")
                .args([
                    "install",
                    "--quiet",
                    "--locked",
                    "protox@0.9.1",
                    "--features=bin",
                    "--root",
                ])
                .arg(output)
                .env("CARGO_TARGET_DIR", output))?;
        }
        build.env("PROTOC", protox);
    }
    run(&mut build)
}
