//! A set of changes that the user previews and confirms, as `undo` and `import` make them.
//!
//! Each write is conditional on the key being as it was in the preview, so a plan never overwrites a change that the
//! user hasn't seen. Writes are sent in order, in transactions of several keys. A plan that is interrupted leaves some
//! keys written, and the next run finds nothing left to do for those.

use std::collections::VecDeque;

use api::error::{LEASE_NOT_FOUND, REQUEST_TOO_LARGE, TOO_MANY_OPS};
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{self as pb, response_op::Response};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use console_values::{Mask, Value};
use serde_json::{Map, json};

use crate::context::print::Format;
use crate::context::{Context, decode};
use crate::flags::{Flag, switch};
use crate::progress::Progress;
use crate::terminal::{self, BAD, FAINT, GOOD, WARNING, brief, confirm, count, fit, paint, shown};
use crate::{EXIT_ERROR, Failure, json};

pub(super) const YES: Flag = switch("yes", "Make the changes without asking").short('y');
pub(super) const DRY_RUN: Flag = switch("dry-run", "List every change, and make none");
pub(super) const ALLOW_EMPTY: Flag = switch(
    "allow-empty",
    "Go ahead although the prefix is empty, or there are no keys to copy",
);

/// How many keys of each kind the preview lists, unless it is a dry run.
const PREVIEW_KEYS: usize = 15;
/// The size of a transaction. Both limits are below those of a member with default settings.
const BATCH_KEYS: usize = 100;
const BATCH_BYTES: usize = 1 << 20;

pub(super) const LEASE_ENDED: &str = "its lease has ended";
const CHANGED: &str = "it changed after the preview";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Create,
    Overwrite,
    Delete,
}

struct Step {
    action: Action,
    /// The key with its new value and lease.
    wanted: KeyValue,
    /// The key as the preview saw it. For a missing key, the mod revision is 0.
    seen: KeyValue,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Planned,
    Done,
    Skipped(&'static str),
}

/// Describes a change in the given number of columns.
type Description<'a> = Box<dyn Fn(usize) -> String + 'a>;

#[derive(Default)]
pub(super) struct Plan {
    /// The sentence above the preview.
    pub(super) heading: String,
    /// Further fields of the JSON output.
    pub(super) facts: Map<String, serde_json::Value>,
    /// Keys that we leave alone, each with the reason.
    pub(super) skipped: Vec<(Bytes, &'static str)>,
    pub(super) warnings: Vec<String>,
    /// Advice that follows the preview.
    pub(super) notes: Vec<String>,
    /// What the user has to change to repeat the command, as the end of a sentence.
    pub(super) to_repeat: String,
    /// Set if others are expected to create some of the keys while we work, so that this is no reason to fail.
    pub(super) expects_conflicts: bool,
    steps: Vec<Step>,
    unchanged: usize,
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

/// Whether two versions of a key have the same value, and either both expire or neither does. The lease IDs may differ,
/// as they do after the key's owner has registered again.
pub(super) fn is_same(one: &KeyValue, other: &KeyValue) -> bool {
    one.value == other.value && (one.lease == 0) == (other.lease == 0)
}

impl Plan {
    /// Plans to write `wanted`, unless the key, which is now `present`, is already the same.
    pub(super) fn put(&mut self, wanted: KeyValue, present: Option<KeyValue>) {
        match present {
            Some(present) if is_same(&present, &wanted) => self.unchanged += 1,
            Some(present) => self.add(Action::Overwrite, wanted, present),
            None => self.add(Action::Create, wanted, KeyValue::default()),
        }
    }

    pub(super) fn delete(&mut self, present: KeyValue) {
        self.add(Action::Delete, present.clone(), present);
    }

    fn add(&mut self, action: Action, wanted: KeyValue, seen: KeyValue) {
        self.steps.push(Step {
            action,
            wanted,
            seen,
            outcome: Outcome::Planned,
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Shows the plan, asks, makes the changes, and reports on them.
    pub(super) async fn run(mut self, context: &Context) -> Result<(), Failure> {
        let (is_json, is_dry) = (
            context.printer.format == Format::Json,
            context.parsed.is(DRY_RUN.name),
        );
        let asks = !self.is_empty() && !is_dry && !context.parsed.is(YES.name);
        if !is_json {
            say!("{}", self.preview(is_dry));
        } else if asks {
            note!("{}", self.preview(false));
        }
        if asks {
            confirm(&format!(
                "\nChange {} in {}?",
                count(self.steps.len(), "key"),
                context.place()
            ))?;
        }
        let mut result = Ok(());
        if !is_dry && !self.is_empty() {
            result = self.apply(context).await;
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
        match self.having(Outcome::Skipped(CHANGED)).count() {
            changed @ 1.. if !self.expects_conflicts => Err(Failure::new(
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

    fn having(&self, outcome: Outcome) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(move |step| step.outcome == outcome)
    }

    fn total(&self, action: Action, outcome: Outcome) -> usize {
        self.having(outcome).filter(|step| step.action == action).count()
    }

    /// Lists the totals that aren't 0, as in "3 to create, 1 skipped".
    fn totals(&self, outcome: Outcome, words: [&str; 3]) -> String {
        let actions =
            [Action::Create, Action::Overwrite, Action::Delete].map(|action| self.total(action, outcome));
        let late = self
            .steps
            .iter()
            .filter(|step| matches!(step.outcome, Outcome::Skipped(_)));
        let others = [
            (self.skipped.len() + late.count(), "skipped"),
            (self.unchanged, "unchanged"),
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
            for step in self.steps.iter().filter(|step| step.action == action).take(limit) {
                rows.push((
                    paint(style, marker),
                    shown(&step.wanted.key),
                    Box::new(|room| step.describe(room)),
                ));
            }
            rows.extend(more(self.total(action, Outcome::Planned)));
        }
        for (key, reason) in self.skipped.iter().take(limit) {
            rows.push((
                "!".to_owned(),
                shown(key),
                Box::new(move |_| format!("skipped: {reason}")),
            ));
        }
        rows.extend(more(self.skipped.len()));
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
        let summary = match (self.is_empty(), totals.is_empty()) {
            (true, true) => "There is nothing to change.".to_owned(),
            (true, false) => format!("There is nothing to change: {totals}."),
            (false, _) => format!("Keys: {totals}."),
        };
        let warnings =
            (self.warnings.iter()).map(|text| format!("{} {}", paint(WARNING, "Warning:"), fit(text, 9)));
        let paragraphs = [
            fit(&self.heading, 0),
            lines.collect::<Vec<_>>().join("\n"),
            summary,
        ]
        .into_iter()
        .chain(self.notes.iter().map(|text| fit(text, 0)))
        .chain(warnings);
        paragraphs
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join("\n\n")
    }

    async fn apply(&mut self, context: &Context) -> Result<(), Failure> {
        // Connect only now, because the user may have taken longer to answer than a login lasts.
        let client = context.connect().await?;
        let mut progress = Progress::of_keys("writing");
        progress.set_total(self.steps.len() as u64);
        let mut batches = VecDeque::from([&mut self.steps[..]]);
        while let Some(steps) = batches.pop_front() {
            let mut size = 0;
            let fitting = steps.iter().take(BATCH_KEYS).take_while(|step| {
                size += 2 * step.wanted.key.len() + step.wanted.value.len();
                size <= BATCH_BYTES
            });
            let length = fitting.count().max(1);
            let (batch, rest) = steps.split_at_mut(length);
            if !rest.is_empty() {
                batches.push_front(rest);
            }
            let request = pb::TxnRequest {
                success: batch.iter().map(Step::operation).collect(),
                ..Default::default()
            };
            // These errors reject the whole transaction, although a smaller one may succeed.
            let may_split = |failure: &Failure| {
                [TOO_MANY_OPS, REQUEST_TOO_LARGE, LEASE_NOT_FOUND]
                    .iter()
                    .any(|error| failure.is(error))
            };
            match (context.call(&client, "KV/Txn", &request).await, batch) {
                (Ok(response), batch) => {
                    for (step, result) in batch
                        .iter_mut()
                        .zip(decode::<pb::TxnResponse>(&response)?.responses)
                    {
                        step.outcome = match result.response {
                            Some(Response::ResponseTxn(inner)) if inner.succeeded => Outcome::Done,
                            _ => Outcome::Skipped(CHANGED),
                        };
                    }
                    progress.add(length as u64);
                }
                (Err(failure), [step]) if failure.is(&LEASE_NOT_FOUND) => {
                    step.outcome = Outcome::Skipped(LEASE_ENDED);
                }
                (Err(failure), batch @ [_, _, ..]) if may_split(&failure) => {
                    let (first, second) = batch.split_at_mut(length / 2);
                    batches.push_front(second);
                    batches.push_front(first);
                }
                (Err(failure), batch) => {
                    return Err(failure.wrapped(&format!("stopped at {}: ", shown(&batch[0].wanted.key)), ""));
                }
            }
        }
        Ok(())
    }

    fn report(&self) {
        say!("");
        for step in &self.steps {
            if let Outcome::Skipped(reason) = step.outcome {
                say!("  ! {}  skipped: {reason}", shown(&step.wanted.key));
            }
        }
        let totals = self.totals(Outcome::Done, ["created", "overwritten", "deleted"]);
        match self.having(Outcome::Planned).count() {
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
            entry.insert("done".into(), (outcome == Outcome::Done).into());
            if let Outcome::Skipped(reason) = outcome {
                entry.insert("skipped".into(), reason.into());
            }
            entry
        };
        let changes = self.steps.iter().map(|step| {
            let action = match step.action {
                Action::Create => "create",
                Action::Overwrite => "overwrite",
                Action::Delete => "delete",
            };
            entry(&step.wanted.key, action, step.outcome)
        });
        let skipped = (self.skipped.iter()).map(|(key, reason)| entry(key, "none", Outcome::Skipped(reason)));
        let mut object = self.facts.clone();
        object.insert("keys".into(), json!(changes.chain(skipped).collect::<Vec<_>>()));
        object.insert("changed".into(), json!(self.having(Outcome::Done).count()));
        object.insert("unchanged".into(), json!(self.unchanged));
        object.insert("warnings".into(), json!(self.warnings));
        object.into()
    }
}

impl Step {
    fn describe(&self, chars_max: usize) -> String {
        let value = |kv: &KeyValue| Value::new(&Mask::default(), &kv.key, &kv.value);
        let expiry = match (self.seen.lease != 0, self.wanted.lease != 0) {
            (true, false) => " (no longer expires)",
            (false, true) => " (expires with its lease)",
            _ => "",
        };
        let chars_max = chars_max.saturating_sub(expiry.len()).max(10);
        let change = match self.action {
            Action::Overwrite if self.seen.value != self.wanted.value => {
                let summary = console_values::summary(&value(&self.seen), &value(&self.wanted));
                console_values::shorten(&summary, chars_max)
            }
            _ => brief(&self.wanted.key, &self.wanted.value, chars_max),
        };
        change + expiry
    }

    /// A nested transaction that makes the change if the key is still as the preview saw it.
    fn operation(&self) -> pb::RequestOp {
        let KeyValue {
            key, value, lease, ..
        } = self.wanted.clone();
        let is_unchanged = pb::Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(self.seen.mod_revision)),
            ..Default::default()
        };
        let write = match self.action {
            Action::Delete => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key,
                ..Default::default()
            }),
            Action::Create | Action::Overwrite => Request::RequestPut(pb::PutRequest {
                key,
                value,
                lease,
                ..Default::default()
            }),
        };
        let operation = |request| pb::RequestOp {
            request: Some(request),
        };
        operation(Request::RequestTxn(pb::TxnRequest {
            compare: vec![is_unchanged],
            success: vec![operation(write)],
            failure: Vec::new(),
        }))
    }
}
