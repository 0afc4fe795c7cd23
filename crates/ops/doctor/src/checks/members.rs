//! The members: who is there, who leads, and whether they agree.

use std::collections::{BTreeMap, BTreeSet};

use types::{LogIndex, Revision};

use super::{Check, each};
use crate::facts::{Cluster, Member};
use crate::finding::{Action, Finding, Severity};

/// A member that is further behind than this needs a while to catch up.
const BEHIND_MAX: u64 = 5000;

/// etcd promotes a learner that has nine tenths of the leader's entries. This limit applies in addition.
const READY_MAX: u64 = 1000;

pub(super) const NO_LEADER: Check = Check {
    name: "no-leader",
    about: "Whether there is a leader. Without one, writes and linearizable reads fail.",
    run: |cluster| {
        // A learner never campaigns, so it still names a leader that has died.
        let mut running = cluster
            .running()
            .filter(|(member, _)| !member.is_learner)
            .peekable();
        running.peek()?;
        if running.any(|(_, status)| status.leader != 0) && !cluster.has_lost_quorum {
            return Some(Vec::new());
        }
        let stopped: Vec<String> = cluster
            .voters()
            .filter(|member| !member.is_up())
            .map(Member::label)
            .collect();
        let finding = Finding::new(
            Severity::Error,
            "",
            "There is no leader. Writes and linearizable reads fail.",
        );
        let finding = match stopped.is_empty() {
            true => finding,
            false => finding.advise(format!(
                "First start the stopped members: {}. The cluster continues by itself once a majority runs.",
                stopped.join(", ")
            )),
        };
        Some(vec![finding
            .advise("More than half of the voters must run and reach each other on their peer URLs. Each member's server log names those that it cannot reach.")
            .run("mainstay recover --plan", "only if a majority cannot be started again, on a surviving member's machine. It changes nothing")])
    },
};

/// The name of the check that reports what could not be checked. Its findings can't be ignored.
pub const UNCHECKED_NAME: &str = "unchecked";

pub(super) const UNCHECKED: Check = Check {
    name: UNCHECKED_NAME,
    about: "What kept the command from making its checks, such as a missing login. The exit code is then never 0, even with --ignore.",
    run: |cluster| {
        let of_members = cluster.members.iter().filter_map(|member| {
            let text = format!(
                "{} was not fully checked, because {}.",
                member.label(),
                member.obstacle.as_ref()?
            );
            Some(Finding::new(Severity::Warning, &member.name, text))
        });
        let others = cluster
            .obstacles
            .iter()
            .map(|text| Finding::new(Severity::Warning, "", text));
        Some(of_members.chain(others).collect())
    },
};

pub(super) const RUNS_ETCD: Check = Check {
    name: "runs-etcd",
    about: "Members that run etcd, which reports neither its machine nor most of its settings. A note, but the exit code is 1 unless you \
            accept the gap with --ignore=runs-etcd.",
    run: |cluster| {
        let members = cluster
            .members
            .iter()
            .filter(|member| member.host.is_none() && member.is_mainstay() == Some(false));
        let findings = members.map(|member| {
            let text = format!(
                "{} runs etcd, so its free disk space, file systems, resource limits, certificate files and most of its settings were not \
                 checked. Its status and metrics were.",
                member.label()
            );
            Finding::new(Severity::Note, &member.name, text)
                .run("mainstay doctor --preflight", "on its machine, checks its disks, certificates and settings while etcd runs")
                .advise("Add --ignore=runs-etcd to accept this until all members run Mainstay.")
        });
        Some(findings.collect())
    },
};

pub(super) const PEER_URL: Check = Check {
    name: "peer-url",
    about: "Members whose peer URLs in the member list differ from their settings, as after a change of address. A warning.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let (listed, advertised) = (&member.peer_urls, &host.advertised_peer_urls);
            let is_in = |urls: &[String]| listed.iter().any(|url| urls.contains(url));
            // The flag is ignored after the first start, so many installations leave it at its default.
            let is_default = advertised == &["http://localhost:2380"];
            if advertised.is_empty() || is_default || is_in(advertised) || is_in(&host.listen_peer_urls) {
                return None;
            }
            let (listed, advertised) = (listed.join(","), advertised.join(","));
            let text = format!(
                "{} advertises the peer URL {advertised}, but the member list has {listed}. Other members, and members that join later, dial the listed URL.",
                member.label()
            );
            let update = format!(
                "etcdctl member update {:x} --peer-urls={}",
                member.id,
                super::quoted(&advertised)
            );
            Some(
                Finding::new(Severity::Warning, &member.name, text)
                    .run(update, "if the member's address has changed")
                    .advise("If the member list is right, correct --initial-advertise-peer-urls instead."),
            )
        })
    },
};

pub(super) const CLIENT_URL: Check = Check {
    name: "client-url",
    about: "Members that respond, but not at their advertised client URLs. A note, because this is normal from outside a container network.",
    run: |cluster| {
        let findings = cluster.members.iter().filter_map(|member| {
            let text = format!(
                "{} runs, but its advertised client URL doesn't lead to it from here: {}.",
                member.label(),
                member.client_url_error.as_ref()?
            );
            Some(Finding::new(Severity::Note, &member.name, text)
                .run("etcdctl member list", "shows the advertised URLs")
                .advise("If clients use --cluster or sync their endpoints from this network, correct --advertise-client-urls."))
        });
        Some(findings.collect())
    },
};

pub(super) const DOWN: Check = Check {
    name: "member-down",
    about: "Members that do not respond. An error if one more failure would stop all writes.",
    run: |cluster| {
        if cluster.may_lack_members {
            return None;
        }
        let voters = cluster.voters().count();
        let up = cluster.voters().filter(|member| member.is_up()).count();
        let quorum = voters / 2 + 1;
        let has_leader = !cluster.has_lost_quorum
            && cluster
                .running()
                .any(|(member, status)| !member.is_learner && status.leader != 0);
        let cost = match up {
            0 => "No member can be reached from here.",
            _ if up < quorum && has_leader => {
                "The others have a leader, so it may only be unreachable from here."
            }
            _ if up < quorum => "The cluster accepts no writes.",
            _ if up == quorum => "If one more member fails, the cluster accepts no writes.",
            _ => "The cluster continues without it.",
        };
        let severity = if up > quorum {
            Severity::Warning
        } else {
            Severity::Error
        };
        let down = cluster
            .members
            .iter()
            .filter(|member| member.has_started() && !member.is_up());
        let findings = down.map(|member| {
            let (severity, cost) = match member.is_learner {
                true => (Severity::Warning, "It has no vote, so the cluster continues."),
                false => (severity, cost),
            };
            let text = format!("{} does not respond: {}. {cost}", member.label(), member.error);
            let finding = Finding::new(severity, &member.name, text).control(Action::Status,
                "on its machine. The server log has the reason",
            );
            // Without a leader, the members cannot be changed.
            match has_leader {
                // `data-lost` has the advice for this member, which must not be replaced.
                _ if member.has_met_other_history => finding,
                true if member.is_learner => finding.run(
                    format!("etcdctl member remove {:x}", member.id),
                    "if it is not needed",
                ),
                true => finding.run(
                    format!(
                        "etcdctl member replace {:x} --peer-urls={}",
                        member.id,
                        super::quoted(&member.peer_urls.join(","))
                    ),
                    "if its data is lost. If it has files, first run 'mainstay recover --plan' there. See docs/runbooks/quorum-loss.md",
                ),
                false => finding,
            }
        });
        Some(findings.collect())
    },
};

pub(super) const UNSTARTED: Check = Check {
    name: "member-unstarted",
    about: "Members that were added and have never started. The cluster refuses further changes of its members, and a voter counts for the quorum.",
    run: |cluster| {
        let unstarted = cluster.members.iter().filter(|member| !member.has_started());
        let findings = unstarted.map(|member| {
            let text = format!(
                "The member with the URL {} was added, and has never started.",
                member.peer_urls.join(",")
            );
            Finding::new(Severity::Warning, "", text)
                .advise("Start it with an empty data directory and --initial-cluster-state=existing.")
                .run(
                    format!("etcdctl member remove {:x}", member.id),
                    "if it is not needed",
                )
        });
        Some(findings.collect())
    },
};

pub(super) const BEHIND: Check = Check {
    name: "member-behind",
    about: "Members that have applied 5,000 entries less than another one. Serializable reads return old data there, and watches are late.",
    run: |cluster| {
        let newest = cluster.newest_applied()?;
        each(cluster.running(), |(member, status)| {
            let behind = newest - LogIndex(status.raft_applied_index);
            (behind > BEHIND_MAX).then(|| {
                let text = format!("{} is {behind} entries behind. Serializable reads return old data there, and watches are late.", member.label());
                Finding::new(Severity::Warning, &member.name, text)
                .run("etcdctl endpoint status --cluster -w table", "shows whether it catches up")
                .advise("If it does not catch up, its disk, processor or network is too slow. Compare the findings about them.")
            })
        })
    },
};

pub(super) const LEARNER_READY: Check = Check {
    name: "learner-ready",
    about: "Learners that have caught up. They do not vote until they are promoted.",
    run: |cluster| {
        let newest = cluster.newest_applied()?;
        let learners = cluster.running().filter(|(member, _)| member.is_learner);
        let ready = learners.filter(|(_, status)| {
            let applied = LogIndex(status.raft_applied_index);
            newest - applied < READY_MAX && applied.0 >= newest.0 / 10 * 9
        });
        let findings = ready.map(|(member, _)| {
            let text = format!(
                "{} has caught up, but has no vote, and does not help if a member fails.",
                member.label()
            );
            Finding::new(Severity::Warning, &member.name, text).run(
                format!("etcdctl member promote {:x}", member.id),
                "gives it a vote",
            )
        });
        Some(findings.collect())
    },
};

pub(super) const DATA_LOST: Check = Check {
    name: "data-lost",
    about: "Members that have applied more entries than the leader has committed, or that have stopped on this machine because of its history. A quorum has then started without its data, or with older data.",
    run: |cluster| {
        let stopped = cluster.members.iter().filter(|member| member.has_met_other_history).map(|member| {
            let name = member.label();
            let text = format!("The leader has lost data: {name} has stopped because its history differs. {name} may have the only copy.");
            (member, text)
        });
        let ahead = cluster.running().filter_map(|(member, status)| {
            let (name, applied) = (member.label(), LogIndex(status.raft_applied_index));
            let commit = cluster.leader_commit.filter(|commit| applied > *commit)?;
            let text = format!(
                "The leader has lost data: it is at entry {commit}, and {name} has applied entry {applied}. {name} may have the only copy."
            );
            Some((member, text))
        });
        let findings = stopped.chain(ahead).map(|(member, text)| {
            Finding::new(Severity::Error, &member.name, text)
                .control(
                    Action::Stop,
                    "on all machines, and first on that of this member. Do not replace it",
                )
                .run(
                    "mainstay recover --plan",
                    "on its machine. See \"Lose two members\" in docs/runbooks/quorum-loss.md",
                )
        });
        let findings: Vec<Finding> = findings.collect();
        (!findings.is_empty() || cluster.leader_commit.is_some()).then_some(findings)
    },
};

/// The advice for members with different data.
pub(super) const CHOOSE_DATA: &str = "The majority can be wrong, as after a start with empty disks. Save a snapshot of each side, and check which one \
    has your keys before you replace a member: see \"Members with different data\" in docs/runbooks/quorum-loss.md.";

/// The name of the check that needs hashes of all keys. They are only collected on request, because members of etcd
/// accept no writes while they compute them.
pub const DATA_DIFFERS_NAME: &str = "data-differs";

pub(super) const DATA_DIFFERS: Check = Check {
    name: DATA_DIFFERS_NAME,
    about: "Whether all members have the same keys, by a hash at one revision. Only with --compare-data.",
    run: |cluster| {
        let hashed = || {
            cluster
                .members
                .iter()
                .filter_map(|member| Some((member, member.hash?)))
        };
        if hashed().count() < 2 {
            return None;
        }
        // Members that have compacted another revision in the meantime cannot be compared.
        let mut groups: BTreeMap<(Revision, Revision), BTreeMap<u32, Vec<String>>> = BTreeMap::new();
        for (member, hash) in hashed() {
            let hashes = groups.entry((hash.revision, hash.compact_revision)).or_default();
            hashes.entry(hash.hash).or_default().push(member.label());
        }
        let differing = groups.values().filter(|hashes| hashes.len() > 1);
        let findings = differing.map(|hashes| {
            let sides: Vec<String> = hashes.values().map(|members| members.join(" and ")).collect();
            let text = format!(
                "The data of {} differs. Clients get other answers from other members.",
                sides.join(", and of ")
            );
            Finding::new(Severity::Error, "", text)
                .run(
                    "etcdctl endpoint hashkv --cluster",
                    "confirms it. Don't restart any member before that",
                )
                .advise(CHOOSE_DATA)
        });
        Some(findings.collect())
    },
};

pub(super) const ELECTIONS: Check = Check {
    name: "elections",
    about: "How often the leader changes. A warning from one change an hour on, if there were at least four. Clients wait about a second each time.",
    run: |cluster| {
        let known = cluster.measured().filter_map(|(member, metrics)| {
            let changes = metrics.now("etcd_server_leader_changes_seen_total")?;
            Some((member, changes, super::usage::uptime(metrics)?))
        });
        let mut findings = each(known, |(member, changes, uptime)| {
            let hours = uptime / 3600.0;
            (changes >= 4.0 && changes / hours > 1.0).then(|| {
                let text = format!("The leader has changed {changes:.0} times in {hours:.1} hours. Writes wait about a second each time.");
                Finding::new(Severity::Warning, &member.name, text)
                .control(Action::Log("leader|slow"), "on its machine, to see the times of the elections")
                .advise(
                    "The usual reasons are slow disks, members without enough processor time, and a network that loses packets. If members are far \
                     apart, raise --heartbeat-interval and --election-timeout on all of them.",
                )
            })
        })?;
        // All members see the same changes.
        findings.truncate(1);
        Some(findings)
    },
};

pub(super) const VERSIONS: Check = Check {
    name: "versions",
    about: "Members of different releases, as during an upgrade.",
    run: |cluster| {
        let minor = |version: &str| version.split('.').take(2).collect::<Vec<_>>().join(".");
        let versions: BTreeSet<String> = cluster
            .running()
            .map(|(_, status)| minor(&status.version))
            .collect();
        if versions.is_empty() {
            return None;
        }
        let list = || {
            cluster
                .running()
                .map(|(member, status)| format!("{} runs {}", member.label(), status.version))
        };
        Some(match versions.len() {
            1 => Vec::new(),
            _ => {
                let list: Vec<String> = list().collect();
                let text = format!(
                    "The members run different releases: {}. Features of the newer one are off.",
                    list.join(", ")
                );
                vec![
                    Finding::new(Severity::Note, "", text)
                        .run(
                            "etcdctl endpoint status --cluster -w table",
                            "shows the version of each member",
                        )
                        .advise("Finish the upgrade, or the downgrade."),
                ]
            }
        })
    },
};

pub(super) const SINGLE: Check = Check {
    name: "member-single",
    about: "Clusters of one voter.",
    run: |cluster| {
        let text = "The cluster has one voter. If its machine fails, everything stops.";
        size(
            cluster,
            |voters| voters == 1,
            text,
            "Start two more members with --join: see docs/runbooks/quorum-loss.md.",
        )
    },
};

pub(super) const EVEN: Check = Check {
    name: "member-even",
    about: "Clusters with an even number of voters.",
    run: |cluster| {
        let text = "An even number of voters survives no more failures than one voter less.";
        size(
            cluster,
            |voters| voters.is_multiple_of(2),
            text,
            "Remove a member, or add one.",
        )
    },
};

pub(super) const MANY: Check = Check {
    name: "member-many",
    about: "Clusters with more than seven voters.",
    run: |cluster| {
        let text = "The cluster has more than seven voters. More than half of them must store each write.";
        size(
            cluster,
            |voters| voters > 7,
            text,
            "Five voters survive two failures. For more reads, use learners or 'etcd grpc-proxy'.",
        )
    },
};

fn size(cluster: &Cluster, is_bad: impl Fn(usize) -> bool, text: &str, advice: &str) -> Option<Vec<Finding>> {
    if cluster.may_lack_members {
        return None;
    }
    let voters = cluster
        .voters()
        .filter(|member: &&Member| member.has_started())
        .count();
    Some(match voters > 0 && is_bad(voters) {
        true => vec![
            Finding::new(Severity::Note, "", text)
                .run("etcdctl member list -w table", "shows the voters")
                .advise(advice),
        ],
        false => Vec::new(),
    })
}
