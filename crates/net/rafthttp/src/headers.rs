//! The headers by which members identify themselves to each other (rafthttp/util.go, http.go).

use api::version::{MIN_CLUSTER_VERSION, Version};
use gocompat::log::LogLine;
use http::HeaderMap;
use http::header::HeaderValue;
use types::MemberId;

pub(crate) const FROM: &str = "x-server-from";
pub(crate) const VERSION: &str = "x-server-version";
pub(crate) const MIN_VERSION: &str = "x-min-cluster-version";
pub(crate) const CLUSTER_ID: &str = "x-etcd-cluster-id";
pub(crate) const PEER_URLS: &str = "x-peerurls";
pub(crate) const TO: &str = "x-raft-to";

/// etcd's error message when two members have incompatible versions.
pub(crate) const INCOMPATIBLE_VERSION: &str = "incompatible version";
/// etcd's error message for a request from a different cluster.
pub(crate) const CLUSTER_MISMATCH: &str = "cluster ID mismatch";

/// The identity of this member, as other members see it.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) id: MemberId,
    pub(crate) cluster_id: u64,
    pub(crate) version: Version,
    pub(crate) peer_urls: Vec<String>,
}

impl Identity {
    /// Adds the headers that identify this member to a request.
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        put(headers, FROM, &format!("{:x}", self.id));
        put(headers, VERSION, &self.version.to_string());
        put(headers, MIN_VERSION, &MIN_CLUSTER_VERSION.to_string());
        put(headers, CLUSTER_ID, &format!("{:x}", self.cluster_id));
        put(headers, PEER_URLS, &self.peer_urls.join(","));
    }

    /// Checks that a request comes from a member of this cluster with a compatible version. If it doesn't, the error is
    /// the text to send back with HTTP status 412.
    pub(crate) fn check(
        &self,
        headers: &HeaderMap,
        log: &dyn gocompat::log::Log,
    ) -> Result<(), &'static str> {
        let name = get(headers, FROM).unwrap_or_default().to_owned();
        // A missing version header means etcd 2.0, which didn't send them. An invalid version counts as older than 2.0.
        let version = |header| match get(headers, header) {
            None | Some("") => Version::new(2, 0, 0),
            Some(text) => text.parse().unwrap_or(Version::new(0, 0, 0)),
        };
        let remote = version(VERSION);
        let remote_min = version(MIN_VERSION);
        let line = |text: &'static str| {
            LogLine::warn(text)
                .with_id("local-member-id", self.id)
                .with_id("local-member-cluster-id", self.cluster_id)
                .with("local-member-server-version", self.version.to_string())
                .with(
                    "local-member-server-minimum-cluster-version",
                    MIN_CLUSTER_VERSION.to_string(),
                )
                .with("remote-peer-server-name", name.clone())
                .with("remote-peer-server-version", remote.to_string())
                .with(
                    "remote-peer-server-minimum-cluster-version",
                    remote_min.to_string(),
                )
        };
        let low = match (remote, remote_min) {
            (remote, _) if remote.minor_only() < MIN_CLUSTER_VERSION => Some("remote"),
            (_, min) if min.minor_only() > self.version.minor_only() => Some("local"),
            _ => None,
        };
        if let Some(low) = low {
            let error = format!(
                "{low} version is too low: remote[{name}]={remote}, local={}",
                self.version
            );
            log.log(line("failed version compatibility check").with("error", error));
            return Err(INCOMPATIBLE_VERSION);
        }
        let cluster = get(headers, CLUSTER_ID).unwrap_or_default();
        if cluster != format!("{:x}", self.cluster_id) {
            log.log(line("request cluster ID mismatch").with("remote-peer-cluster-id", cluster.to_owned()));
            return Err(CLUSTER_MISMATCH);
        }
        Ok(())
    }
}

/// Parses a hexadecimal member ID. A leading `+` is rejected, as it is in Go.
pub(crate) fn parse_id(text: &str) -> Option<MemberId> {
    u64::from_str_radix(text, 16)
        .ok()
        .filter(|_| !text.starts_with('+'))
        .map(MemberId)
}

pub(crate) fn get<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// The headers as names and values.
pub(crate) fn to_texts(headers: &HeaderMap) -> Vec<(String, String)> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let texts = headers
        .iter()
        .map(|(name, value)| (name.as_str().to_owned(), text(value)));
    texts.collect()
}

/// Sets a header, unless the value is not allowed in a header.
pub(crate) fn put(headers: &mut HeaderMap, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[derive(Default)]
    struct Lines(RefCell<Vec<LogLine>>);

    impl gocompat::log::Log for Lines {
        fn log(&self, line: LogLine) {
            self.0.borrow_mut().push(line);
        }
    }

    /// The cases come from etcd's tests (rafthttp/util_test.go, `TestCheckVersionCompatibility`, and `http_test.go`).
    #[test]
    fn members_of_incompatible_versions_and_other_clusters_are_refused() {
        let identity = Identity {
            id: MemberId(0x1a),
            cluster_id: 0xc1,
            version: Version::new(3, 7, 1),
            peer_urls: vec!["http://a:1".into(), "http://b:2".into()],
        };
        let check = |changes: &[(&'static str, &str)]| {
            let mut headers = HeaderMap::new();
            identity.write(&mut headers);
            assert_eq!(get(&headers, PEER_URLS), Some("http://a:1,http://b:2"));
            for (name, value) in changes {
                match value.is_empty() {
                    true => drop(headers.remove(*name)),
                    false => put(&mut headers, name, value),
                }
            }
            let lines = Lines::default();
            let refusal = identity.check(&headers, &lines).err();
            assert_eq!(lines.0.borrow().len(), usize::from(refusal.is_some()));
            refusal
        };
        assert_eq!(check(&[]), None);
        for version in ["3.0.0", "3.5.33", "3.8.0-alpha.0", "4.0.0"] {
            assert_eq!(check(&[(VERSION, version)]), None, "{version}");
        }
        for version in ["2.3.0", "", "what", "3"] {
            assert_eq!(
                check(&[(VERSION, version)]),
                Some(INCOMPATIBLE_VERSION),
                "{version}"
            );
        }
        assert_eq!(check(&[(MIN_VERSION, "3.7.9")]), None);
        assert_eq!(check(&[(MIN_VERSION, "3.8.0")]), Some(INCOMPATIBLE_VERSION));
        assert_eq!(check(&[(CLUSTER_ID, "c2")]), Some(CLUSTER_MISMATCH));
        assert_eq!(check(&[(CLUSTER_ID, "")]), Some(CLUSTER_MISMATCH));
    }

    #[test]
    fn ids_are_hexadecimal() {
        assert_eq!(
            parse_id("8e9e05c52164694d"),
            Some(MemberId(0x8e9e_05c5_2164_694d))
        );
        for text in ["", "+1", "-1", "g", "18e9e05c52164694d", "0x1"] {
            assert_eq!(parse_id(text), None, "{text}");
        }
    }
}
