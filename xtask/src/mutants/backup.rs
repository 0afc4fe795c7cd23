//! Defects of backups.

use super::{Mutant, mutant};

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "do not read an upload back",
        "crates/ops/backup/src/archive.rs",
        "self.download(manifest, &identities, &mut io::sink(), Path::new(\"\"), progress)",
        "Ok(())",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "do not compare the stored manifest",
        "crates/ops/backup/src/archive.rs",
        "== text.as_bytes()",
        "!= b\"any\"",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "accept the manifest of another cluster",
        "crates/ops/backup/src/archive.rs",
        "manifest.cluster_id != format!(\"{:016x}\", self.cluster_id)",
        "false",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "ignore the checksum of a stored file",
        "crates/ops/backup/src/archive.rs",
        "stored.sha256() == manifest.stored_sha256",
        "true",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "ignore the hash and the revisions of a manifest",
        "crates/ops/backup/src/archive.rs",
        "snapshot.content == manifest.content",
        "true",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "delete the manifest last",
        "crates/ops/backup/src/archive.rs",
        "!file.ends_with(MANIFEST)",
        "file.ends_with(MANIFEST)",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "ignore the checksum at the end of a snapshot",
        "crates/ops/backup/src/checksum.rs",
        "rest != expected.as_ref()",
        "false",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "a minority verifies a backup",
        "crates/ops/backup/src/draft.rs",
        "comparison.same.len() > voters.len() / 2",
        "comparison.same.len() >= voters.len() / 2",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "backups expire while new ones fail",
        "crates/ops/backup/src/retention.rs",
        "past.last().map_or(now, |newest| newest.time)",
        "now",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "prune the last verified backup",
        "crates/ops/backup/src/retention.rs",
        "Some(at) == last_verified",
        "false",
        "backup/lib --skip=restore::",
    ),
    mutant(
        "join the log files of two histories",
        "crates/ops/backup/src/log/entries.rs",
        "found == self.fingerprint",
        "true",
        "backup/lib two_histories",
    ),
    mutant(
        "accept a replay with another revision than the cluster had",
        "crates/ops/backup/src/restore/replay.rs",
        "revision != mark.revision",
        "false",
        "backup/lib a_replay",
    ),
    mutant(
        "replay beyond the requested revision",
        "crates/ops/backup/src/restore/replay.rs",
        "apply_until(&batch, goal.revision)",
        "apply_until(&batch, Revision::MAX)",
        "backup/lib a_replay",
    ),
];
