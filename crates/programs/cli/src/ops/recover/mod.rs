//! The `recover` command, which turns its flags into [`Options`], shows the plan, and asks the operator to confirm it.
//! The `recovery` crate decides what is safe, and does the work.

mod dialog;
mod keep;

use installation::{Installation, Search};
use recovery::{Event, Goal, Options, Recovery};
use tokio::runtime::Runtime;

use super::backup::{CLUSTER_ID, KEY_FILE, TARGET, failed, progress, setting};
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, Kind, Parsed, command, flag, switch, text_flag};
use crate::{Failure, moment};
use dialog::Dialog;

pub(crate) const RECOVER: Command = command(
    &["recover"],
    "[options] [-- server flags]",
    "Recovers from quorum loss, restores a backup, or repairs this machine's member",
)
.flags(&[
    switch("dry-run", "Show the plan without changing anything").formerly("plan"),
    flag(
        "gone",
        Kind::List,
        "",
        "For scripts: the names of all other members. You promise that their old data will never be started \
         or recovered",
    ),
    text_flag(
        "confirm",
        "For scripts: the ID of the old cluster, which confirms the plan without a prompt",
    ),
    flag(
        "rejoin",
        Kind::OptionalText,
        "",
        "Move this member's damaged or old files aside, so that it can join the running cluster at these \
         client URLs (default: the other members' URLs)",
    )
    .formerly("join"),
    switch(
        "keep",
        "After a split, choose the cluster at the endpoint as the one that accepts writes",
    ),
    text_flag(
        "as",
        "'replacement' makes the old cluster refuse writes, and 'copy' leaves it alone (default: \
         a replacement only at the peer URL of an old member)",
    ),
    moment::AT,
    moment::REVISION,
    moment::BEFORE,
    moment::BEFORE_CHANGE,
    text_flag(
        "from",
        "Restore the backup with this ID or name, and ignore later changes in the log archive",
    ),
    text_flag(
        "snapshot",
        "Restore this snapshot or data file, or - for standard input",
    ),
    switch(
        "no-backup",
        "Ignore the backup target, even though it may have newer data",
    ),
    flag(
        "unrelated",
        Kind::List,
        "",
        "URLs of old members where another program, such as a load balancer, now answers",
    ),
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
]);

pub(crate) fn run(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    if ![Format::Simple, Format::Json].contains(&context.printer.format) {
        return Err(context.printer.unsupported());
    }
    if context.parsed.is("keep") {
        return runtime.block_on(keep::run(context));
    }
    let installation = installation::find(&Search::new(context.args(), doctor_host::default_host))
        .map_err(|error| failed(&error).with_tip(error.advice()))?;
    let mut options = options(context, &installation)?;
    let _copy = match &mut options.goal {
        Goal::Snapshot(path) if path.as_os_str() == "-" => {
            let mut copy = tempfile::NamedTempFile::new()?;
            std::io::copy(&mut std::io::stdin(), &mut copy)?;
            *path = copy.path().into();
            Some(copy)
        }
        _ => None,
    };
    let dialog = Dialog {
        context,
        installation: &installation,
        options: &options,
    };
    let progress = progress();
    let observer = |event: Event<'_>| match event {
        Event::Finding(subject, text) => dialog.show_row(subject, text),
        Event::Text(text) => dialog.show(text),
        Event::Warning(text) => note!("{text}"),
        Event::Progress { step, bytes, total } => progress(step, bytes, total),
    };
    let mut recovery = Recovery::new(&installation, &options, runtime, &observer);
    let action = recovery
        .plan()
        .map_err(|error| failed(&error).with_tip(recovery.advice(&error)))?;
    dialog.show_plan(&recovery, &action);
    if options.is_dry_run {
        dialog.show_how_to_proceed(&recovery, &action);
        dialog.report(&action, None);
        return Ok(());
    }
    let outcome = recovery.carry_out(&action, &dialog.ask(&action)?);
    let outcome = outcome.map_err(|error| failed(&error).with_tip(recovery.advice(&error)))?;
    dialog.show_outcome(&outcome);
    dialog.report(&action, Some(&outcome));
    Ok(())
}

fn options(context: &Context, installation: &Installation) -> Result<Options, Failure> {
    let parsed = &context.parsed;
    let target = match &installation.config.backup {
        Some(backup) if !parsed.given(TARGET.name) => backup.target.clone(),
        _ => setting(context, TARGET.name),
    };
    let endpoints = parsed.given("endpoints").then(|| context.endpoints.clone());
    let auto_cluster = installation.config.auto_cluster.as_ref();
    Ok(Options {
        goal: goal(parsed)?,
        is_dry_run: parsed.is("dry-run"),
        confirmed_id: u64::from_str_radix(parsed.text("confirm").trim(), 16).ok(),
        gone: parsed.list("gone"),
        is_copy: match parsed.text("as") {
            _ if !parsed.given("as") => None,
            "copy" => Some(true),
            "replacement" => Some(false),
            _ => return Err(Failure::bad_args("--as must be 'copy' or 'replacement'")),
        },
        unrelated_urls: parsed.list("unrelated"),
        backup_target: Some(target).filter(|url| !url.is_empty() && !parsed.is("no-backup")),
        backup_cluster: parsed
            .given(CLUSTER_ID.name)
            .then(|| parsed.text(CLUSTER_ID.name).to_owned()),
        key_file: [setting(context, KEY_FILE.name)]
            .into_iter()
            .chain(auto_cluster.map(|settings| settings.restore_key_file.clone()))
            .find(|path| !path.is_empty()),
        client: context.config(endpoints.unwrap_or_default()),
        has_client_tls: super::doctor::installed::has_tls_flags(context),
        timeout: context.timeout(),
    })
}

/// Where the flags say that the data should come from. Fails if they contradict each other.
fn goal(parsed: &Parsed) -> Result<Goal, Failure> {
    let given = |name| parsed.given(name).then(|| parsed.text(name));
    let urls = |text: &str| text.split(',').map(str::to_owned).collect();
    let goals = [
        moment::parse(parsed)?.map(Goal::Moment),
        given("from").map(|name| Goal::Backup(name.to_owned())),
        given("snapshot").map(|path| Goal::Snapshot(path.into())),
        given("rejoin").map(|text| Goal::Rejoin(if text.is_empty() { Vec::new() } else { urls(text) })),
    ];
    let mut goals = goals.into_iter().flatten();
    match (goals.next(), goals.next()) {
        (Some(Goal::Moment(_) | Goal::Backup(_)), _) if parsed.is("no-backup") => Err(Failure::bad_args(
            "a moment or --from needs the backup target, so it cannot be combined with --no-backup",
        )),
        (goal, None) => Ok(goal.unwrap_or(Goal::Newest)),
        _ => Err(Failure::bad_args(
            "give only one of a moment, --from, --snapshot and --rejoin",
        )),
    }
}
