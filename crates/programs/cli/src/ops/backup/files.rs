//! The backup commands that work on whole files: `list`, `verify`, `prune`, `delete`, `snapshot`, `keygen`, `mark`
//! and `accept-loss`.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use backup::age::Identity;
use backup::{Archive, Entry, Error, Location, Policy, Reason, State, format_time};
use serde_json::{Value, json};

use super::log_archive::{self, describe_restored};
use super::{
    Backups, CLUSTER_ID, EXIT_UNVERIFIED, FROM, KEY_FILE, TARGET, WORK_DIR, failed, print, print_rows,
    target_url,
};
use crate::Failure;
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, command, switch, text_flag};
use crate::moment::{AT, BEFORE, BEFORE_CHANGE, REVISION};
use crate::text::bytes;

pub(crate) const LIST: Command = command(
    &["backup", "list"],
    "[options]",
    "Lists the backups, and the periods that point-in-time recovery covers",
)
.flags(&[TARGET, CLUSTER_ID]);
pub(crate) const VERIFY: Command = command(
    &["backup", "verify"],
    "[options] [backup]",
    "Checks that the latest backup and the log archive can be restored, or checks the backup or point in time \
     that you name",
)
.flags(&[
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
    WORK_DIR,
    switch("all", "Check all backups and the whole log archive"),
    AT,
    REVISION,
    BEFORE,
    BEFORE_CHANGE,
]);
pub(crate) const PRUNE: Command = command(
    &["backup", "prune"],
    "[options]",
    "Deletes the backups and log files that have expired",
)
.flags(&[
    TARGET,
    CLUSTER_ID,
    switch("dry-run", "Show what would be deleted, without deleting anything"),
    text_flag(
        "backup-retention",
        "Keep all backups from this recent period, such as 7d (default: the members' setting)",
    ),
    text_flag(
        "backup-keep",
        "Which older backups to keep, such as daily=14 or none (default: the members' setting)",
    ),
]);
pub(crate) const DELETE: Command = command(
    &["backup", "delete"],
    "[options] <backup>",
    "Deletes the backup with the given ID or name",
)
.flags(&[
    TARGET,
    CLUSTER_ID,
    switch(
        "force",
        "Delete the backup even if no other verified backup exists, or if the log archive or an earlier history depends on it",
    ),
]);
pub(crate) const SNAPSHOT: Command = command(
    &["backup", "snapshot"],
    "[options] <filename>",
    "Writes a backup or a past state to a verified, decrypted file for 'snapshot restore'",
)
.flags(&[
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
    WORK_DIR,
    FROM,
    AT,
    REVISION,
    BEFORE,
    BEFORE_CHANGE,
]);
pub(crate) const KEYGEN: Command = command(
    &["backup", "keygen"],
    "<filename>",
    "Generates a key pair for encrypted backups. Writes the private key to a new file and prints the public key",
);
pub(crate) const MARK: Command = command(
    &["backup", "mark"],
    "[options]",
    "Marks a backup target that you have emptied or replaced on purpose, so that the members use it again",
)
.flags(&[TARGET]);
pub(crate) const ACCEPT_LOSS: Command = command(
    &["backup", "accept-loss"],
    "[options]",
    "Confirms that the cluster is meant to go on without data that only its older backups have. Deletes nothing",
)
.flags(&[TARGET, CLUSTER_ID]);

/// The state of a backup in one word, and the problem if it has one.
fn state(entry: &Entry) -> (&'static str, String) {
    match &entry.state {
        State::Complete(manifest) if manifest.comparison.verified => ("verified", String::new()),
        State::Complete(manifest) => ("unverified", manifest.comparison.problems()),
        State::Unfinished => ("unfinished", "the manifest is missing".to_owned()),
        State::Damaged(reason) => ("damaged", reason.clone()),
    }
}

/// The JSON of a backup.
pub(super) fn describe(archive: &Archive, entry: &Entry) -> Value {
    let (state, problem) = state(entry);
    json!({
        "kind": "backup",
        "id": entry.id.short(),
        "time": format_time(entry.id.time),
        "revision": entry.id.revision,
        "state": state,
        "problem": problem,
        "url": entry.manifest().map(|manifest| archive.url(&manifest.file())),
        "manifest": entry.manifest(),
    })
}

/// Prints a table of backups, each with the reasons why it is kept. A backup without any reason gets the label
/// `expired` instead. `log` holds additional lines about the log archive, each as JSON and as text.
fn print_plan(backups: &Backups<'_>, plan: &[(&Entry, Vec<Reason>)], expired: &str, log: &[(Value, String)]) {
    let row = |(entry, reasons): &(&Entry, Vec<Reason>)| {
        let mut value = describe(&backups.archive, entry);
        value["kept_as"] = json!(reasons);
        let cells = vec![
            entry.id.short(),
            format_time(entry.id.time),
            entry.id.revision.to_string(),
            entry
                .manifest()
                .map(|manifest| bytes(manifest.stored_bytes))
                .unwrap_or_default(),
            state(entry).0.to_owned(),
            entry.name().unwrap_or_default().to_owned(),
            if reasons.is_empty() {
                expired.to_owned()
            } else {
                reasons.join(", ")
            },
        ];
        (value, cells)
    };
    let head = ["id", "time", "revision", "size", "state", "name", "kept as"];
    let log_rows = log.iter().map(|(value, _)| (value.clone(), Vec::new()));
    print_rows(
        backups.context,
        &head,
        plan.iter().rev().map(row).chain(log_rows).collect(),
    );
    if backups.context.printer.format != Format::Json {
        for (_, text) in log {
            say!("{text}");
        }
    }
}

pub(super) fn list(backups: &Backups<'_>) -> Result<(), Failure> {
    let catalog = &backups.inventory.catalog;
    let plan = match catalog.policy() {
        Some(policy) => backups.inventory.plan(policy, backup::now()),
        None => catalog
            .entries
            .iter()
            .map(|entry| (entry, vec!["no-policy"]))
            .collect(),
    };
    print_plan(backups, &plan, "(expired)", &log_archive::summary(backups));
    for entry in &catalog.entries {
        let (state, problem) = state(entry);
        if !problem.is_empty() {
            note!("{} is {state}: {problem}", entry.id.short());
        }
    }
    Ok(())
}

pub(super) fn verify(backups: &Backups<'_>) -> Result<(), Failure> {
    let context = backups.context;
    if let Some(moment) = backups.moment()? {
        if !context.args().is_empty() {
            return Err(Failure::bad_args("give either a backup or a moment"));
        }
        let restored = backups.restore(&moment)?;
        print(
            context,
            &describe_restored(&restored),
            &format!("The state of {} can be restored", restored.point()),
        );
        return match backups
            .inventory
            .catalog
            .select(&restored.base.to_string())?
            .warning()
        {
            Some(_) => Err(Failure::new(EXIT_UNVERIFIED, "its backup is not verified")),
            None => Ok(()),
        };
    }
    let selected = backups
        .inventory
        .select(context.args().first().map_or("latest", String::as_str))?;
    let entries = backups.inventory.catalog.entries.iter().rev();
    let mut rows = Vec::new();
    for entry in entries.filter(|entry| context.parsed.is("all") || entry.id == selected.id) {
        let (state, problem) = match backups.fetch(entry) {
            Ok(_) => state(entry),
            // An unfinished backup may still be uploading, so it isn't an error unless it is the selected backup.
            Err(_) if matches!(entry.state, State::Unfinished) && entry.id != selected.id => state(entry),
            Err(Error::Damaged { reason, .. }) => ("damaged", reason),
            Err(error @ Error::NoKey(_)) => ("unverified", format!("its checksum is right, but {error}")),
            Err(error) => return Err(error.into()),
        };
        let mut value = describe(&backups.archive, entry);
        (value["state"], value["problem"]) = (json!(state), json!(problem));
        rows.push((
            value,
            vec![
                entry.id.short(),
                format_time(entry.id.time),
                state.to_owned(),
                problem,
            ],
        ));
    }
    let has = |rows: &[(Value, _)], state: &str| rows.iter().any(|(value, _)| value["state"] == state);
    let has_damaged_backup = has(&rows, "damaged");
    if context.args().is_empty() || context.parsed.is("all") {
        rows.extend(log_archive::verify(backups, context.parsed.is("all"))?);
    }
    print_rows(context, &["id", "time", "state", "problem"], rows.clone());
    if has_damaged_backup {
        let tip = "make a new one with 'mainstay backup now', and then remove the damaged one with 'mainstay backup delete ID'";
        return Err(failed("a backup is damaged").with_tip(tip));
    }
    if has(&rows, "damaged") {
        let tip = "save the present data with 'mainstay backup now'; the seconds after the next scheduled backup are not affected";
        return Err(failed("the log archive is damaged").with_tip(tip));
    }
    match has(&rows, "unverified") {
        true => Err(Failure::new(EXIT_UNVERIFIED, "a backup is not verified")),
        false => Ok(()),
    }
}

pub(super) fn prune(backups: &Backups<'_>) -> Result<(), Failure> {
    let parsed = &backups.context.parsed;
    let policy = match (
        parsed.text("backup-retention"),
        parsed.text("backup-keep"),
        backups.inventory.catalog.policy(),
    ) {
        ("", "", Some(policy)) => policy.clone(),
        ("", _, _) | (_, "", _) => {
            return Err(Failure::bad_args("give both --backup-retention and --backup-keep")
                .with_tip("for example --backup-retention=7d --backup-keep=daily=14; a target with scheduled backups needs neither"));
        }
        (retention, keep, _) => Policy::parse(retention, keep)?,
    };
    let plan = backups.inventory.plan(&policy, backup::now());
    let files = backups.inventory.expired_log(&policy, backup::now());
    let outcome = if parsed.is("dry-run") {
        "would be deleted"
    } else {
        "deleted"
    };
    if !parsed.is("dry-run") {
        for (entry, _) in plan.iter().filter(|(_, reasons)| reasons.is_empty()) {
            backups.archive.delete(entry)?;
        }
        backups.archive.delete_log(&backups.inventory, &files)?;
        if let Some(last) = &backups.inventory.heartbeat {
            // A locked bucket refuses to delete recent heartbeats, which is no reason to fail.
            if let Err(error) = backups.archive.prune_heartbeats(last, usize::MAX) {
                note!("Some old heartbeats remain: {error}");
            }
        }
    }
    let log = files.last().map(|last| {
        (
            json!({"kind": "expired-log", "files": files.len()}),
            format!("{} log files up to {}: {outcome}", files.len(), last.to),
        )
    });
    print_plan(backups, &plan, &format!("({outcome})"), log.as_slice());
    Ok(())
}

pub(super) fn delete(backups: &Backups<'_>, wanted: &str) -> Result<(), Failure> {
    let entry = backups.inventory.catalog.select(wanted)?;
    let has_other = backups
        .inventory
        .catalog
        .complete()
        .any(|(other, manifest)| other.id != entry.id && manifest.comparison.verified);
    if !has_other && !backups.context.parsed.is("force") {
        return Err(failed("no verified backup would remain")
            .with_tip("run 'mainstay backup now' first, or add --force"));
    }
    if backups.inventory.depends_on(entry) && !backups.context.parsed.is("force") {
        let tip = "wait for the next scheduled backup. Or add --force, and then restart a member, which saves one at once";
        return Err(failed(
            "the log archive needs this backup; one of 'mainstay backup now' cannot replace it",
        )
        .with_tip(tip));
    }
    if backups.inventory.preserves_history(entry) && !backups.context.parsed.is("force") {
        return Err(failed(
            "this backup preserves an earlier history of the cluster, whose data may exist nowhere else",
        )
        .with_tip("add --force if you no longer need that data"));
    }
    backups.archive.delete(entry)?;
    let text = format!(
        "Deleted the backup {} of {}",
        entry.id.short(),
        format_time(entry.id.time)
    );
    print(backups.context, &describe(&backups.archive, entry), &text);
    Ok(())
}

pub(super) fn mark(context: &Context) -> Result<(), Failure> {
    let location = Location::open(&target_url(context)?.0)?;
    location.mark()?;
    let text = format!(
        "Marked {} as a backup target. The members will use it without a restart.",
        location.url
    );
    print(context, &json!({"target": location.url}), &text);
    Ok(())
}

pub(super) fn accept_loss(backups: &Backups<'_>) -> Result<(), Failure> {
    let mut values = Vec::new();
    let mut lines = Vec::new();
    for loss in backups.inventory.open_losses() {
        backups.archive.record_loss(loss.accepted())?;
        values.push(json!({"time": format_time(loss.end.time), "revision": loss.end.revision}));
        lines.push(format!(
            "Accepted the loss of the history that ends at {}. This deletes none of its backups.",
            loss.end
        ));
    }
    lines.dedup();
    if lines.is_empty() {
        lines.push("The target shows no loss to accept.".to_owned());
    }
    let newest = backups.inventory.newest();
    lines.extend(newest.map(|newest| format!("The latest state in the target is that of {newest}.")));
    print(backups.context, &json!(values), &lines.join("\n"));
    Ok(())
}

pub(super) fn snapshot(backups: &Backups<'_>, path: &str) -> Result<(), Failure> {
    refuse_existing(path)?;
    if let Some(moment) = backups.moment_or_latest()? {
        let restored = backups.restore(&moment)?;
        create(path, &mut restored.snapshot.reader()?)?;
        print(
            backups.context,
            &describe_restored(&restored),
            &format!("Wrote {path}: the state of {}", restored.point()),
        );
        return Ok(());
    }
    let entry = backups.inventory.select(backups.context.parsed.text(FROM.name))?;
    create(path, &mut backups.fetch_for_use(entry)?.reader()?)?;
    let text = format!(
        "Wrote {path}: the backup {} of {}, at revision {}",
        entry.id.short(),
        format_time(entry.id.time),
        entry.id.revision
    );
    print(backups.context, &describe(&backups.archive, entry), &text);
    Ok(())
}

pub(super) fn keygen(context: &Context, path: &str) -> Result<(), Failure> {
    refuse_existing(path)?;
    let identity = Identity::generate();
    create(path, &mut identity.to_file().as_bytes())?;
    let public = identity.recipient().to_string();
    note!(
        "The private key is in {path:?}. Keep it away from the members. Without it, no backup can be read.\nThe public key, for ETCD_BACKUP_ENCRYPT_TO:"
    );
    print(context, &json!({ "public_key": public }), &public);
    Ok(())
}

fn refuse_existing(path: &str) -> Result<(), Failure> {
    match Path::new(path).exists() {
        true => {
            Err(failed(format!("{path} exists"))
                .with_tip("choose another name; this command replaces no file"))
        }
        false => Ok(()),
    }
}

/// Atomically creates a file with mode 0600. Fails if the file already exists.
fn create(path: &str, content: &mut impl Read) -> Result<(), Failure> {
    let path = Path::new(path);
    let dir = disk::parent(path);
    let mut write = || {
        let mut file = tempfile::Builder::new()
            .prefix(path.file_name().unwrap_or_default())
            .suffix(".part")
            .tempfile_in(&dir)?;
        io::copy(content, file.as_file_mut())?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path)?;
        File::open(&dir)?.sync_all()
    };
    write().map_err(|error| Failure::of_file(path, &error))
}
