//! Decides which version the cluster and the data file should have, which is what drives rolling upgrades and
//! downgrades.
//!
//! The cluster version rises to the lowest version that any member runs, and only falls during an explicit downgrade.
//! The storage version follows the cluster version. The transport collects the peers' versions, and the apply stage
//! acts on the decisions.
//!
//! etcd: `server/etcdserver/version/monitor.go`.

use std::collections::BTreeMap;
use std::time::Duration;

use api::clock::Instant;
use api::version::{MIN_CLUSTER_VERSION, ReleaseLine, Version};
use state_machine::Membership;
use types::{MemberId, Term};

/// The time between two checks (etcd: server/etcdserver/server.go, monitorVersionInterval).
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

pub(crate) struct VersionMonitor {
    member_id: MemberId,
    known: MemberVersions,
    /// The term and the downgrade target when we last decided what the cluster version should be.
    last_decision: Option<(Term, Option<Version>)>,
    next_check: Instant,
    /// The term in which this member became leader, and a deadline. A new cluster waits until that deadline for the
    /// other members' versions before it sets its first cluster version.
    first_version: Option<(Term, Instant)>,
    /// Whether the leader should propose cluster version 3.5 again, even though it is already set. etcd 3.5 reads the
    /// cluster version only from the snapshot file, and a snapshot file written by etcd's own restore tool doesn't
    /// contain it.
    pub(crate) must_repeat: bool,
    /// Zero if downgrades are never checked.
    downgrade_interval: Duration,
    next_downgrade_check: Instant,
}

impl VersionMonitor {
    pub(crate) fn new(
        member_id: MemberId,
        line: ReleaseLine,
        downgrade_interval: Duration,
        now: Instant,
    ) -> VersionMonitor {
        VersionMonitor {
            member_id,
            known: MemberVersions::own(member_id, line),
            next_check: now + CHECK_INTERVAL,
            last_decision: None,
            first_version: None,
            must_repeat: false,
            downgrade_interval,
            next_downgrade_check: now + downgrade_interval,
        }
    }

    pub(crate) fn next_wake(&self) -> Instant {
        match self.downgrade_interval.is_zero() {
            true => self.next_check,
            false => self.next_check.min(self.next_downgrade_check),
        }
    }

    pub(crate) fn check_at(&mut self, at: Instant) {
        self.next_check = at;
    }

    /// Whether to check the cluster version and the storage version now.
    pub(crate) fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.next_check <= now;
        if is_due {
            self.next_check = now + CHECK_INTERVAL;
        }
        is_due
    }

    /// Returns whether it is time to check for a completed downgrade, and if so schedules the next check.
    pub(crate) fn is_downgrade_check_due(&mut self, now: Instant) -> bool {
        let is_due = !self.downgrade_interval.is_zero() && self.next_downgrade_check <= now;
        if is_due {
            self.next_downgrade_check = now + self.downgrade_interval;
        }
        is_due
    }

    /// Records that this member is the leader in `term`, and has applied the first entry of that term.
    pub(crate) fn term_started(&mut self, term: Term, now: Instant) {
        self.first_version = Some((term, now + CHECK_INTERVAL));
    }

    /// Records the versions of the peers that answered. `leads_in` is the current term if this member leads. Returns
    /// true if `term_started` has been called for that term. In that case we stop waiting for other members, so a new
    /// cluster can now set its first cluster version.
    pub(crate) fn peers_answered(
        &mut self,
        others: BTreeMap<MemberId, Version>,
        leads_in: Option<Term>,
        now: Instant,
    ) -> bool {
        self.known.heard(self.member_id, others);
        match &mut self.first_version {
            Some((term, until)) if leads_in == Some(*term) => {
                *until = now;
                true
            }
            _ => false,
        }
    }

    /// The cluster version that the leader of `term` should propose now, if any.
    pub(crate) fn cluster_version(
        &mut self,
        membership: &Membership,
        term: Term,
        now: Instant,
    ) -> Option<Version> {
        // Forget the peers' versions after a new term or a cancelled downgrade. A member may have gone back to an older
        // release since we asked, and would exit if we raised the cluster version.
        let target = downgrade_target(membership);
        let is_outdated = self.last_decision.replace((term, target)) != Some((term, target));
        if is_outdated && target.is_none() && membership.version.is_some() {
            self.known.heard(self.member_id, BTreeMap::new());
            self.known.has_asked = false;
        }
        if let Some(until) = self.first_version_waits(membership, term, now) {
            self.next_check = self.next_check.min(until);
            return None;
        }
        if let Some(change) = cluster_version(membership, &self.known) {
            // We are changing the version, so drop any plan to propose version 3.5 again. This change may be applied
            // even if its proposal times out, and proposing 3.5 afterwards would undo it.
            self.must_repeat = false;
            return Some(change);
        }
        // Propose version 3.5 again only after we have applied an entry of our own term. Until then, an unapplied entry
        // from an earlier leader may still raise the version.
        let is_current = self.first_version.is_some_and(|(began, _)| began == term);
        let repeats = self.must_repeat && is_current && target.is_none();
        membership
            .version
            .filter(|version| repeats && *version == ReleaseLine::V3_5.version())
    }

    /// Returns the time until which the leader of a new cluster should wait before it sets the first cluster version.
    /// As in etcd, the leader asks the other members first, and falls back to the minimum version only if one of them
    /// does not answer.
    fn first_version_waits(&self, membership: &Membership, term: Term, now: Instant) -> Option<Instant> {
        if membership.version.is_some() || self.known.know_all(membership) {
            return None;
        }
        let (_, until) = self.first_version.filter(|(began, _)| *began == term)?;
        (now < until).then_some(until)
    }

    /// Whether every member runs the target version of the downgrade.
    pub(crate) fn is_downgrade_complete(&self, membership: &Membership) -> bool {
        downgrade_is_complete(membership, &self.known)
    }
}

/// The versions of the members, as far as this member knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MemberVersions {
    by_id: BTreeMap<MemberId, Version>,
    /// Whether a member that is missing from `by_id` was asked and has not answered.
    has_asked: bool,
}

impl MemberVersions {
    /// Creates the initial state, in which only this member's own version is known.
    fn own(id: MemberId, line: ReleaseLine) -> MemberVersions {
        MemberVersions {
            by_id: BTreeMap::from([(id, line.version())]),
            has_asked: false,
        }
    }

    /// Replaces the versions of the other members. The version of a member that did not answer is unknown again.
    fn heard(&mut self, own: MemberId, others: BTreeMap<MemberId, Version>) {
        self.has_asked = true;
        self.by_id.retain(|id, _| *id == own);
        for (id, version) in others {
            self.by_id.entry(id).or_insert(version.minor_only());
        }
    }

    /// The members whose versions count. A silent read replica doesn't, because it would hold up an upgrade or a
    /// downgrade for as long as it is down.
    fn counted<'a>(&'a self, membership: &'a Membership) -> impl Iterator<Item = &'a MemberId> {
        let is_silent = |id| self.has_asked && !self.by_id.contains_key(id);
        let ids = membership.members.keys();
        ids.filter(move |id| !(id.is_replica() && is_silent(*id)))
    }

    /// The lowest version that any member runs, or `None` if some member's version is unknown.
    fn lowest(&self, membership: &Membership) -> Option<Version> {
        let versions = self.counted(membership).map(|id| self.by_id.get(id).copied());
        versions.collect::<Option<Vec<Version>>>()?.into_iter().min()
    }

    fn know_all(&self, membership: &Membership) -> bool {
        self.lowest(membership).is_some()
    }

    fn all_are(&self, membership: &Membership, version: Version) -> bool {
        let mut ids = self.counted(membership);
        ids.all(|id| self.by_id.get(id) == Some(&version))
    }
}

/// The cluster version that the leader should set now, if it differs from the current one.
fn cluster_version(membership: &Membership, versions: &MemberVersions) -> Option<Version> {
    let lowest = versions.lowest(membership);
    let Some(current) = membership.version else {
        return Some(lowest.unwrap_or(MIN_CLUSTER_VERSION));
    };
    let lowest = lowest?;
    if let Some(target) = downgrade_target(membership) {
        let valid = target != current && below(current) == Some(target) && below(lowest) == Some(target);
        return valid.then_some(target);
    }
    (current.minor_only() < lowest && current.major == lowest.major).then_some(lowest)
}

fn downgrade_is_complete(membership: &Membership, versions: &MemberVersions) -> bool {
    downgrade_target(membership).is_some_and(|target| versions.all_are(membership, target))
}

/// The version to migrate the data file to, if it differs from `stored`. Release line 3.5 has no storage version.
pub(crate) fn storage_version(
    membership: &Membership,
    stored: Option<Version>,
    line: ReleaseLine,
) -> Option<Version> {
    let cluster = membership.version?.minor_only();
    if cluster == MIN_CLUSTER_VERSION || line == ReleaseLine::V3_5 {
        return None;
    }
    (stored.map(Version::minor_only) != Some(cluster)).then_some(cluster)
}

/// The target version, if a downgrade is under way.
pub(crate) fn downgrade_target(membership: &Membership) -> Option<Version> {
    let downgrade = &membership.downgrade;
    let target = downgrade
        .enabled
        .then(|| downgrade.target_version.parse::<Version>().ok());
    target.flatten().map(Version::minor_only)
}

/// Parses the target version of a downgrade request into the form `X.Y.0`. Like etcd
/// (server/etcdserver/cluster_util.go), we accept "3.6" as well as "3.6.0".
pub(crate) fn parse_downgrade_target(text: &str) -> Option<Version> {
    let full = if text.matches('.').count() == 1 {
        format!("{text}.0")
    } else {
        text.to_owned()
    };
    full.parse::<Version>().ok().map(Version::minor_only)
}

/// The version one minor below.
fn below(version: Version) -> Option<Version> {
    let minor = version.minor.checked_sub(1)?;
    Some(Version::new(version.major, minor, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(version: Option<&str>, target: Option<&str>) -> Membership {
        Membership {
            version: version.map(|text| text.parse().unwrap()),
            downgrade: state_machine::Downgrade {
                enabled: target.is_some(),
                target_version: target.unwrap_or_default().to_owned(),
            },
            members: [(MemberId(1), state_machine::Member::default())].into(),
            ..Membership::default()
        }
    }

    fn check(line: ReleaseLine, version: Option<&str>, target: Option<&str>, wanted: Option<&str>) {
        let found = cluster_version(&cluster(version, target), &MemberVersions::own(MemberId(1), line))
            .map(|version| version.to_string());
        assert_eq!(found.as_deref(), wanted, "{line:?} {version:?} {target:?}");
    }

    #[test]
    fn the_leader_raises_and_lowers_the_cluster_version_by_etcds_rules() {
        check(ReleaseLine::V3_7, None, None, Some("3.7.0"));
        check(ReleaseLine::V3_5, None, None, Some("3.5.0"));
        check(ReleaseLine::V3_7, Some("3.0.0"), None, Some("3.7.0"));
        check(ReleaseLine::V3_7, Some("3.5.0"), None, Some("3.7.0"));
        check(ReleaseLine::V3_7, Some("3.7.0"), None, None);
        check(ReleaseLine::V3_6, Some("3.7.0"), None, None);
        check(ReleaseLine::V3_7, Some("3.7.0"), Some("3.6.0"), Some("3.6.0"));
        check(ReleaseLine::V3_7, Some("3.6.0"), Some("3.6.0"), None);
        check(ReleaseLine::V3_7, Some("3.7.0"), Some("3.5.0"), None);
        check(ReleaseLine::V3_6, Some("3.6.0"), Some("3.6.0"), None);
    }

    #[test]
    fn a_replica_holds_the_version_back_unless_it_was_asked_in_vain() {
        let own = MemberId(1);
        let replica = MemberId(2).to_replica();
        let mut cluster = cluster(Some("3.6.0"), None);
        cluster.members.insert(replica, state_machine::Member::default());
        let mut versions = MemberVersions::own(own, ReleaseLine::V3_7);
        assert_eq!(cluster_version(&cluster, &versions), None);
        versions.heard(own, [(replica, Version::new(3, 6, 1))].into());
        assert_eq!(cluster_version(&cluster, &versions), None);
        versions.heard(own, BTreeMap::new());
        assert_eq!(
            cluster_version(&cluster, &versions),
            Some(ReleaseLine::V3_7.version())
        );
    }

    #[test]
    fn a_downgrade_ends_when_the_member_runs_the_target() {
        let own = |line| MemberVersions::own(MemberId(1), line);
        let lowered = cluster(Some("3.6.0"), Some("3.6.0"));
        assert!(downgrade_is_complete(&lowered, &own(ReleaseLine::V3_6)));
        assert!(!downgrade_is_complete(&lowered, &own(ReleaseLine::V3_7)));
        assert!(!downgrade_is_complete(
            &cluster(Some("3.6.0"), None),
            &own(ReleaseLine::V3_6)
        ));
    }

    #[test]
    fn the_lowest_version_counts_and_an_unknown_one_stops_changes() {
        let three = |version: Option<&str>| {
            let mut cluster = cluster(version, None);
            cluster.members = (1..=3)
                .map(|id| (MemberId(id), state_machine::Member::default()))
                .collect();
            cluster
        };
        let mut versions = MemberVersions::own(MemberId(1), ReleaseLine::V3_7);
        assert_eq!(
            cluster_version(&three(None), &versions),
            Some(MIN_CLUSTER_VERSION)
        );
        assert_eq!(cluster_version(&three(Some("3.5.0")), &versions), None);
        versions.heard(
            MemberId(1),
            [
                (MemberId(2), Version::new(3, 6, 14)),
                (MemberId(3), Version::new(3, 7, 1)),
            ]
            .into(),
        );
        let found = cluster_version(&three(Some("3.5.0")), &versions);
        assert_eq!(found, Some(ReleaseLine::V3_6.version()));
        versions.heard(MemberId(1), [(MemberId(2), Version::new(3, 6, 14))].into());
        assert_eq!(cluster_version(&three(Some("3.5.0")), &versions), None);
        let mut lowered = three(Some("3.6.0"));
        lowered.downgrade = cluster(None, Some("3.6.0")).downgrade;
        let mut versions = MemberVersions::own(MemberId(1), ReleaseLine::V3_6);
        versions.heard(
            MemberId(1),
            [
                (MemberId(2), Version::new(3, 6, 1)),
                (MemberId(3), Version::new(3, 7, 1)),
            ]
            .into(),
        );
        assert!(!downgrade_is_complete(&lowered, &versions));
        versions.heard(
            MemberId(1),
            [
                (MemberId(2), Version::new(3, 6, 1)),
                (MemberId(3), Version::new(3, 6, 2)),
            ]
            .into(),
        );
        assert!(downgrade_is_complete(&lowered, &versions));
    }

    #[test]
    fn versions_from_an_earlier_term_or_from_a_cancelled_downgrade_raise_nothing() {
        let now = Instant::default();
        let lowered = |target| {
            let mut cluster = cluster(Some("3.6.0"), target);
            cluster
                .members
                .insert(MemberId(2), state_machine::Member::default());
            cluster
        };
        let others = || BTreeMap::from([(MemberId(2), ReleaseLine::V3_7.version())]);
        for (earlier_term, earlier_target) in [(Term(4), None), (Term(5), Some("3.6.0"))] {
            let mut monitor = VersionMonitor::new(MemberId(1), ReleaseLine::V3_7, Duration::ZERO, now);
            monitor.cluster_version(&lowered(earlier_target), earlier_term, now);
            monitor.peers_answered(others(), Some(earlier_term), now);
            assert_eq!(monitor.cluster_version(&lowered(None), Term(5), now), None);
            monitor.peers_answered(others(), Some(Term(5)), now);
            let raised = monitor.cluster_version(&lowered(None), Term(5), now);
            assert_eq!(raised, Some(ReleaseLine::V3_7.version()));
        }
    }

    #[test]
    fn a_restored_leader_repeats_only_a_version_3_5_that_cannot_be_outdated() {
        let now = Instant::default();
        let restored = |line| {
            let mut monitor = VersionMonitor::new(MemberId(1), line, Duration::ZERO, now);
            monitor.must_repeat = true;
            monitor.term_started(Term(2), now);
            monitor
        };
        let old = ReleaseLine::V3_5;
        let new = ReleaseLine::V3_6;
        for (line, version, target, term, repeats) in [
            (old, "3.5.0", None, 2, true),
            (old, "3.5.0", None, 3, false),
            (old, "3.5.0", Some("3.5.0"), 2, false),
            (new, "3.6.0", None, 2, false),
        ] {
            let proposed = restored(line).cluster_version(&cluster(Some(version), target), Term(term), now);
            assert_eq!(
                proposed,
                repeats.then(|| old.version()),
                "{version} {target:?} {term}"
            );
        }

        // The leader proposes the higher version, and then loses track of the other member's version. It must not fall
        // back to proposing 3.5.
        let mut monitor = restored(new);
        let mut two = cluster(Some("3.5.0"), None);
        two.members.insert(MemberId(2), state_machine::Member::default());
        monitor.cluster_version(&two, Term(2), now);
        for (others, expected) in [
            ([(MemberId(2), new.version())].into(), Some(new.version())),
            ([].into(), None),
        ] {
            monitor.peers_answered(others, Some(Term(2)), now);
            assert_eq!(monitor.cluster_version(&two, Term(2), now), expected);
        }
    }

    #[test]
    fn the_storage_version_follows_the_cluster_version() {
        let of = |version, stored: Option<&str>, line| {
            let stored = stored.map(|text| text.parse().unwrap());
            storage_version(&cluster(version, None), stored, line).map(|version| version.to_string())
        };
        assert_eq!(of(None, None, ReleaseLine::V3_7), None);
        assert_eq!(of(Some("3.0.0"), None, ReleaseLine::V3_7), None);
        assert_eq!(
            of(Some("3.7.0"), None, ReleaseLine::V3_7).as_deref(),
            Some("3.7.0")
        );
        assert_eq!(
            of(Some("3.6.0"), Some("3.7.0"), ReleaseLine::V3_7).as_deref(),
            Some("3.6.0")
        );
        assert_eq!(of(Some("3.7.0"), Some("3.7.0"), ReleaseLine::V3_7), None);
        assert_eq!(of(Some("3.5.0"), None, ReleaseLine::V3_5), None);
    }
}
