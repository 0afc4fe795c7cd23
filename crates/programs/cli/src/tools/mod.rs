//! The command tables of `etcdctl` and `etcdutl`, and the dispatch from a command line to the function that runs it.
//! `own` extends the client's table for the name `mainstay`.

mod default_endpoint;
pub(crate) mod own;
#[cfg(test)]
mod tests;

use api::error::USER_NOT_FOUND;

use crate::completion::{self, COMPLETION};
use crate::context::{self, Context};
use crate::ctl::{auth, check, cluster, kv, lease, lock, member, mirror, snapshot, supervise, txn, watch};
use crate::flags::{Command, Flag, Parsed, Tool, command};
use crate::ops::{backup, console, contexts, doctor, journal, list, recover, replace, top, transfer, undo};
use crate::screen::{self, Stream};
use crate::{EXIT_ERROR, Failure, Program, ctl, examples, utl};

pub(crate) static ETCDCTL: Tool = Tool {
    name: "etcdctl",
    about: "Reads, writes and watches keys, and administers a running cluster",
    examples: examples::EXAMPLES,
    synonyms: &[
        ("ls", "get \"\" --prefix --keys-only"),
        ("list", "get \"\" --prefix --keys-only"),
        ("keys", "get \"\" --prefix --keys-only"),
        ("set", "put"),
        ("mk", "put"),
        ("update", "put"),
        ("rm", "del"),
        ("delete", "del"),
        ("remove", "del"),
        ("status", "endpoint status"),
        ("health", "endpoint health"),
    ],
    env_prefix: Some("ETCDCTL"),
    flags_override: false,
    values: &[],
    sibling: &ETCDUTL,
    globals: context::FLAGS,
    commands: &[
        kv::GET,
        kv::PUT,
        kv::DEL,
        txn::TXN,
        kv::COMPACTION,
        watch::WATCH,
        lease::GRANT,
        lease::REVOKE,
        lease::TIME_TO_LIVE,
        lease::LIST,
        lease::KEEP_ALIVE,
        lock::LOCK,
        lock::ELECT,
        cluster::ALARM_LIST,
        cluster::ALARM_DISARM,
        cluster::DEFRAG,
        cluster::HEALTH,
        cluster::STATUS,
        cluster::HASHKV,
        cluster::MOVE_LEADER,
        cluster::DOWNGRADE_VALIDATE,
        cluster::DOWNGRADE_ENABLE,
        cluster::DOWNGRADE_CANCEL,
        member::LIST,
        member::ADD,
        member::REMOVE,
        member::UPDATE,
        member::PROMOTE,
        replace::REPLACE,
        snapshot::SAVE,
        utl::STATUS,
        utl::restore::RESTORE,
        backup::NOW,
        backup::LIST,
        backup::VERIFY,
        backup::PRUNE,
        backup::DELETE,
        backup::SNAPSHOT,
        backup::KEYGEN,
        backup::MARK,
        backup::ACCEPT_LOSS,
        journal::CREATE,
        journal::IMPORT,
        journal::EXPORT,
        journal::STATUS,
        mirror::MAKE_MIRROR,
        auth::ENABLE,
        auth::DISABLE,
        auth::STATUS,
        auth::USER_ADD,
        auth::USER_DELETE,
        auth::USER_GET,
        auth::USER_LIST,
        auth::USER_PASSWD,
        auth::USER_GRANT_ROLE,
        auth::USER_REVOKE_ROLE,
        auth::ROLE_ADD,
        auth::ROLE_DELETE,
        auth::ROLE_GET,
        auth::ROLE_LIST,
        auth::ROLE_GRANT,
        auth::ROLE_REVOKE,
        check::PERF,
        check::DATASCALE,
        console::CONSOLE,
        doctor::DOCTOR,
        doctor::migrate::CHECK,
        top::TOP,
        recover::RECOVER,
        recover::REJOIN,
        recover::REPAIR,
        crate::ops::unfence::UNFENCE,
        COMPLETION,
        OPTIONS,
        VERSION,
    ],
};

pub(crate) static ETCDUTL: Tool = Tool {
    name: "etcdutl",
    about: "Inspects and restores snapshots, and maintains the files of a stopped member",
    examples: examples::UTL_EXAMPLES,
    env_prefix: None,
    synonyms: &[],
    flags_override: false,
    values: &[],
    sibling: &ETCDCTL,
    globals: utl::FLAGS,
    commands: utl::COMMANDS,
};

const VERSION: Command = command(
    &["version"],
    "",
    "Prints the etcdctl version that this tool is compatible with",
);

const OPTIONS: Command = command(&["options"], "", "Lists the options that all commands accept");

/// Whether scripts rely on the exact bytes of a command's output. That goes for the commands that etcd's tools have too,
/// and for `export`.
fn prints_data(command: &Command) -> bool {
    match command.path {
        ["member", "replace"] => false,
        ["export"] => true,
        [first, ..] => [
            "get",
            "put",
            "del",
            "txn",
            "watch",
            "lease",
            "lock",
            "elect",
            "user",
            "role",
            "member",
            "endpoint",
            "defrag",
            "snapshot",
            "alarm",
            "auth",
            "downgrade",
            "move-leader",
        ]
        .contains(first),
        [] => false,
    }
}

/// The flags of all tools.
fn all_flags() -> impl Iterator<Item = &'static Flag> {
    own::MAINSTAY.flags().chain(ETCDUTL.flags())
}

fn parse(tool: &Tool, program: &str, args: &[String]) -> Result<Parsed, Failure> {
    let mut parsed = (tool.parse(program, args)).map_err(|error| own::explain_former(error, args))?;
    parsed.is_declared = |name| all_flags().any(|flag| flag.name == name);
    Ok(parsed)
}

/// Runs one command line of `etcdutl`. `program` is the name that the user typed.
pub(crate) fn run_etcdutl(program: &str, args: &[String]) -> Result<(), Failure> {
    if args.first().is_some_and(|word| word == "bbolt") {
        return Err(Failure::new(EXIT_ERROR, "bbolt no longer exists").with_tip(format!(
"'{program} snapshot status FILE' checks every page. For anything else, use bbolt's own tool (go.etcd.io/bbolt/cmd/bbolt)"
)));
    }
    let parsed = parse(&ETCDUTL, program, args)?;
    if prints_data(&parsed.command) {
        screen::print_data(program == ETCDUTL.name);
    }
    match parsed.command.path {
        ["completion"] => completion::print(ETCDUTL.clap(ETCDUTL.name, true), &parsed.args)
            .map_err(|failure| failure.with_help(program, &parsed.command)),
        ["version"] => {
            ETCDUTL.say_version();
            Ok(())
        }
        _ => utl::execute(program, &parsed),
    }
}

/// Runs one command line of the client.
pub(crate) fn run_client(program: Program, args: &[String]) -> Result<(), Failure> {
    let is_own = program.is_ours();
    let tool = if is_own { &*own::MAINSTAY } else { &ETCDCTL };
    let parsed = parse(tool, program.name(), args)?;
    if program == Program::Mainstay {
        tool.check_values(&parsed)?;
    }
    own::check_empty_values(&parsed)?;
    if prints_data(&parsed.command) {
        screen::print_data(!is_own);
    }
    if let ["context", command] = parsed.command.path {
        return contexts::run(&parsed, command);
    }
    if parsed.command.path == VERSION.path {
        ETCDCTL.say_version();
        return Ok(());
    }
    if parsed.command.path == OPTIONS.path {
        let page = "The following options can be passed to any command:\n\n{options}";
        tool.clap(program.name(), true).help_template(page).print_help()?;
        return Ok(());
    }
    if parsed.command.path == COMPLETION.path {
        return completion::print(ETCDCTL.clap(ETCDCTL.name, true), &parsed.args);
    }
    // These commands belong to etcdutl now, but etcdctl 3.5 had them too, and recovery scripts still rely on that.
    let path = parsed.command.path;
    if matches!(path, ["snapshot", "status" | "restore"])
        || (path == ["defrag"] && !parsed.text("data-dir").is_empty())
    {
        return utl::execute(program.name(), &parsed);
    }
    warn_of_star(program, &parsed);
    run_with_context(program, parsed)
}

/// Runs a command that may connect to a cluster.
fn run_with_context(program: Program, mut parsed: Parsed) -> Result<(), Failure> {
    let context_name = match program.is_ours() {
        true => contexts::apply(&mut parsed)?,
        false => None,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let context = Context::new(program, context_name, parsed)?;
    let context = runtime.block_on(default_endpoint::choose(context))?;
    let done = match context.parsed.command.path {
        ["backup", command] => backup::run(&context, &runtime, command),
        ["journal", command] => journal::run(&context, &runtime, command),
        ["history"] => crate::ops::history::run(&context, &runtime),
        ["undo"] => undo::run(&context, &runtime),
        ["export"] => transfer::export(&context, &runtime),
        ["import"] => transfer::import(&context, &runtime),
        ["recover" | "rejoin" | "repair"] => recover::run(&context, &runtime),
        ["unfence"] => runtime.block_on(crate::ops::unfence::run(&context)),
        _ => runtime.block_on(dispatch(&context)),
    };
    done.map_err(|failure| with_advice(&context, failure))
}

fn with_advice(context: &Context, failure: Failure) -> Failure {
    let command = &context.parsed.command;
    let logs_in_by_certificate = context.identity.is_none() && context.has_certificate();
    if logs_in_by_certificate && failure.is(&USER_NOT_FOUND) && command.path[0] != "user" {
        return failure.with_tip("without --user, the user is the common name of the certificate in --cert");
    }
    failure.with_help(context.program.name(), command)
}

/// Warns an interactive user that a trailing `*` in a key is not a wildcard.
fn warn_of_star(program: Program, parsed: &Parsed) {
    let key = match (parsed.command.path, parsed.args.as_slice()) {
        (["get" | "del" | "watch"], [key]) => key,
        (["role", "grant-permission"], [_, _, key]) => key,
        _ => return,
    };
    if let Some(prefix) = key.strip_suffix('*')
        && Stream::Error.is_terminal()
    {
        note!(
            "{key:?} is one key, because * is an ordinary character. For all keys that begin with {prefix:?}: {program} {} ... {prefix:?} --prefix",
            parsed.command.path.join(" ")
        );
    }
}

/// Whether `elect` runs as our own command instead of etcdctl's.
fn supervises_election(context: &Context) -> bool {
    let parsed = &context.parsed;
    if parsed.is("listen") {
        return false;
    }
    let has_command = parsed
        .separator
        .is_some_and(|at| at > 0 && at < parsed.args.len());
    match context.program {
        Program::Mainstay => true,
        // etcdctl's `elect` takes neither a command nor --ttl, so with those there is no output to match.
        Program::MainstayCtl => has_command || parsed.given("ttl"),
        Program::Etcdctl => false,
    }
}

async fn dispatch(context: &Context) -> Result<(), Failure> {
    let parsed = &context.parsed;
    match parsed.command.path {
        ["status"] => doctor::status::status(context).await,
        ["ls" | "tree"] => list::run(context).await,
        ["put"] if parsed.given("ttl") => ctl::own::put_with_ttl(context).await,
        ["lock"] if context.is_native() => supervise::lock(context).await,
        ["elect"] if supervises_election(context) => supervise::elect(context).await,
        ["get"] => kv::get(context).await,
        ["put"] => kv::put(context).await,
        ["del"] => kv::del(context).await,
        ["txn"] => txn::txn(context).await,
        ["compaction"] => kv::compaction(context).await,
        ["watch"] => watch::watch(context).await,
        ["lease", "grant"] => lease::grant(context).await,
        ["lease", "revoke"] => lease::revoke(context).await,
        ["lease", "timetolive"] => lease::time_to_live(context).await,
        ["lease", "list"] => lease::list(context).await,
        ["lease", "keep-alive"] => lease::keep_alive(context).await,
        ["lock"] => lock::lock(context).await,
        ["elect"] => lock::elect(context).await,
        ["alarm", "list"] => cluster::alarm_list(context).await,
        ["alarm", "disarm"] => cluster::alarm_disarm(context).await,
        ["defrag"] => cluster::defrag(context).await,
        ["endpoint", "health"] => cluster::health(context).await,
        ["endpoint", "status"] => cluster::status(context).await,
        ["endpoint", "hashkv"] => cluster::hashkv(context).await,
        ["move-leader"] => cluster::move_leader(context).await,
        ["downgrade", _] => cluster::downgrade(context).await,
        ["member", "list"] => member::list(context).await,
        ["member", "add"] => member::add(context).await,
        ["member", "remove"] => member::remove(context).await,
        ["member", "update"] => member::update(context).await,
        ["member", "promote"] => member::promote(context).await,
        ["member", "replace"] => replace::replace(context).await,
        ["snapshot", "save"] => snapshot::save(context).await,
        ["make-mirror"] => mirror::make_mirror(context).await,
        ["auth", what] => auth::auth(context, what).await,
        ["user", what] => auth::user(context, what).await,
        ["role", what] => auth::role(context, what).await,
        ["check", "perf"] => check::perf(context).await,
        ["check", "datascale"] => check::datascale(context).await,
        ["console"] => console::console(context).await,
        ["doctor"] => doctor::doctor(context).await,
        ["migrate", "check"] => doctor::migrate::check(context).await,
        ["top"] => top::top(context).await,
        path => Err(Failure::new(EXIT_ERROR, format!("no command {path:?}"))),
    }
}
