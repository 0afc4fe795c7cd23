//! A *notice* keeps Mainstay 1.0.0 from mistaking the last backup that it can read for the newest state.
//!
//! When 1.0.0 restores to a time, it ignores the backups that it can't read. If only such backups follow an old one, it
//! concludes that nothing has changed since, and restores the old one. So before the first compressed backup that
//! follows an uncompressed one, we store something that 1.0.0 takes for a complete backup but fails to restore: a
//! manifest in the old format, with a line of text in place of the snapshot.
//!
//! A notice has a name, so 1.0.0 never prunes it. It has no retention policy, so 1.0.0 never counts it as a scheduled
//! backup. Newer versions hide notices, and delete each one once the uncompressed backups before it are gone.

use crate::archive::Archive;
use crate::catalog::{Catalog, Entry};
use crate::checksum::sha256;
use crate::compression::Format;
use crate::error::Error;
use crate::manifest::{Comparison, Manifest};
use crate::name::{BackupId, MANIFEST};

/// The name that marks a manifest as a notice. Operators can't choose this name, because it contains spaces.
const NAME: &str = "needs a newer Mainstay";
const TEXT: &str =
    "this is not a snapshot; the later backups are compressed, and need a newer Mainstay than 1.0.0";

impl Entry {
    pub(crate) fn is_notice(&self) -> bool {
        self.name() == Some(NAME)
    }
}

impl Archive {
    /// Stores a notice for the compressed backup `id`, if the target needs one.
    pub(crate) fn store_notice(&self, id: BackupId, compressed: &Manifest) -> Result<(), Error> {
        let catalog = self.catalog()?;
        if uncompressed(&catalog).last() <= catalog.notices.last().map(|notice| notice.id) {
            return Ok(());
        }
        let id = BackupId {
            nonce: !id.nonce,
            ..id
        };
        let notice = Manifest {
            format: Format::V1 as u64,
            id: id.to_string(),
            name: Some(NAME.to_owned()),
            stored_bytes: TEXT.len() as u64,
            stored_sha256: sha256(TEXT.as_bytes()),
            comparison: Comparison {
                unknown: vec![TEXT.to_owned()],
                ..Comparison::default()
            },
            policy: None,
            point: None,
            ..compressed.clone()
        };
        self.store_text(&notice.file(), TEXT)?;
        self.store_text(&format!("{id}{MANIFEST}"), &notice.encode())
    }

    /// Deletes the notices for Mainstay 1.0.0 that no longer follow a backup in its format.
    pub fn delete_spent_notices(&self, catalog: &Catalog) -> Result<(), Error> {
        let oldest = uncompressed(catalog).next();
        let is_spent = |notice: &&Entry| oldest.is_none_or(|oldest| notice.id < oldest);
        catalog
            .notices
            .iter()
            .filter(is_spent)
            .try_for_each(|notice| self.delete(notice))
    }
}

/// The backups that 1.0.0 can read, oldest first.
fn uncompressed(catalog: &Catalog) -> impl Iterator<Item = BackupId> {
    let backups = catalog
        .complete()
        .filter(|(_, manifest)| manifest.format() == Format::V1);
    backups.map(|(entry, _)| entry.id)
}
