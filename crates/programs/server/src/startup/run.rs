//! Runs the server as a process, from the command line to the exit code.
//!
//! This module loads the settings, sets up logging and signal handling, keeps systemd informed, and waits for events
//! from the `Server`. Its log lines and exit codes follow etcd's, because scripts depend on them. When a person starts
//! `mainstay` in a terminal, it prints a short greeting and only warnings instead.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use api::version::ReleaseLine;
use config::{Config, ConfigError, Loaded, Notice, Sources, Url};
use disk::RealDisk;
use listener::descriptors::{self, RESERVED};
use logging::{Level, Log, Style};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::low_level::emulate_default_handler;

use crate::background::auto_cluster::{self, Restart};
use crate::background::repair;
use crate::driver::Event;
use crate::requests::front_thread::stopping::STOP_GRACE;
use crate::startup::bootstrap::StartError;
use crate::startup::server::{Server, texts};

/// How often we send systemd a status update while the member isn't ready.
const START_REPORT: Duration = Duration::from_secs(5);

/// How often a learner checks whether it has been promoted, so that it can tell systemd.
const PROMOTION_POLL: Duration = Duration::from_millis(250);

/// How long a process that has started again for a repair keeps its ports closed. The other members take a closed port as
/// the sign that their leader is gone, and elect another without waiting for a timeout.
const CLOSED_AFTER_DAMAGE: Duration = Duration::from_millis(200);

/// What a debug build says when it starts, so that nobody measures or deploys it by accident.
const NOT_OPTIMIZED: &str =
    "This build isn't optimized. For benchmarks or real use, build with `cargo build --release`.";

/// The hint for a port that is in use.
const SECOND_SERVER: &str = "
To run another server on this machine:

  mainstay --data-dir=second.etcd \\
    --listen-client-urls=http://localhost:12379 --advertise-client-urls=http://localhost:12379 \\
    --listen-peer-urls=http://localhost:12380 --initial-advertise-peer-urls=http://localhost:12380 \\
    --initial-cluster=default=http://localhost:12380
";

/// Runs a server until a signal or a fatal error ends it. `args` does not contain the program's name.
pub fn run(program: &str, args: &[String], env: &[(String, String)]) -> ExitCode {
    let mut notices = Vec::new();
    let sources = Sources {
        args,
        env,
        read_file: &|path| std::fs::read_to_string(path),
        default_host: &doctor_host::default_host,
    };
    let list = |dir: &std::path::Path| {
        let entries = std::fs::read_dir(dir)?;
        entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    };
    let mut config = match config::load_to_start(&sources, &list, &mut notices) {
        Ok(Loaded::Run(config)) => *config,
        Ok(Loaded::Print(text)) => {
            let text = match is_etcd(program) {
                true => text,
                false => text.replace("\n  etcd ", "\n  mainstay server "),
            };
            let _ = std::io::stdout().write_all(text.as_bytes());
            return ExitCode::SUCCESS;
        }
        Err(error) => return refuse(&error, program, args, &notices),
    };
    if let Some(path) = &config.config_file {
        repair::remember_config_file(path);
    }
    if is_interactive(program, &config) {
        (config.log.style, config.log.level) = (Style::Short, Level::Warn);
    }
    let log = match failpoint::start(env).and_then(|()| Log::start(&config.log)) {
        Ok(log) => log,
        Err(error) => {
            let error = ConfigError::Invalid(error);
            return refuse(&error, program, args, &notices);
        }
    };
    write_notices(&log, &notices);
    log.info("Running: ")
        .list("args", without_passwords(program, args))
        .emit();
    if cfg!(debug_assertions) {
        log.info(NOT_OPTIMIZED).emit();
    }
    for name in &config.doctor_ignore {
        // An unknown name is only a warning, because it may refer to a check in a newer version.
        if doctor::CHECKS.iter().all(|check| check.name != name) {
            log.warn("--doctor-ignore names an unknown check; 'mainstay doctor --explain=all' lists them")
                .text("check", name)
                .emit();
        }
    }
    report_panics(&log);
    descriptors::raise_limit();
    let code = serve(program, config, &log);
    log.flush();
    code
}

/// Whether the server was started in a terminal as `mainstay`, without any logging flags. It then prints a greeting
/// with its address, and logs only warnings and errors, in a short format.
fn is_interactive(program: &str, config: &Config) -> bool {
    is_for_a_person(program) && !config.log_is_given
}

fn is_for_a_person(program: &str) -> bool {
    !program.ends_with("etcd") && std::io::stderr().is_terminal()
}

/// The text shown in a terminal once the server accepts clients. The example command repeats `program` as the user
/// typed it, because the binary may not be on the `PATH`.
fn greeting(program: &str, config: &Config, line: ReleaseLine) -> String {
    let clients = texts(&config.listen_client_urls).join(", ");
    let is_local = |url: &Url| url.host() == "localhost" || url.host().starts_with("127.");
    let reach = match config.listen_client_urls.iter().all(is_local) {
        true => " (only from this machine)",
        false => "",
    };
    let version = env!("CARGO_PKG_VERSION");
    let release = line.release();
    let data = config.data_dir.display();
    let endpoints = match config.listen_client_urls.iter().any(|url| url.port() == "2379") {
        true => String::new(),
        false => format!("--endpoints={} ", clients.replace(", ", ",")),
    };
    let console = console_url(config).map_or(String::new(), |url| format!("  console  {url}\n"));
    let build = match cfg!(debug_assertions) {
        true => format!("{NOT_OPTIMIZED}\n"),
        false => String::new(),
    };
    format!(
        "Mainstay {version}, compatible with etcd {release}\n{build}\n\
         \x20 clients  {clients}{reach}\n\
         {console}\
         \x20 data     {data}\n\
         \x20 try      {program} {endpoints}put greeting hello\n\n\
         Ctrl-C stops the server. Warnings appear here, and --log-format=console shows the whole log.\n"
    )
}

/// The address at which a browser on this machine can open the console. `None` if no TCP port serves the console.
fn console_url(config: &Config) -> Option<String> {
    let urls = match &config.listen_client_http_urls[..] {
        _ if config.console.mode == config::ConsoleMode::Off => return None,
        [] => &config.listen_client_urls[..],
        urls if config.enable_grpc_gateway => urls,
        _ => return None,
    };
    let url = urls.iter().find(|url| url.scheme().name().starts_with("http"))?;
    let address = match url.host() {
        "" | "0.0.0.0" | "::" | "[::]" => format!("localhost:{}", url.port()),
        _ => url.address().to_owned(),
    };
    Some(format!("{}://{address}/console/", url.scheme().name()))
}

/// Logs the notices that were collected while the settings were read.
pub fn write_notices(log: &Log, notices: &[Notice]) {
    for notice in notices {
        let mut line = log.line(notice.level, &notice.text);
        for (key, value) in &notice.fields {
            line = line.text(key, value);
        }
        line.emit();
    }
}

/// Installs a panic hook that writes the panic to the server log and ends the process. A debug build would otherwise
/// lose only the thread that has panicked, and go on with a broken invariant.
fn report_panics(log: &Log) {
    let log = log.clone();
    std::panic::set_hook(Box::new(move |panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        log.fatal("an internal invariant of the server is broken; please report this")
            .text("place", place)
            .show("error", panic)
            .emit();
        log.flush();
        std::process::abort();
    }));
}

/// Whether the program runs under etcd's name.
fn is_etcd(program: &str) -> bool {
    program.ends_with("etcd")
}

/// Reports invalid settings in the same format as etcd, and returns the exit code.
fn refuse(error: &ConfigError, program: &str, args: &[String], notices: &[Notice]) -> ExitCode {
    if let ConfigError::Usage(text) = error {
        let usage = match is_etcd(program) {
            true => config::USAGE,
            false => "'mainstay server --help' lists all flags.",
        };
        let _ = std::io::stderr().write_all(format!("{text}\n{usage}\n").as_bytes());
        return ExitCode::from(2);
    }
    if is_for_a_person(program) {
        let _ = std::io::stderr().write_all(format!("error: {error}\n").as_bytes());
        return ExitCode::FAILURE;
    }
    let Ok(log) = Log::early() else {
        return ExitCode::FAILURE;
    };
    write_notices(&log, notices);
    if let ConfigError::Shadowed(variable) = error {
        log.fatal(&error.to_string())
            .text("environment-variable", variable)
            .emit();
    } else {
        log.info("Running: ")
            .list("args", without_passwords(program, args))
            .emit();
        log.warn("failed to verify flags").error(error).emit();
    }
    log.flush();
    ExitCode::FAILURE
}

/// The command line with all passwords hidden.
fn without_passwords(program: &str, args: &[String]) -> Vec<String> {
    config::shown_arguments(std::iter::once(program.to_owned()).chain(args.iter().cloned()))
}

fn serve(program: &str, mut config: Config, log: &Log) -> ExitCode {
    let is_interactive = is_interactive(program, &config);
    let given = is_interactive.then(|| config.clone());
    let name = config.name.clone();
    let data_dir = config.data_dir.display().to_string();
    let peers = texts(&config.initial_advertise_peer_urls);
    let clients = texts(&config.advertise_client_urls);
    let discovery = config.discovery.clone();
    let has_peers = config.journal.is_none();
    let auto_settings = config.auto_cluster.clone();
    let is_listed = || {
        auto_settings
            .as_ref()
            .is_some_and(|settings| auto_cluster::is_listed(&name, settings))
    };
    let list_may_change = auto_settings
        .as_ref()
        .is_some_and(|settings| !settings.file.is_empty());
    let expects_promotion = config.join.auto_promote || auto_settings.is_some();
    let stop_timeout = STOP_GRACE + 2 * Duration::from_millis(config.election_ms);
    let (sender, events) = channel();
    let signals = Signals::default();
    if let Err(error) = watch_signals(sender.clone(), &signals, log) {
        log.fatal("failed to watch for signals").error(error).emit();
        return ExitCode::FAILURE;
    }
    // A new process wouldn't know of a signal that is still waiting in our queue.
    let restart = |why, log: &Log| {
        signals.started.store(false, Ordering::SeqCst);
        match signals.received.load(Ordering::SeqCst) {
            0 => auto_cluster::restart(why, log),
            signal => end_by(signal as i32, log),
        }
    };
    if auto_cluster::inherited_damage().is_some() {
        // The operator has asked for one new cluster, which may have grown since. Forcing it again would split it.
        config.force_new_cluster = false;
        std::thread::sleep(CLOSED_AFTER_DAMAGE);
    }
    let server = match Server::start(config, log.clone(), RealDisk::shared(), sender.clone(), events) {
        Ok(server) => server,
        Err(StartError::Member(member::Error::Removed(_))) if is_listed() || list_may_change => {
            return restart(Restart::Removed, log);
        }
        Err(StartError::Changed(what)) => {
            log.info("starting again").text("reason", what).emit();
            return restart(Restart::Changed, log);
        }
        Err(StartError::Descriptors(error)) => {
            log.fatal(&error.to_string())
                .num("limit", error.limit)
                .num("recommended-limit", RESERVED)
                .emit();
            return ExitCode::FAILURE;
        }
        Err(error @ StartError::Discovery(_)) => {
            log.warn("failed to bootstrap; discovery token was already used")
                .text("discovery-token", &discovery.token)
                .list(
                    "discovery-endpoints",
                    discovery
                        .endpoints
                        .iter()
                        .map(|url| config::without_credentials(url))
                        .collect::<Vec<_>>(),
                )
                .error(&error)
                .emit();
            log.warn("do not reuse discovery token; generate a new one to bootstrap a cluster")
                .emit();
            return ExitCode::FAILURE;
        }
        Err(error) if is_for_a_person(program) => {
            log.fatal(&error.to_string()).emit();
            log.flush();
            if is_interactive && has_peers && matches!(error, StartError::Listen(_)) {
                let _ = std::io::stderr().write_all(SECOND_SERVER.as_bytes());
            }
            return ExitCode::FAILURE;
        }
        Err(error) if !has_peers => {
            log.fatal("can't start on the journal").error(&error).emit();
            return ExitCode::FAILURE;
        }
        Err(error) => {
            // etcd logs all other start errors as "discovery failed", and scripts search for that text
            // (etcdmain/etcd.go).
            log.fatal("discovery failed").error(&error).emit();
            return ExitCode::FAILURE;
        }
    };
    signals.started.store(true, Ordering::SeqCst);
    let mut is_waiting = true;
    let mut has_waited = false;
    let signal = loop {
        let event = match is_waiting {
            true => server.next_event_within(START_REPORT),
            false => Some(server.next_event()),
        };
        let Some(event) = event else {
            let status = format!("waiting: {}", server.why_not_ready());
            logging::notify_systemd_status(&status, Some(10 * START_REPORT));
            if given.is_some() && !has_waited {
                let hint = if has_peers {
                    " A new cluster needs most of its members."
                } else {
                    ""
                };
                let text = format!("{status}.{hint}\n");
                let _ = std::io::stderr().write_all(text.as_bytes());
            }
            has_waited = true;
            continue;
        };
        is_waiting &= !matches!(event, Event::Ready);
        if has_waited && matches!(event, Event::Ready) {
            has_waited = false;
            logging::notify_systemd_status("serving clients", None);
        }
        match event {
            Event::Ready => {
                log.info("ready to serve client requests").emit();
                if let Some(config) = &given {
                    let _ = std::io::stderr()
                        .write_all(greeting(program, config, server.release_line()).as_bytes());
                }
                server.accept_clients();
                match expects_promotion && server.common.shared.awaits_promotion() {
                    true => notify_once_promoted(server.common.shared.clone(), log),
                    false => logging::notify_systemd(log),
                }
            }
            // A halt of the journal also reports this, long after the member was ready.
            Event::Readable if !is_waiting => {}
            // The member has already said why it serves no data.
            Event::Readable if server.common.shared.is_sidelined() => server.accept_clients(),
            Event::Readable => {
                log.warn("not ready yet, but serving status requests and health checks; serializable reads and snapshots need --serve-before-ready")
                    .text("reason", server.why_not_ready())
                    .emit();
                // We don't tell systemd that we are ready yet, so that a rolling restart doesn't move on to the next
                // member.
                server.accept_clients();
            }
            Event::Signal(signal) => break signal,
            Event::Fatal(fatal) => {
                let Some(damage) = server.damage().filter(|_| server.may_repair_at_once()) else {
                    return fail(log, &fatal);
                };
                log.error("the data file is damaged; stopping to repair it")
                    .text("what", &fatal.what)
                    .error(&damage)
                    .emit();
                return restart(Restart::Damaged(damage), log);
            }
            Event::Damaged => {
                let backups = server.repair_backups.clone();
                let must_rest = server.has_restarted_in_vain();
                repair::begin(&server.common, backups, must_rest, sender.clone(), log);
            }
            Event::MayRepair => {
                // A snapshot may have replaced the file meanwhile.
                let Some(damage) = server.damage() else { continue };
                log.warn("stopping to repair the data file").emit();
                drop(server.stop(stop_timeout));
                return restart(Restart::Damaged(damage), log);
            }
            Event::Removed => server.dismiss_clients(),
            Event::Stopped => {
                server.finish_uploads();
                if is_listed() {
                    return restart(Restart::Removed, log);
                }
                log.info("the member has left the cluster; exiting").emit();
                return ExitCode::SUCCESS;
            }
            Event::Drained => {}
        }
    };
    let name_of = if signal == SIGINT {
        "interrupt"
    } else {
        "terminated"
    };
    log.info("received signal; shutting down")
        .text("signal", name_of)
        .emit();
    let closing = |text: &str| {
        log.info(text)
            .text("name", &name)
            .text("data-dir", &data_dir)
            .list("advertise-peer-urls", &peers)
            .list("advertise-client-urls", &clients)
            .emit();
    };
    closing("closing etcd server");
    if let Err(fatal) = server.stop(stop_timeout) {
        return fail(log, &fatal);
    }
    closing("closed etcd server");
    end_by(signal, log)
}

/// A script stops the next member as soon as systemd has heard from us, and the quorum may then need our vote.
fn notify_once_promoted(shared: Arc<member::Shared>, log: &Log) {
    let thread_log = log.clone();
    let wait = move || {
        while shared.awaits_promotion() {
            logging::notify_systemd_status("waiting: it has no vote yet", Some(10 * START_REPORT));
            std::thread::sleep(PROMOTION_POLL);
        }
        logging::notify_systemd_status("serving clients", None);
        logging::notify_systemd(&thread_log);
    };
    if std::thread::Builder::new().spawn(wait).is_err() {
        logging::notify_systemd(log);
    }
}

fn end_by(signal: i32, log: &Log) -> ExitCode {
    log.flush();
    if std::process::id() == 1 {
        // We normally exit by re-raising the signal. The kernel ignores that for PID 1, for example in a container, so
        // we return an exit code instead.
        return ExitCode::SUCCESS;
    }
    let _ = emulate_default_handler(signal);
    ExitCode::FAILURE
}

fn fail(log: &Log, fatal: &member::Fatal) -> ExitCode {
    log.fatal("the member cannot go on; nothing more is acknowledged")
        .text("what", &fatal.what)
        .text("error", &fatal.reason)
        .emit();
    log.flush();
    ExitCode::FAILURE
}

#[derive(Default)]
struct Signals {
    /// Whether there is a server to shut down gracefully.
    started: Arc<AtomicBool>,
    /// The last signal, or 0.
    received: Arc<AtomicUsize>,
}

/// Handles SIGTERM and SIGINT. The first signal starts a graceful shutdown, and a second one exits at once. During
/// startup even the first signal exits at once, because startup can wait indefinitely for a lock or a quorum, and no
/// write has been acknowledged yet.
fn watch_signals(events: Sender<Event>, state: &Signals, log: &Log) -> std::io::Result<()> {
    // Register the iterator before the flags. Once a signal has a handler, it no longer ends the process, and setting a
    // flag doesn't either. In the other order, a signal that arrived between the two steps would be lost.
    let mut signals = signal_hook::iterator::Signals::new([SIGTERM, SIGINT])?;
    for signal in [SIGTERM, SIGINT] {
        signal_hook::flag::register_usize(signal, state.received.clone(), signal as usize)?;
    }
    let log = log.clone();
    let started = state.started.clone();
    std::thread::Builder::new().name("signal".into()).spawn(move || {
        let mut first = true;
        for signal in signals.forever() {
            let has_started = started.load(Ordering::SeqCst);
            if std::mem::take(&mut first) && has_started {
                let _ = events.send(Event::Signal(signal));
                continue;
            }
            log.warn(match has_started {
                true => "received a second signal; exiting at once",
                false => "received a signal before the server had started; exiting at once",
            })
            .emit();
            log.flush();
            if std::process::id() == 1 {
                std::process::exit(1);
            }
            let _ = emulate_default_handler(signal);
        }
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_names_the_address_and_who_can_reach_it() {
        let greeting = |args: &[&str]| {
            let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
            let sources = Sources {
                args: &args,
                env: &[],
                read_file: &|_| Err(std::io::ErrorKind::NotFound.into()),
                default_host: &|| None,
            };
            match config::load(&sources, &mut Vec::new()) {
                Ok(Loaded::Run(config)) => super::greeting("./mainstay", &config, ReleaseLine::V3_6),
                other => panic!("these settings run a server: {other:?}"),
            }
        };
        let usual = greeting(&[]);
        assert!(usual.contains("compatible with etcd 3.6."), "{usual}");
        assert!(
            usual.contains("http://localhost:2379 (only from this machine)\n"),
            "{usual}"
        );
        assert!(usual.contains("default.etcd\n"), "{usual}");
        assert!(usual.contains("./mainstay put greeting hello\n"), "{usual}");
        let open = greeting(&[
            "--listen-client-urls=http://0.0.0.0:1",
            "--advertise-client-urls=http://a:1",
        ]);
        assert!(open.contains("http://0.0.0.0:1\n"), "{open}");
        for (flag, console) in [
            ("--name=a", Some("http://localhost:2379/console/")),
            (
                "--listen-client-http-urls=http://0.0.0.0:1",
                Some("http://localhost:1/console/"),
            ),
            (
                "--listen-client-http-urls=http://[::1]:1",
                Some("http://[::1]:1/console/"),
            ),
            ("--console=off", None),
        ] {
            let text = greeting(&[flag]);
            let found = text.lines().find_map(|line| line.strip_prefix("  console  "));
            assert_eq!(found, console, "{flag}");
        }
    }

    #[test]
    fn passwords_are_hidden_in_the_logged_command_line() {
        let args = [
            "--name=a",
            "--discovery-password=x=y",
            "--discovery-password",
            "z",
            "--force-new-cluster",
        ];
        let expected = [
            "etcd",
            "--name=a",
            "--discovery-password=********",
            "--discovery-password",
            "********",
            "--force-new-cluster",
        ];
        assert_eq!(without_passwords("etcd", &args.map(str::to_owned)), expected);
    }
}
