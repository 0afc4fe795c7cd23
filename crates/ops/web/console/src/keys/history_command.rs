//! Answers `mainstay history`, under the console's rules for permissions and secrets.

use std::ops::Range;

use audit::changes::{Page, Query, Row, difference};
use types::Revision;

use super::parts;
use super::store::{Change, Rev, SENT_BYTE_COST, Span, Store};
use crate::context::Context;
use crate::error::Error;

const ROWS_MAX: usize = 2000;
/// A slow write can be this many seconds out of order in the log, so we look that far beyond both ends of a period.
const DISORDER_SECONDS: i64 = 10;
/// A store begins at revision 1, so a compaction before this revision has removed nothing.
const FIRST_CHANGE: Revision = Revision(2);

pub(crate) fn page(context: &Context<'_>, query: &Query) -> Result<Page, Error> {
    let store = Store::new(context);
    let mut page = if query.last_of.is_empty() {
        changes_in_range(context, &store, query)?
    } else {
        last_changes(context, &store, &query.last_of)
    };
    page.masked = [
        context.settings.mask_prefixes.clone(),
        context.settings.mask_fields.clone(),
    ];
    Ok(page)
}

/// The last change of each key that the user may read.
fn last_changes(context: &Context<'_>, store: &Store<'_>, keys: &[Vec<u8>]) -> Page {
    let mut page = Page::default();
    for key in keys {
        if let Ok(Some(change)) = store.change(key, None) {
            page.rows.push(row(context, &change));
        }
    }
    page
}

fn changes_in_range(context: &Context<'_>, store: &Store<'_>, query: &Query) -> Result<Page, Error> {
    let mut page = Page::default();
    let revs = revs_to_search(context, store, query);
    if store.compact_revision() >= revs.start.main.max(FIRST_CHANGE) {
        page.compacted = Some(store.compact_revision().0);
    }
    let span = Span::of_range(&query.key, &query.range_end);
    let period_ms = query.since.map_or(0, millis)..query.until.map_or(u64::MAX, millis);
    let candidates = store.newest_changes(&span, revs, query.only_deletions, ROWS_MAX);
    for (at, found) in candidates.into_iter().enumerate() {
        let unix_ms = context.member.authors().origin(found.rev.main).unix_ms;
        if unix_ms.is_none_or(|unix_ms| period_ms.contains(&unix_ms)) {
            let change = store.read_change(found)?;
            page.rows.push(row_with_difference(context, store, &change)?);
        }
        if at + 1 == ROWS_MAX || page.rows.len() as u64 >= query.limit || store.is_exhausted() {
            page.next = Some([found.rev.main.0, found.rev.sub]);
            break;
        }
    }
    Ok(page)
}

/// The revisions that may lie in the query's period, and that no earlier page has covered.
fn revs_to_search(context: &Context<'_>, store: &Store<'_>, query: &Query) -> Range<Rev> {
    let cut_at = |second| context.member.authors().cut(millis(second), store.revision());
    let revision_near = |second: i64, margin: i64| {
        let cut = cut_at(second.saturating_add(margin)).or_else(|| cut_at(second))?;
        Some(cut.revision)
    };
    let after = query
        .since
        .and_then(|since| revision_near(since, -DISORDER_SECONDS));
    let first = after.map_or(Revision::ZERO, |after| after + 1);
    let end = match query.before[..] {
        [main, sub] => Rev::new(Revision(main), sub),
        _ => {
            let last = query
                .until
                .and_then(|until| revision_near(until, DISORDER_SECONDS));
            Rev::new(last.unwrap_or(store.revision()) + 1, 0)
        }
    };
    Rev::new(first, 0)..end
}

fn row(context: &Context<'_>, change: &Change) -> Row {
    Row {
        key: change.key.to_vec(),
        revision: Some(change.revision.0),
        version: change.version,
        origin: parts::visible_origin(context, change.revision),
        difference: Vec::new(),
    }
}

fn row_with_difference(context: &Context<'_>, store: &Store<'_>, change: &Change) -> Result<Row, Error> {
    let old = store.replaced_by(change)?.map(|put| store.value(&put));
    let new = change.is_put().then(|| store.value(change));
    let difference = difference(change.version, old.as_ref(), new.as_ref());
    let sent_bytes = change.key.len() + difference.iter().map(String::len).sum::<usize>();
    store.spend(SENT_BYTE_COST * sent_bytes);
    Ok(Row {
        difference,
        ..row(context, change)
    })
}

fn millis(second: i64) -> u64 {
    (second.max(0) as u64).saturating_mul(1000)
}
