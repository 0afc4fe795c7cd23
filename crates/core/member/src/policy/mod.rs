//! Decisions that need neither a stage nor a file. The stages supply the facts, and act on the answers.
//!
//! | module | what it decides |
//! |---|---|
//! | `lessor` | when a lease expires |
//! | `compactor` | when automatic compaction is due |
//! | `history_size` | up to which revision the quota guard compacts |
//! | `version_monitor` | when the cluster version changes |
//! | `hash_comparison` | whose data is wrong if the members' hashes differ |
//! | `out_of_touch` | for how long a lost write may be sent again |

pub mod compactor;
pub(crate) mod hash_comparison;
pub(crate) mod history_size;
pub mod lessor;
pub(crate) mod out_of_touch;
pub(crate) mod version_monitor;
