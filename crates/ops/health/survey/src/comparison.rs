//! Compares the members' data: their revisions, their digests or hashes, and if those differ, the keys themselves.

use std::collections::BTreeSet;
use std::time::Duration;

use api::comparison::Reports;
use api::etcdserverpb as pb;
use bytes::Bytes;
use doctor::{Cluster, DIFFERING_KEYS_MAX, Hash};
use types::{MemberId, Revision};

use crate::Options;
use crate::contact::Contact;
use crate::error::{Error, within};

const PAGE_KEYS: i64 = 200;
/// How long a member may take to read all its data, unless the command has a longer timeout.
const READ_ALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes an outvoted member show its keys, and turns a request for a hash into a comparison of all members.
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

/// Has the members compare their digests. If any of them can't take part, we compare etcd's hashes too.
pub(crate) async fn compare_data(options: &Options, contacts: &mut [Contact], cluster: &mut Cluster) {
    let running = |cluster: &Cluster| {
        Vec::from_iter(
            cluster
                .members
                .iter()
                .filter(|it| it.status.is_some())
                .map(|it| it.id),
        )
    };
    if running(cluster).len() < 2 {
        return;
    }
    collect_digests(options, contacts, cluster).await;
    if running(cluster)
        .iter()
        .any(|id| !cluster.digests.contains_key(id))
    {
        collect_hashes(options, contacts, cluster).await;
    }
    let voters = cluster.members.iter().filter(|member| !member.awaits_promotion());
    let digests = voters.clone().filter_map(|it| {
        let digest = cluster.digests.get(&it.id)?;
        Some((it.id, digest.revision, digest.keys))
    });
    let hashes = voters.filter_map(|it| Some((it.id, it.hash?.revision.0, it.hash?.hash)));
    if let Some(pair) = differing_pair(contacts, digests).or_else(|| differing_pair(contacts, hashes)) {
        for (at, _) in pair {
            drop(tokio::time::timeout(options.timeout, contacts[at].log_in(options)).await);
        }
        match differing_keys(options, pair.map(|(at, revision)| (&contacts[at], revision))).await {
            Ok(keys) => cluster.differing_keys = Some(keys),
            Err(error) => cluster
                .obstacles
                .push(format!("The keys that differ could not be listed: {error}.")),
        }
    }
}

/// The position of the best contact with a member, which is one that serves gRPC.
fn contact_of(contacts: &[Contact], id: MemberId) -> Option<usize> {
    let own = (0..contacts.len()).filter(|at| contacts[*at].id == id);
    own.max_by_key(|at| contacts[*at].cluster_id)
}

/// Asks one member that runs Mainstay for the digests of all of them.
async fn collect_digests(options: &Options, contacts: &mut [Contact], cluster: &mut Cluster) {
    // Version 1.2 has neither digests nor this metric.
    let is_expected =
        |member: &doctor::Member| member.status.is_some() && member.metric("mainstay_sidelined").is_some();
    let expected = cluster.members.iter().filter(|member| is_expected(member));
    let asked = expected
        .clone()
        .max_by_key(|member| member.can_read)
        .filter(|_| expected.count() > 1);
    let Some(at) = asked.and_then(|member| contact_of(contacts, member.id)) else {
        return;
    };
    let response = within(options.timeout.max(READ_ALL_TIMEOUT), async {
        contacts[at].log_in(options).await;
        let request = pb::HashKvRequest::default();
        contacts[at]
            .ask_with::<Reports>("Maintenance/HashKV", &request, Some(COMPARE))
            .await
    });
    let reports = match response.await {
        Ok(response) => response.reports.into_iter(),
        Err(error) => {
            return cluster.obstacles.push(format!(
                "The members' data could not be compared in full: {error}."
            ));
        }
    };
    cluster.digests = reports
        .filter_map(|report| Some((MemberId(report.member_id), report.digest?)))
        .collect();
    for member in &mut cluster.members {
        if is_expected(member) && !cluster.digests.contains_key(&member.id) {
            let text = "it couldn't read all its data in time for the comparison";
            member.obstacle.get_or_insert(text.to_owned());
        }
    }
}

/// Asks each member for a hash at the newest revision that all voters have. Ordinary learners refuse the request.
async fn collect_hashes(options: &Options, contacts: &mut [Contact], cluster: &mut Cluster) {
    let revisions: BTreeSet<i64> = cluster
        .voters()
        .filter_map(|member| Some(member.status.as_ref()?.header.as_ref()?.revision))
        .collect();
    let Some(&revision) = revisions.first() else {
        return;
    };
    let is_idle = revisions.len() == 1;
    // Hash one member at a time, because etcd accepts no writes while it computes a hash.
    for member in &mut cluster.members {
        if member.awaits_promotion() {
            if member.status.is_some() && !cluster.digests.contains_key(&member.id) {
                let text = "the data of this learner can't be compared until it is promoted";
                member.obstacle.get_or_insert(text.to_owned());
            }
            continue;
        }
        let Some(contact) = contact_of(contacts, member.id).map(|at| &mut contacts[at]) else {
            continue;
        };
        let hash = within(options.timeout.max(READ_ALL_TIMEOUT), async {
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
        cluster.members.iter_mut().for_each(|member| member.hash = None);
    }
}

/// Takes members with a revision and a hash of their keys. Returns the contacts and revisions of two that differ.
fn differing_pair(
    contacts: &[Contact],
    hashed: impl Iterator<Item = (MemberId, i64, u32)>,
) -> Option<[(usize, i64); 2]> {
    let mut hashed =
        hashed.filter_map(|(id, revision, hash)| Some(((contact_of(contacts, id)?, revision), hash)));
    let (one, hash) = hashed.next()?;
    Some([one, hashed.find(|(_, other)| *other != hash)?.0])
}

/// Reads both members at their revisions, until one more than [`DIFFERING_KEYS_MAX`] keys have turned out to differ.
async fn differing_keys(options: &Options, pair: [(&Contact, i64); 2]) -> Result<Vec<Vec<u8>>, Error> {
    let mut request = pb::RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        limit: PAGE_KEYS,
        serializable: true,
        ..pb::RangeRequest::default()
    };
    let mut keys = BTreeSet::new();
    while keys.len() <= DIFFERING_KEYS_MAX {
        let page = async |(contact, revision): (&Contact, i64)| {
            let request = pb::RangeRequest {
                revision,
                ..request.clone()
            };
            within(
                options.timeout,
                contact.ask_with::<pb::RangeResponse>("KV/Range", &request, Some(COMPARE)),
            )
            .await
        };
        let pages = [page(pair[0]).await?, page(pair[1]).await?];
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
