//! Tests that a cluster can be upgraded from Mainstay 1.2.0 and rolled back while it takes backups.

use std::sync::Mutex;
use std::thread;

use conformance::bucket::Bucket;
use conformance::cluster::Cluster;
use conformance::{Harness, Stop, eventually, run};

use crate::backup::{get_from_backups, json, tool, with_target};
use crate::log_archive::{gaps, wait_for_archive};

fn version_1_2_0(bucket: &Bucket) -> Harness {
    let path = std::env::var_os("MAINSTAY_1_2_0").expect("MAINSTAY_1_2_0 names the binary of version 1.2.0");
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

#[test]
#[ignore = "needs the binary of version 1.2.0 in MAINSTAY_1_2_0"]
fn a_rolling_upgrade_from_1_2_0_and_back_loses_no_write() {
    let bucket = Bucket::start();
    let (old, new) = (version_1_2_0(&bucket), with_target(&bucket.url()));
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
    let expect_all = |harness: &Harness, flags: &str, up_to: u64| {
        let restored = get_from_backups(harness, flags, "key- --prefix");
        let acknowledged = acknowledged.lock().expect("a lock");
        let expected = Vec::from_iter(acknowledged.iter().filter(|(_, revision)| *revision <= up_to));
        assert!(expected.len() > 20, "{expected:?}");
        for (key, _) in expected {
            assert!(restored.contains(&format!("{key}\nof-{key}\n")), "{key} is lost");
        }
    };

    let upgraded_revision = thread::scope(|scope| {
        let operator = scope.spawn(|| {
            // While a member is down, version 1.2.0 takes uncompressed backups, and marks the end of those with a dummy.
            cluster.stop(0, Stop::Term);
            wait_for_backups(&bucket, ".db");
            cluster.spawn(0, &[]);
            wait_for_backups(&bucket, ".db.zst");
            for at in 0..3 {
                cluster.harness = &new;
                cluster.restart(at, Stop::Term);
                wait_for_backups(&bucket, ".json");
            }
            let revision = last_revision();
            cluster.harness = &old;
            for (at, stop) in [(0, Stop::Kill), (1, Stop::Term), (2, Stop::Term)] {
                cluster.restart(at, stop);
                wait_for_backups(&bucket, ".json");
            }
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
    expect_all(&old, "", u64::MAX);
    expect_all(&new, "", u64::MAX);
    expect_all(
        &new,
        &format!("--revision={upgraded_revision}"),
        upgraded_revision,
    );
    assert_eq!(gaps(&cluster), [""; 0]);
    // This replays the whole archive, from the first backup of 1.2.0 through the upgrade and back.
    let verified = json(&tool(&new, member, "backup verify --all -w json", 0));
    assert!(!verified.to_string().contains("damaged"), "{verified}");
}
