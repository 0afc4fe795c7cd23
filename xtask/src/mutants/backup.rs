//! Defects of backups.

use super::{Mutant, mutant};

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "do not read an upload back",
        "crates/backup/src/archive.rs",
        "self.download(manifest, &identities, (&mut io::sink(), Path::new(\"\")), progress)",
        "Ok(())",
        "backup/lib",
    ),
    mutant(
        "do not compare the stored manifest",
        "crates/backup/src/archive.rs",
        "== text.as_bytes()",
        "!= b\"any\"",
        "backup/lib",
    ),
    mutant(
        "accept the manifest of another cluster",
        "crates/backup/src/archive.rs",
        "manifest.cluster_id != format!(\"{:016x}\", self.cluster_id)",
        "false",
        "backup/lib",
    ),
    mutant(
        "ignore the checksum of a stored file",
        "crates/backup/src/archive.rs",
        "stored.sha256() == manifest.stored_sha256",
        "true",
        "backup/lib",
    ),
    mutant(
        "ignore the hash and the revisions of a manifest",
        "crates/backup/src/archive.rs",
        "snapshot.content == manifest.content",
        "true",
        "backup/lib",
    ),
    mutant(
        "delete the manifest last",
        "crates/backup/src/archive.rs",
        "!file.ends_with(MANIFEST)",
        "file.ends_with(MANIFEST)",
        "backup/lib",
    ),
    mutant(
        "ignore the checksum at the end of a snapshot",
        "crates/backup/src/checksum.rs",
        "rest != expected.as_ref()",
        "false",
        "backup/lib",
    ),
    mutant(
        "a minority verifies a backup",
        "crates/backup/src/draft.rs",
        "comparison.same.len() > voters.len() / 2",
        "comparison.same.len() >= voters.len() / 2",
        "backup/lib",
    ),
    mutant(
        "backups expire while new ones fail",
        "crates/backup/src/retention.rs",
        "past.last().map_or(now, |newest| newest.time)",
        "now",
        "backup/lib",
    ),
    mutant(
        "prune the last verified backup",
        "crates/backup/src/retention.rs",
        "Some(at) == last_verified",
        "false",
        "backup/lib",
    ),
];
