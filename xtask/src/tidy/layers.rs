//! Enforces the layering of the crates, that is, which crates may depend on which. ARCHITECTURE.md shows the same
//! rules.

use std::collections::BTreeMap;

/// Each layer (a folder in `crates`) with the layers that it may depend on. Dependencies within a layer are always
/// allowed.
const LAYERS: &[(&str, &[&str])] = &[
    ("base", &[]),
    ("storage", &["base"]),
    ("core", &["base", "storage"]),
    ("net", &["base"]),
    ("process", &["base", "net"]),
    ("ops", &["base", "storage", "core", "net", "process"]),
    ("programs", &["base", "storage", "core", "net", "process", "ops"]),
    (
        "testing",
        &["base", "storage", "core", "net", "process", "ops", "programs"],
    ),
];

/// The only dependency that may break the layering. `rafthttp` needs `raft` because the peer protocol carries Raft
/// messages.
const EXCEPTION: (&str, &str) = ("rafthttp", "raft");

/// The only crates outside the `programs` layer that may depend on `member`. We keep this list short because `member`
/// is large and changes often.
const MEMBER_USERS: &[&str] = &["console", "usage-stats"];

/// A crate below `crates`.
pub struct Crate {
    /// The name of the folder in `crates` that it is under.
    pub layer: String,
    /// The text of its Cargo.toml.
    pub manifest: String,
}

/// Returns one line for each dependency that the layering forbids. `crates` is keyed by folder name.
pub fn violations(crates: &BTreeMap<String, Crate>) -> Vec<String> {
    let mut found = Vec::new();
    for (name, Crate { layer, manifest }) in crates {
        let Some((_, below)) = LAYERS.iter().find(|(known, _)| known == layer) else {
            found.push(format!(
                "crates/{layer} is not a layer: see xtask/src/tidy/layers.rs"
            ));
            continue;
        };
        for (
            used,
            Crate {
                layer: used_layer, ..
            },
        ) in dependencies(manifest).filter_map(|used| crates.get_key_value(used))
        {
            let is_allowed = match (layer.as_str(), used.as_str()) {
                ("ops", "member") => MEMBER_USERS.contains(&name.as_str()),
                (_, used) => {
                    used_layer == layer
                        || below.contains(&used_layer.as_str())
                        || (name.as_str(), used) == EXCEPTION
                }
            };
            if !is_allowed {
                found.push(format!(
                    "{layer}/{name} must not depend on {used_layer}/{used}: see ARCHITECTURE.md"
                ));
            }
        }
    }
    found
}

/// The dependency names in a manifest. Dev-dependencies are skipped, because tests may use any crate.
fn dependencies(manifest: &str) -> impl Iterator<Item = &str> {
    let tables = manifest.split("\n[").filter_map(|table| table.split_once("]\n"));
    tables
        .filter(|(header, _)| header.contains("dependencies") && !header.contains("dev-dependencies"))
        // A table of the form `[dependencies.name]` has the dependency's name in its header.
        .flat_map(|(header, body)| body.lines().chain(header.rsplit('.').next()))
        .filter_map(|line| line.split(['.', ' ', '=']).next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dependencies_on_lower_layers_are_allowed() {
        for (user, table, violations_expected) in [
            ("storage/wal", "[dependencies]\napi.workspace = true", 0),
            ("storage/wal", "[dependencies]\nraft = { workspace = true }", 1),
            ("storage/wal", "[dependencies.raft]\nworkspace = true", 1),
            (
                "storage/wal",
                "[target.'cfg(unix)'.dependencies]\nraft.workspace = true",
                1,
            ),
            ("storage/wal", "[dev-dependencies]\nraft.workspace = true", 0),
            ("core/other", "[dependencies]\nraft.workspace = true", 0),
            ("net/rafthttp", "[dependencies]\nraft.workspace = true", 0),
            ("net/client", "[dependencies]\nraft.workspace = true", 1),
            ("ops/console", "[dependencies]\nmember.workspace = true", 0),
            ("ops/backup", "[dependencies]\nmember.workspace = true", 1),
            ("programs/server", "[dependencies]\nsim.workspace = true", 1),
            ("misc/tool", "", 1),
        ] {
            let others = ["base/api", "core/raft", "core/member", "testing/sim"].map(|path| (path, ""));
            let crates = others.into_iter().chain([(user, table)]).map(|(path, table)| {
                let (layer, name) = path.split_once('/').expect("a path with a layer");
                let manifest = format!("[package]\n\n{table}\n");
                (
                    name.to_owned(),
                    Crate {
                        layer: layer.to_owned(),
                        manifest,
                    },
                )
            });
            assert_eq!(
                violations(&crates.collect()).len(),
                violations_expected,
                "{user}: {table}"
            );
        }
    }
}
