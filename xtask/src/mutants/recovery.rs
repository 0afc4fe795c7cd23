//! Defects of `mainstay recover`.

use super::{Mutant, mutant};

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "self-repair: install a copy that is ahead of the WAL",
        "crates/core/member/src/apply/repair.rs",
        " || !is_durable",
        "",
        "member/tests repair::",
    ),
    mutant(
        "self-repair: take snapshots that the copy lacks",
        "crates/core/member/src/apply/repair.rs",
        "self.commits.hold_snapshots(true);",
        "",
        "member/tests repair::",
    ),
    mutant(
        "self-repair: let a replay fill the disk",
        "crates/ops/backups/backup/src/replayer.rs",
        "free < needed",
        "free > needed && false",
        "recovery/lib replay",
    ),
    mutant(
        "self-repair: leave the replay unsynced",
        "crates/ops/backups/recovery/src/replay.rs",
        "    replayer.finish().map_err(Error::Replay)?;",
        "",
        "recovery/lib replay",
    ),
    mutant(
        "build the data file of a restored member from its WAL",
        "crates/storage/wal/src/inspect.rs",
        "record.term == Term(1)",
        "false",
        "wal/tests edges::",
    ),
    mutant(
        "recover while old members still run",
        "crates/ops/backups/recovery/src/decision/mod.rs",
        "!running.is_empty()",
        "false",
        "recovery/lib decision",
    ),
    mutant(
        "take an unclear response for a stopped member",
        "crates/ops/backups/recovery/src/decision/mod.rs",
        "unclear = Some(probe.url.clone())",
        "{}",
        "recovery/lib decision",
    ),
    mutant(
        "prefer a survivor to a newer backup",
        "crates/ops/backups/recovery/src/decision/mod.rs",
        "survivor.has(index, term)",
        "true",
        "recovery/lib decision",
    ),
    mutant(
        "accept the confirmation of another cluster ID",
        "crates/ops/backups/recovery/src/decision/mod.rs",
        "answers.cluster_id == Some(self.cluster_id)",
        "true",
        "recovery/lib decision",
    ),
    mutant(
        "exchange the files of a running member",
        "crates/ops/backups/recovery/src/exchange/mod.rs",
        "self.check_unused(&self.data_file())?;",
        "",
        "recovery/lib exchange",
    ),
    mutant(
        "discard the staged files of a committed recovery",
        "crates/ops/backups/recovery/src/exchange/mod.rs",
        "if self.is_committed()? {",
        "if false {",
        "recovery/lib exchange",
    ),
    mutant(
        "do not sync the directories of a rename",
        "crates/ops/backups/recovery/src/exchange/mod.rs",
        ".and_then(|()| disk::sync_parent(&*self.disk, to))\n            .and_then(|()| disk::sync_parent(&*self.disk, from))",
        "",
        "recovery/lib exchange",
    ),
];
