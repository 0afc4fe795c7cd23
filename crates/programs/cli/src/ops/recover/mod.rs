//! The commands `recover`, `rejoin` and `repair`, which turn their flags into [`Options`], show the plan, and ask the operator to confirm it.
//! The `recovery` crate decides what is safe, and does the work.

mod dialog;

use installation::{Installation, Search};
use recovery::{Action, Event, Goal, Options, Purpose, Recovery};
use tokio::runtime::Runtime;

use super::backup::{CLUSTER_ID, KEY_FILE, TARGET, failed, progress, setting};
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, Flag, Kind, Parsed, command, flag, switch, text_flag};
use crate::{Failure, moment};
use dialog::Dialog;

const DRY_RUN: Flag = switch("dry-run", "Show the plan without changing anything");
const UNRELATED: Flag = flag(
    "unrelated",
    Kind::List,
    "",
    "URLs of old members where another program, such as a load balancer, now answers",
);

pub(crate) const REJOIN: Command = command(
    &["rejoin"],
    "[client URLs] [options] [-- server flags]",
    "Sets the data of this machine's member aside, so that it can join a running cluster",
)
.flags(&[
    DRY_RUN,
    text_flag(
        "confirm",
        "For scripts: the ID of the cluster whose data is set aside, which confirms the plan without a prompt",
    ),
    switch("accept-loss", "Join even though the running cluster lacks some of this member's writes"),
    UNRELATED,
]);

pub(crate) const REPAIR: Command = command(
    &["repair"],
    "[options] [-- server flags]",
    "Repairs the damaged data file of this machine's member from its WAL or its backups",
)
.flags(&[
    switch(
        "accept-loss",
        "Repair even though writes may be lost, as the command has explained",
    ),
    TARGET,
    KEY_FILE,
]);

pub(crate) const RECOVER: Command = command(
    &["recover"],
    "[options] [-- server flags]",
    "Makes a new cluster from a surviving member or a backup",
)
.flags(&[
    DRY_RUN,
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
    text_flag(
        "as",
        "'replacement' takes over from the old cluster, which refuses writes if it learns of that. 'copy' leaves it \
         alone. Without this flag, you are asked if there is a backup target or the machine is new",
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
        "Ignore the backups, even though they may have newer data",
    ),
    UNRELATED,
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
]);

pub(crate) fn run(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    if ![Format::Simple, Format::Json].contains(&context.printer.format) {
        return Err(context.printer.unsupported());
    }
    // Only `rejoin` has an argument of its own, before the server's flags.
    let is_rejoin = context.parsed.command.path == REJOIN.path;
    let (urls, settings): (Vec<String>, _) = match context.args() {
        [urls, rest @ ..] if is_rejoin && !urls.starts_with('-') => {
            (urls.split(',').map(str::to_owned).collect(), rest)
        }
        all => (Vec::new(), all),
    };
    // The URLs become the member's `--join`, which needs a scheme.
    if let Some(url) = urls.iter().find(|url| !url.contains("://")) {
        return Err(Failure::bad_args(format!("{url:?} isn't a URL"))
            .with_tip(format!("write http://{url} or https://{url}")));
    }
    let installation = installation::find(&Search::new(settings, doctor_host::default_host))
        .map_err(|error| failed(&error).with_tip(error.advice()))?;
    let is_repair = context.parsed.command.path == REPAIR.path;
    let mut options = if is_rejoin {
        Options {
            accepts_loss: context.parsed.is("accept-loss"),
            ..plan_options(context, base_options(context, Goal::Rejoin(urls)))
        }
    } else if is_repair {
        Options {
            accepts_loss: context.parsed.is("accept-loss"),
            ..options_with_backups(context, &installation, Goal::Newest)
        }
    } else {
        recover_options(context, &installation)?
    };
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
    };
    let progress = progress();
    let observer = |event: Event<'_>| match event {
        Event::Finding(subject, text) => dialog.show_row(subject, text),
        Event::Text(text) => dialog.show(text),
        Event::Warning(text) => note!("{text}"),
        Event::Progress { step, bytes, total } => progress(step, bytes, total),
    };
    let mut recovery = Recovery::new(&installation, &options, runtime, &observer);
    if is_repair {
        repair(&mut recovery, &dialog)
    } else {
        plan_and_carry_out(&mut recovery, &dialog, &options)
    }
}

fn repair(recovery: &mut Recovery<'_>, dialog: &Dialog<'_>) -> Result<(), Failure> {
    let outcome = recovery.repair().map_err(|error| explain(recovery, &error))?;
    dialog.show_outcome(&outcome);
    dialog.print_json(&serde_json::json!({"damaged_file": outcome.damaged_file}));
    Ok(())
}

fn plan_and_carry_out(
    recovery: &mut Recovery<'_>,
    dialog: &Dialog<'_>,
    options: &Options,
) -> Result<(), Failure> {
    let mut action = recovery.plan().map_err(|error| explain(recovery, &error))?;
    if matches!(action, Action::Replace(_))
        && recovery.situation().lacks_purpose()
        && !options.is_dry_run
        && let Some(purpose) = dialog.ask_purpose()?
    {
        action = recovery
            .set_purpose(purpose)
            .map_err(|error| explain(recovery, &error))?;
    }
    dialog.show_plan(recovery, &action);
    if options.is_dry_run {
        dialog.show_how_to_proceed(recovery, &action);
        dialog.report(&action, None);
        return Ok(());
    }
    let answers = dialog.ask(recovery, &action)?;
    let outcome = recovery
        .carry_out(&action, &answers)
        .map_err(|error| explain(recovery, &error))?;
    dialog.show_outcome(&outcome);
    dialog.report(&action, Some(&outcome));
    Ok(())
}

fn explain(recovery: &Recovery<'_>, error: &recovery::Error) -> Failure {
    failed(error).with_tip(recovery.advice(error))
}

/// The options that all three commands have.
fn base_options(context: &Context, goal: Goal) -> Options {
    let endpoints = (context.parsed.given("endpoints")).then(|| context.endpoints.clone());
    Options {
        goal,
        client: context.config(endpoints.unwrap_or_default()),
        has_client_tls: super::doctor::installed::has_tls_flags(context),
        timeout: context.timeout(),
        is_dry_run: false,
        unrelated_urls: Vec::new(),
        accepts_loss: false,
        purpose: None,
        backup_target: None,
        backup_cluster: None,
        key_file: None,
    }
}

/// Adds the flags of the commands that show a plan.
fn plan_options(context: &Context, options: Options) -> Options {
    let parsed = &context.parsed;
    Options {
        is_dry_run: parsed.is("dry-run"),
        unrelated_urls: parsed.list("unrelated"),
        ..options
    }
}

fn options_with_backups(context: &Context, installation: &Installation, goal: Goal) -> Options {
    let backup = installation.config.backup.as_ref();
    let target = match backup {
        Some(backup) if !context.parsed.given(TARGET.name) => backup.target.clone(),
        _ => setting(context, TARGET.name),
    };
    Options {
        backup_target: Some(target).filter(|url| !url.is_empty()),
        key_file: [setting(context, KEY_FILE.name)]
            .into_iter()
            .chain(backup.map(|backup| backup.key_file.clone()))
            .find(|path| !path.is_empty()),
        ..base_options(context, goal)
    }
}

fn recover_options(context: &Context, installation: &Installation) -> Result<Options, Failure> {
    let parsed = &context.parsed;
    let options = plan_options(
        context,
        options_with_backups(context, installation, goal(parsed)?),
    );
    let mut purpose = None;
    if parsed.given("as") {
        let invalid = || Failure::bad_args("--as must be 'copy' or 'replacement'");
        purpose = Some(parse_purpose(parsed.text("as")).ok_or_else(invalid)?);
    }
    Ok(Options {
        purpose,
        backup_target: options.backup_target.filter(|_| !parsed.is("no-backup")),
        backup_cluster: parsed
            .given(CLUSTER_ID.name)
            .then(|| parsed.text(CLUSTER_ID.name).to_owned()),
        ..options
    })
}

/// Parses the value of `--as`, or the answer to the same question.
fn parse_purpose(word: &str) -> Option<Purpose> {
    match word {
        "copy" => Some(Purpose::Copy),
        "replacement" => Some(Purpose::Replacement),
        _ => None,
    }
}

/// Where the flags say that the data should come from. Fails if they contradict each other.
fn goal(parsed: &Parsed) -> Result<Goal, Failure> {
    let given = |name| parsed.given(name).then(|| parsed.text(name));
    let goals = [
        moment::parse(parsed)?.map(Goal::Moment),
        given("from").map(|name| Goal::Backup(name.to_owned())),
        given("snapshot").map(|path| Goal::Snapshot(path.into())),
    ];
    let mut goals = goals.into_iter().flatten();
    match (goals.next(), goals.next()) {
        (Some(Goal::Moment(_) | Goal::Backup(_)), _) if parsed.is("no-backup") => Err(Failure::bad_args(
            "a moment or --from needs the backup target, so it cannot be combined with --no-backup",
        )),
        (goal, None) => Ok(goal.unwrap_or(Goal::Newest)),
        _ => Err(Failure::bad_args(
            "give only one of a moment, --from and --snapshot",
        )),
    }
}
