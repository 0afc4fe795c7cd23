//! Answers `mainstay history`, under the console's rules for permissions and secrets.

use audit::history::{Page, Query, Row, difference};
use types::Revision;

use super::parts;
use super::store::{Change, Rev, SENT_BYTE_COST, Span, Store};
use crate::context::Context;
use crate::error::Error;

const ROWS_MAX: usize = 2000;
/// A slow write can be this many seconds out of order in the log, so we look that far beyond both ends of a period.
const DISORDER: i64 = 10;

pub(crate) fn page(context: &Context<'_>, query: &Query) -> Result<Page, Error> {
    let store = Store::new(context);
    let masked = [&context.settings.mask_prefixes, &context.settings.mask_fields].map(Vec::clone);
    let mut page = Page { masked, ..Page::default() };
    let row = |change: &Change, difference| Row {
        key: change.key.to_vec(),
        revision: Some(change.revision.0),
        version: change.version,
        origin: parts::visible_origin(context, change.revision),
        difference,
    };
    if !query.last_of.is_empty() {
        let changes = query
            .last_of
            .iter()
            .filter_map(|key| store.change(key, None).ok()?);
        page.rows.extend(changes.map(|change| row(&change, Vec::new())));
        return Ok(page);
    }
    let millis = |second: i64| (second.max(0) as u64).saturating_mul(1000);
    let cut = |second| context.member.authors().cut(millis(second), store.revision());
    let after = query
        .since
        .and_then(|since| cut(since.saturating_sub(DISORDER)).or_else(|| cut(since)));
    let up_to = query
        .until
        .and_then(|until| cut(until.saturating_add(DISORDER)).or_else(|| cut(until)));
    let first = after.map_or(Revision::ZERO, |cut| cut.revision + 1);
    let before = match query.before[..] {
        [main, sub] => Rev::new(Revision(main), sub),
        _ => Rev::new(up_to.map_or(store.revision(), |cut| cut.revision) + 1, 0),
    };
    let span = Span {
        start: query.key.clone(),
        end: match &query.range_end[..] {
            [] => Some([&query.key[..], &[0]].concat()),
            end => Some(end.to_vec()).filter(|end| *end != [0]),
        },
    };
    let revs = store.newest_changes(&span, Rev::new(first, 0)..before, query.only_deletions, ROWS_MAX);
    let period = query.since.map_or(0, millis)..query.until.map_or(u64::MAX, millis);
    for (at, rev) in revs.iter().enumerate() {
        let time = context.member.authors().origin(rev.rev.main).unix_ms;
        if time.is_none_or(|time| period.contains(&time)) {
            let change = store.read_change(*rev)?;
            let mut row = row(&change, Vec::new());
            let nothing = || store.decode(b"", b"");
            let old = match store.older(&change).filter(|_| change.version != 1) {
                Some(older) => store
                    .change(&change.key, Some(older))?
                    .map(|old| store.value(&old)),
                None => (change.version == 1).then(nothing),
            };
            let new = if change.is_put() {
                store.value(&change)
            } else {
                nothing()
            };
            row.difference = difference(old.as_ref(), &new);
            store.spend(
                SENT_BYTE_COST * (row.key.len() + row.difference.iter().map(String::len).sum::<usize>()),
            );
            page.rows.push(row);
        }
        if at + 1 == ROWS_MAX || page.rows.len() as u64 >= query.limit || store.is_exhausted() {
            page.next = Some([rev.rev.main.0, rev.rev.sub]);
            break;
        }
    }
    page.compacted = Some(store.compact_revision().0).filter(|compacted| *compacted >= first.0.max(2));
    Ok(page)
}
