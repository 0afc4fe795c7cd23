//! Inserts mutants into a source file behind a run-time switch, so that one build serves all mutants.
//!
//! The function that contains the mutation gets a second, mutated copy of its body, which runs when an environment
//! variable names that mutant. Functions are located by indentation, so the file must be formatted with rustfmt.

use std::ops::Range;

use super::Mutant;

/// The environment variable with the name of the active mutant.
pub const VARIABLE: &str = "MAINSTAY_MUTANT";

/// Returns `source` with all of `mutants` inserted, each behind its own run-time switch.
pub fn insert(source: &str, mutants: &[&Mutant]) -> Result<String, String> {
    let mut insertions = Vec::new();
    for Mutant {
        name, file, from, to, ..
    } in mutants
    {
        let places: Vec<usize> = source.match_indices(from).map(|(at, _)| at).collect();
        let [at] = places[..] else {
            return Err(format!(
                "{file}: the text of the mutant {name:?} occurs {} times, not once: update it in xtask/src/mutants",
                places.len()
            ));
        };
        let body = body_around(source, at..at + from.len())
            .ok_or_else(|| format!("{file}: the mutant {name:?} is not within a function"))?;
        let code = format!(
            "{{ static ACTIVE: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
            #[allow(unused)]
            if *ACTIVE.get_or_init(|| std::env::var({VARIABLE:?}).as_deref() == Ok({name:?})) {{
            return {{\n{}\n}}; }} }}\n",
            source[body.clone()].replace(from, to)
        );
        insertions.push((body.start, code));
    }
    insertions.sort();
    let mut changed = source.to_owned();
    for (at, code) in insertions.iter().rev() {
        changed.insert_str(*at, code);
    }
    Ok(changed)
}

/// Finds the innermost function that contains the byte range `place`, and returns the range of its body without the
/// braces.
fn body_around(source: &str, place: Range<usize>) -> Option<Range<usize>> {
    source[..place.start].rmatch_indices("fn ").find_map(|(at, _)| {
        let before = source[..at].rsplit('\n').next()?;
        let is_function = before
            .split_whitespace()
            .all(|word| word.starts_with("pub") || word == "async" || word.ends_with(')'));
        let indentation = &before[..before.len() - before.trim_start().len()];
        let start = at + source[at..].find("{\n")? + 1;
        let end = at + source[at..].find(&format!("\n{indentation}}}\n"))? + 1;
        (is_function && start <= place.start && place.end <= end).then_some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::mutant;

    #[test]
    fn a_defect_needs_one_place_within_a_function() {
        let source = "impl A {\n    pub fn a() -> u8 {\n        fn b() {\n        }\n        1 + 1\n    }\n}\nconst B: u8 = 2;\n";
        let changed = |from| insert(source, &[&mutant("name", "a.rs", from, "-", "")]);
        let both = changed("+").expect("one place");
        assert!(both.contains("        }\n        1 - 1\n\n};") && both.contains("1 + 1"));
        for from in ["1", "2", "3"] {
            assert!(changed(from).is_err(), "{from}");
        }
    }
}
