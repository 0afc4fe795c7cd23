//! Refuses a start at which adding or removing `--auto-cluster` would make a member miss its data or its peers.
//!
//! The mode derives the member's name and URLs, and the default data directory follows the name. So the same remaining
//! settings can mean another directory, in which the member would start an empty cluster.

use std::path::Path;

use crate::auto_cluster::{DERIVED, is_set, text};
use crate::value::Value;
use crate::{AutoCluster, Given, Sources};

/// The file in a data directory that holds [`AutoCluster::derived`], as of the member's last start.
pub const DERIVED_FILE: &str = "member/auto-cluster.flags";

/// Returns the names in a directory.
pub type ListDir<'a> = &'a dyn Fn(&Path) -> std::io::Result<Vec<String>>;

/// Compares the settings with the data directories. `given` includes whatever `mode` has derived.
pub(crate) fn check(
    given: &Given,
    mode: Option<&AutoCluster>,
    sources: &Sources<'_>,
    list: ListDir<'_>,
) -> Result<(), String> {
    let start = Start { given, sources, list };
    match mode {
        Some(mode) => start.check_in_mode(mode),
        None => start.check_outside_mode(),
    }
}

/// A member that is about to start, and the directories around it.
struct Start<'a> {
    given: &'a Given,
    sources: &'a Sources<'a>,
    list: ListDir<'a>,
}

impl Start<'_> {
    /// With `--auto-cluster`, refuses to overlook data that this member may have written under its earlier name.
    fn check_in_mode(&self, mode: &AutoCluster) -> Result<(), String> {
        for dir in self.other_default_dirs() {
            // Other members of the list, or former ones, may run in the same working directory.
            let is_listed = mode.list.keys().any(|name| dir == format!("{name}.etcd"));
            let may_be_ours = dir == "default.etcd" || !self.was_in_mode(&dir);
            if may_be_ours && !is_listed && self.has_data(&dir) {
                return Err(self.data_is_elsewhere(&dir, "without"));
            }
        }
        Ok(())
    }

    /// Without `--auto-cluster`, refuses to drop the settings that the mode derived, or to start an empty cluster in
    /// place of a member that ran in the mode.
    fn check_outside_mode(&self) -> Result<(), String> {
        let given = self.given;
        let own = self.data_dir();
        if self.has_data(&own) {
            let missing = self.missing_flags(&own);
            // A forced cluster has no peers to miss.
            let is_forced = given.get("force-new-cluster") == Some(&Value::Bool(true));
            if missing.is_empty() || is_forced {
                return Ok(());
            }
            return Err(format!(
                "the member in {own} has taken some of its settings from --auto-cluster. Set --auto-cluster again or, \
                 to leave that mode, add{missing}"
            ));
        }
        // A member that joins an existing cluster can't start an empty one by accident.
        if is_set(given, "join") || text(given, "initial-cluster-state") == "existing" {
            return Ok(());
        }
        if self.was_in_mode(&own) {
            return Err(format!(
                "the member in {own} was still waiting for its cluster's data, and would start an empty cluster without \
                 --auto-cluster. Set --auto-cluster again, or use --join. If you want an empty cluster, choose another --data-dir"
            ));
        }
        let others = self.other_default_dirs();
        let Some(dir) = others.iter().find(|dir| self.was_in_mode(dir)) else {
            return Ok(());
        };
        let mut missing = self.missing_flags(dir);
        if !is_set(given, "name") && !missing.contains(" --name=") {
            missing += &format!(" --name={}", dir.trim_end_matches(".etcd"));
        }
        Err(self.data_is_elsewhere(dir, "with") + &missing)
    }

    /// The refusal for a start that would overlook `dir`. It ends in a flag, so that more flags can be appended.
    fn data_is_elsewhere(&self, dir: &str, with_or_without: &str) -> String {
        let own = self.data_dir();
        format!(
            "{dir} belongs to a member that ran {with_or_without} --auto-cluster, but these settings would start without data in \
             {own}. To start a new member, add --data-dir={own}. To continue as that member, add --data-dir={dir}"
        )
    }

    /// The flags that the mode derived for the member in `dir` and that aren't set now, each after a space.
    fn missing_flags(&self, dir: &str) -> String {
        let derived = (self.sources.read_file)(&format!("{dir}/{DERIVED_FILE}")).unwrap_or_default();
        let mut missing = String::new();
        for line in derived.lines() {
            let flag = DERIVED
                .iter()
                .find(|flag| line.starts_with(&format!("--{flag}=")));
            if flag.is_some_and(|flag| !is_set(self.given, flag)) {
                missing += &format!(" {line}");
            }
        }
        missing
    }

    /// The default directories for other names, if this start would create a default directory of its own.
    fn other_default_dirs(&self) -> Vec<String> {
        if is_set(self.given, "data-dir") || self.contains(&self.data_dir(), "member") {
            return Vec::new();
        }
        let mut dirs = self.names_in(".");
        dirs.retain(|dir| dir.ends_with(".etcd"));
        dirs.sort();
        dirs
    }

    fn data_dir(&self) -> String {
        let name = self.setting_or("name", "default".to_owned());
        self.setting_or("data-dir", format!("{name}.etcd"))
    }

    fn has_data(&self, dir: &str) -> bool {
        let wal_dir = self.setting_or("wal-dir", format!("{dir}/member/wal"));
        let has_wal = self.names_in(&wal_dir).iter().any(|name| name.ends_with(".wal"));
        has_wal || self.contains(&format!("{dir}/member/snap"), "db")
    }

    fn was_in_mode(&self, dir: &str) -> bool {
        let names = self.names_in(&format!("{dir}/member"));
        names.iter().any(|name| name.starts_with("auto-cluster."))
    }

    fn setting_or(&self, flag: &'static str, default: String) -> String {
        let value = text(self.given, flag);
        if value.is_empty() { default } else { value }
    }

    fn contains(&self, dir: &str, name: &str) -> bool {
        self.names_in(dir).iter().any(|other| other == name)
    }

    fn names_in(&self, dir: &str) -> Vec<String> {
        (self.list)(Path::new(dir)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_mode_never_leaves_the_data_behind() {
        const PLAIN: &str = "default.etcd/member/snap/db";
        const WAITING: &str = "b.etcd/member/auto-cluster.json";
        const OF_1_1: &str = "b.etcd/member/auto-cluster.json b.etcd/member/wal/0.wal";
        const IN_MODE: &str =
            "b.etcd/member/auto-cluster.json b.etcd/member/wal/0.wal b.etcd/member/auto-cluster.flags";
        #[rustfmt::skip]
        let table = [
            (IN_MODE, "", "add --data-dir=b.etcd --name=b --listen-peer-urls=http://0.0.0.0:1"),
            (IN_MODE, "--force-new-cluster", "add --data-dir=b.etcd"),
            (IN_MODE, "--data-dir=b.etcd --listen-client-urls=http://0.0.0.0:2", "add --name=b --listen-peer-urls"),
            (IN_MODE, "--name=b", "add --listen-peer-urls"),
            (IN_MODE, "--name=b --listen-peer-urls=http://0.0.0.0:7", ""),
            (IN_MODE, "--name=b --force-new-cluster", ""),
            (IN_MODE, "--data-dir=default.etcd", ""),
            (IN_MODE, "--name=c --auto-cluster=c=http://c:1", ""),
            (OF_1_1, "", "add --data-dir=b.etcd --name=b"),
            (OF_1_1, "--name=b", ""),
            (WAITING, "--name=b", "still waiting"),
            (WAITING, "--name=b --initial-cluster-state=existing", ""),
            (PLAIN, "--auto-cluster=b=http://b:1", "that member, add --data-dir=default.etcd"),
            (PLAIN, "--auto-cluster=b=http://b:1 --data-dir=default.etcd", ""),
            (PLAIN, "--auto-cluster=default=http://b:1 --name=default", ""),
            (PLAIN, "--name=other", ""),
        ];
        for (files, line, expected) in table {
            let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let sources = Sources {
                args: &args,
                env: &[],
                read_file: &|path| match path {
                    crate::auto_cluster::HOST_NAME_FILE => Ok("b".to_owned()),
                    _ if files.contains(path) => {
                        Ok("--name=b\n--listen-peer-urls=http://0.0.0.0:1\n".to_owned())
                    }
                    _ => Err(std::io::ErrorKind::NotFound.into()),
                },
                default_host: &|| None,
            };
            let list = |dir: &Path| {
                let dir = format!("{}/", dir.display()).replace("./", "");
                let names = files
                    .split(' ')
                    .filter_map(|file| file.strip_prefix(&dir)?.split('/').next());
                Ok(names.map(str::to_owned).collect())
            };
            let error = crate::load_to_start(&sources, &list, &mut Vec::new()).err();
            let found = error.map(|error| error.to_string()).unwrap_or_default();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{line}: {found}"
            );
        }
    }
}
