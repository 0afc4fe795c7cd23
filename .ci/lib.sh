# shellcheck shell=bash
# The settings and helpers of .ci/run and .ci/full.
set -euo pipefail
cd "$(dirname "$0")/.."
export CARGO_INCREMENTAL=0               # A build from scratch never uses the incremental data, which takes gigabytes.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=1 # One unit per crate takes the least CPU time in total.

step() { printf '\n==> %s (%s s)\n' "$1" "$SECONDS"; }

# Starts a program in the background. There can be one such job at a time, and it is stopped if the script ends early.
start_job() { # TITLE PROGRAM ARGUMENT...
    job_title=$1 job_log=$(mktemp)
    shift
    set -m # The job gets its own process group, so that we can stop its children too.
    "$@" </dev/null >"$job_log" 2>&1 &
    job=$!
    set +m
    trap 'kill -- "-$job" 2>/dev/null || true; rm -f "$job_log"' EXIT
}

# Waits for the job, prints its output as a step of its own, and fails if the job has failed.
finish_job() {
    local status=0
    step "$job_title, begun in the background"
    wait "$job" || status=$?
    trap - EXIT
    cat "$job_log"
    rm "$job_log"
    return "$status"
}

# Installs Debian packages, unless the program is there already.
need() { # PROGRAM PACKAGE...
    command -v "$1" >/dev/null && return
    shift
    local apt=(timeout 300 env DEBIAN_FRONTEND=noninteractive apt-get -qq)
    [ "$EUID" = 0 ] || apt=(sudo -n "${apt[@]}")
    "${apt[@]}" update >/dev/null
    "${apt[@]}" install --no-install-recommends "$@" >/dev/null
}

# Installs PostgreSQL unless it is there already. Debian keeps the server's programs outside of PATH.
need_postgres() {
    [ -n "${MAINSTAY_POSTGRES_BIN:-}" ] || compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || need initdb postgresql
}

# Installs a package from conda-forge into target/tools, for programs that Debian doesn't have, and puts it on PATH.
need_conda() { # PROGRAM PACKAGE
    local tools installer
    tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools")
    [[ :$PATH: == *":$tools/bin:"* ]] || export PATH=$PATH:$tools/bin
    command -v "$1" >/dev/null && return
    installer=$(type -P micromamba mamba conda | sed -n 1p) || true
    if [ -z "$installer" ]; then
        echo "$1 is missing. Install it, or install micromamba so that this script can get it from conda-forge." >&2
        return 1
    fi
    # Only the program itself is linked, so that the dependencies of its package never end up on PATH.
    rm -rf "${tools:?}/env/$1"
    timeout 600 "$installer" create --quiet --yes --prefix "$tools/env/$1" --override-channels -c conda-forge "$2" >/dev/null
    mkdir -p "$tools/bin"
    ln -sf "$tools/env/$1/bin/$1" "$tools/bin/$1"
    command -v "$1" >/dev/null || { echo "The package $2 has no program named $1." >&2 && return 1; }
}

# Puts prometheus and promtool on PATH. Installing Debian's package would start a service, so we only unpack it.
need_prometheus() {
    local root package update=(apt-get -qq update)
    root=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/prometheus")
    export PATH=$PATH:$root/usr/bin
    type -P prometheus promtool >/dev/null && return
    [ "$EUID" = 0 ] || update=(sudo -n "${update[@]}")
    timeout 300 "${update[@]}" >/dev/null
    mkdir -p "$root"
    # Newer distributions have a separate package for promtool.
    (cd "$root" && timeout 300 apt-get -qq download '^prom(etheus|tool)$')
    for package in "$root"/*.deb; do dpkg-deb --extract "$package" "$root"; done
}
