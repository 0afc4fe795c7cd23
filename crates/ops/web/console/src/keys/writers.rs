//! Finds out which programs are behind Kubernetes' writes. The client that we see is always the API server, so we
//! sample recently written objects instead, because an object records which program wrote it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use types::Revision;

use super::store::Store;
use crate::context::Context;

const PREFIXES_MAX: usize = 5;
/// Limits for sampling the history, which is read backwards in steps. Each step takes only a few changes per prefix, so
/// that the sample is spread over time.
const STEPS_MAX: usize = 10;
const STEP_REVISIONS: i64 = 100;
const STEP_CHANGES_MAX: usize = 5;

/// The program that writes most often to a prefix. Of the `sampled` puts, `writes` came from this program.
#[derive(Serialize)]
pub(crate) struct Writer {
    name: String,
    writes: usize,
    sampled: usize,
}

/// Finds the most frequent writer for each of the busiest Kubernetes prefixes. `writes` has the write count of each
/// prefix.
pub(crate) fn of_busiest<'a>(
    context: &Context<'_>,
    writes: impl Iterator<Item = (&'a [u8], u64)>,
) -> BTreeMap<&'a [u8], Writer> {
    let mut busiest: Vec<_> = writes
        .filter(|(prefix, count)| *count > 0 && usage_stats::prefix::kubernetes(prefix).is_some())
        .collect();
    busiest.sort_by_key(|(_, count)| Reverse(*count));
    let prefixes: Vec<_> = busiest
        .iter()
        .take(PREFIXES_MAX)
        .map(|(prefix, _)| *prefix)
        .collect();
    let samples = sample(&Store::new(context), &prefixes);
    let writers = prefixes
        .into_iter()
        .zip(samples)
        .filter_map(|(prefix, mut names)| {
            names.sort();
            let groups = names.chunk_by(|a, b| a == b);
            let (writes, name) = groups
                .filter_map(|group| Some((group.len(), group[0].clone()?)))
                .max()?;
            Some((
                prefix,
                Writer {
                    name,
                    writes,
                    sampled: names.len(),
                },
            ))
        });
    writers.collect()
}

/// For each prefix, the writers of some recent puts. A read error just ends the sample, because the Traffic page must
/// keep working when the disk fails.
fn sample(store: &Store<'_>, prefixes: &[&[u8]]) -> Vec<Vec<Option<String>>> {
    let index_of = |key: &[u8]| {
        let prefix = usage_stats::prefix::of(key);
        prefixes.iter().position(|known| *known == prefix)
    };
    let mut samples = vec![Vec::new(); prefixes.len()];
    let mut to = store.revision();
    for _ in 0..STEPS_MAX {
        let from = (to - STEP_REVISIONS + 1)
            .max(store.compact_revision())
            .max(Revision(1));
        if prefixes.is_empty() || from > to || store.is_exhausted() {
            break;
        }
        let mut seen = vec![0; prefixes.len()];
        let wanted = |key: &[u8]| {
            store.spend(key.len());
            index_of(key).is_some_and(|index| {
                seen[index] += 1;
                seen[index] <= STEP_CHANGES_MAX
            })
        };
        let Ok((changes, _)) = store.changes(from, to, wanted) else {
            break;
        };
        for put in changes
            .iter()
            .filter(|change| change.is_put() && !store.is_exhausted())
        {
            if let Some(index) = index_of(&put.key) {
                samples[index].push(store.value(put).writer());
            }
        }
        to = from - 1;
    }
    samples
}
