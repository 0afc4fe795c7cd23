//! Crashes a recovery at each of its steps, on an in-memory disk, and checks what a member would start with.

use bbolt::Db;
use disk::mem::{CrashMode, MemDisk};
use mvcc::schema;
use types::{MemberId, Revision};

use super::*;
use crate::{Files, Local, Members, new_cluster};

const OLD: u64 = 1;
const NEW: u64 = 2;
const KEPT: &str = "removed-member-19700101000000";

/// The result of starting a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    Member(u64),
    EmptyCluster,
    OnlyWithJoin,
    Refused,
}

fn directories(disk: &MemDisk, wal: Option<&str>) -> Directories {
    Directories {
        disk: disk.shared(),
        data: "/data".into(),
        wal: wal.map(PathBuf::from),
    }
}

/// Performs the same steps as the `recover` command. We set each data file's revision to its member's ID, so that the
/// test can tell which member a data file belongs to.
fn recover(dirs: &Directories, aim: Start) -> Result<Vec<PathBuf>, Error> {
    if !dirs.is_committed()? {
        dirs.prepare()?;
        if let Start::Member(id) = aim {
            let db = Db::open(
                &dirs.disk,
                &dirs.staged_snap_dir().join("db"),
                bbolt::Options::default(),
            )?;
            new_cluster::clear(&db, &schema::BUCKETS)?;
            new_cluster::stage(
                dirs,
                &db,
                &state_machine::Member {
                    id: MemberId(id),
                    ..Default::default()
                },
                Revision(id as i64),
            )?;
        } else {
            dirs.stage_join()?;
        }
        dirs.commit(Reason::Removed, 0)?;
    }
    dirs.finish()
}

fn start(dirs: &Directories) -> Start {
    if !wal::exists(&*dirs.disk, &dirs.wal_dir()).unwrap() {
        return Start::EmptyCluster;
    }
    // etcd creates a missing data file before it reads the WAL.
    dirs.create(&disk::parent(&dirs.data_file())).unwrap();
    Db::open(&dirs.disk, &dirs.data_file(), bbolt::Options::default()).unwrap();
    match wal::check(&*dirs.disk, &dirs.wal_dir()) {
        Err(wal::Error::Exchanging(_)) => return Start::Refused,
        Err(wal::Error::MustJoin(_)) => return Start::OnlyWithJoin,
        checked => checked.unwrap(),
    };
    let local = Local::read(dirs, &mut Members::default(), &mut |_| ()).unwrap();
    assert!(matches!(local.files, Files::Intact(_)));
    let MemberId(id) = local.member_id.unwrap();
    assert_eq!(
        new_cluster::revision_of(&local.db.unwrap().snapshot()).unwrap(),
        Revision(id as i64)
    );
    Start::Member(id)
}

fn check(wal: Option<&str>, before: Start, aim: Start) {
    let initial = MemDisk::new();
    if before != Start::EmptyCluster {
        recover(&directories(&initial, wal), before).unwrap();
    }
    for step in 1.. {
        let disk = initial.crash(0, CrashMode::KeepAll);
        disk.stop_at(step);
        let is_done = recover(&directories(&disk, wal), aim).is_ok();
        assert!(is_done || disk.stopped());
        for mode in CrashMode::ALL {
            let case = format!("{wal:?}, {before:?} to {aim:?}, step {step}, {mode:?}");
            let dirs = directories(&disk.crash(step, mode), wal);
            let found = start(&dirs);
            if found != aim {
                assert!(
                    !is_done && [before, Start::Refused].contains(&found),
                    "{case}: {found:?}"
                );
                recover(&dirs, aim).expect(&case);
                assert_eq!(start(&dirs), aim, "{case}");
            }
            let old = Directories {
                data: dirs.data.join(KEPT),
                wal: dirs.next_to_wal(KEPT),
                disk: dirs.disk,
            };
            assert_eq!(start(&old), before, "{case}");
        }
        if is_done {
            return;
        }
    }
}

#[test]
fn after_a_crash_at_any_step_a_member_has_the_old_files_or_the_new_ones_or_does_not_start() {
    for wal in [None, Some("/fast/wal/")] {
        check(wal, Start::Member(OLD), Start::Member(NEW));
        check(wal, Start::Member(OLD), Start::OnlyWithJoin);
        check(wal, Start::EmptyCluster, Start::Member(NEW));
    }
}

#[test]
fn a_full_disk_never_stops_an_exchange_halfway() {
    for wal in [None, Some("/fast/wal/")] {
        let initial = MemDisk::new();
        recover(&directories(&initial, wal), Start::Member(OLD)).unwrap();
        for free_bytes in (0..).step_by(4096) {
            let disk = initial.crash(0, CrashMode::KeepAll);
            disk.set_space(Some(disk.used_bytes() + free_bytes));
            let dirs = directories(&disk, wal);
            let is_done = recover(&dirs, Start::OnlyWithJoin).is_ok();
            disk.set_space(None);
            if is_done {
                assert_eq!(start(&dirs), Start::OnlyWithJoin);
                break;
            }
            assert_eq!(start(&dirs), Start::Member(OLD), "{wal:?}, {free_bytes} bytes");
        }
    }
}

#[test]
fn an_exchange_waits_for_a_running_member_and_needs_its_staged_files() {
    let dirs = directories(&MemDisk::new(), None);
    recover(&dirs, Start::Member(OLD)).unwrap();
    let running = Db::open(&dirs.disk, &dirs.data_file(), bbolt::Options::default()).unwrap();
    assert!(matches!(recover(&dirs, Start::Member(NEW)), Err(Error::InUse(_))));
    drop(running);
    dirs.discard().unwrap();
    assert!(
        dirs.exists(&dirs.staged_snap_dir()).unwrap(),
        "no file was moved or deleted"
    );
    dirs.disk.remove_dir_all(&dirs.data.join(STAGING)).unwrap();
    assert!(matches!(dirs.finish(), Err(Error::Damaged(_))));
    assert_eq!(start(&dirs), Start::Refused);
}

#[test]
fn old_files_never_replace_older_ones() {
    let dirs = directories(&MemDisk::new(), None);
    let kept = [1, 2, 3].map(|id| recover(&dirs, Start::Member(id)).unwrap());
    assert_eq!(
        kept.concat(),
        ["", ".2"].map(|end| dirs.data.join(format!("{KEPT}{end}")))
    );
    let listed = aside::list(&dirs.disk, &dirs.data, None).unwrap();
    let revisions: Vec<_> = listed.iter().map(|copy| copy.extent.revision).collect();
    assert_eq!(revisions, [Some(Revision(1)), Some(Revision(2))]);
}
