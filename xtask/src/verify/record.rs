//! Remembers how each step has ended for which inputs.
//!
//! There is one file for each [`Key`], and it gets a line for each attempt. A line is either `failed`, or `passed`
//! followed by the seconds and the notes, with tabs between them. An attempt that was interrupted leaves no line.
//!
//! `verify --release` takes many hours, so you may have to finish it on another machine. It therefore also keeps each
//! step's latest attempt in [`LEDGER`], a file in the repository whose lines begin with the step's name and its key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::job::{End, LIBRARY};
use super::step::{Files, Step};
use super::{RESULT, SECOND_TRY};
use crate::output;

/// A step prints a line that begins like this for each part of it that can't run on this machine.
const SKIPPED: &str = "skipped: ";

/// We leave this file out of every key. Otherwise, recording a pass would change the key under which it was recorded.
const LEDGER: &str = "xtask/verified.tsv";

/// The results of all earlier runs.
pub struct Records {
    root: PathBuf,
    directory: PathBuf,
    /// Everything outside the repository that a result depends on.
    setting: String,
    pub uses_ledger: bool,
}

/// A hash of everything that decides the result of a step, in hexadecimal digits.
#[derive(Debug, PartialEq, Eq)]
pub struct Key(String);

/// An attempt that has succeeded.
#[derive(Debug)]
pub struct Pass {
    pub took: Duration,
    /// The step's figures, what was skipped, and what only passed on a second try.
    pub notes: Vec<String>,
}

impl Pass {
    /// `failures` is the number of earlier attempts that have failed with the same inputs.
    pub fn new(end: &End, failures: usize) -> Pass {
        let output = end.output();
        let lines = output.lines().filter(|line| {
            [RESULT, SECOND_TRY, SKIPPED]
                .iter()
                .any(|start| line.starts_with(start))
        });
        let mut notes = BTreeSet::from_iter(lines.map(|line| line.replace('\t', " ")));
        if failures > 0 {
            notes.insert(format!(
                "{SECOND_TRY}the whole step, which has failed {failures}× with the same inputs"
            ));
        }
        Pass {
            took: end.took,
            notes: Vec::from_iter(notes),
        }
    }

    /// Whether everything ran, and passed at the first try.
    pub fn is_flawless(&self) -> bool {
        self.notes.iter().all(|note| note.starts_with(RESULT))
    }

    /// The result in a few words.
    pub fn summary(&self) -> &'static str {
        let has = |kind: &str| self.notes.iter().any(|note| note.starts_with(kind));
        if has(SECOND_TRY) {
            "passed on a retry"
        } else if has(SKIPPED) {
            "passed in part"
        } else {
            "passed"
        }
    }
}

impl Records {
    /// `root` is the source tree, and `directory` holds the records.
    pub fn new(root: PathBuf, directory: PathBuf, setting: String) -> Records {
        Records {
            root,
            directory,
            setting,
            uses_ledger: false,
        }
    }

    /// Hashes the scripts and the current input files of a step and of its tools.
    pub fn key(&self, step: &Step) -> Result<Key, String> {
        let mut hash = Sha256::new();
        let mut add = |bytes: &[u8]| {
            hash.update(bytes.len().to_le_bytes());
            hash.update(bytes);
        };
        let manner = format!("{:?}", step.manner);
        let scripts = step.tools.iter().map(|tool| tool.script);
        for text in [&self.setting, LIBRARY, step.name, &manner, step.script]
            .into_iter()
            .chain(scripts)
        {
            add(text.as_bytes());
        }
        let mut names = BTreeSet::new();
        for files in step
            .inputs
            .iter()
            .chain(step.tools.iter().flat_map(|tool| tool.inputs))
        {
            names.extend(self.list(files)?);
        }
        names.remove(LEDGER);
        for name in names {
            // Git also lists links to directories, which have no content.
            let path = self.root.join(&name);
            if let (Ok(content), Ok(metadata)) = (fs::read(&path), fs::metadata(&path)) {
                let is_executable = std::os::unix::fs::MetadataExt::mode(&metadata) & 0o100 != 0;
                add(name.as_bytes());
                add(&[is_executable.into()]);
                add(&content);
            }
        }
        let mut digits = String::new();
        for byte in hash.finalize() {
            write!(digits, "{byte:02x}").expect("a string has room");
        }
        Ok(Key(digits))
    }

    /// Lists files, whether they are committed or not. Fails if a pathspec matches nothing, because a step would
    /// otherwise stop noticing changes once its folder is renamed.
    fn list(&self, files: Files) -> Result<Vec<String>, String> {
        // To an empty repository, every file is new. So this also works in a tree that isn't a clone, such as an archive.
        let empty = self.directory.join("empty.git");
        if !empty.join("objects").exists() {
            output(Command::new("git").args(["init", "--bare"]).arg(&empty))?;
        }
        let listed = output(
            Command::new("git")
                .args(["ls-files", "-z", "--others", "--error-unmatch"])
                .args(["--exclude-per-directory=.gitignore", "--"])
                .args(files.split_whitespace())
                .env("GIT_DIR", empty)
                .env("GIT_WORK_TREE", &self.root)
                .current_dir(&self.root),
        )?;
        Ok(listed.split_terminator('\0').map(str::to_owned).collect())
    }

    /// The latest attempt with these inputs, if it has passed and is still valid.
    pub fn pass(&self, step: &Step, key: &Key) -> Option<Pass> {
        if step.asks_the_world {
            return None;
        }
        let text = self.read(key);
        let mut fields = text.lines().last()?.strip_prefix("passed\t")?.split('\t');
        Some(Pass {
            took: Duration::from_secs(fields.next()?.parse().ok()?),
            notes: fields.map(str::to_owned).collect(),
        })
    }

    /// How many attempts have failed with these inputs.
    pub fn failures(&self, key: &Key) -> usize {
        self.read(key).lines().filter(|line| *line == "failed").count()
    }

    pub fn add_failure(&self, key: &Key) -> Result<(), String> {
        self.append(key, "failed")
    }

    pub fn add_pass(&self, key: &Key, pass: &Pass) -> Result<(), String> {
        let mut fields = vec!["passed".to_owned(), pass.took.as_secs().to_string()];
        fields.extend_from_slice(&pass.notes);
        self.append(key, &fields.join("\t"))
    }

    /// Copies the step's latest attempt into the ledger, if we use it.
    pub fn update_ledger(&self, step: &Step, key: &Key) -> Result<(), String> {
        let text = self.read(key);
        let Some(latest) = text.lines().last().filter(|_| self.uses_ledger) else {
            return Ok(());
        };
        let mut ledger = self.ledger();
        ledger.insert(step.name.to_owned(), format!("{}\t{latest}", key.0));
        let lines = ledger
            .iter()
            .map(|(name, rest)| [name, "\t", rest, "\n"].concat());
        fs::write(self.root.join(LEDGER), String::from_iter(lines))
            .map_err(|error| format!("{LEDGER}: {error}"))
    }

    /// The rest of each step's line, by the step's name.
    fn ledger(&self) -> BTreeMap<String, String> {
        let text = fs::read_to_string(self.root.join(LEDGER)).ok();
        let text = text.filter(|_| self.uses_ledger).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.split_once('\t'));
        lines
            .map(|(name, rest)| (name.to_owned(), rest.to_owned()))
            .collect()
    }

    /// The attempts on this machine, or else the one in the ledger.
    fn read(&self, key: &Key) -> String {
        let own = fs::read_to_string(self.directory.join(&key.0)).ok();
        let attempt = |line: String| Some(line.strip_prefix(&key.0)?.trim_start().to_owned());
        own.or_else(|| self.ledger().into_values().find_map(attempt))
            .unwrap_or_default()
    }

    fn append(&self, key: &Key, line: &str) -> Result<(), String> {
        let path = self.directory.join(&key.0);
        fs::create_dir_all(&self.directory)
            .and_then(|()| File::options().create(true).append(true).open(&path))
            .and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()))
            .map_err(|error| format!("{}: {error}", path.display()))
    }
}
