//! Data that was set aside can be found and read, and a restore that was killed never passes for an empty cluster.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use conformance::{Harness, Member, Program, Stop, eventually, run};
use serde_json::Value;

const OURS: Program = Program::Mainstay("");

fn mainstay(harness: &Harness, line: &str) -> String {
    let (is_ok, text) = run(&harness.mainstay, &line.split(' ').collect::<Vec<_>>());
    assert!(is_ok, "{line}: {text}");
    text
}

/// Runs the command that `doctor` prints for each copy in the cluster, and returns the outputs.
pub fn inspect_copies(harness: &Harness, member: &Member) -> Vec<String> {
    let endpoints = format!("--endpoints={}", member.endpoint());
    eventually("doctor lists a copy", || {
        let (_, text) = run(
            &harness.mainstay,
            &["doctor", &endpoints, "--window=1s", "-w", "json"],
        );
        let report: Value = serde_json::from_str(text.lines().next()?).ok()?;
        let copies = report["findings"]
            .as_array()?
            .iter()
            .filter(|it| it["check"] == "set-aside");
        let commands = copies.map(|copy| copy["steps"][0]["command"].as_str().unwrap());
        let outputs: Vec<_> = commands
            .map(|line| mainstay(harness, line.split_once(' ').unwrap().1))
            .collect();
        (!outputs.is_empty()).then_some(outputs)
    })
}

#[test]
fn a_copy_is_listed_saved_and_restored_even_if_the_restore_is_killed() {
    let (harness, old, new) = (Harness::find(), Member::new("copy-old"), Member::new("copy-new"));
    let server = old.start(&harness, OURS, &[]);
    mainstay(
        &harness,
        &format!("ctl --endpoints={} put a precious", old.endpoint()),
    );
    server.stop(Stop::Kill);
    let copy = old.data().join("removed-member");
    fs::create_dir(&copy).unwrap();
    fs::rename(old.data().join("member"), copy.join("member")).unwrap();
    let _server = old.start(&harness, OURS, &[]);
    let shown = inspect_copies(&harness, &old).concat();
    assert!(
        shown.contains("was removed") && shown.contains("keys: 1"),
        "{shown}"
    );

    // Nobody writes to this pipe, so the restore waits until it is killed.
    let file = new.dir.join("copy.db").display().to_string();
    assert!(run(Path::new("mkfifo"), &[&file]).0);
    let restore = format!(
        "utl snapshot restore {file} --data-dir={} --initial-cluster=default={peer} --initial-advertise-peer-urls={peer}",
        new.data().display(),
        peer = new.peer()
    );
    let mut command = Command::new(&harness.mainstay);
    let mut victim = command
        .args(restore.split(' '))
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    eventually("the restore begins", || {
        new.data().join("member").exists().then_some(())
    });
    victim.kill().unwrap();
    victim.wait().unwrap();
    let mut refused = new.spawn(&harness, OURS, &[]);
    assert!(!refused.wait().success() && refused.log().contains("has not finished"));

    fs::remove_file(&file).unwrap();
    mainstay(&harness, &format!("utl inspect {} --save={file}", copy.display()));
    mainstay(&harness, &restore);
    let _server = new.start(&harness, OURS, &[]);
    assert!(mainstay(&harness, &format!("ctl --endpoints={} get a", new.endpoint())).contains("precious"));
}

#[test]
fn a_restore_deletes_neither_its_source_nor_an_operators_folder() {
    let harness = Harness::find();
    for (kept, source) in [
        ("r/restore.tmp", "elsewhere"),
        ("w.restore.tmp", "elsewhere"),
        ("r/mainstay-unfinished-restore", "r/mainstay-unfinished-restore"),
    ] {
        let desk = Member::new("restore-spares");
        let (dir, file) = (desk.dir.display(), desk.dir.join(kept).join("s.db"));
        fs::create_dir_all(desk.dir.join(kept)).unwrap();
        fs::write(&file, "precious").unwrap();
        let line = format!("utl snapshot restore {dir}/{source}/s.db --data-dir={dir}/r --wal-dir={dir}/w");
        let (_, text) = run(&harness.mainstay, &line.split(' ').collect::<Vec<_>>());
        assert!(file.exists(), "{kept}: {text}");
    }
}
