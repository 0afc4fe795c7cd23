//! Runs libFuzzer on the targets in `crates/testing/fuzz`, one at a time.
//!
//! Inputs and counts accumulate across runs in `target/fuzz/work`. The repository keeps a smaller corpus in
//! `crates/testing/fuzz/corpus`, with one file per target. In those files, each input is prefixed with its length as a
//! little-endian `u16`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{root, run, target};

/// These two limits keep the repository small, and the replay in `cargo test` short.
const CORPUS_BYTES_MAX: usize = 40_000;
const CORPUS_INPUTS_MAX: usize = 400;

#[derive(clap::Args)]
pub struct Options {
    /// How long to fuzz each target
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Update the inputs that the repository keeps
    #[arg(long)]
    save: bool,
    /// Names of files in crates/testing/fuzz/corpus; all of them by default
    targets: Vec<String>,
}

/// Fuzzes the named targets, or all targets if none are named. If fuzzing a target finds a bug, the remaining targets
/// still run before the error is returned.
pub fn run_all(options: &Options) -> Result<(), String> {
    let corpus = root().join("crates/testing/fuzz/corpus");
    let mut chosen: Vec<PathBuf> = options.targets.iter().map(|name| corpus.join(name)).collect();
    if let Some(unknown) = chosen.iter().find(|path| !path.is_file()) {
        return Err(format!("there is no fuzz target {}", unknown.display()));
    }
    if chosen.is_empty() {
        chosen = files_in(&corpus).map_err(|error| format!("{}: {error}", corpus.display()))?;
    }
    println!(
        "{:12} {:>12} {:>12} {:>8}",
        "target", "inputs", "in all runs", "edges"
    );
    let mut failures = Vec::new();
    for packed in chosen {
        let name = packed.file_name().unwrap_or_default().display().to_string();
        build(&name)?;
        let work = target().join("fuzz/work").join(&name);
        let fuzzer = Fuzzer { name, packed, work };
        let result = fuzzer
            .fuzz(options.seconds)
            .and_then(|()| if options.save { fuzzer.save() } else { Ok(()) });
        failures.extend(result.err().map(|error| format!("{}: {error}", fuzzer.name)));
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.join("\n"))
    }
}

/// Builds the fuzzer for one target. Only the first build is slow, because later targets just need relinking.
fn build(name: &str) -> Result<(), String> {
    run(Command::new("cargo")
        .args([
            "build",
            "--profile=test",
            "--package",
            "fuzz",
            "--features",
            "libfuzzer",
        ])
        .env("FUZZ_TARGET", name)
        .env("CARGO_TARGET_DIR", target().join("fuzz"))
        .env(
            "RUSTC_WORKSPACE_WRAPPER",
            root().join("crates/testing/fuzz/instrument.sh"),
        )
        .current_dir(root()))
}

struct Fuzzer {
    name: String,
    packed: PathBuf,
    work: PathBuf,
}

impl Fuzzer {
    fn fuzz(&self, seconds: u64) -> io::Result<()> {
        self.unpack()?;
        fs::create_dir_all(root().join("crates/testing/fuzz/findings"))?;
        let result = self.libfuzzer(&[
            &format!("-max_total_time={seconds}"),
            "-print_final_stats=1",
            "inputs",
        ]);
        let output = fs::read(self.work.join("output"))?;
        let output = String::from_utf8_lossy(&output);
        let last = |label| {
            output
                .rsplit_once(label)?
                .1
                .split_whitespace()
                .next()?
                .parse::<u64>()
                .ok()
        };
        let (inputs, edges) = (
            last("number_of_executed_units:").unwrap_or(0),
            last(" cov:").unwrap_or(0),
        );
        let before = fs::read_to_string(self.work.join("count")).unwrap_or_default();
        let total = before.parse().unwrap_or(0) + inputs;
        fs::write(self.work.join("count"), total.to_string())?;
        println!("{:12} {inputs:12} {total:12} {edges:8}", self.name);
        result
    }

    fn unpack(&self) -> io::Result<()> {
        fs::create_dir_all(self.work.join("inputs"))?;
        let packed = fs::read(&self.packed)?;
        let mut rest = &packed[..];
        while let Some((length, tail)) = rest.split_first_chunk() {
            let parts = tail.split_at_checked(u16::from_le_bytes(*length).into());
            let (input, tail) = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
            fs::write(self.work.join(format!("inputs/kept-{}", rest.len())), input)?;
            rest = tail;
        }
        Ok(())
    }

    /// Reduces the accumulated inputs to a minimal set that covers the same control-flow edges, and saves that set as
    /// the corpus. If it exceeds the corpus limits, the largest inputs are dropped.
    fn save(&self) -> io::Result<()> {
        let minimal = self.work.join("minimal");
        fs::create_dir_all(&minimal)?;
        self.libfuzzer(&["-set_cover_merge=1", "-use_counters=0", "minimal", "inputs"])?;
        let mut inputs = files_in(&minimal)?
            .iter()
            .map(fs::read)
            .collect::<io::Result<Vec<_>>>()?;
        inputs.sort_by_key(Vec::len);
        let mut packed = Vec::new();
        for input in inputs.iter().take(CORPUS_INPUTS_MAX) {
            if packed.len() + input.len() <= CORPUS_BYTES_MAX {
                packed.extend((input.len() as u16).to_le_bytes());
                packed.extend(input);
            }
        }
        fs::write(&self.packed, packed)?;
        fs::remove_dir_all(minimal)
    }

    fn libfuzzer(&self, args: &[&str]) -> io::Result<()> {
        let output = self.work.join("output");
        let status = Command::new(target().join("fuzz/debug/fuzz"))
            .args([
                "-max_len=2048",
                "-timeout=60",
                "-report_slow_units=60",
                "-reload=0",
            ])
            .arg(format!(
                "-artifact_prefix={}/crates/testing/fuzz/findings/{}-",
                root().display(),
                self.name
            ))
            .args(args)
            .current_dir(&self.work)
            .stderr(File::create(&output)?)
            .status()?;
        match status.success() {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "see {}; `cargo test -p fuzz findings` repeats the input",
                output.display()
            ))),
        }
    }
}

fn files_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files: Vec<_> = fs::read_dir(dir)?.flatten().map(|entry| entry.path()).collect();
    files.sort();
    Ok(files)
}
