//! Finds the members of a new cluster when they aren't listed in `--initial-cluster`.
//!
//! There are two ways to do so. With a discovery service, which is another etcd cluster, each member registers itself
//! and waits for the others (`v3`, with the key layout in `registry` and the gRPC client in `service`). With DNS
//! discovery, the members are listed in the SRV records of a domain (`records`). Either way, discovery only happens on
//! the first start, before the member has a WAL.
//!
//! etcd: server/embed/config.go, PeerURLsMapAndToken; server/etcdserver/api/v3discovery.

mod records;
mod registry;
mod service;
mod v3;

use std::net::{SocketAddr, ToSocketAddrs};

use client::srv;
use config::{Config, Discovery};
use logging::Log;
use member::InitialMember;
use types::MemberId;

use crate::startup::bootstrap::initial_cluster;
use service::Grpc;
use v3::Joining;

/// Fills in `--initial-cluster` for a member without a WAL. With DNS discovery it lists all members. With a discovery
/// service it lists only this member, and the others are found later by [`join`].
///
/// # Errors
/// If the SRV records can't be resolved or don't include this member. The error messages match etcd's.
pub fn prepare(config: &mut Config, log: &Log) -> Result<(), String> {
    if config.discovery.is_asked_for() {
        let own = config.initial_advertise_peer_urls.iter();
        let mut own: Vec<String> = own.map(|url| format!("{}={url}", config.name)).collect();
        own.sort();
        config.initial_cluster = own.join(",");
        config.initial_cluster_token = config.discovery.token.clone();
    } else if !config.discovery_srv.is_empty() {
        let by_dns = records::Dns {
            lookup: &|service| srv::lookup(service, &config.discovery_srv),
            resolve: &resolve,
        };
        let failed = |error| format!("error setting up initial cluster: {error}");
        let nodes = by_dns.nodes(config, log).map_err(failed)?;
        let cluster = nodes.join(",");
        if cluster.contains("https://") && config.peer_tls.trusted_ca_file.is_empty() {
            // Require the peers' certificates to be valid for the discovery domain.
            config.peer_tls.server_name = config.discovery_srv.clone();
        }
        let members = initial_cluster(&cluster)?;
        if !members.iter().any(|member| member.name == config.name) {
            return Err(failed(format!(
                "cannot find local etcd member {:?} in SRV records",
                config.name
            )));
        }
        config.initial_cluster = cluster;
    }
    Ok(())
}

/// Resolves `host:port` like Go's dialer: to the first IPv4 address, or else to the first address.
fn resolve(address: &str) -> Result<SocketAddr, String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let missing = || format!("lookup {host}: no such host");
    let found = address.to_socket_addrs().map_err(|_| missing())?;
    let found: Vec<SocketAddr> = found.collect();
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
    first.copied().ok_or_else(missing)
}

/// Registers this member with the discovery service, waits for the others, and returns all members.
///
/// # Errors
/// If the client can't be set up or the service refuses this member. The error messages match etcd's.
pub fn join(
    discovery: &Discovery,
    member_id: MemberId,
    own: &[InitialMember],
    log: &dyn gocompat::log::Log,
) -> Result<Vec<InitialMember>, String> {
    log.log(gocompat::log::LogLine::info(
        "Bootstrapping cluster using v3 discovery.",
    ));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let found = runtime.block_on(async {
        let service = Grpc::new(discovery).await?;
        Joining::new(discovery, member_id, service, log)
            .join(&cluster_text(own))
            .await
    });
    let members = found.map_err(|error| format!("failed to join discovery cluster ({error})"))?;
    Ok(members)
}

/// Formats members like `--initial-cluster`, in etcd's order.
pub fn cluster_text(members: &[InitialMember]) -> String {
    let pairs = members.iter().flat_map(|member| {
        let urls = member.peer_urls.iter();
        urls.map(|url| format!("{}={url}", member.name))
    });
    let mut pairs: Vec<String> = pairs.collect();
    pairs.sort_unstable();
    pairs.join(",")
}
