//! The end of a story: the faults are over, and an operator who does exactly what `doctor` and the logs say has to arrive
//! at a healthy cluster.
//!
//! Unlike the operator in `operator.rs`, this one reads the words around a command: on which machine to run it, and what
//! to stop first. They take one piece of advice at a time, and never the same one more than twice.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::checks::{passed_members, refusing};
use crate::client::{encode, number, post};
use crate::operator::{self, SNAPSHOT, commands_in, complaints, paste};
use crate::world::{World, count};

/// How long the operator gives the cluster to heal by itself before each step, in rounds of two seconds.
const PATIENCE: usize = 6;
/// How often in a row the operator waits although there is no advice left to take.
const IDLE_MAX: usize = 4;

/// The checks that affect no client, but stand between the operator and a complete cluster.
const FOLLOW_UPS: [&str; 2] = ["learner-ready", "peer-url"];

/// How a piece of advice begins if the steps before it have said to stop all members.
const STOP_ALL: &str = "stop all members; ";

/// What `doctor` puts after a list of members that have to be stopped before a command is run on each of them.
const ONCE_STOPPED: &str = ", once stopped";

/// What `doctor` says about a member that has been added but has never started. There is no command for it.
const START_EMPTY: &str = "Start it with an empty data directory and --initial-cluster-state=existing.";

/// How the command ends that saves a stopped replica's data, after which a voter has to recover from that file.
const SAVE_REPLICA: &str = "--save=replica.db";

/// A command, and the machine on which to run it.
type Advice = (usize, String);

struct Operator<'a> {
    world: &'a mut World,
    /// The machines of the voters and the replica.
    members: Vec<usize>,
    taken: BTreeMap<Advice, usize>,
}

/// Returns the last thing that `status` has said if the cluster doesn't become healthy.
pub fn repair(world: &mut World) -> Result<(), String> {
    let members = undo_mistakes(world);
    let mut operator = Operator {
        world,
        members,
        taken: BTreeMap::new(),
    };
    let (mut steps, mut idle) = (0, 0);
    while !operator.waits_for_health() {
        match operator.choose().filter(|_| steps < operator.members.len() + 3) {
            Some(advice) => {
                operator.take(advice, 0);
                (steps, idle) = (steps + 1, 0);
            }
            None if idle < IDLE_MAX => idle += 1,
            None => {
                let (_, status) = operator.world.run(0, "mainstay status");
                let status = Vec::from_iter(status.split_whitespace().take(40)).join(" ");
                return Err(format!("after {steps} steps, status says: {status}"));
            }
        }
    }
    count("steps of a repair", &steps.to_string());
    Ok(())
}

/// Corrects the settings and the DNS names, and turns off the spare machines. Mainstay can't know what these were meant
/// to be. Returns the machines that remain.
fn undo_mistakes(world: &mut World) -> Vec<usize> {
    let mut members = world.members();
    members.sort_unstable();
    let spares = world.all().filter(|at| !members.contains(at));
    spares.for_each(|at| world.machines[at].kill());
    world
        .names
        .extend(members.iter().map(|at| (world.machines[*at].name.clone(), *at)));
    world.publish_names();
    for at in members.iter().copied() {
        let flags = world.flags(at);
        world.correct_settings(at);
        if world.flags(at) != flags {
            world.machines[at].kill();
        }
        world.start(at);
    }
    members
}

/// Writes a key, and returns the revision that each member has given that write.
fn revisions_of_one_write<'a>(addresses: impl Iterator<Item = &'a String> + Clone) -> Vec<Option<u64>> {
    let key = json!({"key": encode("compared")});
    let _ = addresses
        .clone()
        .any(|address| post(address, "kv/put", &key).is_ok());
    let read = |address: &String| number(&post(address, "kv/range", &key).ok()?["kvs"][0]["mod_revision"]);
    addresses.map(read).collect()
}

/// If `output` says that the `--at` in `line` can't be restored, returns `line` with the moment that it offers instead.
fn with_closest_moment(line: &str, output: &str) -> Option<String> {
    let (_, offer) = output.split_once(" closest earlier ")?;
    let offered = offer
        .split([' ', ',', '\n'])
        .find(|word| word.starts_with("--"))?;
    let asked = line.split(' ').find(|word| word.starts_with("--at="))?;
    Some(line.replace(asked, offered))
}

impl Operator<'_> {
    fn waits_for_health(&mut self) -> bool {
        (0..PATIENCE).any(|_| {
            let mut shown = passed_members(self.world, self.members[0]).unwrap_or_default();
            shown.sort_unstable();
            let is_healthy = shown == self.members && refusing(self.world, &shown).is_none();
            if !is_healthy {
                self.world.wait(2);
            }
            is_healthy
        })
    }

    /// Picks the first advice that hasn't been taken yet, or else that has been taken only once. `doctor` goes before the
    /// logs, and the machines on which a member is running before the others.
    fn choose(&mut self) -> Option<Advice> {
        let mut machines = self.members.clone();
        machines.sort_by_key(|at| !self.world.machines[*at].is_running());
        let mut all = Vec::new();
        for at in machines.iter().copied() {
            all.extend(self.ask_doctor(at));
            if all.iter().any(|advice| !self.taken.contains_key(advice)) {
                break;
            }
        }
        all.extend(machines.iter().flat_map(|at| self.read_log(*at)));
        let times = |advice: &Advice| self.taken.get(advice).copied().unwrap_or(0);
        all.into_iter()
            .filter(|advice| times(advice) < 2)
            .min_by_key(times)
    }

    fn ask_doctor(&mut self, at: usize) -> Vec<Advice> {
        let (_, output) = self.world.run(at, "mainstay doctor --window=0s -w json");
        let Some(report) = output
            .lines()
            .find_map(|line| serde_json::from_str::<Value>(line).ok())
        else {
            return self.here(at, &output);
        };
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut advice = Vec::new();
        for finding in list(&report["findings"]) {
            let mut first = "";
            for step in list(&finding["steps"]).iter().filter(|_| {
                finding["impact"] != "none" || FOLLOW_UPS.iter().any(|check| finding["check"] == *check)
            }) {
                let (command, words) = (text(&step["command"]), text(&step["text"]));
                let subject = self.world.named(&text(&finding["member"]));
                let mut names = words.split([' ', ',', '.']);
                let place = match names.find_map(|word| self.world.named(word)) {
                    _ if words.starts_with("here") => at,
                    Some(named) => named,
                    None if words.contains("machine") || command.is_empty() => subject.unwrap_or(at),
                    None => at,
                };
                let is_lost = || subject.is_some_and(|at| !self.world.machines[at].has_data());
                if words.contains("on every machine, starting with") {
                    first = STOP_ALL;
                } else if let Some((listed, _)) = words.split_once(ONCE_STOPPED) {
                    advice.push((place, format!("{listed}{ONCE_STOPPED} {command}")));
                } else if finding["check"] == "data-differs" && words.contains("runbooks/corruption.md") {
                    advice.extend(self.replace_minority());
                } else if words == START_EMPTY {
                    // A Mainstay member has to join by itself or say in its log what to do, but we can't ask that of etcd.
                    let machine = self.machine_at_url(&text(&finding["text"]));
                    let etcd = machine.filter(|at| self.world.is_etcd(*at));
                    advice.extend(etcd.map(|at| (at, words)));
                } else if command.starts_with("systemctl status") {
                    advice.extend(self.read_log(place));
                } else if words.starts_with("if you no longer need it")
                    || words.starts_with("if its data is lost") && !is_lost()
                {
                    advice.extend(subject.into_iter().flat_map(|at| self.here(at, &words)));
                } else {
                    let found = self.here(place, &format!("$ {command}\n{words}"));
                    advice.extend(found.into_iter().map(|(at, line)| (at, format!("{first}{line}"))));
                }
            }
        }
        advice
    }

    /// Follows the runbook for members with different data: those that disagree with most others have to join again.
    fn replace_minority(&self) -> Vec<Advice> {
        let machine = |at: usize| &self.world.machines[at];
        let revisions = revisions_of_one_write(self.members.iter().map(|at| &machine(*at).address));
        let answers = self.members.iter().zip(&revisions).filter(|(_, it)| it.is_some());
        let (right, wrong): (Vec<_>, Vec<_>) = answers.partition(|(_, own)| {
            revisions.iter().filter(|other| other == own).count() > revisions.len() / 2
        });
        let rejoin = |at: usize| {
            Some((
                at,
                format!("mainstay rejoin {}", machine(*right.first()?.0).endpoint()),
            ))
        };
        wrong.into_iter().filter_map(|(at, _)| rejoin(*at)).collect()
    }

    /// The machine that the first URL in `text` leads to.
    fn machine_at_url(&self, text: &str) -> Option<usize> {
        self.world.named(text.split_once("http://")?.1.split('.').next()?)
    }

    fn read_log(&self, at: usize) -> Vec<Advice> {
        self.here(at, &complaints(self.world, at))
    }

    /// Runs a command, and then the first new one that its output suggests. `depth` counts those.
    fn take(&mut self, (at, line): Advice, depth: usize) {
        *self.taken.entry((at, line.clone())).or_default() += 1;
        if let Some(line) = line.strip_prefix(STOP_ALL) {
            self.members.iter().for_each(|at| self.world.machines[*at].kill());
            self.take((at, line.to_owned()), depth);
            return self.members.iter().for_each(|at| self.world.start(*at));
        }
        if let Some((listed, line)) = line.split_once(ONCE_STOPPED) {
            let listed = Vec::from_iter(listed.split(' ').filter_map(|word| self.world.named(word)));
            listed.iter().for_each(|at| self.world.machines[*at].kill());
            for at in listed {
                self.take((at, line.trim_start().to_owned()), depth);
            }
            return;
        }
        if line == START_EMPTY {
            let (others, machine) = (self.world.machines[0].endpoint(), &mut self.world.machines[at]);
            machine.kill();
            machine.wipe();
            machine.join.get_or_insert(others);
            return self.world.start(at);
        }
        let output = match operator::is_offline(&line) {
            true => self.recover(at, &line),
            false if line.contains("member replace") => self.replace(at, &line),
            false => Some(paste(self.world, at, &line))
                .filter(|(is_done, _)| !is_done)
                .map(|(_, output)| output),
        };
        let output = output.unwrap_or_default();
        let tip = output.split_once("tip: ").map_or(&output[..], |(_, tip)| tip);
        let choice = output.split_once(" selects the earlier history");
        let before_choice = choice.map(|(before, _)| before);
        let cluster = output
            .split_once("choose one of the clusters")
            .and_then(|(_, list)| list.split("  --").nth(1)?.split(' ').next());
        let with_flag = before_choice
            .and_then(|before| before.rsplit("--").next())
            .or(cluster)
            .or_else(|| {
                let (_, rest) = tip.split_once("add --")?;
                rest.split([' ', '.', ',', '\n'])
                    .next()
                    .filter(|flag| !flag.starts_with("unrelated"))
            });
        let with_flag = with_flag.map(|flag| (at, format!("{line} --{flag}")));
        let earlier = with_closest_moment(&line, &output).map(|line| (at, line));
        let mut next = Vec::from_iter(earlier.into_iter().chain(self.here(at, tip)).chain(with_flag));
        // An operator who has named the cluster to join has made up their mind.
        next.sort_by_key(|next| !(line.contains("rejoin http") && next.1.contains("--accept-loss")));
        next.sort_by_key(|next| self.taken.contains_key(next));
        let next = next.into_iter().find(|next| *next != (at, line.clone()));
        if let Some(next) = next.filter(|_| depth < 3) {
            self.take(next, depth + 1);
        }
    }

    /// Returns the output if `recover` refuses.
    fn recover(&mut self, at: usize, line: &str) -> Option<String> {
        let line = line.replace(" --dry-run", "");
        let plan = if line.contains("rejoin") || line.starts_with("mainstay repair") {
            let refusal = operator::recover(self.world, at, &line)?;
            // Unless the operator has already chosen a cluster to join, they recover from the replica that has the only copy.
            if !refusal.contains(SAVE_REPLICA) || line.contains("rejoin http") {
                return Some(refusal);
            }
            refusal
        } else {
            self.world.run(at, &format!("{line} --dry-run")).1
        };
        if !plan.contains("A script confirms this") && !self.must_stop(&plan) {
            return Some(plan);
        }
        self.members.iter().for_each(|at| self.world.machines[*at].kill());
        // A damaged member is only repaired at first, and we are told to start it and run the command again.
        let (_, stopped) = self.world.run(at, &format!("{line} --dry-run"));
        if stopped.contains("can be repaired")
            && operator::recover(self.world, at, "mainstay repair").is_none()
        {
            self.world.wait(3);
            self.world.machines[at].kill();
        }
        let (at, line) = match commands_in(&plan)
            .iter()
            .find(|command| command.contains(SAVE_REPLICA))
        {
            Some(save) => {
                self.world.run(at, &format!("{save}; mv replica.db $TMPDIR"));
                let mut commands = commands_in(&plan).into_iter();
                let recover = commands.find(|command| command.contains("--snapshot=replica.db"));
                (
                    0,
                    recover
                        .unwrap_or_default()
                        .replace("replica.db", "$TMPDIR/replica.db"),
                )
            }
            None => (at, line),
        };
        let refusal = operator::recover(self.world, at, &line);
        self.world.wait(2);
        let join = format!("mainstay rejoin {}", self.world.machines[at].endpoint());
        for other in self.members.clone().into_iter().filter(|other| *other != at) {
            match refusal {
                None => drop(operator::recover(self.world, other, &join)),
                Some(_) => self.world.start(other),
            }
        }
        refusal
    }

    /// Whether a refusal tells this operator to stop the members and try again. Of two choices, they take the first.
    fn must_stop(&self, refusal: &str) -> bool {
        let has_met_other_history = |at: &usize| {
            let server = self.world.machines[*at].server.as_ref();
            server.is_some_and(|server| server.log().contains("another history"))
        };
        match refusal
            .split_once("stop all")
            .or(refusal.split_once("stop that member"))
        {
            Some((before, _)) if before.ends_with("another history, ") => {
                self.members.iter().any(has_met_other_history)
            }
            Some((before, _)) => !before.contains("rejoin"),
            None => false,
        }
    }

    /// `member replace` waits for the new member, which the operator starts with the settings that it prints.
    fn replace(&mut self, at: usize, line: &str) -> Option<String> {
        let lost = self.machine_at_url(line.split_once("--peer-urls=")?.1)?;
        self.world.machines[lost].kill();
        let (_, output) = self.world.run(at, &format!("timeout 12 env {line}"));
        count("commands with exit code 0", "member replace");
        let join = output
            .split_once("ETCD_JOIN=")
            .and_then(|(_, rest)| rest.lines().next());
        if let Some(join) = join {
            self.world.machines[lost].join = Some(join.to_owned());
            self.world.machines[lost].wipe();
        }
        operator::take_member_list(self.world, lost, &output);
        self.world.start(lost);
        join.is_none().then_some(output)
    }

    /// The commands in `text` that could change something. They are meant for machine `at`, unless another is named.
    fn here(&self, at: usize, text: &str) -> Vec<Advice> {
        let is_step = |command: &String| {
            !command.starts_with("systemctl") && !command.contains(" doctor") && !command.contains(" status")
        };
        let place = |command: &str| {
            let (_, rest) = text.split_once(&format!("{command}' on "))?;
            self.world.named(rest.get(..2)?)
        };
        let file = text
            .contains("--snapshot names a backup")
            .then(|| format!("mainstay recover --snapshot={SNAPSHOT}"));
        let commands = commands_in(text).into_iter().filter(is_step).chain(file);
        let places = |command: String| {
            let is_for_others = text.contains("each of their machines")
                && command.ends_with(&self.world.machines[at].endpoint());
            let places = match is_for_others {
                true => Vec::from_iter(self.members.iter().copied().filter(|other| *other != at)),
                false => vec![place(&command).unwrap_or(at)],
            };
            places.into_iter().map(move |at| (at, command.clone()))
        };
        commands.flat_map(places).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operator_settles_for_the_closest_moment() {
        let line = "mainstay recover --at=2027-01-05T20:17:19Z --dry-run";
        for output in [
            "the history has forked. The closest earlier one is --revision=7, of 2027-01-05T20:16:27Z\n",
            "the log archive does not cover that time; the closest earlier moment is --revision=7\n",
        ] {
            let next = with_closest_moment(line, output);
            assert_eq!(next.as_deref(), Some("mainstay recover --revision=7 --dry-run"));
        }
        assert_eq!(
            with_closest_moment(line, "To carry out the plan, drop --dry-run"),
            None
        );
    }
}
