//! Runs libFuzzer on one target, chosen at build time by `FUZZ_TARGET`.
//!
//! libFuzzer scans all coverage counters after each input, which can take longer than the parser under test. Fixing the
//! target at build time lets the linker drop the other targets' counters.

#![no_main]

const TARGET: Option<fuzz::Target> = match option_env!("FUZZ_TARGET") {
    Some(name) => find(name, fuzz::TARGETS),
    None => None,
};

const fn find(wanted: &str, targets: &[(&str, fuzz::Target)]) -> Option<fuzz::Target> {
    match targets {
        // `==` on strings is not available in a const context.
        [(name, target), ..] if name.eq_ignore_ascii_case(wanted) => Some(*target),
        [_, rest @ ..] => find(wanted, rest),
        [] => None,
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET.expect("FUZZ_TARGET names a target")(data));
