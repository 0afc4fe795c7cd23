//! Tests that backups are compressed only while every member can read them, and that a cluster can be upgraded from
//! Mainstay 1.0.0 and rolled back while it takes backups.

use std::process::Command;
use std::sync::Mutex;
use std::thread;

use conformance::bucket::Bucket;
use conformance::cluster::Cluster;
use conformance::{Harness, Member, Stop, eventually, run};

use crate::backup::{ONCE, OURS, json, tool, with_target};
use crate::log_archive::{gaps, next_second, wait_for_archive};

const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";

fn version_1_0_0(bucket: &Bucket) -> Harness {
    let path = std::env::var_os("MAINSTAY_1_0_0").expect("MAINSTAY_1_0_0 names the binary of version 1.0.0");
    Harness {
        mainstay: path.into(),
        ..with_target(&bucket.url())
    }
}

/// Waits until the target has two more backups with this ending, so that at least one of them began after this call.
fn wait_for_backups(bucket: &Bucket, ending: &str) {
    let before = bucket.objects(ending).len();
    eventually(&format!("new backups end in {ending}"), || {
        (bucket.objects(ending).len() >= before + 2).then_some(())
    });
}

/// The number of log files that are compressed with zstd.
fn zstd_log_files(bucket: &Bucket) -> usize {
    let is_zstd = |file: &&Vec<u8>| file.windows(4).take(64).any(|bytes| bytes == ZSTD_MAGIC);
    bucket.objects(".log").iter().filter(is_zstd).count()
}

#[test]
fn backups_are_compressed_only_while_every_member_accepts_it() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let mut cluster = Cluster::own(&harness, "backup-formats", 3);
    cluster.flags.push(ONCE.to_owned());
    cluster.start_all();
    let manual_format = |cluster: &Cluster<'_>| {
        let line = "backup now --backup-rate-limit=20MiB -w json";
        json(&tool(&harness, &cluster.members[0], line, 0))["manifest"]["format"].clone()
    };
    eventually("the first backup is compressed", || {
        bucket.objects(".db.zst").pop()
    });
    eventually("so is a manual backup", || {
        (manual_format(&cluster) == 2).then_some(())
    });

    cluster.stop(2, Stop::Term);
    eventually("a member that is down prevents it", || {
        (manual_format(&cluster) == 1).then_some(())
    });
    cluster.spawn(2, &[]);
    cluster.wait(2);
    eventually("compression resumes", || {
        (manual_format(&cluster) == 2).then_some(())
    });
    tool(&harness, &cluster.members[0], "backup verify --all", 0);
}

#[test]
fn one_member_can_keep_the_whole_cluster_on_the_old_format() {
    let bucket = Bucket::start();
    let (harness, mut opted_out) = (
        with_target(&bucket.url()),
        with_target("s3://bucket?endpoint=http://127.0.0.1:1"),
    );
    opted_out.env.push(("ETCD_BACKUP_COMPRESS", "false".to_owned()));
    let mut cluster = Cluster::own(&harness, "backup-opt-out", 2);
    cluster.flags.push("--backup-interval=1s".to_owned());
    cluster.spawn(0, &[]);
    cluster.harness = &opted_out;
    cluster.spawn(1, &[]);
    eventually("a backup", || bucket.objects(".json").pop());
    assert_eq!(bucket.objects(".db.zst").len(), 0);
    eventually("the log names the member", || {
        cluster
            .server(0)
            .log()
            .contains(r#""older-or-opted-out":["m1"]"#)
            .then_some(())
    });
}

#[test]
#[ignore = "needs the binary of version 1.0.0 in MAINSTAY_1_0_0"]
fn a_rolling_upgrade_from_1_0_0_and_back_loses_no_write() {
    let bucket = Bucket::start();
    let (old, new) = (version_1_0_0(&bucket), with_target(&bucket.url()));
    let mut cluster = Cluster::own(&old, "backup-upgrade", 3);
    cluster.flags = ["--backup-interval=4s", "--backup-log-interval=1s"]
        .map(String::from)
        .into();
    cluster.start_all();
    wait_for_archive(&cluster);
    let endpoints = format!(
        "--endpoints={}",
        [0, 1, 2].map(|at| cluster.endpoint(at)).join(",")
    );
    // Each acknowledged key, with its revision.
    let acknowledged = Mutex::new(Vec::new());
    let last_revision = || {
        acknowledged
            .lock()
            .expect("a lock")
            .last()
            .map_or(0, |(_, revision)| *revision)
    };
    let expect_all = |harness: &Harness, member: &Member, flags: &str, up_to: u64| {
        let restored = tool(
            harness,
            member,
            &format!("ctl backup get key- --prefix{flags}"),
            0,
        );
        let acknowledged = acknowledged.lock().expect("a lock");
        let expected = Vec::from_iter(acknowledged.iter().filter(|(_, revision)| *revision <= up_to));
        assert!(expected.len() > 20, "{expected:?}");
        for (key, _) in expected {
            assert!(restored.contains(&format!("{key}\nof-{key}\n")), "{key} is lost");
        }
    };

    let compressed_revision = thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for at in 0..3 {
                wait_for_backups(&bucket, ".db");
                assert_eq!((bucket.objects(".db.zst").len(), zstd_log_files(&bucket)), (0, 0));
                cluster.harness = &new;
                cluster.restart(at, Stop::Term);
            }
            wait_for_backups(&bucket, ".db.zst");
            eventually("the log is compressed with zstd", || {
                (zstd_log_files(&bucket) >= 3).then_some(())
            });
            let revision = last_revision();
            // The members don't all switch at once, so 1.0.0 may still be able to read everything for a moment. It must
            // never succeed with less.
            eventually("1.0.0 refuses to restore", || {
                let archived = wait_for_archive(&cluster);
                let mut verify = Command::new(&old.mainstay);
                verify.args(["ctl", "backup", "verify", "--at=latest", "-wjson"]);
                let output = verify.envs(old.env.clone()).output().expect("it runs");
                let [restored, errors] =
                    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
                if !restored.is_empty() {
                    assert!(
                        json(&restored)["revision"].as_u64() >= Some(archived),
                        "{restored}"
                    );
                }
                errors.contains("may need a newer Mainstay").then_some(())
            });

            cluster.harness = &old;
            cluster.restart(0, Stop::Kill);
            wait_for_backups(&bucket, ".db");
            let compressed = || (bucket.objects(".db.zst").len(), zstd_log_files(&bucket));
            let before = compressed();
            for at in 1..3 {
                cluster.restart(at, Stop::Term);
                wait_for_backups(&bucket, ".db");
            }
            assert_eq!(compressed(), before);
            revision
        });
        for key in (0..)
            .map(|number| format!("key-{number}"))
            .take_while(|_| !operator.is_finished())
        {
            let (is_done, text) = run(
                &new.mainstay,
                &["ctl", &endpoints, "put", &key, &format!("of-{key}"), "-wjson"],
            );
            if is_done {
                let response = json(text.lines().next().expect("a response"));
                let revision = response["header"]["revision"].as_u64().expect("a revision");
                acknowledged.lock().expect("a lock").push((key, revision));
            }
        }
        operator.join().expect("the upgrade and the rollback succeed")
    });

    wait_for_archive(&cluster);
    (0..3).for_each(|at| cluster.stop(at, Stop::Kill));
    cluster.harness = &new;
    let member = &cluster.members[0];
    expect_all(&old, member, "", u64::MAX);
    expect_all(&new, member, "", u64::MAX);
    expect_all(
        &new,
        member,
        &format!(" --revision={compressed_revision}"),
        compressed_revision,
    );
    assert_eq!(gaps(&cluster), [""; 0]);
    // This replays the whole archive, from the first backup of 1.0.0 through both changes of format.
    let verified = json(&tool(&new, member, "backup verify --all -w json", 0));
    assert!(!verified.to_string().contains("damaged"), "{verified}");
}

#[test]
#[ignore = "needs the binary of version 1.0.0 in MAINSTAY_1_0_0"]
fn version_1_0_0_never_takes_its_last_backup_for_the_present() {
    let (bucket, member) = (Bucket::start(), Member::new("backup-notice"));
    let (old, new) = (version_1_0_0(&bucket), with_target(&bucket.url()));
    let flags = [ONCE, "--backup-log-interval=0"];
    let server = member.start(&old, OURS, &flags);
    eventually("a backup", || bucket.objects(".json").pop());
    server.stop(Stop::Term);
    let _server = member.start(&new, OURS, &flags);
    next_second();
    tool(&new, &member, "ctl put a b", 0);
    tool(&new, &member, "backup now", 0);

    let time = next_second();
    for flags in [String::new(), format!(" --at={time}")] {
        tool(&old, &member, &format!("ctl backup get a{flags}"), 1);
    }
    let compressed = bucket.objects(".db.zst");
    tool(
        &old,
        &member,
        "ctl backup prune --backup-retention=0 --backup-keep=none",
        0,
    );
    assert_eq!(
        (bucket.objects(".db.zst"), compressed.len()),
        (compressed.clone(), 1)
    );
    assert_eq!(tool(&new, &member, "backup get a", 0), "a\nb\n");
    tool(&new, &member, "backup verify --all", 0);
}
