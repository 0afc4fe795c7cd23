//! Tests the recovery decision against simulated disasters. The model knows the true state of each machine, but gives
//! the decision logic only the facts that the command could observe. Raft is not simulated: we assume that the old
//! cluster accepts writes whenever a quorum of its last set of voters is running.

use api::raftpb::{ConfChange, ConfChangeType as Change};
use fastrand::Rng;
use prost::Message;
use types::{ClusterId, LogIndex, MemberId, Term};
use wal::{Entry, EntryKind};

use super::*;
use crate::local::Survivor;

const DISASTERS: u64 = 10_000;
const EVENTS: usize = 30;
const OLD: ClusterId = ClusterId(100);
const OTHER: ClusterId = ClusterId(101);

/// A simulated machine. Its position in the list of machines is also its member ID.
#[derive(Clone, Default)]
struct Machine {
    /// The ID of the cluster whose data is on this machine, or `None` if its disk was lost.
    cluster: Option<ClusterId>,
    entries: Vec<Entry>,
    commit: u64,
    runs: bool,
    /// Whether the recovery command cannot reach this machine, although other members can.
    is_hidden: bool,
    has_bad_certificate: bool,
    /// Whether the operator has promised that this machine's data will never be used again.
    is_gone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    /// An operator who gives only true answers, though often incomplete ones, and never restarts a machine after
    /// declaring it gone.
    Truthful,
    /// An operator who confirms whichever names the command asks about, and starts any machine at any time.
    Careless,
}

struct World {
    rng: Rng,
    operator: Operator,
    machines: Vec<Machine>,
    committed: Vec<Entry>,
    members: BTreeSet<usize>,
    voters: BTreeSet<usize>,
    /// The number of entries in the backup target, or `None` if the cluster has no backups.
    archived: Option<usize>,
    recovered: Vec<ClusterId>,
}

fn append(entries: &mut Vec<Entry>, term: u64, change: Option<(Change, usize)>) {
    let change = change.map(|(kind, id)| ConfChange {
        r#type: Some(kind.into()),
        node_id: Some(id as u64),
        ..ConfChange::default()
    });
    entries.push(Entry {
        kind: change
            .as_ref()
            .map_or(EntryKind::Normal, |_| EntryKind::ConfChange),
        term: Term(term),
        index: LogIndex(entries.len() as u64 + 1),
        data: change.unwrap_or_default().encode_to_vec().into(),
    });
}

impl World {
    /// A cluster of one to five voters goes through writes and membership changes. Then the disaster happens.
    fn new(seed: u64, operator: Operator) -> World {
        let mut rng = Rng::with_seed(seed);
        let first = rng.usize(1..=5);
        let (mut committed, mut count) = (Vec::new(), first);
        let (mut members, mut voters) = (BTreeSet::from_iter(0..first), BTreeSet::from_iter(0..first));
        (0..first).for_each(|id| append(&mut committed, 1, Some((Change::ConfChangeAddNode, id))));
        for _ in 0..rng.usize(..12) {
            let id = rng.usize(..count);
            let change = match rng.u8(..6) {
                0 => {
                    members.insert(count);
                    count += 1;
                    Some((Change::ConfChangeAddLearnerNode, count - 1))
                }
                1..=3 if members.contains(&id) && voters.insert(id) => Some((Change::ConfChangeAddNode, id)),
                4 if voters.len() > 1 && members.remove(&id) => {
                    voters.remove(&id);
                    Some((Change::ConfChangeRemoveNode, id))
                }
                _ => None,
            };
            append(&mut committed, 3, change);
        }
        let machine = |_| {
            let shared = rng.usize(first..committed.len() + 4).min(committed.len());
            let mut entries = committed[..shared].to_vec();
            // Add uncommitted entries, as a leader that has lost its quorum would.
            for _ in 0..rng.usize(..3) {
                append(
                    &mut entries,
                    4,
                    rng.bool()
                        .then(|| (Change::ConfChangeRemoveNode, rng.usize(..count))),
                );
            }
            let cluster = rng.bool().then_some(OLD);
            Machine {
                cluster,
                entries,
                commit: rng.usize(first..=shared) as u64,
                runs: cluster.is_some() && rng.bool(),
                is_hidden: rng.u8(..4) == 0,
                has_bad_certificate: rng.u8(..4) == 0,
                is_gone: false,
            }
        };
        let machines = (0..count).map(machine).collect();
        let archived = rng.bool().then(|| rng.usize(first..=committed.len()));
        World {
            rng,
            operator,
            machines,
            committed,
            members,
            voters,
            archived,
            recovered: Vec::new(),
        }
    }

    fn old_cluster_writes(&self) -> bool {
        let voters = self.voters.iter().map(|id| &self.machines[*id]);
        voters
            .filter(|voter| voter.runs && voter.cluster == Some(OLD))
            .count()
            > self.voters.len() / 2
    }

    fn observe(&self, here: usize) -> Situation {
        let machine = &self.machines[here];
        let mut seen = Situation {
            cluster_id: Some(OLD),
            ..Situation::default()
        };
        if machine.cluster.is_some() {
            seen.members
                .add_entries(&machine.entries, LogIndex(machine.commit));
            (seen.local.cluster_id, seen.local.member_id) = (machine.cluster, Some(MemberId(here as u64)));
            seen.local.files = match machine.runs {
                true => Files::InUse,
                false => Files::Intact(Survivor {
                    commit: LogIndex(machine.commit),
                    entries: machine.entries.clone(),
                    ..Survivor::default()
                }),
            };
        }
        if let Some(count) = self.archived {
            seen.replacements = self.recovered.iter().copied().collect();
            if seen.needs_backup(LogIndex(count as u64)) {
                seen.members.add_entries(&self.committed[..count], LogIndex::MAX);
                seen.backup = Some((LogIndex(count as u64), self.committed[count - 1].term));
            }
        }
        for member in seen.members.iter() {
            let other = &self.machines[member.id.0 as usize];
            let response = match other.runs && !other.is_hidden {
                false => Response::None(String::new()),
                true if other.has_bad_certificate => Response::Unclear(String::new()),
                true => Response::Member {
                    revision: None,
                    cluster_id: other.cluster,
                    member_id: None,
                    has_leader: other.cluster != Some(OLD) || self.old_cluster_writes(),
                },
            };
            seen.probes.push(Probe {
                member: label(member),
                url: String::new(),
                response,
            });
        }
        seen
    }

    /// The machines that a truthful operator declares gone, or `None` if that operator would not confirm the member
    /// list.
    fn true_answer(&mut self, here: usize, plan: &Plan, seen: &Situation) -> Option<Vec<usize>> {
        let shown: BTreeSet<usize> = seen.members.iter().map(|member| member.id.0 as usize).collect();
        let is_unused =
            |id: &usize| !self.machines[*id].runs && self.machines[*id].cluster.is_none_or(|id| id == OLD);
        let asked = shown
            .iter()
            .copied()
            .filter(|id| plan.others.contains(&format!("{id:x}")));
        let named = asked.filter(is_unused).filter(|_| self.rng.u8(..5) > 0).collect();
        (self.members.contains(&here) && shown.is_superset(&self.members)).then_some(named)
    }

    fn recover(&mut self, here: usize) -> Option<()> {
        let seen = self.observe(here);
        let plan = seen.plan().ok()?;
        let mut answers = Answers {
            gone: plan.others.clone(),
            cluster_id: Some(OLD),
        };
        let mut promised = Vec::new();
        if self.operator == Operator::Truthful {
            promised = self.true_answer(here, &plan, &seen)?;
            answers.gone = promised.iter().map(|id| format!("{id:x}")).collect();
        }
        plan.accept(&answers).ok()?;

        // These rules hold whatever the operator has answered.
        let archived = &self.committed[..self.archived.unwrap_or(0)];
        let local = if self.machines[here].cluster.is_some() {
            &self.machines[here].entries[..]
        } else {
            &[]
        };
        let shared = local
            .iter()
            .zip(&self.committed)
            .filter(|(own, committed)| own == committed);
        let known = &self.committed[..shared.count().max(archived.len())];
        let taken = if plan.source == Source::Backup {
            archived
        } else {
            local
        };
        assert!(taken.starts_with(known), "a committed entry is lost");
        assert!(
            self.archived.is_none() || self.recovered.is_empty(),
            "the target shows a successor"
        );
        assert!(!self.machines[here].runs);
        let changes = known
            .iter()
            .filter_map(|entry| ConfChange::decode(entry.data.clone()).ok()?.node_id);
        for id in changes
            .map(|id| id as usize)
            .filter(|id| self.members.contains(id))
        {
            assert!(
                !self.machines[id].runs || self.machines[id].is_hidden,
                "member {id} runs"
            );
        }

        promised.iter().for_each(|id| self.machines[*id].is_gone = true);
        self.recovered.push(ClusterId(OTHER.0 + here as u64));
        self.machines[here].cluster = self.recovered.last().copied();
        self.machines[here].is_gone = false;
        Some(())
    }

    /// Starts, stops and recovers machines in random order. Returns whether, at any point, two clusters could both
    /// accept writes.
    fn forks(&mut self) -> bool {
        let mut has_forked = false;
        for _ in 0..EVENTS {
            let id = self.rng.usize(..self.machines.len());
            let machine = &mut self.machines[id];
            match self.rng.u8(..4) {
                _ if machine.is_gone => {}
                0 => machine.runs = machine.cluster.is_some(),
                1 if machine.cluster.is_none_or(|id| id == OLD) => drop(self.recover(id)),
                _ => machine.runs = false,
            }
            has_forked |= self.recovered.len() + usize::from(self.old_cluster_writes()) > 1;
        }
        has_forked
    }
}

#[test]
fn true_answers_never_lead_to_two_clusters() {
    let mut recovered = 0;
    for seed in 0..DISASTERS {
        let mut world = World::new(seed, Operator::Truthful);
        assert!(!world.forks(), "seed {seed}");
        recovered += world.recovered.len() as u64;
    }
    assert!(recovered > DISASTERS / 3, "{recovered}");
}

#[test]
fn wrong_answers_overrule_no_observation() {
    let forks = (0..DISASTERS).filter(|seed| World::new(*seed, Operator::Careless).forks());
    // The safety assertions are in `recover`. This assertion only checks that the model can produce a split brain at
    // all.
    assert!(forks.count() > 0);
}

#[test]
fn the_url_of_an_old_member_cannot_be_declared_unrelated() {
    for (cluster_id, expected) in [(OLD, Err(Refusal::HasLeader)), (OTHER, Ok(()))] {
        let response = Response::Member {
            revision: None,
            cluster_id: Some(cluster_id),
            member_id: None,
            has_leader: true,
        };
        let seen = Situation {
            cluster_id: Some(OLD),
            probes: vec![Probe {
                member: "m".into(),
                url: "url".into(),
                response,
            }],
            unrelated_urls: vec!["url".into()],
            ..Situation::default()
        };
        assert_eq!(seen.check_stopped(), expected);
    }
}

#[test]
fn only_running_voters_make_a_quorum() {
    // Columns: whether member 2 is a learner, the answered probes as (label, URL, member ID), and the refusal.
    let both = || Refusal::Running("1, 2".into());
    #[rustfmt::skip]
    let table: [(bool, &[_], Refusal); 8] = [
        (false, &[("1", "a", None), ("2", "b", None)], Refusal::HasQuorum),
        (true, &[("1", "a", None), ("2", "b", None)], both()),
        (false, &[("1", "a", Some(2)), ("2", "b", Some(1))], Refusal::HasQuorum),
        (false, &[("1", "a", Some(1)), ("2", "b", Some(1))], both()),
        (false, &[("1", "a", None), ("1", "balancer", Some(2)), ("2", "b", None)], Refusal::HasQuorum),
        (false, &[("1", "balancer", Some(2)), ("2", "b", None)], Refusal::Running("2".into())),
        (false, &[(ENDPOINTS, "a", Some(1)), ("2", "b", None)], Refusal::HasQuorum),
        (false, &[(JOIN, "a", Some(9)), ("2", "b", None)], Refusal::Running("2, a".into())),
    ];
    for (is_learner, probes, expected) in table {
        let mut seen = Situation::default();
        for id in 1..=3 {
            seen.members.add(state_machine::Member {
                id: MemberId(id),
                is_learner: is_learner && id == 2,
                client_urls: vec!["balancer".into()],
                ..Default::default()
            });
        }
        seen.probes.extend(probes.iter().map(|&(member, url, id)| Probe {
            member: member.into(),
            url: url.into(),
            response: Response::Member {
                revision: None,
                cluster_id: None,
                member_id: id.map(MemberId),
                has_leader: false,
            },
        }));
        seen.attribute_probes();
        assert_eq!(seen.check_stopped(), Err(expected), "{probes:?}");
    }
}

#[test]
fn a_confirmation_must_name_the_id_of_the_cluster() {
    let plan = Plan {
        is_copy: false,
        cluster_id: OLD,
        source: Source::Backup,
        others: BTreeSet::new(),
        successors: BTreeSet::new(),
    };
    for cluster_id in [None, Some(OTHER), Some(OLD)] {
        let answers = Answers {
            cluster_id,
            ..Answers::default()
        };
        assert_eq!(plan.accept(&answers).is_ok(), cluster_id == Some(OLD));
    }
}

/// A situation in which the local member has committed 5 of its 8 entries and has one peer with the ID 2. The server at
/// that peer's URLs responds with the given IDs.
fn with_running_peer(cluster_id: ClusterId, member_id: MemberId) -> Situation {
    let (mut seen, mut entries) = (Situation::default(), Vec::new());
    (0..8).for_each(|_| append(&mut entries, 2, None));
    (seen.cluster_id, seen.local.cluster_id) = (Some(OLD), Some(OLD));
    seen.local.files = Files::Intact(Survivor {
        commit: LogIndex(5),
        entries,
        ..Survivor::default()
    });
    seen.members.add(state_machine::Member {
        id: MemberId(2),
        ..Default::default()
    });
    for (url, cluster_id, member_id) in [
        ("peer", Some(cluster_id), None),
        ("client", None, Some(member_id)),
    ] {
        seen.probes.push(Probe {
            member: "2".into(),
            url: url.into(),
            response: Response::Member {
                revision: None,
                cluster_id,
                member_id,
                has_leader: true,
            },
        });
    }
    seen
}

#[test]
fn a_leader_has_lost_data_only_if_it_lacks_a_committed_entry() {
    let mut seen = with_running_peer(OLD, MemberId(2));
    for (commit, expected) in [
        (
            Some(4),
            Refusal::DataLost {
                local: LogIndex(5),
                leader: LogIndex(4),
            },
        ),
        (Some(5), Refusal::HasLeader),
        (None, Refusal::HasLeader),
    ] {
        seen.leader_commit = commit.map(LogIndex);
        assert_eq!(seen.plan(), Err(expected));
    }
}

#[test]
fn the_leader_of_another_cluster_is_not_compared() {
    for (cluster_id, member_id, expected) in [(OLD, 2, "client"), (OTHER, 2, ""), (OLD, 9, "")] {
        let seen = with_running_peer(cluster_id, MemberId(member_id));
        assert_eq!(String::from_iter(seen.urls_with_leader()), expected);
    }
}

#[test]
fn a_running_survivor_allows_a_preview_and_nothing_else() {
    let mut seen = Situation::default();
    seen.local.files = Files::InUse;
    assert_eq!(seen.plan(), Err(Refusal::InUse));
    seen.is_preview = true;
    assert_eq!(
        seen.plan(),
        Err(Refusal::NoData),
        "a server that waits has no data"
    );
    seen.local.cluster_id = Some(OLD);
    assert_eq!(seen.plan().unwrap().source, Source::Survivor);
}

#[test]
fn a_longer_backup_with_an_older_term_is_another_history() {
    let mut seen = Situation::default();
    seen.local.files = Files::Intact(Survivor {
        applied: (LogIndex(5), Term(3)),
        commit: LogIndex(5),
        ..Survivor::default()
    });
    for (term, expected) in [(2, Err(Refusal::Forked)), (3, Ok(Source::Backup))] {
        seen.backup = Some((LogIndex(9), Term(term)));
        assert_eq!(seen.plan().map(|plan| plan.source), expected);
    }
}

#[test]
fn a_longer_backup_from_before_the_last_request_is_another_history() {
    const BACKUP_SECONDS: u64 = 1_800_000_000;
    let (before, after) = (BACKUP_SECONDS * 1000 - 500, BACKUP_SECONDS * 1000 + 500);
    // The columns are the time in the request's ID, and the time in its stamp.
    for (started, stamped, expected) in [
        (before, None, Ok(Source::Backup)),
        (after, None, Err(Refusal::Forked)),
        (after, Some(after), Err(Refusal::Forked)),
        // The IDs of a restored cluster are ahead of the clock.
        (after, Some(before), Ok(Source::Backup)),
    ] {
        let mut header = api::etcdserverpb::RequestHeader {
            id: started << 8,
            ..Default::default()
        }
        .encode_to_vec();
        if let Some(unix_ms) = stamped {
            let stamp = state_machine::author::Stamp {
                unix_ms,
                ..Default::default()
            };
            stamp.put(&mut header);
        }
        let mut data = Vec::new();
        prost::encoding::bytes::encode(100, &header, &mut data);
        let mut seen = Situation::default();
        seen.local.files = Files::Intact(Survivor {
            last_request: Some(Entry {
                index: LogIndex(5),
                term: Term(2),
                kind: EntryKind::Normal,
                data: data.into(),
            }),
            ..Survivor::default()
        });
        (seen.backup, seen.backup_time) = (Some((LogIndex(9), Term(2))), BACKUP_SECONDS as i64);
        assert_eq!(seen.plan().map(|plan| plan.source), expected);
    }
}

#[test]
fn only_a_copy_on_a_spare_machine_is_made_beside_a_running_cluster() {
    for (purpose, is_empty, url, is_allowed) in [
        (Some(Purpose::Copy), true, "spare", true),
        (Some(Purpose::Copy), true, "old", false),
        (Some(Purpose::Copy), false, "spare", false),
        (Some(Purpose::Replacement), true, "spare", false),
        (None, true, "spare", false),
    ] {
        let mut seen = with_running_peer(OLD, MemberId(2));
        seen.members.add(state_machine::Member {
            id: MemberId(3),
            peer_urls: vec!["old".into()],
            ..Default::default()
        });
        seen.purpose = purpose;
        seen.peer_urls = vec![url.into()];
        if is_empty {
            seen.local.files = Files::Empty;
        }
        assert_eq!(
            seen.check_stopped().is_ok(),
            is_allowed,
            "{purpose:?}, {is_empty}, {url}"
        );
    }
}
