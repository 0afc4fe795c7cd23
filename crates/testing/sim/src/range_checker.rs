//! Creates range requests with all options, and compares each response with the model at its revision.

use api::etcdserverpb as pb;
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::mvccpb::KeyValue;
use types::Revision;

use crate::model::Version;
use crate::state_checker::{StateChecker, text};

/// Adds random options to a read.
pub fn add_random_options(
    read: &mut pb::RangeRequest,
    state_checker: &StateChecker,
    rng: &mut fastrand::Rng,
) {
    let now = state_checker.model.revision;
    let some_revision = |rng: &mut fastrand::Rng| (now.0 - rng.i64(0..80)).max(1);
    if rng.u8(0..3) == 0 {
        read.limit = rng.i64(1..8);
    }
    if rng.u8(0..4) == 0 {
        read.revision = some_revision(rng);
    }
    match rng.u8(0..8) {
        0 => read.count_only = true,
        1 => read.keys_only = true,
        2 | 3 => {
            // Always set a sort order, because without one etcd applies the limit before sorting.
            read.set_sort_order(match rng.bool() {
                true => SortOrder::Ascend,
                false => SortOrder::Descend,
            });
            let targets = [
                SortTarget::Key,
                SortTarget::Version,
                SortTarget::Create,
                SortTarget::Mod,
                SortTarget::Value,
            ];
            read.set_sort_target(targets[rng.usize(0..targets.len())]);
        }
        4 => match rng.u8(0..4) {
            0 => read.min_mod_revision = some_revision(rng),
            1 => read.max_mod_revision = some_revision(rng),
            2 => read.min_create_revision = some_revision(rng),
            _ => read.max_create_revision = some_revision(rng),
        },
        _ => {}
    }
}

/// The value by which a response is sorted.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum By {
    Bytes(Vec<u8>),
    Number(i64),
}

fn by(target: SortTarget, key: &[u8], version: &Version) -> By {
    match target {
        SortTarget::Key => By::Bytes(key.to_vec()),
        SortTarget::Version => By::Number(version.version),
        SortTarget::Create => By::Number(version.create.0),
        SortTarget::Mod => By::Number(version.revision.0),
        SortTarget::Value => By::Bytes(version.value.clone().unwrap_or_default()),
    }
}

/// Checks the response of a member at `revision`.
pub fn check(
    state_checker: &StateChecker,
    read: &pb::RangeRequest,
    answer: &pb::RangeResponse,
    revision: Revision,
) -> Result<(), String> {
    let at = if read.revision > 0 {
        Revision(read.revision)
    } else {
        revision
    };
    if at > revision {
        return Err(format!(
            "the response has revision {revision}, but {at} was requested"
        ));
    }
    let all = state_checker.model.range(&read.key, &read.range_end, at);
    if answer.count != all.len() as i64 {
        return Err(format!(
            "the response counts {} keys, the model {}",
            answer.count,
            all.len()
        ));
    }
    if read.count_only {
        return match answer.kvs.is_empty() && !answer.more {
            true => Ok(()),
            false => Err("the response to a count has keys".to_owned()),
        };
    }
    let within = |min: i64, max: i64, is: Revision| {
        (min == 0 || is >= Revision(min)) && (max == 0 || is <= Revision(max))
    };
    let mut expected: Vec<(&[u8], &Version)> = all
        .into_iter()
        .filter(|(_, version)| {
            within(read.min_mod_revision, read.max_mod_revision, version.revision)
                && within(read.min_create_revision, read.max_create_revision, version.create)
        })
        .collect();
    let target = read.sort_target();
    if read.sort_order() != SortOrder::None {
        expected.sort_by_key(|(key, version)| by(target, key, version));
        if read.sort_order() == SortOrder::Descend {
            expected.reverse();
        }
    }
    let limit = usize::try_from(read.limit).ok().filter(|limit| *limit > 0);
    let shown = expected.len().min(limit.unwrap_or(usize::MAX));
    if answer.more != (shown < expected.len()) || answer.kvs.len() != shown {
        return Err(format!(
            "the response has {} keys and more={}; the model has {}, of which {shown} were requested",
            answer.kvs.len(),
            answer.more,
            expected.len()
        ));
    }
    let mut before: Option<&[u8]> = None;
    for (kv, (key, version)) in answer.kvs.iter().zip(&expected) {
        // Keys that tie in the sort may come in any order, but none may repeat.
        let found = expected.iter().find(|(key, _)| *key == kv.key.as_ref());
        let fits = found.is_some_and(|(own, made)| {
            by(target, own, made) == by(target, key, version) && same(kv, made, read.keys_only)
        });
        if !fits || before == Some(kv.key.as_ref()) {
            return Err(format!("{kv:?} instead of {} {version:?}", text(key)));
        }
        before = Some(kv.key.as_ref());
    }
    Ok(())
}

fn same(kv: &KeyValue, version: &Version, keys_only: bool) -> bool {
    let numbers = (kv.mod_revision, kv.create_revision, kv.version)
        == (version.revision.0, version.create.0, version.version);
    match keys_only {
        // With `keys_only`, etcd 3.7 omits the lease as well as the value.
        true => numbers && kv.value.is_empty() && (kv.lease == 0 || kv.lease == version.lease.0),
        false => {
            numbers && kv.lease == version.lease.0 && version.value.as_deref() == Some(kv.value.as_ref())
        }
    }
}
