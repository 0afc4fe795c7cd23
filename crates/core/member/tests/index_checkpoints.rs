//! Tests when a member writes, uses and discards checkpoints of its key index.

use std::path::Path;
use std::time::Duration;

use disk::mem::{CrashMode, MemDisk};
use disk::{Disk, Open};
use member::{Config, JobKind};

use crate::driver::requests::{compaction, put, put_sized};
use crate::driver::{self, Driver};

const LOADED: &str = "loaded the index checkpoint";

fn config() -> Config {
    Config {
        index_checkpoint_bytes: 20_000,
        ..driver::config()
    }
}

fn start(disk: &MemDisk) -> Driver {
    let mut driver = Driver::open(&disk.shared(), &config(), 1).unwrap();
    assert!(driver.until_ready());
    driver
}

fn has_logged(driver: &Driver, text: &str) -> bool {
    driver.log_texts().iter().any(|line| line.contains(text))
}

fn files(disk: &MemDisk) -> Vec<String> {
    let files = disk.list(Path::new("/data/member/index")).unwrap();
    files.into_iter().map(|file| file.name).collect()
}

/// Writes enough for a checkpoint, and waits for it.
fn fill(driver: &mut Driver) {
    for number in 0..20 {
        driver
            .call(put_sized(&format!("key-{number}"), 500))
            .unwrap()
            .unwrap();
    }
    driver.advance(Duration::from_secs(2));
}

fn filled() -> MemDisk {
    let disk = MemDisk::new();
    let mut driver = start(&disk);
    fill(&mut driver);
    driver.stop();
    disk
}

/// Starts a member whose jobs are frozen, and writes until the job for a new checkpoint is waiting.
fn about_to_checkpoint(disk: &MemDisk) -> Driver {
    let mut driver = start(disk);
    driver.jobs_are_frozen = true;
    fill(&mut driver);
    assert!(driver.has_job(JobKind::Checkpoint));
    driver
}

#[test]
fn a_restart_uses_the_newest_checkpoint_and_the_writes_after_it() {
    let disk = filled();
    let mut driver = start(&disk);
    fill(&mut driver);
    assert_eq!(files(&disk), ["00000002.idx"]);
    driver.call(put("later", "v")).unwrap().unwrap();
    driver.advance(Duration::from_secs(2));
    let driver = start(&disk.crash(1, CrashMode::Any));
    assert!(has_logged(&driver, LOADED) && has_logged(&driver, "verified the data file"));
    assert_eq!(driver.member.views.load().keys(), 21);
}

#[test]
fn a_compaction_past_the_checkpoint_leads_to_a_new_one() {
    let disk = filled();
    let mut driver = start(&disk);
    driver.call(put("later", "v")).unwrap().unwrap();
    let revision = driver.member.views.load().revision;
    driver.call(compaction(revision.0, true)).unwrap().unwrap();
    driver.stop();
    assert!(has_logged(&start(&disk), LOADED));
}

#[test]
fn a_commit_by_another_program_voids_the_checkpoint() {
    let disk = filled();
    let mut batch = bbolt::Batch::new();
    batch.create_bucket(b"key");
    let db = bbolt::Db::open(&disk.shared(), &config().db_path(), bbolt::Options::default()).unwrap();
    db.commit(&batch).unwrap();
    drop(db);
    assert!(!has_logged(&start(&disk), LOADED));
}

#[test]
fn a_crash_at_any_step_of_a_checkpoint_leaves_a_usable_one() {
    for step in 0.. {
        let disk = filled();
        let mut driver = about_to_checkpoint(&disk);
        disk.stop_at(disk.steps() + step);
        driver.jobs_are_frozen = false;
        driver.settle();
        let restarted = start(&disk.crash(step, CrashMode::Any));
        assert!(has_logged(&restarted, LOADED), "step {step}");
        assert_eq!(restarted.member.views.load().keys(), 20);
        if !disk.stopped() {
            break;
        }
    }
}

#[test]
fn writes_resume_after_the_disk_was_full_at_any_step_of_a_checkpoint() {
    for step in 0.. {
        let disk = filled();
        let mut driver = about_to_checkpoint(&disk);
        disk.lack_room_from(disk.steps() + step);
        driver.jobs_are_frozen = false;
        driver.settle();
        disk.lack_no_room();
        driver.advance(Duration::from_secs(3));
        assert!(driver.call(put("k", "v")).unwrap().is_ok(), "step {step}");
        if disk.take_lacked() == 0 && step > 10 {
            break;
        }
    }
}

#[test]
fn a_damaged_file_keeps_its_checkpoint_on_a_full_disk() {
    let (disk, mut config) = (MemDisk::new(), config());
    config.page_cache_bytes_max = 0;
    let mut driver = Driver::open(&disk.shared(), &config, 1).unwrap();
    assert!(driver.until_ready());
    driver.call(put("k", "old".repeat(1200))).unwrap().unwrap();
    fill(&mut driver);
    let file = disk.open(&config.db_path(), Open::Read).unwrap();
    let mut content = vec![0; 1 << 20];
    file.read_at(&mut content, 0).unwrap();
    for at in (0..content.len()).filter(|at| content[*at..].starts_with(b"oldoldold")) {
        disk.flip(&config.db_path(), at as u64, 1).unwrap();
    }
    driver.call(compaction(3, false)).unwrap().unwrap();
    driver.advance(Duration::from_secs(2));
    assert!(has_logged(&driver, "the data file is damaged"));
    for _ in 0..20 {
        disk.set_space(Some(disk.used_bytes()));
        driver.propose(put_sized("large", 1_000_000));
        driver.advance(Duration::from_millis(300));
    }
    assert!(driver.member.shared.raft_status.a_disk_is_full());
    disk.set_space(None);
    driver.advance(Duration::from_secs(3));
    driver.stop();
    assert!(has_logged(&start(&disk), LOADED));
}

#[test]
fn damage_in_the_rows_that_a_start_skips_stops_the_member_for_good() {
    // The first mask changes the key, and the second makes the row undecodable.
    for (offset, mask) in [(2, 0x40), (0, 0x05)] {
        let disk = filled();
        let file = disk.open(&config().db_path(), Open::Read).unwrap();
        let mut content = vec![0; 1 << 20];
        file.read_at(&mut content, 0).unwrap();
        let copies = content
            .windows(7)
            .enumerate()
            .filter(|(_, bytes)| *bytes == b"\x0a\x05key-3");
        for (at, _) in copies {
            disk.flip(&config().db_path(), at as u64 + offset, mask).unwrap();
        }
        // As in a file without checksums, only the index checkpoint can reveal the damage.
        let raw = bbolt::raw::RawFile::open(&disk, &config().db_path(), Open::Write);
        raw.unwrap().drop_checksums().unwrap();
        let mut driver = Driver::open(&disk.shared(), &config(), 1).unwrap();
        driver.settle();
        assert!(
            driver
                .queues
                .fatal
                .borrow()
                .as_ref()
                .unwrap()
                .reason
                .contains("recover")
        );
        let refusal = Driver::open(&disk.crash(0, CrashMode::LoseUnsynced).shared(), &config(), 1).err();
        assert!(
            matches!(refusal, Some(member::Error::Damaged { .. })),
            "{refusal:?}"
        );
    }
}

#[test]
fn a_data_file_that_has_lost_its_consistent_index_is_refused() {
    let disk = filled();
    let mut batch = bbolt::Batch::new();
    batch.delete(b"meta", "consistent_index".into());
    let db = bbolt::Db::open(&disk.shared(), &config().db_path(), bbolt::Options::default()).unwrap();
    db.commit(&batch).unwrap();
    drop(db);
    let refusal = Driver::open(&disk.shared(), &config(), 1).err().unwrap();
    assert!(refusal.to_string().contains("no consistent index"), "{refusal}");
}
