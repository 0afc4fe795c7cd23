//! The examples shown in `--help`, keyed by command name. The empty name stands for `etcdctl` itself.

/// Examples for the name `mainstay`, which take precedence over those below.
pub(crate) const OWN_EXAMPLES: &[(&str, &str)] = &[
    (
        "status",
        "  etcdctl status
  etcdctl status --context=production -w json

The exit code is 0 if the cluster is healthy, 7 if it is degraded, and 1 if it is unavailable.",
    ),
    (
        "history",
        "  etcdctl history app/config                      # who changed or deleted this key?
  etcdctl history app/ --prefix --deleted --since=2d
  etcdctl history \"\" --prefix --since=10m -w json

Changes from before the last compaction come from the backups. With --backup-target, this also works when the \
cluster is gone. Secrets are masked, as in the console.",
    ),
    (
        "undo",
        "  etcdctl undo app/config                     # brings back this one deleted key
  etcdctl undo app/db --before-change=app/db  # undoes the last change to this key
  etcdctl undo app/ --prefix                  # undoes the last deletion under app/
  etcdctl undo app/ --prefix --at=\"10m ago\"   # also puts back overwritten values
  etcdctl undo --namespace=shop               # restores a deleted Kubernetes namespace

The old values come from the cluster's history or, once that is compacted, from its backups. \
Keys that were created in the meantime stay, and keys whose lease has ended are skipped.",
    ),
    (
        "ls",
        "  etcdctl ls
  etcdctl ls app/ --recursive -w json",
    ),
    (
        "export",
        "  etcdctl export app/ --prefix app.yaml
  etcdctl export app/ --prefix | jq -r '.keys[].key'

Keys with a lease are left out.",
    ),
    (
        "import",
        "  etcdctl import app.yaml
  etcdctl export app/ --prefix | etcdctl import - --to=staging/app/ --yes

The file is JSON or YAML with this structure. Binary data goes into key_base64 or value_base64.

  prefix: app/
  keys:
    - key: app/greeting
      value: hello",
    ),
    (
        "context set",
        "  etcdctl context set production --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --user=root
  etcdctl status --context=production
  etcdctl context use production

Contexts are saved in ~/.config/mainstay/contexts.json, without passwords.",
    ),
    (
        "put",
        "  etcdctl put greeting hello
  etcdctl put config < config.json   # reads the value from the file
  etcdctl put maintenance on --ttl=15m
  etcdctl put -- temperature -5      # after --, a value may begin with a dash",
    ),
    (
        "lock",
        "  mainstay lock backup                        # holds the lock until Ctrl-C
  mainstay lock backup -- ./backup.sh --all   # holds it while the command runs
  mainstay lock backup --wait-timeout=5s -- ./backup.sh   # gives up if it is taken

The command gets a fencing token in MAINSTAY_FENCING_TOKEN. If the lock is lost, 'mainstay lock' \
stops the command and exits with code 75. Otherwise it exits with the command's code.",
    ),
    (
        "elect",
        "  etcdctl elect scheduler -- ./scheduler   # runs the command while this host leads
  etcdctl elect scheduler --listen         # prints each leader

The command gets a fencing token in MAINSTAY_FENCING_TOKEN. If the leadership is lost, the command is \
stopped and the exit code is 75.",
    ),
];

pub(crate) const EXAMPLES: &[(&str, &str)] = &[
    (
        "",
        "  etcdctl put greeting hello
  etcdctl get greeting
  etcdctl get app/ --prefix -w json
  etcdctl --endpoints=https://10.0.0.1:2379 --cacert=ca.crt endpoint status -w table

You can also set each global option in the environment, such as ETCDCTL_ENDPOINTS for --endpoints.",
    ),
    (
        "get",
        "  etcdctl get greeting
  etcdctl get greeting --rev=4               # as it was at revision 4
  etcdctl get app/ --prefix --keys-only      # the names of all keys that begin with app/
  etcdctl get a c                            # all keys from a up to but not including c",
    ),
    (
        "put",
        "  etcdctl put greeting hello
  etcdctl put config < config.json           # reads the value from the file
  etcdctl put session alive --lease=694d8257f92a1c05
  etcdctl put -- temperature -5              # after --, a value may begin with a dash",
    ),
    (
        "del",
        "  etcdctl del greeting
  etcdctl del app/ --prefix                  # all keys that begin with app/
  etcdctl del a c --range                    # all keys from a up to but not including c",
    ),
    (
        "txn",
        "  etcdctl txn <<'END'
  value(\"greeting\") = \"hello\"

  put greeting bye

  get greeting

END

A transaction has three parts, each ended by an empty line: the comparisons, the requests to run if
all comparisons are true, and the requests to run otherwise. You can compare a key's value, version,
create, mod or lease, using =, !=, < or >.",
    ),
    (
        "watch",
        "  etcdctl watch app/ --prefix
  etcdctl watch app/ --prefix --rev=4        # first replays the changes from revision 4 on
  etcdctl watch greeting -- sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_VALUE'

The values of these variables include double quotes, as in \"PUT\" or \"DELETE\".",
    ),
    (
        "lease grant",
        "  etcdctl lease grant 60                     # creates a 60-second lease and prints its ID
  etcdctl put session alive --lease=694d8257f92a1c05
  etcdctl lease keep-alive 694d8257f92a1c05",
    ),
    (
        "lock",
        "  etcdctl lock backup                        # holds the lock until Ctrl-C
  etcdctl lock backup -- ./backup.sh --all   # holds it while the command runs",
    ),
    (
        "elect",
        "  etcdctl elect leader host1                 # stands for election, and leads until Ctrl-C
  etcdctl elect leader -l                    # prints each leader",
    ),
    (
        "downgrade enable",
        "  etcdctl downgrade validate 3.6
  etcdctl downgrade enable 3.6
  etcdctl endpoint status --cluster -w table # repeat until the storage version is 3.6.0",
    ),
    (
        "member add",
        "  etcdctl member add m4 --peer-urls=http://10.0.0.4:2380   # prints the settings for m4",
    ),
    (
        "member replace",
        "  etcdctl member replace m3 --peer-urls=http://10.0.0.4:2380   # then start the new member",
    ),
    (
        "snapshot save",
        "  etcdctl --endpoints=10.0.0.1:2379 snapshot save backup.db
  etcdutl snapshot status backup.db -w table
  etcdutl snapshot restore backup.db --data-dir=restored.etcd",
    ),
    (
        "console",
        "  etcdctl --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=root.crt --key=root.key console
  etcdctl console --port=8379                # for ssh -L 8379:127.0.0.1:8379",
    ),
    (
        "top",
        "  etcdctl top --interval=2s
  etcdctl top clients --window=1h --sort=bytes_out
  etcdctl top slow
  etcdctl top space --by=namespace",
    ),
    (
        "doctor",
        "  etcdctl doctor
  etcdctl doctor --explain=disk-sync
  etcdctl doctor --bundle=report.json
  etcdctl doctor --offline=/var/lib/etcd
  etcdctl doctor --preflight -- --config-file=/etc/etcd/etcd.yaml",
    ),
    (
        "migrate check",
        "  etcdctl migrate check                      # as root on a member's machine
  etcdctl migrate check --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --user=root
  etcdctl migrate check -- --config-file=/etc/etcd/etcd.yaml",
    ),
    (
        "recover",
        "  etcdctl recover --dry-run -- --config-file=/etc/etcd/etcd.yaml
  etcdctl recover --as=replacement --gone=m2,m3 --confirm=4f1c2a9be07d3311
  etcdctl recover --before=4021190 --backup-key-file=backup.key",
    ),
    (
        "rejoin",
        "  etcdctl rejoin
  etcdctl rejoin https://10.0.0.1:2379 --confirm=4f1c2a9be07d3311",
    ),
    (
        "repair",
        "  etcdctl repair
  etcdctl repair --backup-key-file=backup.key -- --config-file=/etc/etcd/etcd.yaml",
    ),
    (
        "backup now",
        "  etcdctl backup now --backup-target=file:///var/backups/etcd
  etcdctl backup now --backup-target=s3://bucket/prod --name=before-upgrade",
    ),
    (
        "journal create",
        "  etcdctl journal create --journal=postgres://mainstay@db1,db2/mainstay --journal-password-file=password",
    ),
    (
        "journal import",
        "  etcdctl journal import backup.db                         # with ETCD_JOURNAL set
  etcdctl journal import --from-endpoints=10.0.0.1:2379
  etcdctl journal import --replace --bump-revision=1000000000 backup.db",
    ),
    (
        "journal snapshot",
        "  etcdctl journal snapshot backup.db                         # with ETCD_JOURNAL set
  etcdctl journal snapshot --seal final.db                   # to move the cluster elsewhere",
    ),
    (
        "make-mirror",
        "  etcdctl make-mirror http://10.0.1.1:2379 --prefix=app/   # runs until Ctrl-C",
    ),
    (
        "user add",
        "  etcdctl user add app                       # asks for the password
  etcdctl user grant-role app reader",
    ),
    (
        "role grant-permission",
        "  etcdctl role grant-permission reader read app/ --prefix
  etcdctl role grant-permission writer readwrite greeting",
    ),
];

/// The examples of `etcdutl`.
pub(crate) const UTL_EXAMPLES: &[(&str, &str)] = &[
    (
        "",
        "  etcdutl snapshot status backup.db -w table
  etcdutl snapshot restore backup.db --data-dir=restored.etcd
  etcdutl check /var/lib/etcd
  etcdutl defrag --data-dir=/var/lib/etcd",
    ),
    ("check", "  etcdutl check /var/lib/etcd"),
    (
        "inspect",
        "  etcdutl inspect /var/lib/etcd/before-20260314092653 --save=copy.db",
    ),
    (
        "snapshot restore",
        "  etcdutl snapshot restore backup.db --data-dir=restored.etcd

  For a cluster, restore the same file on each machine, with that member's own name and URL:

  etcdutl snapshot restore backup.db --data-dir=/var/lib/etcd --name=m1 \\
      --initial-advertise-peer-urls=http://10.0.0.1:2380 \\
      --initial-cluster=m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380

  If clients watch keys, as Kubernetes does, raise the revision so that they notice the restore:

  etcdutl snapshot restore backup.db --data-dir=/var/lib/etcd \\
      --bump-revision=1000000000 --mark-compacted",
    ),
    (
        "migrate",
        "  etcdutl migrate --data-dir=/var/lib/etcd --target-version=3.6",
    ),
    ("hashkv", "  etcdutl hashkv /var/lib/etcd/member/snap/db"),
];
