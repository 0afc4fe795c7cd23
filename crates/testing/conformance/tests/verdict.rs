//! Takes real clusters through many states, and checks that `status`, `doctor` and the console agree on each of them.

use std::fs;
use std::process::Command;
use std::thread;

use conformance::cluster::Cluster;
use conformance::journal::Database;
use conformance::{Harness, Member, Program, Stop, eventually, run};
use serde_json::{Value, json};

use crate::auto_cluster::{configure, lose_disk, set_list};
use crate::console_access::{add_users, console, ctl};

/// How to reach a state from the one before, its health, and words from the worst of its problems.
type State<'a> = (&'a dyn Fn(&mut Cluster<'_>), &'static str, &'static str);

/// Goes through `states`, and looks at each of them through m0.
fn agree(mut cluster: Cluster<'_>, states: &[State<'_>]) {
    for (at, (change, health, words)) in states.iter().enumerate() {
        change(&mut cluster);
        let of_command = |args: &[&str]| {
            let output = Command::new(&cluster.harness.mainstay)
                .args(args)
                .args([
                    "-w=json",
                    "--command-timeout=1s",
                    "--endpoints",
                    &cluster.endpoint(0),
                ])
                .args(&cluster.client_flags)
                .output()
                .expect("it runs");
            Some((
                serde_json::from_slice::<Value>(&output.stdout).ok()?,
                output.status.code()?,
            ))
        };
        let is_expected = |verdict: &Value| {
            eprintln!("state {at}: {} {}", verdict["health"], verdict["problems"]);
            verdict["health"] == *health
                && verdict["problems"][0]
                    .as_str()
                    .unwrap_or_default()
                    .contains(words)
        };
        let wait = |tool, look: &dyn Fn() -> Option<(Value, i32)>| {
            let what = format!("{tool} finds state {at} {health}, with {words:?}");
            eventually(&what, || look().filter(|(verdict, _)| is_expected(verdict))).1
        };
        let code = wait("status", &|| of_command(&["status"]));
        assert_eq!(
            Some(code),
            ["healthy", "unavailable", "degraded"]
                .iter()
                .position(|it| it == health)
                .map(|at| [0, 1, 7][at])
        );
        let code = wait("doctor", &|| of_command(&["doctor", "--window=0s"]));
        assert!(code == 7 || *health != "unavailable", "state {at}");
        let mut tab = console(&cluster, 0);
        if let Some(user) = cluster.client_flags.last() {
            tab.sign_in(user.trim_start_matches("--user=").trim_end_matches(":pw"), "pw");
        }
        wait("the console", &|| {
            Some((tab.call("health", json!({})).1["verdict"].take(), 0))
        });
    }
}

fn start(cluster: &mut Cluster<'_>, at: usize, flags: &[&str]) {
    cluster.spawn(at, flags);
    cluster.wait(at);
}

fn restart(cluster: &mut Cluster<'_>, flags: &[&str]) {
    cluster.stop(0, Stop::Kill);
    start(cluster, 0, flags);
}

fn raise(cluster: &Cluster<'_>, alarm: &str) {
    let id = u64::from_str_radix(&cluster.id(0), 16).expect("an ID");
    let request = json!({"action": "ACTIVATE", "memberID": id.to_string(), "alarm": alarm});
    console(cluster, 0).send("POST", "/v3/maintenance/alarm", &request.to_string());
}

fn add_learner(cluster: &Cluster<'_>) {
    ctl(
        cluster,
        &["member add later --learner --peer-urls=http://127.0.0.1:1"],
    );
}

fn remove_unstarted(cluster: &Cluster<'_>) {
    let list = cluster.ctl(0, &["member", "list"]);
    let id = list
        .lines()
        .find_map(|line| Some(line.split_once(", unstarted")?.0));
    cluster.ctl_until_success(0, &["member", "remove", id.expect("an unstarted member")]);
}

fn with_target(cluster: &mut Cluster<'_>) {
    let target = cluster.members[0].dir.join("target");
    restart(
        cluster,
        &[
            &format!("--backup-target=file://{}", target.display()),
            "--backup-interval=1h",
        ],
    );
}

/// Fills nine tenths of the quota.
fn fill(cluster: &mut Cluster<'_>) {
    cluster.try_ctl(0, &["put", "large"], &"x".repeat(900_000));
    let used = eventually("the value is in the data file", || {
        cluster.status(0)?["dbSizeInUse"]
            .as_u64()
            .filter(|used| *used > 900_000)
    });
    restart(cluster, &[&format!("--quota-backend-bytes={}", used * 11 / 10)]);
}

fn add_replica(cluster: &mut Cluster<'_>) {
    cluster.members.push(Member::new("verdict-replica"));
    cluster.programs.push(cluster.programs[0]);
    cluster.servers.push(None);
    start(
        cluster,
        1,
        &["--replica", &format!("--join={}", cluster.endpoint(0))],
    );
}

fn recover(cluster: &mut Cluster<'_>) {
    cluster
        .all()
        .into_iter()
        .for_each(|at| cluster.stop(at, Stop::Kill));
    let script = "echo m1 m2 | \"$0\" recover -- --name=m0 \"$@\"";
    let (binary, data) = (
        cluster.harness.mainstay.display().to_string(),
        cluster.members[0].data(),
    );
    let data = format!("--data-dir={}", data.display());
    let (is_done, text) = run("sh".as_ref(), &["-c", script, &binary, &data, &cluster.flags[0]]);
    assert!(is_done, "{text}");
    cluster.spawn(0, &[]);
}

/// Makes a cluster of its own out of m2, while the others are down and can't object.
fn force(cluster: &mut Cluster<'_>) {
    cluster
        .all()
        .into_iter()
        .for_each(|at| cluster.stop(at, Stop::Kill));
    let with_list = std::mem::take(&mut cluster.flags);
    start(cluster, 2, &["--force-new-cluster"]);
    cluster.put(2, "forced");
    cluster.stop(2, Stop::Term);
    cluster.flags = with_list;
    (0..3).for_each(|at| cluster.spawn(at, &[]));
}

#[test]
fn status_doctor_and_the_console_agree() {
    #[rustfmt::skip]
    fn alone(cluster: Cluster<'_>) {
        agree(cluster, &[
            (&|c| start(c, 0, &[]), "healthy", ""),
            (&|c| add_learner(c), "degraded", "hasn't started"),
            (&|c| { remove_unstarted(c); restart(c, &["--unsafe-no-fsync"]) }, "healthy", ""),
            (&|c| raise(c, "CORRUPT"), "unavailable", "alarm CORRUPT"),
            (&|c| { ctl(c, &["alarm disarm"]); fill(c) }, "degraded", "nearly full"),
            (&|c| drop(c.try_ctl(0, &["put", "more"], &"x".repeat(900_000))), "unavailable", "alarm NOSPACE"),
            (&|c| { restart(c, &["--bcrypt-cost=4"]); ctl(c, &["alarm disarm"]) }, "healthy", ""),
            (&add_replica, "healthy", ""),
            (&|c| c.stop(1, Stop::Kill), "degraded", "m1 doesn't respond"),
            (&|c| { add_users(c); c.client_flags = vec!["--user=alice:pw".to_owned()] }, "degraded", "m1 doesn't respond"),
        ]);
    }
    #[rustfmt::skip]
    fn with_backups(cluster: Cluster<'_>) {
        let target = cluster.members[0].dir.join("target");
        agree(cluster, &[
            (&|c| { c.spawn(0, &[]); with_target(c) }, "healthy", ""),
            (&|c| {
                eventually("a backup", || (c.members[0].metric("mainstay_backup_last_timestamp_seconds") > 0).then_some(()));
                c.stop(0, Stop::Term);
                fs::rename(&target, target.with_extension("away")).expect("the test's own files");
                c.spawn(0, &[]);
                with_target(c);
            }, "degraded", "Backups are failing"),
            (&|c| restart(c, &[]), "degraded", "backup-stopped"),
        ]);
    }
    #[rustfmt::skip]
    fn on_a_list(mut cluster: Cluster<'_>) {
        configure(&mut cluster, &[0, 1, 2]);
        agree(cluster, &[
            (&|c| { c.start_all(); c.make_leader(0) }, "healthy", ""),
            (&|c| c.server(2).signal("STOP"), "degraded", "m2 doesn't respond"),
            (&|c| { c.stop(2, Stop::Kill); c.stop(1, Stop::Kill) }, "unavailable", "Only 1 of 3 voters"),
            (&|c| c.spawn(1, &[]), "degraded", "m2 doesn't respond"),
            (&|c| {
                c.spawn(2, &[]);
                (1..3).for_each(|at| lose_disk(c, at));
                (1..3).for_each(|at| c.spawn(at, &[]));
            }, "unavailable", "Only 1 of 3 voters"),
            (&recover, "degraded", "m1 is listed, but hasn't joined"),
            (&|c| set_list(c, &[0]), "healthy", ""),
        ]);
    }
    #[rustfmt::skip]
    fn with_a_rival(mut cluster: Cluster<'_>) {
        configure(&mut cluster, &[0, 1, 2]);
        agree(cluster, &[
            (&|c| { c.start_all(); force(c) }, "degraded", "m2 belongs to a separate cluster"),
            (&|c| { c.members.swap(0, 2); c.servers.swap(0, 2) }, "unavailable", "m2 refuses writes"),
        ]);
    }
    let harness = Harness::find();
    let scenarios: [(fn(Cluster<'_>), usize); 4] =
        [(alone, 1), (with_backups, 1), (on_a_list, 3), (with_a_rival, 3)];
    thread::scope(|scope| {
        for (scenario, members) in scenarios {
            let cluster = Cluster::own(&harness, "verdict", members);
            scope.spawn(move || scenario(cluster));
        }
    });
}

#[test]
#[ignore = "needs PostgreSQL: run `cargo xtask interop`"]
fn they_agree_on_a_journal() {
    let database = std::cell::RefCell::new(Database::start(1));
    database.borrow().ok("journal create");
    let harness = database.borrow().harness.clone();
    let sql = |text| drop(database.borrow().postgres.sql(0, text).expect("valid SQL"));
    #[rustfmt::skip]
    agree(Cluster::own(&harness, "verdict-journal", 2), &[
        (&|c| c.start_all(), "healthy", ""),
        (&|c| c.stop(1, Stop::Kill), "degraded", "m1 doesn't respond"),
        (&|c| { sql("REVOKE INSERT ON mainstay.log FROM mainstay"); c.try_ctl(0, &["put", "a", "b"], ""); }, "unavailable", "m0 can't use the journal"),
        (&|_| sql("GRANT INSERT ON mainstay.log TO mainstay"), "degraded", "m1 doesn't respond"),
        (&|_| database.borrow_mut().postgres.kill(1).expect("killed"), "unavailable", "m0 can't use the journal"),
        (&|c| {
            database.borrow_mut().postgres.restart(1).expect("started");
            c.put(0, "a");
            database.borrow().ok("journal snapshot --seal final.db");
        }, "unavailable", "The journal is halted"),
    ]);
}

#[test]
#[ignore = "needs root: run `cargo xtask interop`"]
fn they_agree_on_a_full_disk() {
    let harness = Harness::find();
    let on_a_small_disk = |cluster: &mut Cluster<'_>| {
        let member = &cluster.members[0];
        let wal = format!("--wal-dir={}", member.dir.join("wal").display());
        let server = member.spawn_with(&harness, Program::Mainstay(""), &[&wal], |program| {
            let script = r#"mkdir $0; mount -t tmpfs -o size=32m,mode=700 small $0; exec "$@""#;
            let mut command = Command::new("unshare");
            command
                .args(["--mount", "sh", "-ec", script])
                .arg(member.data())
                .arg(program);
            command
        });
        cluster.servers[0] = Some(server);
        cluster.wait(0);
    };
    let filler = |cluster: &mut Cluster<'_>| {
        format!(
            "/proc/{}/root{}/filler",
            cluster.server(0).id(),
            cluster.members[0].data().display()
        )
    };
    let fill = |cluster: &mut Cluster<'_>| {
        fs::write(filler(cluster), vec![0; 32 << 20]).expect_err("the disk is smaller");
        let value = "x".repeat(1_000_000);
        eventually("a write is refused", || {
            (!cluster.try_ctl(0, &["put", "a"], &value).0).then_some(())
        });
    };
    #[rustfmt::skip]
    agree(Cluster::own(&harness, "verdict-disk", 1), &[
        (&on_a_small_disk, "degraded", "disk-free"),
        (&fill, "unavailable", "The disk of default is full"),
    ]);
}
