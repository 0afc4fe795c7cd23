//! Commands that read buckets and keys: `buckets`, `keys`, `get`, `inspect`, `stats`, `compact`. They need a sound file.

use std::path::Path;
use std::sync::Arc;

use bbolt::{BucketUsage, Cursor, Db, Options, PageUsage, Wait};
use disk::{Disk, RealDisk};
use serde_json::json;

use super::{at_least, check_exists, exactly, failed, formatted, hex, open};
use crate::Failure;
use crate::flags::Parsed;
use crate::json;
use crate::progress::Progress;
use crate::screen::say_bytes;
use crate::text::quote;

pub(super) fn buckets(parsed: &Parsed) -> Result<(), Failure> {
    let [path] = exactly(parsed)?;
    let names = open(parsed, path)?.snapshot().buckets(Wait::Block);
    names.map_err(failed)?.iter().for_each(|name| say_bytes(name));
    Ok(())
}

/// Returns a cursor over the keys of a bucket. `names` is the path to that bucket, starting with a top-level bucket.
fn find(db: &Db, names: &[String]) -> Result<Cursor, Failure> {
    let mut cursor = db.snapshot().top(Wait::Block);
    for name in names {
        let found = cursor.seek(name.as_bytes()).map_err(failed)?;
        let inner = match found {
            Some((key, _)) if key == name.as_bytes() => cursor.bucket().map_err(failed)?,
            _ => None,
        };
        cursor = inner.ok_or_else(|| failed("bucket not found"))?;
    }
    Ok(cursor)
}

pub(super) fn keys(parsed: &Parsed) -> Result<(), Failure> {
    let args = at_least(parsed, 2)?;
    let db = open(parsed, &args[0])?;
    let mut cursor = find(&db, &args[1..])?;
    let mut row = cursor.first().map_err(failed)?;
    while let Some((key, _)) = row {
        say_bytes(&formatted(&key, parsed.text("format"))?);
        row = cursor.next().map_err(failed)?;
    }
    Ok(())
}

pub(super) fn get(parsed: &Parsed) -> Result<(), Failure> {
    let args = at_least(parsed, 3)?;
    let (key, buckets) = args[1..].split_last().ok_or_else(|| failed("key required"))?;
    let key = match parsed.text("parse-format") {
        "ascii-encoded" => key.clone().into_bytes(),
        "hex" => from_hex(key)?,
        format => return Err(failed(format!("parseBytes: unsupported format: {format}"))),
    };
    if key.is_empty() {
        return Err(failed("key is required: key required"));
    }
    let db = open(parsed, &args[0])?;
    let mut cursor = find(&db, buckets)?;
    match cursor.seek(&key).map_err(failed)? {
        Some((found, value)) if found == key && !cursor.is_at_bucket() => {
            say_bytes(&formatted(&value, parsed.text("format"))?);
            Ok(())
        }
        _ => Err(failed(format!(
            "Error key not found for key: {} hex: \"{}\"",
            quote(&key),
            hex(&key)
        ))),
    }
}

/// Decodes hexadecimal digits. The error messages match those of Go's `encoding/hex`.
fn from_hex(text: &str) -> Result<Vec<u8>, Failure> {
    if let Some(wrong) = text.bytes().find(|byte| !byte.is_ascii_hexdigit()) {
        let shown = char::from(wrong);
        return Err(failed(format!(
            "encoding/hex: invalid byte: U+{wrong:04X} '{shown}'"
        )));
    }
    if !text.len().is_multiple_of(2) {
        return Err(failed("encoding/hex: odd length hex string"));
    }
    let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or(0) as u8;
    let pairs = text.as_bytes().chunks(2);
    Ok(pairs.map(|pair| (digit(pair[0]) << 4) | digit(pair[1])).collect())
}

pub(super) fn inspect(parsed: &Parsed) -> Result<(), Failure> {
    let [path] = exactly(parsed)?;
    let usage = open(parsed, path)?.snapshot().usage().map_err(failed)?;
    let mut inner = vec![Vec::new(); usage.len()];
    for (at, bucket) in usage.iter().enumerate() {
        if let Some(parent) = bucket.parent {
            inner[parent].push(at);
        }
    }
    say!("{}", describe(&usage, &inner, 0, 0));
    Ok(())
}

/// Formats a bucket and its nested buckets as indented JSON.
fn describe(usage: &[BucketUsage], inner: &[Vec<usize>], at: usize, depth: usize) -> String {
    let indent = "    ".repeat(depth);
    let name = match at {
        0 => "root".into(),
        at => String::from_utf8_lossy(&usage[at].name),
    };
    let name = json::line(&json!(name));
    let keys = usage[at].keys;
    let mut out = format!("{indent}{{\n{indent}    \"name\": {name},\n{indent}    \"keyN\": {keys}");
    if !inner[at].is_empty() {
        let parts: Vec<String> = inner[at]
            .iter()
            .map(|at| describe(usage, inner, *at, depth + 2))
            .collect();
        out += &format!(
            ",\n{indent}    \"buckets\": [\n{}\n{indent}    ]",
            parts.join(",\n")
        );
    }
    out + &format!("\n{indent}}}")
}

/// The sums over some buckets.
#[derive(Default)]
struct Sums {
    branches: PageUsage,
    leaves: PageUsage,
    keys: u64,
    levels: u64,
    buckets: u64,
    inline: u64,
    inline_bytes: u64,
}

fn sum(usage: &[BucketUsage], prefix: &str) -> (usize, Sums) {
    let mut count = 0;
    let mut sums = Sums::default();
    // For each selected bucket, the number of B+tree levels from the root of its top-level bucket down to its own
    // leaves. `None` for buckets that aren't selected.
    let mut levels: Vec<Option<u64>> = vec![None; usage.len()];
    for (at, bucket) in usage.iter().enumerate() {
        let above = match bucket.parent {
            None => continue,
            Some(0) if !bucket.name.starts_with(prefix.as_bytes()) => continue,
            Some(0) => {
                count += 1;
                0
            }
            Some(parent) => match levels[parent] {
                Some(above) => above,
                None => continue,
            },
        };
        levels[at] = Some(above + bucket.levels);
        sums.levels = sums.levels.max(above + bucket.levels);
        for (sum, part) in [
            (&mut sums.branches, bucket.branches),
            (&mut sums.leaves, bucket.leaves),
        ] {
            sum.pages += part.pages;
            sum.overflow += part.overflow;
            sum.bytes += part.bytes;
        }
        sums.keys += bucket.keys + bucket.buckets;
        sums.buckets += 1;
        sums.inline += u64::from(bucket.inline_bytes.is_some());
        sums.inline_bytes += bucket.inline_bytes.unwrap_or(0);
    }
    (count, sums)
}

pub(super) fn stats(parsed: &Parsed) -> Result<(), Failure> {
    let (path, prefix) = match parsed.args.as_slice() {
        [path] => (path, ""),
        [path, prefix] => (path, prefix.as_str()),
        args => {
            return Err(failed(format!(
                "accepts between 1 and 2 arg(s), received {}",
                args.len()
            )));
        }
    };
    let db = open(parsed, path)?;
    let (count, sums) = sum(&db.snapshot().usage().map_err(failed)?, prefix);
    let size = |usage: PageUsage| (usage.pages + usage.overflow) * u64::from(db.page_size());
    let percent = |part: u64, whole: u64| match whole {
        0 => 0,
        whole => (part as f32 * 100.0 / whole as f32) as u64,
    };
    let branches = sums.branches;
    let leaves = sums.leaves;
    let branch_size = size(branches);
    let leaf_size = size(leaves);
    say!("Aggregate statistics for {count} buckets\n");
    say!("Page count statistics");
    say!("\tNumber of logical branch pages: {}", branches.pages);
    say!(
        "\tNumber of physical branch overflow pages: {}",
        branches.overflow
    );
    say!("\tNumber of logical leaf pages: {}", leaves.pages);
    say!("\tNumber of physical leaf overflow pages: {}", leaves.overflow);
    say!("Tree statistics");
    say!("\tNumber of keys/value pairs: {}", sums.keys);
    say!("\tNumber of levels in B+tree: {}", sums.levels);
    say!("Page size utilization");
    say!("\tBytes allocated for physical branch pages: {branch_size}");
    say!(
        "\tBytes actually used for branch data: {} ({}%)",
        branches.bytes,
        percent(branches.bytes, branch_size)
    );
    say!("\tBytes allocated for physical leaf pages: {leaf_size}");
    say!(
        "\tBytes actually used for leaf data: {} ({}%)",
        leaves.bytes,
        percent(leaves.bytes, leaf_size)
    );
    say!("Bucket statistics");
    say!("\tTotal number of buckets: {}", sums.buckets);
    say!(
        "\tTotal number on inlined buckets: {} ({}%)",
        sums.inline,
        percent(sums.inline, sums.buckets)
    );
    say!(
        "\tBytes used for inlined buckets: {} ({}%)",
        sums.inline_bytes,
        percent(sums.inline_bytes, leaves.bytes)
    );
    Ok(())
}

pub(super) fn compact(parsed: &Parsed) -> Result<(), Failure> {
    let args = at_least(parsed, 1)?;
    super::super::require(parsed, &["output"])?;
    let output = parsed.text("output");
    if output.is_empty() {
        return Err(failed("output file required"));
    }
    check_exists(&args[0])?;
    if Path::new(output).exists() {
        return Err(failed(format!("output file {output:?} already exists")));
    }
    let source = open(parsed, &args[0])?;
    let copied = copy(&source, Path::new(output), !parsed.is("no-sync"));
    if copied.is_err() {
        let _ = std::fs::remove_file(output);
    }
    copied?;
    let length = |path: &str| std::fs::metadata(path).map(|file| file.len());
    let before = length(&args[0])?;
    let after = length(output)?;
    let gain = before as f64 / after as f64;
    say!("{before} -> {after} bytes (gain={gain:.2}x)");
    Ok(())
}

fn copy(source: &Db, output: &Path, sync: bool) -> Result<(), Failure> {
    let disk: Arc<dyn Disk> = RealDisk::shared();
    let options = Options {
        page_size: Some(source.page_size()),
        sync,
        // Nothing more is written to the copy, so don't preallocate space for growth.
        growth_bytes: 0,
        ..Options::default()
    };
    let copy = Db::open(&disk, output, options).map_err(failed)?;
    let mut progress = Progress::of_bytes("copying", source.size_in_use());
    bbolt::compact(&source.snapshot(), &copy, &mut |bytes| progress.add(bytes)).map_err(failed)
}
