//! Commands that show single pages: `check`, `pages`, `page`, `page-item`, `dump`.

use std::path::Path;

use bbolt::raw::{Content, PageError, PageKind, RawFile, RawMeta, RawPage};
use disk::{Open, RealDisk};

use super::{at_least, check_exists, exactly, failed, formatted, hex, is_printable, open};
use crate::Failure;
use crate::flags::{Parsed, parse_unsigned};
use crate::progress::Progress;
use crate::screen::say_bytes;
use crate::text::quote;

const SEPARATOR: &str = "===============================================";

/// Prints a separator before every page but the first.
fn separate(at: usize) {
    if at > 0 {
        say!("{SEPARATOR}");
    }
}

pub(super) fn check(parsed: &Parsed) -> Result<(), Failure> {
    let [path] = exactly(parsed)?;
    let start =
        u64::try_from(parsed.int("from-page")).map_err(|_| failed("--from-page must not be negative"))?;
    let db = open(parsed, path)?;
    let mut progress = Progress::of_bytes("checking", db.size_in_use());
    let pages = db.size() / u64::from(db.page_size());
    let mut lines = Vec::new();
    if start != 0 && !(2..pages).contains(&start) {
        lines.push(format!("page ID ({start}) out of range [2, {pages})"));
    } else {
        let start = Some(start).filter(|start| *start != 0);
        let violations = db.check_from(start, &mut |bytes| progress.add(bytes));
        lines.extend(violations.iter().map(ToString::to_string));
    }
    drop(progress);
    lines.iter().for_each(|line| say!("{line}"));
    if lines.is_empty() {
        say!("OK");
        return Ok(());
    }
    say!("{} errors found", lines.len());
    Err(failed("invalid value"))
}

fn open_raw(path: &str) -> Result<RawFile, Failure> {
    check_exists(path)?;
    RawFile::open(&RealDisk, Path::new(path), Open::Read).map_err(failed)
}

fn page_numbers(texts: &[String]) -> Result<Vec<u64>, Failure> {
    let given = texts.iter().filter(|text| !text.is_empty());
    given
        .map(|text| parse_unsigned(text, 10).map_err(failed))
        .collect()
}

/// Returns the file's high-water mark, which is the ID of the first page that has never been used.
fn high_water(file: &RawFile) -> Result<u64, PageError> {
    Ok(match file.newest_meta()? {
        Some((_, meta)) => meta.high_water.min(file.pages()),
        None => file.pages(),
    })
}

/// Lists all pages. If the file is too damaged to tell which pages are free, a free page is shown with the type that it
/// had when it was last in use.
pub(super) fn list(parsed: &Parsed) -> Result<(), Failure> {
    let [path] = exactly(parsed)?;
    let db = open(parsed, path)?;
    let free = db.snapshot().free_pages();
    let is_free = |id: u64| free.as_ref().is_ok_and(|free| free.binary_search(&id).is_ok());
    let file = open_raw(path)?;
    say!("ID       TYPE       ITEMS  OVRFLW");
    say!("======== ========== ====== ======");
    let mut id = 0;
    let end = high_water(&file).map_err(failed)?;
    while id < end {
        let header = file.header(id).map_err(failed)?;
        if is_free(id) {
            say!("{id:<8} {:<10} {:<6} {:<6}", "free", "", "");
            id += 1;
            continue;
        }
        let overflow = match header.overflow {
            0 => String::new(),
            overflow => overflow.to_string(),
        };
        let kind = header.kind.to_string();
        say!("{id:<8} {kind:<10} {:<6} {overflow:<6}", header.count);
        id += 1 + u64::from(header.overflow);
    }
    free.map(drop).map_err(failed)
}

pub(super) fn show(parsed: &Parsed) -> Result<(), Failure> {
    let args = at_least(parsed, 1)?;
    let ids = page_numbers(&args[1..])?;
    let is_all = parsed.is("all");
    match (is_all, ids.is_empty()) {
        (false, true) => return Err(failed("page id required")),
        (true, false) => return Err(failed("invalid args: either use '--all' or 'pageid...'")),
        _ => {}
    }
    let file = open_raw(&args[0])?;
    let format = parsed.text("format-value");
    for (at, id) in ids.iter().enumerate() {
        separate(at);
        print(&file, *id, format);
    }
    let mut id = 0;
    let end = if is_all {
        high_water(&file).map_err(failed)?
    } else {
        0
    };
    while id < end {
        separate(id as usize);
        id += print(&file, id, format);
    }
    Ok(())
}

/// Prints a page, or the reason why it can't be read. Returns how many pages it occupies, including its overflow pages.
fn print(file: &RawFile, id: u64, format: &str) -> u64 {
    let printed = file.page(id).map_err(failed).and_then(|page| {
        let header = page.header();
        say!("Page ID:    {id}");
        say!("Page Type:  {}", header.kind);
        say!("Total Size: {} bytes", page.bytes().len());
        say!("Overflow pages: {}", header.overflow);
        match header.kind {
            PageKind::Meta => print_meta(&page.meta()),
            PageKind::Leaf | PageKind::Branch => print_elements(&page, format)?,
            PageKind::Freelist => {
                let free = page.free_pages().map_err(failed)?;
                say!("Item Count: {}\nOverflow: {}\n", free.len(), header.overflow);
                free.iter().for_each(|id| say!("{id}"));
                say!("");
            }
            PageKind::Unknown(_) => {}
        }
        Ok(u64::from(header.overflow) + 1)
    });
    printed.unwrap_or_else(|failure| {
        say!("Printing page {id} failed: {}. Continuing...", failure.text);
        1
    })
}

fn print_meta(meta: &RawMeta) {
    say!("Version:    {}", meta.version);
    say!("Page Size:  {} bytes", meta.page_size);
    say!("Flags:      {:08x}", meta.flags);
    say!("Root:       <pgid={}>", meta.root);
    say!("Freelist:   <pgid={}>", meta.freelist);
    say!("HWM:        <pgid={}>", meta.high_water);
    say!("Txn ID:     {}", meta.txid);
    say!("Checksum:   {:016x}\n", meta.checksum);
}

fn print_elements(page: &RawPage, format: &str) -> Result<(), Failure> {
    let count = usize::from(page.header().count);
    say!("Item Count: {count}\n");
    for at in 0..count {
        let element = page.element(at).map_err(failed)?;
        let mut line = match std::str::from_utf8(element.key) {
            Ok(text) if is_printable(text) => quote(text),
            _ => hex(element.key),
        };
        line.push_str(": ");
        let mut line = line.into_bytes();
        match element.content {
            Content::Child(id) => line.extend(format!("<pgid={id}>").bytes()),
            Content::Bucket { root, sequence, .. } => {
                line.extend(format!("<pgid={root},seq={sequence}>").bytes());
            }
            Content::Value(value) => line.extend(formatted(value, format)?),
        }
        say_bytes(&line);
    }
    say!("");
    Ok(())
}

pub(super) fn item(parsed: &Parsed) -> Result<(), Failure> {
    let [path, id, at] = exactly(parsed)?;
    let number = |text: &str| parse_unsigned(text, 10).map_err(failed);
    let id = number(id)?;
    let at = number(at)?;
    let key_only = parsed.is("key-only");
    let value_only = parsed.is("value-only");
    if key_only && value_only {
        return Err(failed(
            "the --key-only or --value-only flag may be set, but not both",
        ));
    }
    let page = open_raw(path)?.page(id).map_err(failed)?;
    let header = page.header();
    if at >= u64::from(header.count) {
        return Err(failed(format!(
            "leafPageElement: expected item index less than {}, but got {at}",
            header.count
        )));
    }
    if header.kind != PageKind::Leaf {
        return Err(failed(format!(
            "leafPageElement: expected page type of 'leaf', but got '{}'",
            header.kind
        )));
    }
    let element = page.element(at as usize).map_err(failed)?;
    let format = parsed.text("format");
    if !value_only {
        say_bytes(&formatted(element.key, format)?);
    }
    if !key_only && let Content::Value(value) | Content::Bucket { value, .. } = element.content {
        say_bytes(&formatted(value, format)?);
    }
    Ok(())
}

/// Prints 16 bytes per line. Lines that repeat the one before are left out.
pub(super) fn dump(parsed: &Parsed) -> Result<(), Failure> {
    const LINE_BYTES: usize = 16;
    let args = at_least(parsed, 2)?;
    let ids = page_numbers(&args[1..])?;
    if ids.is_empty() {
        return Err(failed("page id required"));
    }
    let file = open_raw(&args[0])?;
    for (at, id) in ids.iter().enumerate() {
        separate(at);
        let page = file.first(*id).map_err(failed)?;
        let start = id * page.len() as u64;
        let (mut before, mut skipped): (&[u8], bool) = (&[], false);
        for (at, line) in page.chunks(LINE_BYTES).enumerate() {
            let offset = start + (at * LINE_BYTES) as u64;
            let is_last = (at + 1) * LINE_BYTES == page.len();
            if line != before || is_last {
                let words: Vec<String> = line.chunks(2).map(hex).collect();
                say!("{offset:07x} {}", words.join(" "));
                skipped = false;
            } else if !skipped {
                say!("{offset:07x} *");
                skipped = true;
            }
            before = line;
        }
        say!("");
    }
    Ok(())
}
