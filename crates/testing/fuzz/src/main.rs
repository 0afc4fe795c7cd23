//! Runs libFuzzer on the target that `FUZZ_TARGET` names during the build.
//!
//! libFuzzer reads all coverage counters after each input, which can take longer than a parser. With a constant target, the
//! linker drops the counters of the others.

#![no_main]

const TARGET: Option<fuzz::Target> = match option_env!("FUZZ_TARGET") {
    Some(name) => find(name, fuzz::TARGETS),
    None => None,
};

const fn find(wanted: &str, targets: &[(&str, fuzz::Target)]) -> Option<fuzz::Target> {
    match targets {
        // A constant cannot use `==` on strings.
        [(name, target), ..] if name.eq_ignore_ascii_case(wanted) => Some(*target),
        [_, rest @ ..] => find(wanted, rest),
        [] => None,
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET.expect("FUZZ_TARGET names a target")(data));
