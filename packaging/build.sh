# shellcheck shell=bash
# Compiles the static binary, and packs it as an archive, a Debian package, and the files of the image.

compression=9
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}

# The command is `cargo install`, so each release also tries that way of installation.
compile() { # ARCH
    step "compile for $1"
    local target flags
    target=$(cpu "$1")-unknown-linux-gnu
    dpkg --compare-versions "$(glibc_version "$1")" ge 2.34 || fail "a static binary needs glibc 2.34 or newer for DNS"
    [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target"
    flags="-C target-feature=+crt-static -C linker=$(cpu "$1")-linux-gnu-gcc"
    RUSTFLAGS="$flags --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo" \
        MAINSTAY_GIT_SHA=${MAINSTAY_GIT_SHA:-$(git describe --always --dirty --exclude='*' || echo 'Not provided')} \
        cargo install --locked --force --path crates/programs/mainstay --target "$target" \
        --profile "${DIST_PROFILE:-release}" --root "$out/cargo/$1"
}

glibc_version() { # ARCH
    local package=libc6-dev:$1
    [ "$1" = "$native" ] || package=libc6-dev-$1-cross
    dpkg-query -Wf '${Version}' "$package" | sed 's/cross.*//'
}

pack() { # ARCH BINARY
    step "pack for $1"
    local name=mainstay-$version-linux-$1 strip=strip
    local files=$work/$name
    [ "$1" = "$native" ] || strip=$(cpu "$1")-linux-gnu-strip
    mkdir -p "$out" "$files"/{completions,systemd}
    # The symbols stay, for backtraces and profilers.
    $strip --strip-debug -o "$files/mainstay" "$2"
    link_names "$files"
    $(emulator "$1") "$files/mainstay" man "$files/man"
    for shell in bash fish zsh; do
        $(emulator "$1") "$files/mainstay" completion $shell >"$files/completions/mainstay.$shell"
    done
    install -m 644 LICENSE CHANGELOG.md "$files"
    install -m 644 packaging/etcd.{service,sysusers} "$files/systemd"
    licences "$1" >"$files/THIRD-PARTY"
    tar -C "$work" --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
        gzip -n -$compression >"$out/$name.tar.gz"
    pack_image "$1" "$files"
    pack_debian "$1" "$files"
}

link_names() { # DIRECTORY
    local name
    for name in etcd etcdctl etcdutl; do ln -s mainstay "$1/$name"; done
}

# Prints the licences and notices of all code in the binary.
licences() { # ARCH
    local target name licence manifest file
    target=$(cpu "$1")-unknown-linux-gnu
    cat <<END
The binary contains the standard library of Rust (MIT OR Apache-2.0), the runtime library of GCC (GPL-3.0 with the
GCC Runtime Library Exception), and the following libraries.

======== GNU C Library $(glibc_version "$1"): LGPL-2.1-or-later

Its source is the package glibc of this version in Debian or Ubuntu. To link Mainstay with a changed library, install
that library and run 'packaging/dist build' in the sources of Mainstay.

END
    cat /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1
    cargo tree --locked --quiet --package mainstay --target "$target" --edges normal,no-proc-macro --prefix none >"$work/crates"
    cargo metadata --locked --quiet --format-version 1 --filter-platform "$target" |
        jq -r --rawfile used "$work/crates" '.packages[] | select(.source) | "\(.name) v\(.version)" as $name
            | select($used | contains("\n\($name)")) | [$name, .license, .manifest_path] | @tsv' |
        while IFS=$'\t' read -r name licence manifest; do
            printf '\n======== %s: %s\n\n' "$name" "$licence"
            find "${manifest%/*}" -type f -regextype egrep -iregex '.*/([a-z]+-)?(licen[cs]e|copying|copyright|notice)[^/]*' |
                sort | while read -r file; do cat "$file"; done
        done
}

pack_image() { # ARCH FILES
    local root=$out/image/$1
    rm -rf "$root"
    install -D -t "$root/usr/local/bin" "$2/mainstay"
    link_names "$root/usr/local/bin"
    install -D -m 644 -t "$root/usr/share/doc/mainstay" "$2"/{LICENSE,THIRD-PARTY}
    install -D -m 644 -t "$root/usr/share/doc/ca-certificates" /usr/share/doc/ca-certificates/copyright
    install -d "$root"/{etc/ssl/certs,var/etcd,var/lib/etcd}
    install -d -m 1777 "$root/tmp"
    # /etc/ssl/certs would include the private authorities of this machine.
    awk 1 /usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
}

pack_debian() { # ARCH FILES
    local root=$work/debian-$1 debian_version=${version/-/\~}
    local share=$root/usr/share
    local maintainer=${DIST_MAINTAINER:-$(git log -1 --format='%an <%ae>' || echo 'Unknown <unknown@example.invalid>')}
    install -D -t "$root/usr/bin" "$2/mainstay"
    install -D -m 644 -t "$share/man/man1" "$2"/man/*
    install -D -m 644 "$2/completions/mainstay.bash" "$share/bash-completion/completions/mainstay"
    install -D -m 644 "$2/completions/mainstay.fish" "$share/fish/vendor_completions.d/mainstay.fish"
    install -D -m 644 "$2/completions/mainstay.zsh" "$share/zsh/vendor-completions/_mainstay"
    install -D -m 644 packaging/etcd.sysusers "$root/usr/lib/sysusers.d/mainstay.conf"
    install -D -m 644 packaging/debian/mainstay.conf "$share/mainstay/mainstay.conf"
    install -D -m 644 packaging/debian/lintian-overrides "$share/lintian/overrides/mainstay"
    install -D -m 644 -t "$share/doc/mainstay" packaging/debian/copyright "$2"/{CHANGELOG.md,THIRD-PARTY}
    install -d "$root/usr/lib/systemd/system"
    sed 's#/usr/local/bin/#/usr/bin/#' packaging/etcd.service packaging/debian/unit-additions \
        >"$root/usr/lib/systemd/system/mainstay.service"
    printf 'mainstay (%s) stable; urgency=medium\n\n  * See CHANGELOG.md.gz.\n\n -- %s  %s\n' \
        "$debian_version" "$maintainer" "$(date -Rud "@$SOURCE_DATE_EPOCH")" >"$share/doc/mainstay/changelog"
    gzip -9n "$share"/man/man1/* "$share"/doc/mainstay/{changelog,CHANGELOG.md,THIRD-PARTY}
    install -D -t "$root/DEBIAN" packaging/debian/{postinst,prerm,postrm}
    (cd "$root" && find usr -type f | sort | xargs md5sum >DEBIAN/md5sums)
    cat packaging/debian/control - >"$root/DEBIAN/control" <<END
Version: $debian_version
Architecture: $1
Maintainer: $maintainer
Installed-Size: $(du -sk --apparent-size "$root/usr" | cut -f1)
Built-Using: glibc (= $(glibc_version "$1"))
END
    dpkg-deb --root-owner-group -Zgzip -z$compression --build "$root" "$out/mainstay_${version}_$1.deb" >/dev/null
}

write_checksums() {
    (cd "$out" && sha256sum "mainstay-$version-linux-"*.tar.gz "mainstay_${version}_"*.deb >SHA256SUMS)
}
