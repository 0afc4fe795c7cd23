//! The `etcdutl bbolt` commands, which show, check, copy and repair a data file like bbolt's own command-line tool.
//! Damaged files can be read page by page.

mod pages;
mod rows;
mod surgery;

use gocompat::hex;
use sha2::{Digest, Sha256};

use super::{exactly, failed, open_for_reading};
use crate::Failure;
use crate::flags::{Command, Kind, Parsed, command, flag, switch, text_flag};
use crate::text::{of_system, quote};

/// A command that needs nothing but a file.
const fn of_file(path: &'static [&'static str], help: &'static str) -> Command {
    command(path, "<bbolt-file>", help)
}

pub(super) const CHECK: Command = of_file(
    &["bbolt", "check"],
    "Checks every page of a data file, and lists any damage",
)
.flags(&[flag(
    "from-page",
    Kind::Int,
    "0",
    "Check only this page and the pages below it in the tree",
)]);
pub(super) const INFO: Command = of_file(&["bbolt", "info"], "Prints the page size");
pub(super) const STATS: Command = command(
    &["bbolt", "stats"],
    "<bbolt-file> [prefix]",
    "Prints page and size statistics for all buckets, or for those whose names begin with a prefix",
);
pub(super) const PAGES: Command = of_file(&["bbolt", "pages"], "Lists all pages");
pub(super) const PAGE: Command = command(
    &["bbolt", "page"],
    "<bbolt-file> [pageid...]",
    "Prints the content of pages",
)
.flags(&[
    switch("all", "Print all pages"),
    flag("format-value", Kind::Text, "auto", VALUE_FORMATS),
]);
pub(super) const PAGE_ITEM: Command = command(
    &["bbolt", "page-item"],
    "<bbolt-file> pageid itemid",
    "Prints one key and its value from a leaf page",
)
.flags(&[
    switch("key-only", "Print only the key"),
    switch("value-only", "Print only the value"),
    flag("format", Kind::Text, "auto", VALUE_FORMATS),
]);
pub(super) const DUMP: Command = command(
    &["bbolt", "dump"],
    "<bbolt-file> pageid [pageid...]",
    "Prints the bytes of pages in hexadecimal",
);
pub(super) const BUCKETS: Command = of_file(&["bbolt", "buckets"], "Lists the buckets");
pub(super) const KEYS: Command = command(
    &["bbolt", "keys"],
    "<bbolt-file> <bucket> [bucket...]",
    "Lists the keys of a bucket",
)
.flags(&[flag("format", Kind::Text, "auto", VALUE_FORMATS).short('f')]);
pub(super) const GET: Command = command(
    &["bbolt", "get"],
    "<bbolt-file> <bucket> [bucket...] <key>",
    "Prints the value of a key",
)
.flags(&[
    flag(
        "parse-format",
        Kind::Text,
        "ascii-encoded",
        "Format in which you give the key: ascii-encoded or hex",
    ),
    flag("format", Kind::Text, "auto", VALUE_FORMATS),
]);
pub(super) const INSPECT: Command = of_file(
    &["bbolt", "inspect"],
    "Prints the tree of buckets, with the number of keys in each",
);
pub(super) const COMPACT: Command = command(
    &["bbolt", "compact"],
    "<bbolt-file> -o <new file>",
    "Copies a data file without its free pages",
)
.flags(&[
    text_flag("output", "The file to create (required)").short('o'),
    flag(
        "tx-max-size",
        Kind::Int,
        "65536",
        "Accepted for compatibility and has no effect",
    ),
    switch("no-sync", "Don't sync the copy to disk"),
]);
pub(super) use surgery::{
    ABANDON_FREELIST, CLEAR_ELEMENTS, CLEAR_PAGE, COPY_PAGE, REBUILD_FREELIST, REVERT_META, UPDATE_META,
    VALIDATE_META,
};

const VALUE_FORMATS: &str = "Output format: auto, ascii-encoded, hex, bytes or redacted";

/// Runs a `bbolt` subcommand. `words` holds the words that name it, without the leading `bbolt`.
pub(super) fn run(words: &[&str], parsed: &Parsed) -> Result<(), Failure> {
    match words {
        ["check"] => pages::check(parsed),
        ["info"] => {
            let [path] = exactly(parsed)?;
            say!("Page Size: {}", open(parsed, path)?.page_size());
            Ok(())
        }
        ["stats"] => rows::stats(parsed),
        ["pages"] => pages::list(parsed),
        ["page"] => pages::show(parsed),
        ["page-item"] => pages::item(parsed),
        ["dump"] => pages::dump(parsed),
        ["buckets"] => rows::buckets(parsed),
        ["keys"] => rows::keys(parsed),
        ["get"] => rows::get(parsed),
        ["inspect"] => rows::inspect(parsed),
        ["compact"] => rows::compact(parsed),
        _ => surgery::run(words, parsed),
    }
}

/// Returns the command's arguments, or fails if there are fewer than `count`.
fn at_least(parsed: &Parsed, count: usize) -> Result<&[String], Failure> {
    let given = parsed.args.len();
    if given < count {
        return Err(failed(format!(
            "requires at least {count} arg(s), only received {given}"
        )));
    }
    Ok(&parsed.args)
}

fn check_exists(path: &str) -> Result<(), Failure> {
    match std::fs::metadata(path) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(failed(format!("source database file {path:?} doesn't exist")))
        }
        Err(error) => {
            let error = of_system(&error);
            Err(failed(format!(
                "failed to open source database file {path:?}: {error}"
            )))
        }
    }
}

/// Opens a data file read-only. This needs a valid meta page, unlike reading raw pages.
fn open(parsed: &Parsed, path: &str) -> Result<bbolt::Db, Failure> {
    check_exists(path)?;
    open_for_reading(parsed, path)
}

fn is_printable(text: &str) -> bool {
    text.chars()
        .all(|c| c == ' ' || !(c.is_control() || c.is_whitespace()))
}

/// The bytes of a key or value in one of the `VALUE_FORMATS`.
fn formatted(bytes: &[u8], format: &str) -> Result<Vec<u8>, Failure> {
    Ok(match format {
        "ascii-encoded" => quote(bytes).into(),
        "hex" => hex(bytes).into(),
        "bytes" => bytes.to_vec(),
        "auto" if std::str::from_utf8(bytes).is_ok_and(is_printable) => bytes.to_vec(),
        "auto" => hex(bytes).into(),
        "redacted" => {
            let sum = hex(Sha256::digest(bytes));
            format!("<redacted len:{} sha256:{sum}>", bytes.len()).into()
        }
        _ => return Err(failed(format!("formatBytes: unsupported format: {format}"))),
    })
}
