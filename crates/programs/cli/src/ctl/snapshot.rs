//! The command `snapshot save`, which downloads a member's data file. The output file only appears under its final name
//! once it is complete.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use api::etcdserverpb as pb;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{Context, decode};
use crate::flags::{Command, command, switch};
use crate::ops::journal::kine;
use crate::progress::Progress;
use crate::text::{bytes, duration, of_system};
use crate::{EXIT_INTERRUPTED, Failure, log};
use client::Client;

pub(super) const SAVE: Command = command(
    &["snapshot", "save"],
    "<filename>",
    "Saves a snapshot of one member's data to a file",
)
.flags(&[switch(
    "from-kine",
    "The endpoint is kine, which has no snapshots. Build one from its keys, keeping their revisions",
)]);

/// The maximum number of symbolic links to follow, the same as in Linux.
const LINKS_MAX: usize = 40;

pub(super) async fn save(context: &Context) -> Result<(), Failure> {
    let [path] = context.args() else {
        return Err(Failure::bad_args("snapshot save expects one argument <filename>"));
    };
    let endpoints = context.endpoints();
    if endpoints.len() != 1 {
        return Err(Failure::new(
            EXIT_INTERRUPTED,
            format!(
                "snapshot must be requested to one selected node, not multiple [{}]",
                endpoints.join(" ")
            ),
        )
        .with_tip(format!(
            "ETCDCTL_ENDPOINTS={} {} snapshot save {path}",
            endpoints.first().map_or("HOST:PORT", String::as_str),
            context.program
        )));
    }
    let client = context.connect().await?;
    let mut output = Output::open(Path::new(path)).map_err(|failure| failure.with_code(EXIT_INTERRUPTED))?;
    let is_stream = output.is_stream();
    if !is_stream {
        let path = json!(output.path.display().to_string());
        log::json_info("created temporary db file", &[("path", path)]);
    }
    let saved = async {
        match context.parsed.is("from-kine") {
            true => kine::save(&client, &mut output).await.map(|()| String::new()),
            false => fetch_and_log(&client, &mut output, &endpoints[0]).await,
        }
    };
    // The transfer may take any time, so it has a timeout only if the user has set one.
    let saved = if context.parsed.given("command-timeout") {
        super::within(context.timeout(), saved).await
    } else {
        saved.await
    };
    let version = saved.and_then(|version| output.finish().map(|()| version));
    let version = version.map_err(|failure| match failure.text.ends_with(kine::NO_SNAPSHOTS) {
        true => failure.with_tip("if the server is kine, add --from-kine"),
        false => failure,
    });
    let version = version.map_err(|failure| failure.with_code(EXIT_INTERRUPTED))?;
    log::json_info("saved", &[("path", json!(path))]);
    if is_stream {
        // Print this to standard error. The snapshot may have been written to standard output, where any further text
        // would become part of it.
        note!("Snapshot saved at {path}");
        return Ok(());
    }
    say!("Snapshot saved at {path}");
    if !version.is_empty() {
        say!("Server version {version}");
    }
    Ok(())
}

/// Where the snapshot is written. Normally that is a temporary file, which is renamed to the destination once it is
/// complete. If the destination is a pipe or a device, we write to it directly, because the rename would replace it.
pub(crate) struct Output {
    pub(crate) file: File,
    pub(crate) path: PathBuf,
    /// The path to which the temporary file at `path` will be renamed, or `None` if we write directly to a stream.
    destination: Option<PathBuf>,
}

impl Output {
    pub(crate) fn open(given: &Path) -> Result<Output, Failure> {
        let destination = file_to_replace(given);
        let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        if destination
            .as_ref()
            .is_some_and(|path| path.ends_with("db") && File::open(path).is_ok_and(is_locked))
        {
            let text = format!("{} is the data file of a running member", given.display());
            return Err(Failure::new(EXIT_INTERRUPTED, text).with_tip("choose another file name"));
        }
        let path = match &destination {
            None => given.to_owned(),
            Some(resolved) => PathBuf::from(format!("{}.part", resolved.display())),
        };
        let name = path.display();
        let file = match destination {
            None => open_stream(&path),
            Some(_) => create_private(&path),
        };
        let file = file.map_err(|error| {
            let text = format!("could not open {name} (open {name}: {})", of_system(&error));
            Failure::new(EXIT_INTERRUPTED, text)
        })?;
        Ok(Output {
            file,
            path,
            destination,
        })
    }

    /// Like [`Output::open`], but refuses to replace a file.
    pub(crate) fn open_new(given: &Path) -> Result<Output, Failure> {
        let output = Output::open(given)?;
        match output.destination.as_ref().is_some_and(|path| path.exists()) {
            true => Err(Failure::new(
                crate::EXIT_ERROR,
                format!(
                    "{} exists, and may have data that this snapshot lacks",
                    given.display()
                ),
            )
            .with_tip("choose another file name")),
            false => Ok(output),
        }
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.destination.is_none()
    }

    /// Makes the snapshot durable under its final name.
    pub(crate) fn finish(mut self) -> Result<(), Failure> {
        match self.file.sync_all() {
            // Pipes and character devices have nothing to sync.
            Err(error) if self.destination.is_none() && error.kind() == std::io::ErrorKind::InvalidInput => {}
            synced => synced.map_err(|error| Failure::of_file(&self.path, &error))?,
        }
        let Some(destination) = self.destination.clone() else {
            return Ok(());
        };
        let failed = |error| Failure::of_file(&destination, &error);
        std::fs::rename(&self.path, &destination).map_err(failed)?;
        self.destination = None;
        match disk::sync_parent(
            &disk::RealDisk,
            &std::path::absolute(&destination).map_err(failed)?,
        ) {
            // Tolerate a directory that can't be synced: it may be write-only, or its file system may not support it.
            Err(error)
                if matches!(
                    error.kind(),
                    std::io::ErrorKind::PermissionDenied | std::io::ErrorKind::InvalidInput
                ) =>
            {
                Ok(())
            }
            synced => synced.map_err(failed),
        }
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if self.destination.is_some() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// The file that output to `given` replaces, or `None` for a stream: a pipe, a device, or a file that is already open.
pub(crate) fn file_to_replace(given: &Path) -> Option<PathBuf> {
    let mut is_stream = given.metadata().is_ok_and(|found| !found.is_file());
    // Follow symbolic links, so that we replace the file that a link points to and leave the link itself in place.
    let mut resolved = given.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = resolved.read_link() else { break };
        // Stop at a link that the kernel refuses to follow, such as one that another user planted in `/tmp`.
        if resolved
            .metadata()
            .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
        {
            break;
        }
        // A link through `/proc`, such as `/dev/stdout`, leads to an open file that may not have a name, so treat
        // it as a stream.
        is_stream |= disk::parent(&resolved)
            .canonicalize()
            .is_ok_and(|dir| dir.starts_with("/proc"));
        resolved.set_file_name("");
        resolved.push(target);
    }
    (!is_stream).then_some(resolved)
}

/// Opens a stream without losing what has been written to it.
pub(crate) fn open_stream(path: &Path) -> std::io::Result<File> {
    let wanted = path.metadata()?;
    // Share the position of our standard streams. Otherwise, later output to them would overwrite ours.
    for standard in [std::io::stdout().as_fd(), std::io::stderr().as_fd()] {
        let file = File::from(standard.try_clone_to_owned()?);
        if file
            .metadata()
            .is_ok_and(|found| (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()))
        {
            return Ok(file);
        }
    }
    OpenOptions::new().write(true).append(wanted.is_file()).open(path)
}

/// Creates and locks a new file that only its owner can read. An existing file at `path` is removed first, because it
/// may be readable by others, or be a link that somebody has planted in a shared directory such as `/tmp`.
fn create_private(path: &Path) -> std::io::Result<File> {
    let lock = |file: File| match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(std::io::Error::other("another 'snapshot save' is writing to it"))
        }
        _ => Ok(file),
    };
    if let Ok(found) = path.symlink_metadata() {
        let leftover = found.is_file().then(|| OpenOptions::new().write(true).open(path));
        let _locked = leftover.and_then(Result::ok).map(lock).transpose()?;
        std::fs::remove_file(path)?;
    }
    lock(
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?,
    )
}

/// Asks a member for its snapshot.
pub(crate) async fn request(client: &Client) -> Result<client::Stream, Failure> {
    let mut stream = client.stream("/etcdserverpb.Maintenance/Snapshot", &[]).await?;
    stream.send(&pb::SnapshotRequest {})?;
    stream.finish()?;
    Ok(stream)
}

/// [`fetch`] with the log lines of etcdctl. Returns the storage version.
async fn fetch_and_log(client: &Client, output: &mut Output, endpoint: &str) -> Result<String, Failure> {
    let start = Instant::now();
    log::json_info("fetching snapshot", &[("endpoint", json!(endpoint))]);
    let of_file = |error| Failure::of_file(&output.path, &error);
    let (size, version) = fetch(client, &mut output.file, of_file).await?;
    log::json_info(
        "fetched snapshot",
        &[
            ("endpoint", json!(endpoint)),
            ("size", json!(bytes(size))),
            ("took", json!(duration(start.elapsed()))),
            ("etcd-version", json!(version)),
        ],
    );
    Ok(version)
}

/// Writes the snapshot to `file`, and checks its hash. Returns its size, and the storage version in the response.
pub(crate) async fn fetch(
    client: &Client,
    file: &mut File,
    of_file: impl Fn(std::io::Error) -> Failure,
) -> Result<(u64, String), Failure> {
    // The stream ends with a 32-byte hash of everything before it. We hold the latest 32 bytes back in `tail`, so that
    // this hash isn't fed into our own `digest`.
    let (mut digest, mut tail) = (Sha256::new(), Vec::new());
    let mut stream = request(client).await?;
    let (mut size, mut version) = (0u64, String::new());
    let mut progress = Progress::of_bytes("saving", 0);
    while let Some(answer) = stream.next().await? {
        let chunk: pb::SnapshotResponse = decode(&answer)?;
        file.write_all(&chunk.blob).map_err(&of_file)?;
        tail.extend_from_slice(&chunk.blob);
        digest.update(tail.drain(..tail.len().saturating_sub(32)).as_slice());
        if size == 0 {
            version = chunk.version;
        }
        let length = chunk.blob.len() as u64;
        size += length;
        progress.set_total(size + chunk.remaining_bytes);
        progress.add(length);
    }
    drop(progress);
    if size % 512 != 32 {
        return Err(Failure::new(
            EXIT_INTERRUPTED,
            format!("sha256 checksum not found [bytes: {size}]"),
        ));
    }
    if digest.finalize()[..] != tail[..] {
        return Err(Failure::new(
            EXIT_INTERRUPTED,
            "the snapshot does not match its sha256 checksum",
        )
        .with_tip("it was damaged on its way, so try again or ask another member"));
    }
    Ok((size, version))
}
