//! The `migrate check` command, which says whether Mainstay can replace the etcd members of a running cluster.
//!
//! It collects the same facts as `doctor`, adds those in [`doctor::Migration`], and reads the settings and files of any
//! etcd member on this machine. Unlike `doctor --preflight`, it never writes a file or opens a port.

use std::net::{ToSocketAddrs, UdpSocket};
use std::time::Duration;

use api::etcdserverpb as pb;
use api::version::ReleaseLine;
use doctor::{Assessment, Cluster, LocalSettings, Member, Migration, Readiness};
use futures_util::future::join_all;
use installation::{Error, Installation, Search};
use rustix::fs::Access;
use serde_json::json;

use super::{EXIT_FINDINGS, collect, commands, installed, preflight};
use crate::context::print::Format;
use crate::context::{Context, decode};
use crate::flags::{Command, Flag, Kind, command, flag};
use crate::{EXIT_ERROR, Failure, json};

pub(crate) const CHECK: Command = command(
    &["migrate", "check"],
    "[options] [-- server flags]",
    "Checks whether Mainstay can replace the etcd members of a running cluster, and changes nothing. Exits with 0 if \
     the cluster is ready, 7 if it isn't, and 1 if the check is incomplete",
)
.flags(&[COMPARE_DATA, super::IGNORE]);

const COMPARE_DATA: Flag = flag(
    super::COMPARE_DATA.name,
    Kind::Bool,
    "true",
    "Check that all members have the same data. One at a time, members that run etcd pause their writes while they read it",
);

pub(crate) async fn check(context: &Context) -> Result<(), Failure> {
    let format = context.printer.format;
    if ![Format::Simple, Format::Json].contains(&format) {
        return Err(context.printer.unsupported());
    }
    if let Some(word) = context.args().first().filter(|word| !word.starts_with('-')) {
        return Err(Failure::bad_args(format!("unexpected argument {word:?}"))
            .with_tip("give the cluster's address in --endpoints, or a member's server flags after --"));
    }
    let ignored = super::ignored(&context.parsed)?;
    let (context, mut cluster) = collect(context).await?;
    cluster.ignored = ignored;
    let mut assessment = doctor::assess(&cluster);
    let findings = (assessment.report.findings.iter_mut()).chain(&mut assessment.not_checked);
    for step in findings.flat_map(|finding| &mut finding.steps) {
        step.command = commands::complete(&context, &step.command);
    }
    match format {
        Format::Json => {
            let mut page = json!(assessment);
            page["members"] = cluster.members.iter().map(describe).collect();
            say!("{}", json::line(&page));
        }
        _ => print(&context, &cluster, &assessment),
    }
    match assessment.verdict {
        Readiness::Ready | Readiness::Migrated => Ok(()),
        Readiness::NotReady => Err(Failure::new(EXIT_FINDINGS, "")),
        Readiness::Incomplete => Err(Failure::new(EXIT_ERROR, "")),
    }
}

/// Collects the facts. Also returns the connection settings with which we reached the cluster.
async fn collect(context: &Context) -> Result<(Context, Cluster), Failure> {
    let (found, error) = match find(context.args()) {
        Ok(member) => (Some(member), None),
        Err(error) if !context.args().is_empty() => return Err(installed::failure(&error)),
        Err(error) => (None, Some(error)),
    };
    let has_endpoints = installed::has_endpoints(context);
    let guide = found.clone().filter(|_| !has_endpoints);
    let reaching = match &guide {
        Some(member) => installed::reaching(context, &member.config),
        None => context.clone(),
    };
    let depth = survey::Depth::Full {
        window: Duration::ZERO,
        compares_data: context.parsed.is(COMPARE_DATA.name),
        announce: &|_| {},
    };
    let collected = collect::cluster(reaching, guide, context.timeout(), depth).await;
    let (context, mut cluster) = match (collected, &error) {
        (Ok(collected), _) => collected,
        // We had to guess the endpoint, so the reason for guessing is more useful than the failure to connect.
        (Err(failure), Some(Error::NotFound)) if !has_endpoints && failure.code == EXIT_ERROR => {
            return Err(
                failure.with_tip("run the command as root on a member's machine, or give --endpoints")
            );
        }
        (Err(failure), Some(error)) if !has_endpoints && failure.code == EXIT_ERROR => {
            return Err(installed::failure(error));
        }
        (Err(failure), _) => return Err(failure),
    };
    if cluster.has_journal {
        let text = "this cluster keeps its log in a journal, so it has no etcd members to replace";
        return Err(Failure::new(EXIT_ERROR, text).with_tip(
            "run 'mainstay doctor' to check its health. To move to etcd, use 'mainstay journal snapshot', as \
             docs/guides/journal-migration.md describes",
        ));
    }
    cluster.members.sort_by_key(Member::label);
    let mut facts = Migration {
        is_kubernetes_only: is_kubernetes_only(&context, &cluster).await == Some(true),
        ..Migration::default()
    };
    let answers = join_all(cluster.members.iter().map(|member| ask_pages(&context, member))).await;
    for (member, answer) in cluster.members.iter_mut().zip(answers) {
        // `--doctor-ignore` silences alerts. It doesn't mean that a problem is acceptable during a migration.
        member.host.iter_mut().for_each(|host| host.ignored.clear());
        let Some((version, serves_v2)) = answer else {
            continue;
        };
        facts.cluster_version.get_or_insert(version);
        facts.serves_v2.insert(member.id, serves_v2);
    }

    let is_expected = !context.args().is_empty();
    if is_expected
        && !(cluster.members.iter()).any(|member| found.iter().any(|it| installed::describes(it, member)))
    {
        let text = "The flags after -- were not checked, because no member has their name and URLs.";
        cluster.obstacles.push(text.to_owned());
    }
    for at in 0..cluster.members.len() {
        let member = &cluster.members[at];
        if member.is_mainstay() == Some(true) || member.status.is_none() {
            continue;
        }
        // A test cluster may have several members on one machine, so we also look for each member by its name.
        let by_name = || find(&[format!("--name={}", member.name)]).ok();
        let local = found.clone().filter(|it| installed::describes(it, member));
        match local.or_else(|| by_name().filter(|it| installed::describes(it, member))) {
            Some(local) => read_machine(&context, &local, at, &mut cluster, &mut facts).await,
            None => match &error {
                None | Some(Error::NotFound | Error::Several(_)) => {}
                Some(_) if !has_local_address(member) => {}
                Some(Error::Refused { origin, reason }) => {
                    facts.refusals.push(format!("{reason} (read from {origin})"));
                }
                Some(error) => {
                    cluster.members[at].obstacle =
                        Some(format!("we {error}. To fix that, {}", error.advice()));
                }
            },
        }
    }
    facts.refusals.dedup();
    cluster.migration = Some(facts);
    Ok((context, cluster))
}

fn find(args: &[String]) -> Result<Installation, Error> {
    installation::find(&Search::new(args, doctor_host::default_host))
}

/// Whether one of the member's peer URLs has an address of this machine.
fn has_local_address(member: &Member) -> bool {
    let hosts = member.peer_urls.iter().filter_map(|url| url.split_once("://"));
    let mut addresses = hosts
        .filter_map(|(_, host)| host.to_socket_addrs().ok())
        .flatten();
    addresses.any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}

/// Adds the facts from the settings and files of the etcd member at index `at`, which runs on this machine.
async fn read_machine(
    context: &Context,
    local: &Installation,
    at: usize,
    cluster: &mut Cluster,
    facts: &mut Migration,
) {
    let config = &local.config;
    let member = &mut cluster.members[at];
    let wal_dir = preflight::wal_dir(config);
    if let Err(error) = rustix::fs::access(&wal_dir, Access::READ_OK) {
        member.obstacle = Some(format!(
            "{} can't be read ({}). Run the command as root",
            wal_dir.display(),
            gocompat::of_system(&error.into())
        ));
        return;
    }
    member.host = Some(doctor::Host {
        kind: Some(local.kind.clone()),
        ignored: Vec::new(),
        ..doctor_host::of_settings(config)
    });
    let line = member.release().map_or(config.emulated, ReleaseLine::of);
    facts.refusals.extend(config.check_leftovers(line, true).err());
    let settings = LocalSettings {
        file: local.config_file().map(|path| path.display().to_string()),
        names: local.setting_names(),
        emulated: config.emulated_is_given.then_some(config.emulated),
    };
    facts.local.insert(member.id, settings);
    if facts.cluster_version.is_none() {
        // The client URLs may serve only gRPC, but the peer URLs always have the page.
        let versions = preflight::running_versions(context, config).await;
        facts.cluster_version = versions.map(|(_, it)| it.map(|it| it.to_string()).unwrap_or_default());
    }
    let files = recovery::check::for_preflight(&config.data_dir, &wal_dir, false);
    let refusals = &mut cluster.files.get_or_insert_default().refusals;
    refusals.extend(files.refusals);
}

/// Asks a member for the cluster version, and whether it serves the v2 API. `None` if no URL serves its HTTP pages.
async fn ask_pages(context: &Context, member: &Member) -> Option<(String, bool)> {
    for url in &member.reached_at {
        let config = context.config(vec![url.clone()]);
        let Ok(page) = survey::pages::fetch(&config, "/version", context.timeout()).await else {
            continue;
        };
        let page: serde_json::Value = serde_json::from_str(&page.body).unwrap_or_default();
        if let Some(version) = page["etcdcluster"].as_str()
            && let Ok(v2) = survey::pages::fetch(&config, "/v2/stats/self", context.timeout()).await
        {
            return Some((version.to_owned(), v2.is_ok()));
        }
    }
    None
}

/// Whether the store has the keys of a Kubernetes API server and nothing else. Apart from the namespaces, we only count
/// the ranges that Kubernetes doesn't use, so this is quick on a large Kubernetes store.
async fn is_kubernetes_only(context: &Context, cluster: &Cluster) -> Option<bool> {
    let urls = cluster.voters().flat_map(|member| member.reached_at.clone());
    let urls = context.safe_for_login(urls.collect());
    let client = context.connect_to(urls).await.ok()?;
    let ranges: [(&'static str, &'static str, bool); 4] = [
        ("/registry/namespaces/", "/registry/namespaces0", true),
        ("\0", "/registry/", false),
        ("/registry0", "compact_rev_key", false),
        ("compact_rev_key\0", "\0", false),
    ];
    for (key, range_end, should_have_keys) in ranges {
        let request = pb::RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            count_only: true,
            serializable: true,
            ..pb::RangeRequest::default()
        };
        let response = context.call(&client, "KV/Range", &request).await.ok()?;
        if (decode::<pb::RangeResponse>(&response).ok()?.count > 0) != should_have_keys {
            return Some(false);
        }
    }
    Some(true)
}

fn describe(member: &Member) -> serde_json::Value {
    json!({
        "name": member.name,
        "id": format!("{:x}", member.id),
        "program": member.is_mainstay().map(|is_mainstay| if is_mainstay { "mainstay" } else { "etcd" }),
        "version": member.status.as_ref().map(|status| &status.version),
        "machine_checked": member.host.is_some(),
    })
}

fn print(context: &Context, cluster: &Cluster, assessment: &Assessment) {
    let width = cluster
        .members
        .iter()
        .map(|it| it.label().len())
        .max()
        .unwrap_or(0);
    for member in &cluster.members {
        let state = match (&member.status, member.is_mainstay(), &member.host) {
            (None, ..) => "does not respond".to_owned(),
            (Some(status), Some(true), _) => format!("Mainstay, as etcd {}", status.version),
            (Some(status), _, Some(_)) => format!("etcd {}, on this machine", status.version),
            (Some(status), _, None) => format!("etcd {}", status.version),
        };
        say!("{:<width$}  {state}", member.label());
    }
    say!("");
    let report = &assessment.report;
    super::print_findings(&report.findings);
    if !assessment.not_checked.is_empty() {
        say!("These could not be checked from here:\n");
    }
    for item in &assessment.not_checked {
        say!("{:<9}{}", "?", item.text);
        super::print_steps(&item.steps);
    }
    super::print_totals(report);
    let count = cluster.etcd_members().count();
    match assessment.verdict {
        Readiness::NotReady => say!("\nNOT READY: fix the errors above, and then run this check again."),
        Readiness::Incomplete => {
            say!("\nINCOMPLETE: no errors so far, but some checks that matter could not be made.")
        }
        Readiness::Migrated => say!("\nMIGRATED: all members run Mainstay."),
        Readiness::Ready if count < cluster.members.len() => say!(
            "\nREADY: you can replace the next member ({count} of {} left).",
            cluster.members.len()
        ),
        Readiness::Ready => {
            say!(
                "\nREADY: you can replace the members one at a time. Run this check again after each of them."
            );
            // `snapshot save` takes exactly one endpoint, and it must not be one that only serves HTTP.
            let mut urls = cluster.voters().flat_map(|member| {
                let reached = member.reached_at.iter();
                let advertised = reached.clone().find(|url| member.client_urls.contains(url));
                advertised.or(reached.min())
            });
            if let Some(url) = urls.next() {
                let url = installation::quote(url);
                let save = format!("ETCDCTL_ENDPOINTS={url} etcdctl snapshot save before-migration.db");
                say!(
                    "{:<9}$ {}    # take a backup first",
                    "",
                    commands::complete(context, &save)
                );
            }
        }
    }
    if matches!(assessment.verdict, Readiness::Ready) {
        say!(
            "To replace a member, stop its etcd, and start 'mainstay server' with the same user, settings and data \
             directory.\nFor the steps, see docs/tutorials/migrate-from-etcd.md, or docs/guides/kubeadm.md for a static pod."
        );
    }
}
