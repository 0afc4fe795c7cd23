//! Assertions that stay on in release builds.
//!
//! A member that breaks one of its own invariants must stop, or it could silently lose data. These assertions are only
//! for bugs in this crate. A bad file, message or setting must produce a [`crate::Error`] instead.

/// Like [`assert!`], but the panic message also tells the operator what to do.
macro_rules! invariant {
    ($holds:expr, $($what:tt)+) => {
        assert!(
            $holds,
            "{}. This is a bug in the raft core, and the member stops to protect its data. Start it again. If it stops \
             again, replace it or restore it from a snapshot, and report this message.",
            format_args!($($what)+)
        )
    };
}

#[cfg(test)]
pub(crate) mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    /// Checks that the call panics with a message that contains `expected` and tells the operator what to do.
    pub(crate) fn check_panics(call: impl FnOnce(), expected: &str) {
        let panic = catch_unwind(AssertUnwindSafe(call)).expect_err(expected);
        let text = panic.downcast_ref::<String>().unwrap();
        assert!(
            text.contains(expected) && text.contains("Start it again."),
            "{text}"
        );
    }
}
