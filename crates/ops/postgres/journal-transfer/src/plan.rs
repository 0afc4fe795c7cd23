//! An import from beginning to end.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use journal_protocol::{Description, Engine};
use types::Revision;

use crate::data::{FirstSnapshot, Scratch};
use crate::error::{Error, HostError};
use crate::host::Host;
use crate::import::{self, Outcome};
use crate::replace::{Replacement, revision_floor};
use crate::source::{Cluster, Source};

/// What to import, and how.
pub struct Options<'a> {
    /// Where the data is.
    pub from: Origin<'a>,
    /// If this is positive, the revision is raised by as much, and the history is marked as compacted.
    pub bump_revision: i64,
    /// Set if the import may replace a journal.
    pub replace: Option<Replace>,
}

/// Where the data of an import is.
pub enum Origin<'a> {
    /// In a snapshot, or in a member's data file.
    File(PathBuf),
    /// In a running cluster, whose clients must have been stopped.
    Cluster(Cluster<'a>),
}

/// How to treat the journal that an import replaces.
pub struct Replace {
    /// Whether to go ahead although the journal has lost writes, and it or a member has writes that the import lacks.
    pub may_discard: bool,
    /// Where to save the journal's data, instead of a new file in the working directory. `/dev/null` gives it up.
    pub save_to: Option<PathBuf>,
}

/// An import whose data has been read and checked, but which hasn't changed anything yet.
pub struct Import<'a> {
    host: &'a dyn Host,
    data: FirstSnapshot,
    /// The running cluster that the data comes from, or `None` for a file.
    source: Option<Source<'a>>,
    /// The existing journal and how to treat it, if there is one and the options allow replacing it.
    replaced: Option<(Description, Replace)>,
}

impl<'a> Import<'a> {
    /// Reads and checks the data.
    ///
    /// # Errors
    /// If it can't be read, or if no member could start from it.
    pub fn plan(
        engine: &mut dyn Engine,
        options: Options<'a>,
        host: &'a dyn Host,
    ) -> Result<Import<'a>, Error> {
        let replaced = import::existing(engine)?.zip(options.replace);
        let bump = options.bump_revision;
        let (scratch, source, name) = match options.from {
            Origin::File(path) => (Scratch::copy_of(&path, host)?, None, path.display().to_string()),
            Origin::Cluster(cluster) => {
                let (scratch, source) = Source::fetch(cluster)?;
                (scratch, Some(source), "the snapshot".to_owned())
            }
        };
        let floor = revision_floor(engine, replaced.as_ref().map(|(old, _)| old), bump, host);
        let data = FirstSnapshot::prepare(scratch, bump, floor, host)
            .map_err(|error| Error::Unusable(name, error.into()))?;
        Ok(Import {
            host,
            data,
            source,
            replaced,
        })
    }

    /// The revision at which the new journal begins.
    pub fn revision(&self) -> Revision {
        self.data.revision
    }

    /// The journal that the import replaces.
    pub fn replaced(&self) -> Option<&Description> {
        self.replaced.as_ref().map(|(old, _)| old)
    }

    /// Founds the journal, and returns it with the file that has the old journal's data, if one was saved.
    ///
    /// An upload can take long, so what would be lost is only judged after it. `confirm` is called once those losses
    /// have been named, and is the last chance to keep the old journal.
    ///
    /// # Errors
    /// If the import would lose writes that the options don't give up, or if the database fails.
    pub fn run(
        &self,
        engine: &mut dyn Engine,
        confirm: &dyn Fn(&Description) -> Result<(), HostError>,
    ) -> Result<(Outcome, Option<PathBuf>), Error> {
        let mut old_data = None;
        let mut last_check = |engine: &mut dyn Engine| {
            old_data = self.last_check(engine, confirm)?;
            Ok(())
        };
        let outcome = import::import(engine, &self.data, self.replaced(), &mut last_check, self.host)?;
        Ok((outcome, old_data))
    }

    /// Runs between the upload and the founding. Returns the file with the old journal's data, if it has saved one.
    fn last_check(
        &self,
        engine: &mut dyn Engine,
        confirm: &dyn Fn(&Description) -> Result<(), HostError>,
    ) -> Result<Option<PathBuf>, Error> {
        let Some((old, replace)) = &self.replaced else {
            self.check_source()?;
            return Ok(None);
        };
        let millis = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let default = PathBuf::from(format!("journal-{:x}-{millis}.db", old.cluster_id));
        let replacement = Replacement {
            data: &self.data,
            may_discard: replace.may_discard,
            save_to: std::path::absolute(replace.save_to.as_ref().unwrap_or(&default))?,
        };
        let mut confirm_and_check = || {
            confirm(old)?;
            self.check_source()
        };
        let is_saved = replacement.secure(engine, &mut confirm_and_check, self.host)?;
        if !is_saved {
            return Ok(None);
        }
        let path = replacement.save_to;
        self.host
            .note(&format!("Saved the old journal's data to {}.", path.display()));
        Ok(Some(path))
    }

    fn check_source(&self) -> Result<(), Error> {
        match &self.source {
            Some(source) => source.check_unchanged(&self.data, self.host),
            None => Ok(()),
        }
    }
}
