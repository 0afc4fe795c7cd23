//! Adapts the commands that findings suggest, so that the operator can paste them into the shell that ran `doctor`.

use client::Identity;
use installation::quote;

use crate::ctl::Context;

/// The global flags that say how to reach the cluster. Passwords and tokens are never repeated.
const CONNECTION_FLAGS: [&str; 9] = [
    "endpoints",
    "cacert",
    "cert",
    "key",
    "insecure-transport",
    "insecure-skip-tls-verify",
    "discovery-srv",
    "discovery-srv-name",
    "insecure-discovery",
];

/// Replaces `etcdctl` with the program that the operator has run, and adds the same connection settings.
pub(super) fn complete(context: &Context, command: &str) -> String {
    let typed = quote(&std::env::args().next().unwrap_or_default());
    let is_mainstay = context.program.ends_with(" ctl");
    let Some((before, rest)) = doctor::split_ctl(command) else {
        return match command.strip_prefix("mainstay ").filter(|_| is_mainstay) {
            Some(rest) => format!("{typed} {rest}"),
            None => command.to_owned(),
        };
    };
    let (parsed, mut variables, mut flags) = (&context.parsed, before.to_owned(), String::new());
    let files = &context.security.info;
    for name in CONNECTION_FLAGS {
        // The endpoints and the files may come from the installed member rather than from a flag.
        let value = match name {
            "endpoints" if !before.is_empty() || parsed.given("discovery-srv") => continue,
            "endpoints" if !parsed.given(name) && context.endpoints == parsed.list(name) => continue,
            "endpoints" => context.endpoints.join(","),
            "cacert" => files.trusted_ca_file.clone(),
            "cert" => files.cert_file.clone(),
            "key" => files.key_file.clone(),
            "insecure-skip-tls-verify" if files.insecure_skip_verify => "true".to_owned(),
            _ if !parsed.given(name) => continue,
            _ if name.starts_with("insecure-") => parsed.is(name).to_string(),
            _ => parsed.text(name).to_owned(),
        };
        if value.is_empty() {
            continue;
        }
        let value = quote(&value);
        // If the setting came from a variable, repeat the variable. A flag would conflict with it, and we can't omit
        // it, since it may have been set for this one command only.
        let variable = format!("ETCDCTL_{}", name.to_uppercase().replace('-', "_"));
        match is_set(&variable) {
            true => variables += &format!("{variable}={value} "),
            false => flags += &format!(" --{name}={value}"),
        }
    }
    match &context.identity {
        // The variable may also contain the password, so let the shell reuse it if it is still set.
        Some(Identity::User(name, _)) if is_set("ETCDCTL_USER") => {
            variables += &format!("ETCDCTL_USER=${{ETCDCTL_USER:-{}}} ", quote(name))
        }
        Some(Identity::User(name, _)) => flags += &format!(" --user={}", quote(name)),
        _ => {}
    }
    let subcommand = if is_mainstay { " ctl" } else { "" };
    format!("{variables}{typed}{subcommand} {rest}{flags}")
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}
