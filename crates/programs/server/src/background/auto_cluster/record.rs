//! `member/auto-cluster.json`, the state of `--auto-cluster` that has to survive a restart. etcd ignores the file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use auto_cluster::List;
use disk::Disk;
use recovery::state_file;
use serde::{Deserialize, Serialize};
use types::{Lookup, MemberId};

/// How many names we remember. Beyond that, we forget those that left the list longest ago.
const NAMES_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The ticket of a disk without data, and the member name for which it was drawn. The name keeps machines that were
    /// cloned from one image from sharing a ticket.
    pub ticket: Option<(String, MemberId)>,
    /// Every name that has been in the list, the most recent first.
    names: Vec<String>,
}

impl Record {
    /// Reads the record. A missing or damaged record counts as empty, which is safe: the member then draws a new
    /// ticket, and has no evidence that anyone was dropped from the list.
    pub fn read(disk: &dyn Disk, data_dir: &Path) -> Record {
        match state_file::read(disk, &path(data_dir)) {
            Lookup::Found(record) => record,
            Lookup::Absent | Lookup::Unknown(_) => Record::default(),
        }
    }

    /// Replaces the record atomically and durably.
    pub fn write(&self, disk: &dyn Disk, data_dir: &Path) -> Result<(), String> {
        state_file::write(disk, &path(data_dir), self).map_err(|error| error.to_string())
    }

    /// Remembers the names in `list`, and returns the remembered names that it lacks.
    pub fn note_list(&mut self, list: &List) -> BTreeSet<String> {
        self.names.retain(|name| !list.contains_key(name));
        self.names.truncate(NAMES_MAX);
        let dropped = self.names.iter().cloned().collect();
        self.names.splice(0..0, list.keys().cloned());
        dropped
    }
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/auto-cluster.json")
}
