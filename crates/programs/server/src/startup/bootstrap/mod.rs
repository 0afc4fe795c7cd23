//! Everything a member has to settle with its peers before it opens its files and serves clients.
//!
//! A member that has a WAL already knows its cluster. Without one, it either takes the members from `--initial-cluster`
//! and checks them with the peers (`join`), finds them through `discovery`, or adds itself to a running cluster with
//! `--join` (`self_join`). Two optional steps follow once the files are open: `bump` raises the revision after
//! `--force-new-cluster`, and `initial_check` compares the store with the peers' stores. All of this blocks the
//! starting thread, because the member isn't running yet. During a long wait, `stand_in` tells clients so.
//!
//! etcd: server/etcdserver/bootstrap.go, bootstrapCluster; embed/etcd.go, StartEtcd.

mod bump;
pub mod discovery;
mod initial_check;
mod join;
mod once;
mod same_urls;
mod self_join;
mod stand_in;

use api::version::{MIN_CLUSTER_VERSION, ReleaseLine, Version};
use config::Discovery;
use disk::Disk;
use gocompat::log::{Level, Log as _, LogLine};
use listener::descriptors::TooLow;
use logging::Log;
use member::{Config, InitialMember, Member};
use rafthttp::{Call, Dialer};
use types::Revision;

use crate::peers::call::send;
use crate::requests::accept::listen::ListenError;
pub use bump::bump_revision;
use initial_check::InitialCheck;
use join::FirstStart;
pub use once::Once;
use same_urls::{Resolver, System, same_urls};
pub use self_join::{SelfJoin, start_auto_promotion};
pub use stand_in::{Gauge, StandIn, Waiter, duplicate};

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener could not be opened.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The process has too few file descriptors.
    #[error(transparent)]
    Descriptors(#[from] TooLow),
    /// The settings contradict each other.
    #[error("{0}")]
    Settings(String),
    /// A backup setting is invalid.
    #[error(transparent)]
    Backup(#[from] backup::Error),
    /// The discovery service refused the member.
    #[error("{0}")]
    Discovery(String),
    /// Something has changed while the server was waiting for its cluster, so the process has to start again.
    #[error("{0}")]
    Changed(&'static str),
    /// The data directory could not be opened. The text says what to do.
    #[error(transparent)]
    Member(#[from] member::Error),
    /// The operating system couldn't create a thread or an async runtime.
    #[error("cannot start threads: {0}")]
    Threads(#[from] std::io::Error),
}

/// Prepares the first start of a member, and stores the results in `config`. Does nothing if the member has a WAL.
///
/// For a new cluster, this checks that the member hasn't been part of it before, and runs discovery if it is
/// configured. For an existing cluster, it fetches the cluster's ID and members, and adopts its release line unless
/// `--emulated-version` is given.
///
/// # Errors
/// If the member must not start. The error messages follow etcd's.
pub fn before_opening(
    config: &mut Config,
    given: &config::Config,
    disk: &dyn Disk,
    dialer: &Dialer,
    log: &Log,
) -> Result<(), StartError> {
    let discovery = &given.discovery;
    // Treat an unreadable WAL as existing. The error will be reported when the member is opened.
    let has_log = wal::exists(disk, &config.wal_dir()).unwrap_or(true);
    if has_log && discovery.is_asked_for() {
        log.warn("discovery token is ignored since cluster already initialized; valid logs are found")
            .show("wal-dir", config.wal_dir().display())
            .emit();
    }
    if has_log || config.force_new_cluster {
        return Ok(());
    }
    let own = config
        .initial_cluster
        .iter()
        .find(|member| member.name == config.name);
    if let Some(own) = own {
        check_advertised(own, &config.advertise_peer_urls, &System::new(), log)
            .map_err(StartError::Settings)?;
        config.advertised_urls_match = true;
    }
    let bootstrap = FirstStart::of(config);
    let send = |url: &str, call: Call| send(dialer, url, call);
    if config.new_cluster {
        bootstrap.check_new(&send).map_err(StartError::Settings)?;
        if discovery.is_asked_for() {
            config.initial_cluster = discover(&bootstrap, discovery, log)?;
        }
        return Ok(());
    }
    if discovery.is_asked_for() {
        let text = "discovery URL should not be set when joining existing initial cluster";
        return Err(StartError::Settings(text.to_owned()));
    }
    let join = bootstrap.join(&send, &System::new(), log);
    let (join, version) = join.map_err(StartError::Settings)?;
    config.join = Some(join);
    adopt_release_line(config, given, version);
    Ok(())
}

/// Asks the peers which etcd release line to emulate. This is needed if the member joined a cluster, but was stopped
/// before it received the cluster version. Using the default release line instead could upgrade the cluster by
/// accident.
pub fn resume_join(config: &mut Config, given: &config::Config, dialer: &Dialer) {
    if config.new_cluster || config.join.is_some() {
        return;
    }
    if let Some(version) = FirstStart::of(config).cluster_version(&|url, call| send(dialer, url, call)) {
        adopt_release_line(config, given, version);
    }
}

/// Makes a new member emulate the etcd release that its cluster runs, unless `--emulated-version` is given.
pub fn adopt_release_line(config: &mut Config, given: &config::Config, version: Version) {
    if !given.emulated_is_given && version > MIN_CLUSTER_VERSION {
        config.line = ReleaseLine::of(version);
    }
}

/// Returns all members of the new cluster from the discovery service.
fn discover(
    bootstrap: &FirstStart<'_>,
    discovery: &Discovery,
    log: &Log,
) -> Result<Vec<InitialMember>, StartError> {
    let Some(own) = bootstrap.own() else {
        return Ok(bootstrap.cluster.to_vec());
    };
    let id = state_machine::member_id(&own.peer_urls, bootstrap.token, None);
    let found = discovery::join(discovery, id, bootstrap.cluster, log).map_err(StartError::Discovery)?;
    let mut urls: Vec<&String> = found.iter().flat_map(|member| &member.peer_urls).collect();
    urls.sort_unstable();
    if urls.windows(2).any(|pair| pair[0] == pair[1]) {
        let text = format!(
            "discovery cluster {} has duplicate url",
            discovery::cluster_text(&found)
        );
        return Err(StartError::Settings(text));
    }
    Ok(found)
}

/// Checks that the member advertises the URLs that `--initial-cluster` has for it (etcd: config/config.go,
/// advertiseMatchesCluster).
fn check_advertised(
    own: &InitialMember,
    advertised: &[String],
    resolver: &dyn Resolver,
    log: &dyn gocompat::log::Log,
) -> Result<(), String> {
    let Err(error) = same_urls(advertised, &own.peer_urls, resolver, log) else {
        return Ok(());
    };
    let named = |urls: &mut dyn Iterator<Item = &String>| -> String {
        let all: Vec<String> = urls.map(|url| format!("{}={url}", own.name)).collect();
        all.join(",")
    };
    let flag = advertised.join(",");
    let missing = named(&mut own.peer_urls.iter().filter(|url| !advertised.contains(url)));
    if !missing.is_empty() {
        return Err(format!(
            "--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={flag} ({error})"
        ));
    }
    let mut missing = advertised
        .iter()
        .filter(|url| !own.peer_urls.contains(url))
        .peekable();
    let cluster = named(&mut advertised.iter());
    if missing.peek().is_some() {
        let missing: Vec<&str> = missing.map(String::as_str).collect();
        let missing = missing.join(",");
        return Err(format!(
            "--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={cluster}"
        ));
    }
    Err(format!(
        "failed to resolve {flag} to match --initial-cluster={cluster} ({error})"
    ))
}

/// Parses `--initial-cluster`: `name=url,name=url`, where a name is repeated for each of its URLs
/// (client/pkg/types/urlsmap.go).
///
/// # Errors
/// If a URL is invalid. The error messages match etcd's.
pub fn initial_cluster(text: &str) -> Result<Vec<InitialMember>, String> {
    let mut members: Vec<InitialMember> = Vec::new();
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').unwrap_or((item, ""));
        let url = url.trim();
        api::url::parse_list(url).map_err(|error| format!("error setting up initial cluster: {error}"))?;
        match members.iter_mut().find(|member| member.name == name) {
            Some(member) => member.peer_urls.push(url.to_string()),
            None => members.push(InitialMember {
                name: name.to_string(),
                peer_urls: vec![url.to_string()],
            }),
        }
    }
    for member in &mut members {
        member.peer_urls.sort();
    }
    Ok(members)
}

/// Compares the store with those of the other members (feature gate `InitialCorruptCheck`).
///
/// # Errors
/// If another member has different data. The error messages match etcd's.
pub fn before_serving(opened: &Member, config: &Config, dialer: &Dialer, log: &Log) -> Result<(), String> {
    let own = opened.shared.member_id;
    let failed = |error: mvcc::Error| format!("{own:x} failed to fetch hash ({error})");
    let view = opened.views.load();
    let hash = view
        .hash_kv(Revision::ZERO)
        .and_then(|hash| hash.finish(bbolt::Wait::Block));
    // The member never serves a damaged page, and its cluster may need its vote.
    if view.db.damage().is_some() {
        return Ok(());
    }
    let check = InitialCheck {
        own,
        cluster_id: opened.shared.cluster_id,
        hash: hash.map_err(failed)?,
        timeout: config.request_timeout(),
        log,
    };
    let send = |url: &str, call: Call| send(dialer, url, call);
    let checked = check.run(&opened.shared.cluster_info().members, &send);
    if let Err(error) = &checked {
        log.log(LogLine::new(Level::Error, "checkInitialHashKV failed").with("error", error.clone()));
    }
    checked
}

/// Refuses `--replica` on the data of any other kind of member. If that data was copied here in order to seed a replica,
/// this process would otherwise share the original's vote.
pub fn check_role(config: &config::Config, shared: &member::Shared) -> Result<(), StartError> {
    if config.join.as_replica && !shared.member_id.is_replica() {
        return Err(StartError::Settings(format!(
            "--replica is set, but the data directory belongs to the member {:x}, which is not a read replica. If this \
             machine is that member, start it without --replica. If the data was copied here, run 'mainstay rejoin {}', \
             which sets it aside",
            shared.member_id,
            config.join.endpoints.join(",")
        )));
    }
    Ok(())
}

/// Refuses to start the only voter of a cluster if it has stopped before for a leader with another history. It needs no
/// quorum, so it would accept writes beside the real cluster as soon as that leader stopped calling.
pub fn check_not_outcast(config: &config::Config, shared: &member::Shared) -> Result<(), StartError> {
    let info = shared.cluster_info();
    let mut voters = info.members.iter().filter(|member| !member.is_learner).peekable();
    let is_alone = match voters.peek() {
        Some(_) => voters.all(|voter| voter.id == shared.member_id),
        // It has stopped before it first wrote its data file.
        None => !config.initial_cluster.contains(',') && config.join.endpoints.is_empty(),
    };
    if is_alone && recovery::check::has_stopped_for_a_leader(&config.data_dir) {
        return Err(StartError::Settings(
            "this member is a cluster of its own, but has met the leader of a larger cluster with the same ID, so it has \
             probably lost its disk; run 'mainstay recover --dry-run' on this machine to see how to continue".to_owned(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use gocompat::log::LogLine;

    use super::*;
    use crate::startup::bootstrap::same_urls::tests::FakeResolver;

    struct DiscardLog;

    impl gocompat::log::Log for DiscardLog {
        fn log(&self, _: LogLine) {}
    }

    #[test]
    fn advertised_urls_must_match_the_initial_cluster() {
        #[rustfmt::skip]
        let table = [
            ("http://a:1", "http://a:1", ""),
            ("http://a:1", "http://192.0.2.1:1", ""),
            ("http://a:1", "http://192.0.2.2:1",
             "--initial-cluster has m=http://a:1 but missing from --initial-advertise-peer-urls=http://192.0.2.2:1 \
              (resolved urls: \"http://192.0.2.2:1\" != \"http://192.0.2.1:1\")"),
            ("http://a:1", "http://a:1 http://b:1",
             "--initial-advertise-peer-urls has http://b:1 but missing from \
              --initial-cluster=m=http://a:1,m=http://b:1"),
        ];
        for (cluster, advertised, wanted) in table {
            let texts = |list: &str| -> Vec<String> { list.split(' ').map(str::to_owned).collect() };
            let own = InitialMember {
                name: "m".to_owned(),
                peer_urls: texts(cluster),
            };
            let resolver = FakeResolver {
                names: &[("a", "192.0.2.1", 0), ("b", "192.0.2.2", 0)],
                waits: Cell::new(0),
            };
            let found = check_advertised(&own, &texts(advertised), &resolver, &DiscardLog);
            assert_eq!(found.err().unwrap_or_default(), wanted, "{cluster} {advertised}");
        }
    }

    #[test]
    fn an_initial_cluster_is_parsed() {
        let members = initial_cluster("b=http://x:2,a=http://y:1,b=http://x:1").unwrap();
        assert_eq!(members[0].name, "b");
        assert_eq!(members[0].peer_urls, ["http://x:1", "http://x:2"]);
        assert_eq!(members[1].peer_urls, ["http://y:1"]);
        for text in ["a", "a=", "a=b"] {
            assert!(initial_cluster(text).is_err(), "{text}");
        }
    }
}
