//! Finds PostgreSQL's server programs, which most distributions keep outside of PATH.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// Where packages install each major version: a directory, and the text before the version in its subdirectories' names.
const VERSIONED: [(&str, &str); 5] = [
    ("/usr/lib/postgresql", ""),
    ("/usr", "pgsql-"),
    ("/usr/libexec", "postgresql"),
    ("/opt/homebrew/opt", "postgresql@"),
    ("/usr/local/opt", "postgresql@"),
];

/// Returns the directory with `initdb` and `postgres`: the one that `MAINSTAY_POSTGRES_BIN` names, or else the first in
/// PATH, or else the newest version that a package manager has installed.
pub fn find_programs() -> io::Result<PathBuf> {
    let not_found = |message: String| io::Error::new(io::ErrorKind::NotFound, message);
    if let Some(named) = env::var_os("MAINSTAY_POSTGRES_BIN").filter(|named| !named.is_empty()) {
        let named = std::path::absolute(named)?;
        return match has_programs(&named) {
            true => Ok(named),
            false => Err(not_found(format!(
                "MAINSTAY_POSTGRES_BIN is set to {}, but that directory doesn't contain initdb and postgres",
                named.display()
            ))),
        };
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let in_path = env::split_paths(&path).find(|dir| dir.is_absolute() && has_programs(dir));
    in_path.or_else(newest_installed).ok_or_else(|| {
        not_found(
            "PostgreSQL's programs initdb and postgres were not found. Install version 15 or later, for example with \
             `apt install postgresql`, `dnf install postgresql-server` or `brew install postgresql@18`, or set \
             MAINSTAY_POSTGRES_BIN to the directory that contains them"
                .to_owned(),
        )
    })
}

fn newest_installed() -> Option<PathBuf> {
    let versions = VERSIONED.iter().flat_map(|(parent, prefix)| {
        let entries = fs::read_dir(parent).into_iter().flatten().flatten();
        entries.filter_map(move |entry| {
            let version: u32 = entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()?;
            let bin = [entry.path().join("bin"), entry.path()];
            Some((version, bin.into_iter().find(|dir| has_programs(dir))?))
        })
    });
    versions.max().map(|(_, dir)| dir)
}

fn has_programs(dir: &Path) -> bool {
    ["initdb", "postgres"].iter().all(|name| dir.join(name).is_file())
}
