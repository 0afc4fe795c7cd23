//! Checks that the hand-written reference pages for errors and metrics agree with the code.

use std::collections::BTreeSet;

use conformance::{Harness, Member, Program, Stop};

use crate::docs::{files, read, root};

/// Metrics whose names the server assembles from one of these prefixes and a separate string.
const ASSEMBLED: [&str; 3] = ["etcd_network_", "mainstay_usage_prefix_", "mainstay_usage_user_"];

/// Messages that come from the operating system, and so occur in no source file.
const FROM_THE_SYSTEM: [&str; 2] = ["address already in use", "cannot assign requested address"];

/// The product's source code, without comment lines and tests, and with continued string literals joined.
fn sources() -> String {
    let crates = root().join("crates");
    let mut code = String::new();
    for path in files(&crates, &[".rs"]) {
        let name = path.strip_prefix(&crates).expect("it is in a crate");
        if name.starts_with("testing") || name.iter().any(|part| part == "tests" || part == "tests.rs") {
            continue;
        }
        let text = read(&path);
        let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for line in product.lines().map(str::trim_start) {
            if !line.starts_with("//") {
                code.push_str(line);
                code.push('\n');
            }
        }
    }
    code.replace("\\\n", "")
}

/// What a reference page lists: the code spans that begin a heading or fill the first cell of a table row.
fn entries(page: &str) -> BTreeSet<String> {
    let text = read(&root().join("docs/reference").join(page));
    text.lines()
        .filter_map(|line| line.strip_prefix("### ").or_else(|| line.strip_prefix("| ")))
        .filter(|rest| rest.starts_with('`'))
        .filter_map(|rest| rest.split(" | ").next())
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .map(str::to_owned)
        .collect()
}

#[test]
fn listed_messages_occur_in_the_sources() {
    let code = sources() + &FROM_THE_SYSTEM.join("\n");
    let mut unknown = entries("errors.md");
    assert!(unknown.len() > 100, "{unknown:?}");
    unknown.retain(|message| !message.split("...").all(|part| code.contains(part)));
    assert!(unknown.is_empty(), "errors.md is outdated: {unknown:#?}");
}

#[test]
fn every_client_error_is_listed() {
    let listed = entries("errors.md");
    // Collect the errors from the source file, because `api::error::TABLE` doesn't list them all.
    let source = read(&root().join("crates/base/api/src/error.rs"));
    let constants = source.split(": Status =").skip(1);
    let mut missing: Vec<&str> = constants.filter_map(|rest| rest.split('"').nth(1)).collect();
    assert!(missing.len() > 60, "{missing:?}");
    // Mainstay's own errors go on to give advice, so the page quotes only their beginning.
    missing.retain(|message| match message.starts_with("mainstay: ") {
        true => !listed.iter().any(|entry| message.starts_with(entry)),
        false => !listed.contains(*message),
    });
    assert!(missing.is_empty(), "errors.md lacks {missing:#?}");
}

#[test]
fn every_metric_of_a_member_is_listed() {
    let harness = Harness::find();
    let listed = entries("metrics.md");
    for line in ["3.5", "3.7"] {
        let member = Member::new(&format!("reference-metrics-{line}"));
        let target = format!("--backup-target=file://{}", member.dir.join("backups").display());
        let flags = ["--metrics=extensive", "--console-metrics", &target];
        let server = member.start(&harness, Program::Mainstay(line), &flags);
        let page = member.metrics();
        server.stop(Stop::Term);
        let mut missing: Vec<&str> = page
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
            .collect();
        assert!(missing.len() > 100, "{page}");
        missing.retain(|name| !listed.contains(*name));
        assert!(missing.is_empty(), "metrics.md lacks {missing:#?}");
    }
}

#[test]
fn listed_metrics_occur_in_the_sources() {
    let code = sources();
    let has = |name: &str| code.contains(&format!("\"{name}\""));
    let is_assembled = |name: &str| {
        let mut endings = ASSEMBLED.iter().filter_map(|prefix| name.strip_prefix(prefix));
        let v2_counter = name
            .strip_prefix("etcd_debugging_store_")
            .and_then(|rest| rest.strip_suffix("_total"));
        endings.any(has) || v2_counter.is_some_and(has)
    };
    let mut unknown = entries("metrics.md");
    // Ignore entries without an underscore. They are label values, which the page lists in tables too.
    unknown.retain(|name| name.contains('_') && !has(name) && !is_assembled(name));
    assert!(unknown.is_empty(), "metrics.md is outdated: {unknown:#?}");
}
