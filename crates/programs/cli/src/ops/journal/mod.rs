//! The `journal` commands, which create a journal and move data in and out of it. They talk to the database directly,
//! so no member has to be running.
//!
//! The engine's calls are blocking, so these commands run outside the async runtime, and enter it only for requests to
//! the source of an import.

mod status;

use std::fs::File;
use std::io::{IsTerminal, stdin};
use std::path::Path;

use journal::Postgres;
use journal_protocol::{Description, Engine, Error, ErrorKind};
use journal_transfer::{self as transfer, HostError, Import, Origin, Outcome};
use serde_json::json;
use tokio::runtime::Runtime;

use super::backup::{failed, print};
use crate::Failure;
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, Flag, Kind, command, flag, switch, text_flag};
use crate::output::Output;
use crate::progress::Progress;
use crate::text::bytes;

const URL: Flag = text_flag(
    "journal",
    "URL of the PostgreSQL database (default: ETCD_JOURNAL)",
);
const SCHEMA: Flag = text_flag(
    "journal-schema",
    "Schema that holds the journal (default: ETCD_JOURNAL_SCHEMA, or else mainstay)",
);
const PASSWORD_FILE: Flag = text_flag(
    "journal-password-file",
    "File with the database password (default: ETCD_JOURNAL_PASSWORD_FILE)",
);
const DURABILITY: Flag = text_flag(
    "journal-durability",
    "standby requires a synchronous standby, and server trusts the primary alone (default: \
     ETCD_JOURNAL_DURABILITY, or else standby)",
);
const FROM_ENDPOINTS: Flag = flag(
    "from-endpoints",
    Kind::List,
    "",
    "Take the snapshot from this running cluster instead of a file. Stop its clients first",
);

pub(crate) const CREATE: Command = command(
    &["journal", "create"],
    "",
    "Creates an empty journal in PostgreSQL, unless one exists already",
)
.flags(&[URL, SCHEMA, PASSWORD_FILE, DURABILITY]);

pub(crate) const IMPORT: Command = command(
    &["journal", "import"],
    "<filename> | --from-endpoints <urls>",
    "Creates a journal from a snapshot of etcd or Mainstay, with its revisions, leases and users",
)
.flags(&[
    URL,
    SCHEMA,
    PASSWORD_FILE,
    DURABILITY,
    FROM_ENDPOINTS,
    switch(
        "replace",
        "Replace the existing journal. Its members exit, and must be started again",
    ),
    text_flag(
        "save-old",
        "Where --replace saves the journal's old data (default: journal-CLUSTER-TIME.db)",
    ),
    switch(
        "discard-writes",
        "Replace a journal that has lost writes, even though it or a member has writes that the import lacks",
    ),
    flag(
        "bump-revision",
        Kind::Int,
        "0",
        "Raise the revision by this amount and mark the history as compacted, so that clients read their keys again",
    ),
]);

pub(crate) const EXPORT: Command = command(
    &["journal", "snapshot"],
    "<filename>",
    "Saves a journal's data as a snapshot that etcd and Mainstay can restore",
)
.flags(&[
    URL,
    SCHEMA,
    PASSWORD_FILE,
    DURABILITY,
    switch(
        "seal",
        "Halt the journal, so that no write can be missing from the snapshot. Only 'import --replace' undoes this",
    ),
]);

pub(crate) const STATUS: Command = command(
    &["journal", "status"],
    "",
    "Shows a journal's members, log and snapshots, and the database's standbys",
)
.flags(&[URL, SCHEMA, PASSWORD_FILE, DURABILITY]);

pub(crate) fn run(context: &Context, runtime: &Runtime, command: &str) -> Result<(), Failure> {
    if [Format::Fields, Format::Protobuf].contains(&context.printer.format) {
        return Err(Failure::bad_args(
            "the formats of journal commands are simple, table and json",
        ));
    }
    refuse_misplaced_url(context)?;
    let has_source = command == "import" && context.parsed.given(FROM_ENDPOINTS.name);
    match (command, context.args()) {
        ("create", []) => create(context),
        ("import", [file]) if !has_source => import(context, runtime, Some(file)),
        ("import", []) if has_source => import(context, runtime, None),
        ("snapshot", [file]) => export(context, file),
        ("status", []) => status::status(context, &settings(context)?),
        _ => {
            let usage = format!("usage: journal {command} {}", context.parsed.command.usage);
            Err(Failure::bad_args(usage.trim_end()))
        }
    }
}

/// Later messages would quote the URL, password included, if it were taken for a file name or an endpoint.
fn refuse_misplaced_url(context: &Context) -> Result<(), Failure> {
    let parsed = &context.parsed;
    let texts = [SCHEMA, PASSWORD_FILE, DURABILITY].map(|flag| parsed.text(flag.name).to_owned());
    let endpoints = parsed.list(FROM_ENDPOINTS.name);
    let mut values = context.args().iter().chain(&texts).chain(&endpoints);
    match values.any(|value| value.contains("postgres://") || value.contains("postgresql://")) {
        true => Err(Failure::bad_args(
            "the URL of the database belongs in --journal=URL or ETCD_JOURNAL",
        )),
        false => Ok(()),
    }
}

/// Reads the journal's settings from the flags and variables that the server uses too.
fn settings(context: &Context) -> Result<config::Journal, Failure> {
    // An empty URL or schema must stay distinct from a missing one. It usually means that a secret or a template
    // failed, and falling back to the default could select another cluster's journal.
    let setting = |flag: Flag| match context.parsed.given(flag.name) {
        true => Some(context.parsed.text(flag.name).to_owned()),
        false => std::env::var_os(format!("ETCD_{}", flag.name.to_uppercase().replace('-', "_")))
            .map(|value| value.to_string_lossy().into_owned()),
    };
    let url = setting(URL).filter(|url| !url.trim().is_empty()).ok_or_else(|| {
        Failure::bad_args("no database is given").with_tip(
            "set --journal or ETCD_JOURNAL to the same URL as for the members, such as postgres://USER@HOST/DATABASE",
        )
    })?;
    let mut journal = config::Journal::new(url);
    journal.schema = setting(SCHEMA).unwrap_or(journal.schema);
    journal.password_file = setting(PASSWORD_FILE).unwrap_or_default();
    if let Some(text) = setting(DURABILITY).filter(|text| !text.is_empty()) {
        let known = [config::Durability::Standby, config::Durability::Server];
        journal.durability = (known.into_iter().find(|known| known.name() == text))
            .ok_or_else(|| Failure::bad_args("--journal-durability must be standby or server"))?;
    }
    journal.check().map_err(Failure::bad_args)?;
    Ok(journal)
}

/// Connects, and creates the tables if there is no journal yet.
fn open_for_founding(settings: &config::Journal) -> Result<Postgres, Failure> {
    let mut engine = Postgres::new(settings)?;
    if transfer::existing(&mut engine)?.is_none() {
        // This also reports the other kinds of misconfiguration, such as a wrong password.
        engine.create_schema()?;
    }
    Ok(engine)
}

/// Where the journal is, for messages.
fn place(settings: &config::Journal) -> String {
    format!("schema {:?} of {}", settings.schema, settings.shown_url())
}

fn create(context: &Context) -> Result<(), Failure> {
    let settings = settings(context)?;
    let mut engine = open_for_founding(&settings)?;
    let outcome = transfer::create(&mut engine, &Operator)?;
    let cluster_id = format!("{:x}", outcome.cluster_id);
    let place = place(&settings);
    let text = match outcome.is_new {
        true => format!("Created the journal of cluster {cluster_id} in {place}."),
        false => {
            format!("The journal of cluster {cluster_id} already exists in {place}. Nothing was changed.")
        }
    };
    print(
        context,
        &json!({"cluster_id": cluster_id, "created": outcome.is_new}),
        &text,
    );
    if let Some(description) = transfer::existing(&mut engine)?
        && let Some(halt) = description.halt
    {
        note!("Warning: {}.", halt.explain(&description.members));
    }
    Ok(())
}

fn import(context: &Context, runtime: &Runtime, file: Option<&str>) -> Result<(), Failure> {
    let parsed = &context.parsed;
    let bump = context.parsed.int("bump-revision");
    if bump < 0 {
        return Err(Failure::bad_args("--bump-revision can't be negative"));
    }
    let settings = settings(context)?;
    let mut engine = open_for_founding(&settings)?;
    let place = place(&settings);
    let cluster = transfer::Cluster {
        runtime,
        timeout: context.timeout(),
        connect: &|| Ok(runtime.block_on(context.connect_to(parsed.list(FROM_ENDPOINTS.name)))?),
        download: &|client, file| {
            let download =
                crate::download::fetch(client, file, |error| transfer::Error::Scratch(error).into());
            Ok(runtime.block_on(download)?.0)
        },
    };
    let options = transfer::Options {
        from: file.map_or(Origin::Cluster(cluster), |file| Origin::File(file.into())),
        bump_revision: bump,
        replace: parsed.is("replace").then(|| transfer::Replace {
            may_discard: parsed.is("discard-writes"),
            save_to: Some(parsed.text("save-old"))
                .filter(|path| !path.is_empty())
                .map(Into::into),
        }),
    };
    let plan = Import::plan(&mut engine, options, &Operator)?;
    let (Outcome { cluster_id, is_new }, old_data) =
        plan.run(&mut engine, &|old| Ok(confirm_replacement(old, &place)?))?;
    let old_data = old_data.map(|path| path.display().to_string());
    let cluster_id = format!("{cluster_id:x}");
    let revision = plan.revision();
    let text = match is_new {
        true => format!("Imported revision {revision} as cluster {cluster_id} into {place}."),
        false => format!(
            "This snapshot was already imported as cluster {cluster_id} into {place}. Nothing was changed."
        ),
    };
    let result =
        json!({"cluster_id": cluster_id, "created": is_new, "revision": revision, "old_data": old_data});
    print(context, &result, &text);
    if is_new && plan.replaced().is_some() {
        note!(
            "The members of the old journal will exit. When you start them again, they load the imported data."
        );
    }
    Ok(())
}

/// A journal that isn't halted may be in use, so a person has to show that they mean this one.
fn confirm_replacement(old: &Description, place: &str) -> Result<(), Failure> {
    if old.halt.is_some() || !stdin().is_terminal() {
        return Ok(());
    }
    note!(
        "This replaces all data of cluster {:x} in {place}. Members that use it: {}.\nTo confirm, type the cluster ID:",
        old.cluster_id,
        old.members.len()
    );
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    match u64::from_str_radix(answer.trim(), 16) == Ok(old.cluster_id.0) {
        true => Ok(()),
        false => Err(failed("that isn't the cluster ID, so nothing was changed")),
    }
}

fn export(context: &Context, file: &str) -> Result<(), Failure> {
    let seals = context.parsed.is("seal");
    let mut engine = Postgres::new(&settings(context)?)?;
    // Open the file first, so that a wrong path is noticed before the journal is sealed.
    let mut output = match transfer::lost_writes(&engine.describe()?).filter(|_| !seals) {
        // An earlier export or a member's snapshot may have the writes that this one will lack.
        Some(text) => {
            note!("Warning: the export will be incomplete, because {text}.");
            Output::open_new(Path::new(file))?
        }
        None => Output::open(Path::new(file))?,
    };
    let exported = transfer::export(&mut engine, seals, &Operator)?;
    let saved = exported.scratch.save(&mut output);
    let saved = saved.and_then(|size| Ok(output.finish().map(|()| size).map_err(HostError::from)?));
    let size = saved.map_err(|error| match seals {
        true => transfer::Error::MaybeSealed(error.into()),
        false => error,
    })?;
    let cluster_id = format!("{:x}", exported.cluster_id);
    let revision = exported.revision;
    let mut text = format!(
        "Saved revision {revision} of cluster {cluster_id} to {file} ({}).",
        bytes(size)
    );
    if seals {
        text += " The journal is sealed, and accepts no more writes.";
    }
    let result = json!({"cluster_id": cluster_id, "revision": revision, "bytes": size, "sealed": seals});
    print(context, &result, &text);
    Ok(())
}

/// Connects an import or an export with the terminal.
pub(crate) struct Operator;

impl transfer::Host for Operator {
    fn note(&self, text: &str) {
        note!("{text}");
    }

    fn progress(&self, task: &'static str) -> Box<dyn FnMut(u64, u64)> {
        let mut progress = Progress::of_bytes(task, 0);
        Box::new(move |done, total| progress.set(done, total))
    }

    fn create_file(&self, path: &Path) -> Result<Box<dyn transfer::Output>, HostError> {
        Ok(Box::new(Output::open_new(path)?))
    }
}

impl transfer::Output for Output {
    fn file(&mut self) -> (&mut File, &Path) {
        (&mut self.file, &self.path)
    }

    fn finish(self: Box<Self>) -> Result<(), HostError> {
        Ok(Output::finish(*self)?)
    }
}

impl From<transfer::Error> for Failure {
    fn from(error: transfer::Error) -> Failure {
        use transfer::Error;
        let text = error.to_string();
        let advice = error.advice();
        let cause = match error {
            Error::Status(status) => return status.into(),
            Error::TimedOut { authority, timeout } => {
                return crate::context::no_response(&authority, timeout);
            }
            Error::Engine(cause) => cause.into(),
            Error::File(cause) => cause.into(),
            Error::Host(cause) => cause.into(),
            Error::Unusable(name, cause) => {
                return Failure::from(*cause).wrapped(&format!("cannot import {name}: "), "");
            }
            Error::OldDataNotSaved(cause) | Error::MaybeSealed(cause) => Failure::from(*cause),
            _ => failed(""),
        };
        Failure {
            text,
            tip: advice.map_or(cause.tip, str::to_owned),
            ..cause
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let failure = failed(&error);
        match error.kind {
            ErrorKind::TimedOut => failure
                .with_cause(crate::Cause::TimedOut)
                .with_tip("it is safe to run the command again"),
            _ => failure,
        }
    }
}
