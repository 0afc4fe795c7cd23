//! Adapts the commands that findings suggest, so that the operator can paste them into the shell that ran `doctor`.

use client::Identity;
use installation::quote;

use crate::context::Context;

/// The global flags that say how to reach the cluster, which are copied into suggested commands. Passwords and tokens
/// are never copied.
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

/// Adapts a suggested command so that the operator can paste it. `etcdctl` is replaced with the program name that the
/// operator typed, and the operator's connection settings are added.
pub(super) fn complete(context: &Context, command: &str) -> String {
    let typed = quote(&std::env::args().next().unwrap_or_default());
    let is_mainstay = context.program.is_ours();
    let Some((before, rest)) = doctor::split_ctl(command) else {
        return match command.strip_prefix("mainstay ").filter(|_| is_mainstay) {
            Some(rest) => format!("{typed} {rest}"),
            None => command.to_owned(),
        };
    };
    let parsed = &context.parsed;
    let mut variables = before.to_owned();
    let mut flags = String::new();
    let files = &context.security.info;
    for name in CONNECTION_FLAGS {
        // Take the endpoints and TLS files from `context` instead of the flags, because they may have come from the
        // settings of the member installed on this machine.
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
        // If the operator gave this setting as an environment variable, set the same variable in the suggested command.
        // A flag would conflict with the variable if that is still set. We can't leave the setting out either, because
        // the variable may have been set only for the `doctor` command.
        let variable = format!("ETCDCTL_{}", name.to_uppercase().replace('-', "_"));
        match is_set(&variable) {
            true => variables += &format!("{variable}={value} "),
            false => flags += &format!(" --{name}={value}"),
        }
    }
    match &context.identity {
        // `ETCDCTL_USER` may contain the password too, which we must not print. So the suggested command reuses the
        // variable if it is still set, and falls back to just the user name.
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
