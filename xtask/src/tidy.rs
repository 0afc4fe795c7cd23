//! Lints the source tree. It enforces the layering and the other rules in ARCHITECTURE.md, requires module docs, and
//! rejects test files that would never run and markers of unfinished work. `cargo test -p xtask tidy` runs it.

mod bug_history;
mod layers;
mod module_cycles;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{output, root};
use layers::Crate;
use module_cycles::Imports;

/// A rule that bans certain words from the code in some folders.
struct Absence {
    folders: &'static [&'static str],
    /// Directories that the rule does not cover.
    except: &'static [&'static str],
    words: &'static [&'static str],
    reason: &'static str,
}

/// The directories whose code must be deterministic. They include all crates that the simulator runs.
const DETERMINISTIC: &[&str] = &[
    "crates/base/",
    "crates/storage/",
    "crates/core/",
    "crates/net/http2/",
    "crates/net/tls/",
    "crates/ops/cluster/auto-cluster/",
    "crates/ops/cluster/fence/",
    "crates/ops/cluster/quorum/",
    "crates/ops/web/console-values/",
    "crates/ops/web/usage-stats/",
];

const ABSENCES: &[Absence] = &[
    Absence {
        folders: DETERMINISTIC,
        // `zap.rs` is exempt because it only formats a `SystemTime` that it is given, and never reads the clock.
        except: &[
            "crates/base/logging/",
            "crates/base/failpoint/",
            "crates/base/gocompat/src/zap.rs",
        ],
        words: &[
            "tokio",
            "TcpListener",
            "TcpStream",
            "UdpSocket",
            "UnixStream",
            "thread::spawn",
            "thread::sleep",
            "std::thread",
            "SystemTime",
            "time::Instant",
            "Instant::now",
            "fastrand",
            "rand::",
        ],
        reason: "this crate must not use tokio, sockets, threads, the clock or randomness",
    },
    Absence {
        folders: &["crates/programs/server/src/requests/services"],
        except: &[],
        words: &["tonic", "hyper", "http2::", "tokio"],
        reason: "service files do not name what carries gRPC",
    },
    Absence {
        folders: &["crates/core/raft/src"],
        except: &[],
        words: &["etcdserverpb", "mvcc", "bbolt"],
        reason: "`raft` knows nothing of etcd's store",
    },
    Absence {
        folders: &["crates/ops/web/console/src/keys"],
        except: &["crates/ops/web/console/src/keys/store.rs"],
        words: &[".view", "mvcc::", "Method::Range", "Method::Txn", "revealed("],
        reason: "handlers read keys only through `Store`, which checks permissions and masks values",
    },
    Absence {
        folders: &["crates/programs/cli/src"],
        // `output.rs` only finds out whether a file is one of the standard streams.
        except: &[
            "crates/programs/cli/src/screen.rs",
            "crates/programs/cli/src/output.rs",
        ],
        words: &[
            "::stdout",
            "::stderr",
            " stdout()",
            " stderr()",
            "(stdout()",
            "(stderr()",
            "print!(",
            "println!(",
        ],
        reason: "commands print only through `screen`, which escapes what could control a terminal",
    },
    Absence {
        folders: &["crates/core/state-machine/src"],
        except: &[],
        words: &["disk::", "std::fs"],
        reason: "`state-machine` never reads a file",
    },
    Absence {
        folders: &["crates/storage/bbolt/src", "crates/storage/wal/src"],
        except: &[],
        words: &["mvccpb", "mvcc::"],
        reason: "`bbolt` and `wal` know nothing of keys and revisions of the store",
    },
    Absence {
        folders: &["crates/storage/mvcc/src"],
        // The `alarm` bucket stores an `etcdserverpb` message.
        except: &["crates/storage/mvcc/src/schema"],
        words: &["etcdserverpb"],
        reason: "wire types of clients and peers do not reach `mvcc`",
    },
    Absence {
        folders: &["crates/"],
        except: &[
            "crates/base/disk/",
            "crates/programs/mainstay/src/allocator.rs",
            "crates/programs/mainstay/src/name_service.rs",
        ],
        words: &["unsafe {", "unsafe fn", "unsafe impl"],
        reason: "only `disk` and the settings of the C library have `unsafe`",
    },
];

const UNFINISHED: &[&str] = &["TODO", "FIXME", "XXX", "todo!(", "unimplemented!(", "dbg!("];

/// The largest number of code lines in a file, without its tests.
const LINES_MAX: usize = 1200;

fn violations(root: &Path) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    let mut files = Vec::new();
    collect(&root.join("crates"), &mut files)?;
    let mut imports = Imports::default();
    for path in files
        .iter()
        .filter(|path| path.extension().is_some_and(|end| end == "rs"))
    {
        let name = path.strip_prefix(root).unwrap_or(path).display().to_string();
        let text = fs::read_to_string(path).map_err(|error| format!("{name}: {error}"))?;
        check_file(&name, &text, &mut found);
        if is_orphaned_test(path) {
            found.push(format!(
                "{name}: never runs, because tests/main.rs does not declare it"
            ));
        }
        imports.add(&name, code(&name, &text));
    }
    found.extend(imports.cycles());
    let map = fs::read_to_string(root.join("ARCHITECTURE.md"))
        .map_err(|error| format!("ARCHITECTURE.md: {error}"))?;
    let mut crates = BTreeMap::new();
    for path in files.iter().filter(|path| path.ends_with("Cargo.toml")) {
        let folder = path
            .parent()
            .and_then(|dir| dir.strip_prefix(root.join("crates")).ok());
        let mut folders = folder
            .into_iter()
            .flatten()
            .map(|name| name.display().to_string());
        let layer = folders.next().unwrap_or_default();
        let name = folders.next_back().unwrap_or_default();
        if !map.contains(&format!("| `{name}` |")) {
            found.push(format!("ARCHITECTURE.md has no row for the crate `{name}`"));
        }
        let manifest = fs::read_to_string(path).map_err(|error| format!("{name}: {error}"))?;
        crates.insert(name, Crate { layer, manifest });
    }
    found.extend(layers::violations(&crates));
    check_references(&map, &mut found, |path| {
        let of_crate = fs::read_to_string(root.join("crates").join(path));
        of_crate.or_else(|_| fs::read_to_string(root.join(path))).ok()
    });
    found.extend(bug_history::violations(root)?);
    found.extend(crate::mutants::violations(root, bug_history::PAGE));
    found.sort();
    Ok(found)
}

/// Whether this file is next to a `tests/main.rs` that does not declare it, so that Cargo would silently ignore it.
fn is_orphaned_test(path: &Path) -> bool {
    let name = path.file_stem().unwrap_or_default().display().to_string();
    let is_module = name != "main" && path.parent().is_some_and(|dir| dir.ends_with("tests"));
    is_module
        && fs::read_to_string(path.with_file_name("main.rs"))
            .is_ok_and(|main| !main.contains(&format!("mod {name};")))
}

/// Checks that each `path.rs` and `path.rs::function` in ARCHITECTURE.md exists.
fn check_references(map: &str, found: &mut Vec<String>, read: impl Fn(&str) -> Option<String>) {
    for reference in map.lines().flat_map(|line| line.split('`').skip(1).step_by(2)) {
        let (path, function) = reference.split_once("::").unwrap_or((reference, ""));
        if !path.ends_with(".rs") || !path.contains('/') {
            continue;
        }
        let exists = read(path).is_some_and(|text| {
            function.is_empty()
                || text.contains(&format!("fn {function}("))
                || text.contains(&format!("fn {function}<"))
        });
        if !exists {
            found.push(format!(
                "ARCHITECTURE.md names `{reference}`, which does not exist"
            ));
        }
    }
}

/// Adds all files below a directory.
fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> Result<(), String> {
    let entries = fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}

fn check_file(name: &str, text: &str, found: &mut Vec<String>) {
    let code = code(name, text);
    for absence in ABSENCES {
        let within = |folders: &[&str]| folders.iter().any(|folder| name.starts_with(folder));
        if !name.contains("/src/") || !within(absence.folders) || within(absence.except) {
            continue;
        }
        for (number, line) in code.lines().enumerate() {
            let line = line.split("//").next().unwrap_or_default();
            if let Some(word) = absence.words.iter().find(|word| line.contains(**word)) {
                found.push(format!(
                    "{name}:{}: names `{word}`: {}",
                    number + 1,
                    absence.reason
                ));
            }
        }
    }
    for (number, line) in text.lines().enumerate() {
        if let Some(word) = UNFINISHED.iter().find(|word| line.contains(**word)) {
            found.push(format!("{name}:{}: `{word}` marks unfinished work", number + 1));
        }
    }
    if name.contains("/src/") && !text.starts_with("//!") {
        found.push(format!("{name}: has no module header (`//! ...`)"));
    }
    let lines = code.lines().count();
    if lines > LINES_MAX {
        found.push(format!(
            "{name}: {lines} lines of code are too many (at most {LINES_MAX})"
        ));
    }
}

/// The part of a file before its unit tests, or nothing if it is a test file.
fn code<'a>(name: &str, text: &'a str) -> &'a str {
    if name.contains("/tests/") || name.ends_with("/tests.rs") {
        return "";
    }
    // A declaration such as `mod tests;` can be at the top of a file, so only a module with a body counts.
    let mut modules = text.match_indices("#[cfg(test)]\n").map(|(at, _)| at);
    let is_inline = |at: &usize| {
        text[*at..]
            .lines()
            .nth(1)
            .is_some_and(|line| line.contains("mod ") && line.ends_with('{'))
    };
    modules.find(is_inline).map_or(text, |end| &text[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_is_tidy() {
        assert_eq!(violations(&root()), Ok(Vec::new()));
    }

    /// If a dev-dependency turns on another feature of a crate that the product uses, `cargo test` has to compile that
    /// crate again, and everything that depends on it.
    #[test]
    fn cargo_test_can_reuse_the_build_of_cargo_run() {
        let crates = |edges: &str| {
            let mut tree = Command::new("cargo");
            tree.args(["tree", "--workspace", "--prefix=none", "--format={p} {f}", edges]);
            let tree = output(tree.current_dir(root())).expect("Cargo lists the crates");
            BTreeSet::from_iter(tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()))
        };
        let of_tests = crates("--edges=normal,build,dev");
        let rebuilt = &crates("--edges=normal,build") - &of_tests;
        assert_eq!(
            rebuilt,
            BTreeSet::new(),
            "the tests use these crates with more features"
        );
    }

    #[test]
    fn references_in_architecture_must_exist() {
        let read = |path: &str| (path == "a/src/b.rs").then(|| "fn one() {}\nfn two<T>() {}".to_owned());
        let map = "`a/src/b.rs`, `a/src/b.rs::one`, `a/src/b.rs::two`, `cargo test`\n`a/src/c.rs` `a/src/b.rs::three`";
        let mut found = Vec::new();
        check_references(map, &mut found, read);
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn violations_are_reported() {
        let check = |name: &str, text: &str| {
            let mut found = Vec::new();
            check_file(name, text, &mut found);
            found.len()
        };
        assert_eq!(
            check("crates/core/raft/src/a.rs", "//! A.\nuse std::time::Instant;"),
            1
        );
        assert_eq!(
            check("crates/core/raft/src/a.rs", "//! A.\n// not std::thread"),
            0
        );
        assert_eq!(
            check(
                "crates/core/raft/src/a.rs",
                "//! A.\n#[cfg(test)]\nmod tests {\nuse std::thread; }"
            ),
            0
        );
        assert_eq!(
            check(
                "crates/programs/server/src/requests/services/kv.rs",
                "//! A.\nuse tokio::io;"
            ),
            1
        );
        assert_eq!(
            check("crates/programs/server/src/front.rs", "//! A.\nuse tokio::io;"),
            0
        );
        assert_eq!(check("crates/storage/wal/src/a.rs", "fn a() {}"), 1);
        let declared = "//! A.\n#[cfg(test)]\nmod tests;\nuse std::thread;";
        assert_eq!(check("crates/storage/wal/src/a.rs", declared), 1);
        assert_eq!(check("crates/storage/wal/src/a.rs", "//! A.\n// TODO later"), 1);
        assert_eq!(check("crates/storage/wal/src/a.rs", "//! A.\nunsafe { x() }"), 1);
        assert_eq!(check("crates/base/disk/src/a.rs", "//! A.\nunsafe { x() }"), 0);
    }
}
