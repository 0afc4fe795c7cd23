//! Reads static pod manifests, including one that was moved out of the kubelet's directory to stop the pod.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use yaml_rust2::{Yaml, YamlLoader};

use crate::error::Error;
use crate::kind::Kind;
use crate::launch::{Launch, Mount, Owner, Place, View};
use crate::machine::{Machine, file_name};
use crate::words;

const MANIFESTS: &str = "/etc/kubernetes/manifests";
const KUBERNETES: &str = "/etc/kubernetes";
/// Other places where people move a manifest to stop its pod, besides the directories in `/etc/kubernetes`.
const PARKING: [&str; 3] = ["/root", "/tmp", "/var/tmp"];

/// Reads the `etcd*` manifests in the kubelet's manifest directory, which describe the static pods that it runs.
pub(crate) fn launches(machine: Machine<'_>) -> Result<Vec<Result<Launch, Error>>, Error> {
    let files = machine.list(MANIFESTS)?;
    let active = files.iter().filter(|path| file_name(path).starts_with("etcd"));
    let found = active.map(|path| read_manifest(machine, path, true));
    Ok(found.filter_map(Result::transpose).collect())
}

/// Finds the manifests of stopped static pods. If there is a manifest in the place to which we tell operators to move
/// it, we ignore all other places, because those are more likely to hold outdated copies.
pub(crate) fn parked(machine: Machine<'_>) -> Vec<Result<Launch, Error>> {
    let list = |dir: &Path| machine.list(dir).unwrap_or_default();
    let beside = list(Path::new(KUBERNETES));
    if beside.is_empty() {
        return Vec::new();
    }
    let is_usual = |path: &&PathBuf| ["etcd.yaml", "etcd-pod.yaml"].contains(&file_name(path).as_str());
    let mut files: Vec<PathBuf> = beside.iter().filter(is_usual).cloned().collect();
    if files.is_empty() {
        let dirs = beside.iter().cloned().chain(PARKING.map(PathBuf::from));
        let dirs = dirs.filter(|dir| !dir.ends_with("patches"));
        files = dirs.flat_map(|dir| list(&dir)).chain(beside.clone()).collect();
    }
    // Only trust files that belong to root or to us. Anybody can write to /tmp, and a manifest planted there would let
    // them choose which directory root recovers.
    let trusted = [0, rustix::process::geteuid().as_raw()];
    files.retain(|path| {
        let name = file_name(path);
        name.trim_start_matches('.').starts_with("etcd")
            && (name.contains(".yaml") || name.contains(".yml") || name.contains(".manifest"))
            && path
                .symlink_metadata()
                .is_ok_and(|file| file.is_file() && trusted.contains(&file.uid()))
    });
    let found = files.iter().map(|path| read_manifest(machine, path, false));
    found.filter_map(Result::transpose).collect()
}

/// Reads a pod manifest. Returns `None` if the file doesn't describe a pod that runs a member.
fn read_manifest(machine: Machine<'_>, path: &Path, is_active: bool) -> Result<Option<Launch>, Error> {
    let text = machine.read(path)?.unwrap_or_default();
    let kind = match is_active {
        true => Kind::StaticPod {
            manifest: path.to_owned(),
            parked: machine.path(KUBERNETES).join(file_name(path)),
        },
        false => Kind::StaticPod {
            manifest: machine.path(MANIFESTS).join(match file_name(path) {
                name if name.ends_with(".yaml") && !name.starts_with('.') => name,
                _ => "etcd.yaml".to_owned(),
            }),
            parked: path.to_owned(),
        },
    };
    let mut launch = Launch::new(
        format!("the static pod manifest {}", path.display()),
        kind,
        View::Host,
    );
    let documents = match YamlLoader::load_from_str(&text) {
        Ok(documents) => documents,
        Err(error) if is_active => return Err(launch.unsupported(format!("it is not YAML: {error}"))),
        Err(_) => return Ok(None),
    };
    let Some(pod) = documents.iter().find(|pod| pod["kind"].as_str() == Some("Pod")) else {
        return Ok(None);
    };
    let spec = &pod["spec"];
    let containers = items(&spec["containers"]);
    let named = containers
        .iter()
        .find(|container| container["name"].as_str() == Some("etcd"));
    let direct = || {
        containers
            .iter()
            .find(|container| words::server_args(&command(container)).is_some())
    };
    let Some(container) = named.or_else(direct) else {
        return Ok(None);
    };
    for entry in items(&container["env"]) {
        let name = scalar(&entry["name"]);
        let value = match entry["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            _ if entry["valueFrom"].is_badvalue() => Some(expand(&scalar(&entry["value"]), &launch.env)),
            Some("status.podIP" | "status.hostIP") => (machine.default_host)(),
            Some("spec.nodeName") => machine.hostname(),
            _ => None,
        };
        words::set(
            &mut launch.env,
            &name,
            &value.unwrap_or_else(|| format!("$({name})")),
        );
    }
    let words: Vec<String> = command(container)
        .iter()
        .map(|word| expand(word, &launch.env))
        .collect();
    launch.args =
        words::unwrap_server(&words, &mut launch.env).map_err(|reason| launch.unsupported(reason))?;
    launch.is_mainstay = scalar(&container["image"]).contains("mainstay");
    launch.view = View::Pod(mounts(spec, container));
    launch.dir = container["workingDir"].as_str().unwrap_or("/").into();
    if text
        .lines()
        .filter(|line| line.trim_start().starts_with("- --data-dir="))
        .count()
        == 1
    {
        launch.place = Place::Manifest(path.to_owned());
    }
    let id = |key: &str| {
        let found = [container, spec]
            .into_iter()
            .find_map(|part| part["securityContext"][key].as_i64());
        u32::try_from(found?).ok()
    };
    launch.owner = id("runAsUser").map(|uid| Owner {
        uid,
        gid: id("runAsGroup").unwrap_or(0),
    });
    Ok(Some(launch))
}

/// The container's command line. If the manifest has no `command`, we assume that the image's entry point starts the
/// server.
fn command(container: &Yaml) -> Vec<String> {
    let parts = items(&container["command"])
        .iter()
        .chain(items(&container["args"]));
    let mut words: Vec<String> = parts.map(scalar).collect();
    if words.first().is_none_or(|word| word.starts_with('-')) && container["name"].as_str() == Some("etcd") {
        words.insert(0, "etcd".to_owned());
    }
    words
}

fn mounts(spec: &Yaml, container: &Yaml) -> Vec<Mount> {
    let mount = |mount: &Yaml| {
        let volume = items(&spec["volumes"])
            .iter()
            .find(|volume| volume["name"] == mount["name"]);
        let host = volume.and_then(|volume| volume["hostPath"]["path"].as_str());
        Mount {
            inside: scalar(&mount["mountPath"]).into(),
            outside: host.map(|path| Path::new(path).join(scalar(&mount["subPath"]))),
        }
    };
    items(&container["volumeMounts"]).iter().map(mount).collect()
}

fn expand(text: &str, env: &[(String, String)]) -> String {
    words::expand(text, ['(', ')'], &|name| words::get(env, name).map(str::to_owned))
}

fn items(list: &Yaml) -> &[Yaml] {
    list.as_vec().map_or(&[], Vec::as_slice)
}

fn scalar(value: &Yaml) -> String {
    match value {
        Yaml::String(text) | Yaml::Real(text) => text.clone(),
        Yaml::Integer(number) => number.to_string(),
        Yaml::Boolean(is_on) => is_on.to_string(),
        _ => String::new(),
    }
}
