//! Checks for a member that isn't running: `--preflight` before it starts, and `--offline` after it has stopped.

use super::{Check, quoted};
use crate::finding::{Action, Finding, Severity};

pub(super) const SETTINGS: Check = Check {
    name: "start-settings",
    about: "Reports an error if --initial-cluster doesn't list this member with its peer URLs, if a TLS listener has \
            no certificate, or if the backup target can't be used.",
    run: |cluster| {
        let findings = cluster.preflight.as_ref()?.contradictions.iter().map(|text| {
            Finding::new(Severity::Error, "", text)
                .run("mainstay --help", "lists the flags")
                .advise("Correct the settings. You can find a working example in docs/tutorials/first-cluster.md.")
        });
        Some(findings.collect())
    },
};

pub(super) const PORTS: Check = Check {
    name: "ports",
    about: "Reports an error if the member can't listen on one of its TCP addresses.",
    run: |cluster| {
        let findings = cluster
            .preflight
            .as_ref()?
            .unusable_urls
            .iter()
            .map(|(url, error)| {
                Finding::new(
                    Severity::Error,
                    "",
                    format!("The member cannot listen on {url}: {error}."),
                )
                .run("ss -ltnp", "shows which process is using each port")
                .run("ip -brief address", "shows the addresses of this machine")
            });
        Some(findings.collect())
    },
};

pub(super) const NAMES: Check = Check {
    name: "names",
    about: "Reports an error if a host name in the advertised URLs or in --initial-cluster doesn't resolve.",
    run: |cluster| {
        let findings = cluster
            .preflight
            .as_ref()?
            .unresolved_urls
            .iter()
            .map(|(url, error)| {
                Finding::new(
                    Severity::Error,
                    "",
                    format!("The host name in {url} does not resolve: {error}."),
                )
                .run(
                    "cat /etc/hosts /etc/resolv.conf",
                    "shows how this machine resolves names",
                )
                .advise("Correct the name, or add it to DNS or to /etc/hosts on all machines.")
            });
        Some(findings.collect())
    },
};

pub(super) const DIRECTORY: Check = Check {
    name: "data-dir",
    about: "Reports an error if the current user can't write to the member's directories, or if another process is \
            using them.",
    run: |cluster| {
        let findings = cluster
            .preflight
            .as_ref()?
            .unusable_directories
            .iter()
            .map(|(path, error)| {
                Finding::new(
                    Severity::Error,
                    "",
                    format!("The member cannot use {path}: {error}."),
                )
                .run(
                    format!("namei -l {}", quoted(path)),
                    "shows owners and permissions. Make sure to run the preflight as the same user as the member",
                )
            });
        let running = cluster.preflight.as_ref()?.predecessor.iter().map(|process| {
            let text = format!(
                "The member is still running ({process}), so its ports and disk speed were not tested."
            );
            Finding::new(Severity::Note, "", text)
                .advise("Mainstay can only take over once that process has stopped.")
                .run(
                    "mainstay migrate check",
                    "if that process is etcd, to check its release and its cluster",
                )
        });
        Some(findings.chain(running).collect())
    },
};

pub(super) const PEERS: Check = Check {
    name: "peers",
    about: "Connects to the other members in --initial-cluster, using this member's peer certificate. An unreachable \
            peer is a note for a new cluster, and a warning when joining an existing cluster.",
    run: |cluster| {
        let preflight = cluster.preflight.as_ref()?;
        let severity = if preflight.joins {
            Severity::Warning
        } else {
            Severity::Note
        };
        let findings = preflight.unreachable_peers.iter().map(|(url, error)| {
            Finding::new(severity, "", format!("The peer {url} does not respond: {error}."))
                .control(Action::Status, "on that peer's machine")
                .advise(
                    "If the peer is running, check the firewall and the peer certificates of both members.",
                )
        });
        Some(findings.collect())
    },
};

pub(super) const FILES: Check = Check {
    name: "files",
    about: "Verifies that the WAL, the snapshot files and the data file are intact and belong together, like 'etcdutl \
            check', and reports damage as an error. With --preflight, it only looks for data that Mainstay refuses to \
            start with, such as keys of the v2 API.",
    run: |cluster| {
        let files = cluster.files.as_ref()?;
        let refusals = files
            .refusals
            .iter()
            .map(|text| Finding::new(Severity::Error, "", text));
        let problems = files.problems.iter().map(|text| {
            Finding::new(Severity::Error, "", text)
                .run(
                    "mainstay recover --dry-run",
                    "on the member's machine, to see what can be saved without changing anything",
                )
                .advise("Make a copy of the directory before you repair it. See docs/runbooks/corruption.md.")
        });
        let notes = files
            .notes
            .iter()
            .map(|text| Finding::new(Severity::Note, "", text).advise("This does not need to be repaired."));
        Some(refusals.chain(problems).chain(notes).collect())
    },
};
