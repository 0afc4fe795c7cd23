//! Defects of online defragmentation.

use super::{Mutant, mutant};

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "install a snapshot during a step (20271)",
        "crates/core/member/src/apply/snapshot_install.rs",
        "|| self.defrag.is_stepping()",
        "",
        "member/tests defrag",
    ),
    mutant(
        "move all pages in one step, which blocks commits (9222, 22425)",
        "crates/storage/bbolt/src/shrink.rs",
        "Step::new(&snapshot, space, pages_max)",
        "Step::new(&snapshot, space, u64::MAX)",
        "bbolt/tests shrink::, bbolt/tests shrink",
    ),
    mutant(
        "cut off pages that the previous meta page needs (14685)",
        "crates/storage/bbolt/src/db.rs",
        ".high_water.max(previous.high_water);",
        ".high_water;",
        "bbolt/tests shrink::, bbolt/tests shrink",
    ),
    mutant(
        "cut off pages that a reader needs",
        "crates/storage/bbolt/src/db.rs",
        "*txid < previous.txid",
        "false",
        "bbolt/tests shrink::, bbolt/tests shrink",
    ),
    mutant(
        "keep the old root of a bucket whose pages have moved",
        "crates/storage/bbolt/src/shrink.rs",
        "headers.push((name, Some(header)));",
        "",
        "bbolt/tests shrink::, bbolt/tests shrink",
    ),
    mutant(
        "keep the view that holds the moved pages",
        "crates/core/member/src/apply/defrag.rs",
        "self.replica.machine.store().renew_snapshot();",
        "",
        "member/tests defrag",
    ),
    mutant(
        "a full disk during a step stops the member",
        "crates/core/member/src/apply/defrag.rs",
        "if is_out_of_space || error",
        "if error",
        "member/tests defrag",
    ),
];
