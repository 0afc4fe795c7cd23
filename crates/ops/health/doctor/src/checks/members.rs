//! Checks of the membership: whether the members are set up well, keep up and agree on the data.

use std::collections::{BTreeMap, BTreeSet};

use types::{LogIndex, Revision};

use super::availability::{usurper_of, with_handover};
use super::{Check, each};
use crate::facts::{Cluster, DIFFERING_KEYS_MAX, Member};
use crate::finding::{Action, Finding, Impact, Severity};

/// A member that lags by more entries than this will need a noticeable time to catch up.
pub(super) const BEHIND_MAX: u64 = 5000;

/// We call a learner ready if it lags by fewer entries than this, and also meets etcd's condition for a promotion,
/// which is to have nine tenths of the leader's entries.
const READY_MAX: u64 = 1000;

/// The name of the check that reports what could not be checked. Its findings can't be ignored.
pub const UNCHECKED_NAME: &str = "unchecked";

pub(super) const UNCHECKED: Check = Check {
    name: UNCHECKED_NAME,
    about: "Reports anything that kept doctor from running its checks, such as a missing login. In that case the exit \
            code is never 0, even with --ignore.",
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
    about: "Lists the members that run etcd, which doesn't report on its machine or most of its settings. This is \
            only a note, but the exit code is 1 unless you accept the incomplete check with --ignore=runs-etcd.",
    run: |cluster| {
        let members = cluster
            .members
            .iter()
            .filter(|member| member.host.is_none() && member.is_mainstay() == Some(false));
        let findings = members.map(|member| {
            let text = format!(
                "{} runs etcd, so only its status and metrics were checked. Its free disk space, file systems, \
                 resource limits, certificate files and most settings are unknown.",
                member.label()
            );
            Finding::new(Severity::Note, &member.name, text)
                .run("mainstay doctor --preflight", "on its machine, to check its disks, certificates and settings \
                    while etcd is running")
                .advise("Add --ignore=runs-etcd to accept this until all members run Mainstay.")
        });
        Some(findings.collect())
    },
};

pub(super) const PEER_URL: Check = Check {
    name: "peer-url",
    about: "Reports a warning if a member's peer URLs in the member list differ from its own settings, for example \
            after its address has changed.",
    run: |cluster| {
        let moved = cluster.voters().filter_map(Member::moved_to);
        let can_elect = cluster.voters().count() >= moved.count() + cluster.majority();
        let known = cluster.members.iter().filter(|it| it.peer_settings().is_some());
        each(known, |member| {
            let advertised = member.moved_to()?.join(",");
            let listed = member.peer_urls.join(",");
            let text = format!(
                "{} advertises the peer URL {advertised}, but the member list has {listed}, which is the address that \
                 other members will dial.",
                member.label()
            );
            let update = format!(
                "etcdctl member update {:x} --peer-urls={}",
                member.id,
                super::quoted(&advertised)
            );
            let finding = Finding::new(Severity::Warning, &member.name, text);
            let finding = match cluster.has_quorum() {
                true => finding.run(update, "if the member's address has changed"),
                false if can_elect => finding.advise("Run this check again once the cluster has a leader."),
                false => finding.advise(
                    "The list can't be changed without a leader. If you can't give the members their old addresses \
                     back, stop them all, and run 'mainstay recover' on one of them.",
                ),
            };
            Some(
                finding.advise("If the member list is right, correct --initial-advertise-peer-urls instead."),
            )
        })
    },
};

pub(super) const CLIENT_URL: Check = Check {
    name: "client-url",
    about: "Finds members that respond, but not at their advertised client URLs. This is only a note, because it is \
            normal when you connect from outside a container network.",
    run: |cluster| {
        let findings = cluster.members.iter().filter_map(|member| {
            let text = format!(
                "{} is running, but can't be reached at its advertised client URL from here: {}.",
                member.label(),
                member.client_url_error.as_ref()?
            );
            Some(
                Finding::new(Severity::Note, &member.name, text)
                    .run("etcdctl member list", "shows the advertised URLs")
                    .advise(
                        "If clients on this network use --cluster or sync their endpoints, correct \
                    --advertise-client-urls.",
                    ),
            )
        });
        Some(findings.collect())
    },
};

pub(super) const UNSTARTED: Check = Check {
    name: "member-unstarted",
    about: "Finds members that were added but have never started. They block further membership changes, and an \
            unstarted voter already counts towards the quorum size.",
    run: |cluster| {
        let unstarted = cluster.members.iter().filter(|member| !member.has_started());
        let findings = unstarted.map(|member| {
            let text = format!(
                "The member at {} was added but has never started, which can block further membership changes.",
                member.peer_urls.join(",")
            );
            let finding = Finding::new(Severity::Warning, "", text)
                .causes(Impact::Reduced, format!("{} was added, but hasn't started.", member.label()));
            match usurper_of(cluster, member) {
                Some(usurper) if cluster.has_quorum() => with_handover(finding, member, usurper),
                Some(_) => finding,
                None => {
                    let start = "Start it with an empty data directory and --initial-cluster-state=existing.";
                    let remove = format!("etcdctl member remove {:x}", member.id);
                    finding.advise(start).run(remove, "if you no longer need it")
                }
            }
        });
        Some(findings.collect())
    },
};

pub(super) const BEHIND: Check = Check {
    name: "member-behind",
    about: "Reports a warning if a member has applied over 5,000 fewer entries than another, because its serializable \
            reads are stale and its watch events are late.",
    run: |cluster| {
        let newest = cluster.newest_applied()?;
        each(cluster.running(), |(member, status)| {
            let behind = newest - LogIndex(status.raft_applied_index);
            (behind > BEHIND_MAX).then(|| {
                let text = format!("{} is {behind} entries behind, so its serializable reads return stale data and \
                    its watch events arrive late.", member.label());
                Finding::new(Severity::Warning, &member.name, text)
                .run("etcdctl endpoint status --cluster -w table", "shows whether it is catching up")
                .advise("If it isn't catching up, its disk, CPU or network is too slow. Look for other findings about \
                    this member.")
            })
        })
    },
};

pub(super) const LEARNER_READY: Check = Check {
    name: "learner-ready",
    about: "Reports a warning if a learner has caught up but hasn't been promoted, because it adds no fault tolerance \
            until it can vote.",
    run: |cluster| {
        let newest = cluster.newest_applied()?;
        let can_promote = cluster.has_quorum();
        let learners = cluster
            .running()
            .filter(|(member, _)| can_promote && member.awaits_promotion());
        let ready = learners.filter(|(_, status)| {
            let applied = LogIndex(status.raft_applied_index);
            newest - applied < READY_MAX && applied.0 >= newest.0 / 10 * 9
        });
        let findings = ready.map(|(member, _)| {
            let text = format!(
                "{} has caught up but is still a learner, so it won't help to keep the quorum if a member fails.",
                member.label()
            );
            Finding::new(Severity::Warning, &member.name, text).run(
                format!("etcdctl member promote {:x}", member.id),
                "makes it a voter",
            )
        });
        Some(findings.collect())
    },
};

pub(super) const DATA_LOST: Check = Check {
    name: "data-lost",
    about: "Reports an error if a member has applied more entries than the leader has committed, or if the member on \
            this machine has stopped because the leader's history differs. Both mean that a majority of the members \
            started with no data or with older data.",
    run: |cluster| {
        let stopped = cluster
            .members
            .iter()
            .filter(|member| member.has_diverged)
            .map(|member| {
                let name = member.label();
                let text = format!(
                    "The leader has lost data, and {name} has stopped because their histories differ. \
                {name} may have the only copy."
                );
                (member, text)
            });
        let ahead = cluster.members.iter().filter_map(|member| {
            let name = member.label();
            if cluster.measured().any(|(_, metrics)| metrics.after.lacks_data_of(member.id)) {
                let text = format!("The leader lacks entries that {name} has committed. {name} may have the only copy.");
                return Some((member, text));
            }
            let applied = LogIndex(member.status.as_ref()?.raft_applied_index);
            let commit = cluster.leader_commit.filter(|commit| applied > *commit)?;
            let text = format!(
                "The leader has lost data: it has only reached entry {commit}, but {name} has already applied entry \
                 {applied}. {name} may have the only copy."
            );
            Some((member, text))
        });
        let findings = stopped.chain(ahead).map(|(member, text)| {
            Finding::new(Severity::Error, &member.name, text)
                .causes(
                    Impact::Reduced,
                    format!("The leader has lost data that {} still has.", member.label()),
                )
                .control(
                    Action::Stop,
                    "on every machine, starting with this member's. Do not replace this member",
                )
                .run(
                    "mainstay recover --dry-run",
                    "on this member's machine. See docs/runbooks/quorum-loss.md",
                )
        });
        let findings: Vec<Finding> = findings.collect();
        (!findings.is_empty() || cluster.leader_commit.is_some()).then_some(findings)
    },
};

/// The advice for members with different data.
pub(super) const CHOOSE_DATA: &str = "The majority can be wrong, for example if it started with empty disks. Before \
    you replace a member, save a snapshot from each side and check which has your keys. An outvoted member only gives \
    one after a restart with --data-check-interval=0. See docs/runbooks/corruption.md.";

/// The name of the check that compares the members' revisions and key hashes. The hashes are only collected on request,
/// because a member that runs etcd accepts no writes while it computes its hash.
pub const DATA_DIFFERS_NAME: &str = "data-differs";

pub(super) const DATA_DIFFERS: Check = Check {
    name: DATA_DIFFERS_NAME,
    about: "Reports an error if the same writes have led the members to different revisions. With --compare-data, it also \
            compares their keys, leases, users, roles and member lists. Of a member that runs etcd, it can only compare the keys.",
    run: |cluster| {
        let keys = cluster.differing_keys.as_deref().map_or(String::new(), name_keys);
        if let Some(reads) = cluster.revision_drop {
            let [high, low] = reads.map(|(id, revision)| {
                let member = cluster.members.iter().find(|member| member.id == id);
                let name = member.map_or_else(|| format!("{id:x}"), |member| member.label());
                format!("{name} at revision {revision}")
            });
            let text = format!(
                "The same writes have left {high} and {low}, so one of them has skipped or repeated some. A client's \
                 answer depends on which member it asks.{keys}"
            );
            let finding = Finding::new(Severity::Error, "", text)
                .causes(Impact::Risk, "The members have different data.")
                .run(
                    "etcdctl endpoint status --cluster -w json",
                    "to see each member's revision",
                );
            return Some(vec![finding.advise(CHOOSE_DATA)]);
        }
        if let Some(finding) = differing_digests(cluster, &keys) {
            return Some(vec![finding]);
        }
        let hashed = || {
            cluster
                .members
                .iter()
                .filter_map(|member| Some((member, member.hash?)))
        };
        if hashed().count() < 2 && cluster.digests.len() < 2 {
            return None;
        }
        // Hashes are only comparable at the same compact revision, and a compaction may have run between two requests.
        let mut groups: BTreeMap<(Revision, Revision), BTreeMap<u32, Vec<String>>> = BTreeMap::new();
        for (member, hash) in hashed() {
            let hashes = groups.entry((hash.revision, hash.compact_revision)).or_default();
            hashes.entry(hash.hash).or_default().push(member.label());
        }
        let differing = groups.values().filter(|hashes| hashes.len() > 1);
        let findings = differing.map(|hashes| {
            let sides: Vec<String> = hashes.values().map(|members| members.join(" and ")).collect();
            let text = format!(
                "The members have different data ({}), so a client's answer depends on which member it asks.{keys}",
                sides.join(" versus "),
            );
            Finding::new(Severity::Error, "", text)
                .run(
                    "etcdctl endpoint hashkv --cluster",
                    "to confirm the difference before you restart any member",
                )
                .advise(CHOOSE_DATA)
        });
        Some(findings.collect())
    },
};

fn differing_digests(cluster: &crate::Cluster, keys: &str) -> Option<Finding> {
    let mut sides: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for member in &cluster.members {
        if let Some(digest) = cluster.digests.get(&member.id) {
            sides.entry(*digest).or_default().push(member.label());
        }
    }
    let parts = sides.keys().nth(1)?.differences(sides.keys().copied());
    let sides = Vec::from_iter(sides.values().map(|members| members.join(" and "))).join(" versus ");
    let text = format!("The members have different data ({sides}). They differ in their {parts}.{keys}");
    let finding =
        Finding::new(Severity::Error, "", text).causes(Impact::Risk, "The members have different data.");
    Some(
        finding
            .run(
                "etcdctl endpoint health --cluster",
                "to see whether a member has been outvoted, and so has stopped serving",
            )
            .advise(CHOOSE_DATA),
    )
}

fn name_keys(keys: &[Vec<u8>]) -> String {
    let names = keys
        .iter()
        .take(DIFFERING_KEYS_MAX)
        .map(|key| key.escape_ascii().to_string());
    let names = Vec::from_iter(names).join(", ");
    match keys.len() {
        0 => " Only old versions of the keys were found to differ.".to_owned(),
        1..=DIFFERING_KEYS_MAX => format!(" These keys differ: {names}"),
        _ => format!(" Many keys differ, beginning with these: {names}"),
    }
}

pub(super) const ELECTIONS: Check = Check {
    name: "elections",
    about: "Reports a warning if the leader has changed at least four times, and more than once an hour on average. \
            Each election stalls clients for about a second.",
    run: |cluster| {
        let known = cluster.measured().filter_map(|(member, metrics)| {
            let changes = metrics.now("etcd_server_leader_changes_seen_total")?;
            Some((member, changes, super::usage::uptime(metrics)?))
        });
        let mut findings = each(known, |(member, changes, uptime)| {
            let hours = uptime / 3600.0;
            (changes >= 4.0 && changes / hours > 1.0).then(|| {
                let text = format!("The leader has changed {changes:.0} times in {hours:.1} hours, and each election \
                    stalls writes for about a second.");
                Finding::new(Severity::Warning, &member.name, text)
                .control(Action::Log("leader|slow"), "on its machine, to see when the elections happened")
                .advise(
                    "The usual causes are slow disks, too little CPU time and packet loss. If the members are far \
                     apart, raise --heartbeat-interval and --election-timeout on all of them.",
                )
            })
        })?;
        // All members see the same leader changes, so one finding is enough.
        findings.truncate(1);
        Some(findings)
    },
};

pub(super) const VERSIONS: Check = Check {
    name: "versions",
    about: "Reports a note if the members run different minor releases, as they do during a rolling upgrade.",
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
                    "The members run different releases ({}), so the features of the newer release are not available \
                     yet.",
                    list.join(", ")
                );
                vec![
                    Finding::new(Severity::Note, "", text)
                        .run(
                            "etcdctl endpoint status --cluster -w table",
                            "shows the version of each member",
                        )
                        .advise("Finish the upgrade or downgrade. See docs/guides/upgrades.md."),
                ]
            }
        })
    },
};

pub(super) const SINGLE: Check = Check {
    name: "member-single",
    about: "Reports a note if the cluster has only one voter, and therefore no fault tolerance.",
    run: |cluster| {
        let text = "The cluster has only one voter, so it will be unavailable if that machine fails.";
        size(
            cluster,
            |voters| voters == 1,
            text,
            "For high availability, start two more members with --join. See docs/guides/membership.md.",
        )
    },
};

pub(super) const EVEN: Check = Check {
    name: "member-even",
    about: "Reports a note if the cluster has an even number of voters, because the last one adds no fault tolerance.",
    run: |cluster| {
        let text = "The cluster has an even number of voters, so it tolerates no more failures than it would with one \
            fewer.";
        size(
            cluster,
            |voters| voters.is_multiple_of(2),
            text,
            "Add or remove a member. See docs/guides/membership.md.",
        )
    },
};

pub(super) const MANY: Check = Check {
    name: "member-many",
    about: "Reports a note if the cluster has more than seven voters, because large quorums slow down writes.",
    run: |cluster| {
        let text = "The cluster has more than seven voters, which slows down writes because a majority must store \
            each one.";
        size(
            cluster,
            |voters| voters > 7,
            text,
            "Five voters are enough to survive two failures. To serve more reads, add read replicas: see docs/guides/read-replicas.md.",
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
