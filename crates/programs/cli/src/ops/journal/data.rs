//! Temporary data files, and the changes that turn a snapshot of any cluster into the first snapshot of a journal.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use backup::{Replayer, Rules};
use bbolt::{Batch, Db, Options};
use disk::RealDisk;
use mvcc::schema;
use recovery::new_cluster;
use recovery::snapshot::{self, SnapshotFile};
use types::{LeaseId, LogIndex, Revision, Term};

use crate::Failure;
use crate::ops::backup::failed;
use crate::output::Output;
use crate::progress::Progress;
use crate::text::of_system;

/// Enough of a data file to include both meta pages, whatever its page size.
const META_PAGES_BYTES: u64 = 128 << 10;

/// A data file in the temporary directory. It has no name, so a killed process leaves no data behind.
pub(super) struct Scratch {
    pub(super) file: File,
}

impl Scratch {
    /// A file without any content.
    pub(super) fn new() -> Result<Scratch, Failure> {
        let file = tempfile::tempfile().map_err(of_scratch)?;
        Ok(Scratch { file })
    }

    /// A data file with nothing but an empty `key` bucket.
    pub(super) fn initialized() -> Result<Scratch, Failure> {
        // Until a data file has had its first commit, opening it syncs its directory, so it needs a name that long.
        let named = tempfile::NamedTempFile::new().map_err(of_scratch)?;
        let options = Options {
            sync: false,
            ..Options::default()
        };
        let mut batch = Batch::new();
        batch.create_bucket(schema::KEY.as_bytes());
        let db = Db::open(&RealDisk::shared(), named.path(), options);
        db.and_then(|db| db.commit(&batch)).map_err(failed)?;
        let file = named.into_file();
        Ok(Scratch { file })
    }

    /// The data file of a cluster that has never had a member or a key.
    pub(super) fn empty_cluster() -> Result<Scratch, Failure> {
        let scratch = Scratch::initialized()?;
        let mut batch = Batch::new();
        for bucket in schema::BUCKETS {
            batch.create_bucket(bucket.as_bytes());
        }
        put_beginning(&mut batch, LogIndex(1), Term(1));
        scratch
            .open()?
            .commit(&batch)
            .map_err(|error| scratch.failed(error))?;
        Ok(scratch)
    }

    /// Copies a snapshot and verifies its checksum. A member's data file has no checksum, and is accepted too.
    pub(super) fn copy_of(source: &Path) -> Result<Scratch, Failure> {
        let (name, of_source) = (source.display(), |error| Failure::of_file(source, &error));
        let unpacked = SnapshotFile::open(source, &std::env::temp_dir())?;
        let meta_pages = || {
            let mut start = Vec::new();
            File::open(&unpacked.path)?
                .take(META_PAGES_BYTES)
                .read_to_end(&mut start)?;
            Ok(start)
        };
        let before = meta_pages().map_err(of_source)?;
        if !bbolt::is_meta_page(&before) {
            return Err(failed(format!("{name} is not a snapshot")).with_tip(
                "'mainstay snapshot save' takes one from etcd or Mainstay, or from kine if you add --from-kine",
            ));
        }
        let mut from = File::open(&unpacked.path).map_err(of_source)?;
        let size = from.metadata().map_err(of_source)?.len();
        let damaged = |what: &str| {
            failed(format!("{name} {what}")).with_tip("copy the file again, or take a new snapshot")
        };
        if !snapshot::has_digest(size) && size % snapshot::SECTOR_BYTES != 0 {
            return Err(damaged("is incomplete, or other output follows the snapshot"));
        }
        let mut scratch = Scratch::new()?;
        let mut bar = crate::progress::Progress::of_bytes("reading", 0);
        let mut progress = |done, total| bar.set(done, total);
        let copied = snapshot::copy_content(source, &mut from, false, &mut progress, |bytes| {
            scratch.file.write_all(bytes).map_err(of_scratch)
        });
        copied.map_err(|failure| match failure.cause {
            crate::Cause::DamagedFile => damaged("is damaged: it doesn't match its checksum"),
            _ => failure,
        })?;
        // A halted member keeps its data file open, so we can't take the lock. But a commit never overwrites the pages
        // of the previous one, so the copy is consistent as long as the meta pages have stayed the same.
        if meta_pages().map_err(of_source)? != before {
            return Err(
                failed(format!("{name} changed while it was being read")).with_tip(
                    "a member is writing to it. Take a snapshot with 'mainstay snapshot save' instead",
                ),
            );
        }
        if !snapshot::has_digest(size) {
            note!(
                "{name} is a data file without a checksum. Unless its member has halted or stopped in an orderly way, \
                 it may lack the newest writes."
            );
        }
        Ok(scratch)
    }

    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    pub(super) fn open(&self) -> Result<Db, Failure> {
        let options = Options {
            sync: false,
            ..Options::default()
        };
        Db::open(&RealDisk::shared(), &self.path(), options).map_err(|error| self.failed(error))
    }

    /// Writes the file in the format of `snapshot save`, and returns the number of bytes.
    pub(super) fn save(&self, output: &mut Output) -> Result<u64, Failure> {
        let stream = self.open()?.snapshot().stream();
        let size = stream.size() + snapshot::DIGEST_BYTES;
        backup::write_snapshot(stream, &mut output.file)
            .map_err(|error| Failure::of_file(&output.path, &error))?;
        Ok(size)
    }

    /// Reports an error that concerns this file, without the path that means nothing to the user.
    pub(super) fn failed(&self, error: impl ToString) -> Failure {
        let name = format!("the temporary copy in {}", std::env::temp_dir().display());
        failed(
            error
                .to_string()
                .replace(&self.path().display().to_string(), &name),
        )
    }
}

pub(super) fn of_scratch(error: io::Error) -> Failure {
    let (dir, error) = (std::env::temp_dir(), of_system(&error));
    failed(format!(
        "cannot write a temporary file in {}: {error}",
        dir.display()
    ))
    .with_tip("set TMPDIR to a directory with room for twice the data")
}

/// Records that a file without members stands at `index` and `term`. etcd takes a file that lacks the term or the
/// configuration for one of version 3.4, and refuses it.
fn put_beginning(batch: &mut Batch, index: LogIndex, term: Term) {
    let conf_state = schema::encode_conf_state(&schema::ConfState::default());
    batch.put(schema::META.as_bytes(), "confState".into(), conf_state.into());
    new_cluster::put_consistent_index(batch, index, term);
}

/// A data file that a journal can begin with. The same input always gives the same bytes.
pub(super) struct FirstSnapshot {
    pub(super) db: Db,
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) revision: Revision,
    /// The revision before `--bump-revision`.
    pub(super) source_revision: Revision,
    /// The compacted revision before `--bump-revision`.
    pub(super) source_compacted: Revision,
    /// Each lease with its TTL in seconds.
    pub(super) leases: Vec<(LeaseId, i64)>,
}

impl FirstSnapshot {
    /// Removes the old cluster's members and their alarms, leaves out the free pages, and checks that a member can
    /// start from the result. A `bump` is added to the file's revision or to `floor`, whichever is higher.
    pub(super) fn prepare(source: Scratch, bump: i64, floor: Revision) -> Result<FirstSnapshot, Failure> {
        let db = source.open()?;
        if let Some(violation) = db.check().first() {
            return Err(failed(format!("it has an invalid page: {violation}")));
        }
        let rows = db.snapshot();
        let (index, term) = schema::consistent_index(&rows).map_err(|error| source.failed(error))?;
        let (index, term) = (index.max(LogIndex(1)), term.max(Term(1)));
        let source_revision = new_cluster::revision_of(&rows).map_err(|error| source.failed(error))?;
        let source_revision = source_revision.max(Revision(1));
        let source_compacted = aside::compacted(&rows).map_err(|error| source.failed(error))?;
        let leases = schema::leases(&rows).map_err(|error| source.failed(error))?;
        for alarm in schema::alarms(&rows).map_err(|error| source.failed(error))? {
            let kind = api::etcdserverpb::AlarmType::try_from(alarm.kind)
                .map_or("unknown", |kind| kind.as_str_name());
            note!(
                "Warning: the old cluster had a {kind} alarm on member {:x}, which is not imported.",
                alarm.member_id
            );
        }
        drop(rows);
        let cleared = new_cluster::clear(&db, &[schema::MEMBERS, schema::MEMBERS_REMOVED, schema::ALARM]);
        cleared.map_err(|error| source.failed(error))?;
        let mut batch = Batch::new();
        put_beginning(&mut batch, index, term);
        let mut revision = source_revision;
        if bump > 0 {
            revision = new_cluster::bumped(revision.max(floor), bump)?;
            new_cluster::raise_revision(&mut batch, revision);
        }
        db.commit(&batch).map_err(|error| source.failed(error))?;

        let target = Scratch::initialized()?;
        let mut progress = Progress::of_bytes("defragmenting", db.size_in_use());
        let copied = bbolt::compact(&db.snapshot(), &target.open()?, &mut |bytes| progress.add(bytes));
        copied.map_err(|error| target.failed(error))?;
        drop((db, source, progress));
        Replayer::open(&target.path(), Rules::default()).map_err(|error| target.failed(error))?;
        Ok(FirstSnapshot {
            db: target.open()?,
            index,
            term,
            revision,
            source_revision,
            source_compacted,
            leases: leases.iter().map(|lease| (lease.id, lease.ttl)).collect(),
        })
    }
}
