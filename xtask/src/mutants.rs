//! Mutation testing with hand-written bugs ("mutants"), each of which the tests or the simulator must catch. A mutant
//! that survives reveals a gap in the tests.
//!
//! A mutant is a text replacement in one source file, together with the "judges" that should fail because of it. The
//! mutants are applied to a copy of the sources, never to the working tree. `switch` puts each behind a run-time switch
//! so that one build serves them all, and `judge` builds and runs the judges. The other submodules list the mutants by
//! area.

mod auth;
mod auto_cluster;
mod backup;
mod defrag;
mod etcd_bugs;
mod journal;
mod judge;
mod locks;
mod overload;
mod raft;
mod recovery;
mod review;
mod sim;
mod switch;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{root, target};
use judge::Judges;

/// One defect.
pub struct Mutant {
    /// A short description, including any rows of docs/contributing/bug-history.md that the mutant reproduces.
    name: &'static str,
    /// The path of the file in the repository.
    file: &'static str,
    /// The text to replace. It must occur exactly once, within a function.
    from: &'static str,
    /// The new text.
    to: &'static str,
    /// The tests that should catch the mutant, of which at least one must fail. This is a comma-separated list of
    /// `PACKAGE/lib [FILTER]` for unit tests and `PACKAGE/tests [FILTER]` for integration tests, such as
    /// `state-machine/tests users::, member/lib frontend`.
    judges: &'static str,
}

const fn mutant(
    name: &'static str,
    file: &'static str,
    from: &'static str,
    to: &'static str,
    judges: &'static str,
) -> Mutant {
    Mutant {
        name,
        file,
        from,
        to,
        judges,
    }
}

const GROUPS: &[(&str, &[Mutant])] = &[
    ("etcd-bugs", etcd_bugs::MUTANTS),
    ("auth", auth::MUTANTS),
    ("defrag", defrag::MUTANTS),
    ("backup", backup::MUTANTS),
    ("recovery", recovery::MUTANTS),
    ("auto-cluster", auto_cluster::MUTANTS),
    ("journal", journal::MUTANTS),
    ("locks", locks::MUTANTS),
    ("overload", overload::MUTANTS),
    ("review", review::MUTANTS),
    ("raft", raft::MUTANTS),
    ("sim", sim::MUTANTS),
];

/// The rows of docs/contributing/bug-history.md that can't be reproduced by changing our code.
#[cfg(test)]
const WITHOUT_MUTANT: [&str; 3] = [
    // These are disk faults, which the simulator injects directly.
    "14102",
    "bbolt 562",
    // rustls has no insecure cipher suites.
    "GHSA-5x4g-q5rc-36jp",
];

fn all() -> impl Iterator<Item = &'static Mutant> {
    GROUPS.iter().flat_map(|(_, mutants)| *mutants)
}

/// Runs the mutants selected by `args`, each of which is a group name or part of a mutant's name. With no arguments,
/// runs all mutants.
pub fn run_all(args: &[String]) -> Result<(), String> {
    let mut chosen: Vec<&Mutant> = all().filter(|_| args.is_empty()).collect();
    for arg in args {
        let before = chosen.len();
        match GROUPS.iter().find(|(group, _)| group == arg) {
            Some((_, mutants)) => chosen.extend(*mutants),
            None => chosen.extend(all().filter(|mutant| mutant.name.contains(arg))),
        }
        if chosen.len() == before {
            return Err(format!(
                "no group or mutant matches {arg:?}: see xtask/src/mutants"
            ));
        }
    }
    let tree = target().join("mutants/tree");
    copy_tree(&tree, |name, source| {
        let mutants: Vec<&Mutant> = all().filter(|mutant| mutant.file == name).collect();
        switch::insert(source, &mutants)
    })?;
    let judges = Judges::build(
        &tree,
        &chosen
            .iter()
            .flat_map(|mutant| mutant.judges.split(", "))
            .collect(),
    )?;
    let (mut survived, mut sound) = (Vec::new(), BTreeSet::new());
    for mutant in &chosen {
        let before = judge::cpu_seconds();
        let Some((judge, failure)) = first_failure(&judges, mutant)? else {
            println!("SURVIVED  {}", mutant.name);
            survived.push(mutant.name);
            continue;
        };
        let seconds = judge::cpu_seconds() - before;
        let finder = judge::narrowed(judge, &failure);
        if sound.insert(finder.clone())
            && let Some(failure) = judges.run(&finder, None)?
        {
            return Err(format!("{judge} fails without a defect: {failure}"));
        }
        println!(
            "found     {}\n{seconds:>14.1} CPU s  {judge}: {failure}",
            mutant.name
        );
    }
    println!(
        "{} of {} mutants were found",
        chosen.len() - survived.len(),
        chosen.len()
    );
    match survived.is_empty() {
        true => Ok(()),
        false => Err(format!("mutants that survived: {}", survived.join("; "))),
    }
}

/// Runs the tests assigned to a mutant (its judges) until one fails. Returns that judge and its failure, or `None` if
/// the mutant survives.
fn first_failure(judges: &Judges, mutant: &Mutant) -> Result<Option<(&'static str, String)>, String> {
    for judge in mutant.judges.split(", ") {
        if let Some(failure) = judges.run(judge, Some(mutant.name))? {
            return Ok(Some((judge, failure)));
        }
    }
    Ok(None)
}

/// Checks run by `tidy`. Reports mutants that no longer match the sources, duplicate names, and past etcd bugs that
/// have no mutant. `bug_history` is the path of the page that lists those bugs.
#[cfg(test)]
pub fn violations(root: &Path, bug_history: &str) -> Vec<String> {
    let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default();
    let (mut found, mut names) = (Vec::new(), BTreeSet::new());
    for mutant in all() {
        found.extend(switch::insert(&read(mutant.file), &[mutant]).err());
        if !names.insert(mutant.name) {
            found.push(format!(
                "xtask/src/mutants: two mutants have the name {:?}",
                mutant.name
            ));
        }
    }
    let page = read(bug_history);
    let rows = page.lines().filter(|line| line.contains('`'));
    for (row, _) in rows.filter_map(|line| line.strip_prefix("| ")?.split_once(" |")) {
        if !WITHOUT_MUTANT.contains(&row) && !names.iter().any(|name| name.contains(row)) {
            found.push(format!("xtask/src/mutants: no mutant names the defect {row}"));
        }
    }
    found
}

/// Copies the repository to `tree`, letting `change` rewrite each file's text. Files that are already up to date aren't
/// written again, so that cargo has little to rebuild on the next run.
fn copy_tree(
    tree: &Path,
    mut change: impl FnMut(&str, &str) -> Result<String, String>,
) -> Result<(), String> {
    let list = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(root())
        .output()
        .map_err(|error| format!("git: {error}"))?;
    for name in String::from_utf8_lossy(&list.stdout).lines() {
        let (from, to) = (root().join(name), tree.join(name));
        // Skip anything that can't be read as a file, such as a link to a directory, or a deleted file that git still
        // lists.
        let Ok(mut data) = fs::read(&from) else { continue };
        if let Ok(text) = str::from_utf8(&data) {
            data = change(name, text)?.into_bytes();
        }
        if fs::read(&to).is_ok_and(|known| known == data) {
            continue;
        }
        let folder = to.parent().expect("a file is in a folder");
        fs::create_dir_all(folder)
            .and_then(|()| fs::write(&to, data))
            .map_err(|error| format!("{}: {error}", to.display()))?;
    }
    Ok(())
}
