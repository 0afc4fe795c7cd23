//! The doubts must survive crashes, a full disk, other writers and a change of version.

use disk::mem::{CrashMode, MemDisk};

use super::*;

const OUTVOTED: Doubt = Doubt::Outvoted(MemberId(0x1f));

fn dir() -> &'static Path {
    Path::new("/data")
}

fn disk_with(names: &[&str]) -> MemDisk {
    let disk = MemDisk::new();
    let member_dir = dir().join("member");
    disk.create_dir_all(&member_dir).unwrap();
    for name in names {
        disk.open(&member_dir.join(name), Open::CreateNew).unwrap();
    }
    disk.settle();
    disk
}

fn doubts(disk: &MemDisk) -> Vec<Doubt> {
    read(disk, dir()).unwrap().into_iter().collect()
}

#[test]
fn concurrent_writers_lose_nothing() {
    let disk = &disk_with(&[]);
    let disputed = Doubt::Disputed {
        member: MemberId(0x1f),
        opponent: MemberId(u64::MAX),
    };
    let all = [
        Doubt::Diverged,
        Doubt::CannotFollow,
        Doubt::DamagedPage,
        OUTVOTED,
        disputed,
    ];
    std::thread::scope(|scope| {
        for doubt in all {
            scope.spawn(move || add(disk, dir(), doubt).unwrap());
        }
    });
    assert_eq!(doubts(disk), all);
    remove(disk, dir(), |_| true).unwrap();
    assert!(disk.list(&dir().join("member")).unwrap().is_empty());
}

#[test]
fn the_files_of_version_1_2_count_and_stay_until_they_are_settled() {
    let cases = [
        ("other-history", Doubt::Diverged),
        ("cannot-follow", Doubt::CannotFollow),
        ("outvoted-1f", OUTVOTED),
    ];
    for (name, doubt) in cases {
        let disk = disk_with(&[name, "last-start"]);
        assert_eq!(doubts(&disk), [doubt]);
        add(&disk, dir(), Doubt::DamagedPage).unwrap();
        assert!(disk.metadata(&dir().join("member").join(name)).unwrap().is_some());
        remove(&disk, dir(), |other| *other == doubt).unwrap();
        assert_eq!(doubts(&disk), [Doubt::DamagedPage]);
    }
}

#[test]
fn a_crash_loses_no_doubt_that_was_recorded() {
    for step in 1.. {
        let disk = disk_with(&["other-history"]);
        disk.stop_at(disk.steps() + step);
        let is_recorded = add(&disk, dir(), OUTVOTED).is_ok();
        for mode in CrashMode::ALL {
            for seed in 0..10 {
                let found = doubts(&disk.crash(seed, mode));
                assert!(found.contains(&Doubt::Diverged), "step {step}, seed {seed}");
                assert!(
                    found.contains(&OUTVOTED) || !is_recorded,
                    "step {step}, seed {seed}"
                );
            }
        }
        if is_recorded {
            break;
        }
    }
}

#[test]
fn a_doubt_is_recorded_on_a_full_disk() {
    let disk = disk_with(&["damaged"]);
    disk.set_space(Some(disk.used_bytes()));
    update(&disk, dir(), |doubts| doubts.extend([OUTVOTED])).unwrap();
    assert_eq!(
        doubts(&disk.crash(0, CrashMode::LoseUnsynced)),
        [Doubt::DamagedPage, OUTVOTED]
    );
}
