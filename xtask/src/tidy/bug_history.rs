//! Checks docs/contributing/bug-history.md against the sources. Every test that the page names must exist, and must
//! have the bug's issue number in its name or doc comment.

use std::fs;
use std::path::Path;

pub const PAGE: &str = "docs/contributing/bug-history.md";

/// Checks the bug history page, and returns a one-line message for each mistake in it.
pub fn violations(root: &Path) -> Result<Vec<String>, String> {
    let page = fs::read_to_string(root.join(PAGE)).map_err(|error| format!("{PAGE}: {error}"))?;
    let read = |path: &str| fs::read_to_string(root.join("crates").join(path)).ok();
    Ok(check(&page, read))
}

fn check(page: &str, read: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let mut found = Vec::new();
    for line in page
        .lines()
        .filter(|line| line.starts_with("| ") && line.contains('`'))
    {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [row, _, tests] = cells[..] else {
            found.push(format!("{PAGE}: a row needs three cells: {line}"));
            continue;
        };
        // Strip a project prefix, as in `bbolt 34`.
        let number = row.rsplit(' ').next().unwrap_or(row);
        for test in tests.split('`').skip(1).step_by(2) {
            let Some((path, name)) = test.split_once("::") else {
                found.push(format!("{PAGE}: {row}: `{test}` is not a path and a test"));
                continue;
            };
            match read(path).as_deref().and_then(|text| words_of(text, name)) {
                None => found.push(format!("{PAGE}: {row}: there is no test `{test}`")),
                Some(words) if !words.contains(number) => {
                    found.push(format!("{path}: the test `{name}` does not name {row}"));
                }
                Some(_) => {}
            }
        }
    }
    found
}

/// Returns the name and doc comment of the test `name` in the source `text`, or `None` if there is no such test.
fn words_of(text: &str, name: &str) -> Option<String> {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let place = lines
        .iter()
        .position(|line| line.starts_with(&format!("fn {name}(")))?;
    let above = lines[..place].iter().rev();
    let above: Vec<&str> = above
        .take_while(|line| line.starts_with("///") || line.starts_with("#["))
        .copied()
        .collect();
    above
        .contains(&"#[test]")
        .then(|| format!("{name} {}", above.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_names_existing_tests_that_name_their_defect() {
        let source = "/// etcd issue 12.\n#[test]\n#[ignore = \"slow\"]\nfn one() {}\n\n#[test]\nfn etcd_34_two() {}\n\nfn three() {}\n";
        let read = |path: &str| (path == "a.rs").then(|| source.to_owned());
        let check =
            |row: &str| check(&format!("| issue | what | test |\n|---|---|---|\n{row}\n"), read).len();
        assert_eq!(check("| 12 | x | `a.rs::one` |"), 0);
        assert_eq!(
            check("| bbolt 34 | x | `a.rs::etcd_34_two`, `a.rs::one` |"),
            1,
            "one is for 12"
        );
        assert_eq!(check("| 12 | x | `a.rs::three` |"), 1, "it is no test");
        assert_eq!(check("| 12 | x | `b.rs::one` |"), 1);
        assert_eq!(check("| 12 | `a.rs::one` |"), 1);
    }
}
