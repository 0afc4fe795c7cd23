//! A backup target in memory whose requests can fail, take effect without an acknowledgement, or take effect late.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, ErrorKind, Read};
use std::sync::Mutex;

use backup::{Listing, Target};
use mutex::lock;

pub struct MemTarget(Mutex<State>);

struct State {
    files: BTreeMap<String, Vec<u8>>,
    /// Writes that have timed out for the caller but may still take effect.
    late: Vec<(String, Vec<u8>)>,
    failure_percent: u8,
    rng: fastrand::Rng,
}

impl MemTarget {
    pub fn new(rng: fastrand::Rng) -> MemTarget {
        MemTarget(Mutex::new(State {
            files: BTreeMap::new(),
            late: Vec::new(),
            failure_percent: 0,
            rng,
        }))
    }

    pub fn set_failure_percent(&self, percent: u8) {
        lock(&self.0).failure_percent = percent;
    }

    /// Completes a write that its caller has already seen time out. Returns `false` if no such write is pending.
    pub fn land_late_write(&self) -> bool {
        let state = &mut *lock(&self.0);
        let late = state.late.pop();
        late.map(|(path, bytes)| state.files.insert(path, bytes))
            .is_some()
    }
}

impl State {
    fn request(&mut self) -> io::Result<()> {
        match self.rng.u8(..100) < self.failure_percent {
            true => Err(ErrorKind::TimedOut.into()),
            false => Ok(()),
        }
    }
}

impl Target for MemTarget {
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes)?;
        let state = &mut *lock(&self.0);
        let result = state.request();
        match (&result, state.rng.u8(..3)) {
            (Ok(()), _) | (Err(_), 0) => drop(state.files.insert(path.to_owned(), bytes)),
            (Err(_), 1) => state.late.push((path.to_owned(), bytes)),
            (Err(_), _) => {}
        }
        result
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        let state = &mut *lock(&self.0);
        state.request()?;
        let bytes = state.files.get(path).ok_or(ErrorKind::NotFound)?;
        Ok(Box::new(Cursor::new(bytes.clone())))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        let state = &mut *lock(&self.0);
        state.request()?;
        let prefix = format!("{}/", folder.trim_end_matches('/'));
        let (mut files, mut folders) = (Vec::new(), BTreeSet::new());
        for (path, bytes) in &state.files {
            let Some(name) = path.strip_prefix(&prefix) else {
                continue;
            };
            match name.split_once('/') {
                Some((folder, _)) => drop(folders.insert(folder.to_owned())),
                None => files.push((name.to_owned(), bytes.len() as u64)),
            }
        }
        let folders = folders.into_iter().collect();
        Ok(Listing { files, folders })
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let state = &mut *lock(&self.0);
        let result = state.request();
        if result.is_ok() || state.rng.bool() {
            state.files.remove(path);
        }
        result
    }
}
