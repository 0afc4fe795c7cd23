# shellcheck shell=bash
# Tries the archives, the image and the files of the Debian package. Never installs anything on this machine.

try_all() { # ARCH...
    local arch
    for arch; do
        try_archive "$arch"
        try_package_files "$arch"
        lintian --fail-on error,warning "$out/mainstay_${version}_$arch.deb"
    done
    if [ ! -d "$out/debian" ]; then
        step "download Debian 13, which has etcd 3.5"
        rm -rf --one-file-system "$out/debian.new"
        # shellcheck disable=SC2016
        mmdebstrap --quiet --variant=apt --include=systemd-sysv,dbus,sudo,adduser,curl,uuid-runtime \
            --customize-hook='chroot "$1" sh -c "cd /srv && apt-get -qq download etcd-server"' \
            trixie "$out/debian.new" ${DIST_MIRROR:+"$DIST_MIRROR"}
        mv "$out/debian.new" "$out/debian"
    fi
    try_moved_directory "$@"
    # The mounts, addresses and processes of the remaining tests end with these namespaces.
    unshare --net --mount-proc --pid --fork --kill-child packaging/try-containers "$work" "$@"
}

# Repeats a command until it succeeds, for up to two minutes.
eventually() {
    local end=$((SECONDS + 120))
    until "$@" >"$work/last" 2>&1; do
        [ $SECONDS -lt $end ] || fail "$* does not succeed: $(tail "$work/last" "$work"/*.log)"
        sleep 0.2
    done
}

expect() { # TEXT COMMAND...
    local output
    output=$("${@:2}") || fail "${*:2} has failed: $output"
    [[ $output = *"$1"* ]] || fail "${*:2} printed '$output' instead of '$1'"
}

unpacked() { echo "$work/unpacked/mainstay-$version-linux-$1"; }

# Starts a server, expects the key of its last visit, writes the next one, and ends the server by a signal. Unix sockets
# need no free port.
visit() { # DIRECTORY SIGNAL SERVER...
    local ctl=("$(unpacked "$native")/etcdctl" --endpoints=unix://client:0 --command-timeout=60s) pid visits
    mkdir -p "$1"
    pushd "$1" >/dev/null || exit
    "${@:3}" --data-dir=data --listen-client-urls=unix://client:0 --advertise-client-urls=unix://client:0 \
        --listen-peer-urls=unix://peer:0 2>"$work/server.log" &
    pid=$!
    eventually "${ctl[@]}" get visits
    visits=$(cat visits 2>/dev/null || true)
    [ "$("${ctl[@]}" get visits --print-value-only)" = "$visits" ] || fail "${*:3} does not have the last write"
    expect OK "${ctl[@]}" put visits $((visits + 1))
    echo $((visits + 1)) >visits
    { kill "-$2" $pid && wait $pid; } 2>/dev/null || true
    popd >/dev/null || exit
}

# shellcheck disable=SC2046
try_archive() { # ARCH
    step "the archive for $1"
    local files
    files=$(unpacked "$1")
    (cd "$out" && sha256sum --quiet --check SHA256SUMS)
    mkdir -p "$work/unpacked"
    tar -C "$work/unpacked" -xf "$out/${files##*/}.tar.gz"
    [ -d "$(unpacked "$native")" ] || tar -C "$work/unpacked" -xf "$out/mainstay-$version-linux-$native.tar.gz"
    expect "Mainstay Version: $version" $(emulator "$1") "$files/etcd" --version
    visit "$work/data-$1" KILL $(emulator "$1") "$files/etcd"
    visit "$work/data-$1" TERM $(emulator "$1") "$files/etcd"
    $(emulator "$1") "$files/etcdutl" check "$work/data-$1/data" >/dev/null
    grep -q '^======== rustls v' "$files/THIRD-PARTY"
    # The SBOM lists what is linked into the binary, and not what only tests use.
    jq -e '[.components[].purl] | any(startswith("pkg:cargo/rustls@")) and all(contains("/libfuzzer-sys@") | not)' \
        "$out/${files##*/}.cdx.json" >/dev/null || fail "the SBOM lists the wrong crates"
}

try_package_files() { # ARCH
    step "the files of the Debian package for $1"
    local root=$work/extracted-$1
    dpkg-deb --extract "$out/mainstay_${version}_$1.deb" "$root"
    cmp "$root/usr/bin/mainstay" "$(unpacked "$1")/mainstay"
    expect 'data\-dir' zcat "$root/usr/share/man/man1/mainstay-server.1.gz"
    expect '<key> [value]' zcat "$root/usr/share/man/man1/mainstay-ctl-put.1.gz"
    expect _mainstay bash -c ". '$root/usr/share/bash-completion/completions/mainstay' && complete -p mainstay"
}

# shellcheck disable=SC2046
try_moved_directory() { # ARCH...
    step "one data directory for all architectures and etcd"
    local arch
    dpkg-deb --extract "$out"/debian/srv/etcd-server_*.deb "$work/etcd"
    for arch; do
        visit "$work/moved" KILL "$work/etcd/usr/bin/etcd"
        visit "$work/moved" KILL $(emulator "$arch") "$(unpacked "$arch")/etcd"
    done
    for arch; do
        visit "$work/moved" TERM $(emulator "$arch") "$(unpacked "$arch")/etcd"
    done
    visit "$work/moved" TERM "$work/etcd/usr/bin/etcd"
}
