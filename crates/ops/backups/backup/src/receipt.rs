//! Receipts are empty files in `<cluster ID>/ends/` whose names record that a file was stored. There is one for each
//! backup, for the first log file of each chain, and for the last log file. Without them, a target that has
//! lost its oldest or newest files would look just like one that never had them. A receipt whose file is missing
//! reveals the loss.
//!
//! A receipt is written after its file and deleted before it. The folder sorts before `full` and `log`, so a tool that
//! copies the target in alphabetical order takes the receipts first, and an interrupted copy is noticed.

use std::collections::BTreeSet;
use std::io;

use crate::error::Error;
use crate::location::Location;
use crate::name::{BackupId, MANIFEST};

const ENDING: &str = ".saved";

/// Access to one cluster's receipts, which are empty files that record that a backup or log file was stored. A file
/// without a receipt is normal, since the two are written and deleted one after the other.
pub(crate) struct Receipts<'a> {
    pub(crate) location: &'a Location,
    pub(crate) cluster_id: u64,
}

impl Receipts<'_> {
    pub(crate) fn write(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        let written = self.location.target.write(&path, &mut io::empty());
        written.map_err(self.location.failed("write", &path))
    }

    pub(crate) fn delete(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        match self.location.target.delete(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => deleted.map_err(self.location.failed("delete", &path)),
        }
    }

    pub(crate) fn backups(&self) -> Result<BTreeSet<BackupId>, Error> {
        self.list(|name| BackupId::of_file(&format!("{name}{MANIFEST}")))
    }

    pub(crate) fn list<T: Ord>(&self, parse: impl Fn(&str) -> Option<T>) -> Result<BTreeSet<T>, Error> {
        let listing = self.location.list(&format!("{:016x}/ends/", self.cluster_id))?;
        let names = listing
            .files
            .iter()
            .filter_map(|(name, _)| name.strip_suffix(ENDING));
        Ok(names.filter_map(parse).collect())
    }

    fn path(&self, name: &str) -> String {
        format!("{:016x}/ends/{name}{ENDING}", self.cluster_id)
    }
}
