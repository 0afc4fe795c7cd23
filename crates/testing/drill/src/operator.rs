//! The trusting operator, who pastes the commands that Mainstay prints and confirms whatever `recover` asks.

use std::collections::{BTreeSet, VecDeque};

use conformance::Server;
use serde_json::Value;

use crate::service::is_healthy;
use crate::world::{World, count};

const PREVIEW: &str = " --dry-run";

/// The snapshot that the operator has saved.
pub const SNAPSHOT: &str = "$TMPDIR/snapshot.db";

const COMMANDS_MAX: usize = 8;

/// How the commands that we run begin. Others, such as `rm` or `sysctl`, could affect the real machine.
const PROGRAMS: [&str; 6] = [
    "mkdir -p ",
    "systemctl ",
    "mainstay ",
    "etcdctl ",
    "etcdutl ",
    "ETCDCTL_ENDPOINTS=",
];

/// Runs the commands in `advice` on a machine, then the commands that those print, and so on.
pub fn follow(world: &mut World, at: usize, advice: &str) {
    let (mut queue, mut done) = (VecDeque::from(commands_in(advice)), BTreeSet::new());
    while done.len() < COMMANDS_MAX
        && let Some(line) = queue.pop_front()
    {
        // Giving up writes is advice for an operator who knows that they are gone, as the one in `repair.rs` does.
        if !done.insert(line.clone()) || line.contains("--discard-writes journal.db") {
            continue;
        }
        // The drill stands in for systemd. It doesn't stop members on advice, because `recover` below does that.
        if let Some(rest) = line.strip_prefix("systemctl ") {
            if rest.starts_with("restart") {
                world.machines[at].kill();
            }
            if rest.contains("start") {
                world.start(at);
            }
            continue;
        }
        if line.contains("unfence") {
            // There may be one such command for each side of a split, and the operator prefers this machine's side.
            let is_here =
                |other: &&String| other.contains("unfence") && other.contains(&world.machines[at].address);
            let line = queue.iter().find(is_here).unwrap_or(&line);
            paste(world, at, line);
            return;
        }
        let output = match is_offline(&line) {
            true => recover(world, at, &line.replace(PREVIEW, "")),
            false => Some(paste(world, at, &line).1),
        };
        let Some(output) = output else { return };
        queue.extend(commands_in(&output));
    }
}

/// The latest warnings and errors in the member's log, the newest first.
pub fn complaints(world: &World, at: usize) -> String {
    let log = world.machines[at]
        .server
        .as_ref()
        .map(Server::log)
        .unwrap_or_default();
    let lines = log
        .lines()
        .rev()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let lines = Vec::from_iter(lines.filter(|line| line["level"] != "info").take(20));
    let fields = lines
        .iter()
        .filter_map(Value::as_object)
        .flat_map(|line| line.values());
    Vec::from_iter(fields.filter_map(Value::as_str)).join("\n")
}

/// Stops the member, runs `recover`, `rejoin` or `repair`, and starts the member again. Returns the output if the command refuses.
pub fn recover(world: &mut World, at: usize, line: &str) -> Option<String> {
    world.machines[at].kill();
    let (mut is_done, mut output) = paste(world, at, &confirmed(world, at, line));
    // The dry run was refused, but the obstacle has gone since. A person would simply answer the question.
    if !is_done && output.contains("To confirm, type") {
        (is_done, output) = paste(world, at, &confirmed(world, at, line));
    }
    if is_done && !line.starts_with("mainstay repair") {
        world.doubt(at);
        world.machines[at].is_recovered = true;
        world.is_replaced |= !line.contains("rejoin") && !world.machines[at].is_outsider();
    }
    let join = output
        .split_once("ETCD_JOIN=")
        .or(output.split_once("change --join to "));
    if is_done && let Some((_, rest)) = join {
        world.machines[at].join = rest.split([' ', '\n', '\'', '"', '\\']).next().map(str::to_owned);
    }
    if let Some((_, steps)) = output
        .split_once("If this member runs etcd")
        .filter(|_| world.is_etcd(at))
    {
        // `member replace` would wait for the member, which only starts below.
        for step in steps.lines().skip(2) {
            let line = format!("timeout 8 env {step}");
            let (_, mut settings) = world.run(at, &line);
            // The operator knows that this machine's data is gone, and removes no member for any other reason.
            let may_remove = settings.contains("If the learner has lost its data");
            let is_wanted =
                |it: &&String| it.contains("member update") || may_remove && it.contains("member remove");
            if let Some(first) = commands_in(&settings).iter().find(is_wanted) {
                settings = world.run(at, &format!("{first}; {line}")).1;
            }
            take_member_list(world, at, &settings);
        }
    }
    world.start(at);
    (!is_done).then_some(output)
}

/// Restores a cluster that is meant as a copy. The operator says so if the plan asks.
pub fn restore_copy(world: &mut World, at: usize, line: &str) {
    let (_, plan) = world.run(at, &format!("{line}{PREVIEW}"));
    let intention = if plan.contains("--as=copy") {
        " --as=copy"
    } else {
        ""
    };
    recover(world, at, &format!("{line}{intention}"));
}

/// Gives a member of etcd the `ETCD_INITIAL_CLUSTER` that a command has printed.
pub fn take_member_list(world: &mut World, at: usize, output: &str) {
    if let Some((_, list)) = output
        .split_once("ETCD_INITIAL_CLUSTER=")
        .filter(|_| world.is_etcd(at))
    {
        let urls = list.lines().next().unwrap_or_default().split("http://").skip(1);
        world.machines[at].list = urls
            .filter_map(|url| Some(url.split_once(".test")?.0.to_owned()))
            .collect();
    }
}

/// Stops all members, kills `recover` soon after it has begun to change the data directory, and starts them again.
pub fn interrupt_recover(world: &mut World, at: usize) {
    let running = Vec::from_iter(world.all().filter(|at| world.machines[*at].is_running()));
    running.iter().for_each(|at| world.machines[*at].kill());
    let (line, delay) = (confirmed(world, at, "mainstay recover"), fastrand::f32() / 10.0);
    let watch = "while kill -0 $! && [ \"$(ls -A ../data)\" = \"$files\" ]; do sleep 0.01; done";
    world.run(
        at,
        &format!("files=$(ls -A ../data); {line} & {watch}; sleep {delay}; kill -9 $!"),
    );
    // The command may have been quicker than the signal.
    world.doubt(at);
    (world.machines[at].is_recovered, world.is_replaced) = (true, true);
    running.into_iter().for_each(|at| world.start(at));
}

/// Whether a command needs the member on its machine to be stopped.
pub fn is_offline(line: &str) -> bool {
    ["recover", "rejoin", "repair"]
        .iter()
        .any(|name| line.starts_with(&format!("mainstay {name}")))
}

/// Adds the flags that confirm the plan of such a command. If asked, the operator wants a replacement wherever one is possible.
pub fn confirmed(world: &World, at: usize, line: &str) -> String {
    // A repair has no plan to confirm.
    if line.starts_with("mainstay repair") {
        return line.to_owned();
    }
    let (own, settings) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
    let (_, plan) = world.run(at, &format!("{own}{PREVIEW}{settings}"));
    let purpose = match plan.contains("needs --as=replacement and --cluster-id") {
        true => " --as=copy",
        false => "",
    };
    let mut lines = plan.lines();
    let flags = lines.find_map(|line| line.strip_prefix("A script confirms this by"));
    format!("{own}{purpose}{}{settings}", flags.unwrap_or_default())
}

pub fn paste(world: &mut World, at: usize, line: &str) -> (bool, String) {
    let (is_done, output) = world.run(at, line);
    if is_done && (line.contains("unfence") || line.contains("journal import")) {
        (world.is_replaced, world.replacements.may_be_reversed) = (true, true);
    }
    world.is_untouched &= !(is_done && line.contains("journal import"));
    world.has_unfinished_import |= !is_done && output.contains("Sealing the old journal");
    // Our advice may give up a member that is in trouble, but never a healthy voter.
    if line.contains("member remove") || line.contains("member replace") {
        let troubled = Vec::from_iter(world.all().filter(|at| !is_healthy(world, *at)));
        troubled
            .into_iter()
            .chain(world.find("r1"))
            .for_each(|at| world.doubt(at));
    }
    let is_name = |word: &&str| word.bytes().all(|byte| byte.is_ascii_lowercase());
    let name = Vec::from_iter(line.split_whitespace().filter(is_name)).join(" ");
    count(
        if is_done {
            "commands with exit code 0"
        } else {
            "commands with other exit codes"
        },
        &name,
    );
    (is_done, output)
}

/// Finds the commands that are quoted, or that fill the rest of a line after a prompt or a colon.
pub fn commands_in(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (opening, closing) in [("$ ", '\n'), (": ", '\n'), ("\n", '\n'), ("'", '\''), ("`", '`')] {
        let rests = text
            .match_indices(opening)
            .map(|(at, _)| text[at + opening.len()..].trim_start());
        let commands = rests.filter(|rest| PROGRAMS.iter().any(|program| rest.starts_with(program)));
        let commands = commands.filter_map(|rest| rest.split([closing, '#']).next());
        // A quoted command may have been wrapped.
        found.extend(commands.map(|command| Vec::from_iter(command.split_whitespace()).join(" ")));
    }
    found.retain(|command| !command.contains([';', '&', '|', '>', '`', '$']) && !command.contains("--help"));
    found
}
