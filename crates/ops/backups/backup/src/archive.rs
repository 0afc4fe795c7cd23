//! Writes, lists, reads and deletes a cluster's full backups, which live in `<cluster ID>/full/` in the target.
//!
//! The manifest is uploaded only after the snapshot has been read back, so an interrupted upload can't be mistaken for
//! a backup. Files are never overwritten, and files whose names don't follow our pattern are left alone.

use std::collections::BTreeMap;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::path::Path;

use crate::age::{self, Identity, Recipient};
use crate::catalog::{Catalog, Entry, State};
use crate::checksum::{Hashing, OnProgress, copy, copy_snapshot};
use crate::compression::{compress, decompress};
use crate::draft::Draft;
use crate::error::Error;
use crate::location::Location;
use crate::manifest::{COMPRESSED, MANIFEST_BYTES_MAX, Manifest};
use crate::name::{BackupId, MANIFEST};
use crate::paced_file::PacedFile;
use crate::receipt::Receipts;
use crate::retention::Policy;
use crate::snapshot::Snapshot;

/// The name of the dummy backups that version 1.2 left as a warning to older versions. Operators can't choose it.
const NOTICE: &str = "needs a newer Mainstay";

/// The backups of one cluster in one target.
pub struct Archive {
    /// The target.
    pub location: Location,
    /// The cluster ID.
    pub cluster_id: u64,
}

/// The settings of one backup. [`Manifest`] explains the fields.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)]
pub struct StoreOptions {
    pub member: String,
    pub name: Option<String>,
    pub recipients: Vec<Recipient>,
    pub policy: Option<Policy>,
}

impl Location {
    /// Finds the cluster with this hexadecimal ID, or the target's only cluster if `wanted` is empty.
    ///
    /// # Errors
    /// If there is no such cluster. The message lists the clusters to choose from.
    pub fn choose_cluster(&self, wanted: &str) -> Result<u64, Error> {
        let all = self.clusters()?;
        let found = match (wanted, all.as_slice()) {
            ("", [only]) => Some(*only),
            _ => u64::from_str_radix(wanted, 16).ok().filter(|id| all.contains(id)),
        };
        if let Some(cluster_id) = found {
            return Ok(cluster_id);
        }
        let mut text = format!("choose one of the clusters in {}:", self.url);
        let current = self.current_clusters()?;
        for cluster_id in all {
            let inventory = self.archive(cluster_id).inventory()?;
            let newest = match (inventory.newest(), inventory.catalog.complete().next_back()) {
                (Some(point), Some((_, manifest))) => {
                    format!("ends at {point}, member {:?}", manifest.member)
                }
                _ => "has no complete backup".to_owned(),
            };
            let fate = if current.contains(&cluster_id) {
                ""
            } else {
                " (replaced)"
            };
            text += &format!("\n  --cluster-id={cluster_id:016x}   {newest}{fate}");
        }
        Err(Error::Settings(text))
    }

    /// The files of one cluster.
    pub fn archive(&self, cluster_id: u64) -> Archive {
        Archive {
            location: self.clone(),
            cluster_id,
        }
    }
}

impl Archive {
    /// Uploads a snapshot and then its manifest, and reads each of them back.
    ///
    /// # Errors
    /// Fails if the target fails, or if the bytes read back differ from the upload. A failed upload is deleted on a
    /// best-effort basis.
    pub fn store(
        &self,
        draft: &Draft,
        options: &StoreOptions,
        progress: OnProgress<'_>,
    ) -> Result<Entry, Error> {
        let content = draft.snapshot.content.clone();
        let id = BackupId {
            time: draft.time,
            index: content.index,
            revision: content.revision,
            nonce: fastrand::u32(..),
        };
        let mut manifest = Manifest {
            format: COMPRESSED,
            cluster_id: format!("{:016x}", self.cluster_id),
            id: id.to_string(),
            name: options.name.clone(),
            member: options.member.clone(),
            stored_bytes: 0,
            stored_sha256: String::new(),
            recipients: options.recipients.iter().map(Recipient::to_string).collect(),
            content,
            comparison: draft.comparison.clone(),
            policy: options.policy.clone(),
            point: draft.point,
        };
        let mut files = vec![manifest.file()];
        let stored = self
            .store_snapshot(&draft.snapshot, &options.recipients, &mut manifest, progress)
            .and_then(|()| {
                files.push(format!("{id}{MANIFEST}"));
                self.store_text(&files[1], &manifest.encode())
            });
        let entry = Entry {
            id,
            state: State::Complete(Box::new(manifest)),
            files,
        };
        if stored.is_err() {
            let _ = self.delete(&entry);
        }
        stored?;
        self.receipts().write(&id.to_string())?;
        Ok(entry)
    }

    pub(crate) fn receipts(&self) -> Receipts<'_> {
        Receipts {
            location: &self.location,
            cluster_id: self.cluster_id,
        }
    }

    fn store_snapshot(
        &self,
        snapshot: &Snapshot,
        recipients: &[Recipient],
        manifest: &mut Manifest,
        progress: OnProgress<'_>,
    ) -> Result<(), Error> {
        let path = self.path(&manifest.file());
        // We check an upload by reading it back and decrypting it, but the member has only public keys. So we also
        // encrypt to a throwaway key. That key is dropped after the check, so this process can't decrypt its earlier
        // backups.
        let mut identities = Vec::new();
        let mut upload = || {
            let mut stream: Box<dyn Read> = Box::new(compress(Uploading {
                plain: snapshot.reader()?,
                total: snapshot.content.bytes,
                progress,
            })?);
            if !recipients.is_empty() {
                identities.push(Identity::generate());
                stream = Box::new(age::encrypt(
                    stream,
                    &[recipients, &[identities[0].recipient()]].concat(),
                )?);
            }
            let mut stream = Hashing::new(stream, &|_| {});
            self.location.target.write(&path, &mut stream)?;
            Ok((stream.bytes, stream.sha256()))
        };
        (manifest.stored_bytes, manifest.stored_sha256) =
            upload().map_err(self.location.failed("write", &path))?;
        self.download(manifest, &identities, &mut io::sink(), Path::new(""), progress)
    }

    /// Uploads a small file, such as a manifest, and reads it back.
    fn store_text(&self, file: &str, text: &str) -> Result<(), Error> {
        let path = self.path(file);
        let written = self.location.target.write(&path, &mut text.as_bytes());
        written.map_err(self.location.failed("write", &path))?;
        match self
            .read_manifest(file)
            .map_err(|error| self.unreadable(file, error))?
            == text.as_bytes()
        {
            true => Ok(()),
            false => Err(self.damaged(file, "the target returns other bytes than it has received")),
        }
    }

    /// Lists the backups and reads their manifests. Does not read snapshots.
    pub fn catalog(&self) -> Result<Catalog, Error> {
        let saved = self.receipts().backups()?;
        let listing = self.location.list(&self.path(""))?;
        let mut groups: BTreeMap<BackupId, BTreeMap<String, u64>> =
            saved.iter().map(|id| (*id, BTreeMap::new())).collect();
        for (name, bytes) in listing.files {
            if let Some(id) = BackupId::of_file(&name) {
                groups.entry(id).or_default().insert(name, bytes);
            }
        }
        let mut catalog = Catalog::default();
        for (id, sizes) in groups {
            let file = format!("{id}{MANIFEST}");
            let state = match sizes.contains_key(&file).then(|| self.read_manifest(&file)) {
                None if !saved.contains(&id) => State::Unfinished,
                // The manifest is missing, and the backup's receipt (the empty file that records its existence) has
                // just disappeared too. That means that another process is deleting the backup.
                None if !self.receipts().backups()?.contains(&id) => continue,
                None if sizes.is_empty() => {
                    State::Damaged("the snapshot and the manifest are missing".to_owned())
                }
                None => State::Damaged("the manifest is missing".to_owned()),
                Some(Ok(bytes)) => self
                    .check(id, &bytes, &sizes)
                    .map_or_else(State::Damaged, State::Complete),
                // Another process has deleted this backup since we listed the folder.
                Some(Err(error)) if error.kind() == ErrorKind::NotFound => continue,
                // Report the backup as damaged, because failing the whole listing would block new backups.
                Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
                    State::Damaged(format!("the manifest cannot be read: {error}"))
                }
                Some(Err(error)) => return Err(self.unreadable(&file, error)),
            };
            let entry = Entry {
                id,
                state,
                files: sizes.into_keys().collect(),
            };
            if entry.name() != Some(NOTICE) {
                catalog.entries.push(entry);
            }
        }
        Ok(catalog)
    }

    fn read_manifest(&self, file: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.location
            .target
            .read(&self.path(file))?
            .take(MANIFEST_BYTES_MAX)
            .read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn check(
        &self,
        id: BackupId,
        bytes: &[u8],
        sizes: &BTreeMap<String, u64>,
    ) -> Result<Box<Manifest>, String> {
        let manifest = Manifest::decode(bytes)?;
        if manifest.cluster_id != format!("{:016x}", self.cluster_id) {
            return Err("the manifest belongs to another cluster".to_owned());
        }
        let content = &manifest.content;
        if manifest.id != id.to_string()
            || (content.index, content.revision) != (id.index, id.revision)
            || manifest
                .point
                .is_some_and(|point| (point.index, point.revision) != (id.index, id.revision))
        {
            return Err("the manifest belongs to another backup".to_owned());
        }
        match sizes.get(&manifest.file()) {
            Some(bytes) if *bytes == manifest.stored_bytes => Ok(Box::new(manifest)),
            Some(bytes) => Err(format!(
                "the snapshot has {bytes} bytes instead of {}",
                manifest.stored_bytes
            )),
            None => Err("the snapshot is missing".to_owned()),
        }
    }

    /// Downloads a backup to a file in `work_dir`, unpacks and checks it, and compares it with its manifest.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if a check fails. [`Error::NoKey`] is only returned if the encrypted file matches its
    /// checksum.
    pub fn fetch(
        &self,
        entry: &Entry,
        identities: &[Identity],
        work_dir: &Path,
        progress: OnProgress<'_>,
    ) -> Result<Snapshot, Error> {
        let manifest = match &entry.state {
            State::Complete(manifest) => manifest,
            State::Unfinished => return Err(self.damaged(&entry.id.to_string(), "the manifest is missing")),
            State::Damaged(reason) => return Err(self.damaged(&entry.id.to_string(), reason)),
        };
        let file = tempfile::tempfile_in(work_dir).map_err(Error::work_dir(work_dir))?;
        self.download(
            manifest,
            identities,
            &mut PacedFile::new(&file),
            work_dir,
            progress,
        )?;
        let snapshot = Snapshot::open(file).map_err(|reason| self.damaged(&manifest.file(), reason))?;
        match snapshot.content == manifest.content {
            true => Ok(snapshot),
            false => Err(self.damaged(
                &manifest.file(),
                "the hash or the revisions differ from the manifest",
            )),
        }
    }

    /// Downloads, decrypts and decompresses a snapshot into `to`, verifying the checksums of both the stored bytes and
    /// the result. It never writes more than the size in the manifest. `dir` is only used in error messages.
    fn download(
        &self,
        manifest: &Manifest,
        identities: &[Identity],
        to: &mut dyn Write,
        dir: &Path,
        progress: OnProgress<'_>,
    ) -> Result<(), Error> {
        let file = manifest.file();
        let unreadable = |error| self.unreadable(&file, error);
        let stored = self.location.target.read(&self.path(&file)).map_err(unreadable)?;
        let on_bytes = |bytes| progress("reading", bytes, manifest.stored_bytes);
        let mut stored = Hashing::new(stored.take(manifest.stored_bytes.saturating_add(1)), &on_bytes);
        let mut copy_plain = |plain: &mut dyn Read| match manifest.is_compressed() {
            false => copy_snapshot(plain, manifest.content.bytes, to),
            true => copy_snapshot(
                &mut decompress(BufReader::new(plain))?,
                manifest.content.bytes,
                to,
            ),
        };
        let copied = match manifest.recipients.is_empty() {
            true => copy_plain(&mut stored).map(Some),
            false => age::decrypt(&mut stored, identities)
                .and_then(|plain| plain.map(|mut plain| copy_plain(&mut plain)).transpose()),
        };
        let outcome = match copied {
            Ok(Some(())) => Ok(()),
            Ok(None) => Err(Error::NoKey(manifest.recipients.clone())),
            Err(error) if stored.has_failed => return Err(unreadable(error)),
            Err(error) if error.kind() == ErrorKind::InvalidData => Err(self.damaged(&file, error)),
            Err(error) => return Err(Error::work_dir(dir)(error)),
        };
        // A damaged encryption header looks like a wrong key, so verify the checksum before reporting `outcome`.
        copy(&mut stored, &mut io::sink()).map_err(unreadable)?;
        match stored.sha256() == manifest.stored_sha256 {
            true => outcome,
            false => Err(self.damaged(&file, "its SHA-256 differs from that of the uploaded file")),
        }
    }

    /// Deletes a backup. Its receipt (the empty file that records its existence) and its manifest are deleted first, so
    /// that after an interruption the remaining files look like an unfinished backup instead of a damaged one.
    pub fn delete(&self, entry: &Entry) -> Result<(), Error> {
        self.receipts().delete(&entry.id.to_string())?;
        let mut files: Vec<&String> = entry.files.iter().collect();
        files.sort_by_key(|file| !file.ends_with(MANIFEST));
        files
            .into_iter()
            .try_for_each(|file| self.delete_file(&self.path(file)))
    }

    pub(crate) fn delete_file(&self, path: &str) -> Result<(), Error> {
        match self.location.target.delete(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            deleted => deleted.map_err(self.location.failed("delete", path)),
        }
    }

    /// The URL of one of a backup's files.
    pub fn url(&self, file: &str) -> String {
        format!("{}/{}", self.location.url, self.path(file))
    }

    fn path(&self, file: &str) -> String {
        format!("{:016x}/full/{file}", self.cluster_id)
    }

    fn damaged(&self, file: &str, reason: impl ToString) -> Error {
        Error::Damaged {
            path: self.url(file),
            reason: reason.to_string(),
        }
    }

    fn unreadable(&self, file: &str, error: io::Error) -> Error {
        match error.kind() {
            ErrorKind::NotFound => self.damaged(file, "the file is missing"),
            _ => self.location.failed("read", &self.path(file))(error),
        }
    }
}

/// Reports the progress of an upload in uncompressed bytes, since the compressed size isn't known until the end.
struct Uploading<'a, R> {
    plain: R,
    total: u64,
    progress: OnProgress<'a>,
}

impl<R: Read> Read for Uploading<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.plain.read(buffer)?;
        (self.progress)("uploading", bytes as u64, self.total);
        Ok(bytes)
    }
}
