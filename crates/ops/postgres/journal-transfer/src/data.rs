//! Temporary data files, and the changes that turn a snapshot of any cluster into the first snapshot of a journal.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use backup::{Replayer, Rules};
use bbolt::{Batch, Db, Options};
use disk::RealDisk;
use mvcc::schema;
use recovery::new_cluster;
use recovery::snapshot::{self, SnapshotFile};
use types::{LeaseId, LogIndex, Revision, Term};

use crate::error::Error;
use crate::host::{Host, Output, Progress};

/// Enough of a data file to include both meta pages, whatever its page size.
const META_PAGES_BYTES: u64 = 128 << 10;

/// A data file in the temporary directory. It has no name, so a killed process leaves no data behind.
pub struct Scratch {
    pub(crate) file: File,
}

impl Scratch {
    /// A file without any content.
    pub(crate) fn new() -> Result<Scratch, Error> {
        let file = tempfile::tempfile().map_err(Error::Scratch)?;
        Ok(Scratch { file })
    }

    /// A data file with nothing but an empty `key` bucket.
    pub(crate) fn initialized() -> Result<Scratch, Error> {
        // Until a data file has had its first commit, opening it syncs its directory, so it needs a name that long.
        let named = tempfile::NamedTempFile::new().map_err(Error::Scratch)?;
        let options = Options {
            sync: false,
            ..Options::default()
        };
        let mut batch = Batch::new();
        batch.create_bucket(schema::KEY.as_bytes());
        let db = Db::open(&RealDisk::shared(), named.path(), options);
        db.and_then(|db| db.commit(&batch)).map_err(Error::data)?;
        let file = named.into_file();
        Ok(Scratch { file })
    }

    /// The data file of a cluster that has never had a member or a key.
    pub(crate) fn empty_cluster() -> Result<Scratch, Error> {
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
    pub(crate) fn copy_of(source: &Path, host: &dyn Host) -> Result<Scratch, Error> {
        let name = source.display();
        let of_source = |error| recovery::Error::Io(source.to_owned(), error);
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
            return Err(Error::NotASnapshot(source.to_owned()));
        }
        let mut from = File::open(&unpacked.path).map_err(of_source)?;
        let size = from.metadata().map_err(of_source)?.len();
        if !snapshot::has_digest(size) && size % snapshot::SECTOR_BYTES != 0 {
            return Err(Error::Incomplete(source.to_owned()));
        }
        let mut scratch = Scratch::new()?;
        let mut progress = host.progress("reading");
        let copied = snapshot::copy_content(source, &mut from, false, &mut progress, |bytes| {
            scratch.file.write_all(bytes).map_err(Error::Scratch)
        });
        copied.map_err(|error| match error {
            Error::File(recovery::Error::WrongHash { .. }) => Error::WrongChecksum(source.to_owned()),
            error => error,
        })?;
        // A halted member keeps its data file open, so we can't take the lock. But a commit never overwrites the pages
        // of the previous one, so the copy is consistent as long as the meta pages have stayed the same.
        if meta_pages().map_err(of_source)? != before {
            return Err(Error::BeingWritten(source.to_owned()));
        }
        if !snapshot::has_digest(size) {
            host.note(&format!(
                "{name} is a data file without a checksum. Unless its member has halted or stopped in an orderly \
                 way, it may lack the newest writes."
            ));
        }
        Ok(scratch)
    }

    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    pub(crate) fn open(&self) -> Result<Db, Error> {
        let options = Options {
            sync: false,
            ..Options::default()
        };
        Db::open(&RealDisk::shared(), &self.path(), options).map_err(|error| self.failed(error))
    }

    /// Writes the file in the format of `snapshot save`, and returns the number of bytes. The caller finishes `output`.
    ///
    /// # Errors
    /// If reading or writing fails.
    pub fn save(&self, output: &mut dyn Output) -> Result<u64, Error> {
        let stream = self.open()?.snapshot().stream();
        let (file, path) = output.file();
        let size = stream.size() + snapshot::DIGEST_BYTES;
        backup::write_snapshot(stream, file).map_err(recovery::Error::at(path))?;
        Ok(size)
    }

    /// Reports an error that concerns this file, without the path that means nothing to the user.
    pub(crate) fn failed(&self, error: impl ToString) -> Error {
        let name = format!("the temporary copy in {}", std::env::temp_dir().display());
        Error::Data(
            error
                .to_string()
                .replace(&self.path().display().to_string(), &name),
        )
    }
}

/// Records that a file without members stands at `index` and `term`. etcd takes a file that lacks the term or the
/// configuration for one of version 3.4, and refuses it.
fn put_beginning(batch: &mut Batch, index: LogIndex, term: Term) {
    let conf_state = schema::encode_conf_state(&schema::ConfState::default());
    batch.put(schema::META.as_bytes(), "confState".into(), conf_state.into());
    new_cluster::put_consistent_index(batch, index, term);
}

/// A data file that a journal can begin with. The same input always gives the same bytes.
pub(crate) struct FirstSnapshot {
    pub(crate) db: Db,
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) revision: Revision,
    /// The revision before `--bump-revision`.
    pub(crate) source_revision: Revision,
    /// The compacted revision before `--bump-revision`.
    pub(crate) source_compacted: Revision,
    /// Each lease with its TTL in seconds.
    pub(crate) leases: Vec<(LeaseId, i64)>,
}

impl FirstSnapshot {
    /// Removes the old cluster's members and their alarms, leaves out the free pages, and checks that a member can
    /// start from the result. A `bump` is added to the file's revision or to `floor`, whichever is higher.
    pub(crate) fn prepare(
        source: Scratch,
        bump: i64,
        floor: Revision,
        host: &dyn Host,
    ) -> Result<FirstSnapshot, Error> {
        let db = source.open()?;
        if let Some(violation) = db.check().first() {
            return Err(Error::Data(format!("it has an invalid page: {violation}")));
        }
        let rows = db.snapshot();
        let (index, term) = schema::consistent_index(&rows).map_err(|error| source.failed(error))?;
        let index = index.max(LogIndex(1));
        let term = term.max(Term(1));
        let source_revision = new_cluster::revision_of(&rows).map_err(|error| source.failed(error))?;
        let source_revision = source_revision.max(Revision(1));
        let source_compacted = aside::compacted(&rows).map_err(|error| source.failed(error))?;
        let leases = schema::leases(&rows).map_err(|error| source.failed(error))?;
        for alarm in schema::alarms(&rows).map_err(|error| source.failed(error))? {
            let kind = api::etcdserverpb::AlarmType::try_from(alarm.kind)
                .map_or("unknown", |kind| kind.as_str_name());
            host.note(&format!(
                "Warning: the old cluster had a {kind} alarm on member {:x}, which is not imported.",
                alarm.member_id
            ));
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
        let mut progress = Progress::new(host, "defragmenting", db.size_in_use());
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
