//! Finds import cycles between the modules of a crate, since modules in a cycle can't be understood or changed
//! separately. Only top-level modules are considered, so a folder counts as one module unless it is in [`GROUPS`].

use std::collections::{BTreeMap, BTreeSet};

/// Files and folders whose imports do not count.
const EXCEPTIONS: &[&str] = &[
    // A bbolt snapshot creates cursors and streams, which in turn keep a reference to the snapshot.
    "crates/storage/bbolt/src/snapshot.rs",
    // Faults and clients operate on the `Simulation` that owns them, and the drill's steps on its `World`.
    "crates/testing/sim/src/",
    "crates/testing/drill/src/",
];

/// Folders that only sort modules, so that each module in them counts by itself.
const GROUPS: &[(&str, &[&str])] = &[
    ("crates/core/member", &["policy", "side_files"]),
    (
        "crates/programs/server",
        &["background", "peers", "requests", "startup"],
    ),
];

/// The imports of each module.
#[derive(Default)]
pub struct Imports(BTreeMap<String, BTreeSet<String>>);

impl Imports {
    /// Records the imports in `code`, which is the source of `file` with its tests removed.
    pub fn add(&mut self, file: &str, code: &str) {
        let Some((source, path)) = file.split_once("/src/") else {
            return;
        };
        if EXCEPTIONS.iter().any(|exception| file.starts_with(exception)) {
            return;
        }
        let path = path.trim_end_matches(".rs").trim_end_matches("/mod");
        let groups = GROUPS
            .iter()
            .find(|(of, _)| *of == source)
            .map_or(&[][..], |(_, groups)| groups);
        let path = match path.split_once('/') {
            Some((folder, rest)) if groups.contains(&folder) => rest,
            _ => path,
        };
        let module = path.split('/').next().unwrap_or_default();
        let root = "super::".repeat(path.split('/').count());
        let lines = code
            .lines()
            .map(|line| line.split("//").next().unwrap_or_default());
        let mut code: String = lines.collect();
        for group in groups {
            code = code.replace(&format!("crate::{group}::"), "crate::");
        }
        let paths = code.match_indices("crate::").chain(code.match_indices(&root));
        let names = paths.flat_map(|(at, prefix)| first_names(&code[at + prefix.len()..]));
        let others = names.filter(|name| *name != module);
        let imported = others.map(|name| format!("{source}/src/{name}"));
        let module = format!("{source}/src/{module}");
        self.0.entry(module).or_default().extend(imported);
    }

    /// Returns one line for each module that is part of a cycle or lies on a path between two cycles.
    pub fn cycles(mut self) -> Vec<String> {
        let mut count = usize::MAX;
        while self.0.len() < count {
            count = self.0.len();
            let importing: BTreeSet<String> = self.0.keys().cloned().collect();
            for imported in self.0.values_mut() {
                imported.retain(|module| importing.contains(module));
            }
            let imported: BTreeSet<String> = self.0.values().flatten().cloned().collect();
            self.0
                .retain(|module, imports| imported.contains(module) && !imports.is_empty());
        }
        let line = |(module, imports): (&String, &BTreeSet<String>)| {
            let imports: Vec<&str> = imports.iter().map(String::as_str).collect();
            format!("{module}: is in a cycle of imports with {}", imports.join(", "))
        };
        self.0.iter().map(line).collect()
    }
}

/// The first segment of a path, or of each path in a `{...}` group.
fn first_names(rest: &str) -> Vec<&str> {
    let Some(group) = rest.strip_prefix('{') else {
        return vec![first_name(rest)];
    };
    let (mut names, mut depth) = (vec![first_name(group)], 1);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 1 => names.push(first_name(&group[at + 1..])),
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    names
}

fn first_name(path: &str) -> &str {
    let path = path.trim_start();
    let end = path.find(|c: char| !c.is_alphanumeric() && c != '_');
    &path[..end.unwrap_or(path.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles(files: &[(&str, &str)]) -> Vec<String> {
        let mut imports = Imports::default();
        for (file, code) in files {
            imports.add(&format!("crates/x/src/{file}.rs"), code);
        }
        imports.cycles()
    }

    #[test]
    fn a_cycle_is_reported_without_the_modules_around_it() {
        let found = cycles(&[
            ("lib", "use crate::run::run;"),
            ("run", "use crate::{log, a::{self, A}};"),
            ("a/mod", "use crate::b::B;"),
            ("b", "fn f() { super::c::g(); }"),
            ("c/deep", "use super::super::{log::Log, a};"),
            ("log", "// Not crate::a.\nuse std::io;"),
        ]);
        assert_eq!(
            found,
            [
                "crates/x/src/a: is in a cycle of imports with crates/x/src/b",
                "crates/x/src/b: is in a cycle of imports with crates/x/src/c",
                "crates/x/src/c: is in a cycle of imports with crates/x/src/a",
            ]
        );
    }

    #[test]
    fn files_of_one_folder_may_import_each_other() {
        let files = [
            ("a/mod", "use crate::a::b::B;"),
            ("a/b", "use super::A; use crate::c;"),
            ("c", "use crate::d;"),
        ];
        assert_eq!(cycles(&files), [""; 0]);
    }
}
