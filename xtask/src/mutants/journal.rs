//! Defects of the journal's protocol. Those in `Tables` stand for the same mistakes in the SQL, and those in the
//! simulator's link for mistakes in the driver. They show that the simulated database has the traps that make each rule
//! necessary.

use super::Mutant;

const TABLES: &str = "crates/core/journal-protocol/src/tables.rs";
const LINK: &str = "crates/testing/sim/src/journal/link.rs";

const fn mutant(name: &'static str, file: &'static str, from: &'static str, to: &'static str) -> Mutant {
    super::mutant(name, file, from, to, super::judge::SIMULATION)
}

pub const MUTANTS: &[Mutant] = &[
    mutant(
        "trust a row that is visible, although no standby has it",
        LINK,
        "match why == Release::Replicated {",
        "match true {",
    ),
    mutant(
        "take a read index without a commit",
        LINK,
        "        for row in &mut confirmed.rows.rows {",
        "if appended.is_none() && confirmed.rows.rows.is_empty() {
            return self.respond(call, Ok(Response::Confirmed(Box::new(confirmed))));
        }
        for row in &mut confirmed.rows.rows {",
    ),
    mutant(
        "accept a round from an earlier epoch",
        TABLES,
        "?.row.epoch == caller.epoch;",
        "?.row.epoch >= caller.epoch;",
    ),
    mutant(
        "expire a lease without looking for renewals",
        TABLES,
        "expiries.decided_at < first_row || is_renewed(lease)",
        "expiries.decided_at < first_row",
    ),
    mutant(
        "trim the log past the older snapshot",
        TABLES,
        "self.snapshots.keys().next())",
        "self.snapshots.keys().next_back())",
    ),
    mutant(
        "append after a failover without waiting at the gate",
        TABLES,
        "if request.opens_gate ||",
        "if true ||",
    ),
];
