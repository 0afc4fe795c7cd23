//! The outputs of the server log and the audit log.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};

use gocompat::of_system;

use super::Level;
use super::journal::Journal;
use super::rotate::{RotatedFile, append_all_or_nothing};
use crate::config::Rotation;

enum Place {
    Stderr,
    Stdout,
    File(File),
    Rotated(RotatedFile),
    Journal(Journal),
    #[cfg(test)]
    Memory(std::sync::Arc<std::sync::Mutex<Vec<u8>>>),
}

/// One output that reports its errors, for lines that must not get lost.
pub struct Output {
    /// `None` until a pipe has a reader.
    place: Option<Place>,
    name: String,
    rotation: Option<Rotation>,
    /// The size of a regular file after our last write to it.
    file_bytes: u64,
}

/// What has become of the file of an [`Output`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Followed {
    /// It still exists, perhaps under another name.
    Kept,
    /// It is gone with its lines, or has been truncated.
    Deleted,
}

impl Output {
    /// Opens an output with one of the names that `--log-outputs` takes. Only the owner can read a new file.
    ///
    /// # Errors
    /// If the output can't be opened. A pipe or a device is only opened by the first write, since that can block.
    pub fn open_private(name: &str, rotation: Option<Rotation>) -> io::Result<Output> {
        let name = name.strip_prefix("file://").unwrap_or(name);
        let is_special = std::fs::metadata(name).is_ok_and(|found| !found.is_file() && !found.is_dir());
        let place = match name {
            "default" | "stderr" => Some(Place::Stderr),
            "stdout" => Some(Place::Stdout),
            "systemd/journal" => Some(Place::Journal(Journal::open()?)),
            _ if is_special => None,
            path => {
                let mut file = OpenOptions::new()
                    .create(true)
                    .read(true)
                    .append(true)
                    .mode(0o600)
                    .open(path)?;
                // A crash may have cut off the last line. If the disk is full, the first real write will say so.
                let mut last = *b"\n";
                file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
                drop((last != *b"\n").then(|| file.write_all(b"\n")));
                Some(rotation.map_or(Place::File(file), |rotation| {
                    Place::Rotated(RotatedFile::new(path, rotation))
                }))
            }
        };
        let name = name.to_owned();
        Ok(Output {
            place,
            name,
            rotation,
            file_bytes: 0,
        })
    }

    /// Opens the name again if it no longer leads to our file, as after logrotate.
    ///
    /// # Errors
    /// If that fails. The next call tries again.
    pub fn follow_name(&mut self) -> io::Result<Followed> {
        let Some(ours) = self.regular_file()? else {
            return Ok(Followed::Kept);
        };
        let has_lost_lines = ours.nlink() == 0 || ours.len() < self.file_bytes;
        let has_name = std::fs::metadata(&self.name)
            .is_ok_and(|named| (named.dev(), named.ino()) == (ours.dev(), ours.ino()));
        if has_lost_lines || !has_name {
            *self = Output::open_private(&self.name, self.rotation)?;
        }
        Ok(if has_lost_lines {
            Followed::Deleted
        } else {
            Followed::Kept
        })
    }

    fn regular_file(&self) -> io::Result<Option<std::fs::Metadata>> {
        let file = match &self.place {
            Some(Place::File(file)) => Some(file),
            Some(Place::Rotated(rotated)) => rotated.file(),
            _ => None,
        };
        Ok(file
            .map(File::metadata)
            .transpose()?
            .filter(|found| found.is_file()))
    }

    /// Writes whole lines, of at most a mebibyte in all.
    ///
    /// # Errors
    /// After an error, a regular file has none of the lines.
    pub fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let place = match &mut self.place {
            Some(place) => place,
            none => none.insert(Place::File(OpenOptions::new().append(true).open(&self.name)?)),
        };
        let written = match place {
            Place::File(file) => append_all_or_nothing(file, lines),
            Place::Rotated(file) => file.write(lines),
            Place::Journal(journal) => (lines.split_inclusive(|byte| *byte == b'\n'))
                .try_for_each(|line| journal.write(Level::Info, line)),
            Place::Stdout => io::stdout().write_all(lines).and_then(|()| io::stdout().flush()),
            _ => io::stderr().write_all(lines),
        };
        self.file_bytes = self.regular_file().ok().flatten().map_or(0, |file| file.len());
        written
    }

    /// Makes the lines in a regular file durable.
    ///
    /// # Errors
    /// If that fails.
    pub fn sync(&mut self) -> io::Result<()> {
        match &self.place {
            Some(Place::File(file)) if file.metadata()?.is_file() => file.sync_data(),
            Some(Place::Rotated(file)) => file.sync(),
            _ => Ok(()),
        }
    }
}

/// All outputs of the server log.
pub(super) struct Sink {
    outputs: Vec<Place>,
}

impl Sink {
    /// Opens the outputs: `stderr`, `stdout`, `default` (standard error), `systemd/journal`, or a file to append
    /// to. If `/dev/null` is among them, nothing is written to the others either. The error texts are etcd's.
    pub(super) fn open(names: &[String], rotation: Option<Rotation>) -> Result<Sink, String> {
        let mut outputs = Vec::new();
        if names.iter().any(|name| name == "/dev/null") {
            return Ok(Sink { outputs });
        }
        for name in names {
            outputs.push(match name.strip_prefix("file://").unwrap_or(name) {
                "default" | "stderr" | "" => Place::Stderr,
                "stdout" => Place::Stdout,
                "systemd/journal" => Place::Journal(Journal::open().map_err(|error| {
                    let socket = "/run/systemd/journal/socket";
                    let words = of_system(&error);
                    format!("can't find journal (dial unixgram {socket}: connect: {words})")
                })?),
                path => match rotation {
                    Some(rotation) => Place::Rotated(RotatedFile::new(path, rotation)),
                    None => {
                        let opened = OpenOptions::new().create(true).append(true).open(path);
                        Place::File(opened.map_err(|error| {
                            format!("open sink {path:?}: open {path}: {}", of_system(&error))
                        })?)
                    }
                },
            });
        }
        Ok(Sink { outputs })
    }

    /// Writes to every output, and returns the first error.
    pub(super) fn write(&mut self, level: Level, line: &[u8]) -> io::Result<()> {
        let mut result = Ok(());
        for output in &mut self.outputs {
            let written = match output {
                Place::Stderr => io::stderr().write_all(line),
                Place::Stdout => io::stdout().write_all(line).and_then(|()| io::stdout().flush()),
                Place::File(file) => file.write_all(line),
                Place::Rotated(file) => file.write(line),
                // Like etcd, write to standard error if the journal rejects a line.
                Place::Journal(journal) => journal
                    .write(level, line)
                    .or_else(|_| io::stderr().write_all(line)),
                #[cfg(test)]
                Place::Memory(lines) => {
                    lines.lock().unwrap().extend_from_slice(line);
                    Ok(())
                }
            };
            result = result.and(written);
        }
        result
    }

    /// A sink that blocks the writer until it is released.
    #[cfg(test)]
    #[allow(clippy::type_complexity)]
    pub(super) fn stuck() -> (Sink, impl FnOnce() -> std::sync::Arc<std::sync::Mutex<Vec<u8>>>) {
        use std::sync::{Arc, Mutex, mpsc};
        let lines = Arc::new(Mutex::new(Vec::new()));
        let sink = Sink {
            outputs: vec![Place::Memory(lines.clone())],
        };
        // A separate thread holds the lock, because a `MutexGuard` cannot be sent to the thread that releases it.
        let (held, is_held) = mpsc::channel();
        let (let_go, wait) = mpsc::channel::<()>();
        let owner = lines.clone();
        let holder = std::thread::spawn(move || {
            let guard = owner.lock().unwrap();
            held.send(()).unwrap();
            let _ = wait.recv();
            drop(guard);
        });
        is_held.recv().unwrap();
        let release = move || {
            drop(let_go);
            holder.join().unwrap();
            lines
        };
        (sink, release)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn an_output_reports_lost_lines_once() {
        fn check(meddle: fn(&Path) -> io::Result<()>, expected: Followed) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("audit");
            let mut output = Output::open_private(path.to_str().unwrap(), None).unwrap();
            output.append(b"old\n").unwrap();
            meddle(&path).unwrap();
            assert_eq!(output.follow_name().unwrap(), expected);
            assert_eq!(output.follow_name().unwrap(), Followed::Kept);
            output.append(b"new\n").unwrap();
            assert_eq!(fs::read(path).unwrap(), b"new\n");
        }
        check(|path| fs::rename(path, path.with_extension("1")), Followed::Kept);
        check(|path| fs::remove_file(path), Followed::Deleted);
        check(|path| fs::write(path, ""), Followed::Deleted);
    }
}
