#!/bin/sh
# Wraps rustc for `cargo xtask fuzz`, and adds coverage counters to the crates of the workspace. Dependencies get none,
# because libFuzzer reads all counters after each input.
case "$CARGO_CRATE_NAME" in
"" | build_script_* | disk) exec "$@" ;;
esac
exec "$@" -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares
