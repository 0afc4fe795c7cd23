//! The `bbolt surgery` commands. Each one changes a few pages in a copy of a data file, and never modifies the
//! original.

use std::path::Path;
use std::sync::Arc;

use bbolt::raw::{PageKind, RawFile, RawMeta, store_freelist};
use disk::{Disk, Lock, Open, RealDisk};

use super::super::{require, wait_for_lock};
use super::{check_exists, exactly, failed, of_file, text_flag};
use crate::Failure;
use crate::flags::{Command, Flag, Kind, Parsed, flag};

const OUTPUT: Flag = text_flag(
    "output",
    "Where to write the modified copy (required). The original file is never changed",
);
const PAGE_ID: Flag = flag(
    "pageId",
    Kind::Int,
    "0",
    "Number of the page to change (required)",
);

pub(in super::super) const REVERT_META: Command = of_file(
    &["bbolt", "surgery", "revert-meta-page"],
    "Undoes the last commit by going back to the older meta page",
)
.flags(&[OUTPUT]);
pub(in super::super) const COPY_PAGE: Command = of_file(
    &["bbolt", "surgery", "copy-page"],
    "Overwrites a page with a copy of another page",
)
.flags(&[
    OUTPUT,
    flag(
        "from-page",
        Kind::Int,
        "0",
        "Number of the page to copy (required)",
    ),
    flag(
        "to-page",
        Kind::Int,
        "0",
        "Number of the page to overwrite (required)",
    ),
]);
pub(in super::super) const CLEAR_PAGE: Command = of_file(
    &["bbolt", "surgery", "clear-page"],
    "Removes all elements from a branch or leaf page",
)
.flags(&[OUTPUT, PAGE_ID]);
pub(in super::super) const CLEAR_ELEMENTS: Command = of_file(
    &["bbolt", "surgery", "clear-page-elements"],
    "Removes a range of elements from a branch or leaf page",
)
.flags(&[
    OUTPUT,
    PAGE_ID,
    flag(
        "from-index",
        Kind::Int,
        "0",
        "Index of the first element to remove, counting from 0 (required)",
    ),
    flag(
        "to-index",
        Kind::Int,
        "0",
        "Index just past the last element to remove, or -1 for the end of the page (required)",
    ),
]);
pub(in super::super) const ABANDON_FREELIST: Command = of_file(
    &["bbolt", "surgery", "freelist", "abandon"],
    "Discards the freelist, so that the next program to open the file has to scan for free pages",
)
.flags(&[OUTPUT]);
pub(in super::super) const REBUILD_FREELIST: Command = of_file(
    &["bbolt", "surgery", "freelist", "rebuild"],
    "Scans for free pages and writes a new freelist",
)
.flags(&[OUTPUT]);
pub(in super::super) const VALIDATE_META: Command = of_file(
    &["bbolt", "surgery", "meta", "validate"],
    "Checks both meta pages",
);
pub(in super::super) const UPDATE_META: Command = of_file(
    &["bbolt", "surgery", "meta", "update"],
    "Changes fields of a meta page and recomputes its checksum",
)
.flags(&[
    OUTPUT,
    flag(
        "fields",
        Kind::List,
        "",
        "New values for pageSize, root, freelist or pgid, such as root:16,freelist:8",
    ),
    flag(
        "meta-page",
        Kind::Int,
        "0",
        "The meta page to change: 0 (the default) or 1",
    ),
]);

pub(super) fn run(words: &[&str], parsed: &Parsed) -> Result<(), Failure> {
    let [path] = exactly(parsed)?;
    match words {
        ["surgery", "revert-meta-page"] => revert_meta(parsed, path),
        ["surgery", "copy-page"] => copy_page(parsed, path),
        ["surgery", "clear-page"] => clear_page(parsed, path),
        ["surgery", "clear-page-elements"] => clear_elements(parsed, path),
        ["surgery", "freelist", "abandon"] => abandon_freelist(parsed, path),
        ["surgery", "freelist", "rebuild"] => rebuild_freelist(parsed, path),
        ["surgery", "meta", "update"] => update_meta(parsed, path),
        _ => validate_meta(path),
    }
}

/// Copies the file `source` to `--output`, and applies `change` to the copy. If that fails, the copy is removed.
/// `names` holds two spellings of the command's name for error messages, the first for a failed copy and the second for
/// a failed change.
fn on_copy<T>(
    parsed: &Parsed,
    source: &str,
    names: (&str, &str),
    change: impl FnOnce(&RawFile) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let output = parsed.text("output");
    if output.is_empty() {
        return Err(failed(
            "output database path wasn't given, specify output database file path with --output option",
        ));
    }
    check_exists(source)?;
    let not_copied = |failure: Failure| failure.wrapped(&format!("[{}] copy file failed: ", names.0), "");
    let source = Path::new(source);
    let output = Path::new(output);
    if output.exists() {
        return Err(not_copied(failed(format!(
            "output file {output:?} already exists"
        ))));
    }
    let disk: Arc<dyn Disk> = RealDisk::shared();
    let file = disk
        .open(source, Open::Read)
        .map_err(|error| not_copied(Failure::of_file(source, &error)))?;
    // Lock the source, because a member that writes to it during the copy would make the copy inconsistent.
    wait_for_lock(parsed, || match file.try_lock(Lock::Shared) {
        Ok(false) => Err(bbolt::Error::Locked {
            file: source.to_path_buf(),
        }),
        locked => Ok(locked),
    })?
    .map_err(|error| not_copied(Failure::of_file(source, &error)))?;
    let changed = disk::copy_file(&*disk, source, &*disk, output)
        .map_err(|error| not_copied(Failure::of_file(output, &error)))
        .and_then(|()| {
            let copy = RawFile::open(&*disk, output, Open::Write).map_err(failed);
            let changed = copy.and_then(|copy| change(&copy));
            changed.map_err(|failure| failure.wrapped(&format!("{} command failed: ", names.1), ""))
        });
    if changed.is_err() {
        let _ = disk.remove_file(output);
    }
    changed
}

/// Returns the value of the flag `name` as a page number.
fn page_number(parsed: &Parsed, name: &str) -> Result<u64, Failure> {
    u64::try_from(parsed.int(name)).map_err(|_| failed(format!("--{name} must not be negative")))
}

fn revert_meta(parsed: &Parsed, path: &str) -> Result<(), Failure> {
    require(parsed, &["output"])?;
    on_copy(parsed, path, ("revert-meta-page", "revert-meta-page"), |copy| {
        let metas = [copy.meta(0).map_err(failed)?, copy.meta(1).map_err(failed)?];
        let (newer, older) = match metas[0].txid < metas[1].txid {
            true => (1, 0),
            false => (0, 1),
        };
        let is_valid = |id: usize| metas[id].defect().is_none();
        // Copy the older meta page over the newer one, but only if the older page is valid. We must never overwrite a
        // valid meta page with an invalid one.
        let (from, to) = match (is_valid(older), is_valid(newer)) {
            (true, _) => (older, newer),
            (false, true) => {
                return Err(failed(format!(
                    "the meta page {older} isn't valid, so there is no state before that of page {newer}"
                )));
            }
            (false, false) => return Err(failed("neither meta page is valid")),
        };
        let mut page = copy.page(from as u64).map_err(failed)?;
        page.set_id(to as u64);
        copy.write(&page).map_err(failed)
    })?;
    say!("The meta page is reverted.");
    Ok(())
}

/// Whether the file has a stored freelist, which surgery may have invalidated.
fn has_freelist(file: &RawFile) -> Result<bool, Failure> {
    let newest = file.newest_meta().map_err(failed)?;
    Ok(newest.is_none_or(|(_, meta)| meta.freelist != RawMeta::NO_FREELIST))
}

const ABANDON_HINT: &str = "Please consider executing `etcdutl bbolt surgery freelist abandon ...`";

fn copy_page(parsed: &Parsed, path: &str) -> Result<(), Failure> {
    require(parsed, &["from-page", "output", "to-page"])?;
    let from = page_number(parsed, "from-page")?;
    let to = page_number(parsed, "to-page")?;
    if from == to {
        return Err(failed(format!(
            "'--from-page' and '--to-page' have the same value: {from}"
        )));
    }
    let warns = on_copy(parsed, path, ("copy-page", "copy-page"), |copy| {
        let mut page = copy.page(from).map_err(failed)?;
        page.set_id(to);
        copy.write(&page).map_err(failed)?;
        has_freelist(copy)
    })?;
    if warns {
        say!("WARNING: the free list might have changed.\n{ABANDON_HINT}");
    }
    say!("The page {from} was successfully copied to page {to}");
    Ok(())
}

fn clear_page(parsed: &Parsed, path: &str) -> Result<(), Failure> {
    require(parsed, &["output", "pageId"])?;
    let id = clear(parsed, path, ("clear-page", "clear-page"), 0, -1)?;
    say!("The page ({id}) was cleared");
    Ok(())
}

fn clear_elements(parsed: &Parsed, path: &str) -> Result<(), Failure> {
    require(parsed, &["from-index", "output", "pageId", "to-index"])?;
    let start = parsed.int("from-index");
    let end = parsed.int("to-index");
    let names = ("clear-page-element", "clear-page-element");
    let id = clear(parsed, path, names, start, end)?;
    say!("All elements in [{start}, {end}) in page {id} were cleared");
    Ok(())
}

/// Removes the elements `start..end` from page `--pageId`, where an `end` of -1 means all the rest. Returns the page
/// ID.
fn clear(parsed: &Parsed, path: &str, names: (&str, &str), start: i64, end: i64) -> Result<u64, Failure> {
    let id = parsed.int("pageId");
    if id < 2 {
        return Err(failed(format!("the pageId must be at least 2, but got {id}")));
    }
    let id = id as u64;
    let warns = on_copy(parsed, path, names, |copy| {
        let page = copy
            .page(id)
            .map_err(|error| failed(format!("ReadPage failed: {error}")))?;
        let before = page.header();
        if before.count > 0 {
            let range = element_range(i64::from(before.count), start, end).map_err(failed)?;
            let left = page.without(range, copy.page_size()).map_err(failed)?;
            copy.write(&left).map_err(failed)?;
            let lost_pages = before.kind == PageKind::Branch || left.header().overflow != before.overflow;
            return Ok(lost_pages && has_freelist(copy)?);
        }
        // The page is already empty, so there is nothing to remove. We call `without` only because it fails for a kind
        // of page that can't hold elements.
        page.without(0..0, copy.page_size()).map_err(failed)?;
        Ok(false)
    })?;
    if warns {
        say!(
            "WARNING: The clearing has abandoned some pages that are not yet referenced from free list.\n{ABANDON_HINT}"
        );
    }
    Ok(id)
}

/// Checks a range of elements. The errors are those of bbolt.
fn element_range(count: i64, start: i64, end: i64) -> Result<std::ops::Range<usize>, String> {
    if !(0..count).contains(&start) {
        return Err(format!("the start index ({start}) is out of range [0, {count})"));
    }
    if !(-1..=count).contains(&end) {
        return Err(format!("the end index ({end}) is out of range [0, {count}]"));
    }
    let stop = if end == -1 { count } else { end };
    if start > stop {
        return Err(format!(
            "the start index ({start}) is bigger than the end index ({end})"
        ));
    }
    if start == stop {
        return Err(format!(
            "invalid: the start index ({start}) is equal to the end index ({end})"
        ));
    }
    Ok(start as usize..stop as usize)
}

fn abandon_freelist(parsed: &Parsed, path: &str) -> Result<(), Failure> {
    require(parsed, &["output"])?;
    on_copy(parsed, path, ("freelist abandon", "abandon-freelist"), |copy| {
        let mut changed = 0;
        for id in 0..2 {
            let mut meta = copy.meta(id).map_err(failed)?;
            // Skip an invalid meta page, because a fresh checksum would make it look valid.
            if meta.defect().is_none() {
                meta.freelist = RawMeta::NO_FREELIST;
                meta.checksum = meta.sum();
                copy.write_meta(id, &meta).map_err(failed)?;
                changed += 1;
            }
        }
        match changed {
            0 => Err(failed("neither meta page is valid")),
            _ => Ok(()),
        }
    })?;
    say!("The freelist was abandoned in both meta pages.");
    say!(
        "It may cause some delay on next startup because bbolt needs to scan the whole db to reconstruct the free list."
    );
    Ok(())
}

fn rebuild_freelist(parsed: &Parsed, path: &str) -> Result<(), Failure> {
    require(parsed, &["output"])?;
    check_exists(path)?;
    let source = RawFile::open(&RealDisk, Path::new(path), Open::Read).map_err(failed)?;
    if has_freelist(&source)? {
        return Err(failed(
            "the file already has freelist, please consider to abandon the freelist to forcibly rebuild it",
        ));
    }
    let output = Path::new(parsed.text("output"));
    on_copy(parsed, path, ("freelist rebuild", "freelist rebuild"), |_| {
        store_freelist(&RealDisk::shared(), output).map_err(failed)
    })?;
    say!("The freelist was successfully rebuilt.");
    Ok(())
}

fn validate_meta(path: &str) -> Result<(), Failure> {
    check_exists(path)?;
    let file = RawFile::open(&RealDisk, Path::new(path), Open::Read).map_err(failed)?;
    for id in 0..2 {
        let meta = file
            .meta(id)
            .map_err(|error| failed(format!("read meta page {id} failed: {error}")))?;
        match meta.defect() {
            Some(defect) => say!("WARNING: The meta page {id} isn't valid: {defect}!"),
            None => say!("The meta page {id} is valid!"),
        }
    }
    Ok(())
}

/// One part of `--fields`: the name of a field and its new value.
fn parse_field(text: &str) -> Result<(&str, u64), Failure> {
    let Some((name, value)) = text.split_once(':').filter(|(_, value)| !value.contains(':')) else {
        return Err(failed(format!("invalid key-value pair: {text}")));
    };
    if !["pageSize", "root", "freelist", "pgid"].contains(&name) {
        return Err(failed(format!("field {name:?} isn't allowed to be updated")));
    }
    let number = value.parse().ok();
    let number = number.filter(|number| name != "pageSize" || u32::try_from(*number).is_ok());
    let number = number.ok_or_else(|| failed(format!("invalid value {value:?} for field {name:?}")))?;
    Ok((name, number))
}

fn update_meta(parsed: &Parsed, path: &str) -> Result<(), Failure> {
    require(parsed, &["output"])?;
    let id = page_number(parsed, "meta-page")?;
    if id > 1 {
        return Err(failed(format!("invalid meta page id: {id}")));
    }
    let texts: Vec<String> = parsed.list("fields");
    let given = texts.iter().filter(|text| !text.is_empty());
    let fields = given
        .map(|text| parse_field(text))
        .collect::<Result<Vec<_>, _>>()?;
    let (before, after, first) = on_copy(parsed, path, ("meta update", "meta update"), |copy| {
        let before = copy.meta(id).map_err(failed)?;
        let mut after = RawMeta {
            magic: RawMeta::MAGIC,
            version: RawMeta::VERSION,
            ..before
        };
        for (name, value) in &fields {
            match *name {
                "pageSize" => after.page_size = *value as u32,
                "root" => (after.root, after.sequence) = (*value, 0),
                "freelist" => after.freelist = *value,
                _ => after.high_water = *value,
            }
        }
        after.checksum = after.sum();
        if after != before {
            copy.write_meta(id, &after).map_err(failed)?;
        }
        Ok((before, after, copy.meta(0).map_err(failed)?.page_size))
    })?;
    if first != after.page_size {
        say!(
            "WARNING: The page size ({first}) in the first meta page doesn't match the second meta page ({})",
            after.page_size
        );
    }
    if after == before {
        say!("Nothing changed!");
    } else {
        say!("The meta page {id} has been updated!");
    }
    Ok(())
}
