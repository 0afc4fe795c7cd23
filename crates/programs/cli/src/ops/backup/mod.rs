//! The `backup` commands. They access the backup target directly, so only `now` needs a running cluster.
//!
//! Access to the target is blocking, so these commands run outside the async runtime and enter it only for requests to
//! a member.

mod changes;
mod files;
mod log_archive;
mod now;

use std::cell::RefCell;
use std::path::PathBuf;

use backup::age::Identity;
use backup::{Archive, Entry, Error, Inventory, Location, Snapshot};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Flag, Kind, flag, text_flag};
use crate::progress::Progress;
use crate::{EXIT_ERROR, Failure, json, table};

pub(crate) use files::{ACCEPT_LOSS, DELETE, KEYGEN, LIST, MARK, PRUNE, SNAPSHOT, VERIFY};
pub(crate) use now::NOW;

/// The exit code when the command succeeded but the backup couldn't be verified.
const EXIT_UNVERIFIED: u8 = 4;

/// The clock skew that we tolerate before warning that a backup is dated in the future.
const CLOCK_SECONDS_MAX: i64 = 300;

pub(crate) const TARGET: Flag = text_flag(
    "backup-target",
    "URL of the directory or bucket that holds the backups (default: ETCD_BACKUP_TARGET, or the members' \
     own setting)",
);
pub(crate) const CLUSTER_ID: Flag = text_flag(
    "cluster-id",
    "ID of the cluster whose backups to use, if the target holds backups of several clusters",
);
pub(crate) const KEY_FILE: Flag = text_flag(
    "backup-key-file",
    "File with the private key that decrypts the backups",
);
pub(crate) const WORK_DIR: Flag = text_flag(
    "backup-work-dir",
    "Directory for a temporary copy of the data (default: ETCD_BACKUP_WORK_DIR, or else TMPDIR)",
);
const FROM: Flag = flag(
    "from",
    Kind::Text,
    "latest",
    "Read the backup with this ID or name, and ignore later changes in the log archive",
);

pub(crate) fn run(context: &Context, runtime: &Runtime, command: &str) -> Result<(), Failure> {
    if [Format::Fields, Format::Protobuf].contains(&context.printer.format) {
        return Err(Failure::bad_args(
            "the formats of backup commands are simple, table and json",
        ));
    }
    // If we take the backup target from the settings of the member installed on this machine, we use that member's
    // connection settings as well.
    let is_installed = command == "now" && installed_settings(context).is_some();
    let installed = is_installed.then(|| super::doctor::installed::connection(context).0);
    let context = installed.as_ref().unwrap_or(context);
    let open = || Backups::open(context);
    match (command, context.args()) {
        ("now", []) => now::now(context, runtime),
        ("keygen", [file]) => files::keygen(context, file),
        ("mark", []) => files::mark(context),
        ("accept-loss", []) => files::accept_loss(&open()?),
        ("list", []) => files::list(&open()?),
        ("verify", [] | [_]) => files::verify(&open()?),
        ("prune", []) => files::prune(&open()?),
        ("delete", [wanted]) => files::delete(&open()?, wanted),
        ("snapshot", [file]) => files::snapshot(&open()?, file),
        _ => Err(Failure::bad_args(format!(
            "usage: backup {command} {}",
            context.parsed.command.usage
        ))),
    }
}

/// The backups of the cluster that the flags select.
pub(crate) struct Backups<'a> {
    context: &'a Context,
    archive: Archive,
    inventory: Inventory,
    identities: Vec<Identity>,
}

impl Backups<'_> {
    pub(crate) fn open(context: &Context) -> Result<Backups<'_>, Failure> {
        let (location, own_id) = location(context)?;
        if let Some(id) = own_id.filter(|_| !context.parsed.given(CLUSTER_ID.name)) {
            return Backups::at(context, location, id);
        }
        let is_ambiguous = context.parsed.text(CLUSTER_ID.name).is_empty() && location.clusters()?.len() > 1;
        let latest = is_ambiguous.then(|| location.current_clusters()).transpose()?;
        let cluster_id = match latest.as_deref() {
            Some(&[id]) => {
                note!(
                    "This is the cluster {id:016x}, since the others in the target were replaced. --cluster-id selects another one."
                );
                id
            }
            _ => choose_cluster(context, &location)?,
        };
        Backups::at(context, location, cluster_id)
    }

    /// Opens the backups of a running cluster. Unless `--cluster-id` asks for it, this never falls back on the backups of
    /// another cluster, whose keys would then be written to this one.
    pub(crate) fn of_cluster(context: &Context, cluster_id: u64) -> Result<Backups<'_>, Failure> {
        let (location, _) = location(context)?;
        if context.parsed.given(CLUSTER_ID.name) {
            let chosen = choose_cluster(context, &location)?;
            return Backups::at(context, location, chosen);
        }
        let stored = location.clusters()?;
        if !stored.contains(&cluster_id) {
            let url = &location.url;
            let others = former_clusters(&stored);
            return Err(failed(format!(
                "{url} has no backups of this cluster, {cluster_id:016x}{others}"
            ))
            .with_tip("check that its volume is mounted"));
        }
        Backups::at(context, location, cluster_id)
    }

    fn at(context: &Context, location: Location, cluster_id: u64) -> Result<Backups<'_>, Failure> {
        let archive = Archive { location, cluster_id };
        let inventory = archive.inventory()?;
        if let Some(entry) = inventory
            .catalog
            .entries
            .last()
            .filter(|entry| entry.id.time > backup::now() + CLOCK_SECONDS_MAX)
        {
            note!(
                "The backup {0} is dated in the future, so 'latest' may not have the newest data. If this machine's clock is \
                 right, take a new backup, and then run 'mainstay backup delete {0}'.",
                entry.id.short()
            );
        }
        Ok(Backups {
            context,
            archive,
            inventory,
            identities: match setting(context, KEY_FILE.name).as_str() {
                "" => Vec::new(),
                path => Identity::read_file(path)?,
            },
        })
    }

    /// Downloads and checks a backup.
    fn fetch(&self, entry: &Entry) -> Result<Snapshot, Error> {
        self.archive
            .fetch(entry, &self.identities, &work_dir(self.context), &progress())
    }

    /// Downloads a backup so that the command can use its data, and prints a warning if the backup is unverified.
    fn fetch_for_use(&self, entry: &Entry) -> Result<Snapshot, Failure> {
        if let Some(warning) = entry.warning() {
            note!("{warning}");
        }
        Ok(self.fetch(entry)?)
    }
}

/// A sentence to append to the error for a target that only has the clusters `stored`. It isn't a tip, because commands that
/// can do without backups only quote the error.
fn former_clusters(stored: &[u64]) -> String {
    let flags = Vec::from_iter(stored.iter().take(5).map(|id| format!("--cluster-id={id:016x}")));
    match flags.is_empty() {
        true => String::new(),
        false => format!(
            ". If the cluster comes from a recovery, name the former one with {}",
            flags.join(" or ")
        ),
    }
}

/// Returns the cluster ID given with `--cluster-id`. Without that flag, the backup target must hold exactly one
/// cluster, whose ID is returned.
fn choose_cluster(context: &Context, location: &Location) -> Result<u64, Failure> {
    if location.clusters()?.is_empty() {
        return Err(failed(format!("{} has no backups", location.url)).with_tip(
            "check the URL, and that its volume is mounted. If the target is new, run 'mainstay backup now'",
        ));
    }
    Ok(location.choose_cluster(context.parsed.text(CLUSTER_ID.name))?)
}

/// The value of a flag that the server also has, falling back to the server's `ETCD_*` environment variable.
pub(crate) fn setting(context: &Context, flag: &str) -> String {
    match context.parsed.text(flag) {
        "" => std::env::var(format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))).unwrap_or_default(),
        given => given.to_owned(),
    }
}

/// Finds the backup target's URL. If we had to ask the cluster for it, the cluster's ID is returned too.
fn target_url(context: &Context) -> Result<(String, Option<u64>), Failure> {
    let mut url = setting(context, TARGET.name);
    if let Some((settings, origin)) = installed_settings(context) {
        note!("The target comes from {origin}.");
        url = settings.target;
    }
    if !url.is_empty() {
        return Ok((url, None));
    }
    let Some((url, cluster_id)) = target_of_cluster(context)? else {
        return Err(Failure::bad_args("no target is given")
            .with_tip("set --backup-target or ETCD_BACKUP_TARGET, for example to file:///var/backups/etcd"));
    };
    Ok((url, Some(cluster_id)))
}

/// Opens the target that [`target_url`] finds.
fn location(context: &Context) -> Result<(Location, Option<u64>), Failure> {
    let (url, cluster_id) = target_url(context)?;
    let location = Location::open(&url)?;
    let Some(cluster_id) = cluster_id else {
        return Ok((location, None));
    };
    // Insist on finding this cluster's backups in the target. The same path may be another directory on this machine, and
    // `backup now` can only tell from existing backups whether they have to be encrypted.
    let stored = match location.clusters() {
        Err(_) if url.starts_with("file:") => Vec::new(),
        clusters => clusters?,
    };
    let wants_another = context.parsed.given(CLUSTER_ID.name) && !stored.is_empty();
    if !stored.contains(&cluster_id) && !wants_another {
        return Err(failed(format!(
            "the members' target is {url}, but from here it has none of their backups{}",
            former_clusters(&stored)
        ))
        .with_tip(
            "run the command on a member's machine, with the backup volume mounted, or give --backup-target. A new \
             cluster needs a few seconds for its first backup",
        ));
    }
    note!("The target comes from the cluster: {url}");
    Ok((location, Some(cluster_id)))
}

/// Asks the endpoints for their backup target and cluster ID. A member only tells root.
fn target_of_cluster(context: &Context) -> Result<Option<(String, u64)>, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(context.endpoints.iter().find_map(|endpoint| {
        let page = runtime.block_on(context.call_extension(endpoint, doctor::EXAMINE_METHOD, &[]))?;
        serde_json::from_value(page["facts"]["host"]["backup_target"].clone()).ok()
    }))
}

/// The rate limit for a new backup. Like [`encrypt_to`], it falls back to the installed member's setting.
fn rate_limit(context: &Context) -> String {
    match setting(context, "backup-rate-limit") {
        given if !given.is_empty() => given,
        _ => installed_settings(context).map_or_else(String::new, |(settings, _)| settings.rate_limit),
    }
}

/// The public keys to encrypt a new backup with. If none are given and the backup target comes from the settings of the
/// member installed on this machine, we use that member's keys.
fn encrypt_to(context: &Context) -> String {
    match setting(context, "backup-encrypt-to") {
        given if !given.is_empty() => given,
        _ => installed_settings(context).map_or_else(String::new, |(settings, _)| settings.encrypt_to),
    }
}

/// Returns the backup settings of the member installed on this machine, and where they were found. Returns `None` if
/// the operator has specified a backup target, or works with a named context, which may be for another cluster.
///
/// A server that was started by hand doesn't count as installed, because it may belong to a test or to another user.
fn installed_settings(context: &Context) -> Option<(config::Backup, String)> {
    if !setting(context, TARGET.name).is_empty() || context.name.is_some() {
        return None;
    }
    let member = installation::find(&installation::Search::new(&[], doctor_host::default_host)).ok()?;
    let is_installed = !matches!(member.kind, installation::Kind::Process { pid: Some(_) });
    Some((member.config.backup.filter(|_| is_installed)?, member.origin))
}

fn work_dir(context: &Context) -> PathBuf {
    match setting(context, WORK_DIR.name).as_str() {
        "" => std::env::temp_dir(),
        dir => dir.into(),
    }
}

/// Returns a progress callback that starts a new progress bar whenever the step name changes.
pub(crate) fn progress() -> impl Fn(&'static str, u64, u64) {
    let current = RefCell::new(("", Progress::of_bytes("", 0)));
    move |step, bytes, total| {
        let mut current = current.borrow_mut();
        if current.0 != step {
            *current = (step, Progress::of_bytes(step, total));
        }
        current.1.add(bytes);
    }
}

/// Prints a result as JSON or as text.
pub(crate) fn print(context: &Context, value: &Value, text: &str) {
    match context.printer.format {
        Format::Json => say!("{}", json::line(value)),
        _ => say!("{text}"),
    }
}

/// Prints rows, each given as a JSON value and as table cells. A row without cells appears only in JSON output.
fn print_rows(context: &Context, head: &[&str], rows: Vec<(Value, Vec<String>)>) {
    let (values, mut rows): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    rows.retain(|cells| !cells.is_empty());
    if context.printer.format == Format::Table {
        return say!("{}", table::render(head, &rows));
    }
    print(context, &Value::Array(values), &table::aligned(head, rows));
}

pub(crate) fn failed(text: impl ToString) -> Failure {
    Failure::new(EXIT_ERROR, text.to_string())
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        failed(&error).with_tip(error.advice())
    }
}
