//! Defects of `--auto-cluster`.

use super::{Mutant, mutant};

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "form a cluster after a single round",
        "crates/ops/cluster/auto-cluster/src/newcomer.rs",
        "if self.tickets != before {",
        "if before.is_some() && false {",
        "auto-cluster/lib newcomer",
    ),
    mutant(
        "accept an invitation from before the promise to the founder",
        "crates/ops/cluster/auto-cluster/src/newcomer.rs",
        "round > self.promised_round",
        "round > self.promised_round.min(0)",
        "auto-cluster/lib newcomer",
    ),
    mutant(
        "let every member form the cluster",
        "crates/ops/cluster/auto-cluster/src/newcomer.rs",
        "founder(&self.list) == Some(&self.name)",
        "!self.name.is_empty()",
        "sim/lib auto_cluster::",
    ),
    mutant(
        "take an unreachable backup target for an empty one",
        "crates/ops/cluster/auto-cluster/src/newcomer.rs",
        "target.backups = Some(backups.clone());",
        "let backups = if backups == Backups::Present { backups } else { Backups::Absent };\n target.backups = Some(backups.clone());",
        "sim/lib auto_cluster::",
    ),
    mutant(
        "remove a member that is merely down",
        "crates/ops/cluster/auto-cluster/src/reconciler.rs",
        "if list.unwrap_or(&self.survey.own.list).contains_key(&member.name) {\n            return None;",
        "if list.unwrap_or(&self.survey.own.list).contains_key(&member.name) {\n return self.is_silent(member).then(|| Step::Change(Change::Remove(member.id), name));",
        "sim/lib auto_cluster::",
    ),
    mutant(
        "keep using the old addresses of members that have moved",
        "crates/ops/cluster/auto-cluster/src/reconciler.rs",
        "self.moved.insert(member.id, url.clone());",
        "let _ = url;",
        "sim/lib auto_cluster::",
    ),
    mutant(
        "believe a forced member that says that we were removed",
        "crates/ops/cluster/fence/src/position.rs",
        "Some(Difference::Forced)",
        "None",
        "sim/lib auto_cluster::",
    ),
    mutant(
        "let a minority of the list accept writes",
        "crates/ops/cluster/fence/src/lib.rs",
        "2 * voters.count() > listed",
        "2 * voters.count() > listed.min(1)",
        "sim/lib auto_cluster::",
    ),
    mutant(
        "ignore a listed replacement",
        "crates/ops/cluster/auto-cluster/src/report.rs",
        "record.old == cluster_id",
        "record.new == cluster_id",
        "sim/lib auto_cluster::",
    ),
];
