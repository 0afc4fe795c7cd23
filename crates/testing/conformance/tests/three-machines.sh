# Sets the scene for the runbooks in docs/, whose hidden blocks source this file. It imitates the production layout on
# one machine: the members m1 to m3 at 10.0.0.1 to 10.0.0.3, with mTLS, /etc/default/etcd and /var/lib/etcd.
#
# Each "machine" is a private /etc and /var/lib. `on m2` moves the shell to a machine, and small functions stand in for
# systemctl and journalctl. packaging/try-containers repeats the main procedures under the real systemd.

# The mounts below must never reach a real machine. In the namespaces of docs.rs, the shell's parent is process 1.
if [ "$PPID" != 1 ]; then
    echo "this page needs namespaces of its own: permit 'unshare --map-root-user --net'" >&2
    exit 1
fi
scene=$PWD

# Installs the member mN at 10.0.0.N without starting it.
machine() { # N [SETTING...]
    local etc=$scene/machines/m$1/etc address=10.0.0.$1
    ip address add "$address/32" dev lo
    mkdir -p "$etc"/{default,etcd,systemd/system} "$etc/../lib/etcd"
    chmod 700 "$etc/../lib/etcd"
    cp -a /etc/alternatives "$etc/" 2>/dev/null || true
    printf '%s:x:0:0::/:/bin/sh\n' root etcd >"$etc/passwd"
    printf '%s:x:0:\n' root etcd >"$etc/group"
    cp "$REPOSITORY/packaging/etcd.service" "$etc/systemd/system/"
    mainstay certs add --dir "$scene/certs" --member "m$1=$address" >/dev/null
    cp "$scene/certs/m$1"/* "$etc/etcd/"
    # On a shared interface, members connect from addresses that are not in their certificates, so that check is off.
    printf '%s\n' "ETCD_NAME=m$1" ETCD_INITIAL_CLUSTER_TOKEN=production \
        ETCD_INITIAL_CLUSTER=m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380 \
        ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS="https://$address:2380" \
        ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS="https://$address:2379" "ETCD_LISTEN_METRICS_URLS=http://$address:2381" \
        ETCD_{,PEER_}CERT_FILE=/etc/etcd/member.crt ETCD_{,PEER_}KEY_FILE=/etc/etcd/member.key \
        ETCD_{,PEER_}TRUSTED_CA_FILE=/etc/etcd/ca.crt ETCD_{,PEER_}CLIENT_CERT_AUTH=true \
        ETCD_PEER_CERT_ALLOWED_CN=mainstay-member ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION=true "${@:2}" >"$etc/default/etcd"
}

on() { # MACHINE
    here=$scene/machines/$1
    mount --bind "$here/etc" /etc
    mount --bind "$here/lib" /var/lib
}

# Unlike the real command, `start` never waits for the member to become ready.
systemctl() { # start|stop|restart|enable|disable ...
    if [[ $1 =~ stop|restart|disable && -e $here/pid ]]; then
        kill "$(<"$here/pid")" 2>/dev/null || true
        wait "$(<"$here/pid")" || true
        rm "$here/pid"
    fi
    if [[ $1 =~ start|enable && ! -e $here/pid ]]; then
        # shellcheck disable=SC2046
        unshare --mount env -i PATH="$PATH" ETCD_DATA_DIR=/var/lib/etcd $(</etc/default/etcd) \
            mainstay server >>"$here/log" 2>&1 &
        echo $! >"$here/pid"
        # The member must have its own view of the mounts before the shell moves to another machine.
        while [ "$(readlink /proc/$!/ns/mnt)" = "$(readlink /proc/self/ns/mnt)" ]; do sleep 0.01; done
    fi
}

journalctl() { cat "$here/log"; }

eventually() { until "$@"; do sleep 0.2; done; }

# Answers prompts as a reader would: that of `rejoin` with the cluster ID in its plan, and others with the variable `typed`.
answer_prompts() {
    mainstay() {
        if [[ $1 = rejoin ]]; then
            command mainstay "$@" <<<"$(command mainstay rejoin --dry-run "${@:2}" | sed -n 's/.*--confirm=//p')"
        elif [[ -n ${typed-} ]]; then
            command mainstay "$@" <<<"$typed"
        else
            command mainstay "$@"
        fi
    }
}

has_voters() { # COUNT
    [ "$(etcdctl member list | grep -c ', started, .*false$')" = "$1" ] && etcdctl endpoint health --cluster
}

# Starts m1 to m3, writes the key `greeting`, and leaves the shell on m1 with the variables of an administrator.
three_machines() { # [SETTING...]
    local n
    mainstay certs create --member m1=10.0.0.1,m2=10.0.0.2,m3=10.0.0.3 >/dev/null
    for n in 1 2 3; do machine $n "$@"; done
    for n in 3 2 1; do on m$n && systemctl start etcd; done
    export ETCDCTL_ENDPOINTS=https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379
    export ETCDCTL_CACERT=$scene/certs/ca.crt
    export ETCDCTL_CERT=$scene/certs/root/client.crt ETCDCTL_KEY=$scene/certs/root/client.key
    eventually has_voters 3
    etcdctl put greeting hello
}
