//! Looks for settings files at well-known paths, for members that have neither their own systemd unit nor a Kubernetes
//! manifest.

use crate::error::Error;
use crate::kind::Kind;
use crate::launch::{Launch, Place, View};
use crate::machine::Machine;
use crate::systemd::read_variables;

const CONFIG_FILES: [&str; 7] = [
    "/etc/etcd/etcd.conf.yml",
    "/etc/etcd/etcd.conf.yaml",
    "/etc/etcd/etcd.yml",
    "/etc/etcd/etcd.yaml",
    "/etc/etcd/config.yml",
    "/etc/etcd/config.yaml",
    "/etc/etcd/conf.yml",
];
const ENV_FILES: [&str; 5] = [
    "/etc/default/etcd",
    "/etc/etcd.env",
    "/etc/etcd/etcd.env",
    "/etc/etcd/etcd.conf",
    "/etc/sysconfig/etcd",
];

/// The configuration files that k3s and RKE2 generate at each start.
pub(crate) fn generated(machine: Machine<'_>) -> Vec<Result<Launch, Error>> {
    let found = [("k3s", "k3s"), ("rke2", "rke2-server")].map(|(product, unit)| {
        let path = format!("/var/lib/rancher/{product}/server/db/etcd/config");
        let launch = config_file(machine, &path, Kind::Systemd { unit: unit.into() })?;
        Ok(launch.map(|launch| Launch {
            place: Place::Rancher(machine.path(format!("/etc/rancher/{product}/config.yaml"))),
            ..launch
        }))
    });
    found.into_iter().filter_map(Result::transpose).collect()
}

/// Finds the settings files that no known unit or manifest refers to. We don't know the working directory of the member
/// that such a file belongs to, so we only use files that name a data directory or a configuration file.
pub(crate) fn loose(machine: Machine<'_>) -> Vec<Result<Launch, Error>> {
    let configs = CONFIG_FILES.map(|path| config_file(machine, path, Kind::Process { pid: None }));
    let variables = ENV_FILES.map(|path| {
        let path = machine.path(path);
        let mut launch = Launch::new(
            path.display().to_string(),
            Kind::Process { pid: None },
            View::Host,
        );
        read_variables(&machine.read(&path)?.unwrap_or_default(), &mut launch.env);
        launch.place = Place::EnvFile(path);
        Ok((launch.sets("data-dir") || launch.sets("config-file")).then_some(launch))
    });
    configs
        .into_iter()
        .chain(variables)
        .filter_map(Result::transpose)
        .collect()
}

fn config_file(machine: Machine<'_>, path: &str, kind: Kind) -> Result<Option<Launch>, Error> {
    let path = machine.path(path);
    let mut launch = Launch::new(
        format!("the configuration file {}", path.display()),
        kind,
        View::Host,
    );
    launch.args = vec![format!("--config-file={}", path.display())];
    let text = machine.read(&path)?;
    Ok(text.filter(|text| text.contains("data-dir")).map(|_| launch))
}
