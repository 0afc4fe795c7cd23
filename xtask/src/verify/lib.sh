# shellcheck shell=bash
# The functions that the scripts in table.rs can use. They also get these variables:
#
#   MAINSTAY_BIN     the server to test
#   MAINSTAY_PEERS   the directory of etcd and the other Go programs
#   PROFILE, BUILT   the Cargo profile of that server, and the directory of the programs that were built with it
#   TARGET           Cargo's target directory
set -euo pipefail
export PATH=${TARGET:-}/peers/kubernetes:$PATH:/usr/sbin:${TARGET:-}/tools/bin:${TARGET:-}/tools/prometheus/usr/bin

xtask() { "$XTASK" "$@"; }

# Runs a suite on etcd instead of Mainstay.
on_etcd() { xtask suites --etcd "$MAINSTAY_PEERS/3.7/etcd" "$@"; }

# A member's own background threads have the lowest normal priority, so a mere `nice` would starve them.
idle_words() { if chrt --idle 0 true 2>/dev/null; then echo chrt --idle 0; else echo nice -n 19; fi; }

# Runs a program with only the processor time that nothing else wants.
idle() { $(idle_words) "$@"; }

# Like `idle xtask interop`, but Cargo itself keeps its priority, because other steps wait for its lock.
idle_tests() {
    env "CARGO_TARGET_$(rustc --print host-tuple | tr a-z- A-Z_)_RUNNER=$(idle_words)" "$XTASK" interop "$@"
}

as_root() { if [ "$EUID" = 0 ]; then "$@"; else sudo -n --preserve-env env "PATH=$PATH" "$@"; fi; }

apt_get() { as_root timeout 900 env DEBIAN_FRONTEND=noninteractive apt-get -qq "$@"; }

# Installs Debian packages, unless the program is there already.
need() { # PROGRAM PACKAGE...
    command -v "$1" >/dev/null && return
    apt_get update
    apt_get install --no-install-recommends "${@:2}"
}

# Installs a package from conda-forge, for programs that Debian doesn't have.
conda_create() { # PREFIX PACKAGE
    local installer
    installer=$(type -P micromamba mamba conda | sed -n 1p) || true
    if [ -z "$installer" ]; then
        echo "$2 is missing. Install it, or install micromamba so that we can get it from conda-forge." >&2
        return 1
    fi
    timeout 900 "$installer" create --quiet --yes --prefix "$1" --override-channels -c conda-forge "$2"
}

# Puts a program from conda-forge on PATH, unless it is there already.
need_conda() { # PROGRAM PACKAGE
    local prefix=$TARGET/tools/env/$1
    command -v "$1" >/dev/null && return
    rm -rf "$prefix"
    conda_create "$prefix" "$2"
    # Only the program itself is linked, so that the dependencies of its package never end up on PATH.
    mkdir -p "$TARGET/tools/bin"
    ln -sf "$prefix/bin/$1" "$TARGET/tools/bin/$1"
    command -v "$1" >/dev/null || { echo "The package $2 has no program named $1." >&2 && return 1; }
}

# Puts prometheus and promtool on PATH. Installing Debian's package would start a service, so we only unpack it.
need_prometheus() {
    local root=$TARGET/tools/prometheus package
    type -P prometheus promtool >/dev/null && return
    apt_get update
    mkdir -p "$root"
    # Newer distributions have a separate package for promtool.
    (cd "$root" && timeout 900 apt-get -qq download '^prom(etheus|tool)$')
    for package in "$root"/*.deb; do dpkg-deb --extract "$package" "$root"; done
}

# Builds Go programs into $MAINSTAY_PEERS. That can wait, because .ci/run does it while other tests are running.
build_peers() { idle "$XTASK" peers "$@"; }

# Builds an earlier version from our history, as $TARGET/tools/mainstay-VERSION.
build_release() { # VERSION
    local binary=$TARGET/tools/mainstay-$1 tree=$TARGET/tools/source-$1
    [ -x "$binary" ] && return
    mkdir -p "$tree"
    git archive "$(git rev-parse ":/^release: version $1")" | tar -xC "$tree"
    (cd "$tree" && cargo build --release --locked --bin mainstay --target-dir target)
    mv "$tree/target/release/mainstay" "$binary"
    rm -rf "$tree"
}
