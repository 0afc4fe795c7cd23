# shellcheck shell=bash
# Functions of the scripts in this directory, which run in the root of the repository.

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
out=$(realpath -m "${DIST_DIR:-target/dist}")
case $(uname -m) in aarch64) native=arm64 ;; *) native=amd64 ;; esac
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
umask 022

step() { printf '==> %s (%s s)\n' "$1" "$SECONDS"; }
fail() { echo "error: $*" >&2; exit 1; }

# Prints the name of an architecture for compilers and QEMU.
cpu() {
    case $1 in amd64) echo x86_64 ;; arm64) echo aarch64 ;; *) fail "unknown architecture $1: use amd64 or arm64" ;; esac
}

# Prints the command that runs programs of an architecture, if they need one.
emulator() { [ "$1" = "$native" ] || echo "qemu-$(cpu "$1")"; }

# Fails unless these Debian packages are installed.
need() {
    local package missing=()
    for package; do
        [[ $(dpkg-query -Wf '${Status}' "$package" 2>/dev/null) = *' installed' ]] || missing+=("$package")
    done
    [ ${#missing[@]} = 0 ] ||
        fail "tools are missing. On Debian 12 or newer: apt-get install --no-install-recommends ${missing[*]}"
}
