//! Deliberate bugs to inject into the lock and election services. The simulator must detect each of them.

use super::{Mutant, mutant};

const JUDGE: &str = "sim/lib locks::";

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "win a lock whose key another call has written last",
        "crates/core/recipes/src/acquire.rs",
        "None if place.is_shared =>",
        "None if false =>",
        JUDGE,
    ),
    mutant(
        "a cancelled call deletes a key that was already held",
        "crates/core/recipes/src/acquire.rs",
        "created == written || sight.ahead.is_some()",
        "true",
        JUDGE,
    ),
    mutant(
        "a cancelled call tries only once to delete its key",
        "crates/core/recipes/src/acquire.rs",
        "has_key && is_transient(&status)",
        "has_key && is_transient(&status) && false",
        JUDGE,
    ),
    mutant(
        "a late campaign replaces the value of the leader",
        "crates/core/recipes/src/acquire.rs",
        "filter(|_| is_oldest)",
        "filter(|_| true)",
        JUDGE,
    ),
    mutant(
        "delete the oldest key although a member may be etcd",
        "crates/core/recipes/src/acquire.rs",
        "cluster == Cluster::Mixed",
        "cluster == Cluster::Mixed && false",
        JUDGE,
    ),
    mutant(
        "a late unlock releases the next turn of its client",
        "crates/core/recipes/src/release.rs",
        "self.delete(Some(Revision(kv.mod_revision)))",
        "self.delete(None)",
        JUDGE,
    ),
    mutant(
        "a former leader can proclaim",
        "crates/core/recipes/src/leader.rs",
        "txn(Some(leads),",
        "txn(Some(leads).filter(|_| false),",
        JUDGE,
    ),
    mutant(
        "an observer keeps following the key of a leader that has resigned",
        "crates/core/recipes/src/leader.rs",
        "match response.events.iter().any(is_delete)",
        "match false",
        JUDGE,
    ),
];
