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
    let or = |flag, default: String| {
        Some(text(given, flag))
            .filter(|text| !text.is_empty())
            .unwrap_or(default)
    };
    let names = |dir: &str| list(Path::new(dir)).unwrap_or_default();
    let has = |dir: String, name: &str| names(&dir).iter().any(|other| other == name);
    let was_in_mode = |dir: &str| {
        names(&format!("{dir}/member"))
            .iter()
            .any(|name| name.starts_with("auto-cluster."))
    };
    let has_data = |dir: &str| {
        let is_segment = |name: &String| name.ends_with(".wal");
        has(format!("{dir}/member/snap"), "db")
            || names(&or("wal-dir", format!("{dir}/member/wal")))
                .iter()
                .any(is_segment)
    };
    let missing = |dir: &str| {
        let derived = (sources.read_file)(&format!("{dir}/{DERIVED_FILE}")).unwrap_or_default();
        let is_missing = |line: &&str| {
            DERIVED
                .iter()
                .any(|flag| line.starts_with(&format!("--{flag}=")) && !is_set(given, flag))
        };
        derived
            .lines()
            .filter(is_missing)
            .map(|line| format!(" {line}"))
            .collect::<String>()
    };
    let own = or("data-dir", format!("{}.etcd", or("name", "default".to_owned())));
    // The default directories for other names, if this start would create a default directory of its own.
    let is_new = !is_set(given, "data-dir") && !has(own.clone(), "member");
    let mut others = if is_new { names(".") } else { Vec::new() };
    others.retain(|dir| dir.ends_with(".etcd"));
    others.sort();
    let elsewhere = |dir: &str, how: &str, more: &str| {
        Err(format!(
            "{dir} belongs to a member that ran {how} --auto-cluster, but these settings would start without data in \
             {own}. To start a new member, add --data-dir={own}. To continue as that member, add --data-dir={dir}{more}"
        ))
    };
    if let Some(mode) = mode {
        // Other members of the list, or former ones, may run in the same working directory.
        let is_listed = |dir: &str| mode.list.keys().any(|name| dir == format!("{name}.etcd"));
        let found = others
            .iter()
            .find(|dir| has_data(dir) && (*dir == "default.etcd" || !was_in_mode(dir)) && !is_listed(dir));
        return found.map_or(Ok(()), |dir| elsewhere(dir, "without", ""));
    }
    if has_data(&own) {
        // A forced cluster has no peers to miss.
        let missing = missing(&own);
        let is_forced = given.get("force-new-cluster") == Some(&Value::Bool(true));
        return match missing.is_empty() || is_forced {
            true => Ok(()),
            false => Err(format!(
                "the member in {own} has taken some of its settings from --auto-cluster. Set --auto-cluster again or, \
                 to leave that mode, add{missing}"
            )),
        };
    }
    if is_set(given, "join") || text(given, "initial-cluster-state") == "existing" {
        return Ok(());
    }
    if was_in_mode(&own) {
        return Err(format!(
            "the member in {own} was still waiting for its cluster's data, and would start an empty cluster without \
             --auto-cluster. Set --auto-cluster again, or use --join. If you want an empty cluster, choose another --data-dir"
        ));
    }
    let Some(dir) = others.iter().find(|dir| was_in_mode(dir)) else {
        return Ok(());
    };
    let mut more = missing(dir);
    if !is_set(given, "name") && !more.contains(" --name=") {
        more += &format!(" --name={}", dir.trim_end_matches(".etcd"));
    }
    elsewhere(dir, "with", &more)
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
