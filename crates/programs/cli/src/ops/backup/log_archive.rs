//! The parts of the backup commands that show, check and replay the log archive.

use backup::{Error, Gap, Moment, Point, Restored, Restorer, Span, format_time};
use serde_json::{Value, json};

use super::{Backups, FROM, progress, work_dir};
use crate::Failure;
use crate::text::bytes;

impl Backups<'_> {
    pub(crate) fn with_restorer<T>(
        &self,
        work: impl FnOnce(&Restorer<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        work(&Restorer {
            archive: &self.archive,
            inventory: &self.inventory,
            identities: &self.identities,
            work_dir: &work_dir(self.context),
            progress: &progress(),
        })
    }

    /// The point in time selected by `--at`, `--revision`, `--before` or `--before-change`, if any. Fails if one of
    /// those flags is combined with `--from` or `--all`.
    pub(super) fn moment(&self) -> Result<Option<Moment>, Failure> {
        let parsed = &self.context.parsed;
        let mut names = parsed.command.flags.iter().map(|flag| flag.name);
        let other = names.find(|name| [FROM.name, "all"].contains(name) && parsed.given(name));
        match (crate::moment::parse(parsed)?, other) {
            (Some(_), Some(other)) => Err(Failure::bad_args(format!(
                "--{other} cannot be combined with --at, --revision, --before or --before-change"
            ))),
            (moment, _) => Ok(moment),
        }
    }

    /// Like [`Backups::moment`], but if the flags select no point in time, defaults to the end of the log archive.
    /// There is no default if the target has no log archive, or if `--from` selects a backup.
    pub(super) fn moment_or_latest(&self) -> Result<Option<Moment>, Failure> {
        let has_log = !self.inventory.spans().is_empty() || self.inventory.stranded().is_some();
        let is_latest = !self.context.parsed.given(FROM.name) && has_log;
        Ok(self.moment()?.or(is_latest.then_some(Moment::Latest)))
    }

    /// Restores the data as of `moment`, and prints any notes from the restore. Fails if the restore can't get all the
    /// way to `moment`.
    pub(crate) fn restore(&self, moment: &Moment) -> Result<Restored, Failure> {
        let restored = self
            .with_restorer(|restorer| restorer.restore(moment))?
            .complete()?;
        restored.notes.iter().for_each(|note| note!("{note}"));
        Ok(restored)
    }
}

pub(super) fn describe_restored(restored: &Restored) -> Value {
    let content = &restored.snapshot.content;
    json!({
        "time": format_time(restored.time),
        "revision": content.revision,
        "index": content.index,
        "hash": content.hash,
        "backup": restored.base.short(),
        "notes": restored.notes,
    })
}

fn describe_point(point: Point) -> Value {
    json!({"time": format_time(point.time), "revision": point.revision, "index": point.index})
}

/// Describes each restorable span of the log archive and each gap, as JSON and as text, newest first.
pub(super) fn summary(backups: &Backups<'_>) -> Vec<(Value, String)> {
    let span = |Span { from, to, files, .. }: Span<'_>| {
        let size = files.iter().fold(0, |sum, file| file.bytes.saturating_add(sum));
        let value = json!({"kind": "log", "from": describe_point(from), "to": describe_point(to), "files": files.len(), "bytes": size});
        (
            from.time,
            value,
            format!(
                "Any second can be restored from {from} to {to}: {} of log files.",
                bytes(size)
            ),
        )
    };
    let gap = |gap: Gap| {
        let value = json!({"kind": "gap", "from": describe_point(gap.from), "to": describe_point(gap.to), "cause": gap.cause});
        (gap.from.time, value, format!("There is a gap {gap}."))
    };
    let inventory = &backups.inventory;
    let mut lines: Vec<_> = inventory
        .spans()
        .into_iter()
        .map(span)
        .chain(inventory.gaps().into_iter().map(gap))
        .collect();
    lines.sort_by_key(|(time, ..)| *time);
    lines
        .into_iter()
        .rev()
        .map(|(_, value, text)| (value, text))
        .collect()
}

/// Verifies the log archive by replaying it, and returns the rows that `backup verify` prints. Replays the whole
/// archive if `is_whole` is set, and otherwise only its most recent part.
pub(super) fn verify(backups: &Backups<'_>, is_whole: bool) -> Result<Vec<(Value, Vec<String>)>, Failure> {
    let row = |from, to: Point, state: &str, problem: String, compared: usize| {
        let value = json!({
            "kind": "log", "from": describe_point(from), "to": describe_point(to),
            "state": state, "problem": problem, "compared_backups": compared,
        });
        (
            value,
            vec!["log".to_owned(), format_time(to.time), state.to_owned(), problem],
        )
    };
    let inventory = &backups.inventory;
    let mut rows = Vec::new();
    for span in inventory
        .spans()
        .iter()
        .rev()
        .take(if is_whole { usize::MAX } else { 1 })
    {
        let from = span.from;
        let to = span.to;
        rows.push(
            match backups.with_restorer(|restorer| restorer.verify(span, is_whole)) {
                Ok((from, compared)) => row(from, to, "replayed", String::new(), compared),
                Err(error @ Error::NoKey(_)) => row(
                    from,
                    to,
                    "unverified",
                    format!("its checksums are right, but {error}"),
                    0,
                ),
                Err(error) if error.is_damage() => row(from, to, "damaged", error.to_string(), 0),
                Err(error) => return Err(error.into()),
            },
        );
    }
    // Without `--all`, we report a lost log file only if it is newer than the second most recent scheduled backup.
    let scheduled = inventory
        .catalog
        .complete()
        .filter(|(_, manifest)| manifest.policy.is_some());
    let since = scheduled.rev().nth(1).map_or(i64::MIN, |(entry, manifest)| {
        manifest.point.map_or(entry.id.time, |point| point.time)
    });
    let is_recent_loss =
        |gap: &Gap| gap.cause == "lost-file" && (gap.from.time >= since || gap.to.time > since);
    for gap in inventory
        .gaps()
        .iter()
        .rev()
        .filter(|gap| is_whole || is_recent_loss(gap) || Some(gap.to) == inventory.stranded())
    {
        let state = if gap.cause == "lost-file" {
            "damaged"
        } else {
            "gap"
        };
        rows.push(row(gap.from, gap.to, state, gap.to_string(), 0));
    }
    Ok(rows)
}
