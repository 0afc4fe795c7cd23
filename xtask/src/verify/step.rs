//! What a step and a tool are, and how a command line selects steps.

use std::time::Duration;

/// One named check.
#[derive(Debug)]
pub struct Step {
    /// `GROUP/NAME`.
    pub name: &'static str,
    /// What the step checks, for `--list`.
    pub about: &'static str,
    /// The runs that include this step. A release run also includes all the usual steps.
    pub runs: &'static [Run],
    pub manner: Manner,
    /// After this long, the step is stopped and has failed. Leave room for a machine that is half as fast as yours.
    pub time_limit: Duration,
    /// The files that decide the result, apart from the inputs of the tools.
    pub inputs: &'static [Files],
    pub tools: &'static [&'static Tool],
    /// Whether the result can change while the inputs stay the same, so that we must never remember a pass.
    pub asks_the_world: bool,
    /// A Bash script, which runs in the root of the repository and can use everything in `lib.sh`.
    pub script: &'static str,
}

/// Something that has to be installed or built before a step can run.
#[derive(Debug)]
pub struct Tool {
    pub name: &'static str,
    pub stage: Stage,
    /// The files that the tool is built from. They count as inputs of every step that uses it.
    pub inputs: &'static [Files],
    /// A script as in [`Step::script`]. It runs whenever a step needs the tool, so it should be quick if it has nothing
    /// to do.
    pub script: &'static str,
}

impl Tool {
    pub const TIME_LIMIT: Duration = minutes(90);
}

/// A set of files, as Git's pathspecs with spaces between them. An exclusion (`:!PATH`) only applies to its own set.
pub type Files = &'static str;

/// The kinds of run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Run {
    /// The part of `.ci/run` that comes after `cargo test`.
    Ci,
    Usual,
    Release,
}

/// How a step uses the machine, which decides what may run beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manner {
    /// Only needs the processor and has no deadlines. Its script uses `idle`, so it gets the time that others leave.
    Computes,
    /// Mostly waits for servers. It gets a private network, so that its ports can't collide with another step's.
    Waits,
    /// Like `Waits`, but it downloads something, so it has to use the machine's network.
    WaitsOnline,
    /// Tests a failover or has tight deadlines. Load would change what it sees, so nothing else may run.
    Alone,
}

/// The order in which tools are prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Comes from a package manager.
    Installed,
    /// Is built from other people's sources, or from our own history.
    Outside,
    /// Is built from the working tree.
    Own,
}

pub const fn minutes(count: u64) -> Duration {
    Duration::from_secs(60 * count)
}

impl Step {
    fn is_part_of(&self, run: Run) -> bool {
        self.runs.contains(&run) || run == Run::Release && self.runs.contains(&Run::Usual)
    }

    fn group(&self) -> &str {
        self.name.split_once('/').map_or(self.name, |(group, _)| group)
    }
}

/// The steps of a run, in the order of `names`, and otherwise in that of the table. A step's full name selects it even
/// if it belongs to another run.
pub fn select<'a>(table: &'a [Step], run: Run, names: &[String]) -> Result<Vec<&'a Step>, String> {
    let matches = |step: &Step, name: &str| step.name == name || step.group() == name && step.is_part_of(run);
    if let Some(name) = names
        .iter()
        .find(|name| !table.iter().any(|step| matches(step, name)))
    {
        return Err(format!(
            "This run has no step or group named {name:?}. `cargo xtask verify --release --list` shows all of them."
        ));
    }
    let is_selected = |step: &&Step| match names {
        [] => step.is_part_of(run),
        _ => names.iter().any(|name| matches(step, name)),
    };
    let mut steps = Vec::from_iter(table.iter().filter(is_selected));
    steps.sort_by_key(|step| names.iter().position(|name| matches(step, name)));
    Ok(steps)
}
