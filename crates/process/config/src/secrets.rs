//! Removes secrets from settings before they are logged or published.

/// The placeholder shown instead of a secret.
pub(crate) const HIDDEN: &str = "********";

pub(crate) const POSTGRES_SCHEMES: [&str; 2] = ["postgres://", "postgresql://"];

/// Returns a flag's value with its secrets hidden. We also hide the values of some flags that aren't meant to take a
/// secret, because operators put a password or private key into them by mistake.
pub fn shown_value(flag: &str, value: &str) -> String {
    let hidden = [
        "password",
        "join-user",
        "backup-target",
        "backup-encrypt-to",
        "discovery",
        "discovery-proxy",
    ];
    match value.split_once(':') {
        _ if hidden.iter().any(|name| flag.ends_with(name)) => HIDDEN.to_owned(),
        _ if flag.trim_start_matches('-') == "journal" => shown_postgres_url(value),
        Some((name, _)) if flag.ends_with("user") => format!("{name}:{HIDDEN}"),
        // An address may have no scheme, in which case `without_credentials` wouldn't find its password.
        _ if flag.ends_with("address") => match value.rfind('@') {
            Some(end) => format!("{HIDDEN}{}", &value[end..]),
            None => value.to_owned(),
        },
        _ => without_credentials(value),
    }
}

/// A command line with its secrets hidden.
pub fn shown_arguments(args: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut flag_before = String::new();
    let mut is_after_journal = false;
    let show = |word: String| {
        let flag = std::mem::take(&mut flag_before);
        // If the shell has split the URL of a journal at a space, the next words are the rest of it.
        if is_after_journal && !word.starts_with("--") {
            return HIDDEN.to_owned();
        }
        is_after_journal = flag == "journal" || word.trim_start_matches('-').starts_with("journal=");
        let takes_value = crate::flags::Target::find(&flag).is_some_and(|target| !target.kind.is_bare());
        match word.split_once('=') {
            _ if takes_value || !word.starts_with('-') => shown_value(&flag, &word),
            Some((flag, value)) => format!("{flag}={}", shown_value(flag, value)),
            None => {
                word.trim_start_matches('-').clone_into(&mut flag_before);
                word
            }
        }
    };
    args.into_iter().map(show).collect()
}

/// A PostgreSQL URL without its password. A malformed URL could have the password anywhere, so this shows only the
/// parts that it recognizes.
pub(crate) fn shown_postgres_url(url: &str) -> String {
    let is_plain = |text: &str| {
        // An encoded `:` or `=` may be followed by the password.
        let has_separator = ["%3a", "%3d"]
            .iter()
            .any(|it| text.to_ascii_lowercase().contains(it));
        !has_separator && text.chars().all(|c| c.is_alphanumeric() || "-_.%/,".contains(c))
    };
    let is_host = |host: &str| {
        let address = |c: char| c.is_ascii_hexdigit() || ":.".contains(c);
        match host.strip_prefix('[').and_then(|host| host.split_once(']')) {
            Some((ip, port)) => ip.chars().chain(port.chars()).all(address),
            None => {
                let (name, port) = host.split_once(':').unwrap_or((host, "0"));
                is_plain(name) && port.parse::<u16>().is_ok()
            }
        }
    };
    let Some(scheme) = POSTGRES_SCHEMES.iter().find(|scheme| url.starts_with(**scheme)) else {
        return if url.is_empty() { "" } else { HIDDEN }.to_owned();
    };
    let rest = url[scheme.len()..].trim_end();
    let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (login, place) = place.rsplit_once('@').unwrap_or(("", place));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (hosts, database) = place.split_once('/').unwrap_or((place, ""));
    // An `@` in the query may be the end of a password that has a `?` in it.
    if query.contains('@') || !is_plain(user) || !is_plain(database) || !hosts.split(',').all(is_host) {
        return format!("{scheme}{HIDDEN}");
    }
    let mut shown = match (login, password) {
        ("", _) => format!("{scheme}{place}"),
        (_, "") => format!("{scheme}{user}@{place}"),
        _ => format!("{scheme}{user}:{HIDDEN}@{place}"),
    };
    let harmless = [
        "host",
        "port",
        "user",
        "dbname",
        "sslmode",
        "sslrootcert",
        "sslcert",
        "sslkey",
    ];
    for (at, parameter) in query.split_terminator('&').enumerate() {
        shown.push(if at == 0 { '?' } else { '&' });
        match parameter.split_once('=') {
            Some((name, value)) if harmless.contains(&name) && is_plain(value) => shown.push_str(parameter),
            // What follows may be the rest of a password that has a `&` in it.
            _ => return shown + HIDDEN,
        }
    }
    shown
}

/// Hides `user:password` in every URL of a text. A password may contain any character, so everything up to the
/// last `@` before the next URL is hidden. A PostgreSQL URL has more places for a password, so it is hidden up to the
/// end of the text, or of the quotation that it is in.
pub fn without_credentials(text: &str) -> String {
    let urls = POSTGRES_SCHEMES.iter().filter_map(|scheme| {
        let mut ends = text.match_indices(scheme).map(|(at, _)| at + scheme.len());
        // Our own messages mention the bare scheme.
        ends.find(|end| !text[*end..].starts_with(", "))
    });
    if let Some(start) = urls.min() {
        let (before, url) = text.split_at(start);
        let end = url.rfind('"').filter(|_| before.contains('"'));
        let after = end.map_or("", |end| &url[end..]);
        return format!("{}{HIDDEN}{after}", without_user_info(before));
    }
    without_user_info(text)
}

fn without_user_info(text: &str) -> String {
    let parts = text
        .split("://")
        .enumerate()
        .map(|(at, part)| match part.rfind('@') {
            Some(end) if at > 0 => format!("{HIDDEN}{}", &part[end..]),
            _ => part.to_owned(),
        });
    parts.collect::<Vec<_>>().join("://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_are_shown_without_secrets() {
        for (line, expected) in [
            ("--name a --pre-vote --name=b", "--name a --pre-vote --name=b"),
            ("--discovery-password=x=y", "--discovery-password=*"),
            (
                "-discovery-password -x=y --pre-vote",
                "-discovery-password * --pre-vote",
            ),
            (
                "--distributed-tracing-address=u:p@a:1",
                "--distributed-tracing-address=*@a:1",
            ),
            ("--discovery-user=u:p", "--discovery-user=u:*"),
            ("--backup-target s3://b?key=x", "--backup-target *"),
            (
                "--join=http://u:p/w@a:1,http://b:1",
                "--join=http://*@a:1,http://b:1",
            ),
        ] {
            let shown = shown_arguments(line.split(' ').map(str::to_owned));
            assert_eq!(shown.join(" ").replace(HIDDEN, "*"), expected);
        }
    }
}
