//! The command `snapshot save`: stores the data file of a member. The file appears only when it is complete.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use api::etcdserverpb as pb;
use serde_json::json;

use super::{Context, decode};
use crate::flags::{Command, command};
use crate::progress::Progress;
use crate::text::{bytes, duration, of_system};
use crate::{EXIT_INTERRUPTED, Failure, log};
use client::Client;

pub(super) const SAVE: Command = command(
    &["snapshot", "save"],
    "<filename>",
    "Stores an etcd node backend snapshot to a given file",
);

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
    let part = PathBuf::from(format!("{path}.part"));
    let saved = fetch(&client, &part, &endpoints[0]);
    // The transfer may take any time, so it has a timeout only if the user has set one.
    let saved = if context.parsed.given("command-timeout") {
        super::within(context.timeout(), saved).await
    } else {
        saved.await
    };
    let version = saved.and_then(|version| {
        std::fs::rename(&part, path).map_err(|error| Failure::of_file(Path::new(path), &error))?;
        Ok(version)
    });
    let version = version.map_err(|failure| {
        let _ = std::fs::remove_file(&part);
        failure.with_code(EXIT_INTERRUPTED)
    })?;
    log::json_info("saved", &[("path", json!(path))]);
    say!("Snapshot saved at {path}");
    if !version.is_empty() {
        say!("Server version {version}");
    }
    Ok(())
}

/// Asks a member for its snapshot.
pub(crate) async fn request(client: &Client) -> Result<client::Stream, Failure> {
    let mut stream = client.stream("/etcdserverpb.Maintenance/Snapshot", &[]).await?;
    stream.send(&pb::SnapshotRequest {})?;
    stream.finish()?;
    Ok(stream)
}

/// Writes the stream to `part` and syncs the file. Returns the storage version in the response.
async fn fetch(client: &Client, part: &Path, endpoint: &str) -> Result<String, Failure> {
    let start = Instant::now();
    let open = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(part);
    let mut file: File = open.map_err(|error| {
        Failure::new(
            EXIT_INTERRUPTED,
            format!(
                "could not open {0} (open {0}: {1})",
                part.display(),
                of_system(&error)
            ),
        )
    })?;
    let shown = json!(part.display().to_string());
    log::json_info("created temporary db file", &[("path", shown)]);
    log::json_info("fetching snapshot", &[("endpoint", json!(endpoint))]);
    let mut stream = request(client).await?;
    let (mut size, mut version) = (0u64, String::new());
    let mut progress = Progress::of_bytes("saving", 0);
    while let Some(answer) = stream.next().await? {
        let chunk: pb::SnapshotResponse = decode(&answer)?;
        file.write_all(&chunk.blob)
            .map_err(|error| Failure::of_file(part, &error))?;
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
    file.sync_all().map_err(|error| Failure::of_file(part, &error))?;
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
