//! Restores a single key, or the keys under a prefix.

use std::collections::BTreeSet;

use bytes::Bytes;
use console_values::{count, shown};

use crate::deletions::Deletion;
use crate::error::{Error, Searched};
use crate::keys::Selection;
use crate::kubernetes;
use crate::options::{Changed, Undo};
use crate::plan::Plan;
use crate::reader::{Reader, by_key};

/// Plans the way back to `revision`, or else to the state before the last deletion.
pub(crate) fn plan(reader: &mut Reader<'_>, revision: Option<i64>) -> Result<Undo, Error> {
    let options = reader.options;
    let overwrites = match options.changed {
        Changed::Default => revision.is_some(),
        Changed::Overwrite => true,
        Changed::Keep => false,
    };
    let mut plan = Plan::default();
    let mut deletions = Vec::new();
    let (revision, deleted) = match revision {
        Some(revision) => (revision, None),
        None => {
            deletions = reader.deletions(&options.keys.now())?;
            let last = deletions.last().ok_or_else(|| no_deletion(reader))?;
            if let searched @ Searched::SinceCompaction { .. } = &reader.searched {
                plan.warnings
                    .push(format!("We found no deletion that can be undone{searched}."));
            }
            (last.before, Some(reader.describe(last)))
        }
    };
    let past = reader.read(options.keys.at(revision), None)?;
    if past.is_empty() {
        return Err(match &options.keys {
            Selection::Key(key) => Error::NoKey(key.clone().into(), revision),
            Selection::Prefix(_) => Error::NoKeys(options.keys.clone(), revision),
        });
    }
    let present = by_key(reader.present(options.keys.now())?);
    let known: BTreeSet<&Bytes> = past.iter().map(|kv| &kv.key).chain(present.keys()).collect();
    plan.notes.extend(advise_on_earlier(&deletions, &known));
    if let Selection::Key(key) = &options.keys
        && deleted.is_some()
        && let Some(kv) = present.get(key.as_bytes())
        && kv.version > 1
    {
        plan.notes.push(format!("This goes back to before the key's last deletion. To undo only its last change, add --before={}.", kv.mod_revision));
    }
    let past = kubernetes::revive(reader, &mut plan, past, &present)?;
    reader.add_steps(&mut plan, past, present, overwrites)?;
    Ok(Undo {
        plan,
        revision,
        is_from_backups: reader.has_read_backups(),
        deleted,
    })
}

/// Points out keys that were deleted before the last of `deletions`, as happens when a script deletes keys one by one.
/// `known` are the keys that exist, or that the plan covers.
fn advise_on_earlier(deletions: &[Deletion], known: &BTreeSet<&Bytes>) -> Vec<String> {
    // The missing keys that going back to the revision `before` would restore too (`near`), and the others (`far`).
    let mut near = BTreeSet::new();
    let mut far = BTreeSet::new();
    let mut before = 0;
    // The last known write to any key of the later deletions.
    let mut written = None;
    for deletion in deletions.iter().rev() {
        // An older state lacks the last values of the keys that were deleted later, so one command can't restore both.
        let is_near = written.is_none_or(|written| deletion.before >= written);
        for key in deletion.permanent_keys().filter(|key| !known.contains(key)) {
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
        format!("Older deletions removed {total}, such as {first}. To get those back, undo each of them by its name.")
    });
    near.into_iter().chain(far).collect()
}

/// The error for keys without a known deletion. The user may be looking for a value that was overwritten.
fn no_deletion(reader: &Reader<'_>) -> Error {
    let keys = &reader.options.keys;
    let present = reader.present(keys.now()).unwrap_or_default();
    let overwritten = present.into_iter().filter(|kv| kv.version > 1);
    Error::NoDeletion {
        keys: keys.clone(),
        searched: reader.searched.clone(),
        overwritten: overwritten
            .max_by_key(|kv| kv.mod_revision)
            .map(|kv| (kv.key, kv.mod_revision)),
    }
}
