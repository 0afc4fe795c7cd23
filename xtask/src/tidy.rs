//! Checks the rules of the source tree: the invariants of absence in ARCHITECTURE.md, module headers, marks of unfinished
//! work, and the rules for English in CONTRIBUTING.md.

use std::fs;
use std::path::{Path, PathBuf};

use crate::module_cycles::Imports;
use crate::{history, prose, root};

/// Words that the code of a crate must not use, and the reason.
struct Absence {
    folders: &'static [&'static str],
    /// Directories that the rule does not cover.
    except: &'static [&'static str],
    words: &'static [&'static str],
    reason: &'static str,
}

const BELOW_SERVER: &[&str] = &[
    "crates/base/api/src",
    "crates/storage/bbolt/src",
    "crates/base/disk/src",
    "crates/net/http2/src",
    "crates/core/member/src",
    "crates/storage/mvcc/src",
    "crates/core/raft/src",
    "crates/core/state-machine/src",
    "crates/net/tls/src",
    "crates/ops/usage-stats/src",
    "crates/ops/console-values/src",
    "crates/storage/wal/src",
];

const ABSENCES: &[Absence] = &[
    Absence {
        folders: BELOW_SERVER,
        except: &[],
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
        reason: "nothing below `server` uses tokio, sockets, threads, the time of day or randomness",
    },
    Absence {
        folders: &["crates/programs/server/src/services"],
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
        folders: &["crates/ops/console/src/keys"],
        except: &["crates/ops/console/src/keys/store.rs"],
        words: &[".view", "mvcc::", "Method::Range", "Method::Txn", "revealed("],
        reason: "handlers read keys only through `Store`, which checks permissions and masks values",
    },
    Absence {
        folders: &["crates/core/state-machine/src"],
        except: &[],
        words: &["disk::", "std::fs"],
        reason: "`state` never reads a file",
    },
    Absence {
        folders: &["crates/storage/bbolt/src", "crates/storage/wal/src"],
        except: &[],
        words: &["mvccpb", "mvcc::"],
        reason: "`bbolt` and `wal` know nothing of keys and revisions of the store",
    },
    Absence {
        folders: &["crates/storage/mvcc/src"],
        // The bucket `alarm` stores such a message.
        except: &["crates/storage/mvcc/src/schema"],
        words: &["etcdserverpb"],
        reason: "wire types of clients and peers do not reach `mvcc`",
    },
    Absence {
        folders: &[
            "crates/base/api/src",
            "crates/ops/backup/src",
            "crates/storage/bbolt/src",
            "crates/programs/cli/src",
            "crates/net/client/src",
            "crates/ops/backup-cloud/src",
            "crates/process/config/src",
            "crates/base/failpoint/src",
            "crates/base/gocompat/src",
            "crates/programs/proxy/src",
            "crates/net/http2/src",
            "crates/base/logging/src",
            "crates/programs/mainstay/src",
            "crates/core/member/src",
            "crates/storage/mvcc/src",
            "crates/core/raft/src",
            "crates/process/credentials/src",
            "crates/programs/server/src",
            "crates/net/listener/src",
            "crates/core/state-machine/src",
            "crates/programs/proxy/src",
            "crates/process/otlp/src",
            "crates/net/tls/src",
            "crates/net/rafthttp/src",
            "crates/storage/wal/src",
        ],
        except: &[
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

/// Checks the whole tree. The error lists every violation.
pub fn run() -> Result<(), String> {
    let violations = violations(&root())?;
    if violations.is_empty() {
        return Ok(());
    }
    Err(format!("tidy:\n  {}", violations.join("\n  ")))
}

fn violations(root: &Path) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    let mut files = Vec::new();
    for top in ["crates", "docs", "interop", "xtask"] {
        collect(&root.join(top), &mut files)?;
    }
    let top = fs::read_dir(root).map_err(|error| format!("{}: {error}", root.display()))?;
    let top = top.flatten().map(|entry| entry.path());
    files.extend(top.filter(|path| path.is_file() && prose::marker(path).is_some()));
    let mut imports = Imports::default();
    for path in files {
        let name = path.strip_prefix(root).unwrap_or(&path).display().to_string();
        let text = fs::read_to_string(&path).map_err(|error| format!("{name}: {error}"))?;
        check_file(&name, &text, &mut found);
        imports.add(&name, code(&name, &text));
    }
    found.extend(imports.cycles());
    let map = fs::read_to_string(root.join("ARCHITECTURE.md"))
        .map_err(|error| format!("ARCHITECTURE.md: {error}"))?;
    let crates = fs::read_dir(root.join("crates")).map_err(|error| format!("crates: {error}"))?;
    let names: Vec<String> = crates
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    for name in &names {
        let manifest = root.join("crates").join(name).join("Cargo.toml");
        let manifest = fs::read_to_string(&manifest).map_err(|error| format!("{name}: {error}"))?;
        check_map(&map, name, &used_crates(&manifest, &names), &mut found);
    }
    check_references(&map, &mut found, |path| {
        let of_crate = fs::read_to_string(root.join("crates").join(path));
        of_crate.or_else(|_| fs::read_to_string(root.join(path))).ok()
    });
    found.extend(history::violations(root)?);
    found.extend(crate::mutants::violations(root));
    found.sort();
    Ok(found)
}

/// The workspace crates that a manifest lists under `[dependencies]`, sorted.
fn used_crates(manifest: &str, crates: &[String]) -> Vec<String> {
    let section = manifest
        .split("\n[")
        .find(|part| part.starts_with("dependencies]"));
    let names = section.unwrap_or_default().lines().map(|line| {
        let end = line.find(|c: char| !c.is_alphanumeric() && c != '_' && c != '-');
        line[..end.unwrap_or(line.len())].to_owned()
    });
    let mut used: Vec<String> = names.filter(|name| crates.contains(name)).collect();
    used.sort();
    used
}

/// Checks the row of a crate in the table of ARCHITECTURE.md. The last column must list the crates that it uses.
fn check_map(map: &str, name: &str, used: &[String], found: &mut Vec<String>) {
    let Some(row) = map
        .lines()
        .find(|line| line.starts_with(&format!("| `{name}` |")))
    else {
        found.push(format!("ARCHITECTURE.md has no row for the crate `{name}`"));
        return;
    };
    let expected = if used.is_empty() {
        "–".to_owned()
    } else {
        used.join(", ")
    };
    if !row.ends_with(&format!("| {expected} |")) {
        found.push(format!("ARCHITECTURE.md: the crate `{name}` uses {expected}"));
    }
}

/// Checks that each `path.rs` and `path.rs::function` in ARCHITECTURE.md exists.
fn check_references(map: &str, found: &mut Vec<String>, read: impl Fn(&str) -> Option<String>) {
    for reference in map.lines().flat_map(|line| line.split('`').skip(1).step_by(2)) {
        let (path, function) = reference.split_once("::").unwrap_or((reference, ""));
        if !path.ends_with(".rs") {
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

/// Adds all source files and documents below a directory.
fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> Result<(), String> {
    let entries = fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if prose::marker(&path).is_some() {
            files.push(path);
        }
    }
    Ok(())
}

fn check_file(name: &str, text: &str, found: &mut Vec<String>) {
    found.extend(prose::violations(name, text));
    if !name.starts_with("crates/") || !name.ends_with(".rs") {
        return;
    }
    let code = code(name, text);
    for absence in ABSENCES {
        let within = |folders: &[&str]| folders.iter().any(|folder| name.starts_with(folder));
        if !within(absence.folders) || within(absence.except) {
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

/// The part of a file before its unit tests. Empty if the whole file has tests.
fn code<'a>(name: &str, text: &'a str) -> &'a str {
    if name.contains("/tests/") || name.ends_with("/tests.rs") {
        return "";
    }
    text.find("#[cfg(test)]\nmod ").map_or(text, |end| &text[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_is_tidy() {
        assert_eq!(violations(&root()), Ok(Vec::new()));
    }

    #[test]
    fn architecture_lists_each_crate_and_its_dependencies() {
        let crates = ["api", "disk", "wal"].map(str::to_owned);
        let manifest = "[package]\nname = \"wal\"\n\n[dependencies]\ndisk.workspace = true\napi = { workspace = true }\n\
                        bytes.workspace = true\n\n[dev-dependencies]\nwal.workspace = true\n";
        let used = used_crates(manifest, &crates);
        assert_eq!(used, ["api", "disk"]);
        for (row, violations) in [
            ("| `wal` | the log | api, disk |", 0),
            ("| `wal` | the log | disk |", 1),
            ("| `mvcc` | the store | api, disk |", 1),
        ] {
            let mut found = Vec::new();
            check_map(row, "wal", &used, &mut found);
            assert_eq!(found.len(), violations, "{row}");
        }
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
                "//! A.\n#[cfg(test)]\nmod tests { use std::thread; }"
            ),
            0
        );
        assert_eq!(
            check(
                "crates/programs/server/src/services/kv.rs",
                "//! A.\nuse tokio::io;"
            ),
            1
        );
        assert_eq!(
            check("crates/programs/server/src/front.rs", "//! A.\nuse tokio::io;"),
            0
        );
        assert_eq!(check("crates/storage/wal/src/a.rs", "fn a() {}"), 1);
        assert_eq!(check("crates/storage/wal/src/a.rs", "//! A.\n// TODO later"), 1);
        assert_eq!(check("crates/storage/wal/src/a.rs", "//! A.\nunsafe { x() }"), 1);
        assert_eq!(check("crates/base/disk/src/a.rs", "//! A.\nunsafe { x() }"), 0);
        assert_eq!(
            check("crates/storage/wal/src/a.rs", "//! What is written is synced."),
            1
        );
        assert_eq!(check("docs/a.md", "Nobody syncs the file."), 1);
    }
}
