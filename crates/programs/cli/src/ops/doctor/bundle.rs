//! `doctor --bundle`, which writes a single file to attach to a bug report. It contains only the facts that the checks
//! collected. Keys and values are never read, and server logs are left out because they contain keys and command lines.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use doctor::{Cluster, Member, Report};
use prost::Message;
use serde_json::{Value, json};

use crate::{Failure, json};

/// Writes the bundle to `path`, after telling the user on standard error what it contains. Never overwrites an existing
/// file.
pub(super) fn write(path: &Path, cluster: &Cluster, report: &Report) -> Result<(), Failure> {
    note!(
        "Writing {}: the findings, and for each member its name, URLs, status, metrics, file paths, limits and selected settings.\n\
         The file has no keys, values, users, credentials or server logs.",
        path.display()
    );
    let bundle = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "report": report,
        "needs_login": cluster.needs_login,
        "leases": cluster.leases,
        "members": cluster.members.iter().map(member).collect::<Result<Vec<_>, _>>()?,
    });
    let text = without_user_info(&format!("{bundle:#}\n"));
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let written = file.and_then(|mut file| {
        file.write_all(text.as_bytes())
            .inspect_err(|_| drop(fs::remove_file(path)))
    });
    written.map_err(|error| Failure::of_file(path, &error).with_tip("give --bundle the name of a new file"))
}

fn member(member: &Member) -> Result<Value, Failure> {
    let status = member
        .status
        .as_ref()
        .map(|status| json::message("StatusResponse", &status.encode_to_vec()));
    Ok(json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "peer_urls": member.peer_urls,
        "client_urls": member.client_urls,
        "is_learner": member.is_learner,
        "status": status.transpose()?,
        "clock_offset_seconds": member.clock.map(|clock| [clock.seconds_min, clock.seconds_max]),
        "host": member.host,
        "metrics": member.metrics.as_ref().map(|window| [window.before.lines(), window.after.lines()]),
    }))
}

/// Removes `user:password@` from all URLs. etcd accepts such URLs in its member list.
fn without_user_info(text: &str) -> String {
    let parts = text.split("://").enumerate().map(|(at, part)| {
        let authority = part.split(['/', '"', ' ']).next().unwrap_or_default();
        authority
            .rfind('@')
            .filter(|_| at > 0)
            .map_or(part, |end| &part[end + 1..])
    });
    parts.collect::<Vec<_>>().join("://")
}

#[cfg(test)]
mod tests {
    #[test]
    fn urls_lose_their_user_and_password() {
        let text = r#"a@b "http://u:p@w@h:1,https://t@i:2" "http://j:3","c@d""#;
        assert_eq!(
            super::without_user_info(text),
            r#"a@b "http://h:1,https://i:2" "http://j:3","c@d""#
        );
    }
}
