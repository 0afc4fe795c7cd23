//! `cargo xtask faults` injects faults into the leader of a Mainstay cluster and of an etcd cluster, and prints the
//! measurements for docs/contributing/verification.md. Durations depend on the machine, so they are reported but never
//! asserted.

#![allow(clippy::print_stdout)] // A command-line tool prints.

mod fault;
mod report;

use std::net::TcpStream;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use conformance::checking_client::CheckingClient;
use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, http};

use fault::{FAULTS, Fault};
use report::Outcome;

/// How long each fault lasts. This exceeds the timeouts of members and clients, so that we see their timeout errors.
const FAULT_DURATION: Duration = Duration::from_secs(15);
const OURS: Program = Program::Mainstay("3.7");
const PROGRAMS: [(&str, Program); 2] = [("Mainstay", OURS), ("etcd", Program::Etcd("3.7"))];

fn main() -> ExitCode {
    let wanted: Vec<String> = std::env::args().skip(1).collect();
    let names = FAULTS.map(|(name, _)| name);
    if let Some(unknown) = wanted.iter().find(|name| !names.contains(&name.as_str())) {
        eprintln!("{unknown:?} is not one of the faults: {}", names.join(" "));
        return ExitCode::FAILURE;
    }
    let (harness, mut code, mut messages) = (&Harness::find(), ExitCode::SUCCESS, Vec::new());
    println!("{}", report::FIGURES_HEAD);
    for (name, fault) in FAULTS {
        if !wanted.is_empty() && !wanted.iter().any(|wanted| wanted == name) {
            continue;
        }
        // Both clusters run at the same time, so other load on the machine affects both.
        let outcomes = thread::scope(|scope| {
            let runs = PROGRAMS.map(|(_, program)| scope.spawn(move || run(harness, name, fault, program)));
            runs.map(|run| run.join().ok())
        });
        for ((label, program), outcome) in PROGRAMS.into_iter().zip(outcomes) {
            let Some(outcome) = outcome else {
                println!("| `{name}` | {label} | failed: see above |");
                if program == OURS {
                    code = ExitCode::FAILURE;
                }
                continue;
            };
            println!("| `{name}` | {label} | {} |", outcome.figures());
            messages.push(format!("| `{name}` | {label} | {} |", outcome.messages()));
        }
    }
    println!("\n{}\n{}", report::MESSAGES_HEAD, messages.join("\n"));
    code
}

/// Injects the fault into member 0, the leader. Panics on a wrong response, or if a member doesn't accept writes once
/// the fault has ended.
fn run(harness: &Harness, name: &str, fault: Fault, program: Program) -> Outcome {
    let mut cluster = Cluster::new(harness, name, &[program; 3], &[]);
    let (flags, _log_reader) = fault.prepare(&cluster.members[0]);
    cluster.spawn(0, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    (1..3).for_each(|at| cluster.spawn(at, &[]));
    (0..3).for_each(|at| cluster.wait(at));
    cluster.make_leader(0);
    let (id, pid) = (cluster.id(0), cluster.server(0).id());
    let endpoints = [0, 1, 2].map(|at| cluster.endpoint(at));
    let mut client = CheckingClient::start(harness, "endurance", &endpoints, &["-pause=100ms"]);
    client.wait(20);

    let (log_start, cpu_start) = (cluster.server(0).log().len(), cpu_seconds(pid));
    client.probes();
    let injection = fault.inject(harness, &cluster.members[0], pid);
    if let Fault::Clock { hours } = fault {
        assert_eq!(clock_offset_hours(&cluster.members[0]), hours);
        assert_eq!(clock_offset_hours(&cluster.members[1]), 0);
    }
    // A member that is out of descriptors cannot accept this connection. The CPU time shows whether it retries in a
    // busy loop.
    let waiting = TcpStream::connect(("127.0.0.1", cluster.members[0].client_port()));
    thread::sleep(FAULT_DURATION);
    let mut outcome = Outcome {
        probes: client.probes(),
        cpu_seconds: cpu_seconds(pid) - cpu_start,
        log: cluster.server(0).log().split_off(log_start),
        has_exited: cluster.server(0).ended().is_some(),
        leads: cluster
            .status(1)
            .is_some_and(|status| status["leader"].as_u64() == u64::from_str_radix(&id, 16).ok()),
    };
    drop((injection, waiting));

    if let Some(status) = cluster.server(0).ended() {
        if program == OURS {
            assert_eq!(status.code(), Some(1));
            assert_names_file(fault, &cluster.server(0).log(), &cluster.members[0]);
        }
        cluster.spawn(0, &[]);
    }
    cluster.wait(0);
    client.wait(20);
    client.end();
    if let Fault::Stopped = fault {
        outcome.log = cluster.server(0).log().split_off(log_start);
    }
    if program == OURS {
        cluster.end();
    }
    outcome
}

fn assert_names_file(fault: Fault, log: &str, member: &Member) {
    let Fault::Disk(files, ..) = fault else {
        panic!("the member has exited: {log}");
    };
    let fatal = log
        .lines()
        .find(|line| line.contains(r#""level":"fatal""#))
        .unwrap_or_default();
    let is_named = files
        .of(member)
        .iter()
        .any(|path| fatal.contains(&*path.to_string_lossy()));
    assert!(is_named, "the error names no file: {log}");
}

/// How many hours a member's clock is ahead of ours, judging by the `Date` header of its HTTP response.
fn clock_offset_hours(member: &Member) -> i64 {
    let request = "GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let response = http(member.client_port(), request).expect("a response");
    let date = response
        .lines()
        .find_map(|line| httpdate::parse_http_date(line.split_once(": ")?.1).ok());
    let hours = |span: Duration| (span.as_secs_f64() / 3600.0).round() as i64;
    let ahead = date.expect("a date").duration_since(SystemTime::now());
    ahead.map_or_else(|behind| -hours(behind.duration()), hours)
}

/// The CPU time that a process has used, in seconds. `/proc/PID/stat` has the user and system time in fields 14 and 15,
/// in hundredths of a second.
fn cpu_seconds(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.split(' ')
        .skip(13)
        .take(2)
        .flat_map(str::parse::<f64>)
        .sum::<f64>()
        / 100.0
}
