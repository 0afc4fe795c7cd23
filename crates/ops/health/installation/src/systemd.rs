//! Reads systemd units and their drop-ins, by the rules of systemd.unit(5), systemd.service(5) and systemd.exec(5).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::kind::Kind;
use crate::launch::{Launch, Owner, Place, View};
use crate::machine::{Machine, file_name};
use crate::words::{self, Env};

/// The directories that hold systemd units, in order of precedence. A file hides any file with the same name in a later
/// directory.
const DIRECTORIES: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// The units that run a member, the enabled ones first.
pub(crate) fn launches(machine: Machine<'_>) -> Result<Vec<Result<Launch, Error>>, Error> {
    let mut files = BTreeMap::new();
    for dir in DIRECTORIES {
        for path in machine.list(dir)? {
            let name = file_name(&path);
            let is_ours = name.starts_with("etcd") || name.starts_with("mainstay");
            if let Some(name) = name
                .strip_suffix(".service")
                .filter(|name| is_ours && !name.ends_with('@'))
            {
                files.entry(name.to_owned()).or_insert(follow(machine, path));
            }
        }
    }
    // Group the unit names by file. An alias is a link to another unit's file, and the drop-ins of all of a unit's
    // names apply to it.
    let mut units: BTreeMap<PathBuf, Vec<String>> = BTreeMap::new();
    for (name, path) in &files {
        let real = files
            .get(file_name(path).trim_end_matches(".service"))
            .unwrap_or(path);
        units.entry(real.clone()).or_default().push(name.clone());
    }
    let mut units = Vec::from_iter(units.into_iter().filter(|(path, _)| !path.ends_with("dev/null")));
    let wants = machine.path("/etc/systemd/system/multi-user.target.wants");
    units.sort_by_key(|(path, _)| !wants.join(file_name(path)).is_symlink());
    let found = units.iter().map(|(path, names)| read_unit(machine, path, names));
    Ok(found.filter_map(Result::transpose).collect())
}

fn follow(machine: Machine<'_>, path: PathBuf) -> PathBuf {
    match path.read_link() {
        Ok(target) => machine.path(path.parent().unwrap_or(&path).join(target)),
        Err(_) => path,
    }
}

/// The assignments of a unit and its drop-ins, in order.
struct Unit(Vec<(String, String)>);

impl Unit {
    /// The values of a setting. An empty assignment discards the earlier ones.
    fn all(&self, key: &str) -> Vec<&str> {
        let values = self.0.iter().filter(|(name, _)| name == key);
        let mut values: Vec<&str> = values.map(|(_, value)| value.as_str()).collect();
        let reset = values.iter().rposition(|value| value.is_empty());
        values.split_off(reset.map_or(0, |at| at + 1))
    }
}

/// Returns `None` for a unit that runs something else, such as a backup job, or that would refuse to start here.
fn read_unit(machine: Machine<'_>, path: &Path, names: &[String]) -> Result<Option<Launch>, Error> {
    let mut drop_ins = BTreeMap::new();
    for dir in DIRECTORIES {
        for name in names {
            let files = machine.list(format!("{dir}/{name}.service.d"))?;
            for file in files
                .into_iter()
                .filter(|file| file_name(file).ends_with(".conf"))
            {
                drop_ins.entry(file_name(&file)).or_insert(follow(machine, file));
            }
        }
    }
    let mut unit = Unit(Vec::new());
    for file in std::iter::once(path).chain(drop_ins.values().map(PathBuf::as_path)) {
        for line in words::lines(&machine.read(file)?.unwrap_or_default()) {
            let assignment = line.split_once('=');
            unit.0
                .extend(assignment.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())));
        }
    }
    let conditions = [unit.all("AssertPathExists"), unit.all("ConditionPathExists")].concat();
    let mut forbidden = conditions.iter().filter_map(|path| path.strip_prefix('!'));
    let Some(command) = unit.all("ExecStart").pop() else {
        return Ok(None);
    };
    if forbidden.any(|path| machine.path(path).exists()) {
        return Ok(None);
    }
    let name = &names[0];
    let is_usual = ["etcd", "mainstay"].contains(&name.as_str());
    let command = words::split(command.trim_start_matches(['-', '+', '!']));
    let without_variables = Vec::from_iter(command.iter().filter(|word| !word.starts_with('$')).cloned());
    if !is_usual && words::unwrap_server(&without_variables, &mut Env::new()).is_err() {
        return Ok(None);
    }
    let kind = Kind::Systemd { unit: name.clone() };
    let mut launch = Launch::new(format!("the systemd unit {}", path.display()), kind, View::Host);
    read_service(machine, &unit, name, &command, &mut launch)?;
    Ok(Some(launch))
}

fn read_service(
    machine: Machine<'_>,
    unit: &Unit,
    name: &str,
    command: &[String],
    launch: &mut Launch,
) -> Result<(), Error> {
    let resolve = |text: &str| specifiers(machine, name, text);
    if let Some(dir) = unit.all("StateDirectory").first() {
        words::set(
            &mut launch.env,
            "STATE_DIRECTORY",
            &format!("/var/lib/{}", resolve(dir)),
        );
    }
    for word in unit.all("Environment").into_iter().flat_map(words::split) {
        if let Some((name, value)) = word.split_once('=') {
            words::set(&mut launch.env, name, &resolve(value));
        }
    }
    for setting in unit.all("EnvironmentFile") {
        let path = machine.path(resolve(setting.trim_start_matches('-')));
        match machine.read(&path)? {
            Some(text) => {
                read_variables(&text, &mut launch.env);
                launch.origin += &format!(", with {}", path.display());
            }
            None if setting.starts_with('-') => {}
            None => return Err(Error::Unreadable(path, std::io::ErrorKind::NotFound.into())),
        }
        launch.place = Place::EnvFile(path);
    }
    let value =
        |name: &str| words::is_name(name).then(|| words::get(&launch.env, name).unwrap_or("").to_owned());
    let mut expanded = Vec::new();
    for word in command.iter().map(|word| resolve(word)) {
        // As in systemd, `$NAME` standing alone expands to several words if its value has spaces, while `${NAME}` never
        // does.
        match word.strip_prefix('$').and_then(value) {
            Some(text) => expanded.extend(words::split(&text)),
            None => expanded.push(words::expand(&word, ['{', '}'], &value)),
        }
    }
    let is_ours = |word: &String| {
        let name = machine.path(word).canonicalize().map(|path| file_name(&path));
        word.starts_with('/') && name.as_deref().unwrap_or(word).ends_with("mainstay")
    };
    launch.is_mainstay = expanded.iter().any(is_ours);
    launch.args =
        words::unwrap_server(&expanded, &mut launch.env).map_err(|reason| launch.unsupported(reason))?;
    if let Some(dir) = unit.all("WorkingDirectory").pop() {
        launch.dir = resolve(dir.trim_start_matches('-')).into();
    }
    launch.owner = unit.all("User").pop().and_then(|user| owner(machine, user));
    Ok(())
}

/// Reads an `EnvironmentFile`. Unlike a shell, systemd expands nothing in it, and keeps the spaces in a value.
pub(crate) fn read_variables(text: &str, env: &mut Env) {
    let mut lines = words::lines(text).into_iter();
    while let Some(line) = lines.next() {
        let Some((name, value)) = line
            .split_once('=')
            .filter(|(name, _)| words::is_name(name.trim()))
        else {
            continue;
        };
        let mut value = value.trim().to_owned();
        if let Some(quote) = value.chars().next().filter(|first| ['"', '\''].contains(first)) {
            while !value[1..].contains(quote) {
                let Some(next) = lines.next() else { break };
                value = format!("{value}\n{next}");
            }
            value = words::split(&value).join(" ");
        }
        words::set(env, name.trim(), &value);
    }
}

/// Expands specifiers such as `%H`. An unknown specifier is turned into an unresolved variable, which `launch` rejects
/// if it ends up in an important setting.
fn specifiers(machine: Machine<'_>, unit: &str, text: &str) -> String {
    let mut done = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c != '%' {
            done.push(c);
            continue;
        }
        let letter = chars.next().unwrap_or('%');
        let value = match letter {
            '%' => Some("%".to_owned()),
            'H' => machine.hostname(),
            'l' => machine
                .hostname()
                .and_then(|name| Some(name.split('.').next()?.to_owned())),
            'm' => machine
                .read("/etc/machine-id")
                .ok()
                .flatten()
                .map(|id| id.trim().to_owned()),
            'n' => Some(format!("{unit}.service")),
            'N' | 'p' => Some(unit.to_owned()),
            'S' => Some("/var/lib".to_owned()),
            'E' => Some("/etc".to_owned()),
            _ => None,
        };
        done += &value.unwrap_or_else(|| format!("$(%{letter})"));
    }
    done
}

fn owner(machine: Machine<'_>, user: &str) -> Option<Owner> {
    let users = machine.read("/etc/passwd").ok()??;
    users
        .lines()
        .find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
            [name, _, uid, gid, ..] if name == user || uid == user => Some(Owner {
                uid: uid.parse().ok()?,
                gid: gid.parse().ok()?,
            }),
            _ => None,
        })
}
