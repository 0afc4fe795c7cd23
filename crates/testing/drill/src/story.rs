//! A story is a set-up and a list of steps, such as `auto target: kill m1; wait 3; force m1`. This module parses and
//! prints stories, makes them up from a seed, and cuts parts out of them.

use std::fmt;
use std::str::FromStr;

use fastrand::Rng;

/// The words of a set-up. The first four are the modes, and a set-up begins with one of those. There are three voters,
/// unless it says `single` or `five`.
pub const SETUP_WORDS: [&str; 10] = [
    "static",
    "join",
    "auto",
    "journal",
    "single",
    "five",
    "target",
    "auto-restore",
    "replica",
    "etcd",
];

#[derive(Clone, PartialEq)]
pub struct Story {
    pub setup: Vec<&'static str>,
    pub steps: Vec<Step>,
}

#[derive(Clone, PartialEq)]
pub struct Step {
    pub verb: &'static str,
    /// Machine names, or the seconds of a `wait`.
    pub args: Vec<String>,
}

/// A kind of step. `steps.rs` says what each one does.
pub struct Verb {
    pub name: &'static str,
    /// How often it is chosen on its own, relative to the others.
    weight: usize,
    /// What the set-up must have, in the terms of [`Story::has`].
    needs: &'static str,
    takes: Takes,
    /// What a person might plausibly do to the same machines later.
    sequels: &'static [&'static str],
}

#[derive(Clone, Copy, PartialEq)]
enum Takes {
    Nothing,
    Seconds,
    One,
    Two,
    /// Any number of machines, which is often all voters.
    Many,
}

const fn verb(
    name: &'static str,
    weight: usize,
    needs: &'static str,
    takes: Takes,
    sequels: &'static [&'static str],
) -> Verb {
    Verb {
        name,
        weight,
        needs,
        takes,
        sequels,
    }
}

const AFTER_POSTGRES: &[&str] = &["restart", "lose-volume", "mend-postgres"];

pub const VERBS: &[Verb] = &[
    // The world.
    verb("wait", 0, "", Takes::Seconds, &[]),
    verb("kill", 5, "", Takes::Many, &["start", "force", "recover"]),
    verb("start", 0, "", Takes::Many, &[]),
    verb("restart", 2, "", Takes::Many, &[]),
    verb("freeze", 2, "", Takes::Many, &["thaw"]),
    verb("thaw", 0, "", Takes::Many, &[]),
    verb("cut", 4, "", Takes::Many, &["reconnect", "force", "recover"]),
    verb("reconnect", 0, "", Takes::Many, &[]),
    verb("fill-disk", 2, "", Takes::Many, &["free-disk", "restart"]),
    verb("free-disk", 0, "", Takes::Many, &[]),
    verb(
        "damage",
        5,
        "",
        Takes::Many,
        &["restart", "kill", "cut", "damage"],
    ),
    verb("lose-volume", 5, "", Takes::Many, &["follow-log"]),
    verb("boot-without-volume", 4, "", Takes::Many, &["boot-with-volume"]),
    verb("boot-with-volume", 0, "", Takes::Many, &[]),
    verb(
        "stall-target",
        2,
        "target",
        Takes::Many,
        &["mount-target", "restart"],
    ),
    verb(
        "unmount-target",
        3,
        "target",
        Takes::Many,
        &["mount-target", "restart"],
    ),
    verb("mount-target", 0, "target", Takes::Many, &[]),
    verb("fail-over-postgres", 5, "journal", Takes::Nothing, &[]),
    verb(
        "restore-postgres",
        12,
        "journal",
        Takes::Nothing,
        &["follow-doctor", "import", "restart"],
    ),
    verb("fill-postgres", 5, "journal", Takes::Nothing, AFTER_POSTGRES),
    verb("lock-postgres", 5, "journal", Takes::Nothing, AFTER_POSTGRES),
    verb("slow-postgres", 5, "journal", Takes::Nothing, AFTER_POSTGRES),
    verb("promote-standby", 5, "journal", Takes::Nothing, AFTER_POSTGRES),
    verb("mend-postgres", 0, "journal", Takes::Nothing, &[]),
    verb("end-faults", 0, "", Takes::Nothing, &[]),
    // The careless operator.
    verb("force", 4, "raft", Takes::One, &["restart", "correct-settings"]),
    verb("mistype-list", 1, "raft", Takes::Many, &["correct-settings"]),
    verb(
        "list-only-itself",
        2,
        "raft",
        Takes::One,
        &["correct-settings", "lose-volume"],
    ),
    verb("correct-settings", 0, "raft", Takes::Many, &[]),
    verb("save", 1, "", Takes::One, &["restore", "roll-back"]),
    verb("restore", 2, "raft", Takes::Many, &[]),
    verb("restore-alone", 3, "raft", Takes::Many, &["follow-doctor"]),
    verb("interrupt-restore", 1, "raft", Takes::Many, &[]),
    verb("roll-back", 3, "", Takes::Many, &[]),
    verb("copy", 2, "", Takes::Two, &[]),
    verb(
        "rehearse-restore",
        3,
        "raft target",
        Takes::Nothing,
        &["lose-volume", "restart"],
    ),
    verb("move-names", 3, "raft", Takes::Many, &["move-names-back"]),
    verb("move-names-back", 0, "raft", Takes::Many, &[]),
    verb("recover", 2, "raft", Takes::One, &[]),
    verb("interrupt-recover", 1, "raft", Takes::One, &["recover"]),
    verb("rejoin", 2, "raft", Takes::One, &[]),
    verb("import", 4, "journal", Takes::One, &[]),
    // The trusting operator.
    verb("follow-doctor", 4, "", Takes::One, &[]),
    verb("follow-log", 2, "", Takes::One, &[]),
    verb("repair", 0, "", Takes::Nothing, &[]),
];

impl Story {
    /// Makes up a story with this many random steps. Waits and the end of all faults come on top.
    pub fn random(seed: u64, length: usize) -> Story {
        let rng = &mut Rng::with_seed(seed);
        let mut story = Story {
            setup: random_setup(rng),
            steps: Vec::new(),
        };
        let possible = Vec::from_iter(VERBS.iter().filter(|verb| story.has(verb.needs)));
        let weighted = Vec::from_iter(possible.iter().flat_map(|verb| vec![*verb; verb.weight]));
        let mut sequels: Vec<(&Verb, Vec<String>)> = Vec::new();
        for _ in 0..length {
            let (verb, mut args) = match !sequels.is_empty() && rng.bool() {
                true => sequels.remove(rng.usize(..sequels.len())),
                false => (pick(rng, &weighted), Vec::new()),
            };
            if args.is_empty() {
                args = story.random_machines(rng, verb.takes);
            } else if verb.takes == Takes::One {
                args = vec![pick(rng, &args)];
            }
            let next = possible.iter().filter(|next| verb.sequels.contains(&next.name));
            sequels.extend(next.map(|next| (*next, args.clone())));
            // An automatic restore only begins once the target has been silent for a while.
            let may_restore = story.has("auto-restore") && args == story.voters();
            story.push(verb.name, args);
            story.wait(pick(rng, if may_restore { &[3, 25, 25] } else { &[0, 3, 8] }));
        }
        story.push("end-faults", Vec::new());
        story.wait(8);
        story
    }

    /// Whether the set-up has all of these words. `raft` stands for any mode but `journal`.
    pub fn has(&self, words: &str) -> bool {
        let has = |word| self.setup.contains(&word) || word == "raft" && self.setup[0] != "journal";
        words.split_whitespace().all(has)
    }

    /// Whether a step does this to the machine.
    pub fn does(&self, verb: &str, machine: &str) -> bool {
        self.steps
            .iter()
            .any(|step| step.verb == verb && step.args.iter().any(|arg| arg == machine))
    }

    pub fn voters(&self) -> Vec<String> {
        let count = match (self.has("single"), self.has("five")) {
            (true, _) => 1,
            (_, true) => 5,
            _ => 3,
        };
        (1..=count).map(|n| format!("m{n}")).collect()
    }

    /// The voters, the replica `r1`, the new machines `n1`, `n2` and so on to which the voters' DNS names can move, and
    /// `x1`, on which restores are rehearsed.
    pub fn machines(&self) -> Vec<String> {
        let mut all = self.voters();
        all.extend(self.has("replica").then(|| "r1".to_owned()));

        let moved = self
            .voters()
            .into_iter()
            .filter(|name| self.does("move-names", name));
        all.extend(moved.map(|name| name.replace('m', "n")));
        let rehearses = self.steps.iter().any(|step| step.verb == "rehearse-restore");
        all.extend(rehearses.then(|| "x1".to_owned()));
        all
    }

    /// Leaves out some parts, which are numbered through the set-up words and then the steps. Returns `None` if the rest
    /// makes no sense.
    pub fn without(&self, parts: &[usize]) -> Option<Story> {
        let (mut story, mut stays) = (self.clone(), (0..).map(|part| !parts.contains(&part)));
        story.steps.truncate(self.size() - self.setup.len());
        story.setup.retain(|_| stays.next() == Some(true));
        story.steps.retain(|_| stays.next() == Some(true));
        // The harm may have needed the time that the missing steps took.
        story.wait(if story.has("auto-restore") { 30 } else { 12 });
        story.to_string().parse().ok()
    }

    /// The number of parts, not counting the waits at the end.
    pub fn size(&self) -> usize {
        self.setup.len()
            + self
                .steps
                .iter()
                .rev()
                .skip_while(|step| step.verb == "wait")
                .count()
    }

    fn random_machines(&self, rng: &mut Rng, takes: Takes) -> Vec<String> {
        let mut machines = self.machines();
        rng.shuffle(&mut machines);
        let count = match takes {
            Takes::Nothing | Takes::Seconds => 0,
            Takes::One => 1,
            Takes::Two => 2,
            Takes::Many if rng.u8(..5) < 2 => return self.voters(),
            Takes::Many => pick(rng, &[1, 1, 2]).min(machines.len()),
        };
        machines.into_iter().cycle().take(count).collect()
    }

    pub fn push(&mut self, verb: &'static str, args: Vec<String>) {
        self.steps.push(Step { verb, args });
    }

    fn wait(&mut self, seconds: u16) {
        if seconds > 0 {
            self.push("wait", vec![seconds.to_string()]);
        }
    }

    fn parse_step(&mut self, text: &str) -> Option<()> {
        let mut words = text.split_whitespace();
        let (name, args) = (words.next()?, Vec::from_iter(words.map(str::to_owned)));
        let verb = VERBS
            .iter()
            .find(|verb| verb.name == name && self.has(verb.needs))?;
        let fits = match (verb.takes, args.len()) {
            (Takes::Seconds, 1) => args[0].parse::<u16>().is_ok(),
            (Takes::Nothing, 0) | (Takes::One, 1) | (Takes::Two, 2) | (Takes::Many, 1..) => {
                args.iter().all(|name| self.machines().contains(name))
            }
            _ => false,
        };
        fits.then(|| self.push(verb.name, args))
    }
}

impl FromStr for Story {
    type Err = String;

    fn from_str(text: &str) -> Result<Story, String> {
        let (setup, steps) = text.split_once(':').ok_or("expected SET-UP: STEP; STEP")?;
        let known = |word| SETUP_WORDS.into_iter().find(|known| *known == word);
        let setup: Option<Vec<_>> = setup.split_whitespace().map(known).collect();
        let (modes, options) = SETUP_WORDS.split_at(4);
        let setup = setup.filter(|setup| setup.first().is_some_and(|mode| modes.contains(mode)));
        let setup = setup.ok_or(format!(
            "a set-up is one of {modes:?}, and then any of {options:?}"
        ))?;
        let mut story = Story {
            setup,
            steps: Vec::new(),
        };
        if story.has("auto-restore") && !story.has("auto target") {
            return Err("auto-restore needs auto and target".to_owned());
        }
        for step in steps.split(';').map(str::trim).filter(|step| !step.is_empty()) {
            story
                .parse_step(step)
                .ok_or(format!("{step:?} is not a step for this set-up"))?;
        }
        Ok(story)
    }
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps = Vec::from_iter(self.steps.iter().map(Step::to_string));
        write!(f, "{}: {}", self.setup.join(" "), steps.join("; "))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.verb)?;
        self.args.iter().try_for_each(|arg| write!(f, " {arg}"))
    }
}

fn random_setup(rng: &mut Rng) -> Vec<&'static str> {
    let mode = pick(
        rng,
        &[
            "static", "join", "journal", "auto", "auto", "auto", "auto", "auto",
        ],
    );
    let has_etcd = ["static", "join"].contains(&mode) && rng.u8(..3) == 0;
    let (size, has_target) = (rng.u8(..16), rng.bool());
    let words = [
        (mode, true),
        ("single", size < 2 && !has_etcd && mode != "join"),
        ("five", size == 2),
        ("target", has_target),
        ("auto-restore", mode == "auto" && has_target && rng.u8(..3) > 0),
        ("replica", mode != "journal" && !has_etcd && rng.u8(..3) == 0),
        ("etcd", has_etcd),
    ];
    words
        .into_iter()
        .filter_map(|(word, is_chosen)| is_chosen.then_some(word))
        .collect()
}

fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.usize(..items.len())].clone()
}
