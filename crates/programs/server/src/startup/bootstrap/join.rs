//! The checks that a member without a WAL makes with its peers before it starts.
//!
//! An empty data directory is normal on the first start, but it can also mean that the member has lost its data, and
//! raft is unsafe if such a member returns under its old ID. With `--initial-cluster-state=new`, we therefore ask the
//! peers whether they already know this member. With `existing`, we also fetch the cluster's ID, members and version.
//! The caller supplies the function that sends requests, so that tests need no sockets.
//!
//! etcd: server/etcdserver/bootstrap.go, bootstrapNewClusterNoWAL and bootstrapExistingClusterNoWAL;
//! cluster_util.go; api/membership/cluster.go, ValidateClusterAndAssignIDs.

use std::time::Duration;

use api::version::{MIN_CLUSTER_VERSION, Version};
use gocompat::log::{Log, LogLine};
use member::{InitialMember, Join};
use rafthttp::{Call, HttpResponse};
use types::MemberId;

use super::same_urls::{Resolver, same_urls};
use crate::peers::codec;

/// How long each member of an existing cluster may take to respond (etcd: cluster_util.go).
const JOIN_MAX: Duration = Duration::from_secs(10);
/// The timeout for asking a member whether a downgrade is in progress. We keep it short because the answer may never
/// come: it needs a quorum, and after `member add` a single-member cluster has no quorum until the new member starts.
const DOWNGRADE_MAX: Duration = Duration::from_secs(2);
/// The timeout per URL when asking whether this member has already been bootstrapped (etcd: config.go,
/// BootstrapTimeoutEffective).
const BOOTSTRAPPED_MAX: Duration = Duration::from_secs(1);

fn already_bootstrapped(id: MemberId) -> String {
    format!(
        "member {id:x} has already been bootstrapped, but its data directory is empty: check --data-dir, or, if its data is \
         lost, start it with --join and the client URLs of the other members"
    )
}

/// Sends a request to one URL.
pub type SendRequest<'a> = &'a dyn Fn(&str, Call) -> Result<HttpResponse, String>;

/// The settings that a member without a WAL needs for its first start.
pub struct FirstStart<'a> {
    /// `--name`.
    pub name: &'a str,
    /// `--initial-cluster`.
    pub cluster: &'a [InitialMember],
    /// `--initial-cluster-token`.
    pub token: &'a str,
    /// The release that this member emulates.
    pub version: Version,
    /// How long a request may wait for a quorum.
    pub request_timeout: Duration,
}

impl FirstStart<'_> {
    /// Takes the settings from `config`.
    pub fn of(config: &member::Config) -> FirstStart<'_> {
        FirstStart {
            name: &config.name,
            cluster: &config.initial_cluster,
            token: &config.initial_cluster_token,
            version: config.line.release(),
            request_timeout: config.request_timeout(),
        }
    }

    /// The entry of this member in `--initial-cluster`.
    pub fn own(&self) -> Option<&InitialMember> {
        self.cluster.iter().find(|member| member.name == self.name)
    }

    /// The URLs of the other members, sorted.
    fn others(&self) -> Vec<&str> {
        let others = self.cluster.iter().filter(|member| member.name != self.name);
        let mut urls: Vec<&str> = others
            .flat_map(|member| &member.peer_urls)
            .map(String::as_str)
            .collect();
        urls.sort_unstable();
        urls
    }

    /// Checks that it is safe to start as a member of a new cluster. It isn't if the cluster is already running and one
    /// of the following holds:
    ///
    /// - This member has served clients before. It has lost its data, including its votes, so it could vote twice in
    ///   one term.
    /// - This member's ID was removed. The cluster would reject it, and the operator would have to empty the data
    ///   directory before trying again.
    ///
    /// # Errors
    /// In either case. The message for the first case begins like etcd's. etcd doesn't check for the second case, so a
    /// removed etcd member starts, and exits once it reaches the others.
    pub fn check_new(&self, send: SendRequest<'_>) -> Result<(), String> {
        // Ask every peer, because the first to respond may have lost its data too.
        self.others()
            .into_iter()
            .try_for_each(|url| self.check_new_at(url, send))
    }

    fn check_new_at(&self, url: &str, send: SendRequest<'_>) -> Result<(), String> {
        let Some(own) = self.own() else { return Ok(()) };
        let id_of = |member: &InitialMember| state_machine::member_id(&member.peer_urls, self.token, None);
        let id = id_of(own);
        let Ok((cluster_id, members)) = self.fetch(&[url], send, BOOTSTRAPPED_MAX, None) else {
            return Ok(());
        };
        let has_own_url =
            |member: &&member::MemberInfo| member.peer_urls.iter().any(|url| own.peer_urls.contains(url));
        let known = members.iter().find(|member| member.id == id);
        // Detect whether this member was removed. A cluster ID is derived from the IDs of the founding members, so if
        // our `--initial-cluster` yields the running cluster's ID, we were one of its founders. If we are no longer in
        // its member list, we must have been removed.
        let was_removed =
            known.is_none() && cluster_id == state_machine::cluster_id(self.cluster.iter().map(id_of));
        let current = known.or_else(|| members.iter().find(has_own_url).filter(|_| was_removed));
        match current {
            Some(member) if !member.client_urls.is_empty() => Err(already_bootstrapped(member.id)),
            Some(member) if was_removed => Err(format!(
                "the running cluster expects this member with the ID {:x}; start it with --initial-cluster-state=existing",
                member.id
            )),
            None if was_removed => Err(format!(
                "this member was removed from the running cluster; start it with --join, or add {} by \
                 'etcdctl member add' and start it with --initial-cluster-state=existing",
                own.peer_urls.join(",")
            )),
            _ => Ok(()),
        }
    }

    /// Fetches the ID, members and version of the existing cluster. Refuses to start if this member has served clients
    /// before. In that case it has lost its data, but the leader would assume that it still has its log entries.
    ///
    /// # Errors
    /// The error messages match etcd's. etcd itself doesn't check for lost data, and panics at the leader's first
    /// message.
    pub fn join(
        &self,
        send: SendRequest<'_>,
        resolver: &dyn Resolver,
        log: &dyn Log,
    ) -> Result<(Join, Version), String> {
        let (cluster_id, members) = self
            .fetch(&self.others(), send, JOIN_MAX, Some(log))
            .map_err(|error| format!("cannot fetch cluster info from peer urls: {error}"))?;
        let own = self.check_members(&members, resolver, log).map_err(|error| {
            format!(
                "error validating peerURLs {}: {error}",
                cluster_text(cluster_id, &members)
            )
        })?;
        let has_served =
            |member: &&member::MemberInfo| Some(member.id) == own && !member.client_urls.is_empty();
        if let Some(lost) = members.iter().find(has_served) {
            return Err(already_bootstrapped(lost.id));
        }
        let version = self.compatible_version(send, &members, own, log);
        let version = version.ok_or("incompatible with current running cluster")?;
        let members = members.into_iter().map(|member| state_machine::Member {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            is_learner: member.is_learner,
        });
        let join = Join {
            cluster_id,
            members: members.collect(),
        };
        Ok((join, version))
    }

    /// Returns the cluster ID and the members from the first URL that responds with both.
    fn fetch(
        &self,
        urls: &[&str],
        send: SendRequest<'_>,
        timeout: Duration,
        log: Option<&dyn Log>,
    ) -> Result<(u64, Vec<member::MemberInfo>), String> {
        let warn = |text: &'static str, url: &str, error: String| {
            if let Some(log) = log {
                let address = format!("{url}/members");
                log.log(LogLine::warn(text).with("address", address).with("error", error));
            }
        };
        for &url in urls {
            let response = match send(url, Call::get("/members", timeout)) {
                Ok(response) => response,
                Err(error) => {
                    warn("failed to get cluster response", url, error);
                    continue;
                }
            };
            let Some(mut members) = codec::read_members(&response.body) else {
                warn(
                    "failed to unmarshal cluster response",
                    url,
                    "not a list of members".to_owned(),
                );
                continue;
            };
            let id = response.header("x-etcd-cluster-id").unwrap_or_default();
            let Ok(cluster_id) = u64::from_str_radix(id, 16) else {
                warn("failed to parse cluster ID", url, format!("{id:?} is no ID"));
                continue;
            };
            if members.is_empty() {
                return Err("failed to get raft cluster member(s) from the given URLs".to_owned());
            }
            members.sort_by_key(|member| member.id);
            return Ok((cluster_id, members));
        }
        Err("could not retrieve cluster information from the given URLs".to_owned())
    }

    /// Checks that each member of the running cluster is in `--initial-cluster` with the same URLs. Returns the ID
    /// of this member, if it is among them.
    fn check_members(
        &self,
        members: &[member::MemberInfo],
        resolver: &dyn Resolver,
        log: &dyn Log,
    ) -> Result<Option<MemberId>, String> {
        if members.len() != self.cluster.len() {
            return Err("member count is unequal".to_owned());
        }
        let mut own = None;
        for member in members {
            let mut last = String::new();
            let found = self.cluster.iter().find(|other| {
                let same = same_urls(&member.peer_urls, &other.peer_urls, resolver, log);
                same.map_err(|error| last = error).is_ok()
            });
            match found {
                Some(found) if found.name == self.name => own = Some(member.id),
                Some(_) => {}
                None => {
                    return Err(format!(
                        "PeerURLs: no match found for existing member ({:x}, [{}]), last resolver error ({last})",
                        member.id,
                        member.peer_urls.join(" ")
                    ));
                }
            }
        }
        Ok(own)
    }

    /// Returns the cluster version as reported by the first peer that knows it.
    pub fn cluster_version(&self, send: SendRequest<'_>) -> Option<Version> {
        self.others().into_iter().find_map(|url| {
            let response = send(url, Call::get("/version", BOOTSTRAPPED_MAX)).ok()?;
            codec::read_versions(&response.body)?.1
        })
    }

    /// Whether a downgrade is under way. `None` if the member does not respond.
    pub fn is_downgrading(&self, send: SendRequest<'_>, member: &member::MemberInfo) -> Option<bool> {
        let timeout = self.request_timeout.min(DOWNGRADE_MAX);
        member.peer_urls.iter().find_map(|url| {
            let response = send(url, Call::get("/downgrade/enabled", timeout)).ok()?;
            (response.status == 200).then(|| &response.body[..] == b"true")
        })
    }

    /// Returns the cluster version if our release can join the cluster. At least one other member must report a
    /// version, and all reported versions must be compatible.
    pub fn compatible_version(
        &self,
        send: SendRequest<'_>,
        members: &[member::MemberInfo],
        own: Option<MemberId>,
        log: &dyn Log,
    ) -> Option<Version> {
        let is_own = |member: &&member::MemberInfo| own == Some(member.id);
        let others: Vec<&member::MemberInfo> = members.iter().filter(|member| !is_own(member)).collect();
        let downgrading = others.iter().find_map(|member| self.is_downgrading(send, member));
        let newest = self.version.minor_only();
        let (lowest, highest) = match downgrading {
            Some(true) => {
                let above = Version::new(newest.major, newest.minor + 1, 0);
                (above, above)
            }
            _ => (MIN_CLUSTER_VERSION, newest),
        };
        let mut lowest_found: Option<Version> = None;
        for member in others {
            let hex = format!("{:x}", member.id);
            let versions = member.peer_urls.iter().find_map(|url| {
                let response = send(url, Call::get("/version", self.request_timeout));
                if let Err(error) = &response {
                    log.log(
                        LogLine::warn("failed to reach the peer URL")
                            .with("address", format!("{url}/version"))
                            .with("remote-member-id", hex.clone())
                            .with("error", error.clone()),
                    );
                }
                codec::read_versions(&response.ok()?.body)
            });
            let Some((_, Some(cluster))) = versions else {
                continue;
            };
            let refuse = |text: &'static str, field: &'static str, bound: Version| {
                log.log(
                    LogLine::warn(text)
                        .with("remote-member-id", hex.clone())
                        .with("remote-member-cluster-version", cluster.to_string())
                        .with(field, bound.to_string()),
                );
            };
            if cluster < lowest {
                let text = "cluster version of remote member is not compatible; too low";
                refuse(text, "minimum-cluster-version-supported", lowest);
                return None;
            }
            if cluster > highest {
                let text = "cluster version of remote member is not compatible; too high";
                refuse(text, "maximum-cluster-version-supported", highest);
                return None;
            }
            lowest_found = Some(lowest_found.map_or(cluster, |found| found.min(cluster)));
        }
        lowest_found
    }
}

/// Formats a cluster for an error message, the way etcd does (membership/cluster.go, String).
fn cluster_text(cluster_id: u64, members: &[member::MemberInfo]) -> String {
    let member = |member: &member::MemberInfo| {
        format!(
            "&{{ID:{:x} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} ClientURLs:[{}]}}}}",
            member.id,
            member.peer_urls.join(" "),
            member.is_learner,
            member.name,
            member.client_urls.join(" ")
        )
    };
    let members: Vec<String> = members.iter().map(member).collect();
    format!(
        "{{ClusterID:{cluster_id:x} Members:[{}] RemovedMemberIDs:[]}}",
        members.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::bootstrap::same_urls::tests::FakeResolver;
    use std::cell::Cell;

    struct DiscardLog;

    impl Log for DiscardLog {
        fn log(&self, _: LogLine) {}
    }

    fn member(name: &str, url: &str) -> InitialMember {
        InitialMember {
            name: name.into(),
            peer_urls: vec![url.into()],
        }
    }

    const MEMBERS: &str = r#"[{"id":2,"peerURLs":["http://b:1"]},
        {"id":1,"peerURLs":["http://a:1"],"name":"a","clientURLs":["http://a:2"]}]"#;

    fn ok_response(body: &str) -> HttpResponse {
        let header = ("x-etcd-cluster-id".to_owned(), "c1".to_owned());
        HttpResponse {
            status: 200,
            headers: vec![header],
            body: body.to_owned().into(),
        }
    }

    /// The bootstrap settings of member `b`.
    fn bootstrap(cluster: &[InitialMember]) -> FirstStart<'_> {
        FirstStart {
            name: "b",
            cluster,
            token: "t",
            version: Version::new(3, 6, 14),
            request_timeout: Duration::from_secs(1),
        }
    }

    fn join_with(
        cluster: &[InitialMember],
        versions: &str,
        downgrade: &str,
    ) -> Result<(Join, Version), String> {
        let bootstrap = bootstrap(cluster);
        let send = |url: &str, call: Call| match (url, call.path.as_str()) {
            ("http://a:1", "/members") => Ok(ok_response(MEMBERS)),
            ("http://a:1", "/version") => Ok(ok_response(versions)),
            ("http://a:1", "/downgrade/enabled") => Ok(ok_response(downgrade)),
            _ => Err("connection refused".to_owned()),
        };
        let resolver = FakeResolver {
            names: &[
                ("a", "192.0.2.1", 0),
                ("b", "192.0.2.2", 0),
                ("c", "192.0.2.3", 0),
                ("also-b", "192.0.2.2", 0),
            ],
            waits: Cell::new(0),
        };
        bootstrap.join(&send, &resolver, &DiscardLog)
    }

    #[test]
    fn a_joining_member_learns_the_cluster_id_and_the_members() {
        let cluster = [member("a", "http://a:1"), member("b", "http://b:1")];
        let (joined, version) = join_with(&cluster, r#"{"etcdcluster":"3.6.0"}"#, "false").unwrap();
        assert_eq!(version, Version::new(3, 6, 0));
        assert_eq!(joined.cluster_id, 0xc1);
        let ids: Vec<MemberId> = joined.members.iter().map(|member| member.id).collect();
        assert_eq!(ids, [1, 2].map(MemberId));
        // As in etcd, `--initial-cluster` may use different host names from the cluster's member list, as long as they
        // resolve to the same addresses.
        let renamed = [member("a", "http://a:1"), member("b", "http://also-b:1")];
        assert!(join_with(&renamed, r#"{"etcdcluster":"3.6.0"}"#, "false").is_ok());
        // During a downgrade to 3.6, the cluster version is 3.7 until all members run 3.6.
        for (cluster_version, downgrade, may) in [
            ("3.5.0", "false", true),
            ("3.7.0", "false", false),
            ("3.7.0", "true", true),
            ("3.6.0", "true", false),
            ("not_decided", "false", false),
        ] {
            let versions = format!(r#"{{"etcdcluster":"{cluster_version}"}}"#);
            let joined = join_with(&cluster, &versions, downgrade);
            assert_eq!(joined.is_ok(), may, "{cluster_version} {downgrade}: {joined:?}");
        }
    }

    #[test]
    fn a_member_that_the_cluster_does_not_expect_is_refused() {
        let versions = r#"{"etcdcluster":"3.6.0"}"#;
        let error = join_with(&[member("a", "http://a:1")], versions, "false").unwrap_err();
        assert!(
            error.contains("cannot fetch cluster info") || error.contains("member count is unequal"),
            "{error}"
        );
        let other = [member("a", "http://a:1"), member("b", "http://c:1")];
        let error = join_with(&other, versions, "false").unwrap_err();
        assert!(
            error.contains(
                "no match found for existing member (2, [http://b:1]), last resolver error \
                 (resolved urls: \"http://192.0.2.2:1\" != \"http://192.0.2.3:1\")"
            ),
            "{error}"
        );
        let alone = [member("b", "http://b:1"), member("x", "http://x:1")];
        let error = join_with(&alone, versions, "false").unwrap_err();
        assert_eq!(
            error,
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
        );
    }

    #[test]
    fn a_member_that_has_lost_its_data_does_not_join_again() {
        let cluster = [member("a", "http://a:1"), member("b", "http://b:1")];
        let bootstrap = bootstrap(&cluster);
        let members = r#"[{"id":1,"peerURLs":["http://a:1"]},{"id":2,"peerURLs":["http://b:1"],"clientURLs":["http://b:2"]}]"#;
        let resolver = FakeResolver {
            names: &[("a", "192.0.2.1", 0), ("b", "192.0.2.2", 0)],
            waits: Cell::new(0),
        };
        let error = bootstrap
            .join(&|_, _| Ok(ok_response(members)), &resolver, &DiscardLog)
            .unwrap_err();
        assert!(
            error.starts_with("member 2 has already been bootstrapped"),
            "{error}"
        );
    }

    #[test]
    fn a_member_that_has_served_clients_does_not_start_a_new_cluster() {
        let cluster = [member("a", "http://a:1"), member("b", "http://b:1")];
        let own = state_machine::member_id(&["http://b:1".to_owned()], "t", None);
        let bootstrap = bootstrap(&cluster);
        let knows = |clients: &'static str| {
            move |_: &str, _: Call| {
                Ok(ok_response(&format!(
                    r#"[{{"id":{},"peerURLs":["http://b:1"]{clients}}}]"#,
                    own.0
                )))
            }
        };
        assert!(bootstrap.check_new(&knows("")).is_ok());
        let error = bootstrap
            .check_new(&knows(r#","clientURLs":["http://b:2"]"#))
            .unwrap_err();
        assert!(
            error.starts_with(&format!("member {own:x} has already been bootstrapped")),
            "{error}"
        );
        let silent = |_: &str, _: Call| Err("refused".to_owned());
        assert!(bootstrap.check_new(&silent).is_ok());
        let cluster_id = state_machine::cluster_id(
            cluster
                .iter()
                .map(|m| state_machine::member_id(&m.peer_urls, "t", None)),
        );
        let check = |cluster_id: u64, own: &str| {
            let other = r#"{"id":1,"peerURLs":["http://a:1"],"clientURLs":["http://a:2"]}"#;
            let mut response = ok_response(&format!("[{other}{own}]"));
            response.headers = vec![("x-etcd-cluster-id".to_owned(), format!("{cluster_id:x}"))];
            bootstrap.check_new(&|_, _| Ok(response.clone()))
        };
        for (own, words) in [
            (
                r#",{"id":171,"peerURLs":["http://b:1"],"clientURLs":["http://b:2"]}"#,
                "member ab has already been bootstrapped",
            ),
            (
                r#",{"id":171,"peerURLs":["http://b:1"]}"#,
                "with the ID ab; start it with --initial-cluster-state=existing",
            ),
            ("", "add http://b:1 by 'etcdctl member add'"),
        ] {
            let error = check(cluster_id, own).unwrap_err();
            assert!(error.contains(words), "{error}");
            assert!(check(7, own).is_ok(), "another cluster");
        }
    }
}
