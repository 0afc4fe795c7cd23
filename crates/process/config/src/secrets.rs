//! Removes secrets from settings before they are logged or published.

/// The placeholder shown instead of a secret.
pub(crate) const HIDDEN: &str = "********";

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
    let show = |word: String| {
        let flag = std::mem::take(&mut flag_before);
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

/// Hides `user:password` in every URL of a text. A password may contain any character, so everything up to the
/// last `@` before the next URL is hidden.
pub fn without_credentials(text: &str) -> String {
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
