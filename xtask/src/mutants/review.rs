//! Defects that reviews have found in Mainstay.

use super::{Mutant, mutant};

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "trust the users of a member that is not ready",
        "crates/member/src/frontend/authorize.rs",
        "self.shared.is_readable() && !self.shared.is_ready()",
        "false",
        "member/lib tests::auth",
    ),
    mutant(
        "accept clients while a member catches up",
        "crates/member/src/apply/readiness.rs",
        "status.leader() == raft::NONE",
        "true",
        "member/history accepts_no_clients",
    ),
    mutant(
        "raise NOSPACE for a client without a login",
        "crates/member/src/frontend/calls.rs",
        "auth_of(&self.views.peek())?.check_user(&context.caller)?;",
        "",
        "member/lib tests::auth",
    ),
    mutant(
        "send a withdrawn write to the next leader",
        "crates/member/src/raft_stage.rs",
        "self.withdrawn.remove(&proposal.id).is_some()",
        "false",
        "member/unsent_proposals",
    ),
    mutant(
        "let leases expire during a slow entry",
        "crates/member/src/apply/mod.rs",
        "now > self.now + LEASE_DELAY_MIN",
        "false",
        "member/history slow_entry",
    ),
    mutant(
        "leave old values in free pages",
        "crates/bbolt/src/shrink.rs",
        "content != zeros",
        "false",
        "bbolt/shrink",
    ),
    mutant(
        "lower the storage version before the snapshot",
        "crates/member/src/apply/storage_version.rs",
        "self.commits.snapshot_index() < replica.window.version_set_at",
        "false",
        "member/faults downgraded",
    ),
    mutant(
        "compare large values on a front thread",
        "crates/member/src/frontend/read.rs",
        "view.reader().with_file_budget(INLINE_FILE_BYTES_MAX)",
        "view.reader()",
        "member/lib large_reads",
    ),
    mutant(
        "deliver a whole scan of dense events in one step",
        "crates/member/src/frontend/watch/catch_up.rs",
        "matches > matches_max",
        "false",
        "member/lib overload",
    ),
    mutant(
        "send shared events in the order of their keys",
        "crates/member/src/frontend/watch/shared_events.rs",
        "positions.sort_unstable();",
        "",
        "member/lib overload",
    ),
    mutant(
        "decompress any number of blocks",
        "crates/serving/src/framing.rs",
        "step > FREE_STEPS + out.len() / BYTES_PER_STEP_MIN",
        "false",
        "serving/lib framing",
    ),
    mutant(
        "store a leased read that has outlasted a write",
        "crates/grpc-proxy/src/leasing.rs",
        "owned.written += 1;",
        "",
        "grpc-proxy/lib outlasts",
    ),
    mutant(
        "let the proxy watch from now although that skips revisions",
        "crates/grpc-proxy/src/watch/mod.rs",
        "revision >= group.next() {",
        "revision > group.next() {",
        "grpc-proxy/lib from_now",
    ),
    mutant(
        "end a shared connection after many canceled calls",
        "crates/client/src/dial.rs",
        ".max_local_error_reset_streams(None)",
        "",
        "grpc-proxy/lib canceled_calls",
    ),
];
