//! Adapts the commands that findings suggest, so that the operator can paste them into the shell that ran `doctor`.

use std::ffi::OsString;

use client::Identity;
use doctor::Finding;
use installation::quote;

use crate::context::Context;
use crate::context::print::Format;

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
/// operator typed, and the operator's connection settings are added unless the environment already has them.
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
        let variable = variable_of(name);
        match value_of(&variable) {
            // Commands in JSON are often run from another shell.
            Some(inherited) if inherited == *value && context.printer.format != Format::Json => {}
            // A flag would conflict with the variable.
            Some(_) => variables += &format!("{variable}={} ", quote(&value)),
            None => flags += &format!(" --{name}={}", quote(&value)),
        }
    }
    if let Some(Identity::User(name, _)) = &context.identity
        && value_of("ETCDCTL_USER").is_none()
    {
        flags += &format!(" --user={}", quote(name));
    }
    let subcommand = if is_mainstay { " ctl" } else { "" };
    format!("{variables}{typed}{subcommand} {rest}{flags}")
}

/// Names the variables that the suggested commands rely on. We can't tell whether they are exported or were set for this
/// one run, and without them a command could reach another cluster.
pub(super) fn print_needed_variables(findings: &[Finding]) {
    let mut steps = findings.iter().flat_map(|finding| &finding.steps);
    let has_commands = steps.any(|step| !step.command.is_empty());
    let variables = CONNECTION_FLAGS.into_iter().chain(["user"]).map(variable_of);
    let needed = Vec::from_iter(variables.filter(|variable| value_of(variable).is_some()));
    if has_commands && !needed.is_empty() {
        say!("Run the commands below with the same {}.\n", needed.join(", "));
    }
}

fn variable_of(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"))
}

fn value_of(variable: &str) -> Option<OsString> {
    std::env::var_os(variable).filter(|value| !value.is_empty())
}
