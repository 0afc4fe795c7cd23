//! Restores the keys under a prefix.

use std::collections::BTreeSet;

use bytes::Bytes;
use console_values::{count, shown};

use crate::error::{Error, Searched};
use crate::history::{Deletion, History, by_key};
use crate::options::{Changed, Undo};
use crate::plan::Plan;
use crate::rules::is_lock;
use crate::{keys, kubernetes};

/// Plans the way back to `revision`, or else to the state before the last deletion.
pub(crate) fn plan(history: &mut History<'_>, revision: Option<i64>) -> Result<Undo, Error> {
    let options = history.options;
    let under = |revision| keys::under(options.prefix.as_bytes(), revision);
    let overwrites = match options.changed {
        Changed::Default => revision.is_some(),
        changed => changed == Changed::Overwrite,
    };
    let mut plan = Plan::default();
    let mut earlier = Vec::new();
    let (revision, deleted) = match revision {
        Some(revision) => (revision, None),
        None => {
            earlier = history.deletions(&under(0))?;
            let last = earlier.last().ok_or_else(|| no_deletion(history))?;
            if let searched @ Searched::SinceCompaction { .. } = &history.searched {
                plan.warnings
                    .push(format!("We found no deletion that can be undone{searched}."));
            }
            (last.before, Some(history.describe(last)))
        }
    };
    let past = history.read(under(revision), None)?;
    if past.is_empty() {
        return Err(Error::NoKeys(options.prefix.clone(), revision));
    }
    let present = by_key(history.present(under(0))?);
    let known: BTreeSet<&Bytes> = past.iter().map(|kv| &kv.key).chain(present.keys()).collect();
    plan.notes.extend(advise_on_earlier(&earlier, &known));
    let past = kubernetes::revive(history, &mut plan, past, &present)?;
    history.add_steps(&mut plan, past, present, overwrites)?;
    Ok(Undo {
        plan,
        revision,
        is_from_backups: history.has_read_backups(),
        deleted,
    })
}

/// Points out keys that were deleted before the last of `deletions`, as happens when a script deletes keys one by one.
/// `known` are the keys that exist, or that the plan covers.
fn advise_on_earlier(deletions: &[Deletion], known: &BTreeSet<&Bytes>) -> Vec<String> {
    let mut near = BTreeSet::new();
    let mut far = BTreeSet::new();
    let mut before = 0;
    let mut written = 0;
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
        let total = count(near.len(), "key");
        let first = shown(first);
        format!("This leaves out {total} deleted just before, such as {first}. To go further back, add --revision={before} --deleted-only.")
    });
    let far = far.first().map(|first| {
        let total = count(far.len(), "key");
        let first = shown(first);
        format!("Older deletions removed {total}, such as {first}. To get those back, give their names as the prefix.")
    });
    near.into_iter().chain(far).collect()
}

/// The error for a prefix without a known deletion. The user may be looking for a value that was overwritten.
fn no_deletion(history: &History<'_>) -> Error {
    let prefix = &history.options.prefix;
    let present = history
        .present(keys::under(prefix.as_bytes(), 0))
        .unwrap_or_default();
    let overwritten = present.into_iter().filter(|kv| kv.version > 1);
    Error::NoDeletionUnder {
        prefix: prefix.clone(),
        searched: history.searched.clone(),
        overwritten: overwritten
            .max_by_key(|kv| kv.mod_revision)
            .map(|kv| (kv.key, kv.mod_revision)),
    }
}
