//! The commands `export` and `import`, which copy keys to a readable file and back.

use std::collections::BTreeMap;
use std::io::{BufWriter, IsTerminal, Read, Write};
use std::path::Path;

use api::mvccpb::KeyValue;
use tokio::runtime::Runtime;
use undo::keys::Selection;
use undo::{Plan, Skip, is_locked, keys};

use super::contexts::replace_file;
use super::document::Document;
use super::plan::{self, ALLOW_EMPTY, DRY_RUN, PREFIX, Proposal, YES};
use crate::context::Context;
use crate::flags::{Command, command, switch, text_flag};
use crate::output::{file_to_replace, open_stream};
use crate::terminal::{count, shown};
use crate::{EXIT_ERROR, EXIT_INVALID_INPUT, Failure, screen};

pub(crate) const EXPORT: Command = command(
    &["export"],
    "[options] <key> [file]",
    "Writes a key, or with --prefix all keys under a prefix, to a JSON or YAML file, or to standard output",
)
.flags(&[
    PREFIX,
    text_flag(
        "format",
        "json or yaml (default: yaml if the file's name ends in .yaml or .yml, otherwise json)",
    ),
    ALLOW_EMPTY,
]);

pub(crate) const IMPORT: Command = command(
    &["import"],
    "[options] <file>",
    "Writes the keys from an exported file to the cluster, after showing what would change",
)
.flags(&[
    text_flag(
        "to",
        "Put the keys under this prefix, in place of the one that they were exported from",
    ),
    switch(
        "prune",
        "Also delete the keys under the prefix that are not in the file, unless they have a lease",
    ),
    DRY_RUN,
    YES,
    ALLOW_EMPTY,
]);

pub(crate) fn export(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    let (key, file) = match context.args() {
        [key] => (key, "-"),
        [key, file] => (key, file.as_str()),
        _ => {
            return Err(Failure::bad_args(
                "give a key, or a prefix with --prefix, and optionally a file",
            ));
        }
    };
    let selection = plan::selection(context, key)?;
    let write_document = match context.parsed.text("format") {
        "yaml" => Document::write_yaml,
        "" if file.ends_with(".yaml") || file.ends_with(".yml") => Document::write_yaml,
        "" | "json" => Document::write_json,
        _ => return Err(Failure::bad_args("--format is json or yaml")),
    };
    let member = plan::connect(context, runtime)?;
    let mut pairs = Vec::new();
    let mut leased = 0;
    let revision = member.scan(selection.now(), |kv| match kv.lease {
        0 => pairs.push((kv.key.to_vec(), kv.value.to_vec())),
        _ => leased += 1,
    })?;
    let prefix = match selection {
        Selection::Prefix(prefix) => Some(prefix),
        // A script that has forgotten --prefix must not go on with an empty file.
        Selection::Key(_) if pairs.is_empty() && leased == 0 => {
            let text = format!("there is no key {}", shown(key.as_bytes()));
            return Err(Failure::new(EXIT_ERROR, text)
                .with_tip("for all keys that begin with this name, add --prefix"));
        }
        Selection::Key(_) => None,
    };
    let document = Document {
        prefix,
        pairs,
        has_end: true,
    };
    let write = |out: &mut dyn Write| {
        let mut out = BufWriter::new(out);
        write_document(&document, &mut out).and_then(|()| out.flush())
    };
    let path = Path::new(file);
    if file == "-" {
        screen::write_out(write);
    } else {
        let has_keys = || {
            std::fs::read(path).is_ok_and(|old| Document::parse(&old).is_ok_and(|old| !old.pairs.is_empty()))
        };
        let written = match file_to_replace(path) {
            None => open_stream(path).and_then(|mut stream| match stream.is_terminal() {
                true => screen::write_safely(&mut stream, write),
                false => write(&mut stream),
            }),
            // After a deletion, the earlier export may be the last copy.
            Some(_) if document.pairs.is_empty() && !context.parsed.is(ALLOW_EMPTY.name) && has_keys() => {
                let text = format!(
                    "there are no keys to export under {}, but {file} has some",
                    shown(key.as_bytes())
                );
                return Err(Failure::new(EXIT_ERROR, text)
                    .with_tip("check the prefix, or add --allow-empty to replace the file anyway"));
            }
            Some(_) => replace_file(path, |file| write(file)),
        };
        written.map_err(|error| Failure::of_file(path, &error))?;
        note!(
            "Exported {} at revision {revision} to {file}.",
            count(document.pairs.len(), "key")
        );
    }
    if leased > 0 {
        note!(
            "Left out {} with a lease, because an imported copy would never expire.",
            count(leased, "key")
        );
    } else if document.pairs.is_empty() {
        note!("Warning: no key begins with {}.", shown(key.as_bytes()));
    }
    Ok(())
}

pub(crate) fn import(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    let parsed = &context.parsed;
    let [file] = context.args() else {
        return Err(Failure::bad_args(
            "give the file to import, or - for standard input",
        ));
    };
    plan::check_flags(context)?;
    let mut text = Vec::new();
    let (file, read) = match file.as_str() {
        "-" if std::io::stdin().is_terminal() => {
            return Err(Failure::bad_args("standard input is a terminal, not a file"));
        }
        "-" => ("standard input", std::io::stdin().read_to_end(&mut text)),
        file => (
            file,
            std::fs::File::open(file).and_then(|mut file| file.read_to_end(&mut text)),
        ),
    };
    read.map_err(|error| Failure::of_file(Path::new(file), &error))?;
    let invalid = |problem: String| {
        Failure::new(EXIT_INVALID_INPUT, format!("{file}: {problem}"))
            .with_tip("nothing was changed. 'mainstay import --help' shows the format")
    };
    let document = Document::parse(&text).map_err(invalid)?;
    check_prefixes(context, &document)?;
    let separator = missing_separator(&document);
    let Document {
        mut prefix,
        mut pairs,
        has_end,
    } = document;
    if parsed.given("to") {
        let old = prefix.unwrap_or_default();
        let new = parsed.text("to");
        for (key, _) in &mut pairs {
            key.splice(..old.len(), new.bytes());
        }
        if pairs.iter().any(|(key, _)| key.is_empty()) {
            return Err(invalid(
                "with this value of --to, a key would be empty".to_owned(),
            ));
        }
        prefix = Some(new.to_owned());
    }
    if parsed.is("prune") && prefix.is_none() {
        return Err(invalid("--prune needs a file that names its prefix".to_owned()));
    }
    let member = plan::connect(context, runtime)?;
    let mut present = BTreeMap::new();
    let see = |kv: KeyValue| drop(present.insert(kv.key.clone(), kv));
    match &prefix {
        Some(prefix) if parsed.is("prune") => {
            member.scan(keys::under(prefix.as_bytes(), 0), see)?;
        }
        _ => member.look_up(&Vec::from_iter(pairs.iter().map(|(key, _)| &key[..])), see)?,
    }
    let mut plan = Plan::default();
    let heading = format!("Importing {} from {file}.", count(pairs.len(), "key"));
    // An export is sorted, so if it was cut off, --prune would delete the keys after its last one.
    let is_after_end = |kv: &KeyValue| kv.lease == 0 && pairs.last().is_none_or(|(last, _)| kv.key > *last);
    if present.values().any(is_after_end) {
        if pairs.is_empty() {
            plan::check_empty(
                context,
                "the file has no keys, so --prune would delete everything under the prefix",
            )?;
        } else if !has_end {
            plan.warnings.push(format!("This deletes keys that come after the last one in {file}, which has no end marker. Make sure that it wasn't cut off."));
        }
    }
    for (key, value) in pairs {
        let present = present.remove(key.as_slice());
        let wanted = KeyValue {
            key: key.into(),
            value: value.into(),
            // A key that was meant to expire still does.
            lease: present.as_ref().map_or(0, |kv| kv.lease),
            ..Default::default()
        };
        let differs = present.as_ref().is_none_or(|kv| kv.value != wanted.value);
        match differs && is_locked(&wanted, present.as_ref()) {
            true => plan.skipped.push((wanted.key, Skip::Lock)),
            false => plan.put(wanted, present),
        }
    }
    let prefix_len = prefix.map_or(0, |prefix| prefix.len());
    // Whatever is left in `present` isn't in the file, which only happens with --prune.
    for kv in present.into_values().filter(|kv| kv.lease == 0) {
        // For example, `products/a` is only a neighbour if the prefix `prod` was meant to be `prod/`.
        let is_neighbour = match (separator, kv.key.get(prefix_len)) {
            (Some(separator), Some(&next)) => prefix_len > 0 && next != separator,
            _ => false,
        };
        if is_locked(&kv, Some(&kv)) {
            plan.skipped.push((kv.key, Skip::Lock));
        } else if is_neighbour {
            plan.skipped.push((kv.key, Skip::Neighbour));
        } else {
            plan.delete(kv);
        }
    }
    if let Some(first) = plan.steps.first() {
        plan.cluster_id = Some(member.cluster_id(&first.wanted.key)?);
    }
    let context = context.pinned_to(&member.client);
    drop(member);
    Proposal::new(heading, plan).run(&context, runtime)
}

/// Whether a prefix ends in the middle of a name, so that `prod` also covers `products/`.
fn ends_mid_name(prefix: &str) -> bool {
    prefix.ends_with(char::is_alphanumeric)
}

/// The separator that the file's prefix was evidently meant to end with, because all keys go on with it.
fn missing_separator(document: &Document) -> Option<u8> {
    let prefix = document
        .prefix
        .as_deref()
        .filter(|prefix| ends_mid_name(prefix))?;
    let mut after_prefix = document
        .pairs
        .iter()
        .filter_map(|(key, _)| key.get(prefix.len()).copied());
    let first = after_prefix.next()?;
    let is_separator = first.is_ascii_punctuation() && after_prefix.all(|other| other == first);
    is_separator.then_some(first)
}

/// Guards against a variable that wasn't set, be it in this command or in the export, and against a forgotten slash.
fn check_prefixes(context: &Context, document: &Document) -> Result<(), Failure> {
    let parsed = &context.parsed;
    let from = document.prefix.as_deref();
    let problem = match (from, parsed.given("to").then(|| parsed.text("to"))) {
        (_, Some(to)) if plan::is_root(to) => {
            "--to is empty or only a slash, so this could change keys anywhere in the cluster"
        }
        (None, Some(to)) if ends_mid_name(to) => {
            let text =
                "the file names no prefix to replace, so --to would be joined to the front of each key";
            return Err(Failure::bad_args(text).with_tip(
                "nothing was changed. To rename a key, edit the file. Otherwise, end --to with a separator, such as a slash",
            ));
        }
        _ if !parsed.is("prune") => return Ok(()),
        (_, Some(to)) if ends_mid_name(to) && !from.is_some_and(ends_mid_name) => {
            let text = format!(
                "--to doesn't end with a separator, so --prune would also delete the keys of every other name that begins with {}",
                shown(to.as_bytes())
            );
            return Err(Failure::bad_args(text).with_tip(
                "nothing was changed. End --to with a separator, such as a slash, or leave out --prune",
            ));
        }
        (Some(from), _) if plan::is_root(from) => {
            "the file's prefix is empty or only a slash, so --prune would delete every key that it lacks"
        }
        (Some(from), Some(to)) if from != to && from.starts_with(to) && !ends_mid_name(to) => {
            "--to is a parent of the file's prefix, so --prune would delete the original keys and their neighbours"
        }
        _ => return Ok(()),
    };
    plan::check_empty(context, problem)
}
