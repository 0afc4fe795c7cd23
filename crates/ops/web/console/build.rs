//! Compresses the files in `web`, and generates the table of files that `src/assets.rs` includes.
//!
//! The table also has the documentation pages that findings refer to, converted to HTML. A link to a website would not
//! do, because the console has to work without internet access, and the pages must match the member's release.

use std::error::Error;
use std::hash::{DefaultHasher, Hasher};
use std::io::Write;
use std::path::PathBuf;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

/// The pages in the repository's `docs` folder that the console serves under `docs/`. A test in `src/assets.rs` checks
/// that the list is complete.
const DOCS: [&str; 18] = [
    "guides/backups",
    "guides/history",
    "guides/journal",
    "guides/membership",
    "guides/read-replicas",
    "guides/restore",
    "guides/security",
    "guides/tls",
    "guides/upgrades",
    "runbooks/corruption",
    "runbooks/deleted-keys",
    "runbooks/full-database",
    "runbooks/journal",
    "runbooks/lost-member",
    "runbooks/missing-backups",
    "runbooks/quorum-loss",
    "runbooks/split",
    "tutorials/first-cluster",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=web");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let mut folders = vec![PathBuf::from("web")];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            match path.is_dir() {
                true => folders.push(path),
                false => files.push((path.strip_prefix("web")?.to_owned(), fs::read(&path)?)),
            }
        }
    }
    for page in DOCS {
        let path = format!("../../../../docs/{page}.md");
        println!("cargo::rerun-if-changed={path}");
        let markdown = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        files.push((format!("docs/{page}.html").into(), render(page, &markdown).into()));
    }
    files.sort();
    let mut rows = String::new();
    for (number, (name, content)) in files.iter().enumerate() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(content)?;
        fs::write(out.join(format!("{number}.gz")), encoder.finish()?)?;
        let mut hasher = DefaultHasher::new();
        hasher.write(content);
        let tag = format!("W/\"{:x}\"", hasher.finish());
        rows += &format!("({name:?}, {tag:?}, include_bytes!(\"{number}.gz\")),\n");
    }
    Ok(fs::write(out.join("assets.rs"), format!("&[\n{rows}]"))?)
}

/// Converts one of [`DOCS`] to a complete HTML page.
fn render(page: &str, markdown: &str) -> String {
    let mut events: Vec<Event<'_>> =
        Parser::new_ext(markdown, Options::ENABLE_TABLES | Options::ENABLE_GFM).collect();
    // The only HTML in the documentation is comments with commands for its tests.
    events.retain(|event| !matches!(event, Event::Html(_) | Event::InlineHtml(_)));
    let mut is_dead_link = false;
    for at in 0..events.len() {
        let Some((event, rest)) = events[at..].split_first_mut() else {
            break;
        };
        match event {
            Event::Start(Tag::Heading { id, .. }) => *id = Some(anchor(rest).into()),
            Event::Start(Tag::Link { dest_url, .. }) => match link(page, dest_url) {
                Some(address) => *dest_url = address.into(),
                None => (*event, is_dead_link) = (Event::Text("".into()), true),
            },
            Event::End(TagEnd::Link) if is_dead_link => {
                (*event, is_dead_link) = (Event::Text("".into()), false)
            }
            _ => {}
        }
    }
    let title = markdown
        .lines()
        .next()
        .unwrap_or_default()
        .trim_start_matches("# ");
    let mut content = String::new();
    pulldown_cmark::html::push_html(&mut content, events.into_iter());
    format!(
        r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title} · Mainstay</title>
<link rel="icon" href="../../logo.svg">
<link rel="stylesheet" href="../../style.css">
<main class="document">
<p><a href="../../">← Console</a></p>
{content}</main>
"#
    )
}

/// The ID of the heading whose content `events` begins with, in the form that GitHub and mdBook use.
fn anchor(events: &[Event<'_>]) -> String {
    let mut title = String::new();
    for event in events {
        match event {
            Event::Text(text) | Event::Code(text) => title += text,
            Event::End(TagEnd::Heading(_)) => break,
            _ => {}
        }
    }
    title.retain(|c| c.is_alphanumeric() || " -_".contains(c));
    title.to_lowercase().replace(' ', "-")
}

/// Translates the target of a link on `page`. Returns `None` if it is a page that the console doesn't have.
fn link(page: &str, target: &str) -> Option<String> {
    let Some((path, fragment)) = target.split_once(".md").filter(|_| !target.contains("://")) else {
        return Some(target.to_owned());
    };
    let path = match path.strip_prefix("../") {
        Some(path) => path.to_owned(),
        None => format!("{}/{path}", page.split_once('/')?.0),
    };
    DOCS.contains(&path.as_str())
        .then(|| format!("../{path}.html{fragment}"))
}
