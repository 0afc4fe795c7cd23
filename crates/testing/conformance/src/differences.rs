//! Compares what a test observes with docs/reference/differences.md. The page must list every difference between etcd and
//! Mainstay that a test finds, with a reason, and every listed difference must still exist.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::{Harness, Program};

/// One program's observed behaviour, as a short text for each flag, metric or request.
pub type Observations = BTreeMap<String, String>;

/// Runs `look` against etcd and Mainstay in parallel, and returns both sets of observations.
pub fn observe_both(
    harness: &Harness,
    look: impl Fn(&Harness, Program) -> Observations + Sync,
) -> (Observations, Observations) {
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| look(harness, Program::Etcd("3.7")));
        let ours = look(harness, Program::Mainstay("3.7"));
        (theirs.join().expect("etcd was observed"), ours)
    })
}

/// Compares etcd's observations (`theirs`) with Mainstay's (`ours`). Panics if they differ in a way that
/// docs/reference/differences.md doesn't list, or if a listed difference no longer exists. An observation that one
/// program lacks is shown as "-".
pub fn check_differences(kind: &str, theirs: &Observations, ours: &Observations) {
    assert!(
        theirs.len() > 5,
        "etcd has too few names of the kind {kind}: {theirs:?}"
    );
    let names: BTreeSet<&String> = theirs.keys().chain(ours.keys()).collect();
    let found = names
        .into_iter()
        .filter(|name| theirs.get(*name) != ours.get(*name))
        .map(|name| {
            let say =
                |observations: &Observations| observations.get(name).map_or("-", String::as_str).to_string();
            (name.clone(), (say(theirs), say(ours)))
        })
        .collect();
    Differences::of(kind).check(&found);
}

/// Normalises whitespace. Go's protobuf library deliberately varies the spaces in its text (single, double or
/// non-breaking) to stop programs from depending on it.
pub fn words(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The differences of one kind that docs/reference/differences.md lists.
pub struct Differences {
    kind: String,
    /// The names in the first column, without the kind. `*` matches any text.
    patterns: Vec<String>,
}

impl Differences {
    /// Reads the rows whose first column is `` `KIND NAME` ``.
    pub fn of(kind: &str) -> Differences {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/differences.md");
        let text =
            std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Differences {
            kind: kind.to_string(),
            patterns: patterns(&text, kind),
        }
    }

    /// Fails unless the page matches the differences that a test found. `found` maps each name to etcd's text and
    /// Mainstay's text.
    pub fn check(&self, found: &BTreeMap<String, (String, String)>) {
        let text = self.violations(found);
        assert!(
            text.is_empty(),
            "docs/reference/differences.md is outdated:\n{text}"
        );
    }

    fn violations(&self, found: &BTreeMap<String, (String, String)>) -> String {
        let kind = &self.kind;
        let mut text = String::new();
        for (name, (theirs, ours)) in found {
            if !self.patterns.iter().any(|pattern| matches(pattern, name)) {
                text.push_str(&format!(
                    "not listed: `{kind} {name}`\n  etcd: {theirs}\n  Mainstay: {ours}\n"
                ));
            }
        }
        for pattern in &self.patterns {
            if !found.keys().any(|name| matches(pattern, name)) {
                text.push_str(&format!(
                    "listed, but no longer a difference: `{kind} {pattern}`\n"
                ));
            }
        }
        text
    }
}

fn patterns(page: &str, kind: &str) -> Vec<String> {
    page.lines()
        .filter_map(|line| {
            let mut columns = line.strip_prefix("| `")?.split(" | ");
            let name = columns.next()?.strip_suffix('`')?;
            let (row_kind, pattern) = name.split_once(' ')?;
            (row_kind == kind).then(|| {
                let reason = columns.last().unwrap_or_default().trim_end_matches('|').trim();
                assert!(
                    !reason.is_empty(),
                    "docs/reference/differences.md: `{name}` has no reason"
                );
                pattern.to_string()
            })
        })
        .collect()
}

/// Whether a pattern matches the whole name.
fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == name,
        Some((start, rest)) => name.strip_prefix(start).is_some_and(|tail| {
            (0..=tail.len())
                .filter(|at| tail.is_char_boundary(*at))
                .any(|at| matches(rest, &tail[at..]))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_names() {
        for (pattern, name, fits) in [
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "ab", true),
            ("*b", "ab", true),
            ("a*c*e", "abcde", true),
            ("a*c*e", "abde", false),
            ("*", "", true),
        ] {
            assert_eq!(matches(pattern, name), fits, "{pattern} {name}");
        }
    }

    #[test]
    fn unlisted_and_outdated_differences_are_reported() {
        let page = "| what | etcd | ours | why |\n|---|---|---|---|\n| `flag --a` | 1 | 2 | so |\n| `grpc A/* x` | 1 | 2 | so |\n";
        let listed = Differences {
            kind: "flag".into(),
            patterns: patterns(page, "flag"),
        };
        let found = |names: &[&str]| -> BTreeMap<String, (String, String)> {
            names
                .iter()
                .map(|name| ((*name).to_string(), ("1".into(), "2".into())))
                .collect()
        };
        assert_eq!(listed.violations(&found(&["--a"])), "");
        assert!(
            listed
                .violations(&found(&["--a", "--b"]))
                .contains("not listed: `flag --b`")
        );
        assert!(
            listed
                .violations(&found(&[]))
                .contains("no longer a difference: `flag --a`")
        );
    }
}
