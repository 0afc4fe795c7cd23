//! `mainstay helm-hook`, which does the work of the Helm chart's jobs. Only they run it, so the help doesn't list it.
//!
//! docs/decisions/helm-chart.md explains the design. A new image may be used with an old chart, so old flags must stay.

mod kubernetes;
mod secrets;

use std::io::Write;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use config::{ConfigError, Sources};
use serde_json::json;

use kubernetes::Object;

/// Runs the command. `args` start with its name.
pub fn run(args: &[String], env: &[(String, String)]) -> ExitCode {
    let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help).required(true);
    let matches = Command::new("helm-hook")
        .about("Waits until the Helm chart's StatefulSet can be changed without losing the quorum")
        .subcommand_negates_reqs(true)
        .subcommands([
            Command::new("settings")
                .about("Checks the server's variables, and its flags after --")
                .arg(Arg::new("flags").num_args(0..).last(true)),
            Command::new("maintenance").about("Refuses an upgrade or a rollback into maintenance mode"),
            Command::new("secrets")
                .about("Renews the chart's certificates")
                .args([
                    flag("wanted", "The Secrets, in JSON"),
                    flag("create", "Also create missing CAs and passwords")
                        .required(false)
                        .action(ArgAction::SetTrue),
                ]),
        ])
        .args([
            flag("statefulset", "Name of the StatefulSet"),
            flag("domain", "DNS domain of its pods"),
            flag("replicas", "Number of members after the change").value_parser(value_parser!(u8).range(1..)),
            flag(
                "tls-dir",
                "Directory with the peer port's tls.crt, tls.key and ca.crt",
            )
            .required(false),
            flag("member-list", "ConfigMap whose list of members to shorten").required(false),
        ])
        .get_matches_from(args);
    let result = match matches.subcommand() {
        Some(("settings", matches)) => {
            let flags = matches.get_many("flags").into_iter().flatten().cloned();
            check_settings(&Vec::from_iter(flags), env)
        }
        Some(("maintenance", _)) => Err(
            "maintenance=true would stop all members. If you want that, add --no-hooks. Otherwise upgrade with \
             --set maintenance=false, or roll back to another revision from 'helm history'"
                .to_owned(),
        ),
        Some((_, matches)) => serde_json::from_str(matches.get_one("wanted").map_or("", String::as_str))
            .map_err(|error| format!("invalid --wanted: {error}"))
            .and_then(|wanted: secrets::Wanted| wanted.provide(matches.get_flag("create"))),
        None => prepare_members(&matches),
    };
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(std::io::stderr(), "Error: {error}");
    ExitCode::FAILURE
}

/// Reads the settings as the server would. The members' files aren't mounted here, so we make up their list.
fn check_settings(args: &[String], env: &[(String, String)]) -> Result<(), String> {
    let name = std::env::var("ETCD_NAME").unwrap_or_default();
    let scheme = std::env::var("ETCD_PEER_CERT_FILE").map_or("http", |_| "https");
    let sources = Sources {
        args,
        env,
        read_file: &|_| Ok(format!("{name}={scheme}://{name}:2380")),
        default_host: &|| None,
    };
    let refused = |error: &dyn std::fmt::Display| format!("the members would refuse their settings: {error}");
    match config::load(&sources, &mut Vec::new()) {
        Ok(config::Loaded::Run(config)) => match config.backup.map(|it| backup::Location::open(&it.target)) {
            Some(Err(error)) => Err(refused(&error)),
            _ => Ok(()),
        },
        Ok(config::Loaded::Print(_)) => Ok(()),
        Err(ConfigError::Shadowed(variable)) => Err(format!(
            "both {variable} and its flag are set, so remove the flag from settings"
        )),
        Err(error) => Err(refused(&error)),
    }
}

/// Lets surplus members leave, and waits until pods can be restarted. If that fails, they are put back on the list.
fn prepare_members(matches: &ArgMatches) -> Result<(), String> {
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    let hook = server::HelmHook {
        statefulset: text("statefulset").unwrap_or_default(),
        domain: text("domain").unwrap_or_default(),
        replicas: matches
            .get_one::<u8>("replicas")
            .copied()
            .unwrap_or_default()
            .into(),
        tls_dir: text("tls-dir"),
    };
    let resource = "configmaps";
    let name = text("member-list");
    let list = name.as_deref().map(|name| Object { resource, name });
    let old = list
        .as_ref()
        .map(Object::get)
        .transpose()?
        .flatten()
        .unwrap_or_default();
    let members = Vec::from_iter(
        old["data"]["members"]
            .as_str()
            .unwrap_or_default()
            .split_inclusive('\n'),
    );
    let Some(list) = list.filter(|_| members.len() > hook.replicas) else {
        return hook.wait(members.len(), &mut || Ok(()));
    };
    let mut is_shortened = false;
    let waited = hook.wait(members.len(), &mut || {
        is_shortened = true;
        list.update(&json!({"members": members[..hook.replicas].concat()}))
    });
    if let (Err(error), true) = (&waited, is_shortened) {
        let not_restored = |cause| format!("{error} The list of members is still the shorter one: {cause}");
        list.update(&old["data"]).map_err(not_restored)?;
    }
    waited
}

#[cfg(all(test, feature = "cloud"))]
mod tests {
    #[test]
    fn the_backup_url_is_checked_although_its_files_are_not_mounted() {
        for (options, is_refused) in [
            ("endpoint=http://minio:9000", true),
            ("cacert=/not/mounted", false),
        ] {
            let flags = [format!("--backup-target=s3://bucket?{options}")];
            assert_eq!(
                super::check_settings(&flags, &[]).is_err(),
                is_refused,
                "{options}"
            );
        }
    }
}
