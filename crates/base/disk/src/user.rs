//! Finds the process that has opened a file, so that an error can name it.

use std::fs;
use std::path::Path;

/// Returns the name and PID of another process that has `path` open. Unless we are root, only processes of the same
/// user are visible.
pub fn user_of(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok()?;
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let id: u32 = process.file_name().to_str()?.parse().ok()?;
        if id == std::process::id() {
            return None;
        }
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        let has_opened = files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == path));
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        has_opened.then(|| format!("{}, process {id}", name.trim_end()))
    })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_process_with_a_file_is_found() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(user_of(file.path()), None);
        let input = fs::File::open(file.path()).unwrap();
        let mut child = Command::new("sleep")
            .arg("60")
            .stdin(input)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let found = user_of(file.path());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(found.unwrap().ends_with(&format!(", process {}", child.id())));
    }
}
