//! Collects the facts about this machine that the checks in the crate `doctor` need.
//!
//! The checks themselves do no I/O, so everything that reads `/proc`, cgroups, file permissions or certificate files
//! lives here. A running member calls [`of_this_process`], `doctor --preflight` calls [`of_settings`], and `doctor
//! --offline` calls [`of_directories`]. This crate only gathers facts and leaves their judgement to `doctor`.
//!
//! These functions can block on a disk, so never call them on a front thread.
//!
//! `cgroup` reads resource limits, `files` inspects file systems and permissions, and `settings` covers flags and
//! certificates.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cgroup;
mod files;
mod hanging;
mod settings;

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::Duration;

use config::Config;
use doctor::Host;

pub use files::{existing_ancestor, of_directories};
pub use hanging::MayHang;
pub use settings::client_certificate;

/// How long a backup target may take to name its file system.
const TARGET_PATIENCE: Duration = Duration::from_secs(1);

/// The facts about the member that this process runs.
pub fn of_this_process(config: &Config) -> Host {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let root = Path::new("/sys/fs/cgroup");
    let groups = read("/proc/self/cgroup");
    Host {
        kind: Some(installation::Kind::of_this_process()),
        boot_id: read("/proc/sys/kernel/random/boot_id").trim().to_owned(),
        memory_bytes: cgroup::memory_bytes(root, &groups),
        throttled_periods: cgroup::throttled_periods(root, &groups),
        ..of_settings(config)
    }
}

/// The memory that this process may use, in bytes: the machine's RAM, or the cgroup limit if that is lower. Falls back
/// to 4 GiB if neither is known.
pub fn available_memory_bytes() -> usize {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let of_machine = read("/proc/meminfo").lines().find_map(|line| {
        let kibibytes = line.strip_prefix("MemTotal:")?.split_whitespace().next()?;
        kibibytes.parse::<u64>().ok()?.checked_mul(1024)
    });
    let of_cgroup = cgroup::memory_limit(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
    let bytes = of_machine.into_iter().chain(of_cgroup).min();
    usize::try_from(bytes.unwrap_or(4 << 30)).unwrap_or(usize::MAX)
}

/// Collects the facts about this machine for a member with these settings. The resource limits of the member's process
/// are not included.
pub fn of_settings(config: &Config) -> Host {
    let clients = config
        .listen_client_urls
        .iter()
        .chain(&config.listen_client_http_urls);
    let mut host = Host {
        certificates: settings::certificates(config),
        open_client_urls: settings::open_urls(clients, config.demands_client_certificates()),
        takes_clients_for_peers: settings::takes_clients_for_peers(config),
        open_peer_urls: settings::open_urls(
            config.listen_peer_urls.iter(),
            config.demands_peer_certificates(),
        ),
        settings: settings::published(config),
        ignored: config.doctor_ignore.clone(),
        advertised_peer_urls: config
            .initial_advertise_peer_urls
            .iter()
            .map(ToString::to_string)
            .collect(),
        listen_peer_urls: config.listen_peer_urls.iter().map(ToString::to_string).collect(),
        backup_file_system: config
            .backup
            .as_ref()
            .and_then(|backup| backup_file_system(&backup.target)),
        backup_marker: Some(backup_marker(config))
            .filter(|marker| config.backup.is_none() && marker.exists())
            .map(|marker| files::absolute(&marker)),
        ..of_directories(&config.data_dir, config.wal_dir.as_deref())
    };
    let keys = settings::private_keys(config).map(Path::new);
    host.exposed_paths
        .extend(keys.filter(|key| files::is_exposed(key)).map(files::absolute));
    host.exposed_paths.sort();
    host.exposed_paths.dedup();
    host
}

/// The file system of a backup target, or `None` for a bucket, and for a target that hangs.
pub fn backup_file_system(target: &str) -> Option<doctor::FileSystem> {
    static TARGET: MayHang = MayHang::new();
    let dir = PathBuf::from(target.strip_prefix("file://").unwrap_or(target));
    if !dir.is_absolute() {
        return None;
    }
    TARGET.within(TARGET_PATIENCE, move || files::file_system(&dir, 0))?
}

/// The file in which a member remembers its backup targets (see `backup::Guard`).
fn backup_marker(config: &Config) -> PathBuf {
    config.data_dir.join("member/makes-backups")
}

/// The local address of the default route, by which other machines can probably reach this one. Nothing is sent:
/// `connect` on a UDP socket only looks up the route.
pub fn default_host() -> Option<String> {
    // Any remote address will do, so we use one from the documentation range TEST-NET-1 (RFC 5737).
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}
