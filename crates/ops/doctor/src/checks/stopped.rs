//! A member that does not run: before its first start, or after it has stopped.

use super::{Check, quoted};
use crate::finding::{Action, Finding, Severity};

pub(super) const SETTINGS: Check = Check {
    name: "start-settings",
    about: "Whether --initial-cluster has this member with its peer URLs, each listener with TLS has a certificate, and the backup target can be used. An error.",
    run: |cluster| {
        let findings = cluster.preflight.as_ref()?.contradictions.iter().map(|text| {
            Finding::new(Severity::Error, "", text)
                .run("mainstay --help", "lists the flags")
                .advise("Correct the settings. docs/tutorials/first-cluster.md has an example.")
        });
        Some(findings.collect())
    },
};

pub(super) const PORTS: Check = Check {
    name: "ports",
    about: "Whether the member can listen on its TCP addresses. An error.",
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
                .run("ss -ltnp", "shows the processes that use ports")
                .run("ip -brief address", "shows the addresses of this machine")
            });
        Some(findings.collect())
    },
};

pub(super) const NAMES: Check = Check {
    name: "names",
    about: "Whether the host names in the advertised URLs and in --initial-cluster have addresses. An error.",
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
                    format!("The host of {url} has no address: {error}."),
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
    about: "Whether the current user can write to the directories of the member, and no other process uses them. An error.",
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
                    "shows owners and permissions. Run the preflight as the user of the member",
                )
            });
        let running = cluster.preflight.as_ref()?.predecessor.iter().map(|process| {
            let text = format!("The member is still running ({process}), so its ports and the speed of its disk were not tested.");
            Finding::new(Severity::Note, "", text).advise("Stop it before you start Mainstay.")
        });
        Some(findings.chain(running).collect())
    },
};

pub(super) const RELEASE: Check = Check {
    name: "etcd-release",
    about: "Whether the etcd that runs this member is recent enough to share a cluster with Mainstay. An error.",
    run: |cluster| {
        let findings = cluster.preflight.as_ref()?.outdated_release.iter().map(|release| {
            let text = format!("The member runs etcd {release}, which applies some requests differently. The data of a mixed cluster could diverge.");
            Finding::new(Severity::Error, "", text)
                .run("etcdctl endpoint status --cluster -w table", "shows the version of each member")
                .advise("First upgrade all members to at least etcd 3.5.36, 3.6.14 or 3.7.1: see docs/tutorials/migrate-from-etcd.md.")
        });
        Some(findings.collect())
    },
};

pub(super) const PEERS: Check = Check {
    name: "peers",
    about: "Whether the other members of --initial-cluster respond, with the peer certificate of this one. A note for a new cluster, a warning \
            for an existing one.",
    run: |cluster| {
        let preflight = cluster.preflight.as_ref()?;
        let severity = if preflight.joins {
            Severity::Warning
        } else {
            Severity::Note
        };
        let findings = preflight.unreachable_peers.iter().map(|(url, error)| {
            Finding::new(severity, "", format!("The peer {url} does not respond: {error}."))
                .control(Action::Status, "on the machine of that member")
                .advise("If that member runs, check the firewall and the peer certificates of both members.")
        });
        Some(findings.collect())
    },
};

pub(super) const FILES: Check = Check {
    name: "files",
    about: "Whether the WAL, the snapshot files and the data file are undamaged and belong together, as in 'etcdutl check'. Damage is an error. \
            --preflight looks only for data that Mainstay refuses to start with, such as keys of the v2 API.",
    run: |cluster| {
        let files = cluster.files.as_ref()?;
        let refusals = files
            .refusals
            .iter()
            .map(|text| Finding::new(Severity::Error, "", text));
        let problems = files.problems.iter().map(|text| {
            Finding::new(Severity::Error, "", text)
                .run(
                    "mainstay recover --plan",
                    "on the member's machine, shows what can be saved. It changes nothing",
                )
                .advise("Copy the directory before you repair it.")
        });
        let notes = files
            .notes
            .iter()
            .map(|text| Finding::new(Severity::Note, "", text).advise("The files need no repair for this."));
        Some(refusals.chain(problems).chain(notes).collect())
    },
};
