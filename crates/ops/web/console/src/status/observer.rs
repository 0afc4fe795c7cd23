//! Records events and time series by polling state that the member publishes anyway, which keeps the console out of the
//! request path. The price is that a condition that begins and ends between two polls leaves no event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{AlarmMember, AlarmType};
use doctor::Severity::{self, Note, Warning};
use member::ClusterInfo;
use mutex::lock;
use types::{MemberId, Revision, Term};

use crate::events::EventKind;
use crate::series::STEP_MS;
use crate::source::{Member, Reading, Snapshots};
use crate::state::State;

/// The state that [`crate::Console::observe`] keeps between calls.
#[derive(Default)]
pub struct Observer {
    last: Option<Observation>,
    /// The most recent observation in which the cluster had a leader.
    led: Option<Observation>,
    /// The last reading for the time series, with the number of the step in which it was taken.
    reading: Option<(u64, Reading)>,
}

#[derive(Clone, Default)]
struct Observation {
    own: MemberId,
    has_journal: bool,
    lacks_journal: bool,
    term: Term,
    leader: MemberId,
    transfer_term: Term,
    info: Arc<ClusterInfo>,
    /// The connected members, each with the time at which it connected.
    connected: BTreeMap<MemberId, api::clock::Instant>,
    compact_revision: Revision,
    snapshots: Snapshots,
    installed: u64,
}

/// A callback that records an event, given its kind, severity, text and cause.
type Add<'a> = &'a dyn Fn(EventKind, Severity, &str, &str);

impl Observer {
    /// The time between two observations.
    pub const PAUSE: Duration = Duration::from_millis(250);

    pub(crate) fn observe(&mut self, state: &State, member: &dyn Member) {
        let now = Observation::of(member);
        let now_ms = member.now_ms();
        let add: Add<'_> =
            &|kind, severity, text, cause| lock(&state.events).add(now_ms, kind, severity, text, cause);
        let before = self.last.replace(now.clone()).unwrap_or_else(|| {
            let text = format!(
                "{} started with Mainstay {}.",
                member.config().name,
                env!("CARGO_PKG_VERSION")
            );
            add(EventKind::Start, Note, &text, "");
            now.clone()
        });
        now.connections(&before, &mut lock(&state.down_since_ms), now_ms, add);
        // Wait until the member has started up. Until then it is replaying old entries, and doesn't know the names of
        // new members.
        if member.shared().is_ready() || member.shared().is_readable() {
            if self.led.is_some() {
                now.membership(&before, add);
                now.store(&before, add);
            }
            self.elections(&before, now, add);
        }
        let step = now_ms / STEP_MS;
        if self.reading.as_ref().is_none_or(|(last, _)| *last != step) {
            let reading = member.reading();
            if let Some((_, before)) = &self.reading {
                lock(&state.series).add(now_ms, before, &reading);
            }
            self.reading = Some((step, reading));
        }
    }

    fn elections(&mut self, before: &Observation, now: Observation, add: Add<'_>) {
        let leader = now.name(now.leader);
        let term = now.term;
        if now.leader == MemberId::NONE {
            if before.leader != MemberId::NONE && now.transfer_term != term {
                add(
                    EventKind::Election,
                    Warning,
                    &format!("{} has no leader.", now.name(now.own)),
                    &now.cause(before),
                );
            }
            return;
        }
        match &self.led {
            Some(led) if led.term != term => {
                let severity = if now.transfer_term == term { Note } else { Warning };
                add(
                    EventKind::Election,
                    severity,
                    &format!("{leader} became the leader in term {term}."),
                    &now.cause(led),
                );
            }
            Some(_) if before.leader == now.leader => {}
            _ => add(
                EventKind::Election,
                Note,
                &format!("{leader} is the leader in term {term}."),
                "",
            ),
        }
        self.led = Some(now);
    }
}

impl Observation {
    fn of(member: &dyn Member) -> Observation {
        let shared = member.shared();
        let info = shared.cluster_info();
        let connected = info
            .members
            .iter()
            .filter_map(|peer| Some((peer.id, shared.active_since(peer.id)?)));
        Observation {
            own: shared.member_id,
            has_journal: shared.journal.is_some(),
            lacks_journal: shared.availability().lacks_journal(),
            leader: shared.raft_status.leader(),
            term: shared.raft_status.term(),
            transfer_term: shared.raft_status.transfer_term(),
            connected: connected.collect(),
            info,
            compact_revision: member.view().compact_revision,
            snapshots: member.snapshots(),
            installed: shared.counters.snapshots_installed.get(),
        }
    }

    fn find(&self, id: MemberId) -> Option<&member::MemberInfo> {
        self.info.members.iter().find(|member| member.id == id)
    }

    fn name(&self, id: MemberId) -> String {
        let named = self.find(id).filter(|member| !member.name.is_empty());
        named.map_or_else(|| format!("Member {id:x}"), |member| member.name.clone())
    }

    /// Explains, as far as this member can tell, why the previous leader lost its leadership. `led` is the last
    /// observation in which it was still the leader.
    fn cause(&self, led: &Observation) -> String {
        let old = led.name(led.leader);
        let connection = self.connected.get(&led.leader);
        if self.lacks_journal {
            "It can't use the journal.".to_owned()
        } else if self.has_journal {
            format!("The previous leader {old} has handed over, stopped or lost contact with the journal.")
        } else if self.transfer_term.since(led.term) == 1 {
            format!(
                "{old} transferred its leadership, which a leader does when it shuts down, when its disk fails, or on \
                 a move-leader request."
            )
        } else if self.find(led.leader).is_none() {
            format!("The previous leader {old} was removed from the cluster.")
        } else if led.leader == self.own {
            format!("The previous leader {old} lost contact with a quorum, or its process was paused.")
        } else if connection.is_none() || connection != led.connected.get(&led.leader) {
            format!("The connection to the previous leader {old} was lost.")
        } else if self.find(self.own).is_some_and(|own| own.is_learner) {
            // Give no cause. A learner receives no vote requests, so it can't tell whether the leadership was
            // transferred on purpose.
            String::new()
        } else {
            format!(
                "The previous leader {old} stopped sending heartbeats, although it was still connected. Check its \
                 machine and its network."
            )
        }
    }

    fn connections(
        &self,
        before: &Observation,
        down_since_ms: &mut BTreeMap<MemberId, u64>,
        now_ms: u64,
        add: Add<'_>,
    ) {
        down_since_ms.retain(|id, _| self.find(*id).is_some());
        // A member that is cut off from its journal knows nothing about the others.
        if self.lacks_journal {
            return;
        }
        for id in self.info.members.iter().map(|member| member.id) {
            let old = before.connected.get(&id);
            let new = self.connected.get(&id);
            if old.is_some() && old != new {
                down_since_ms.insert(id, now_ms);
                add(
                    EventKind::Connection,
                    Warning,
                    &format!("{} is disconnected.", self.name(id)),
                    "",
                );
            }
            if new.is_some() && down_since_ms.remove(&id).is_some() {
                add(
                    EventKind::Connection,
                    Note,
                    &format!("{} is connected again.", self.name(id)),
                    "",
                );
            }
        }
    }

    fn membership(&self, before: &Observation, add: Add<'_>) {
        for old in before
            .info
            .members
            .iter()
            .filter(|old| self.find(old.id).is_none())
        {
            add(
                EventKind::Membership,
                Note,
                &format!("{} was removed.", before.name(old.id)),
                "",
            );
        }
        for new in &self.info.members {
            let change = match before.find(new.id) {
                None if new.id.is_replica() => "was added as a read replica",
                None if new.is_learner => "was added as a learner",
                None if self.has_journal => "has joined",
                None => "was added as a voter",
                Some(old) if old.is_learner && !new.is_learner => "was promoted to a voter",
                Some(old) if old.peer_urls != new.peer_urls => "has new peer URLs",
                Some(_) => continue,
            };
            let urls = if self.has_journal {
                &new.client_urls
            } else {
                &new.peer_urls
            };
            add(
                EventKind::Membership,
                Note,
                &format!("{} ({}) {change}.", self.name(new.id), urls.join(", ")),
                "",
            );
        }
        if let (Some(old), Some(new)) = (before.info.cluster_version, self.info.cluster_version)
            && old != new
        {
            add(
                EventKind::Version,
                Note,
                &format!("The cluster version is now {}.{}.", new.major, new.minor),
                "",
            );
        }
    }

    fn store(&self, before: &Observation, add: Add<'_>) {
        let text = |alarm: &AlarmMember, change| {
            format!(
                "The alarm {} of {} was {change}.",
                alarm.alarm().as_str_name(),
                self.name(MemberId(alarm.member_id))
            )
        };
        for alarm in self
            .info
            .alarms
            .iter()
            .filter(|alarm| !before.info.alarms.contains(alarm))
        {
            let cause = match alarm.alarm() {
                AlarmType::Corrupt => "Its data differs from that of other members.",
                _ => "A write would have exceeded its quota.",
            };
            add(EventKind::Alarm, Severity::Error, &text(alarm, "raised"), cause);
        }
        for alarm in before
            .info
            .alarms
            .iter()
            .filter(|alarm| !self.info.alarms.contains(alarm))
        {
            add(EventKind::Alarm, Note, &text(alarm, "disarmed"), "");
        }
        if self.compact_revision > before.compact_revision {
            add(
                EventKind::Compaction,
                Note,
                &format!(
                    "The history before revision {} was compacted.",
                    self.compact_revision
                ),
                "",
            );
        }
        if self.installed > before.installed {
            add(
                EventKind::Snapshot,
                Warning,
                match self.has_journal {
                    true => "This member installed a snapshot from the journal.",
                    false => "This member installed a snapshot from the leader.",
                },
                "It had fallen so far behind that the missing entries were no longer in the log.",
            );
        }
        if self.snapshots.sent > before.snapshots.sent {
            add(
                EventKind::Snapshot,
                Note,
                "A client saved a snapshot of this member.",
                "",
            );
        }
        // The first listing of the target only discovers existing backups, which aren't events.
        if before.snapshots.last_backup_ms.is_some()
            && self.snapshots.last_backup_ms > before.snapshots.last_backup_ms
        {
            add(
                EventKind::Snapshot,
                Note,
                "A new backup was saved to the backup target.",
                "",
            );
        }
    }
}
