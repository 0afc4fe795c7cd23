//! Shows a [`Plan`], asks whether to go ahead, and reports what has become of it, for `undo` and `import`.

use std::collections::BTreeMap;

use api::mvccpb::KeyValue;
use client::Client;
use console_values::{Mask, Value};
use serde_json::{Map, json};
use tokio::runtime::Runtime;
use undo::keys::Selection;
use undo::{Action, Connection, Error, Outcome, Plan, Skip, Step};

use crate::context::print::Format;
use crate::context::{Context, no_response};
use crate::flags::{Flag, switch};
use crate::progress::Progress;
use crate::terminal::{self, BAD, FAINT, GOOD, WARNING, brief, confirm, count, fit, paint, shown};
use crate::{EXIT_ERROR, Failure, json};

pub(super) const PREFIX: Flag = switch("prefix", "Select all keys that begin with the given key");
pub(super) const YES: Flag = switch("yes", "Make the changes without asking").short('y');
pub(super) const DRY_RUN: Flag = switch("dry-run", "List every change, and make none");
pub(super) const ALLOW_EMPTY: Flag = switch(
    "allow-empty",
    "Go ahead although the prefix is empty, or there are no keys to copy",
);

/// How many keys of each kind the preview lists, unless it is a dry run.
const PREVIEW_KEYS: usize = 15;

/// Describes a change in the given number of columns.
type Description<'a> = Box<dyn Fn(usize) -> String + 'a>;

/// A plan as we present it.
pub(super) struct Proposal {
    plan: Plan,
    /// The sentence above the preview.
    heading: String,
    /// Further fields of the JSON output.
    pub(super) facts: Map<String, serde_json::Value>,
    /// What the user has to change to repeat the command, as the end of a sentence.
    pub(super) to_repeat: String,
    /// The changes that the plan undoes, by key.
    pub(super) last_changes: BTreeMap<Vec<u8>, audit::changes::Row>,
    /// What the preview hides.
    pub(super) mask: Mask,
}

/// Fails if the output format or the flags don't suit a command that runs a plan.
pub(super) fn check_flags(context: &Context) -> Result<(), Failure> {
    match context.printer.format {
        _ if context.parsed.is(YES.name) && context.parsed.is(DRY_RUN.name) => {
            Err(Failure::bad_args("give either --yes or --dry-run"))
        }
        Format::Simple | Format::Json => Ok(()),
        _ => Err(context
            .printer
            .unsupported()
            .with_tip("use -w json, or leave out -w")),
    }
}

/// The keys that a command's argument selects, by the rule of `get` and `del`.
pub(super) fn selection(context: &Context, argument: &str) -> Result<Selection, Failure> {
    if context.parsed.is(PREFIX.name) {
        return Ok(Selection::Prefix(argument.to_owned()));
    }
    if argument.is_empty() {
        return Err(Failure::bad_args("the key is empty")
            .with_tip("check for a shell variable that isn't set. For all keys, add --prefix"));
    }
    Ok(Selection::Key(argument.to_owned()))
}

/// Whether a prefix is what `$A` or `/$A/` turns into if the variable isn't set. Many clusters have all keys under `/`.
pub(super) fn is_root(prefix: &str) -> bool {
    prefix.bytes().all(|byte| byte == b'/')
}

/// Refuses to act on something empty, which `problem` describes, unless the user has allowed it or will see a preview.
pub(super) fn check_empty(context: &Context, problem: &str) -> Result<(), Failure> {
    match context.parsed.is(YES.name) && !context.parsed.is(ALLOW_EMPTY.name) {
        true => Err(Failure::bad_args(problem).with_tip("nothing was changed. Check for a shell variable that isn't set, or add --allow-empty if you mean it")),
        false => Ok(()),
    }
}

pub(super) fn connection<'a>(context: &Context, runtime: &'a Runtime, client: Client) -> Connection<'a> {
    Connection {
        runtime,
        client,
        timeout: context.timeout(),
        progress: |task, total| {
            let mut progress = Progress::of_keys(task);
            progress.set_total(total);
            Box::new(move |keys| progress.add(keys))
        },
    }
}

pub(super) fn connect<'a>(context: &Context, runtime: &'a Runtime) -> Result<Connection<'a>, Failure> {
    Ok(connection(context, runtime, runtime.block_on(context.connect())?))
}

/// Writes a plan. Fails if that stops early, or if the member refuses a key for a reason that the user has to remove.
fn write(plan: &mut Plan, member: &Connection<'_>) -> Result<(), Failure> {
    plan.write(member).map_err(|error| {
        let key = plan
            .having(Outcome::Planned)
            .next()
            .map(|step| shown(&step.wanted.key));
        Failure::from(error).wrapped(&format!("stopped at {}: ", key.unwrap_or_default()), "")
    })?;
    let is_refused = |step: &&Step| matches!(step.outcome, Outcome::Skipped(Skip::TooLarge | Skip::Denied));
    match plan.steps.iter().filter(is_refused).count() {
        0 => Ok(()),
        refused => Err(Failure::new(
            EXIT_ERROR,
            format!("the member refused {}", count(refused, "key")),
        )),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let text = error.to_string();
        let tip = error.tip();
        let cause = match error {
            Error::Status(status) => return status.into(),
            Error::TimedOut { authority, timeout } => return no_response(&authority, timeout),
            Error::Connect(cause)
            | Error::Backups(cause)
            | Error::NotRecorded(_, cause)
            | Error::UnknownTime(cause) => cause.into(),
            Error::InvalidNamespace => Failure::bad_args(""),
            _ => Failure::new(EXIT_ERROR, ""),
        };
        Failure {
            text,
            tip: tip.unwrap_or(cause.tip),
            ..cause
        }
    }
}

impl Proposal {
    pub(super) fn new(heading: String, plan: Plan) -> Proposal {
        Proposal {
            plan,
            heading,
            facts: Map::new(),
            to_repeat: String::new(),
            last_changes: BTreeMap::new(),
            mask: Mask::default(),
        }
    }

    /// Shows the plan, asks, makes the changes, and reports on them.
    pub(super) fn run(mut self, context: &Context, runtime: &Runtime) -> Result<(), Failure> {
        let is_json = context.printer.format == Format::Json;
        let is_dry = context.parsed.is(DRY_RUN.name);
        let asks = !self.plan.steps.is_empty() && !is_dry && !context.parsed.is(YES.name);
        if !is_json {
            say!("{}", self.preview(is_dry));
        } else if asks {
            note!("{}", self.preview(false));
        }
        if asks {
            confirm(&format!(
                "\nChange {} in {}?",
                count(self.plan.steps.len(), "key"),
                context.place()
            ))?;
        }
        let mut result = Ok(());
        if !is_dry && !self.plan.steps.is_empty() {
            // Connect only now, because the user may have taken longer to answer than a login lasts.
            result = connect(context, runtime).and_then(|member| write(&mut self.plan, &member));
            if !is_json {
                self.report();
            }
        }
        if is_json {
            say!("{}", self.json());
        }
        result.map_err(|failure| match failure.tip.is_empty() {
            true => failure.with_tip(format!("to continue, run the command again{}", self.to_repeat)),
            false => failure,
        })?;
        match self.plan.having(Outcome::Skipped(Skip::Changed)).count() {
            changed @ 1.. if !self.plan.expects_conflicts => Err(Failure::new(
                EXIT_ERROR,
                format!(
                    "left {} alone that changed after the preview",
                    count(changed, "key")
                ),
            )
            .with_tip(format!(
                "to see the new values, run the command again{}",
                self.to_repeat
            ))),
            _ => Ok(()),
        }
    }

    fn total(&self, action: Action, outcome: Outcome) -> usize {
        self.plan
            .having(outcome)
            .filter(|step| step.action == action)
            .count()
    }

    /// Lists the totals that aren't 0, as in "3 to create, 1 skipped".
    fn totals(&self, outcome: Outcome, words: [&str; 3]) -> String {
        let actions =
            [Action::Create, Action::Overwrite, Action::Delete].map(|action| self.total(action, outcome));
        let late = self
            .plan
            .steps
            .iter()
            .filter(|step| matches!(step.outcome, Outcome::Skipped(_)));
        let others = [
            (self.plan.skipped.len() + late.count(), "skipped"),
            (self.plan.unchanged, "unchanged"),
        ];
        let totals = actions
            .into_iter()
            .zip(words)
            .chain(others)
            .filter(|(total, _)| *total > 0);
        totals
            .map(|(total, word)| format!("{total} {word}"))
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn preview(&self, is_complete: bool) -> String {
        let limit = if is_complete { usize::MAX } else { PREVIEW_KEYS };
        // Each row has a marker, a key and a description.
        let mut rows: Vec<(String, String, Description<'_>)> = Vec::new();
        let more = |total: usize| {
            let text = format!(
                "... and {} more (--dry-run lists all)",
                total.checked_sub(limit).filter(|more| *more > 0)?
            );
            Some((
                " ".to_owned(),
                String::new(),
                Box::new(move |_| text.clone()) as Description<'_>,
            ))
        };
        let markers = [
            (Action::Create, GOOD, "+"),
            (Action::Overwrite, WARNING, "~"),
            (Action::Delete, BAD, "-"),
        ];
        for (action, style, marker) in markers {
            for step in self
                .plan
                .steps
                .iter()
                .filter(|step| step.action == action)
                .take(limit)
            {
                rows.push((
                    paint(style, marker),
                    shown(&step.wanted.key),
                    Box::new(|room| {
                        let change = self.last_changes.get(&step.wanted.key[..]);
                        let blame = change
                            .and_then(super::history::blame)
                            .map_or(String::new(), |it| format!("  [{it}]"));
                        describe(
                            &self.mask,
                            step,
                            room.saturating_sub(blame.chars().count()).max(30),
                        ) + &blame
                    }),
                ));
            }
            rows.extend(more(self.total(action, Outcome::Planned)));
        }
        for (key, reason) in self.plan.skipped.iter().take(limit) {
            rows.push((
                "!".to_owned(),
                shown(key),
                Box::new(move |_| format!("skipped: {reason}")),
            ));
        }
        rows.extend(more(self.plan.skipped.len()));
        let column = rows
            .iter()
            .map(|row| row.1.chars().count())
            .max()
            .unwrap_or(0)
            .min(60);
        let room = terminal::width().map_or(60, |width| width.saturating_sub(column + 7).max(20));
        let lines = rows.iter().map(|(marker, key, describe)| match key.is_empty() {
            true => format!("    {}", paint(FAINT, describe(room))),
            false => format!("  {marker} {key:column$}  {}", paint(FAINT, describe(room))),
        });
        let totals = self.totals(Outcome::Planned, ["to create", "to overwrite", "to delete"]);
        let summary = match (self.plan.steps.is_empty(), totals.is_empty()) {
            (true, true) => "There is nothing to change.".to_owned(),
            (true, false) => format!("There is nothing to change: {totals}."),
            (false, _) => format!("Keys: {totals}."),
        };
        let warnings = (self.plan.warnings.iter())
            .map(|text| format!("{} {}", paint(WARNING, "Warning:"), fit(text, 9)));
        let paragraphs = [
            fit(&self.heading, 0),
            lines.collect::<Vec<_>>().join("\n"),
            summary,
        ]
        .into_iter()
        .chain(self.plan.notes.iter().map(|text| fit(text, 0)))
        .chain(warnings);
        paragraphs
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join("\n\n")
    }

    fn report(&self) {
        say!("");
        for step in &self.plan.steps {
            if let Outcome::Skipped(reason) = step.outcome {
                say!("  ! {}  skipped: {reason}", shown(&step.wanted.key));
            }
        }
        let totals = self.totals(Outcome::Done, ["created", "overwritten", "deleted"]);
        match self.plan.having(Outcome::Planned).count() {
            0 => say!("{} {totals}.", paint(GOOD, "Done:")),
            left if totals.is_empty() => say!("{} {left} left.", paint(BAD, "Stopped:")),
            left => say!("{} {totals}, {left} left.", paint(BAD, "Stopped:")),
        }
    }

    fn json(&self) -> serde_json::Value {
        let entry = |key: &[u8], action: &str, outcome| {
            let mut entry = Map::new();
            json::insert_bytes(&mut entry, "key", key);
            entry.insert("action".into(), action.into());
            if let Some(change) = self.last_changes.get(key) {
                entry.insert(
                    "last_change".into(),
                    super::history::origin_to_json(change).into(),
                );
            }
            entry.insert("done".into(), (outcome == Outcome::Done).into());
            if let Outcome::Skipped(reason) = outcome {
                entry.insert("skipped".into(), reason.to_string().into());
            }
            entry
        };
        let changes = self.plan.steps.iter().map(|step| {
            let action = match step.action {
                Action::Create => "create",
                Action::Overwrite => "overwrite",
                Action::Delete => "delete",
            };
            entry(&step.wanted.key, action, step.outcome)
        });
        let skipped =
            (self.plan.skipped.iter()).map(|(key, reason)| entry(key, "none", Outcome::Skipped(*reason)));
        let mut object = self.facts.clone();
        object.insert("keys".into(), json!(changes.chain(skipped).collect::<Vec<_>>()));
        object.insert("changed".into(), json!(self.plan.having(Outcome::Done).count()));
        object.insert("unchanged".into(), json!(self.plan.unchanged));
        object.insert("warnings".into(), json!(self.plan.warnings));
        object.into()
    }
}

fn describe(mask: &Mask, step: &Step, chars_max: usize) -> String {
    let value = |kv: &KeyValue| Value::new(mask, &kv.key, &kv.value);
    let expiry = match (step.seen.lease != 0, step.wanted.lease != 0) {
        (true, false) => " (no longer expires)",
        (false, true) => " (expires with its lease)",
        _ => "",
    };
    let chars_max = chars_max.saturating_sub(expiry.len()).max(10);
    let change = match step.action {
        Action::Overwrite if step.seen.value != step.wanted.value => {
            let summary = console_values::summary(&value(&step.seen), &value(&step.wanted));
            console_values::shorten(&summary, chars_max)
        }
        _ => brief(mask, &step.wanted.key, &step.wanted.value, chars_max),
    };
    change + expiry
}
