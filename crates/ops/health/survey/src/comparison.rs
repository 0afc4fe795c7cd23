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

/// Leaves either end of a key range open.
const UNBOUNDED: &[u8] = &[0];
/// How many keys we read from a member at once.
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
        let revision = Revision(header.revision);
        let read = (MemberId(header.member_id), revision);
        if let Some(earlier @ (_, earlier_revision)) = previous
            && earlier_revision > revision
        {
            return Some([earlier, read]);
        }
        previous = Some(read);
    }
    None
}

/// Has the members compare their digests. If any of them can't take part, we compare etcd's hashes too.
pub(crate) async fn compare_data(options: &Options, contacts: &mut [Contact], cluster: &mut Cluster) {
    let running = cluster.members.iter().filter(|member| member.status.is_some());
    let running = Vec::from_iter(running.map(|member| member.id));
    if running.len() < 2 {
        return;
    }
    collect_digests(options, contacts, cluster).await;
    if running.iter().any(|id| !cluster.digests.contains_key(id)) {
        collect_hashes(options, contacts, cluster).await;
        discard_incomparable_hashes(cluster);
    }
    let Some(sides) = differing_sides(contacts, cluster) else {
        return;
    };
    for side in sides {
        // If the login fails, the reads will say so.
        let _ = tokio::time::timeout(options.timeout, contacts[side.contact].log_in(options)).await;
    }
    match differing_keys(options, contacts, sides).await {
        Ok(keys) => cluster.differing_keys = Some(keys),
        Err(error) => cluster
            .obstacles
            .push(format!("The keys that differ could not be listed: {error}.")),
    }
}

/// The position of the best contact with a member, which is one that serves gRPC.
fn contact_of(contacts: &[Contact], id: MemberId) -> Option<usize> {
    let own = (0..contacts.len()).filter(|at| contacts[*at].id == id);
    // Only a contact that serves gRPC has a cluster ID, and `Some` ranks above `None`.
    own.max_by_key(|at| contacts[*at].cluster_id)
}

/// Asks one member that runs Mainstay for the digests of all of them.
async fn collect_digests(options: &Options, contacts: &mut [Contact], cluster: &mut Cluster) {
    // Version 1.2 has neither digests nor this metric.
    let supports_digests =
        |member: &doctor::Member| member.status.is_some() && member.metric("mainstay_sidelined").is_some();
    let capable = Vec::from_iter(cluster.members.iter().filter(|member| supports_digests(member)));
    if capable.len() < 2 {
        return;
    }
    // Prefer a member that has completed a linearizable read: `Some(true)` ranks highest.
    let asked = capable.iter().max_by_key(|member| member.can_read);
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
            cluster.obstacles.push(format!(
                "The members' data could not be compared in full: {error}."
            ));
            return;
        }
    };
    cluster.digests = reports
        .filter_map(|report| Some((MemberId(report.member_id), report.digest?)))
        .collect();
    for member in &mut cluster.members {
        if supports_digests(member) && !cluster.digests.contains_key(&member.id) {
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
        let hash = ask_for_hash(options, contact, Revision(revision), is_idle);
        match within(options.timeout.max(READ_ALL_TIMEOUT), hash).await {
            Ok(response) => {
                member.hash = Some(Hash {
                    revision: Revision(revision),
                    compact_revision: Revision(response.compact_revision),
                    hash: response.hash,
                });
            }
            Err(error) => {
                let text = format!("its data could not be hashed: {error}");
                member.obstacle.get_or_insert(text);
            }
        }
    }
}

async fn ask_for_hash(
    options: &Options,
    contact: &mut Contact,
    revision: Revision,
    is_idle: bool,
) -> Result<pb::HashKvResponse, Error> {
    contact.log_in(options).await;
    // For the revision of a compaction, a member answers with its hash from before that compaction, unless it has
    // restarted since. So we ask an idle cluster for its newest hash instead.
    if is_idle {
        let request = pb::HashKvRequest::default();
        let newest: pb::HashKvResponse = contact.ask("Maintenance/HashKV", &request, false).await?;
        if newest.header.is_some_and(|header| header.revision == revision.0) {
            return Ok(newest);
        }
    }
    let request = pb::HashKvRequest { revision: revision.0 };
    contact.ask("Maintenance/HashKV", &request, false).await
}

/// A hash covers the revisions since the last compaction, so it differs between members that have compacted differently.
fn discard_incomparable_hashes(cluster: &mut Cluster) {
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

/// One member in a comparison.
#[derive(Clone, Copy)]
struct Side {
    /// Its position among the contacts.
    contact: usize,
    revision: Revision,
    /// The hash of its keys at that revision.
    hash: u32,
}

/// Finds two members whose keys differ. A digest can't be compared with one of etcd's hashes.
fn differing_sides(contacts: &[Contact], cluster: &Cluster) -> Option<[Side; 2]> {
    let mut by_digest = Vec::new();
    let mut by_hash = Vec::new();
    for member in cluster.members.iter().filter(|member| !member.awaits_promotion()) {
        let Some(contact) = contact_of(contacts, member.id) else {
            continue;
        };
        if let Some(digest) = cluster.digests.get(&member.id) {
            by_digest.push(Side {
                contact,
                revision: Revision(digest.revision),
                hash: digest.keys,
            });
        }
        if let Some(Hash { revision, hash, .. }) = member.hash {
            by_hash.push(Side {
                contact,
                revision,
                hash,
            });
        }
    }
    differing_pair(&by_digest).or_else(|| differing_pair(&by_hash))
}

fn differing_pair(sides: &[Side]) -> Option<[Side; 2]> {
    let first = sides.first()?;
    let other = sides.iter().find(|side| side.hash != first.hash)?;
    Some([*first, *other])
}

/// Reads both members at their revisions, until one more than [`DIFFERING_KEYS_MAX`] keys have turned out to differ.
async fn differing_keys(
    options: &Options,
    contacts: &[Contact],
    [left, right]: [Side; 2],
) -> Result<Vec<Vec<u8>>, Error> {
    let mut from = Bytes::from_static(UNBOUNDED);
    let mut keys = BTreeSet::new();
    while keys.len() <= DIFFERING_KEYS_MAX {
        let left_page = read_page(options, &contacts[left.contact], left.revision, &from).await?;
        let right_page = read_page(options, &contacts[right.contact], right.revision, &from).await?;
        // The pages may end at different keys, and we can only judge the range that both cover.
        let unfinished = [&left_page, &right_page].into_iter().filter(|page| page.more);
        let last = unfinished.filter_map(|page| Some(&page.kvs.last()?.key)).min();
        for (one, other) in [(&left_page, &right_page), (&right_page, &left_page)] {
            for pair in &one.kvs {
                let is_covered = last.is_none_or(|last| pair.key <= last);
                if is_covered && !other.kvs.contains(pair) {
                    keys.insert(pair.key.to_vec());
                }
            }
        }
        let Some(last) = last else { break };
        // The next possible key.
        from = [last, &[0][..]].concat().into();
    }
    Ok(Vec::from_iter(keys))
}

async fn read_page(
    options: &Options,
    contact: &Contact,
    revision: Revision,
    from: &Bytes,
) -> Result<pb::RangeResponse, Error> {
    let request = pb::RangeRequest {
        key: from.clone(),
        range_end: Bytes::from_static(UNBOUNDED),
        revision: revision.0,
        limit: PAGE_KEYS,
        serializable: true,
        ..pb::RangeRequest::default()
    };
    within(
        options.timeout,
        contact.ask_with("KV/Range", &request, Some(COMPARE)),
    )
    .await
}
