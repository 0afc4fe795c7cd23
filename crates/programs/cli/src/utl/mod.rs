//! `etcdutl`, which works directly on snapshots and on the files of a stopped member. This module has the command
//! table, the small commands (`snapshot status`, `hashkv` and `defrag`) and the shared code for opening a data file.
//! The larger commands are in the submodules.

pub(crate) mod check;
mod inspect;
mod migrate;
pub(crate) mod restore;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::version::Version;
use bbolt::{Db, Options};
use disk::{Disk, RealDisk};
use mvcc::schema;
use recovery::snapshot::{self, SnapshotFile};
use serde_json::json;
use types::Revision;

use crate::completion::COMPLETION;
use crate::flags::{Command, Flag, Kind, Parsed, WRITE_OUT, command, flag, text_flag};
use crate::progress::Progress;
use crate::text::{duration, human_bytes};
use crate::{Cause, EXIT_BAD_FEATURE, EXIT_ERROR, Failure, json, log, table};

pub(crate) const FLAGS: &[Flag] = &[
    WRITE_OUT,
    flag(
        "timeout",
        Kind::Duration,
        "10s",
        "How long to wait if another process has locked the data file, or 0 to wait forever",
    ),
];

pub(crate) const COMMANDS: &[Command] = &[
    check::CHECK,
    inspect::INSPECT,
    DEFRAG,
    STATUS,
    restore::RESTORE,
    HASHKV,
    migrate::MIGRATE,
    COMPLETION,
    VERSION,
];

pub(crate) const STATUS: Command = command(
    &["snapshot", "status"],
    "<filename>",
    "Verifies a snapshot file and prints its hash, revision, key count and size",
);
const HASHKV: Command = command(
    &["hashkv"],
    "<filename>",
    "Prints a hash of the keys and their history in a snapshot or data file",
)
.flags(&[flag(
    "rev",
    Kind::Int,
    "0",
    "Hash the history up to this revision (default: the latest)",
)]);
const DEFRAG: Command = command(
    &["defrag"],
    "--data-dir <directory>",
    "Rewrites a stopped member's data file without its free space",
)
.flags(&[text_flag("data-dir", "The member's data directory (required)")]);
const VERSION: Command = command(
    &["version"],
    "",
    "Prints the etcdutl version that this tool is compatible with",
);

/// Runs a parsed command. `etcdctl` also calls this, for the offline commands that it had in 3.5.
pub(crate) fn execute(program: &str, parsed: &Parsed) -> Result<(), Failure> {
    let done = match parsed.command.path {
        ["snapshot", "status"] => status(parsed),
        ["snapshot", "restore"] => restore::restore(parsed),
        ["hashkv"] => hashkv(parsed),
        ["defrag"] => defrag(parsed),
        ["migrate"] => migrate::migrate(parsed),
        ["check"] => check::check(parsed),
        ["inspect"] => inspect::inspect(parsed),
        path => Err(failed(format!("no command {path:?}"))),
    };
    done.map_err(|failure| failure.with_help(program, &parsed.command))
}

/// Turns any error into a `Failure` with the same message.
fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(EXIT_ERROR, error.to_string())
}

/// Opens a data file without changing or creating it.
fn open_for_reading(parsed: &Parsed, path: &str) -> Result<Db, Failure> {
    if !Path::new(path).exists() {
        return Err(failed(format!("stat {path}: no such file or directory")));
    }
    let options = Options {
        read_only: true,
        ..Options::default()
    };
    open_waiting(parsed, Path::new(path), options)
}

/// Opens a snapshot or a data file, and verifies the snapshot's hash as `snapshot restore` would. We have to check the
/// hash here too, because scripts take a successful exit as proof that a backup is good.
fn open_snapshot(parsed: &Parsed, path: &str) -> Result<Db, Failure> {
    let source = Path::new(path);
    if !source.exists() {
        return Err(failed(format!("stat {path}: no such file or directory")));
    }
    let file = SnapshotFile::open(source, &std::env::temp_dir())?;
    let db =
        open_for_reading(parsed, &file.path.to_string_lossy()).map_err(|failure| match failure.cause {
            Cause::DamagedFile => failure.with_tip(recovery::NOT_A_SNAPSHOT),
            _ => failure,
        })?;
    let mut progress = Progress::of_bytes("reading", 0);
    snapshot::verify(source, &file, &mut |done, total| progress.set(done, total))?;
    Ok(db)
}

/// The pause between two attempts to lock a file (bbolt: flockRetryTimeout).
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Opens a data file, waiting while another process holds its lock. Waits for at most `--timeout`, or forever if that
/// is 0.
fn open_waiting(parsed: &Parsed, path: &Path, options: Options) -> Result<Db, Failure> {
    let disk: Arc<dyn Disk> = RealDisk::shared();
    let start = Instant::now();
    let timeout = parsed.duration("timeout");
    let mut has_waited = false;
    loop {
        match Db::open(&disk, path, options.clone()) {
            Err(bbolt::Error::Locked { file })
                if timeout.is_zero() || start.elapsed() + LOCK_PAUSE < timeout =>
            {
                if !std::mem::replace(&mut has_waited, true) {
                    let user = disk::user_of(&file).unwrap_or_else(|| "another process".to_owned());
                    let limit = match timeout.is_zero() {
                        true => String::new(),
                        false => format!(" for up to {}", duration(timeout)),
                    };
                    note!(
                        "{} is in use by {user}; waiting{limit} until it is free",
                        file.display()
                    );
                }
                std::thread::sleep(LOCK_PAUSE);
            }
            Err(error @ bbolt::Error::Locked { .. }) => {
                return Err(failed(format!(
                    "{error}: stop the member that runs on it, or give --timeout more than {}",
                    duration(timeout)
                )));
            }
            Err(error) if error.is_damage() => {
                let tip = format!(
                    "if this is the data file of a member, {}",
                    recovery::check::REPAIR
                );
                return Err(failed(error).with_cause(Cause::DamagedFile).with_tip(tip));
            }
            done => return done.map_err(failed),
        }
    }
}

fn one_file<'a>(parsed: &'a Parsed, command: &str) -> Result<&'a str, Failure> {
    match parsed.args.as_slice() {
        [path] => Ok(path),
        _ => Err(Failure::bad_args(format!(
            "{command} requires exactly one argument"
        ))),
    }
}

/// Returns the command's arguments, or an error unless there are exactly `N` of them.
fn exactly<const N: usize>(parsed: &Parsed) -> Result<&[String; N], Failure> {
    let args = parsed.args.as_slice().try_into();
    args.map_err(|_| failed(format!("accepts {N} arg(s), received {}", parsed.args.len())))
}

/// Fails unless all the flags in `names` are set. The error lists the missing flags in the order of `names`, so pass
/// them in alphabetical order to match etcd's message.
fn require(parsed: &Parsed, names: &[&str]) -> Result<(), Failure> {
    let missing = names.iter().filter(|name| !parsed.given(name));
    let missing: Vec<String> = missing.map(|name| format!("{name:?}")).collect();
    match missing.is_empty() {
        true => Ok(()),
        false => Err(failed(format!("required flag(s) {} not set", missing.join(", ")))),
    }
}

fn status(parsed: &Parsed) -> Result<(), Failure> {
    let db = open_snapshot(parsed, one_file(parsed, "snapshot status")?)?;
    let violations = db.check();
    if !violations.is_empty() {
        let lines: Vec<String> = violations.iter().map(ToString::to_string).collect();
        return Err(failed(format!(
            "snapshot file integrity check failed. {} errors found.\n{}",
            violations.len(),
            lines.join("\n")
        )));
    }
    let snapshot = db.snapshot();
    let found = mvcc::status_of_file(&snapshot).map_err(failed)?;
    // Data files of 3.5 do not have a version, and etcd prints none either.
    let version = schema::storage_version(&snapshot).map_err(failed)?;
    let named = version.filter(|version| *version > Version::new(3, 5, 0));
    let version = named.map(|version| version.to_string()).unwrap_or_default();
    let size = snapshot.size();
    print(
        parsed,
        &[
            ("hash", format!("{:x}", found.hash)),
            ("revision", found.revision.to_string()),
            ("total keys", found.keys.to_string()),
            ("total size", human_bytes(size)),
            ("version", version.clone()),
        ],
        &[
            ("Hash", found.hash.to_string()),
            ("Revision", found.revision.to_string()),
            ("Keys", found.keys.to_string()),
            ("Size", size.to_string()),
            ("Version", version.clone()),
        ],
        &json!({
            "hash": found.hash,
            "revision": found.revision,
            "totalKey": found.keys,
            "totalSize": size,
            "version": version,
        }),
    )
}

fn hashkv(parsed: &Parsed) -> Result<(), Failure> {
    let [path] = exactly(parsed)?;
    let db = open_snapshot(parsed, path)?;
    let hash = mvcc::hash_kv_of_file(&db.snapshot(), Revision(parsed.int("rev")));
    // etcd adds this prefix to the errors of its store.
    let hash = hash.map_err(|error| failed(format!("mvcc: {error}")))?;
    print(
        parsed,
        &[
            ("hash", hash.hash.to_string()),
            ("hash revision", hash.revision.to_string()),
            ("compact revision", hash.compact_revision.to_string()),
        ],
        &[
            ("Hash", hash.hash.to_string()),
            ("Hash revision", hash.revision.to_string()),
            ("Compact revision", hash.compact_revision.to_string()),
        ],
        &json!({"hash": hash.hash, "hashRevision": hash.revision, "compactRevision": hash.compact_revision}),
    )
}

/// Prints a result as a row, as fields, or as JSON.
fn print(
    parsed: &Parsed,
    row: &[(&str, String)],
    fields: &[(&str, String)],
    shown: &serde_json::Value,
) -> Result<(), Failure> {
    let cells: Vec<String> = row.iter().map(|(_, cell)| cell.clone()).collect();
    match parsed.text("write-out") {
        "simple" => say!("{}", cells.join(", ")),
        "json" => say!("{}", json::line(shown)),
        "fields" => fields
            .iter()
            .for_each(|(name, value)| say!("\"{name}\" : {value}")),
        "table" => {
            let head: Vec<&str> = row.iter().map(|(name, _)| *name).collect();
            say!("{}", table::render(&head, &[cells]));
        }
        "protobuf" => {
            return Err(Failure::new(
                EXIT_BAD_FEATURE,
                "protobuf not supported as output format",
            ));
        }
        _ => return Err(Failure::unsupported_format()),
    }
    Ok(())
}

/// Copies the data file without its free pages, and then replaces the original with the copy.
fn defrag(parsed: &Parsed) -> Result<(), Failure> {
    let dir = parsed.text("data-dir");
    if dir.is_empty() {
        return Err(failed("required flag(s) \"data-dir\" not set"));
    }
    let wrap = |failure: Failure| failure.wrapped(&format!("Failed to defragment etcd data[{dir}] ("), ")");
    defrag_dir(parsed, Path::new(dir)).map_err(wrap)
}

fn defrag_dir(parsed: &Parsed, dir: &Path) -> Result<(), Failure> {
    let disk: Arc<dyn Disk> = RealDisk::shared();
    let snap_dir = dir.join("member").join("snap");
    let path = snap_dir.join("db");
    if !path.exists() {
        let path = path.display();
        return Err(failed(format!("stat {path}: no such file or directory")));
    }
    let db = open_waiting(parsed, &path, Options::default())?;
    // Remove the temporary files of an earlier run that was killed. Otherwise their contents could end up in our copy.
    // No member can be using these files, because we hold the data file's lock.
    wal::snapfile::remove_leftovers(&*disk, &snap_dir).map_err(failed)?;
    let start = Instant::now();
    let before = (db.size(), db.size_in_use());
    log::info(
        "defragmenting",
        &[
            ("path", json!(path.display().to_string())),
            ("current-db-size-bytes", json!(before.0)),
            ("current-db-size", json!(human_bytes(before.0))),
            ("current-db-size-in-use-bytes", json!(before.1)),
            ("current-db-size-in-use", json!(human_bytes(before.1))),
        ],
    );
    let copy = snap_dir.join(format!("db.tmp.{}", std::process::id()));
    let outcome = copy_to(&disk, &db, &copy).and_then(|after| {
        // The member couldn't open a file that belongs to root. Other users may not give a file away.
        std::fs::set_permissions(&copy, path.metadata()?.permissions())?;
        if let Err(error) = disk::Owner::of(&path)?.give_path(&copy)
            && error.kind() != ErrorKind::PermissionDenied
        {
            return Err(error.into());
        }
        disk.rename(&copy, &path)?;
        disk.sync_dir(&snap_dir)?;
        Ok(after)
    });
    if outcome.is_err() {
        let _ = disk.remove_file(&copy);
    }
    let after = outcome?;
    log::info(
        "finished defragmenting directory",
        &[
            ("path", json!(path.display().to_string())),
            (
                "current-db-size-bytes-diff",
                json!(after.0 as i64 - before.0 as i64),
            ),
            ("current-db-size-bytes", json!(after.0)),
            ("current-db-size", json!(human_bytes(after.0))),
            (
                "current-db-size-in-use-bytes-diff",
                json!(after.1 as i64 - before.1 as i64),
            ),
            ("current-db-size-in-use-bytes", json!(after.1)),
            ("current-db-size-in-use", json!(human_bytes(after.1))),
            ("took", json!(duration(start.elapsed()))),
        ],
    );
    Ok(())
}

fn copy_to(disk: &Arc<dyn Disk>, db: &Db, path: &Path) -> Result<(u64, u64), Failure> {
    let options = Options {
        page_size: Some(db.page_size()),
        ..Options::default()
    };
    let copy = Db::open(disk, path, options).map_err(failed)?;
    let mut progress = Progress::of_bytes("copying", db.size_in_use());
    bbolt::compact(&db.snapshot(), &copy, &mut |bytes| progress.add(bytes)).map_err(failed)?;
    Ok((copy.size(), copy.size_in_use()))
}

#[cfg(test)]
mod tests {
    use bbolt::{Batch, Wait};
    use bytes::Bytes;

    use super::*;

    fn write(path: &Path, key: &'static str) {
        let db = Db::open(&RealDisk::shared(), path, Options::default()).unwrap();
        let mut batch = Batch::new();
        batch.create_bucket(b"key");
        batch.put(b"key", Bytes::from(key), Bytes::from("value"));
        db.commit(&batch).unwrap();
    }

    #[test]
    fn a_copy_of_a_killed_run_is_not_reused() {
        let dir = tempfile::tempdir().unwrap();
        let snap_dir = dir.path().join("member/snap");
        std::fs::create_dir_all(&snap_dir).unwrap();
        write(&snap_dir.join("db"), "a");
        // Leave a temporary file with our own process ID in its name. A killed run can leave such a file in a
        // container, where every run may have the same process ID.
        let leftover = snap_dir.join(format!("db.tmp.{}", std::process::id()));
        write(&leftover, "b");

        let args = ["defrag", "--data-dir", dir.path().to_str().unwrap()].map(String::from);
        crate::tools::run_etcdutl("etcdutl", &args).unwrap();

        let db = Db::open(&RealDisk::shared(), &snap_dir.join("db"), Options::default()).unwrap();
        let snapshot = db.snapshot();
        let mut cursor = snapshot.cursor(b"key", Wait::Block).unwrap();
        let (first, _) = cursor.first().unwrap().unwrap();
        assert_eq!(first, "a");
        assert!(cursor.next().unwrap().is_none());
        assert!(!leftover.exists());
    }
}
