//! Builds the Go programs that the tests need, above all the releases of etcd, and looks for newer releases.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::builder::PossibleValuesParser;

use crate::{absolute, output, root, run, target};

/// The release lines that Mainstay can replace.
const LINES: [&str; 3] = ["3.5", "3.6", CURRENT_LINE];
/// The newest release line that Mainstay can replace. Our test client and the bbolt tool are built along with it.
pub const CURRENT_LINE: &str = "3.7";
/// The next release line, of which only pre-releases exist. The long form of the interop tests needs it.
pub const NEXT_LINE: &str = "3.8";
/// Old patch releases that kubeadm 1.30 and 1.34 install. Only their servers are built.
const OF_KUBEADM: [&str; 2] = ["3.5.12", "3.6.5"];
/// The programs that the interop tests need in their usual form.
pub const USUAL: [&str; 9] = [
    CURRENT_LINE,
    "3.6",
    "3.5",
    OF_KUBEADM[0],
    OF_KUBEADM[1],
    "fake-gcs-server",
    "h2spec",
    "kine",
    "waltool",
];
/// The test programs of etcd's suites, by the names of their Go packages.
pub const SUITES: [&str; 3] = ["e2e", "common", "robustness"];

const SERVER: &str = "go.etcd.io/etcd/server/v3";
const PROGRAMS: [(&str, &str); 3] = [
    ("etcd", SERVER),
    ("etcdctl", "go.etcd.io/etcd/etcdctl/v3"),
    ("etcdutl", "go.etcd.io/etcd/etcdutl/v3"),
];

#[derive(clap::Args)]
pub struct Options {
    /// Build nothing, and fail if etcd has newer releases than those we test
    #[arg(long)]
    check: bool,
    /// The programs to build
    #[arg(conflicts_with = "check", default_value = CURRENT_LINE)]
    #[arg(value_parser = PossibleValuesParser::new(USUAL.into_iter().chain(SUITES).chain([NEXT_LINE, "benchmark", "kubernetes", "kwok"])))]
    programs: Vec<String>,
}

/// Runs `cargo xtask peers`.
pub fn run_all(options: &Options) -> Result<(), String> {
    match options.check {
        true => check(),
        false => options.programs.iter().try_for_each(|name| build(name)),
    }
}

/// Returns a directory that has these programs. If `MAINSTAY_PEERS` names one, we trust it and build nothing, which is
/// how `verify` keeps steps that run side by side from building the same program at once.
pub fn provide(programs: &[&str]) -> Result<PathBuf, String> {
    if let Some(provided) = std::env::var_os("MAINSTAY_PEERS") {
        return std::path::absolute(provided).map_err(|error| format!("MAINSTAY_PEERS: {error}"));
    }
    programs.iter().try_for_each(|name| build(name))?;
    Ok(directory())
}

/// The directory into which we build.
pub fn directory() -> PathBuf {
    target().join("peers")
}

/// Builds a program, or all those of a release line. Go leaves a program alone if it is up to date.
fn build(name: &str) -> Result<(), String> {
    let interop = root().join("interop");
    match name {
        "benchmark" => go_build(
            &interop.join("suites"),
            name,
            &["go.etcd.io/etcd/v3/tools/benchmark"],
        ),
        "fake-gcs-server" => go_build(&interop.join(name), name, &["."]),
        "h2spec" => go_build(
            &interop.join(name),
            name,
            &["github.com/summerwind/h2spec/cmd/h2spec"],
        ),
        "kine" => build_kine(),
        "kubernetes" => go_build(&interop.join(name), "kubernetes/", &["tool"]),
        "kwok" => go_build(&interop.join(name), name, &["tool"]),
        "waltool" => build_wal_tools(),
        _ if SUITES.contains(&name) => build_suite(name),
        CURRENT_LINE => {
            build_line(name)?;
            go_build(&interop.join("tool"), "tool", &["."])?;
            go_build(&interop.join("tool"), "bbolt", &["go.etcd.io/bbolt/cmd/bbolt"])
        }
        _ => build_line(name),
    }
}

fn build_line(line: &str) -> Result<(), String> {
    let count = if OF_KUBEADM.contains(&line) {
        1
    } else {
        PROGRAMS.len()
    };
    for (program, package) in PROGRAMS.into_iter().take(count) {
        go_build(&module(line), &format!("{line}/{program}"), &[package])?;
    }
    Ok(())
}

/// Builds kine, which offers a part of etcd's API on SQL databases.
fn build_kine() -> Result<(), String> {
    // Without cgo, kine uses a Go translation of SQLite, and needs no C libraries.
    run(go(&root().join("interop/kine"), "build")
        .arg("-o")
        .arg(directory().join("kine"))
        .arg("github.com/k3s-io/kine")
        .env("CGO_ENABLED", "0"))
    .map_err(|error| format!("{error}\nBuilding kine needs Go 1.27 or newer on the PATH."))
}

/// Builds the programs that read and write a WAL with etcd's own package.
fn build_wal_tools() -> Result<(), String> {
    let sources = root().join("crates/storage/wal/tests/go");
    let [main, v36, v37] =
        ["main.go", "v36.go", "v37.go"].map(|name| sources.join(name).display().to_string());
    go_build(&module("3.6"), "waltool-3.6", &[&main, &v36])?;
    go_build(&module("3.7"), "waltool-3.7", &["-tags=etcd37", &main, &v37])
}

fn build_suite(suite: &str) -> Result<(), String> {
    // The suites read files from this module without importing it, and may have no network when they run.
    module_folder(&root().join("interop/suites"), "go.etcd.io/etcd/v3")?;
    // Without this tag, the `common` suite wouldn't start real binaries.
    let tags = if suite == "common" { "e2e" } else { "" };
    let mut command = go(&root().join("interop/suites"), "test");
    if suite == "robustness" {
        command.arg("-modfile").arg(skip_alarm_lists()?);
    }
    run(command
        .args(["-c", "-tags", tags, "-o"])
        .arg(directory().join(format!("{suite}.test")))
        .arg(format!("go.etcd.io/etcd/tests/v3/{suite}")))
}

/// The robustness suite reads the members' WALs, and panics at any kind of entry that its own traffic doesn't cause.
/// Our members compare their data through requests to list the alarms, which change nothing. So we make a copy of the
/// suite that skips those, and return the `go.mod` that uses it.
fn skip_alarm_lists() -> Result<PathBuf, String> {
    const TESTS: &str = "go.etcd.io/etcd/tests/v3";
    const BEFORE: &str = "case raftReq.Put != nil:";
    const SKIP: &str =
        "case raftReq.Alarm != nil && raftReq.Alarm.Action == pb.AlarmRequest_GET: return nil, nil;";

    let module = root().join("interop/suites");
    let work = target().join("robustness");
    let copy = work.join("tests");
    let failed = |error: std::io::Error| format!("{}: {error}", work.display());
    copy_sources(&module_folder(&module, TESTS)?, &copy)?;

    let reader = copy.join("robustness/report/wal.go");
    let source = fs::read_to_string(&reader).map_err(failed)?;
    let Some((head, tail)) = source.split_once(BEFORE) else {
        return Err(format!("{} no longer has `{BEFORE}`", reader.display()));
    };
    fs::write(&reader, [head, SKIP, BEFORE, tail].concat()).map_err(failed)?;

    let requirements = fs::read_to_string(module.join("go.mod")).map_err(failed)?;
    let go_mod = work.join("go.mod");
    fs::write(
        &go_mod,
        format!("{requirements}\nreplace {TESTS} => \"{}\"\n", copy.display()),
    )
    .map_err(failed)?;
    fs::copy(module.join("go.sum"), work.join("go.sum")).map_err(failed)?;
    Ok(go_mod)
}

/// Replaces the directory `copy` with a writable copy of a module's folder, which Go keeps read-only.
pub fn copy_sources(folder: &Path, copy: &Path) -> Result<(), String> {
    let _ = fs::remove_dir_all(copy);
    fs::create_dir_all(copy).map_err(|error| format!("{}: {error}", copy.display()))?;
    run(Command::new("cp").arg("-r").arg(folder.join(".")).arg(copy))?;
    run(Command::new("chmod").args(["-R", "u+w"]).arg(copy))
}

fn go_build(module: &Path, program: &str, packages: &[&str]) -> Result<(), String> {
    let path = directory().join(program);
    if !path.exists() {
        eprintln!("building {} ...", path.display());
    }
    run(go(module, "build").arg("-o").arg(path).args(packages))
        .map_err(|error| format!("{error}\nThe interop tests need Go 1.27 or newer on the PATH."))
}

/// Prepares `go build` or `go test` in a module. All our builds use the same flags, so that they share Go's cache.
pub fn go(module: &Path, verb: &str) -> Command {
    let mut command = go_in(module);
    // Go's tools need less time if they write no debug information, and collect their garbage less often.
    command
        .args([
            verb,
            "-gcflags=all=-dwarf=false",
            "-ldflags=-w",
            "-buildvcs=false",
        ])
        .env("GOGC", "400");
    command
}

/// Prepares a call of Go in a module.
fn go_in(module: &Path) -> Command {
    let mut command = Command::new("go");
    command.current_dir(module).env("GOWORK", "off");
    command
}

/// The directory in which Go keeps a module that the `go.mod` in `within` names. Downloads the module if necessary.
pub fn module_folder(within: &Path, module: &str) -> Result<PathBuf, String> {
    let go = |args: &[&str]| output(go_in(within).args(args).arg(module));
    go(&["mod", "download"])?;
    absolute(Path::new(go(&["list", "-m", "-f", "{{.Dir}}"])?.trim()))
}

/// The directory of the Go module that pins the tested etcd release for a release line.
fn module(line: &str) -> PathBuf {
    root().join("interop/peers").join(line)
}

fn go_mod(line: &str) -> Result<String, String> {
    let path = module(line).join("go.mod");
    fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Compares the etcd releases that we test against with the list of all releases. Fails if any release line has a newer
/// release.
fn check() -> Result<(), String> {
    let released = released()?;
    let mut outdated = Vec::new();
    for line in LINES {
        let go_mod = go_mod(line)?;
        let tested =
            tested(&go_mod).ok_or_else(|| format!("interop/peers/{line}/go.mod requires no {SERVER}"))?;
        match newer(line, tested, &released) {
            Some(newest) => outdated.push(format!("etcd {newest} is out; the tests use {tested}")),
            None => println!("etcd {tested} is the newest release of {line}"),
        }
    }
    match outdated.is_empty() {
        true => Ok(()),
        false => Err(outdated.join("\n")),
    }
}

/// All releases of etcd that the Go module proxy lists.
fn released() -> Result<String, String> {
    let unreachable = |reason: &str| format!("the list of etcd's releases cannot be read: {}", reason.trim());
    let mut list = Command::new("go");
    list.args(["list", "-m", "-versions", SERVER]).current_dir(root());
    let text = output(&mut list).map_err(|error| unreachable(&error))?;
    // If Go can't reach a module proxy, it may print just the module's name without any versions.
    match text.split_whitespace().nth(1) {
        Some(_) => Ok(text),
        None => Err(unreachable("it is empty")),
    }
}

/// The version of the server that a `go.mod` file requires, without the `v`.
fn tested(go_mod: &str) -> Option<&str> {
    let required = go_mod.lines().find_map(|line| {
        let line = line.trim().trim_start_matches("require ");
        line.strip_prefix(SERVER)?.strip_prefix(" v")
    })?;
    required.split_whitespace().next()
}

/// The newest release of a line in the list, if it is newer than `tested`. Pre-releases do not count.
fn newer<'a>(line: &str, tested: &str, released: &'a str) -> Option<&'a str> {
    let patch = |version: &str| -> Option<u32> {
        let patch = version.strip_prefix(line)?.strip_prefix('.')?;
        patch.parse().ok()
    };
    let versions = released
        .split_whitespace()
        .filter_map(|word| word.strip_prefix('v'));
    let newest = versions.max_by_key(|version| patch(version))?;
    (patch(newest) > patch(tested)).then_some(newest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_release_of_the_same_line_is_reported() {
        let released =
            format!("{SERVER} v3.5.9 v3.5.36 v3.6.9 v3.6.10 v3.7.0-rc.0 v3.7.4 v3.7.5-rc.0 v3.8.0\n");
        assert_eq!(newer("3.5", "3.5.36", &released), None);
        assert_eq!(newer("3.6", "3.6.9", &released), Some("3.6.10"));
        assert_eq!(newer("3.7", "3.7.4", &released), None);
        assert_eq!(newer("3.7", "3.7.0-rc.0", &released), Some("3.7.4"));
        assert_eq!(newer("3.9", "3.9.1", &released), None);
    }

    #[test]
    fn each_release_line_has_a_tested_release() {
        for line in LINES {
            let go_mod = go_mod(line).expect("a module of each line");
            assert!(
                tested(&go_mod).expect("a version of etcd").starts_with(line),
                "{line}"
            );
        }
        assert_eq!(
            tested("require go.etcd.io/etcd/server/v3 v3.7.4 // indirect"),
            Some("3.7.4")
        );
        assert_eq!(tested("tool go.etcd.io/etcd/server/v3"), None);
    }
}
