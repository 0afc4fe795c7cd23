//! Generates docs/reference/flags.md from the table of flags, and checks that the file is up to date.

use std::fmt::Write;
use std::path::Path;

use super::env::variable;
use super::table::{FLAGS, FlagSupport, RETIRED, Replacement};
use super::value::{self, ALL_GATES};

const HEAD: &str = "\
# Flags

Mainstay accepts every flag of etcd 3.7, so your existing settings keep working. You can also set a flag through the
environment, such as `ETCD_SNAPSHOT_COUNT` for `--snapshot-count`, or in a YAML file, as described in
[Configuring a member](../guides/configuration.md). If you repeat a flag, the last value wins, except that the values of
`--feature-gates` are combined.

The `class` column shows how each flag is supported:

- **works**: the flag does what its description says.
- **no effect**: the flag is accepted for compatibility, and the server logs a warning if you change its value.
- **ignored**: the flag is obsolete, and both etcd and Mainstay ignore it with a warning.

This page is generated from the source code.
";

fn class(support: FlagSupport) -> &'static str {
    match support {
        FlagSupport::Used => "works",
        FlagSupport::NoEffect => "no effect",
        FlagSupport::Ignored => "ignored",
    }
}

fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "&lt;").replace('*', "\\*")
}

fn page() -> String {
    let mut out = String::from(HEAD);
    let mut section = None;
    for flag in &FLAGS {
        if section != Some(flag.section) {
            section = Some(flag.section);
            let title = if flag.section.is_empty() {
                "Removed in early releases"
            } else {
                flag.section
            };
            let _ = write!(
                out,
                "\n## {title}\n\n| flag | default | class | effect |\n|---|---|---|---|\n"
            );
        }
        let default = match flag.default {
            "" => String::new(),
            default => format!("`{default}`"),
        };
        let class = class(flag.support);
        let help = cell(flag.help);
        let _ = writeln!(out, "| `--{}` | {default} | {class} | {help} |", flag.name);
    }
    out.push_str(
        "\n## Flags of 3.5 and 3.6\n\nThese flags are accepted with a warning, and their values are passed to the \
         replacement. If both are given, the value of the replacement is used.\n\n| flag | replacement |\n|---|---|\n",
    );
    for (name, _, replacement) in RETIRED {
        let now = match replacement {
            Replacement::Flag(flag) => format!("`--{flag}`"),
            Replacement::Gate(gate) => format!("`--feature-gates={gate}=…`"),
            Replacement::None => "none".to_string(),
            Replacement::Removed {
                harmless: "", advice, ..
            } => format!("none. A member without data refuses it: {advice}"),
            Replacement::Removed { harmless, advice, .. } => {
                format!(
                    "none. `{harmless}` has no effect, other values are refused unless etcd would ignore them: {advice}"
                )
            }
        };
        let _ = writeln!(out, "| `--{name}` | {now} |");
    }
    out.push_str(
        "\n## Feature gates\n\n`--feature-gates=Name=true,Other=false`. An unknown name is an error. `AllAlpha` and `AllBeta` set all \
         gates of their stage that have no setting of their own.\n\n| gate | stage | default | support |\n|---|---|---|---|\n",
    );
    let on = value::gates_on(&[]);
    for gate in ALL_GATES {
        let support = match gate.name {
            "AllAlpha" | "AllBeta" | "LeaseCheckpoint" | "LeaseCheckpointPersist" => "works",
            "CompactHashCheck" | "InitialCorruptCheck" | "SetMemberLocalAddr" => {
                "works in clusters with several members"
            }
            "FastLeaseKeepAlive" => {
                "no effect: renewals wait for earlier entries, and a slow entry delays the expiry"
            }
            "StopGRPCServiceOnDefrag" => "no effect: requests continue during a defragmentation",
            _ => "no effect",
        };
        let stage = gate.maturity.label();
        let default = on.contains(&gate.name);
        let _ = writeln!(out, "| `{}` | {stage} | {default} | {support} |", gate.name);
    }
    out
}

/// To update the page, run `MAINSTAY_WRITE_DOCS=1 cargo test -p config the_page_of_flags`.
#[test]
fn the_page_of_flags_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/flags.md");
    if std::env::var_os("MAINSTAY_WRITE_DOCS").is_some() {
        std::fs::write(&path, page()).unwrap();
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        found == page(),
        "docs/reference/flags.md is out of date. Run MAINSTAY_WRITE_DOCS=1 cargo test -p config the_page_of_flags"
    );
    assert_eq!(variable("snapshot-count"), "ETCD_SNAPSHOT_COUNT");
}
