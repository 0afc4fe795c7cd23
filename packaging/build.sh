# shellcheck shell=bash
# Compiles the static binary, and packs it as an archive, a Debian package, an SBOM, and the files of the image.

compression=9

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
        --profile "${DIST_PROFILE:-dist}" --root "$out/cargo/$1"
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
    crates "$1" >"$work/crates.json"
    licences "$1" >"$files/THIRD-PARTY"
    sbom "$1" >"$out/$name.cdx.json"
    tar -C "$work" --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
        gzip -n -$compression >"$out/$name.tar.gz"
    pack_image "$1" "$files"
    pack_debian "$1" "$files"
}

link_names() { # DIRECTORY
    local name
    for name in etcd etcdctl etcdutl; do ln -s mainstay "$1/$name"; done
}

# Prints the metadata of the third-party crates in the binary. Cargo.lock won't do, because it also lists the crates of
# tests, build scripts and other platforms.
crates() { # ARCH
    local target
    target=$(cpu "$1")-unknown-linux-gnu
    cargo tree --locked --quiet --package mainstay --target "$target" --edges normal,no-proc-macro --prefix none >"$work/tree"
    cargo metadata --locked --quiet --format-version 1 --filter-platform "$target" |
        jq --rawfile tree "$work/tree" '($tree | split("\n") | map(split(" ")[:2] | join(" "))) as $used
            | [.packages[] | select(.source and ("\(.name) v\(.version)" | IN($used[])))]'
}

# Prints a software bill of materials (SBOM) for the binary, in the CycloneDX format.
sbom() { # ARCH
    jq --arg version "$version" --arg arch "$1" --arg glibc "$(glibc_version "$1")" \
        --arg rust "$(rustc --version | cut -d' ' -f2)" --arg os "$(sed -n 's/^ID=//p' /etc/os-release)" '
        def component($name; $version; $purl; $licence):
            {type: "library", name: $name, version: $version, purl: $purl, licenses: [{expression: $licence}]};
        {
            bomFormat: "CycloneDX", specVersion: "1.5", version: 1,
            metadata: {
                timestamp: (env.SOURCE_DATE_EPOCH | tonumber | todate),
                component: (component("mainstay"; $version; "pkg:generic/mainstay@\($version)"; "Apache-2.0")
                    | .type = "application")
            },
            components: [
                component("glibc"; $glibc; "pkg:deb/\($os)/glibc@\($glibc | @uri)?arch=\($arch)"; "LGPL-2.1-or-later"),
                component("rust-std"; $rust; "pkg:generic/rust-std@\($rust)"; "MIT OR Apache-2.0"),
                # Older crates separate alternative licences with a slash.
                (.[] | component(.name; .version; "pkg:cargo/\(.name)@\(.version | @uri)";
                    .license // "NOASSERTION" | gsub(" ?/ ?"; " OR ")))
            ]
        }' "$work/crates.json"
}

# Prints the licences and notices of all code in the binary.
licences() { # ARCH
    local name licence manifest file
    cat <<END
The binary contains the standard library of Rust (MIT OR Apache-2.0), the runtime library of GCC (GPL-3.0 with the
GCC Runtime Library Exception), and the following libraries.

======== GNU C Library $(glibc_version "$1"): LGPL-2.1-or-later

Its source is the package glibc of this version in Debian or Ubuntu. To link Mainstay with a changed library, install
that library and run 'packaging/dist build' in the sources of Mainstay.

END
    cat /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1
    jq -r '.[] | ["\(.name) v\(.version)", .license, .manifest_path] | @tsv' "$work/crates.json" |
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
    install -d "$root"/{etc/ssl/certs,var/etcd}
    # A new volume inherits the permissions of its mount point, so these let the container run as any user.
    install -d -m 1777 "$root"/{tmp,var/lib/etcd,var/backups/etcd}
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
    (cd "$out" && sha256sum "mainstay-$version-linux-"*.{tar.gz,cdx.json} "mainstay_${version}_"*.deb >SHA256SUMS)
}
