//! The outputs of the server log. Write errors are ignored, because there is no place left to report them.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};

use gocompat::of_system;

use super::Level;
use super::journal::Journal;
use super::rotate::RotatedFile;
use crate::config::Rotation;

enum Output {
    Stderr,
    Stdout,
    File(File),
    Rotated(RotatedFile),
    Journal(Journal),
    #[cfg(test)]
    Memory(std::sync::Arc<std::sync::Mutex<Vec<u8>>>),
}

/// All outputs of the server log.
pub(super) struct Sink {
    outputs: Vec<Output>,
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
                "default" | "stderr" | "" => Output::Stderr,
                "stdout" => Output::Stdout,
                "systemd/journal" => Output::Journal(Journal::open().map_err(|error| {
                    let socket = "/run/systemd/journal/socket";
                    let words = of_system(&error);
                    format!("can't find journal (dial unixgram {socket}: connect: {words})")
                })?),
                path => match rotation {
                    Some(rotation) => Output::Rotated(RotatedFile::new(path, rotation)),
                    None => {
                        let opened = OpenOptions::new().create(true).append(true).open(path);
                        Output::File(opened.map_err(|error| {
                            format!("open sink {path:?}: open {path}: {}", of_system(&error))
                        })?)
                    }
                },
            });
        }
        Ok(Sink { outputs })
    }

    pub(super) fn write(&mut self, level: Level, line: &[u8]) {
        for output in &mut self.outputs {
            let _ = match output {
                Output::Stderr => io::stderr().write_all(line),
                Output::Stdout => io::stdout().write_all(line).and_then(|()| io::stdout().flush()),
                Output::File(file) => file.write_all(line),
                Output::Rotated(file) => file.write(line),
                // Like etcd, write to standard error if the journal rejects a line.
                Output::Journal(journal) => journal
                    .write(level, line)
                    .or_else(|_| io::stderr().write_all(line)),
                #[cfg(test)]
                Output::Memory(lines) => {
                    lines.lock().unwrap().extend_from_slice(line);
                    Ok(())
                }
            };
        }
    }

    /// A sink that blocks the writer until it is released.
    #[cfg(test)]
    #[allow(clippy::type_complexity)]
    pub(super) fn stuck() -> (Sink, impl FnOnce() -> std::sync::Arc<std::sync::Mutex<Vec<u8>>>) {
        use std::sync::{Arc, Mutex, mpsc};
        let lines = Arc::new(Mutex::new(Vec::new()));
        let sink = Sink {
            outputs: vec![Output::Memory(lines.clone())],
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
