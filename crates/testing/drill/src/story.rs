//! A story is a set-up and a list of steps, such as `auto target: kill m1; wait 3; force m1`. This module parses and
//! prints stories, makes them up from a seed, and cuts parts out of them.

use std::fmt;
use std::str::FromStr;

use fastrand::Rng;

/// The words of a set-up. The first five are the modes, and a set-up begins with one of those. There are three voters,
/// unless it says `single` or `five`. With `short-log`, a member that has missed a few seconds needs a snapshot.
///
/// `plain` is like `static`, but has nothing that etcd lacks, and keeps the default timeouts. Its stories are also played
/// with `only-etcd`, as a control. `no-fsync` serves to show that a power cut can lose writes, and
/// `detect-silence` to measure `--detect-silent-leader`. Random stories have neither.
pub const SETUP_WORDS: [&str; 17] = [
    "static",
    "join",
    "auto",
    "journal",
    "plain",
    "single",
    "five",
    "target",
    "replica",
    "etcd",
    "short-log",
    "only-etcd",
    "no-fsync",
    "detect-silence",
    "ext4",
    "xfs",
    "btrfs",
];

/// In a plain story, these stand for machines, since the two programs may elect different leaders.
pub const ROLES: [&str; 2] = ["leader", "follower"];

/// The faults that etcd understands, and how often plain stories choose them.
const PLAIN_FAULTS: [(&str, usize); 13] = [
    ("pause", 6),
    ("blip", 5),
    ("kill", 2),
    ("vanish", 2),
    ("kill-behind-firewall", 3),
    ("restart", 1),
    ("freeze", 1),
    ("cut", 1),
    ("slow-syncs", 1),
    ("drop-large-packets", 1),
    ("lose-dns", 1),
    ("cut-power", 3),
    ("fill-store", 1),
];

/// The other steps that a plain story may have.
const PLAIN_STEPS: [&str; 6] = [
    "wait",
    "start",
    "thaw",
    "reconnect",
    "quicken-syncs",
    "end-faults",
];

#[derive(Clone, PartialEq)]
pub struct Story {
    pub setup: Vec<&'static str>,
    pub steps: Vec<Step>,
}

#[derive(Clone, PartialEq)]
pub struct Step {
    pub verb: &'static str,
    /// Machine names and numbers.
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
    /// The same, and then a number of milliseconds.
    ManyAndMillis,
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
    verb("pause", 1, "", Takes::ManyAndMillis, &[]),
    verb("blip", 1, "", Takes::ManyAndMillis, &[]),
    verb("vanish", 1, "", Takes::Many, &["recover"]),
    verb("kill-behind-firewall", 1, "", Takes::Many, &["start"]),
    verb("drop-large-packets", 1, "raft", Takes::Many, &["reconnect"]),
    verb("lose-dns", 2, "raft", Takes::Many, &["restart", "reconnect"]),
    verb(
        "slow-syncs",
        3,
        "loop",
        Takes::Many,
        &["quicken-syncs", "cut-power"],
    ),
    verb("quicken-syncs", 0, "", Takes::Many, &[]),
    verb("cut-power", 12, "loop !btrfs", Takes::Many, &[]),
    verb("spoil-sector", 12, "btrfs", Takes::Many, &["restart"]),
    verb("jump-clock", 2, "", Takes::ManyAndMillis, &[]),
    verb("fill-store", 0, "plain", Takes::Nothing, &[]),
    verb("fill-disk", 2, "", Takes::Many, &["free-disk", "restart"]),
    verb("free-disk", 0, "", Takes::Many, &[]),
    verb(
        "damage",
        5,
        "",
        Takes::Many,
        &["restart", "kill", "cut", "damage"],
    ),
    verb("damage-checkpoint", 0, "", Takes::Many, &[]),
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
    verb("expire-backups", 8, "target", Takes::Nothing, &["restart"]),
    verb(
        "fill-target",
        2,
        "target",
        Takes::Nothing,
        &["mend-target", "restart"],
    ),
    verb(
        "protect-target",
        2,
        "target",
        Takes::Nothing,
        &["mend-target", "recover"],
    ),
    verb("mend-target", 0, "target", Takes::Nothing, &[]),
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
    verb("add-absent-voter", 0, "raft", Takes::One, &[]),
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
    verb("defrag-as-root", 1, "raft", Takes::One, &[]),
    // The neighbours. A rehearsed restore is left running too.
    verb(
        "reuse-machine",
        2,
        "raft",
        Takes::One,
        &["correct-settings", "lose-volume"],
    ),
    verb("copy-settings", 4, "raft target", Takes::One, &[]),
    verb("grow-list", 2, "auto", Takes::Nothing, &[]),
    verb("grow-list-onto-leftovers", 3, "auto", Takes::Nothing, &[]),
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
        if story.has("plain") {
            (0..length.div_ceil(2)).for_each(|_| story.add_round(rng));
            return story;
        }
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
            } else if verb.takes == Takes::Nothing {
                args.clear();
            }
            let next = possible.iter().filter(|next| verb.sequels.contains(&next.name));
            sequels.extend(next.map(|next| (*next, args.clone())));
            if verb.takes == Takes::ManyAndMillis {
                args.push(random_millis(rng, verb.name));
            }
            story.push(verb.name, args);
            story.wait(pick(rng, &[0, 3, 8]));
        }
        story.push("end-faults", Vec::new());
        story.wait(8);
        story
    }

    /// Adds a fault to a plain story, perhaps on top of slow syncs, and then lets the cluster recover.
    fn add_round(&mut self, rng: &mut Rng) {
        let name = pick(
            rng,
            &Vec::from_iter(
                PLAIN_FAULTS
                    .iter()
                    .flat_map(|(name, weight)| vec![*name; *weight]),
            ),
        );
        let takes = VERBS.iter().find(|verb| verb.name == name).expect("a verb").takes;
        let mut args = match rng.u8(..8) {
            _ if takes == Takes::Nothing => Vec::new(),
            choice if choice == 0 || choice < 4 && name == "cut-power" => self.voters(),
            1 => vec![ROLES[1].to_owned()],
            _ => vec![ROLES[0].to_owned()],
        };
        if rng.u8(..4) == 0 && name != "fill-store" {
            self.push("slow-syncs", self.voters());
            self.wait(2);
        }
        let is_brief = takes == Takes::ManyAndMillis;
        args.extend(is_brief.then(|| random_millis(rng, name)));
        self.push(name, args);
        self.wait(if is_brief { 2 } else { pick(rng, &[2, 8, 20]) });
        self.push("end-faults", Vec::new());
        self.wait(6);
    }

    /// The steps of each round of a plain story. A round begins with the first step after `end-faults` that isn't a wait.
    pub fn rounds(&self) -> Vec<&[Step]> {
        let (mut rounds, mut start, mut has_ended) = (Vec::new(), 0, false);
        for (at, step) in self
            .steps
            .iter()
            .enumerate()
            .filter(|(_, step)| step.verb != "wait")
        {
            if std::mem::replace(&mut has_ended, step.verb == "end-faults") {
                rounds.push(&self.steps[std::mem::replace(&mut start, at)..at]);
            }
        }
        rounds.push(&self.steps[start..]);
        rounds
    }

    /// Whether the set-up has all of these words, but none that follows a `!`. `raft` stands for any mode but `journal`,
    /// and `loop` for any file system.
    pub fn has(&self, words: &str) -> bool {
        words.split_whitespace().all(|word| match word {
            _ if word.starts_with('!') => !self.has(&word[1..]),
            "raft" => self.setup[0] != "journal",
            "loop" => self.file_system().is_some(),
            _ => self.setup.contains(&word),
        })
    }

    /// The file system of the members' volumes, if they are on loop devices.
    pub fn file_system(&self) -> Option<&'static str> {
        ["ext4", "xfs", "btrfs"]
            .into_iter()
            .find(|word| self.setup.contains(word))
    }

    /// Whether the story needs PostgreSQL, a loop device or a second user. A user namespace can't provide those.
    pub fn needs_root(&self) -> bool {
        self.has("journal") || self.has("loop") || self.takes("defrag-as-root")
    }

    pub fn takes(&self, verb: &str) -> bool {
        self.steps.iter().any(|step| step.verb == verb)
    }

    /// Whether any step names the machine.
    pub fn impairs(&self, machine: &str) -> bool {
        self.steps
            .iter()
            .flat_map(|step| &step.args)
            .any(|arg| arg == machine)
    }

    /// The name of the member by which the list can grow.
    pub fn newcomer(&self) -> String {
        format!("m{}", self.voters().len() + 1)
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
    /// `x1`, on which restores are rehearsed. `y1` runs an unrelated cluster, and the last one may be the newcomer.
    pub fn machines(&self) -> Vec<String> {
        let mut all = self.voters();
        all.extend(self.has("replica").then(|| "r1".to_owned()));

        let moved = self
            .voters()
            .into_iter()
            .filter(|name| self.does("move-names", name));
        all.extend(moved.map(|name| name.replace('m', "n")));
        all.extend(self.takes("rehearse-restore").then(|| "x1".to_owned()));
        all.extend(self.takes("copy-settings").then(|| "y1".to_owned()));
        let grows = self.takes("grow-list") || self.takes("grow-list-onto-leftovers");
        all.extend(grows.then(|| self.newcomer()));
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
        story.wait(12);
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
        // What happens to the neighbour is not our concern.
        let mut machines = self.machines();
        machines.retain(|name| name != "y1");
        rng.shuffle(&mut machines);
        let count = match takes {
            Takes::Nothing | Takes::Seconds => 0,
            Takes::One => 1,
            Takes::Two => 2,
            Takes::Many | Takes::ManyAndMillis if rng.u8(..5) < 2 => return self.voters(),
            Takes::Many | Takes::ManyAndMillis => pick(rng, &[1, 1, 2]).min(machines.len()),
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
        let is_plain = PLAIN_STEPS.contains(&name) || PLAIN_FAULTS.iter().any(|(fault, _)| *fault == name);
        let is_machine =
            |name: &String| self.machines().contains(name) || self.has("plain") && ROLES.contains(&&**name);
        let fits = match (verb.takes, &args[..]) {
            (Takes::Seconds, [seconds]) => seconds.parse::<u16>().is_ok(),
            (Takes::ManyAndMillis, [machines @ .., millis]) => {
                millis.parse::<u16>().is_ok() && machines.iter().all(is_machine)
            }
            (Takes::Nothing, []) | (Takes::One, [_]) | (Takes::Two, [_, _]) | (Takes::Many, [_, ..]) => {
                args.iter().all(is_machine)
            }
            _ => false,
        };
        (fits && (is_plain || !self.has("plain"))).then(|| self.push(verb.name, args))
    }
}

impl FromStr for Story {
    type Err = String;

    fn from_str(text: &str) -> Result<Story, String> {
        let (setup, steps) = text.split_once(':').ok_or("expected SET-UP: STEP; STEP")?;
        let known = |word| SETUP_WORDS.into_iter().find(|known| *known == word);
        let setup: Option<Vec<_>> = setup.split_whitespace().map(known).collect();
        let (modes, options) = SETUP_WORDS.split_at(5);
        let setup = setup.filter(|setup| setup.first().is_some_and(|mode| modes.contains(mode)));
        let setup = setup.ok_or(format!(
            "a set-up is one of {modes:?}, and then any of {options:?}"
        ))?;
        let mut story = Story {
            setup,
            steps: Vec::new(),
        };
        if story.has("plain target") || story.has("plain replica") {
            return Err("a plain story can only have what etcd has".to_owned());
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
            "static", "join", "journal", "auto", "auto", "auto", "auto", "auto", "plain", "plain",
        ],
    );
    let is_plain = mode == "plain";
    let has_etcd = ["static", "join", "plain"].contains(&mode) && rng.u8(..3) == 0;
    let (size, has_target) = (rng.u8(..16), rng.bool() && !is_plain);
    let file_system = match mode {
        "plain" => pick(rng, &["ext4", "xfs"]),
        _ => pick(rng, &["ext4", "xfs", "btrfs", "", "", "", "", "", ""]),
    };
    let words = [
        (mode, true),
        ("single", size < 2 && !has_etcd && mode != "join"),
        ("five", size == 2),
        ("target", has_target),
        (
            "replica",
            mode != "journal" && !is_plain && !has_etcd && rng.u8(..3) == 0,
        ),
        ("etcd", has_etcd),
        ("short-log", size % 3 == 2 && mode != "journal"),
        (file_system, !file_system.is_empty()),
    ];
    words
        .into_iter()
        .filter_map(|(word, is_chosen)| is_chosen.then_some(word))
        .collect()
}

/// A pause or a blip is almost a failure. A clock has to be wrong for long enough that the member looks at it.
fn random_millis(rng: &mut Rng, verb: &str) -> String {
    (100 * rng.u16(if verb == "jump-clock" { 30..=50 } else { 2..=15 })).to_string()
}

fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.usize(..items.len())].clone()
}
