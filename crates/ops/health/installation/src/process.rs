//! Reads the settings of running servers from /proc, and works out what has started a process.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::kind::Kind;
use crate::launch::{Launch, Mount, Owner, View};
use crate::machine::{Machine, file_name};
use crate::words::{self, Env};

/// Finds the servers that are running on this machine. A process that exits while we are inspecting it is left out.
pub(crate) fn launches(machine: Machine<'_>) -> Vec<Result<Launch, Error>> {
    let dirs = machine.list("/proc").unwrap_or_default();
    let found = dirs.iter().filter_map(|dir| {
        let pid = file_name(dir).parse().ok()?;
        let command = strings(&dir.join("cmdline")).ok()?;
        match read_process(dir, pid, words::server_args(&command)?) {
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => None,
            read => Some(read.map_err(|error| Error::Unreadable(dir.clone(), error))),
        }
    });
    found.collect()
}

fn read_process(dir: &Path, pid: u32, args: &[String]) -> io::Result<Launch> {
    let ours = mount_table(Path::new("/proc/self"));
    let mounts = mount_table(dir).into_iter().map(|theirs| {
        let mut same_device = ours.iter().filter(|mount| mount.device == theirs.device);
        Mount {
            outside: same_device
                .find_map(|mount| Some(mount.point.join(theirs.root.strip_prefix(&mount.root).ok()?))),
            inside: theirs.point,
        }
    });
    let view = View::Process {
        root: dir.join("root"),
        mounts: mounts.collect(),
    };
    let user = dir.metadata()?;
    Ok(Launch {
        is_mainstay: dir
            .join("exe")
            .read_link()
            .is_ok_and(|path| file_name(&path).starts_with("mainstay")),
        args: args.to_vec(),
        env: environment(dir)?,
        dir: dir.join("cwd").read_link()?,
        pid: Some(pid),
        owner: Some(Owner {
            uid: user.uid(),
            gid: user.gid(),
        }),
        ..Launch::new(format!("the running process {pid}"), kind_of(dir, pid), view)
    })
}

impl Kind {
    /// Works out what supervises the current process, by reading a few small files in `/proc`.
    pub fn of_this_process() -> Kind {
        kind_of(Path::new("/proc/self"), std::process::id())
    }
}

/// Works out what supervises a process. Only the main process of a unit or container counts as supervised by it. A
/// server started from a shell is also inside some unit or container, but advising the operator to stop that would be
/// wrong.
fn kind_of(dir: &Path, pid: u32) -> Kind {
    let text = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let status = text("status");
    let env = environment(dir).unwrap_or_default();
    let field = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|values| values.split_whitespace().last())
    };
    let cgroups = text("cgroup");
    let unit = cgroups
        .lines()
        .find_map(|line| line.rsplit('/').next()?.strip_suffix(".service"));
    let is_main = match words::get(&env, "SYSTEMD_EXEC_PID") {
        Some(main) => main == pid.to_string(),
        None => field("PPid:") == Some("1") && words::get(&env, "INVOCATION_ID").is_some(),
    };
    if let Some(unit) = unit.filter(|_| is_main && !cgroups.contains("/user@")) {
        return Kind::Systemd {
            unit: unit.to_owned(),
        };
    }
    let container = (field("NSpid:") == Some("1")).then(|| container_of(dir, &env));
    container.flatten().unwrap_or(Kind::Process { pid: Some(pid) })
}

/// Identifies the container or pod of a process. This works because every runtime mounts `/etc/hosts` from a directory
/// that is named after the pod or the container.
fn container_of(dir: &Path, env: &Env) -> Option<Kind> {
    let mounts = mount_table(dir);
    let source = &mounts
        .iter()
        .find(|mount| mount.point == Path::new("/etc/hosts"))?
        .root;
    let id = source
        .iter()
        .rev()
        .filter_map(|part| part.to_str())
        .find(|part| part.len() >= 32)?;
    if !source.ends_with("etc-hosts") {
        return Some(Kind::Container {
            is_podman: source.ends_with("userdata/hosts"),
            id: id.chars().take(12).collect(),
        });
    }
    // The UID of a static pod is a hash of its manifest, while other pods have a UUID.
    if !id.contains('-') {
        return Some(Kind::kubeadm());
    }
    Some(Kind::Pod {
        name: words::get(env, "HOSTNAME")?.to_owned(),
        namespace: fs::read_to_string(
            dir.join("root/var/run/secrets/kubernetes.io/serviceaccount/namespace"),
        )
        .ok(),
    })
}

/// A line of `mountinfo`, which proc_pid_mountinfo(5) describes.
struct MountInfo {
    device: String,
    /// The mounted directory, within its file system.
    root: PathBuf,
    point: PathBuf,
}

fn mount_table(dir: &Path) -> Vec<MountInfo> {
    let text = fs::read_to_string(dir.join("mountinfo")).unwrap_or_default();
    let parse = |line: &str| {
        let mut fields = line.split(' ').skip(2).map(|field| field.replace("\\040", " "));
        Some(MountInfo {
            device: fields.next()?,
            root: fields.next()?.into(),
            point: fields.next()?.into(),
        })
    };
    text.lines().filter_map(parse).collect()
}

fn environment(dir: &Path) -> io::Result<Env> {
    let all = strings(&dir.join("environ"))?;
    let pairs = all.iter().filter_map(|entry| entry.split_once('='));
    Ok(pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}

fn strings(path: &Path) -> io::Result<Vec<String>> {
    let bytes = fs::read(path)?;
    Ok(String::from_utf8_lossy(&bytes)
        .split_terminator('\0')
        .map(str::to_owned)
        .collect())
}
