//! `member/auto-cluster.json`, the state of `--auto-cluster` that has to survive a restart. etcd ignores the file.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use auto_cluster::List;
use disk::{Disk, Open};
use serde::{Deserialize, Serialize};
use types::MemberId;

const FILE_BYTES_MAX: usize = 256 << 10;
/// How many names we remember. Beyond that, we forget those that left the list longest ago.
const NAMES_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The ticket of a disk without data, and the member name for which it was drawn. The name keeps machines that were
    /// cloned from one image from sharing a ticket.
    pub ticket: Option<(String, MemberId)>,
    /// Whether the member has restored the cluster, and no second voter has a copy of the data yet.
    pub is_only_copy: bool,
    /// Every name that has been in the list, the most recent first.
    names: Vec<String>,
}

impl Record {
    /// Reads the record. A missing or damaged record counts as empty, which is safe: the member then draws a new
    /// ticket, and has no evidence that anyone was dropped from the list.
    pub fn read(disk: &dyn Disk, data_dir: &Path) -> Record {
        let read = || {
            let mut text = vec![0; FILE_BYTES_MAX];
            let length = disk.open(&path(data_dir), Open::Read)?.read_at(&mut text, 0)?;
            Ok::<Record, io::Error>(serde_json::from_slice(&text[..length])?)
        };
        read().unwrap_or_default()
    }

    /// Replaces the record atomically and durably.
    pub fn write(&self, disk: &dyn Disk, data_dir: &Path) -> Result<(), String> {
        let path = path(data_dir);
        let temporary = path.with_extension("tmp");
        let write = || {
            let file = disk.open(&temporary, Open::Truncate)?;
            file.write_at(serde_json::json!(self).to_string().as_bytes(), 0)?;
            file.sync_all()?;
            disk.rename(&temporary, &path)?;
            disk::sync_parent(disk, &path)
        };
        write().map_err(|error| format!("cannot write {}: {error}", path.display()))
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
