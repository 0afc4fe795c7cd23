//! Compares the members' data: their revisions, their hashes, and if those differ, the keys themselves.

use std::collections::BTreeSet;

use api::etcdserverpb as pb;
use bytes::Bytes;
use doctor::{Cluster, DIFFERING_KEYS_MAX, Hash};
use types::{MemberId, Revision};

use crate::Options;
use crate::contact::Contact;
use crate::error::{Error, within};

const PAGE_KEYS: i64 = 200;

/// Makes an outvoted member show its keys.
const COMPARE: (&str, &str) = ("mainstay-compare", "true");

/// Reads from the members in turn, and returns two reads between which the revision has gone down.
///
/// A linearizable read sees all that an earlier one has seen, so that never happens in a healthy cluster, however busy it is.
/// A hash can't replace this test, because a member that has skipped the latest writes still agrees on the earlier ones.
pub(crate) async fn find_revision_drop(contacts: &[&Contact]) -> Option<[(MemberId, Revision); 2]> {
    let mut previous: Option<(MemberId, Revision)> = None;
    // With two rounds, every member is asked after every other.
    for contact in contacts.iter().chain(contacts) {
        let Ok(header) = contact.read_linearizably().await else {
            continue;
        };
        let read = (MemberId(header.member_id), Revision(header.revision));
        if let Some(higher) = previous.replace(read).filter(|(_, revision)| *revision > read.1) {
            return Some([higher, read]);
        }
    }
    None
}

/// Asks each member for a hash at the newest revision that all voters have. Ordinary learners refuse the request.
pub(crate) async fn compare_data(options: &Options, contacts: &mut [Contact], cluster: &mut Cluster) {
    let revisions: BTreeSet<i64> = cluster
        .voters()
        .filter_map(|member| Some(member.status.as_ref()?.header.as_ref()?.revision))
        .collect();
    let Some(&revision) = revisions.first() else {
        return;
    };
    let is_idle = revisions.len() == 1;
    // Hash one member at a time, because etcd accepts no writes while it computes a hash.
    for member in cluster
        .members
        .iter_mut()
        .filter(|member| !member.awaits_promotion())
    {
        let own = contacts.iter_mut().filter(|contact| contact.id == member.id);
        let Some(contact) = own.max_by_key(|contact| contact.cluster_id) else {
            continue;
        };
        let hash = within(options.timeout, async {
            contact.log_in(options).await;
            let contact = &*contact;
            let hash_at = async |revision| {
                let request = pb::HashKvRequest { revision };
                (contact.ask::<pb::HashKvResponse>("Maintenance/HashKV", &request, false)).await
            };
            // For the revision of a compaction, a member answers with its hash from before that compaction, unless it
            // has restarted since. So we ask an idle cluster for its newest hash instead.
            if is_idle {
                let newest = hash_at(0).await?;
                if newest.header.is_some_and(|header| header.revision == revision) {
                    return Ok(newest);
                }
            }
            hash_at(revision).await
        });
        match hash.await {
            Ok(hash) => {
                member.hash = Some(Hash {
                    revision: Revision(revision),
                    compact_revision: Revision(hash.compact_revision),
                    hash: hash.hash,
                })
            }
            Err(error) => drop(
                member
                    .obstacle
                    .get_or_insert(format!("its data could not be hashed: {}", error)),
            ),
        }
    }
    let compacted: BTreeSet<Revision> = cluster
        .members
        .iter()
        .filter_map(|member| Some(member.hash?.compact_revision))
        .collect();
    if compacted.len() > 1 {
        cluster.obstacles.push(
            "The members have compacted different revisions, so their data could not be compared. Try again."
                .to_owned(),
        );
    } else if let Some([one, other]) = differing_pair(contacts, cluster) {
        match differing_keys(options, [one, other], revision).await {
            Ok(keys) => cluster.differing_keys = Some(keys),
            Err(error) => cluster
                .obstacles
                .push(format!("The keys that differ could not be listed: {error}.")),
        }
    }
}

fn differing_pair<'a>(contacts: &'a [Contact], cluster: &Cluster) -> Option<[&'a Contact; 2]> {
    let mut hashed = cluster.members.iter().filter_map(|member| {
        let own = contacts.iter().filter(|contact| contact.id == member.id);
        Some((own.max_by_key(|contact| contact.cluster_id)?, member.hash?))
    });
    let (one, hash) = hashed.next()?;
    Some([one, hashed.find(|(_, other)| *other != hash)?.0])
}

/// Reads both members page by page, until one more than [`DIFFERING_KEYS_MAX`] keys have turned out to differ.
async fn differing_keys(
    options: &Options,
    pair: [&Contact; 2],
    revision: i64,
) -> Result<Vec<Vec<u8>>, Error> {
    let mut request = pb::RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        limit: PAGE_KEYS,
        revision,
        serializable: true,
        ..pb::RangeRequest::default()
    };
    let mut keys = BTreeSet::new();
    while keys.len() <= DIFFERING_KEYS_MAX {
        let page = |at: usize| {
            within(
                options.timeout,
                pair[at].ask_with::<pb::RangeResponse>("KV/Range", &request, Some(COMPARE)),
            )
        };
        let pages = [page(0).await?, page(1).await?];
        let unfinished = pages.iter().filter(|page| page.more);
        let last = unfinished.filter_map(|page| Some(&page.kvs.last()?.key)).min();
        for (one, other) in [(&pages[0], &pages[1]), (&pages[1], &pages[0])] {
            let on_both = one
                .kvs
                .iter()
                .filter(|pair| last.is_none_or(|last| pair.key <= last));
            let differing = on_both.filter(|pair| !other.kvs.contains(pair));
            keys.extend(differing.map(|pair| pair.key.to_vec()));
        }
        let Some(last) = last else { break };
        request.key = [last, &[0][..]].concat().into();
    }
    Ok(Vec::from_iter(keys))
}
