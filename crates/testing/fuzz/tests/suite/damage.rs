//! Damages one file of a data directory, starts a member on it, reads everything and writes a key.
//!
//! `cargo test` tries a sample. `DAMAGE_STEP=1` (`cargo xtask verify long/damaged-files`) tries every byte and every
//! length.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::LazyLock;

use api::method::Method;
use api::version::ReleaseLine;
use bytes::{Buf, Bytes};
use fuzz::node::{Node, request};
use fuzz::sample::{self, Files, disk_with};
use member::Config;
use member::frontend::Context;
use types::{MemberId, Term};

/// By default only every 53rd case is tried. A prime step avoids always hitting the same field of a page or record.
const STEP: usize = 53;
/// The highest revision in any sample directory.
const REVISIONS: usize = 27;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Flip {
        at: usize,
        bit: usize,
    },
    Cut(usize),
    /// A page of the data file is overwritten by another. If `is_stale`, the copy has the number of its new place, like a
    /// page whose later write was lost.
    Page {
        from: usize,
        to: usize,
        is_stale: bool,
    },
    Missing,
}

/// The permitted results.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    RightData,
    /// The member refuses to start, with an error that names the file or WAL directory and explains the repair.
    Refused,
    /// The damage changed a stored version number into another valid one, so the member refuses to start. Its error
    /// names the file and asks for the matching release.
    RefusedAsOtherRelease,
    /// The last segment is cut or missing, as if the last writes had never happened.
    ShorterWal,
    /// The data file is still valid, but its hash changed, so the hash check between members would find the damage.
    ValidFileOtherHash,
    /// The data file is still valid, and the damage is in data that the hash doesn't cover: leases, users, members or
    /// the consistent index.
    ValidFileSameHash,
}

/// What a member returned after starting on a data directory, without response headers. A response is `None` if the
/// request failed or got no reply.
#[derive(Debug, PartialEq)]
struct Observation {
    history: Vec<Option<Bytes>>,
    hash: Option<Bytes>,
    others: Vec<Option<Bytes>>,
    /// The term, vote and last entry in the WAL, which raft requires a member never to forget.
    promises: (Term, MemberId, Option<wal::Entry>),
}

static CALLS: LazyLock<Vec<(Method, Bytes)>> = LazyLock::new(|| {
    let range = |revision| {
        format!(r#"{{"key":"AA==","range_end":"AA==","serializable":true,"revision":{revision}}}"#)
    };
    let history = (1..=REVISIONS).map(|revision| (Method::Range, range(revision)));
    let others = [
        (Method::HashKv, "{}"),
        (Method::Range, r#"{"key":"AA==","range_end":"AA=="}"#),
        (Method::MemberList, "{}"),
        (Method::LeaseLeases, "{}"),
        (Method::LeaseTimeToLive, r#"{"ID":1,"keys":true}"#),
        (Method::Alarm, "{}"),
        (Method::AuthStatus, "{}"),
        (Method::UserGet, r#"{"name":"root"}"#),
        (Method::RoleGet, r#"{"role":"root"}"#),
        (Method::Put, r#"{"key":"YQ==","prev_kv":true}"#),
    ];
    let calls = history.chain(others.map(|(method, json)| (method, json.to_owned())));
    calls
        .map(|(method, json)| (method, request(method, &json)))
        .collect()
});

/// Starts a member on these files and records its responses. Fails with the member's error if it refuses to start or
/// stops.
fn observe(files: &Files, config: &Config, from: &wal::SnapshotRecord) -> Result<Observation, String> {
    let disk = disk_with(files);
    member::release_line(&disk.shared(), &config.data_dir).map_err(|error| error.to_string())?;
    let mut node = Node::start(&disk, config).map_err(|error| error.to_string())?;
    node.tick();
    let mut responses = CALLS.iter().map(|(method, request)| {
        let mut response = node.call(*method, request.clone(), Context::default())?.ok()?;
        response.advance(2 + usize::from(response[1]));
        Some(response)
    });
    let (_, mut wal) = wal::Wal::open(&disk_with(files).shared(), &config.wal_dir(), from).unwrap();
    let observation = Observation {
        history: responses.by_ref().take(REVISIONS).collect(),
        hash: responses.next().unwrap(),
        others: responses.collect(),
        promises: (wal.hard_state.term, wal.hard_state.vote, wal.entries.pop()),
    };
    node.tick();
    node.fatal()
        .map_or(Ok(observation), |fatal| Err(fatal.to_string()))
}

struct Directory {
    files: Files,
    config: Config,
    snapshot_record: wal::SnapshotRecord,
    intact: Observation,
    /// Whether the data file has checksums, so that no damage to it may go unnoticed.
    is_protected: bool,
    page_bytes: usize,
}

impl Directory {
    /// The damage to try: truncation at each length, and one flipped bit in each byte. In the length and type of a WAL
    /// record, every bit is flipped, because no checksum covers them.
    fn damages(&self, path: &Path, step: usize) -> Vec<Damage> {
        let positions = 0..self.files[path].len();
        let mut damages: Vec<_> = positions.clone().map(Damage::Cut).collect();
        damages.extend(positions.map(|at| Damage::Flip {
            at,
            bit: (at + at / 16) % 8,
        }));
        let mut records = wal::Records::open(&disk_with(&self.files), &self.config.wal_dir()).unwrap();
        while let Some(record) = records.next().unwrap() {
            if *record.path == *path {
                damages.extend((0..80).map(|bit| Damage::Flip {
                    at: record.offset as usize + bit / 8,
                    bit: bit % 8,
                }));
            }
        }
        let pages = 2..self.files[path].len() / self.page_bytes
            * usize::from(path == self.config.db_path() && self.is_protected);
        for (from, to) in pages
            .clone()
            .flat_map(|from| pages.clone().map(move |to| (from, to)))
        {
            damages.extend([false, true].map(|is_stale| Damage::Page { from, to, is_stale }));
        }
        damages
            .into_iter()
            .step_by(step)
            .chain([Damage::Missing])
            .collect()
    }

    fn judge(&self, path: &Path, damage: Damage) -> Result<Outcome, String> {
        let mut files = self.files.clone();
        match damage {
            Damage::Flip { at, bit } => files.get_mut(path).unwrap()[at] ^= 1 << bit,
            Damage::Cut(length) => files.get_mut(path).unwrap().truncate(length),
            Damage::Page { from, to, is_stale } => {
                let (file, bytes) = (files.get_mut(path).unwrap(), self.page_bytes);
                file.copy_within(from * bytes..(from + 1) * bytes, to * bytes);
                if is_stale {
                    file[to * bytes..][..8].copy_from_slice(&(to as u64).to_le_bytes());
                }
            }
            Damage::Missing => _ = files.remove(path),
        }
        let wal_dir = self.config.wal_dir();
        let name = if path.starts_with(&wal_dir) {
            &wal_dir
        } else {
            path
        };
        let seen = match observe(&files, &self.config, &self.snapshot_record) {
            Ok(seen) if seen == self.intact => return Ok(Outcome::RightData),
            Err(text) if text.contains(name.to_str().unwrap()) && text.contains("mainstay rejoin") => {
                return Ok(Outcome::Refused);
            }
            Err(text) if text.contains(name.to_str().unwrap()) && text.contains("downgrade the") => {
                return Ok(Outcome::RefusedAsOtherRelease);
            }
            result => result?,
        };
        let is_flip = matches!(damage, Damage::Flip { .. });
        let mut revisions = seen.history.iter().zip(&self.intact.history);
        let is_earlier_state = revisions.all(|(seen, intact)| seen == intact || seen.is_none());
        if !is_flip && path == self.files.keys().next_back().unwrap() && is_earlier_state {
            return Ok(Outcome::ShorterWal);
        }
        if !is_flip || path != self.config.db_path() || self.is_protected {
            return Err("wrong data".to_owned());
        }
        let db = bbolt::Db::open(&disk_with(&files).shared(), path, bbolt::Options::default()).unwrap();
        match db.check().first() {
            Some(violation) => Err(format!("wrong data, although a check finds {violation}")),
            None if seen.hash == self.intact.hash => Ok(Outcome::ValidFileSameHash),
            None => Ok(Outcome::ValidFileOtherHash),
        }
    }
}

fn check(files: Files, line: ReleaseLine, is_protected: bool) {
    let step = std::env::var("DAMAGE_STEP").map_or(STEP, |text| text.parse().unwrap());
    let config = sample::config(line);
    let (mut records, _) = wal::valid_snapshot_records(&disk_with(&files), &config.wal_dir()).unwrap();
    let snapshot_record = records.pop().unwrap();
    let intact = observe(&files, &config, &snapshot_record).unwrap();
    assert!(intact.hash.is_some() && intact.others.last().unwrap().is_some());
    let page_bytes = u32::from_le_bytes(files[&config.db_path()][24..28].try_into().unwrap()) as usize;
    let directory = Directory {
        is_protected,
        page_bytes,
        files,
        config,
        snapshot_record,
        intact,
    };
    let mut failures = 0;
    for (path, bytes) in &directory.files {
        let mut counts = BTreeMap::new();
        for damage in directory.damages(path, step) {
            let result = catch_unwind(AssertUnwindSafe(|| directory.judge(path, damage)));
            match result.unwrap_or(Err("panic".to_owned())) {
                Ok(outcome) => *counts.entry(outcome).or_insert(0) += 1,
                Err(text) => {
                    failures += 1;
                    println!("failed: {} {damage:?}: {text}", path.display());
                }
            }
        }
        println!("{} ({} bytes): {counts:?}", path.display(), bytes.len());
    }
    assert_eq!(failures, 0);
}

#[test]
fn damage_to_files_of_mainstay_is_refused_if_the_format_shows_it() {
    check(sample::written_by_mainstay(), ReleaseLine::V3_7, true);
}

#[test]
fn damage_to_files_of_etcd_is_refused_if_the_format_shows_it() {
    check(sample::written_by_etcd("3.5-snap"), ReleaseLine::V3_5, false);
}
