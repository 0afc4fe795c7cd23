//! Checks for read replicas, which only work while every member runs Mainstay.

use super::Check;
use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Severity};

pub(super) const UNSUPPORTED: Check = Check {
    name: "replicas-unsupported",
    about: "Reports an error if the cluster has read replicas and a member runs etcd. The replicas \
            stop serving whenever such a member is the leader.",
    run: |cluster| {
        cluster.measured().next()?;
        let is_old = |member: &&Member| match member.metrics {
            Some(_) => member.metric("mainstay_is_replica").is_none(),
            None => member.knows_replicas == Some(false),
        };
        let findings = cluster.members.iter().filter(is_old).filter_map(|member| {
            replicas(cluster).next()?;
            let text = format!(
                "{} runs etcd, which doesn't know read replicas. The replicas stop serving whenever it is the \
                 leader, and it may refuse to restart.",
                member.label()
            );
            let finding = Finding::new(Severity::Error, &member.name, text)
                .advise("Run Mainstay on that member, or remove all replicas.");
            Some(with_removals(finding, cluster))
        });
        Some(findings.collect())
    },
};

pub(super) const PRESENT: Check = Check {
    name: "replicas",
    about: "Lists the read replicas, because they must be removed before any member goes back to etcd. \
            This is only a note, except in 'migrate check'.",
    run: |cluster| {
        let names: Vec<String> = replicas(cluster).map(Member::label).collect();
        let text = format!(
            "The cluster has read replicas ({}), so no member can go back to etcd.",
            names.join(", ")
        );
        let finding = Finding::new(Severity::Note, "", text)
            .advise("Keep the replicas unless you want to go back. In that case, remove them all first.");
        Some(Vec::from_iter(
            (!names.is_empty()).then(|| with_removals(finding, cluster)),
        ))
    },
};

fn replicas(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    cluster.members.iter().filter(|member| member.id.is_replica())
}

fn with_removals(finding: Finding, cluster: &Cluster) -> Finding {
    replicas(cluster).fold(finding, |finding, replica| {
        let command = format!("etcdctl member remove {:x}", replica.id);
        finding.run(command, format!("removes {}", replica.label()))
    })
}
