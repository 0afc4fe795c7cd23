//! Compares the store hashes of all members and decides which members are corrupt. These are pure functions:
//! `apply::corruption_check` collects the hashes and raises the alarms.
//!
//! etcd: `server/etcdserver/corrupt.go`.

use std::collections::BTreeMap;

use gocompat::log::{Level, LogLine};
use mvcc::KeyValueHash;
use types::{MemberId, Revision};

/// The hash of another member's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerHash {
    /// The current revision of the store.
    pub current_revision: Revision,
    /// The revision up to which the store had been compacted when the hash was computed.
    pub compact_revision: Revision,
    /// The hash at the requested revision.
    pub hash: u32,
}

/// The response to [`crate::ToPeer::HashRequest`]. The transport always sends one, even if the peer is unreachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHashResponse {
    /// The member.
    pub from: MemberId,
    /// The requested revision.
    pub revision: Revision,
    /// `None` if the member could not be reached, or has no hash for the revision.
    pub hash: Option<PeerHash>,
}

/// The hashes of all other members.
pub(crate) type PeerHashes = BTreeMap<MemberId, Option<PeerHash>>;

/// The answer that more than half of all `members` have given. Those that are silent count against every answer.
fn majority<T: Copy + PartialEq>(answers: impl Iterator<Item = T>, members: usize) -> Option<T> {
    let answers = Vec::from_iter(answers);
    let has_majority = |answer: &T| 2 * answers.iter().filter(|other| *other == answer).count() > members;
    answers.iter().copied().find(has_majority)
}

/// The hashes that are based on the same compaction as `own`.
fn comparable(own: KeyValueHash, hashes: &PeerHashes) -> impl Iterator<Item = u32> + Clone {
    let peers = hashes.values().flatten();
    (peers.filter(move |peer| peer.compact_revision == own.compact_revision)).map(|peer| peer.hash)
}

/// The result of a comparison.
#[derive(Debug, Default)]
pub(crate) struct Finding {
    /// For the server log.
    pub(crate) lines: Vec<LogLine>,
    /// The members whose data is corrupt; [`MemberId::NONE`] if they cannot be identified.
    pub(crate) alarms: Vec<MemberId>,
    /// Whether the check can stop here, because either all members were compared or a mismatch was found.
    pub(crate) is_final: bool,
}

/// Compares the leader's store hash, `first`, with the other members' `hashes` at the same revision.
///
/// After the peers responded, the leader caught up through a read index and hashed its store a second time. `again` is
/// that second hash, and `current` is the store's revision at that point.
pub(crate) fn compare(
    leader: MemberId,
    first: KeyValueHash,
    again: KeyValueHash,
    current: Revision,
    hashes: &PeerHashes,
) -> Finding {
    let mut finding = Finding::default();
    // Log every mismatch, but raise only one alarm per comparison. The next comparison finds any other corrupt members.
    let mut alarm = |lines: &mut Vec<LogLine>, id: MemberId, line: LogLine| {
        lines.push(line);
        if finding.alarms.is_empty() {
            finding.alarms.push(id);
        }
    };
    let lines = &mut finding.lines;
    let is_same_question =
        (again.revision, again.compact_revision) == (first.revision, first.compact_revision);
    if is_same_question && again.hash != first.hash {
        alarm(
            lines,
            leader,
            LogLine::warn("found hash mismatch")
                .with("revision-1", first.revision)
                .with("compact-revision-1", first.compact_revision)
                .with("hash-1", u64::from(first.hash))
                .with("revision-2", again.revision)
                .with("compact-revision-2", again.compact_revision)
                .with("hash-2", u64::from(again.hash)),
        );
    }
    // etcd always blames the follower. We only name a member that differs from a majority, in which learners count
    // as they do in etcd's compaction check.
    let members = hashes.len() + 1;
    let healthy = majority(comparable(first, hashes).chain([first.hash]), members);
    let culprit = |follower: MemberId, is_follower_right: Option<bool>| match is_follower_right {
        Some(true) => leader,
        Some(false) => follower,
        None => MemberId::NONE,
    };
    let are_most = |is_ahead: &dyn Fn(&PeerHash) -> bool| {
        majority(hashes.values().flatten().map(is_ahead).chain([false]), members)
    };
    let is_ahead = |peer: &PeerHash| peer.current_revision > current;
    let has_compacted_more = |peer: &PeerHash| peer.compact_revision > again.compact_revision;
    let mut checked = 0;
    for (id, hash) in hashes {
        let (Some(peer), hex) = (hash, format!("{id:x}")) else {
            continue;
        };
        checked += 1;
        if is_ahead(peer) {
            alarm(
                lines,
                culprit(*id, are_most(&is_ahead)),
                LogLine::warn("revision from follower must be less than or equal to leader's")
                    .with("leader-revision", current)
                    .with("follower-revision", peer.current_revision)
                    .with("follower-peer-id", hex.clone()),
            );
        }
        if has_compacted_more(peer) {
            alarm(
                lines,
                culprit(*id, are_most(&has_compacted_more)),
                LogLine::warn("compact revision from follower must be less than or equal to leader's")
                    .with("leader-compact-revision", again.compact_revision)
                    .with("follower-compact-revision", peer.compact_revision)
                    .with("follower-peer-id", hex.clone()),
            );
        }
        if peer.compact_revision == first.compact_revision && peer.hash != first.hash {
            alarm(
                lines,
                culprit(*id, healthy.map(|hash| hash == peer.hash)),
                LogLine::warn("same compact revision then hashes must match")
                    .with("leader-compact-revision", again.compact_revision)
                    .with("leader-hash", u64::from(first.hash))
                    .with("follower-compact-revision", peer.compact_revision)
                    .with("follower-hash", u64::from(peer.hash))
                    .with("follower-peer-id", hex),
            );
        }
    }
    finding.lines.push(
        LogLine::info("finished peer corruption check").with("number-of-peers-checked", checked as u64),
    );
    finding.is_final = true;
    finding
}

/// Compares the hash that the leader computed during a compaction with the hashes that the other members computed
/// during the same compaction.
pub(crate) fn compare_compaction(leader: MemberId, own: KeyValueHash, hashes: &PeerHashes) -> Finding {
    let mut finding = Finding::default();
    let leader_id = format!("{leader:x}");
    let mut groups: BTreeMap<u32, Vec<MemberId>> = [(own.hash, vec![leader])].into();
    let mut checked = 0;
    for (id, hash) in hashes {
        let reason = match hash {
            None => "no response".to_owned(),
            Some(peer) if peer.compact_revision != own.compact_revision => format!(
                "the peer's CompactRevision {} doesn't match leader's CompactRevision {}",
                peer.compact_revision, own.compact_revision
            ),
            Some(peer) => {
                checked += 1;
                groups.entry(peer.hash).or_default().push(*id);
                continue;
            }
        };
        finding.lines.push(
            LogLine::warn("Skipped peer's hash")
                .with("number-of-peers", hashes.len() as u64)
                .with("leader-id", leader_id.clone())
                .with_id("peer-id", *id)
                .with("reason", reason),
        );
    }
    if groups.len() == 1 {
        finding.is_final = checked == hashes.len();
        let line = match finding.is_final {
            true => LogLine::info("successfully checked hash on whole cluster")
                .with("number-of-peers-checked", checked as u64),
            false => {
                LogLine::warn("skipped revision in compaction hash check; was not able to check all peers")
                    .with("number-of-peers-checked", checked as u64)
                    .with("number-of-peers", hashes.len() as u64)
            }
        };
        finding.lines.push(
            line.with("revision", own.revision)
                .with("compactRevision", own.compact_revision),
        );
        return finding;
    }
    finding.is_final = true;
    let healthy = majority(comparable(own, hashes).chain([own.hash]), hashes.len() + 1);
    let leaders = |line: LogLine| {
        line.with("leader-id", leader_id.clone())
            .with("leader-revision", own.revision)
            .with("leader-compact-revision", own.compact_revision)
            .with("leader-hash", u64::from(own.hash))
    };
    match healthy {
        Some(hash) => drop(groups.remove(&hash)),
        None => {
            finding.lines.push(leaders(LogLine::new(
                Level::Error,
                "Detected compaction hash mismatch but cannot identify the corrupted members, so intentionally set the memberID as 0",
            )));
            finding.alarms.push(MemberId::NONE);
        }
    }
    for (hash, ids) in groups {
        let names: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
        finding.lines.push(
            leaders(LogLine::new(Level::Error, "Detected compaction hash mismatch"))
                .with("peer-hash", u64::from(hash))
                .with("peer-ids", names.join(","))
                .with("quorum-exist", healthy.is_some()),
        );
        if healthy.is_some() {
            finding.alarms.extend(ids);
        }
    }
    finding
}

/// How a member's data compares with that of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Most voters have the same.
    Agrees,
    /// Most voters agree on something else.
    Outvoted,
    /// Some voter differs, but neither side has a majority.
    Differs,
    /// Too few voters could be compared.
    Unknown,
}

/// Judges a member's own answer by the `votes` of some of its cluster's `voters`, of which it may be one. Learners and read
/// replicas have no say, because any number of them can have copied the same damage from one leader.
pub(crate) fn standing<T: Copy + PartialEq>(own: T, votes: &[T], voters: usize) -> Standing {
    match majority(votes.iter().copied(), voters) {
        Some(vote) if vote == own => Standing::Agrees,
        Some(_) => Standing::Outvoted,
        None if votes.iter().any(|vote| *vote != own) => Standing::Differs,
        None => Standing::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: [u64; 0] = [];

    const OWN: KeyValueHash = KeyValueHash {
        hash: 7,
        compact_revision: Revision(10),
        revision: Revision(20),
    };

    fn peer(hash: u32, compact_revision: i64, current_revision: i64) -> Option<PeerHash> {
        Some(PeerHash {
            current_revision: Revision(current_revision),
            compact_revision: Revision(compact_revision),
            hash,
        })
    }

    fn alarms(again: KeyValueHash, hashes: &[(u64, Option<PeerHash>)]) -> Vec<u64> {
        let hashes = hashes.iter().map(|&(id, hash)| (MemberId(id), hash)).collect();
        let finding = compare(MemberId(1), OWN, again, again.revision, &hashes);
        finding.alarms.iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_member_with_a_different_hash_is_corrupt() {
        let good = peer(7, 10, 20);
        assert_eq!(alarms(OWN, &[(2, good), (3, good)]), NONE);
        assert_eq!(alarms(OWN, &[(2, good), (3, peer(8, 10, 20))]), [3]);
        // Hashes that are based on an older compaction cannot be compared. A member that does not respond is skipped.
        assert_eq!(alarms(OWN, &[(2, peer(8, 9, 20)), (3, None)]), NONE);
        // The leader has just confirmed its leadership and caught up, so nobody can rightly be ahead of it. If most
        // members are, it has lost something.
        for ahead in [peer(7, 10, 21), peer(7, 11, 20)] {
            assert_eq!(alarms(OWN, &[(2, ahead), (3, good)]), [2]);
            assert_eq!(alarms(OWN, &[(2, ahead), (3, ahead)]), [1]);
            assert_eq!(alarms(OWN, &[(2, ahead), (3, None)]), [0]);
        }
        let later = KeyValueHash {
            revision: Revision(21),
            hash: 9,
            ..OWN
        };
        assert_eq!(alarms(later, &[(2, peer(7, 10, 21))]), NONE);
        // The leader is corrupt if its second hash differs from its first hash of the same revision.
        assert_eq!(alarms(KeyValueHash { hash: 9, ..OWN }, &[(2, good)]), [1]);
        // Without a majority, the alarm names nobody.
        assert_eq!(alarms(OWN, &[(2, peer(8, 10, 20)), (3, peer(9, 10, 20))]), [0]);
        assert_eq!(alarms(OWN, &[(2, peer(8, 10, 20)), (3, None)]), [0]);
        // Both followers agree with each other but not with the leader, so the leader (member 1) gets the alarm.
        assert_eq!(alarms(OWN, &[(2, peer(8, 10, 20)), (3, peer(8, 10, 20))]), [1]);
    }

    #[test]
    fn only_a_majority_of_all_voters_can_outvote_a_member() {
        // Our own answer is "a". A learner's isn't among the votes.
        for (votes, voters, expected) in [
            ("aab", 3, Standing::Agrees),
            ("aa", 3, Standing::Agrees),
            ("abb", 3, Standing::Outvoted),
            ("ab", 3, Standing::Differs),
            ("ab", 2, Standing::Differs),
            ("abc", 3, Standing::Differs),
            ("a", 3, Standing::Unknown),
            ("abba", 5, Standing::Differs),
            ("b", 1, Standing::Outvoted),
        ] {
            assert_eq!(standing(b'a', votes.as_bytes(), voters), expected, "{votes}");
        }
    }

    fn compaction(hashes: &[(u64, Option<PeerHash>)]) -> (Vec<u64>, bool) {
        let hashes = hashes.iter().map(|&(id, hash)| (MemberId(id), hash)).collect();
        let finding = compare_compaction(MemberId(1), OWN, &hashes);
        (finding.alarms.iter().map(|id| id.0).collect(), finding.is_final)
    }

    #[test]
    fn without_a_majority_the_corrupt_members_are_unknown() {
        let good = peer(7, 10, 20);
        let bad = peer(8, 10, 20);
        assert_eq!(compaction(&[(2, good), (3, good)]), (vec![], true));
        assert_eq!(compaction(&[(2, good), (3, None)]), (vec![], false));
        assert_eq!(compaction(&[(2, good), (3, peer(8, 9, 20))]), (vec![], false));
        assert_eq!(compaction(&[(2, good), (3, bad)]), (vec![3], true));
        // The leader itself may be corrupt.
        assert_eq!(compaction(&[(2, bad), (3, bad)]), (vec![1], true));
        assert_eq!(compaction(&[(2, bad)]), (vec![0], true));
        assert_eq!(compaction(&[(2, bad), (3, peer(9, 10, 20))]), (vec![0], true));
        assert_eq!(
            compaction(&[(2, bad), (3, good), (4, good), (5, bad)]),
            (vec![2, 5], true)
        );
        assert_eq!(compaction(&[]), (vec![], true));
    }
}
