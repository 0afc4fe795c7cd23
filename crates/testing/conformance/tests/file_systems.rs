//! Runs a member on ext4 and XFS with their journals, in order to count flushes and to cut the power.
//!
//! These tests mount loop devices, so they need root. They also need a mount namespace of their own, because a
//! namespace that another test creates would inherit the mounts and keep them alive.

use std::path::PathBuf;
use std::process::Command;

use conformance::{Harness, Member, Program, Stop};

const OURS: Program = Program::Mainstay("3.7");
const CUTS_PER_MEMBER: usize = 10;

/// A new file system on a loop device.
struct Volume(PathBuf);

impl Volume {
    fn new(path: PathBuf, kind: &str) -> Volume {
        let volume = Volume(path);
        volume.sh(&format!(
            "truncate -s 1G $0.img; mkfs.{kind} -q $0.img; mkdir $0; mount -o loop $0.img $0; chmod 700 $0"
        ));
        volume
    }

    /// Runs a script, in which `$0` is the mount point, and returns its output.
    fn sh(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-ec", script])
            .arg(&self.0)
            .output()
            .expect("sh runs");
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The columns are described in Linux's Documentation/block/stat.rst.
    fn counter(&self, column: usize) -> u64 {
        let line = self.sh("cat /sys/dev/block/$(mountpoint -d $0)/stat");
        let text = line.split_whitespace().nth(column).expect("Linux 5.5 or newer");
        text.parse().expect("a number")
    }

    /// Stops all writing, and discards whatever hasn't reached the device.
    fn cut_power(&self) {
        // The shutdown would hit the machine's own file system if ours weren't mounted.
        self.sh("mountpoint -q $0; xfs_io -x -c shutdown $0");
    }

    fn restore_power(&self) {
        self.sh("umount $0
             timeout 30 sh -c \"while losetup -j $0.img | grep -q .; do sleep 0.01; done\"
             mount -o loop $0.img $0");
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
#[ignore = "needs root and etcd: run `cargo xtask verify tests/file-systems`"]
fn a_sync_takes_one_flush_and_no_read() {
    const READS: usize = 0;
    const FLUSHES: usize = 15;
    let harness = Harness::find();
    for kind in ["ext4", "xfs"] {
        let member = Member::new("flushes");
        let volume = Volume::new(member.dir.join("volume"), kind);
        let wal_dir = format!("--wal-dir={}/wal", volume.0.display());
        // The last start continues a segment to which etcd has written.
        for program in [OURS, Program::Etcd("3.7"), OURS] {
            let server = member.start(&harness, program, &[&wal_dir]);
            let count = || {
                let syncs = member.metric("etcd_disk_wal_fsync_duration_seconds_count");
                [syncs, volume.counter(FLUSHES), volume.counter(READS)]
            };
            let before = count();
            let load = format!(
                "overwrite -endpoint={} -clients=1 -size=4096 -writes=1000",
                member.endpoint()
            );
            harness.tool(&Vec::from_iter(load.split(' ')));
            let after = count();
            let [syncs, flushes, reads] = [0, 1, 2].map(|at| after[at] - before[at]);
            let found = format!("{program:?} on {kind}: {syncs} syncs, {flushes} flushes, {reads} reads");
            eprintln!("{found}");
            assert!(syncs >= 1000 && flushes >= syncs && reads < syncs / 10, "{found}");
            // etcd is the control, which shows that this file system can need a second flush.
            assert_eq!(flushes <= syncs + syncs / 10, program == OURS, "{found}");
            server.stop(Stop::Term);
        }
    }
}

#[test]
#[ignore = "needs root and etcd: run `cargo xtask verify tests/file-systems`"]
fn every_acknowledged_write_survives_power_cuts() {
    let harness = &Harness::find();
    let cuts = if harness.is_long { 200 } else { CUTS_PER_MEMBER };
    std::thread::scope(|scope| {
        for kind in ["ext4", "xfs"] {
            let seeds = (0..cuts).step_by(CUTS_PER_MEMBER);
            scope.spawn(move || seeds.for_each(|seed| cut_repeatedly(harness, kind, seed)));
        }
    });
}

/// With values of this size, about one sync in twenty comes right after the WAL has written more zeros.
fn cut_repeatedly(harness: &Harness, kind: &str, first_seed: usize) {
    let member = Member::new("power-cuts");
    let volume = Volume::new(member.data(), kind);
    let mut server = member.start(harness, OURS, &[]);
    for seed in first_seed..first_seed + CUTS_PER_MEMBER {
        let flags = ["-seed", &seed.to_string(), "-workers=3", "-padding=8000"];
        let mut load = harness.start_load(&member.endpoint(), &member.journal(), &flags);
        load.wait_for_lines(&member.journal(), 50 + seed * 37 % 200);
        volume.cut_power();
        server.stop(Stop::Kill);
        load.end();
        volume.restore_power();
        if seed % 5 == 4 {
            let etcd = member.start(harness, Program::Etcd("3.7"), &[]);
            member.verify(harness);
            etcd.stop(Stop::Term);
        }
        server = member.start(harness, OURS, &[]);
        eprintln!("{kind}, cut {seed}: {}", member.verify(harness).trim());
    }
    server.stop(Stop::Term);
    member.check_file(harness);
}
