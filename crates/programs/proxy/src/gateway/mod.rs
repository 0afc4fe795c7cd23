//! `etcd gateway start`: forwards each TCP connection to one of the members, byte for byte
//! (server/etcdmain/gateway.go). TLS connections are not terminated here.

mod flags;
mod proxy;

use std::io::Write;
use std::net::{IpAddr, ToSocketAddrs};
use std::process::ExitCode;

use crate::discovered::{Discovery, discover};
use api::url::split_host_port;
use clap::CommandFactory;
use flags::Settings;
use gocompat::quote;
use logging::{Log, notify_systemd};
use proxy::{Proxy, Remote};

/// The command line, for help and shell completion.
pub fn command() -> clap::Command {
    Settings::command()
}

/// Runs the gateway until it is killed. `args` begins with `gateway`.
pub fn run(program: &str, args: &[String]) -> ExitCode {
    let settings: Settings = match crate::command_line::parse(program, args) {
        Ok(settings) => settings,
        Err(code) => return code,
    };
    let Ok(log) = Log::early() else {
        return ExitCode::FAILURE;
    };
    let words = std::iter::once(program).chain(args.iter().map(String::as_str));
    log.info("Running: ").list("args", words).emit();
    let refused = start(&settings, &log).err();
    log.flush();
    if let Some(text) = refused {
        let _ = std::io::stdout().write_all(text.as_bytes());
    }
    ExitCode::FAILURE
}

/// Runs the gateway, and returns only if it fails. The caller prints the error on standard output, as etcd does.
fn start(settings: &Settings, log: &Log) -> Result<(), String> {
    let discovery = Discovery {
        domain: &settings.discovery_srv,
        suffix: &settings.discovery_srv_name,
        insecure: settings.insecure_discovery,
        trusted_ca_file: &settings.trusted_ca_file,
    };
    let found = discover(&discovery, log).map_err(|text| {
        let _ = std::io::stderr().write_all(text.as_bytes());
        String::new()
    })?;
    let remotes = match found.records.as_slice() {
        // Fall back to `--endpoints` if `--discovery-srv` wasn't given or found no usable member.
        [] => remotes(&settings.endpoints)?,
        records => {
            let remotes = records
                .iter()
                .map(|record| Remote::new(&record.target, record.port, record.priority));
            remotes.collect()
        }
    };
    check_loop(&settings.listen_addr, &remotes)?;
    listener::descriptors::raise_limit();
    let listener = listener::listen_tcp(&settings.listen_addr, false)
        .map_err(|error| format!("listen tcp {}: {error}\n", settings.listen_addr))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("{error}\n"))?;
    notify_systemd(log);
    let proxy = Proxy::new(remotes, settings.retry_delay, log.clone());
    runtime
        .block_on(proxy.run(listener))
        .map_err(|error| format!("{error}\n"))
}

/// Parses the endpoint addresses. A scheme such as `https://` is ignored, because the gateway forwards raw bytes
/// whatever the protocol.
fn remotes(endpoints: &[String]) -> Result<Vec<Remote>, String> {
    let mut remotes = Vec::new();
    for endpoint in endpoints {
        let bare = match endpoint.split_once("://") {
            Some((_, rest)) => rest.split(['/', '?', '#']).next().unwrap_or_default(),
            None => endpoint,
        };
        let (host, port) =
            split_host_port(bare).ok_or_else(|| format!("error parsing endpoint {}", quote(bare)))?;
        // An invalid port becomes 0, because that is what etcd gets from Go's `Sscanf`.
        remotes.push(Remote::new(host, port.parse().unwrap_or(0), 0));
    }
    if remotes.is_empty() {
        return Err("no endpoints found\n".into());
    }
    Ok(remotes)
}

/// Refuses to forward connections to the gateway itself.
fn check_loop(listen_addr: &str, remotes: &[Remote]) -> Result<(), String> {
    let (host, port) = split_host_port(listen_addr)
        .ok_or_else(|| format!("failed to validate listen address: {listen_addr}\n"))?;
    let own = resolve(host).ok_or_else(|| format!("failed to resolve listen host: {host}\n"))?;
    for remote in remotes {
        let host = &remote.host;
        let remote_port = remote.port;
        let theirs = resolve(host).ok_or_else(|| format!("failed to resolve endpoint host: {host}\n"))?;
        if remote_port.to_string() != port {
            continue;
        }
        if let Some(same) = theirs.iter().find(|address| own.contains(address)) {
            return Err(format!(
                "SRV or endpoint ({host}:{remote_port}->{same}:{remote_port}) should not resolve to the gateway listen addr ({listen_addr})\n"
            ));
        }
    }
    Ok(())
}

fn resolve(host: &str) -> Option<Vec<IpAddr>> {
    let found = (host, 0).to_socket_addrs().ok()?;
    let found: Vec<IpAddr> = found.map(|address| address.ip()).collect();
    (!host.is_empty() && !found.is_empty()).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_parsed() {
        let texts = |list: &[&str]| list.iter().map(|text| (*text).to_string()).collect::<Vec<_>>();
        let named = |list: &[&str]| {
            remotes(&texts(list)).map(|found| found.iter().map(Remote::address).collect::<Vec<_>>())
        };
        assert_eq!(
            named(&["http://a:1", "https://[::1]:2/x", "b:3"]),
            Ok(texts(&["a:1", "[::1]:2", "b:3"]))
        );
        assert_eq!(named(&["a"]), Err("error parsing endpoint \"a\"".into()));
        assert_eq!(named(&[]), Err("no endpoints found\n".into()));
    }

    /// Regression test for CVE-2020-15114: a gateway that forwards to itself loops until it runs out of file
    /// descriptors.
    #[test]
    fn a_gateway_to_itself_is_refused() {
        let to = |host: &str, port| vec![Remote::new(host, port, 0)];
        assert_eq!(check_loop("127.0.0.1:1", &to("127.0.0.1", 2)), Ok(()));
        let error = check_loop("127.0.0.1:1", &to("127.0.0.1", 1)).unwrap_err();
        assert!(
            error.contains("should not resolve to the gateway listen addr (127.0.0.1:1)"),
            "{error}"
        );
        assert_eq!(
            check_loop("x", &to("127.0.0.1", 1)).unwrap_err(),
            "failed to validate listen address: x\n"
        );
    }
}
