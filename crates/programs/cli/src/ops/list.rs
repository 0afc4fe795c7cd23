//! The commands `ls` and `tree`, which show keys as if slashes divided them into folders.

use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use client::Client;
use serde_json::{Value, json};
use types::LeaseId;
use undo::keys;

use crate::context::print::Format;
use crate::context::{Context, decode};
use crate::flags::{Command, Flag, Kind, command, flag, switch};
use crate::terminal::{self, FAINT, NAME, brief, count, paint, shown};
use crate::text::{bytes, hex_lease_id};
use crate::{Failure, json, table};

const LIMIT: Flag = flag(
    "limit",
    Kind::Int,
    "0",
    "Show at most this many entries, or all with 0 (default: 500 on a terminal, otherwise all)",
);

pub(crate) const LS: Command = command(
    &["ls"],
    "[options] [prefix]",
    "Lists the keys and folders under a prefix",
)
.flags(&[
    switch(
        "recursive",
        "List all keys, instead of grouping them into folders",
    )
    .short('r'),
    LIMIT,
]);

pub(crate) const TREE: Command = command(
    &["tree"],
    "[options] [prefix]",
    "Shows the keys under a prefix as a tree",
)
.flags(&[
    flag("depth", Kind::Int, "3", "Number of levels to show, or 0 for all"),
    LIMIT,
]);

const TERMINAL_ENTRIES_MAX: usize = 500;
/// Pages are short, because the rest of a page is wasted when it falls into a large folder.
const PAGE_KEYS: i64 = 200;

enum Entry {
    Key(KeyValue),
    /// A prefix that ends with a slash, and the number of keys under it.
    Folder(Bytes, usize),
}

impl Entry {
    fn name(&self) -> &Bytes {
        match self {
            Entry::Key(kv) => &kv.key,
            Entry::Folder(prefix, _) => prefix,
        }
    }

    fn keys(&self) -> usize {
        match self {
            Entry::Key(_) => 1,
            Entry::Folder(_, keys) => *keys,
        }
    }

    fn json(&self) -> Value {
        let mut object = serde_json::Map::new();
        match self {
            Entry::Key(kv) => {
                json::insert_bytes(&mut object, "key", &kv.key);
                json::insert_bytes(&mut object, "value", &kv.value);
                object.insert("create_revision".into(), kv.create_revision.into());
                object.insert("mod_revision".into(), kv.mod_revision.into());
                object.insert("version".into(), kv.version.into());
                object.extend(
                    (kv.lease != 0).then(|| ("lease".into(), hex_lease_id(LeaseId(kv.lease)).into())),
                );
            }
            Entry::Folder(prefix, keys) => {
                json::insert_bytes(&mut object, "folder", prefix);
                object.insert("keys".into(), json!(keys));
            }
        }
        object.into()
    }
}

struct Listing {
    prefix: Bytes,
    revision: i64,
    entries: Vec<Entry>,
    /// The number of keys under the prefix, including those beyond the limit.
    total: usize,
}

/// The lengths of the folders that contain `key`, from the first one that is longer than `from` bytes. A slash at the
/// very beginning of a key doesn't end a folder.
fn folder_ends(key: &[u8], from: usize) -> impl Iterator<Item = usize> {
    (from.max(1)..key.len())
        .filter(|at| key[*at] == b'/')
        .map(|at| at + 1)
}

/// Lists the keys under `prefix`. Keys that are `depth` or more folders deep are only counted.
async fn list(context: &Context, client: &Client, prefix: Bytes, depth: usize) -> Result<Listing, Failure> {
    let limit = match usize::try_from(context.parsed.int(LIMIT.name)) {
        Err(_) => {
            return Err(
                Failure::bad_args("--limit can't be negative").with_tip("for example, write --limit=100")
            );
        }
        Ok(0) if !context.parsed.given(LIMIT.name) && terminal::width().is_some() => TERMINAL_ENTRIES_MAX,
        Ok(0) => usize::MAX,
        Ok(limit) => limit,
    };
    let mut request = pb::RangeRequest {
        limit: PAGE_KEYS,
        keys_only: context.parsed.command.path == TREE.path && context.printer.format != Format::Json,
        ..keys::under(&prefix, 0)
    };
    let range = async |request: &pb::RangeRequest| {
        decode::<pb::RangeResponse>(&context.call(client, "KV/Range", request).await?)
    };
    let mut entries = Vec::new();
    let mut total = 0;
    loop {
        let page = range(&request).await?;
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
            total = usize::try_from(page.count).unwrap_or(0);
        }
        for kv in page.kvs {
            let folder = folder_ends(&kv.key, prefix.len())
                .nth(depth - 1)
                .map(|end| kv.key.slice(..end));
            match (folder, entries.last_mut()) {
                (Some(folder), Some(Entry::Folder(last, keys))) if folder == *last => *keys += 1,
                (Some(folder), _) => entries.push(Entry::Folder(Bytes::copy_from_slice(&folder), 1)),
                (None, _) => entries.push(Entry::Key(kv)),
            }
        }
        let has_enough = entries.len() > limit;
        match entries.last_mut().filter(|_| page.more && !has_enough) {
            None => break,
            Some(Entry::Key(kv)) => request.key = keys::after(&kv.key),
            // Let the member count the rest of this folder.
            Some(Entry::Folder(folder, keys)) => {
                let counting = pb::RangeRequest {
                    count_only: true,
                    ..keys::under(folder, request.revision)
                };
                *keys = usize::try_from(range(&counting).await?.count).unwrap_or(0);
                request.key = counting.range_end;
            }
        }
    }
    entries.truncate(limit);
    Ok(Listing {
        prefix,
        revision: request.revision,
        entries,
        total,
    })
}

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let parsed = &context.parsed;
    let format = context.printer.format;
    let prefix = match context.args() {
        [] => Bytes::new(),
        [prefix] => prefix.clone().into(),
        _ => return Err(Failure::bad_args("give at most one prefix")),
    };
    let is_tree = parsed.command.path == TREE.path;
    if !matches!(
        (format, is_tree),
        (Format::Simple | Format::Json, _) | (Format::Table, false)
    ) {
        return Err(context
            .printer
            .unsupported()
            .with_tip("use -w json, or leave out -w"));
    }
    let depth = match usize::try_from(parsed.int("depth")) {
        Err(_) => {
            return Err(
                Failure::bad_args("--depth can't be negative").with_tip("for example, write --depth=2")
            );
        }
        Ok(0) if is_tree || parsed.is("recursive") => usize::MAX,
        Ok(depth) => depth.max(1),
    };
    let client = context.connect().await?;
    let mut listing = list(context, &client, prefix, depth).await?;
    // `ls app` means the folder app/, unless other keys begin with "app" too.
    if let [Entry::Folder(folder, keys)] = listing.entries.as_slice()
        && (folder.len(), *keys) == (listing.prefix.len() + 1, listing.total)
    {
        listing = list(context, &client, folder.clone(), depth).await?;
    }
    let left = (listing.total).saturating_sub(listing.entries.iter().map(Entry::keys).sum());
    if format == Format::Json {
        let entries: Vec<_> = listing.entries.iter().map(Entry::json).collect();
        let revision = listing.revision;
        let total = listing.total;
        say!(
            "{}",
            json!({"revision": revision, "count": total, "more": left > 0, "entries": entries})
        );
        return Ok(());
    }
    match listing.total {
        0 if listing.prefix.is_empty() => note!("There are no keys in {}.", context.place()),
        0 => note!("No key begins with {}.", shown(&listing.prefix)),
        _ if is_tree => tree(&listing).iter().for_each(|line| say!("{line}")),
        _ => print_table(&listing.entries, format),
    }
    if left > 0 {
        note!(
            "That leaves out {}. Give a longer prefix, or --limit=0.",
            count(left, "key")
        );
    }
    Ok(())
}

fn print_table(entries: &[Entry], format: Format) {
    const HEAD: [&str; 4] = ["key", "size", "revision", "value"];
    let names = entries.iter().map(|entry| shown(entry.name()).chars().count());
    let room = terminal::width().map_or(60, |width| {
        width.saturating_sub(names.max().unwrap_or(0) + 26).max(20)
    });
    let rows = entries.iter().map(|entry| match entry {
        Entry::Folder(prefix, keys) => vec![shown(prefix), count(*keys, "key"), String::new(), String::new()],
        Entry::Key(kv) => {
            let lease = if kv.lease == 0 { "" } else { " (leased)" };
            let value = brief(&Default::default(), &kv.key, &kv.value, room - lease.len()) + lease;
            vec![
                shown(&kv.key),
                bytes(kv.value.len() as u64),
                kv.mod_revision.to_string(),
                value,
            ]
        }
    });
    if format == Format::Table {
        return say!("{}", table::render(&HEAD, &rows.collect::<Vec<_>>()));
    }
    let table = table::aligned(&HEAD, rows.collect());
    let mut lines = table.lines();
    say!("{}", paint(FAINT, lines.next().unwrap_or_default()));
    for (line, entry) in lines.zip(entries) {
        match entry {
            Entry::Folder(prefix, _) => say!(
                "{}",
                line.replacen(&shown(prefix), &paint(NAME, shown(prefix)), 1)
            ),
            Entry::Key(_) => say!("{line}"),
        }
    }
}

fn tree(listing: &Listing) -> Vec<String> {
    let entries = &listing.entries;
    let mut from = listing.prefix.len();
    // `tree app` also means the folder app/. Otherwise, names begin after the last slash of the prefix.
    if entries.iter().all(|entry| entry.name().get(from) == Some(&b'/')) {
        from += 1;
    } else {
        from = listing
            .prefix
            .iter()
            .rposition(|byte| *byte == b'/')
            .map_or(0, |at| at + 1);
    }
    let root = match entries.first() {
        Some(first) if from > 0 => shown(&first.name()[..from]),
        _ => ".".to_owned(),
    };
    let mut lines = vec![folder_line(&root, listing.total)];
    // The folders that are being drawn, each with its remaining entries. Recursion could overflow the stack, since a
    // key may consist of a million slashes.
    let mut open = vec![(from, entries.as_slice())];
    let mut indent = Vec::new();
    while let Some((from, entries)) = open.pop() {
        indent.truncate(open.len());
        let Some(first) = entries.first() else { continue };
        let end = folder_ends(first.name(), from)
            .next()
            .filter(|_| open.len() < TREE_LEVELS_MAX);
        let size = end.map_or(1, |end| {
            entries.partition_point(|entry| entry.name().starts_with(&first.name()[..end]))
        });
        let (group, rest) = entries.split_at(size);
        let name = shown(&first.name()[from..end.unwrap_or(first.name().len())]);
        let (branch, below) = if rest.is_empty() {
            ("└── ", "    ")
        } else {
            ("├── ", "│   ")
        };
        let label = end.map_or(name.clone(), |_| {
            folder_line(&name, group.iter().map(Entry::keys).sum())
        });
        lines.push(format!("{}{branch}{label}", indent.concat()));
        open.push((from, rest));
        if let Some(end) = end.filter(|_| matches!(first, Entry::Key(_)) || end < Some(first.name().len())) {
            indent.push(below);
            open.push((end, group));
        }
    }
    lines
}

/// Deeper folders are shown as part of the key's name.
const TREE_LEVELS_MAX: usize = 32;

fn folder_line(name: &str, keys: usize) -> String {
    format!(
        "{} {}",
        paint(NAME, name),
        paint(FAINT, format!("({})", count(keys, "key")))
    )
}
