//! A member whose files are deleted, moved or replaced while it runs must stop, because a restart would lose its writes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use disk::mem::MemDisk;
use disk::{Disk, Open};
use member::Config;

use crate::driver::requests::put;
use crate::driver::{Driver, config};

type Change = fn(&MemDisk, &Path, &Path);

/// The ways to tamper with a file. Each closure receives the disk, the file and an older copy of the file.
const CHANGES: [(&str, Change); 6] = [
    ("deleted", |disk, file, _| disk.remove_file(file).unwrap()),
    ("directory deleted", |disk, file, _| {
        disk.remove_dir_all(&disk::parent(file)).unwrap()
    }),
    ("directory moved", |disk, file, _| {
        disk.rename(&disk::parent(file), Path::new("/moved")).unwrap()
    }),
    ("replaced", |disk, file, old| disk.rename(old, file).unwrap()),
    ("overwritten", |disk, file, old| {
        disk::copy_file(disk, old, disk, file).unwrap()
    }),
    ("truncated", |disk, file, _| {
        drop(disk.open(file, Open::Truncate).unwrap())
    }),
];

fn member_after(change: Change, file: &Path) -> Driver {
    let (disk, old) = (MemDisk::new(), Path::new("/old"));
    let config = Config {
        wal_dir: Some(PathBuf::from("/wal")),
        ..config()
    };
    let mut driver = Driver::open(&disk.shared(), &config, 1).unwrap();
    assert!(driver.until_ready());
    disk::copy_file(&disk, file, &disk, old).unwrap();
    driver.call(put("before", "x")).unwrap().unwrap();
    driver.advance(Duration::from_secs(2));
    assert_eq!(*driver.queues.fatal.borrow(), None);
    change(&disk, file, old);
    driver
}

const SEGMENT: &str = "/wal/0000000000000000-0000000000000000.wal";

#[test]
fn no_write_is_acknowledged_after_the_wal_is_gone() {
    for (name, change) in CHANGES {
        let mut driver = member_after(change, Path::new(SEGMENT));
        assert_eq!(driver.call(put("after", "x")), None, "{name}");
    }
}

#[test]
fn an_idle_member_stops_and_names_the_file() {
    for file in [PathBuf::from(SEGMENT), config().db_path()] {
        for (name, change) in CHANGES {
            let mut driver = member_after(change, &file);
            driver.advance(Duration::from_millis(1100));
            let fatal = driver.queues.fatal.take().expect(name).to_string();
            assert!(fatal.contains(file.to_str().unwrap()), "{name}: {fatal}");
        }
    }
}
