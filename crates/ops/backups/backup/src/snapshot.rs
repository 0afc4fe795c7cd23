//! A validated snapshot in a local temporary file. The file has no name in the file system, so a killed process leaves
//! no unencrypted data behind.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bbolt::{Db, Wait};
use disk::RealDisk;
use mvcc::{Record, RevKey, schema};
use types::Revision;

use crate::checksum::{CHECKSUM_BYTES, write_snapshot};
use crate::error::Error;
use crate::manifest::Content;
use crate::paced_file::PacedFile;
use crate::replayer::{Replayer, Rules};

/// The size of the page cache for a snapshot. Snapshots are read from start to end, so a larger cache would not help.
const CACHE_BYTES_MAX: usize = 2 << 20;

/// The `key` and the `range_end` of a range request.
pub type KeyRange<'a> = (&'a [u8], &'a [u8]);

/// A snapshot whose pages and revisions were all read without an error.
pub struct Snapshot {
    file: File,
    db: Db,
    /// The facts for the manifest.
    pub content: Content,
}

impl Snapshot {
    /// Checks all pages, builds the key index as a starting member does, and computes the hash. The caller checks the
    /// SHA-256 at the end of the file.
    pub(crate) fn open(file: File) -> Result<Snapshot, String> {
        let path = path_of(&file);
        Snapshot::open_at(file, Path::new(&path))
            .map_err(|error| error.to_string().replace(&path, "the snapshot"))
    }

    fn open_at(file: File, path: &Path) -> Result<Snapshot, Box<dyn std::error::Error>> {
        let options = bbolt::Options {
            read_only: true,
            cache_bytes_max: CACHE_BYTES_MAX,
            ..bbolt::Options::default()
        };
        let db = Db::open(&RealDisk::shared(), path, options)?;
        if let Some(violation) = db.check().first() {
            return Err(format!("the snapshot has an invalid page: {violation}").into());
        }
        let rows = db.snapshot();
        let hash = mvcc::hash_kv_of_file(&rows, Revision::ZERO)?;
        let (index, term) = schema::consistent_index(&rows)?;
        // Also check that the leases and alarms can be decoded. The hash only covers keys, and a member can't start
        // with invalid leases or alarms.
        schema::leases(&rows)?;
        schema::alarms(&rows)?;
        let content = Content {
            bytes: file.metadata()?.len(),
            index,
            term,
            revision: hash.revision,
            compact_revision: hash.compact_revision,
            hash: hash.hash,
            cluster_version: schema::cluster_version(&rows)?.map(|version| version.to_string()),
        };
        Ok(Snapshot { file, db, content })
    }

    /// Strips the checksum and opens the file for replaying entries.
    pub(crate) fn into_replayer(self, work_dir: &Path) -> Result<Replayer, Error> {
        drop(self.db);
        self.file
            .set_len(self.content.bytes - CHECKSUM_BYTES)
            .map_err(Error::work_dir(work_dir))?;
        // Open the file with a minimum TTL of 0, so that the TTLs of the stored leases stay unchanged. The real
        // settings come later, from each log file that is replayed.
        Replayer::open(
            Path::new(&path_of(&self.file)),
            Rules {
                min_ttl: 0,
                ..Rules::default()
            },
        )
    }

    /// Copies the result of a replay to a new file, and checks it.
    pub(crate) fn of_replay(mut replayer: Replayer, work_dir: &Path) -> Result<Snapshot, Error> {
        let stream = replayer.flush()?.stream();
        drop(replayer);
        let file = tempfile::tempfile_in(work_dir).map_err(Error::work_dir(work_dir))?;
        write_snapshot(stream, &mut PacedFile::new(&file)).map_err(Error::work_dir(work_dir))?;
        Snapshot::open(file).map_err(Error::Store)
    }

    /// Writes the data without the checksum to a new file with mode 0600, and syncs that file.
    pub fn save_data_file(&self, path: &Path) -> io::Result<()> {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        io::copy(
            &mut self.reader()?.take(self.content.bytes - CHECKSUM_BYTES),
            &mut PacedFile::with_reserve(&file, wal::Reserve::BYTES_MAX),
        )?;
        file.sync_all()
    }

    /// Returns a read-only view of the data file's buckets.
    pub fn rows(&self) -> bbolt::Snapshot {
        self.db.snapshot()
    }

    /// Rewinds the file and returns it for reading. The format is that of `etcdctl snapshot save`.
    pub fn reader(&self) -> io::Result<&File> {
        (&self.file).rewind()?;
        Ok(&self.file)
    }

    /// Returns the encoded `KeyValue` messages of a range at a revision, ordered by key.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot does not have the revision, or if the local file cannot be read.
    pub fn range(&self, range: KeyRange<'_>, revision: Revision) -> Result<Vec<Vec<u8>>, mvcc::Error> {
        self.range_where(range, revision, &|_| true)
    }

    /// Like [`Snapshot::range`], but only for the keys that `is_wanted` accepts.
    pub fn range_where(
        &self,
        range: KeyRange<'_>,
        revision: Revision,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Vec<Vec<u8>>, mvcc::Error> {
        if revision < self.content.compact_revision {
            return Err(mvcc::Error::Compacted);
        }
        if revision > self.content.revision {
            return Err(mvcc::Error::FutureRevision);
        }
        let mut pairs = BTreeMap::new();
        self.scan(range, |at, key, pair| {
            match at.tombstone {
                _ if at.rev.main > revision || !is_wanted(key) => None,
                true => pairs.remove(key),
                false => pairs.insert(key.to_vec(), pair.to_vec()),
            };
        })?;
        Ok(pairs.into_values().collect())
    }

    /// Calls `found` for each stored change in a key range, oldest first, passing it the revision, the key and the
    /// encoded `KeyValue`.
    pub(crate) fn scan(
        &self,
        range: KeyRange<'_>,
        mut found: impl FnMut(RevKey, &[u8], &[u8]),
    ) -> Result<(), mvcc::Error> {
        let rows = self.db.snapshot();
        let mut cursor = rows.cursor(schema::KEY.as_bytes(), Wait::Block)?;
        let mut next = cursor.first()?;
        while let Some((row, pair)) = next {
            if let Some(record) =
                Record::decode(&pair).filter(|record| mvcc::covers(range.0, range.1, record.key))
            {
                found(RevKey::decode(&row)?, record.key, &pair);
            }
            next = cursor.next()?;
        }
        Ok(())
    }
}

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
