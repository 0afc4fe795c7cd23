//! `mainstay undo`, which brings back keys that were deleted or overwritten, while the cluster keeps running.
//!
//! It picks a revision, reads the keys as they were then (`history`), compares them with the present, and hands the
//! differences to a [`Plan`]. It only ever writes keys, and never deletes one. `kubernetes` does the same for the
//! objects of a namespace.

mod history;
mod kubernetes;

use std::collections::{BTreeMap, BTreeSet};

use api::mvccpb::KeyValue;
use backup::Moment;
use bytes::Bytes;
use tokio::runtime::Runtime;

use super::backup::{CLUSTER_ID, IDENTITY, TARGET, WORK_DIR, failed};
use super::keys;
use super::locks::{OF_LOCK, is_held, is_lock};
use super::plan::{self, ALLOW_EMPTY, DRY_RUN, LEASE_ENDED, Plan, YES};
use crate::context::Context;
use crate::flags::{Command, command, switch, text_flag};
use crate::terminal::{ago, count, shown};
use crate::{Failure, moment};
use history::{Deletion, History};

pub(crate) const UNDO: Command = command(
    &["undo"],
    "[options] <prefix>\n       mainstay undo [options] --namespace=NAME [etcd-prefix]",
    "Brings back deleted or overwritten keys, after showing what would change",
)
.flags(&[
    moment::AT,
    moment::REVISION,
    moment::BEFORE,
    moment::BEFORE_CHANGE,
    text_flag("namespace", "Restore this deleted Kubernetes namespace").short('n'),
    switch(
        "overwrite",
        "Also put back values that have changed since. Implied by a time or a revision",
    ),
    switch(
        "deleted-only",
        "Only restore missing keys, even with a time or a revision",
    ),
    DRY_RUN,
    YES,
    ALLOW_EMPTY,
    TARGET,
    CLUSTER_ID,
    IDENTITY,
    WORK_DIR,
]);

pub(crate) fn run(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    let parsed = &context.parsed;
    plan::check_flags(context)?;
    if parsed.is("overwrite") && parsed.is("deleted-only") {
        return Err(Failure::bad_args("give either --overwrite or --deleted-only"));
    }
    let moment = moment::parse(parsed)?;
    let prefix = match (context.args(), parsed.given("namespace")) {
        ([prefix], _) => prefix.as_str(),
        ([], true) => "/registry/",
        _ => {
            return Err(Failure::bad_args("give the prefix of the keys that you want back")
                .with_tip("for example, 'mainstay undo app/' undoes the last deletion under app/, and 'mainstay undo \"\"' the last one anywhere"));
        }
    };
    if plan::is_root(prefix) {
        plan::check_empty(
            context,
            "the prefix is empty or only a slash, so this could change keys anywhere in the cluster",
        )?;
    }
    let context = &super::doctor::installed::daily_connection(context).0;
    let mut history = History::open(context, runtime, prefix.as_bytes())?;
    let revision = moment.map(|moment| resolve(&mut history, moment)).transpose()?;
    let mut plan = match parsed.given("namespace") {
        true => kubernetes::plan(&mut history, prefix, parsed.text("namespace"), revision)?,
        false => of_prefix(&mut history, prefix.as_bytes(), revision)?,
    };
    // These two flags would mean a later state the next time.
    if let Some(flag) = [moment::AT.name, moment::BEFORE_CHANGE.name]
        .into_iter()
        .find(|flag| parsed.given(flag))
    {
        plan.to_repeat = format!(" with --revision={} in place of --{flag}", plan.facts["revision"]);
    }
    let source = if history.has_read_backups() {
        "backups"
    } else {
        "history"
    };
    plan.facts.insert("source".into(), source.into());
    runtime.block_on(plan.run(&history.member))
}

/// The revision that a moment stands for.
fn resolve(history: &mut History<'_>, moment: Moment) -> Result<i64, Failure> {
    match moment {
        Moment::Revision(revision) => Ok(revision.0),
        Moment::Before(revision) => Ok(revision.0 - 1),
        Moment::Time(_) | Moment::Latest => history.revision_at(&moment),
        Moment::BeforeChange(_) if history.is_foreign() => history.revision_at(&moment),
        Moment::BeforeChange(key) => match history.present(keys::only(&key, 0))?.pop() {
            Some(kv) => Ok(kv.mod_revision - 1),
            None => Ok(history.last_deletion_of(&key)?.before),
        },
    }
}

fn of_prefix(history: &mut History<'_>, prefix: &[u8], revision: Option<i64>) -> Result<Plan, Failure> {
    let parsed = &history.context.parsed;
    let overwrites = parsed.is("overwrite") || revision.is_some() && !parsed.is("deleted-only");
    let (mut plan, mut earlier) = (Plan::default(), Vec::new());
    let place = if prefix.is_empty() {
        "in the cluster".to_owned()
    } else {
        format!("under {}", shown(prefix))
    };
    let revision = match revision {
        Some(revision) => {
            plan.heading = format!("Restoring the keys {place} as they were at revision {revision}");
            revision
        }
        None => {
            earlier = history.deletions(&keys::under(prefix, 0))?;
            let last = earlier
                .last()
                .ok_or_else(|| no_deletion(history, prefix, &place))?;
            plan.heading = format!(
                "The last deletion {place} removed {}{}. Restoring the state before it, at revision {}",
                count(last.keys.len(), "key"),
                history
                    .time_of(last)
                    .map_or(String::new(), |time| format!(" {}", ago(time))),
                last.before
            );
            if history.limits().contains("no backups") {
                plan.warnings.push(format!(
                    "We found no deletion that can be undone{}.",
                    history.limits()
                ));
            }
            last.before
        }
    };
    let mut past = history.read(keys::under(prefix, revision), None)?;
    if past.is_empty() {
        return Err(
            failed(format!("there were no keys {place} at revision {revision}"))
                .with_tip("leave out the time or revision to go back to before the last deletion"),
        );
    }
    plan.heading += if history.has_read_backups() {
        ", from the backups."
    } else {
        "."
    };
    let present = by_key(history.present(keys::under(prefix, 0))?);
    let known: BTreeSet<&Bytes> = past.iter().map(|kv| &kv.key).chain(present.keys()).collect();
    plan.notes.extend(advise_on_earlier(&earlier, &known));
    kubernetes::revive(history, &mut plan, &mut past, &present);
    add_steps(history, &mut plan, past, present, overwrites)?;
    plan.facts.insert("revision".into(), revision.into());
    Ok(plan)
}

fn by_key(kvs: Vec<KeyValue>) -> BTreeMap<Bytes, KeyValue> {
    kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect()
}

/// Adds what it takes to get from the `present` keys to the `past` ones, in the order of `past`.
fn add_steps(
    history: &mut History<'_>,
    plan: &mut Plan,
    past: Vec<KeyValue>,
    mut present: BTreeMap<Bytes, KeyValue>,
    overwrites: bool,
) -> Result<(), Failure> {
    history.check_leases(
        past.iter()
            .filter(|kv| !is_lock(&kv.key, kv.lease))
            .map(|kv| kv.lease),
    )?;
    for old in past {
        let now = present.remove(&old.key);
        let obstacle = match &now {
            Some(now) if plan::is_same(&old, now) => None,
            _ if is_lock(&old.key, old.lease) || now.as_ref().is_some_and(is_held) => Some(OF_LOCK),
            // Many libraries use a single key as a lock, which has the lease of its current holder.
            Some(now) if old.lease != 0 && ![0, old.lease].contains(&now.lease) => {
                Some("another lease holds it now")
            }
            _ if !history.is_alive(old.lease) => Some(LEASE_ENDED),
            Some(now) if !overwrites && now.value == old.value => {
                Some("its lease has changed (see --overwrite)")
            }
            Some(_) if !overwrites => Some("it has a newer value (see --overwrite)"),
            _ => None,
        };
        match obstacle {
            Some(reason) => plan.skipped.push((old.key, reason)),
            None => plan.put(old, now),
        }
    }
    Ok(())
}

/// Points out keys that were deleted before the last of `deletions`, as happens when a script deletes keys one by one.
/// `known` are the keys that exist, or that the plan covers.
fn advise_on_earlier(deletions: &[Deletion], known: &BTreeSet<&Bytes>) -> Vec<String> {
    let (mut near, mut far, mut before, mut written) = (BTreeSet::new(), BTreeSet::new(), 0, 0);
    for deletion in deletions.iter().rev() {
        // An older state lacks the last values of the keys that were deleted later, so one command can't restore both.
        let is_near = deletion.before >= written;
        for (key, _) in (deletion.keys.iter())
            .filter(|(key, lease)| *lease == 0 && !is_lock(key, 0) && !known.contains(key))
        {
            if is_near {
                near.insert(key);
                before = deletion.before;
            } else if !near.contains(key) {
                far.insert(key);
            }
        }
        written = written.max(deletion.written);
    }
    let near = near.first().map(|first| {
        let (total, first) = (count(near.len(), "key"), shown(first));
        format!("This leaves out {total} deleted just before, such as {first}. To go further back, add --revision={before} --deleted-only.")
    });
    let far = far.first().map(|first| {
        let (total, first) = (count(far.len(), "key"), shown(first));
        format!("Older deletions removed {total}, such as {first}. To get those back, give their names as the prefix.")
    });
    near.into_iter().chain(far).collect()
}

/// The error for a prefix without a known deletion. The user may be looking for a value that was overwritten.
fn no_deletion(history: &History<'_>, prefix: &[u8], place: &str) -> Failure {
    let present = history.present(keys::under(prefix, 0)).unwrap_or_default();
    let newest = present
        .iter()
        .filter(|kv| kv.version > 1)
        .max_by_key(|kv| kv.mod_revision);
    failed(format!("found no deletion {place}{}", history.limits())).with_tip(match newest {
        _ if history.limits().contains("no backups") => "if you have a backup from before the deletion, give its location with --backup-target. To undo an overwrite, add --before-change=KEY".to_owned(),
        Some(kv) => format!(
            "to undo the last change, which was to {}, add --before={}. You can also give a time, as in --at=\"10m ago\"",
            shown(&kv.key),
            kv.mod_revision
        ),
        None => "check the spelling of the prefix, including a leading slash. 'mainstay undo \"\"' finds the last deletion anywhere".to_owned(),
    })
}
