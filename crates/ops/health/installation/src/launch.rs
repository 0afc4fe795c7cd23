//! Turns the command line and the environment of a member into its settings, with paths that work for this process.

use std::cell::RefCell;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use config::{Config, ConfigError, Loaded, Sources};
use types::Lookup;
use yaml_rust2::{Yaml, YamlLoader};

use crate::error::Error;
use crate::kind::{Kind, Step, variable};
use crate::machine::{Machine, identify};
use crate::words::{self, Env, quote, quote_path};

/// The member on this machine.
#[derive(Clone, Debug)]
pub struct Installation {
    /// The member's settings. Paths that refer to its container or working directory are translated so that this
    /// process can use them.
    pub config: Config,
    /// What starts and stops it.
    pub kind: Kind,
    /// Where the settings were found, to complete the sentence "The settings come from ...".
    pub origin: String,
    /// The ID of its process, if one was seen.
    pub pid: Option<u32>,
    /// The user that it runs as, if the installation names one.
    pub owner: Option<Owner>,
    pub(crate) launch: Launch,
    pub(crate) config_file: Option<PathBuf>,
    /// The flags to pass after `--` so that a later `mainstay` command finds the same settings.
    pub(crate) selector: Vec<String>,
}

/// A user and a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

/// How a member is started.
#[derive(Clone, Debug)]
pub(crate) struct Launch {
    pub origin: String,
    pub kind: Kind,
    /// Whether we have seen that the program is Mainstay.
    pub is_mainstay: bool,
    pub args: Vec<String>,
    pub env: Env,
    /// The working directory, as the member sees it.
    pub dir: PathBuf,
    pub view: View,
    pub place: Place,
    pub owner: Option<Owner>,
    pub pid: Option<u32>,
}

/// How to translate a path in the member's settings into a path that this process can open.
#[derive(Clone, Debug)]
pub(crate) enum View {
    /// The operator typed the paths on our command line, so they need no translation.
    Given,
    Host,
    /// The member sees only these mounts.
    Pod(Vec<Mount>),
    /// A running process, which may have a root directory and mounts of its own.
    Process {
        root: PathBuf,
        mounts: Vec<Mount>,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct Mount {
    pub inside: PathBuf,
    /// The mount's path on the host, or `None` if the mounted files have no such path.
    pub outside: Option<PathBuf>,
}

/// Where the operator should change a setting. Not used if the member has a hand-written configuration file.
#[derive(Clone, Debug)]
pub(crate) enum Place {
    Unknown,
    EnvFile(PathBuf),
    /// A manifest that has one flag on each line.
    Manifest(PathBuf),
    /// The configuration file of k3s or RKE2. These programs generate the member's configuration file from it.
    Rancher(PathBuf),
}

impl Launch {
    pub fn new(origin: String, kind: Kind, view: View) -> Launch {
        Launch {
            origin,
            kind,
            is_mainstay: false,
            args: Vec::new(),
            env: Env::new(),
            dir: "/".into(),
            view,
            place: Place::Unknown,
            owner: None,
            pid: None,
        }
    }

    pub fn has_flag(&self, flag: &str) -> bool {
        self.args.iter().any(|arg| flag_name(arg) == Some(flag))
    }

    pub fn sets(&self, flag: &str) -> bool {
        self.has_flag(flag) || words::get(&self.env, &variable(flag)).is_some_and(|value| !value.is_empty())
    }

    pub fn unsupported(&self, reason: impl Into<String>) -> Error {
        Error::Unsupported {
            origin: self.origin.clone(),
            reason: reason.into(),
        }
    }

    /// Translates one of the member's paths into a path that works for us, or `None` if we can't reach that file.
    fn locate(&self, machine: Machine<'_>, path: &Path) -> Option<PathBuf> {
        let absolute = self.dir.join(path);
        let mounted = |mounts: &[Mount]| {
            let covering = mounts.iter().filter(|mount| absolute.starts_with(&mount.inside));
            let mount = covering.max_by_key(|mount| mount.inside.components().count())?;
            let rest = absolute.strip_prefix(&mount.inside).ok()?;
            Some(
                mount
                    .outside
                    .as_ref()?
                    .components()
                    .chain(rest.components())
                    .collect::<PathBuf>(),
            )
        };
        match &self.view {
            View::Given => Some(path.to_owned()),
            View::Host => Some(machine.path(&absolute)),
            View::Pod(mounts) => mounted(mounts).map(|path| machine.path(path)),
            View::Process { root, mounts } => {
                // The path through /proc always works, but only until the process ends, so prefer a lasting path to the
                // same file.
                let through_proc = root.join(absolute.strip_prefix("/").ok()?);
                let mut lasting = [Some(absolute.clone()), mounted(mounts)].into_iter().flatten();
                let lasting = match identify(&through_proc) {
                    Lookup::Absent => lasting.next(),
                    Lookup::Unknown(_) => None,
                    theirs => lasting.find(|path| identify(path) == theirs),
                };
                Some(lasting.unwrap_or(through_proc))
            }
        }
    }

    /// Parses the settings as the server does. Of their paths, only those of the data and the WAL are translated.
    pub fn load(self, machine: Machine<'_>) -> Result<Installation, Error> {
        let config_file = RefCell::new(None);
        let unreadable = RefCell::new(None);
        let read_file = |path: &str| {
            let path = self.locate(machine, Path::new(path)).ok_or(ErrorKind::NotFound)?;
            config_file.replace(Some(path.clone()));
            fs::read_to_string(&path).inspect_err(|error| {
                if error.kind() == ErrorKind::PermissionDenied {
                    unreadable.replace(Some(Error::Unreadable(path, error.kind().into())));
                }
            })
        };
        let sources = Sources {
            args: &self.args,
            env: &self.env,
            read_file: &read_file,
            default_host: machine.default_host,
        };
        let loaded = match config::load(&sources, &mut Vec::new()) {
            Ok(Loaded::Run(config)) => Ok(*config),
            Ok(Loaded::Print(_)) => Err("these flags do not start a member".to_owned()),
            Err(ConfigError::Shadowed(variable)) => Err(format!("both {variable} and its flag are set")),
            Err(error) => Err(error.to_string()),
        };
        let mut config = loaded.map_err(|reason| {
            unreadable.take().unwrap_or(Error::Refused {
                origin: self.origin.clone(),
                reason,
            })
        })?;
        self.translate_dirs(machine, &mut config)?;
        let config_file = config_file.into_inner();
        let origin = match config_file.as_ref().map(|path| path.display().to_string()) {
            Some(path) if !self.origin.contains(&path) => format!("{}, with {path}", self.origin),
            _ => self.origin.clone(),
        };
        Ok(Installation {
            config,
            kind: self.kind.clone(),
            origin,
            pid: self.pid,
            owner: self.owner,
            launch: self,
            config_file,
            selector: Vec::new(),
        })
    }

    fn translate_dirs(&self, machine: Machine<'_>, config: &mut Config) -> Result<(), Error> {
        let is_from_files = matches!(self.view, View::Host | View::Pod(_));
        let check = |text: &str| match is_from_files && text.contains('$') {
            true => Err(self.unsupported(format!(
                "the value of {text} is only known when the member starts"
            ))),
            false => Ok(()),
        };
        check(&config.name)?;
        for url in &config.initial_advertise_peer_urls {
            check(&url.to_string())?;
        }
        for dir in std::iter::once(&mut config.data_dir).chain(&mut config.wal_dir) {
            check(&dir.to_string_lossy())?;
            let hidden = || self.unsupported(format!("{} is not on a hostPath volume", dir.display()));
            *dir = self.locate(machine, dir).ok_or_else(hidden)?;
        }
        Ok(())
    }

    /// Translates the paths of certificates, keys and backups, which [`Launch::load`] skips.
    ///
    /// This looks the files up, so only call it for the chosen member. Another member's backup target may be on a FUSE
    /// mount that hangs, and a lookup there would keep this process from exiting.
    pub fn translate_files(&self, machine: Machine<'_>, config: &mut Config) {
        let join = &mut config.join;
        let discovery = &mut config.discovery;
        let mut files = vec![
            &mut join.cacert,
            &mut join.cert,
            &mut join.key,
            &mut join.password_file,
        ];
        files.extend([&mut discovery.cacert, &mut discovery.cert, &mut discovery.key]);
        for tls in [&mut config.client_tls, &mut config.peer_tls] {
            files.extend([&mut tls.cert_file, &mut tls.key_file, &mut tls.trusted_ca_file]);
            files.extend([
                &mut tls.client_cert_file,
                &mut tls.client_key_file,
                &mut tls.crl_file,
            ]);
        }
        let translate = |path: &str| {
            Some(
                self.locate(machine, Path::new(path))?
                    .to_string_lossy()
                    .into_owned(),
            )
        };
        if let Some(backup) = &mut config.backup {
            if let Some(path) = backup.target.strip_prefix("file://").and_then(translate) {
                backup.target = format!("file://{path}");
            }
            files.extend([&mut backup.work_dir, &mut backup.key_file]);
            // The backup target may be a URL and `encrypt_to` may be a list of keys, so only translate them if they are
            // absolute paths.
            let others = [&mut backup.target, &mut backup.encrypt_to];
            files.extend(others.into_iter().filter(|text| text.starts_with('/')));
        }
        for file in files.into_iter().filter(|file| !file.is_empty()) {
            if let Some(path) = translate(file) {
                *file = path;
            }
        }
    }
}

impl Installation {
    /// The member's configuration file, if it has one.
    pub fn config_file(&self) -> Option<&Path> {
        self.config_file.as_deref()
    }

    /// Whether the program may be etcd. Mainstay is often installed under that name, so we can't always tell.
    pub fn may_run_etcd(&self) -> bool {
        !self.launch.is_mainstay && !matches!(self.launch.view, View::Given) && self.config.backup.is_none()
    }

    /// Lists the settings that are written where etcd silently ignores names it doesn't know. Those are the keys of the
    /// configuration file, with nested keys as `map.key`, or else the flag names of the `ETCD_` variables. Settings
    /// without a value are left out.
    pub fn setting_names(&self) -> Vec<String> {
        let Some(file) = &self.config_file else {
            let set = self.launch.env.iter().filter(|(_, value)| !value.is_empty());
            let names = set.filter_map(|(name, _)| name.strip_prefix("ETCD_"));
            return names.map(|name| name.to_lowercase().replace('_', "-")).collect();
        };
        let text = fs::read_to_string(file).unwrap_or_default();
        let documents = YamlLoader::load_from_str(text.trim_start_matches('\u{feff}')).unwrap_or_default();
        let mut names = Vec::new();
        if let Some(document) = documents.first() {
            add_keys(document, "", &mut names);
        }
        names
    }

    /// Builds a command line for a `mainstay` subcommand such as `recover --dry-run`. It includes the arguments that the
    /// command needs to find this member again, even after the member has been stopped.
    pub fn command(&self, words: &str) -> String {
        match (&self.kind, &self.launch.view) {
            (Kind::Process { .. }, View::Process { .. }) => self.relaunch(&format!("{words} --")),
            (Kind::Process { .. }, _) | (_, View::Given | View::Host | View::Pod(_)) => {
                match self.selector.is_empty() {
                    true => format!("mainstay {words}"),
                    false => format!("mainstay {words} -- {}", printable(&self.selector)),
                }
            }
            // Once a container has stopped, its settings can't be found on the host, so the command has to include them
            // as flags, with translated paths.
            _ => format!("mainstay {words} -- {}", printable(&self.essential_flags())),
        }
    }

    /// Returns the step that starts the member. Unlike [`Kind::start`], this can also provide a command for a member
    /// that runs as a plain process.
    pub fn start(&self) -> Step {
        match (&self.kind, &self.launch.place) {
            (Kind::Process { .. }, Place::Unknown) => Step::Run(self.relaunch("server")),
            // Move the manifest back only if it was moved away. If the pod merely keeps crashing, its manifest is still
            // in place and the kubelet restarts it by itself.
            (Kind::StaticPod { manifest, .. }, _) => Step::Run(format!(
                "test -e {} || {}",
                quote_path(manifest),
                self.kind.start()
            )),
            _ => self.kind.start(),
        }
    }

    /// Starts a plain process with one more flag, given without dashes. Such a member has no file in which
    /// [`set`](Self::set) could store the setting. Returns `None` for other members, and if the flag is already set.
    pub fn start_with(&self, flag: &str, value: &str) -> Option<Step> {
        let is_plain = matches!(
            (&self.kind, &self.launch.place),
            (Kind::Process { .. }, Place::Unknown)
        );
        (is_plain && self.config_file.is_none() && !self.launch.sets(flag))
            .then(|| Step::Run(self.relaunch(&format!("server --{flag}={}", quote(value)))))
    }

    /// Returns the step that changes a setting for the member's next start. `flag` is the flag's name without the
    /// leading dashes.
    pub fn set(&self, flag: &str, value: &str) -> Step {
        let append =
            |line: String, file: &Path| format!("printf '\\n%s\\n' {} >> {}", quote(&line), quote_path(file));
        let is_plain = quote(value) == value;
        // JSON is YAML too, but a line after its closing brace would be ignored.
        let is_json = |file| fs::read_to_string(file).is_ok_and(|text| text.trim_end().ends_with('}'));
        match (&self.launch.place, &self.config_file) {
            (Place::Rancher(file), _) => {
                Step::Do(format!("add {flag}={value} to etcd-arg in {}", file.display()))
            }
            // Delete any existing line for this setting first, because the server refuses a configuration file with a
            // duplicate key.
            (_, Some(file)) if is_plain && !is_json(file) => Step::Run(format!(
                "sed -i '/^{flag}:/d' {} && {}",
                quote_path(file),
                append(format!("{flag}: {value}"), file)
            )),
            (_, Some(file)) => Step::Do(format!("set {flag} to {value} in {}", file.display())),
            (Place::EnvFile(file), _) if !self.launch.has_flag(flag) => {
                Step::Run(append(format!("{}={}", variable(flag), quote(value)), file))
            }
            (Place::Manifest(file), _)
                if is_plain && words::get(&self.launch.env, &variable(flag)).is_none() =>
            {
                Step::Run(format!(
                    r"sed -i -e '/- --{flag}=/d' -e 's|^\( *- \)--data-dir=.*|&\n\1--{flag}={value}|' {}",
                    quote_path(file)
                ))
            }
            _ if self.launch.has_flag(flag) => {
                Step::Do(format!("change --{flag} to {value} in {}", self.origin))
            }
            _ => self.kind.set(flag, value),
        }
    }

    /// A command that runs `mainstay` with the member's own flags. For a running process, it also reproduces the
    /// variables and the working directory.
    fn relaunch(&self, words: &str) -> String {
        let mut parts = Vec::new();
        if let View::Process { .. } = self.launch.view {
            parts.push(format!("cd {} &&", quote_path(&self.launch.dir)));
            let is_setting = |name: &str| {
                name.starts_with("ETCD_")
                    && words::is_name(name)
                    && !name.ends_with("PASSWORD")
                    && !name.contains("SECRET")
            };
            let settings = self.launch.env.iter().filter(|(name, _)| is_setting(name));
            parts.extend(settings.map(|(name, value)| format!("{name}={}", quote(value))));
        }
        parts.push(format!("mainstay {words} {}", printable(&self.launch.args)));
        parts.join(" ").trim_end().to_owned()
    }

    fn essential_flags(&self) -> Vec<String> {
        let config = &self.config;
        let tls = &self.config.peer_tls;
        let urls = |urls: &[config::Url]| Vec::from_iter(urls.iter().map(ToString::to_string)).join(",");
        let flags = [
            ("name", config.name.clone()),
            ("data-dir", config.data_dir.display().to_string()),
            (
                "wal-dir",
                config.wal_dir.clone().unwrap_or_default().display().to_string(),
            ),
            (
                "initial-advertise-peer-urls",
                urls(&config.initial_advertise_peer_urls),
            ),
            ("advertise-client-urls", urls(&config.advertise_client_urls)),
            ("peer-cert-file", tls.cert_file.clone()),
            ("peer-key-file", tls.key_file.clone()),
            ("peer-trusted-ca-file", tls.trusted_ca_file.clone()),
            (
                "backup-target",
                config
                    .backup
                    .as_ref()
                    .map(|backup| backup.target.clone())
                    .unwrap_or_default(),
            ),
        ];
        let given = flags.into_iter().filter(|(_, value)| !value.is_empty());
        given.map(|(flag, value)| format!("--{flag}={value}")).collect()
    }
}

/// Adds the keys of a YAML map to `names`, in lower case as etcd reads them.
fn add_keys(map: &Yaml, prefix: &str, names: &mut Vec<String>) {
    for (key, value) in map.as_hash().into_iter().flatten() {
        let name = format!("{prefix}{}", key.as_str().unwrap_or_default().to_lowercase());
        match value {
            Yaml::Hash(_) if name.ends_with("<<") => add_keys(value, prefix, names),
            Yaml::Hash(_) => add_keys(value, &format!("{name}."), names),
            Yaml::Null => {}
            Yaml::String(text) if text.is_empty() => {}
            Yaml::Array(items) if items.is_empty() => {}
            _ => names.push(name),
        }
    }
}

/// The name in `--name`, `-name` or `--name=value`.
pub(crate) fn flag_name(arg: &str) -> Option<&str> {
    arg.strip_prefix('-')?.trim_start_matches('-').split('=').next()
}

/// Quotes flags for a shell, and leaves out passwords.
fn printable(args: &[String]) -> String {
    let mut kept = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        if !flag_name(arg).is_some_and(|name| name.ends_with("password")) {
            kept.push(quote(arg));
        } else if !arg.contains('=') {
            args.next();
        }
    }
    kept.join(" ")
}
