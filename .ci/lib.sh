# shellcheck shell=bash
# The settings and helpers of .ci/run and .ci/full.
set -euo pipefail
cd "$(dirname "$0")/.."
export CARGO_INCREMENTAL=0               # A build from scratch never uses the incremental data, which takes gigabytes.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=1 # One unit per crate takes the least CPU time in total.

step() { printf '\n==> %s (%s s)\n' "$1" "$SECONDS"; }

# Installs Debian packages, unless the program is there already.
need() { # PROGRAM PACKAGE...
    command -v "$1" >/dev/null && return
    shift
    local apt=(timeout 300 env DEBIAN_FRONTEND=noninteractive apt-get -qq)
    [ "$EUID" = 0 ] || apt=(sudo -n "${apt[@]}")
    "${apt[@]}" update >/dev/null
    "${apt[@]}" install --no-install-recommends "$@" >/dev/null
}
