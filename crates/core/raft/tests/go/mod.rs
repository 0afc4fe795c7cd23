//! Builds and runs the Go programs that the tests compare against, using the go.etcd.io/raft/v3 version of a given etcd
//! release line.
#![allow(dead_code, clippy::unwrap_used, clippy::print_stdout)]

pub mod reads;
pub mod text;

use std::io::{BufRead, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

const MODULE: &str = "go.etcd.io/raft/v3";

/// An etcd release line, which determines the version of the Go raft module to test against (etcd: server/go.mod).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseLine {
    /// etcd 3.6: raft v3.6.0.
    V3_6,
    /// etcd 3.7: raft v3.7.0.
    V3_7,
}

impl ReleaseLine {
    pub fn name(self) -> &'static str {
        match self {
            ReleaseLine::V3_6 => "v3.6",
            ReleaseLine::V3_7 => "v3.7",
        }
    }
}

fn go(folder: &Path, arguments: &[&str]) -> Result<String, String> {
    let run = Command::new("go")
        .args(arguments)
        .current_dir(folder)
        .env("GOFLAGS", "-mod=mod")
        .output();
    match run {
        Ok(run) if run.status.success() => Ok(String::from_utf8(run.stdout).unwrap()),
        Ok(run) => Err(String::from_utf8_lossy(&run.stderr).into_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Copies the sources of the oracle (the Go program that we compare against) into a build directory, and downloads the
/// Go raft module if necessary. Returns the build directory and the module's directory. `purpose` is part of the build
/// directory's name, so that concurrent tests don't share one.
fn prepare(line: ReleaseLine, purpose: &str) -> (PathBuf, PathBuf) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/go-oracle");
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("go-{purpose}-{}", line.name()));
    std::fs::create_dir_all(&target).unwrap();
    for file in ["main.go", "storage.go", "text.go"] {
        std::fs::copy(source.join(file), target.join(file)).unwrap();
    }
    for file in ["core.go", "go.mod", "go.sum"] {
        std::fs::copy(source.join(line.name()).join(file), target.join(file)).unwrap();
    }
    go(&target, &["mod", "download"]).expect("Go is installed and can download the module");
    let folder = go(&target, &["list", "-m", "-f", "{{.Dir}}", MODULE]).unwrap();
    (target, PathBuf::from(folder.trim()))
}

/// The directory of the Go raft module, which includes the module's test data.
pub fn module(line: ReleaseLine, purpose: &str) -> PathBuf {
    prepare(line, purpose).1
}

/// Builds the Go program that our implementation is compared with. It uses a copy of the Go raft module, to which we
/// add a file of test hooks.
pub fn build(line: ReleaseLine) -> PathBuf {
    let (target, module) = prepare(line, "oracle");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/go-oracle");
    let copy = target.join("raft");
    copy_sources(&module, &copy);
    std::fs::copy(
        source.join(line.name()).join("hooks.go.txt"),
        copy.join("hooks.go"),
    )
    .unwrap();
    go(&target, &["mod", "edit", "-replace", &format!("{MODULE}=./raft")]).unwrap();
    go(&target, &["build", "-o", "oracle", "."]).unwrap();
    target.join("oracle")
}

/// Copies the Go files of a module, without its tests.
fn copy_sources(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        if path.is_dir() {
            if !["testdata", "rafttest", "tla", "tools", "scripts"].contains(&name.as_str()) {
                copy_sources(&path, &to.join(name));
            }
        } else if (name.ends_with(".go") && !name.ends_with("_test.go")) || name.starts_with("go.") {
            let copy = to.join(name);
            std::fs::write(copy, std::fs::read(&path).unwrap()).unwrap();
        }
    }
}

/// The running program.
pub struct Go {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Go {
    pub fn start(program: &Path) -> Go {
        let mut child = Command::new(program)
            // The Go program is short-lived and never runs at the same time as the test that drives it, so it needs
            // only one thread and little garbage collection.
            .env("GOMAXPROCS", "1")
            .env("GOGC", "800")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (input, output) = (
            child.stdin.take().unwrap(),
            BufReader::new(child.stdout.take().unwrap()),
        );
        Go { child, input, output }
    }

    /// Sends a command and returns its output.
    pub fn ask(&mut self, command: &str) -> Vec<String> {
        self.input.write_all(format!("{command}\n").as_bytes()).unwrap();
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            assert!(
                self.output.read_line(&mut line).unwrap() > 0,
                "the oracle ended at {command:?}"
            );
            let line = line.trim_end();
            if line == "." {
                return lines;
            }
            lines.push(line.to_owned());
        }
    }
}

impl Drop for Go {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
