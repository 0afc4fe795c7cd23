//! The `doctor` command, which diagnoses a cluster and suggests fixes.
//!
//! The checks and the verdict are in the `doctor` crate. This module gathers the facts that they examine, and prints the
//! findings. `collect` gathers facts from a running cluster with the help of `survey`, `preflight` tries out
//! a member's settings before it starts, and `--offline` uses `utl::check` on a stopped member's files.
//! `migrate` is the command `migrate check`, which builds on all of these.

mod bundle;
mod collect;
mod commands;
pub(crate) mod installed;
pub(crate) mod migrate;
pub(crate) mod preflight;
pub(crate) mod status;

use std::collections::BTreeSet;
use std::path::Path;

use clap::builder::styling::Style;
use doctor::{Check, Cluster, Finding, Found, Member, Report, Scope, Severity, Silence, Step};
use serde_json::json;
use survey::Depth;

use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, Flag, Kind, Parsed, command, flag, switch, text_flag};
use crate::terminal::{BAD, WARNING, fit, paint};
use crate::{EXIT_ERROR, Failure, json, utl};

pub(crate) const DOCTOR: Command = command(
    &["doctor"],
    "[options] [-- server flags]",
    "Checks a cluster for problems and explains how to fix them",
)
.flags(&[
    flag(
        "fail-on",
        Kind::Text,
        "error",
        "Exit with code 7 if a finding has at least this severity: note, warning or error",
    ),
    COMPARE_DATA,
    text_flag(
        "explain",
        "Describe the check with this name and exit. Use --explain=all to list all checks",
    ),
    flag(
        "window",
        Kind::Duration,
        "10s",
        "How long to observe the load on a healthy cluster",
    ),
    IGNORE,
    text_flag(
        "bundle",
        "Also write the findings, settings and metrics to this new file, for a bug report. The file contains \
         no keys, values or credentials",
    ),
    switch(
        "preflight",
        "Check that this machine is ready to start a member. Reads the installed member's settings, the ETCD_ \
         variables, or server flags given after --",
    ),
    text_flag("offline", "Check this data directory of a stopped member, instead of a running cluster"),
    text_flag("wal-dir", "With --offline, the member's WAL directory if it has a separate one"),
]);

const COMPARE_DATA: Flag = switch(
    "compare-data",
    "Also check that all members have the same data. Members that run etcd accept no writes during this check",
);
const IGNORE: Flag = flag(
    "ignore",
    Kind::List,
    "",
    "Ignore the findings of these checks, separated by commas",
);

/// The exit code when a finding is at least as severe as `--fail-on`.
const EXIT_FINDINGS: u8 = 7;

/// The width of the column of severities, after which findings and their steps begin.
const INDENT: usize = 9;

/// The command line that selects each `Scope` of checks.
const SCOPES: [(Scope, &str); 5] = [
    (Scope::Cluster, "doctor"),
    (Scope::Preflight, "doctor --preflight"),
    (Scope::Offline, "doctor --offline"),
    (Scope::Member, "GET /doctor"),
    (Scope::Migration, "migrate check"),
];

pub(crate) async fn doctor(context: &Context) -> Result<(), Failure> {
    let parsed = &context.parsed;
    let format = context.printer.format;
    if ![Format::Simple, Format::Json].contains(&format) {
        return Err(context.printer.unsupported());
    }
    if parsed.given("explain") {
        return explain(parsed.text("explain"), format);
    }
    let fail_on = Severity::parse(parsed.text("fail-on"))
        .ok_or_else(|| Failure::bad_args("--fail-on is note, warning or error"))?;
    let ignored = ignored(parsed)?;
    let scope = scope(parsed)?;
    let (context, mut cluster) = match scope {
        Scope::Preflight => preflight::collect(context).await?,
        Scope::Offline => (
            context.clone(),
            offline(parsed.text("offline"), parsed.text("wal-dir"))?,
        ),
        Scope::Cluster | Scope::Member | Scope::Migration => online(context).await?,
    };
    cluster.ignored = ignored;
    let mut report = doctor::examine(&cluster, scope).merged();
    for step in report.findings.iter_mut().flat_map(|finding| &mut finding.steps) {
        step.command = commands::complete(&context, &step.command);
    }
    if !parsed.is("compare-data") {
        // A check that nobody has asked for doesn't count as skipped.
        report.skipped.retain(|check| *check != doctor::DATA_DIFFERS_NAME);
    }
    match format {
        Format::Json => say!("{}", json::line(&json!(report))),
        _ => print(&cluster, &report, scope),
    }
    if parsed.given("bundle") {
        // Build a separate report for the bundle, because the printed report may name key prefixes and the user.
        cluster.space = None;
        cluster.limits.clear();
        bundle::write(
            Path::new(parsed.text("bundle")),
            &cluster,
            &doctor::examine(&cluster, scope),
        )?;
    }
    if report.findings.iter().any(|finding| finding.severity >= fail_on) {
        return Err(Failure::new(EXIT_FINDINGS, ""));
    }
    // Otherwise a member that we couldn't check would appear to be healthy.
    if report.is_incomplete() {
        return Err(Failure::new(
            EXIT_ERROR,
            "not everything could be checked; the report says why",
        ));
    }
    Ok(())
}

/// The names of the checks in `--ignore`.
fn ignored(parsed: &Parsed) -> Result<Vec<String>, Failure> {
    let ignored = parsed.list("ignore");
    for name in ignored.iter().filter(|name| !name.is_empty()) {
        find_check(name)?;
    }
    Ok(ignored)
}

fn scope(parsed: &Parsed) -> Result<Scope, Failure> {
    let refuse = |text| Err(Failure::bad_args(text));
    let scope = match (parsed.is("preflight"), parsed.given("offline")) {
        (true, true) => return refuse("give either --preflight or --offline"),
        (true, false) => Scope::Preflight,
        (false, true) => Scope::Offline,
        (false, false) => Scope::Cluster,
    };
    if !parsed.args.is_empty() && scope != Scope::Preflight {
        return refuse("only --preflight takes arguments");
    }
    if parsed.given("wal-dir") && scope != Scope::Offline {
        return refuse("--wal-dir needs --offline; for --preflight, give it after --");
    }
    if parsed.given("bundle") && scope == Scope::Offline {
        return refuse("--offline has no --bundle, because its findings may name keys");
    }
    if parsed.is("compare-data") && scope != Scope::Cluster {
        return refuse("--compare-data needs a running cluster");
    }
    Ok(scope)
}

/// Gathers the facts from a running cluster, and returns them with the context that has reached it.
async fn online(context: &Context) -> Result<(Context, Cluster), Failure> {
    let parsed = &context.parsed;
    let (reaching, member) = installed::connection(context);
    let patience = match parsed.given("command-timeout") {
        true => context.timeout(),
        false => collect::PATIENCE,
    };
    let depth = Depth::Full {
        window: parsed.duration("window"),
        compares_data: parsed.is(COMPARE_DATA.name),
        announce: &|window| {
            if window > survey::SHORT_WINDOW && context.printer.format == Format::Simple {
                note!("Looking at the members for {} seconds ...", window.as_secs());
            }
        },
    };
    collect::cluster(reaching, member, patience, depth).await
}

/// Gathers the facts from the files of a stopped member.
fn offline(dir: &str, wal_dir: &str) -> Result<Cluster, Failure> {
    let files = utl::check::for_doctor(dir, wal_dir)?;
    let wal_dir = (!wal_dir.is_empty()).then(|| Path::new(wal_dir));
    let member = Member {
        name: "this member".to_owned(),
        host: Some(doctor_host::of_directories(Path::new(dir), wal_dir)),
        ..Member::default()
    };
    Ok(Cluster {
        members: vec![member],
        files: Some(files),
        ..Cluster::default()
    })
}

fn find_check(name: &str) -> Result<&'static Check, Failure> {
    let found = doctor::CHECKS.iter().find(|check| check.name == name);
    found.ok_or_else(|| {
        Failure::bad_args(format!("there is no check {name:?}"))
            .with_tip("'doctor --explain=all' lists all checks")
    })
}

fn explain(name: &str, format: Format) -> Result<(), Failure> {
    let checks = match name {
        "all" => doctor::CHECKS,
        name => std::slice::from_ref(find_check(name)?),
    };
    let runs_in = |check| -> Vec<&str> {
        SCOPES
            .iter()
            .filter(|(scope, _)| scope.has(check))
            .map(|(_, name)| *name)
            .collect()
    };
    match (format, checks) {
        (Format::Json, _) => {
            let all = checks
                .iter()
                .map(|check| json!({"check": check.name, "about": check.about, "runs_in": runs_in(check)}));
            say!("{}", json::line(&all.collect()));
        }
        (_, [check]) => {
            say!(
                "{}\n\nThe check runs in: {}.",
                check.about,
                runs_in(check).join(", ")
            );
            say!(
                "To accept its findings, add --ignore={name}, or start members with --doctor-ignore={name}."
            );
        }
        _ => checks
            .iter()
            .for_each(|check| say!("{:<19}{}", check.name, check.about)),
    }
    Ok(())
}

fn print(cluster: &Cluster, report: &Report, scope: Scope) {
    if scope == Scope::Cluster {
        let names: Vec<String> = cluster.members.iter().map(Member::label).collect();
        say!("Members: {}", names.join(", "));
        say!("Health:  {}\n", status::painted(report.verdict.health));
        note_skipped_endpoints(cluster);
    }
    print_findings(&report.findings);
    print_totals(report);
    if scope == Scope::Cluster {
        print_unchecked_members(cluster);
    }
}

/// Lists the members that weren't fully checked, even if the operator has chosen to ignore that finding.
fn print_unchecked_members(cluster: &Cluster) {
    let mut partly = Vec::new();
    let mut not_at_all = Vec::new();
    for member in cluster.members.iter().filter(|member| member.host.is_none()) {
        match member.status {
            Some(_) => partly.push(member.label()),
            None => not_at_all.push(member.label()),
        }
    }
    if !partly.is_empty() {
        say!(
            "Checked without their machines and settings: {}.",
            partly.join(", ")
        );
    }
    if !not_at_all.is_empty() {
        say!("Not checked at all: {}.", not_at_all.join(", "));
    }
}

/// Mentions endpoints that didn't respond, but only if all members did. If a member is missing, such an endpoint probably
/// belongs to it, and the findings already report the missing member.
fn note_skipped_endpoints(cluster: &Cluster) {
    let is_whole = (cluster.members.iter()).all(|member| member.status.is_some() || member.name.is_empty());
    if !is_whole {
        return;
    }
    for stranger in &cluster.strangers {
        match &stranger.found {
            Found::Silent(silence, reason) if *silence != Silence::Waiting => {
                note!("Skipping an endpoint that does not respond and that no member advertises: {reason}")
            }
            _ => {}
        }
    }
}

fn print_findings(findings: &[Finding]) {
    commands::print_needed_variables(findings);
    for finding in findings {
        let style = match finding.severity {
            Severity::Error => BAD,
            Severity::Warning => WARNING,
            _ => Style::new(),
        };
        let severity = finding.severity.name().to_uppercase();
        let text = fit(&format!("{} [{}]", finding.text, finding.check), INDENT);
        say!("{}{text}", paint(style, format!("{severity:<INDENT$}")));
        print_steps(&finding.steps);
    }
}

fn print_steps(steps: &[Step]) {
    for step in steps {
        match step.command.is_empty() {
            true => say!("{:INDENT$}{}", "", fit(&step.text, INDENT)),
            // Print the explanation as a shell comment after the command, so that the operator can paste both together.
            false => say!("{:INDENT$}$ {}    # {}", "", step.command, step.text),
        }
    }
    say!("");
}

fn print_totals(report: &Report) {
    let skipped = match report.skipped.len() {
        0 => String::new(),
        count => format!(", {count} could not be made: {}", report.skipped.join(", ")),
    };
    say!("{} checks found nothing{skipped}.", report.passed);
    if !report.ignored.is_empty() {
        let checks: BTreeSet<&str> = report.ignored.iter().map(|finding| finding.check).collect();
        say!(
            "Ignored findings: {} ({}).",
            report.ignored.len(),
            Vec::from_iter(checks).join(", ")
        );
    }
}
