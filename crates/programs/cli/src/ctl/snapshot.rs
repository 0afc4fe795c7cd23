//! The command `snapshot save`, which downloads a member's data file. The output file only appears under its final name
//! once it is complete.

use std::path::Path;
use std::time::Instant;

use client::Client;
use journal_transfer::kine;
use serde_json::json;

use crate::context::Context;
use crate::download::fetch;
use crate::flags::{Command, command, switch};
use crate::ops::journal::Operator;
use crate::output::Output;
use crate::text::{duration, human_bytes};
use crate::{EXIT_INTERRUPTED, Failure, log};

/// How kine refuses a snapshot request. The error has no status code of its own.
const NO_SNAPSHOTS: &str = "snapshot is not supported";

pub(crate) const SAVE: Command = command(
    &["snapshot", "save"],
    "<filename>",
    "Saves a snapshot of one member's data to a file",
)
.flags(&[switch(
    "from-kine",
    "The endpoint is kine, which has no snapshots. Build one from its keys, keeping their revisions",
)]);

pub(crate) async fn save(context: &Context) -> Result<(), Failure> {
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
            true => Ok(kine::save(&client, &mut output, &Operator)
                .await
                .map(|()| String::new())?),
            false => fetch_and_log(&client, &mut output, &endpoints[0]).await,
        }
    };
    // The transfer may take any time, so it has a timeout only if the user has set one.
    let saved = if context.parsed.given("command-timeout") {
        crate::context::within(context.timeout(), saved).await
    } else {
        saved.await
    };
    let version = saved.and_then(|version| output.finish().map(|()| version));
    let version = version.map_err(|failure| match failure.text.ends_with(NO_SNAPSHOTS) {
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
            ("size", json!(human_bytes(size))),
            ("took", json!(duration(start.elapsed()))),
            ("etcd-version", json!(version)),
        ],
    );
    Ok(version)
}
