//! `--auto-cluster`, and the defaults that let every member run with identical settings.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::url::{self, Scheme, Url};

use super::value::Value;
use super::{ConfigError, Given, Notice, Sources};

/// The maximum number of members in a list, which also bounds the messages that carry one.
const MEMBERS_MAX: usize = 64;

pub(crate) const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

/// The flags that the mode fills in unless they are given.
pub(crate) const DERIVED: [&str; 4] = [
    "name",
    "initial-advertise-peer-urls",
    "listen-peer-urls",
    "advertise-client-urls",
];

/// The settings of a member that manages its own membership.
#[derive(Clone, Debug, Default)]
pub struct AutoCluster {
    /// The peer URL for each member name, as of the start of the process.
    pub list: BTreeMap<String, String>,
    /// `--auto-cluster-file`, or empty.
    pub file: String,
    /// This member's peer URL.
    pub url: String,
    /// The settings that the mode has filled in, as one `--flag=value` on each line.
    pub derived: String,
}

impl AutoCluster {
    /// Parses entries of the form `name=url`, separated by commas or white space. `#` starts a comment.
    ///
    /// # Errors
    /// If the list is empty, an entry is malformed, a name or a URL occurs twice, or a comment may hide more members
    /// than it was meant to.
    pub fn parse_list(text: &str) -> Result<BTreeMap<String, String>, String> {
        let lines = text
            .lines()
            .map(|line| line.split('#').next().unwrap_or_default());
        let entries = lines.flat_map(|line| line.split([',', ' ', '\t']));
        let mut list = BTreeMap::new();
        for entry in entries.filter(|entry| !entry.is_empty()) {
            let Some((name, url)) = entry.split_once('=').filter(|(name, _)| !name.is_empty()) else {
                return Err(format!("{entry:?} must have the form m1=https://host:2380"));
            };
            let url = url::parse_all([url])?
                .iter()
                .map(Url::to_string)
                .collect::<String>();
            if list.contains_key(name) || list.values().any(|other| *other == url) {
                return Err(format!("{entry:?} repeats the name or the URL of another member"));
            }
            if list.len() == MEMBERS_MAX {
                return Err(format!("there are more than {MEMBERS_MAX} members"));
            }
            list.insert(name.to_owned(), url);
        }
        if let Some(name) = text.lines().find_map(|line| hidden_member(line, &list)) {
            return Err(format!(
                "a # comments out the rest of its line, which would also drop the member {name:?}; put each member on \
                 a line of its own"
            ));
        }
        match list.is_empty() {
            true => Err("there are no members".to_owned()),
            false => Ok(list),
        }
    }
}

/// A member that is missing from `list` because `line` comments out another member before it.
fn hidden_member<'a>(line: &'a str, list: &BTreeMap<String, String>) -> Option<&'a str> {
    let name = |word: &'a str| Some(word.split_once('=').filter(|(_, url)| url.contains("://"))?.0);
    let is_dropped = |name: &&str| !list.contains_key(*name);
    let (before, comments) = line.split_once('#')?;
    comments.split('#').find_map(|comment| {
        let mut words = comment.split([',', ' ', '\t']).filter(|word| !word.is_empty());
        // Skip the member that the comment is meant to drop.
        if before.trim().is_empty() {
            let first = words.next().and_then(name);
            // A whole line that begins with prose or with a current member is a remark, such as an earlier list.
            if first.is_none_or(|first| list.contains_key(first)) {
                return None;
            }
        } else {
            words.find_map(name)?;
        }
        words.filter_map(name).find(is_dropped)
    })
}

/// Reads the list, and derives from it the settings that would otherwise differ between members. Returns `None` if the
/// mode is off.
pub(crate) fn fill_in(
    given: &mut Given,
    sources: &Sources<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Option<AutoCluster>, ConfigError> {
    let invalid = |text: &str| Err(ConfigError::Invalid(text.to_owned()));
    let file = text(given, "auto-cluster-file");
    let list = match (text(given, "auto-cluster").as_str(), file.as_str()) {
        ("", "") => return Ok(None),
        (list, "") => {
            AutoCluster::parse_list(list).map_err(|error| format!("invalid --auto-cluster: {error}"))
        }
        ("", path) => ((sources.read_file)(path).map_err(|error| error.to_string()))
            .and_then(|list| AutoCluster::parse_list(&list))
            .map_err(|error| format!("invalid --auto-cluster-file {path}: {error}")),
        _ => return invalid("set either --auto-cluster or --auto-cluster-file, but not both"),
    };
    let list = list.map_err(ConfigError::Invalid)?;
    if given.get("force-new-cluster") == Some(&Value::Bool(true)) {
        return invalid(
            "--force-new-cluster can split a cluster that uses --auto-cluster, so remove it. If the cluster has lost its \
             quorum for good, stop all members and run 'mainstay recover' on one of them",
        );
    }
    if ["discovery-srv", "discovery-token"]
        .iter()
        .any(|flag| !text(given, flag).is_empty())
    {
        return invalid("--auto-cluster lists the members, so remove the --discovery-* settings");
    }
    if given.values.get("replica") == Some(&Value::Bool(true)) {
        return invalid(
            "--auto-cluster only lists voters, so start a read replica with --join instead of --auto-cluster",
        );
    }
    for flag in ["join", "join-replaces", "auto-promote"] {
        if given.values.remove(flag).is_some() {
            notices.push(Notice::info("ignored a setting that --auto-cluster replaces").with("flag", flag));
        }
    }
    let name = match text(given, "name") {
        name if !name.is_empty() => name,
        _ => match (sources.read_file)(HOST_NAME_FILE) {
            Ok(host) => name_of(host.trim(), &list),
            Err(_) => return invalid("--auto-cluster needs --name, because the host name is unknown"),
        },
    };
    let own = own_url(given, &name, &list).map_err(ConfigError::Invalid)?;
    let unset: Vec<_> = DERIVED.into_iter().filter(|flag| !is_set(given, flag)).collect();
    fill_in_urls(given, &own);
    // The tools that read a member's settings, such as `recover`, look for the other members here.
    let entries: Vec<String> = list.iter().map(|(name, url)| format!("{name}={url}")).collect();
    given.set("initial-cluster", Value::Text(entries.join(",")));
    given.set("name", Value::Text(name));
    let derived = unset.into_iter().filter(|flag| is_set(given, flag));
    Ok(Some(AutoCluster {
        derived: derived
            .map(|flag| format!("--{flag}={}\n", text(given, flag)))
            .collect(),
        list,
        file,
        url: own.to_string(),
    }))
}

pub(crate) fn is_set(given: &Given, flag: &str) -> bool {
    !text(given, flag).is_empty()
}

pub(crate) fn text(given: &Given, flag: &str) -> String {
    match given.get(flag) {
        Some(Value::Text(text)) => text.clone(),
        Some(Value::Urls(urls)) => urls.iter().map(Url::to_string).collect::<Vec<_>>().join(","),
        _ => String::new(),
    }
}

fn urls(given: &Given, flag: &str) -> Vec<Url> {
    match given.get(flag) {
        Some(Value::Urls(urls)) => urls.clone(),
        _ => Vec::new(),
    }
}

/// The member name of a machine: its host name if the list has that, and otherwise the first label of its host name.
fn name_of(host: &str, list: &BTreeMap<String, String>) -> String {
    match list.contains_key(host) {
        true => host.to_owned(),
        false => host.split('.').next().unwrap_or_default().to_owned(),
    }
}

/// This member's peer URL. A member that is about to leave may be restarted with a list that no longer has it. Unless
/// its URL is given, we then assume that it has the same scheme and port as the others.
fn own_url(given: &Given, name: &str, list: &BTreeMap<String, String>) -> Result<Url, String> {
    let advertised = urls(given, "initial-advertise-peer-urls");
    let parse = |url: &str| Ok::<Url, String>(url::parse_all([url])?.remove(0));
    let listed = list.get(name).map(|url| parse(url)).transpose()?;
    match (listed, advertised.first()) {
        (Some(url), Some(_)) if !advertised.contains(&url) => Err(format!(
            "--auto-cluster has {name}={url}, but --initial-advertise-peer-urls is different; remove that flag"
        )),
        (Some(url), _) => Ok(url),
        (None, Some(url)) => Ok(url.clone()),
        (None, None) => {
            let other = parse(list.values().next().map_or("", String::as_str))?;
            parse(&format!("{}://{name}:{}", other.scheme().name(), other.port()))
        }
    }
}

/// Sets the URL flags that weren't given.
fn fill_in_urls(given: &mut Given, own: &Url) {
    let ip = |url: &Url| url.host().parse::<IpAddr>().ok();
    let is_local = |url: &Url| {
        !matches!(url.scheme(), Scheme::Http | Scheme::Https)
            || url.host() == "localhost"
            || ip(url).is_some_and(|ip| ip.is_loopback())
    };
    let with_host = |url: &Url, host: &str| {
        url::parse_list(&format!("{}://{host}:{}", url.scheme().name(), url.port())).unwrap_or_default()
    };
    let listen_peer = match is_local(own) {
        true => vec![own.clone()],
        false => with_host(own, "0.0.0.0"),
    };
    let own_host = own.address().rsplit_once(':').map_or("", |(host, _)| host);
    // Advertise the URLs that we listen on, with our own host in place of a wildcard address. Local URLs are only
    // advertised if there are no others.
    let mut clients = urls(given, "listen-client-urls");
    if !clients.iter().all(is_local) {
        clients.retain(|url| !is_local(url));
    }
    let clients = clients
        .iter()
        .flat_map(|url| match ip(url).is_some_and(|ip| ip.is_unspecified()) {
            true => with_host(url, own_host),
            false => vec![url.clone()],
        });
    for (flag, default) in [
        ("initial-advertise-peer-urls", vec![own.clone()]),
        ("listen-peer-urls", listen_peer),
        ("advertise-client-urls", clients.collect()),
    ] {
        if urls(given, flag).is_empty() && !default.is_empty() {
            given.set(flag, Value::Urls(default));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Loaded, Sources, Url, load};

    /// Loads the settings on the machine `b.example`. Returns its name and URLs, or the error.
    fn describe(args: &str) -> String {
        let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let sources = Sources {
            args: &args,
            env: &[],
            read_file: &|path| match path {
                super::HOST_NAME_FILE => Ok("b.example\n".to_owned()),
                "list" => Ok("# members\na=https://a:1\nb=https://[fd00::2]:1 # new\n".to_owned()),
                _ => Err(std::io::ErrorKind::NotFound.into()),
            },
            default_host: &|| None,
        };
        let config = match load(&sources, &mut Vec::new()) {
            Ok(Loaded::Run(config)) => config,
            other => return other.unwrap_err().to_string(),
        };
        let urls = [
            &config.initial_advertise_peer_urls,
            &config.listen_peer_urls,
            &config.advertise_client_urls,
        ];
        let urls: Vec<String> = urls.into_iter().flatten().map(Url::to_string).collect();
        format!("{} {}", config.name, urls.join(" "))
    }

    #[test]
    fn the_list_supplies_the_name_and_the_urls() {
        #[rustfmt::skip]
        let table = [
            ("--auto-cluster=a=http://a:1,b=http://b:1", "b http://b:1 http://0.0.0.0:1 http://localhost:2379"),
            ("--auto-cluster=b.example=http://127.0.0.1:1", "b.example http://127.0.0.1:1 http://127.0.0.1:1 http://localhost:2379"),
            ("--auto-cluster-file=list --listen-client-urls=https://0.0.0.0:2,http://127.0.0.1:3",
             "b https://[fd00::2]:1 https://0.0.0.0:1 https://[fd00::2]:2"),
            ("--auto-cluster-file=list --name=a --advertise-client-urls=https://x:9", "a https://a:1 https://0.0.0.0:1 https://x:9"),
            ("--auto-cluster=a=https://a:1", "b https://b:1 https://0.0.0.0:1"),
            ("--auto-cluster=a=http://a:1,a=http://b:1", "repeats the name or the URL"),
            ("--auto-cluster=a=http://a:1,b=http://a:1", "repeats the name or the URL"),
            ("--auto-cluster=http://a:1", "must have the form"),
            ("--auto-cluster=,", "there are no members"),
            ("--auto-cluster-file=missing", "invalid --auto-cluster-file missing"),
            ("--auto-cluster-file=list --auto-cluster=a=http://a:1", "not both"),
            ("--auto-cluster-file=list --initial-advertise-peer-urls=http://x:1", "remove that flag"),
            ("--auto-cluster-file=list --force-new-cluster", "run 'mainstay recover'"),
            ("--auto-cluster-file=list --auto-restore", "(ETCD_AUTO_RESTORE) was removed"),
            ("--backup-compress=false", "always compressed"),
        ];
        for (args, wanted) in table {
            let found = describe(args);
            assert!(found.contains(wanted), "{args}: {found}");
        }
    }

    #[test]
    fn a_comment_does_not_drop_the_members_after_the_one_that_it_was_meant_for() {
        for (text, expected) in [
            ("A,#B,C", None),
            ("A # B C", None),
            ("A, # down: B, C", None),
            ("#A,B\nC", None),
            ("A,B,#C", Some("ab")),
            ("A,#B,#C", Some("a")),
            ("A\n#B\nC # replaces B", Some("ac")),
            ("#A,B,C\nA,B", Some("ab")),
            ("# until May: B,C\nA # rack=1 row=2", Some("a")),
        ] {
            let expand = |text: String, name: &str| {
                text.replace(&name.to_uppercase(), &format!("{name}=http://{name}:1"))
            };
            let list =
                super::AutoCluster::parse_list(&["a", "b", "c"].into_iter().fold(text.to_owned(), expand));
            let names = list.ok().map(|list| list.into_keys().collect::<String>());
            assert_eq!(names.as_deref(), expected, "{text}");
        }
    }
}
