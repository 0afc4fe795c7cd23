//! Decisions that need neither a stage nor a file: when a lease expires, when to compact, which version the cluster
//! has, and whose hash is wrong. The stages supply the facts, and act on the answers.

pub mod compactor;
pub(crate) mod hash_comparison;
pub(crate) mod history_size;
pub mod lessor;
pub(crate) mod out_of_touch;
pub(crate) mod version_monitor;
