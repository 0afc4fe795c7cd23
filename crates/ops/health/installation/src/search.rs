//! Selects one of the members found on this machine, and combines its settings with those that the operator has given.

use std::path::PathBuf;

use crate::error::Error;
use crate::kind::{Kind, variable};
use crate::launch::{Installation, Launch, View, flag_name};
use crate::machine::{Machine, is_same};
use crate::{files, pod, process, systemd, words};

/// The environment variable that names a directory to search in place of `/`. Even `/proc` is then read below that
/// directory. Tests set it so that they don't find each other's members when they run in parallel. It is also useful
/// for searching a disk that is mounted on a rescue system.
pub const ROOT_VARIABLE: &str = "MAINSTAY_ROOT";

/// If the operator gives one of these flags, we take their flags as the complete description of a member. Other flags
/// only select an installed member or override its settings.
const DESCRIBING_FLAGS: [&str; 6] = [
    "config-file",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "listen-peer-urls",
    "listen-client-urls",
    "advertise-client-urls",
];

/// The inputs of [`find`].
pub struct Search {
    /// The server flags that the operator has given.
    pub args: Vec<String>,
    /// The operator's environment.
    pub env: Vec<(String, String)>,
    /// The root of the file system.
    pub root: PathBuf,
    /// Returns this machine's address.
    pub default_host: fn() -> Option<String>,
}

impl Search {
    /// A search with the environment of this process.
    pub fn new(args: &[String], default_host: fn() -> Option<String>) -> Search {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let root = std::env::var_os(ROOT_VARIABLE).filter(|root| !root.is_empty());
        Search {
            args: args.to_vec(),
            env: std::env::vars_os()
                .map(|(name, value)| (text(name), text(value)))
                .collect(),
            root: root.map_or_else(|| "/".into(), PathBuf::from),
            default_host,
        }
    }

    /// The member that the operator's flags and variables describe, with the server's defaults for everything else.
    ///
    /// # Errors
    /// If the server would refuse these settings.
    pub fn given(&self) -> Result<Installation, Error> {
        let mut given = self.launch().load(self.machine())?;
        given.selector.clone_from(&self.args);
        Ok(given)
    }

    fn machine(&self) -> Machine<'_> {
        Machine {
            root: &self.root,
            default_host: &self.default_host,
        }
    }

    fn launch(&self) -> Launch {
        let has_variables = self.env.iter().any(|(name, _)| name.starts_with("ETCD_"));
        let origin = match (self.args.is_empty(), has_variables) {
            (true, false) => "the server's defaults",
            (true, true) => "your ETCD_ variables",
            (false, false) => "your flags",
            (false, true) => "your flags and ETCD_ variables",
        };
        Launch {
            args: self.args.clone(),
            env: self.env.clone(),
            ..Launch::new(origin.to_owned(), Kind::Process { pid: None }, View::Given)
        }
    }
}

/// Finds the member on this machine.
///
/// Settings from the operator always take precedence:
///
/// - URLs or a configuration file describe a whole member, so we take nothing from the installation except how to start
///   and stop it.
/// - `--data-dir` or `--name` chooses among the installed members. If none matches, it describes a member of its own.
/// - Any other setting overrides that setting of the member that was found.
///
/// # Errors
/// If there is no member, if there are several, or if the settings of a possible member cannot be read. The server's
/// default data directory is used only if it holds data.
pub fn find(search: &Search) -> Result<Installation, Error> {
    let machine = search.machine();
    let asked = search.launch();
    let mut found = Found::collect(machine);
    if DESCRIBING_FLAGS.iter().any(|flag| asked.sets(flag)) {
        let mut given = search.given()?;
        let mut all = found.installed.into_iter().chain(found.running);
        if let Some(same) = all.find(|member| is_same(&member.config.data_dir, &given.config.data_dir)) {
            (given.kind, given.pid, given.owner) = (same.kind, same.pid, same.owner);
            given.launch.place = same.launch.place;
        }
        return Ok(given);
    }
    let is_choosing = asked.sets("data-dir") || asked.sets("name");
    if is_choosing {
        let wanted = search.given()?.config;
        let matches = |member: &Installation| match asked.sets("data-dir") {
            true => is_same(&member.config.data_dir, &wanted.data_dir),
            false => member.config.name == wanted.name,
        };
        found.installed.retain(matches);
        found.running.retain(matches);
        (found.installed_error, found.running_error) = (None, None);
    }
    match found.choose() {
        Err(Error::NotFound) => {
            let given = search.given()?;
            let is_real = is_choosing || given.config.data_dir.join("member").exists();
            is_real.then_some(given).ok_or(Error::NotFound)
        }
        Err(error) => Err(error),
        Ok(member) => {
            let mut member = amend(machine, member, &asked)?;
            member.launch.translate_files(machine, &mut member.config);
            Ok(member)
        }
    }
}

/// All members that the operator could mean, along with the first error from reading a member's settings.
#[derive(Default)]
struct Found {
    installed: Vec<Installation>,
    installed_error: Option<Error>,
    /// The running servers that belong to none of the installed members.
    running: Vec<Installation>,
    running_error: Option<Error>,
}

impl Found {
    fn collect(machine: Machine<'_>) -> Found {
        let mut found = Found::default();
        let flatten = |listed: Result<Vec<_>, Error>| listed.unwrap_or_else(|error| vec![Err(error)]);
        found.add(machine, flatten(systemd::launches(machine)));
        let pods = flatten(pod::launches(machine));
        found.add(
            machine,
            if pods.is_empty() {
                pod::parked(machine)
            } else {
                pods
            },
        );
        found.add(machine, files::generated(machine));
        if found.installed_error.is_none() && !found.installed.iter().any(is_configured) {
            found.add(machine, files::loose(machine));
        }
        for launch in process::launches(machine) {
            match launch.and_then(|launch| launch.load(machine)) {
                Ok(process) => match found
                    .installed
                    .iter_mut()
                    .find(|member| is_equal(member, &process))
                {
                    Some(member) => {
                        member.pid = process.pid;
                        if matches!(member.kind, Kind::Process { .. }) {
                            member.kind = process.kind;
                        }
                    }
                    None => found.running.push(process),
                },
                Err(error) => drop(found.running_error.get_or_insert(error)),
            }
        }
        found
    }

    fn add(&mut self, machine: Machine<'_>, launches: Vec<Result<Launch, Error>>) {
        for launch in launches {
            match launch.and_then(|launch| launch.load(machine)) {
                Ok(member) if self.installed.iter().any(|known| is_equal(known, &member)) => {}
                Ok(member) => self.installed.push(member),
                Err(error) => drop(self.installed_error.get_or_insert(error)),
            }
        }
    }

    fn choose(self) -> Result<Installation, Error> {
        let (mut members, blank): (Vec<_>, Vec<_>) = self.installed.into_iter().partition(is_configured);
        match self.installed_error {
            // The member may be started by a script that we can't analyse. If the member is running, we can still get
            // its settings from its process.
            Some(Error::Unsupported { .. }) if members.is_empty() && !self.running.is_empty() => {}
            Some(error) => return Err(error),
            None => {}
        }
        let mut running = self.running;
        if !members.is_empty() {
            // Ignore running servers that are unrelated to the installed members, such as those of tests or workloads.
            // We keep a server that shares its peer URLs or data directory with an installed member, because it shows
            // that the member's settings files may not match what is really running.
            running.retain(|process| members.iter().any(|member| overlaps(member, process)));
        } else if let Some(error) = self.running_error {
            return Err(error);
        }
        members.extend(running);
        if members.is_empty() {
            members = blank;
        }
        if members.len() > 1 {
            let describe = |member: &Installation| {
                let name = &member.config.name;
                let dir = member.config.data_dir.display();
                format!("{name} with --data-dir={dir}, from {}", member.origin)
            };
            return Err(Error::Several(members.iter().map(describe).collect()));
        }
        members.pop().ok_or(Error::NotFound)
    }
}

/// Replaces the member's settings with those that the operator has given.
fn amend(machine: Machine<'_>, mut member: Installation, asked: &Launch) -> Result<Installation, Error> {
    member.selector.clone_from(&asked.args);
    let mut launch = member.launch.clone();
    let mut args = asked.args.iter();
    while let Some(arg) = args.next() {
        match flag_name(arg) {
            // `--data-dir` has only served to choose this member. Don't pass it on, because the member may see that
            // directory under another path.
            Some("data-dir") if arg.contains('=') => {}
            Some("data-dir") => drop(args.next()),
            name => {
                launch
                    .env
                    .retain(|(key, _)| Some(key) != name.map(variable).as_ref());
                launch.args.push(arg.clone());
            }
        }
    }
    let is_setting = |name: &str| name.starts_with("ETCD_") && name != "ETCD_DATA_DIR";
    for (name, value) in asked
        .env
        .iter()
        .filter(|(name, value)| is_setting(name) && !value.is_empty())
    {
        let flag = name["ETCD_".len()..].to_lowercase().replace('_', "-");
        if launch.has_flag(&flag) {
            launch.args.push(format!("--{flag}={value}"));
        } else if words::get(&launch.env, name) != Some(value) {
            words::set(&mut launch.env, name, value);
        }
    }
    if (&launch.args, &launch.env) == (&member.launch.args, &member.launch.env) {
        return Ok(member);
    }
    let is_lost = |arg: &String| flag_name(arg).is_some_and(|name| !["name", "data-dir"].contains(&name));
    match &member.config_file {
        Some(_) if asked.args.iter().any(is_lost) => Err(Error::Refused {
            origin: member.origin,
            reason: "a member with a configuration file ignores flags".to_owned(),
        }),
        Some(_) => Ok(member),
        None => {
            launch.origin = format!("{}, amended by {}", launch.origin, asked.origin);
            let Installation { config, origin, .. } = launch.load(machine)?;
            Ok(Installation {
                config,
                origin,
                ..member
            })
        }
    }
}

/// Whether a member is really in use, as opposed to a unit that a package has installed and nobody has set up.
fn is_configured(member: &Installation) -> bool {
    let data = member.config.data_dir.join("member").try_exists();
    member.pid.is_some()
        || member.config_file.is_some()
        || member.launch.sets("initial-advertise-peer-urls")
        || data.unwrap_or(true)
}

/// Whether both describe the same member, as far as a recovery is concerned.
fn is_equal(one: &Installation, other: &Installation) -> bool {
    let one = &one.config;
    let other = &other.config;
    let has_same_wal = match (&one.wal_dir, &other.wal_dir) {
        (Some(one), Some(other)) => is_same(one, other),
        (one, other) => one == other,
    };
    one.name == other.name
        && one.initial_advertise_peer_urls == other.initial_advertise_peer_urls
        && is_same(&one.data_dir, &other.data_dir)
        && has_same_wal
}

fn overlaps(one: &Installation, other: &Installation) -> bool {
    let one = &one.config;
    let other = &other.config;
    one.initial_advertise_peer_urls == other.initial_advertise_peer_urls
        || is_same(&one.data_dir, &other.data_dir)
}
