//! `etcd grpc-proxy start`, which serves many clients over a few connections to the members
//! (server/etcdmain/grpc_proxy.go).
//!
//! To a client, the proxy looks like a member. It forwards most calls unchanged, and takes load off the cluster by
//! coalescing watches on the same key range and caching serializable reads. It has no
//! persistent state and makes no authorization decisions itself: the client's auth token is passed along with each
//! call.
//!
//! Everything runs on one thread, so shared state needs no locks.
//!
//! Start with `services`, which decides whether the proxy handles a call itself or forwards it through `members`.
//! `watch` groups the watchers of a key range, `kv` answers reads from `cache` or `leasing` where it can, `lease`
//! shares renewal streams, and `namespace` adds the key prefix of `--namespace`.

mod cache;
mod caller;
mod cluster;
mod flags;
mod kv;
mod lease;
mod leasing;
mod listeners;
mod members;
mod metrics;
mod namespace;
mod pages;
mod reply;
mod requests;
mod services;
mod session;
mod store;
mod tls_settings;
mod watch;

use std::io::Write;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::discovered::{Discovery, discover};
use budget::Budget;
use clap::CommandFactory;
use client::{Config, Keepalive};
use listener::{ConnectionLimits, Listener, ListenerKind, descriptors};
use logging::{Level, Log, LogConfig, Style, notify_systemd};
use tls::Info;
use tokio::task::{LocalSet, spawn_local};

use self::cluster::{Advertised, Cluster};
use self::flags::Settings;
use self::kv::Kv;
use self::leasing::Leasing;
use self::listeners::Server;
use self::members::Members;
use self::metrics::Metrics;
use self::namespace::Namespace;
use self::pages::Pages;
use self::services::Services;
use self::store::Store;
use self::watch::Watches;

/// Timeout for connecting to a member, which includes a DNS lookup (grpc-go: minConnectTimeout).
const DIAL_MAX: Duration = Duration::from_secs(20);

/// The command line, for help and shell completion.
pub fn command() -> clap::Command {
    Settings::command()
}

/// Runs the proxy until it is killed. `args` begins with `grpc-proxy`.
pub fn run(program: &str, args: &[String]) -> ExitCode {
    let settings: Settings = match crate::command_line::parse(program, args) {
        Ok(settings) => settings,
        Err(code) => return code,
    };
    if let Err(text) = settings.check() {
        return refuse(&text);
    }
    let log = Log::start(&LogConfig {
        level: if settings.debug { Level::Debug } else { Level::Info },
        style: Style::Json,
        outputs: vec!["stderr".to_owned()],
        rotation: None,
    });
    let log = match log {
        Ok(log) => log,
        Err(text) => return refuse(&text),
    };
    let words = std::iter::once(program).chain(args.iter().map(String::as_str));
    log.info("Running: ").list("args", words).emit();
    descriptors::raise_limit();
    let result = start(settings, &log);
    log.flush();
    refuse(&result.err().unwrap_or_default())
}

fn refuse(text: &str) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "{}", text.trim_end());
    ExitCode::FAILURE
}

/// Starts the proxy and serves clients. Returns only if it fails.
fn start(settings: Settings, log: &Log) -> Result<(), String> {
    let tls = tls_settings::for_clients(&settings, log)?;
    let listeners = open_listeners(&settings, tls.as_ref(), log)?;
    let discovery = Discovery {
        domain: &settings.discovery_srv,
        suffix: &settings.discovery_srv_name,
        insecure: settings.insecure_discovery,
        trusted_ca_file: &settings.cacert,
    };
    let mut endpoints = discover(&discovery, log)?.endpoints;
    if endpoints.is_empty() {
        endpoints.clone_from(&settings.endpoints);
    }
    let to_members = Config {
        endpoints,
        dial_timeout: DIAL_MAX,
        keepalive: Keepalive {
            time: settings.dial_keepalive_time,
            timeout: settings.dial_keepalive_timeout,
            without_calls: settings.permit_without_stream,
        },
        security: tls_settings::for_members(&settings, log)?,
        identity: None,
        receive_bytes_max: positive(settings.max_recv_bytes, i32::MAX as usize),
    };
    let members = Members::new(to_members.clone(), positive(settings.max_send_bytes, 2 << 20));
    let members = members.map_err(|error| error.to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let to_proxy = (!settings.advertise_client_url.is_empty()).then(|| Config {
        endpoints: vec![settings.advertise_client_url.clone()],
        security: client::Security {
            info: tls.unwrap_or_default(),
            insecure_transport: true,
        },
        ..to_members.clone()
    });
    LocalSet::new().block_on(&runtime, async {
        let services = services(&settings, members, log);
        services.store.begin_order(log).await;
        let pages = Pages {
            store: services.store.clone(),
            metrics: services.metrics.clone(),
            to_members,
            to_proxy,
            log: log.clone(),
        };
        let server = Server::new(&settings, services, pages, log.clone());
        let accepting: Vec<_> = listeners
            .into_iter()
            .map(|listener| spawn_local(server.clone().accept(listener)))
            .collect();
        log.info("started gRPC proxy")
            .text("address", &settings.listen_addr)
            .emit();
        notify_systemd(log);
        for listener in accepting {
            let _ = listener.await;
        }
    });
    Err("a listener has failed".to_owned())
}

/// Returns the limit `given`, or `default` if it is 0 or negative, as in etcd.
fn positive(given: i64, default: usize) -> usize {
    usize::try_from(given)
        .ok()
        .filter(|given| *given > 0)
        .unwrap_or(default)
}

fn open_listeners(settings: &Settings, tls: Option<&Info>, log: &Log) -> Result<Vec<Listener>, String> {
    let limits = ConnectionLimits::within(descriptors::limit(), 1).map_err(|error| error.to_string())?;
    let tls = tls
        .map(|info| tls_settings::listener(info, log))
        .transpose()?
        .map(Arc::new);
    let address = &settings.listen_addr;
    let kind = ListenerKind::Client { http: true };
    let mut listeners = vec![listeners::open(address, kind, tls.clone(), limits.clients)?];
    log.info("listening for gRPC proxy client requests")
        .text("address", address)
        .emit();
    let url = &settings.metrics_addr;
    if !url.is_empty() {
        let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
        let address = address.trim_end_matches('/');
        let tls = match (scheme, tls) {
            ("https", None) => {
                return Err(format!(
                    "cannot listen on TLS for {address}: KeyFile and CertFile are not presented"
                ));
            }
            ("https", tls) => tls,
            _ => None,
        };
        listeners.push(listeners::open(
            address,
            ListenerKind::Metrics,
            tls,
            limits.metrics,
        )?);
        log.info("gRPC proxy listening for metrics")
            .text("address", url)
            .emit();
    }
    Ok(listeners)
}

/// Creates the services, and starts their tasks.
fn services(settings: &Settings, members: Members, log: &Log) -> Rc<Services> {
    let namespace = Namespace::new(settings.namespace.clone());
    let is_ordered = settings.experimental_serializable_ordering;
    let store = Rc::new(Store::new(members, namespace, is_ordered));
    // Unlike a member, the proxy needs no memory for an index or a log.
    let memory = Budget::new(2 * budget::default_limit(doctor_host::available_memory_bytes()));
    let metrics = Rc::new(Metrics::default());
    let leasing = match settings.experimental_leasing_prefix.as_str() {
        "" => None,
        prefix => {
            let leasing = Leasing::new(store.clone(), prefix, log.clone());
            spawn_local(leasing.clone().run());
            Some(leasing)
        }
    };
    let advertised = Advertised {
        address: settings.advertise_client_url.clone(),
        prefix: settings.resolver_prefix.clone(),
        ttl_seconds: settings.resolver_ttl,
    };
    let cluster = Cluster::new(store.clone(), advertised, log.clone());
    if !settings.resolver_prefix.is_empty() {
        spawn_local(cluster.clone().register());
        spawn_local(cluster.clone().follow());
    }
    if !settings.endpoints_auto_sync_interval.is_zero() {
        let interval = settings.endpoints_auto_sync_interval;
        spawn_local(cluster.clone().sync_endpoints(interval));
    }
    Rc::new(Services {
        kv: Kv::new(store.clone(), leasing, metrics.clone()),
        watches: Watches::new(store.clone(), memory.clone(), metrics.clone()),
        memory,
        cluster,
        store,
        metrics,
        log: log.clone(),
        logs_calls: settings.experimental_enable_grpc_logging,
    })
}

#[cfg(test)]
mod tests;
