//! Checks point-in-time recovery once the faults have ended. The log archive must catch up with the cluster, and a
//! restore to any second that it covers must produce the state that the model had at about that time.

use std::error::Error;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use api::etcdserverpb::AlarmType;
use backup::{Archive, Moment, Restored, Restorer, Snapshot};
use disk::Open;
use disk::mem::MemDisk;
use prost::Message;
use state_machine::Machine;
use types::{LogIndex, MemberId};

use crate::archiving::Archiving;
use crate::coverage::Counter;
use crate::simulation::Simulation;
use crate::state_checker::StateChecker;

/// How many rounds the archive gets to catch up. Each round makes one write and lasts five seconds, which leaves the
/// archivers time to wait for each other and retry several times.
const CATCH_UP_ROUNDS_MAX: usize = 24;

pub(crate) fn check(sim: &mut Simulation) {
    let goal = sim.state_checker.committed();
    for round in 0.. {
        let Some((archiving, archive)) = sim
            .archiving
            .as_ref()
            .and_then(|all| Some((all, all.archive.as_ref()?)))
        else {
            return;
        };
        let mut machines = archiving.machines.iter().zip(&sim.nodes);
        let has_archiver = machines.any(|(machine, node)| machine.has_target && node.is_up());
        let inventory = archive.inventory().expect("the target no longer fails");
        let end = inventory.spans().last().map(|span| span.to.index);
        if !has_archiver || end >= Some(goal) {
            return match check_seconds(archiving, archive, &sim.state_checker) {
                Ok(seconds) => {
                    sim.trace.count_many(Counter::SecondsRestored, seconds);
                    if has_archiver {
                        check_heartbeats(sim);
                    }
                }
                Err(violation) => sim.fail(format!("the log archive: {violation}")),
            };
        }
        if round == CATCH_UP_ROUNDS_MAX {
            return sim.fail(format!(
                "the log archive does not resume: it ends at {end:?}, before entry {goal}"
            ));
        }
        sim.check_liveness();
        sim.run_until(sim.now + Duration::from_secs(5));
        if sim.violation.is_some() {
            return;
        }
    }
}

/// Checks that an idle cluster keeps leaving heartbeats, whatever its clocks did before.
fn check_heartbeats(sim: &mut Simulation) {
    let last = |sim: &Simulation| {
        let archive = sim.archiving.as_ref()?.archive.as_ref()?;
        archive.last_heartbeat().expect("the target no longer fails")
    };
    let Some(archiving) = &sim.archiving else { return };
    let interval = archiving
        .settings
        .log_schedule
        .expect("every run archives its log")
        .interval();
    // Two seconds allow for the latency of the target.
    let deadline = sim.now.max(archiving.hangs_until) + 2 * interval + Duration::from_secs(2);
    let before = last(sim);
    while last(sim) == before && sim.violation.is_none() {
        if sim.now >= deadline {
            return sim.fail(format!("no heartbeat has followed {before:?}"));
        }
        sim.run_until(sim.now + Duration::from_secs(1));
    }
}

/// Restores to each second that the log archive covers and checks the result. Returns the number of seconds checked.
fn check_seconds(
    archiving: &Archiving,
    archive: &Archive,
    model: &StateChecker,
) -> Result<u64, Box<dyn Error>> {
    let inventory = &archive.inventory()?;
    // The simulation never forks a cluster's history or loses a file from the backup target, so a gap with either cause
    // is a bug. We only tolerate a lost file when the clocks are far off, since retention can then delete it too early.
    let is_wrong = |cause| cause == "fork" || cause == "lost-file" && archiving.skew_seconds_max < 10;
    if let Some(gap) = inventory.gaps().iter().find(|gap| is_wrong(gap.cause)) {
        return Err(format!("there is a gap {gap}").into());
    }
    if let Some(loss) = inventory.losses.first() {
        return Err(format!("a member has recorded {loss:?}").into());
    }
    let restorer = Restorer {
        archive,
        inventory,
        identities: &[],
        work_dir: &archiving.settings.work_dir,
        progress: &|_, _, _| {},
    };
    let (spans, mut count) = (inventory.spans(), 0);
    for &second in &archiving.seconds {
        // Find the archived time span that contains this second. Clock errors can make spans overlap, and then the
        // later span is used.
        let span = spans.iter().rfind(|span| span.from.time <= second);
        if span.is_some_and(|span| second <= span.to.time) {
            let restored = restorer.restore(&Moment::Time(second));
            // Two clocks can differ by twice the skew, and a restore refuses to guess if that is more than a minute.
            let blames_clock = |error: &backup::Error| error.to_string().contains("a wrong clock has dated");
            if archiving.skew_seconds_max > 30 && restored.as_ref().is_err_and(blames_clock) {
                continue;
            }
            let checked = restored.map_err(Box::from).and_then(|restored| {
                check_time(archiving, second, &restored)?;
                check_state(&restored.snapshot, model)
            });
            checked.map_err(|error| format!("at {}: {error}", backup::format_time(second)))?;
            count += 1;
        }
    }
    if let Some(last) = spans.last() {
        let restored = restorer.restore(&Moment::Revision(last.to.revision))?;
        check_state(&restored.snapshot, model).map_err(|error| format!("at its end: {error}"))?;
    }
    Ok(count)
}

/// Checks a point-in-time restore to `second`. It must not contain changes made after that time, and if it lacks a
/// change made before that time, it must say so in a note. Both checks allow for the run's clock skew.
fn check_time(archiving: &Archiving, second: i64, restored: &Restored) -> Result<(), String> {
    let (index, skew) = (restored.snapshot.content.index, archiving.skew_seconds_max);
    if let Some(later) = archiving
        .progress_at(second + skew)
        .filter(|later| index > later.committed)
    {
        return Err(format!(
            "entry {index} is restored, but only {} was committed by then",
            later.committed
        ));
    }
    let required = archiving
        .progress_at(second - skew - 2)
        .map_or(LogIndex::ZERO, |earlier| earlier.seen_by_all);
    match index < required && restored.notes.is_empty() {
        true => Err(format!(
            "entry {index} is restored, but all members had applied {required} by then"
        )),
        false => Ok(()),
    }
}

/// Compares the keys, leases, alarms, members and users of a snapshot with the model at its index.
fn check_state(snapshot: &Snapshot, model: &StateChecker) -> Result<(), Box<dyn Error>> {
    let (index, revision) = (snapshot.content.index, snapshot.content.revision);
    if model.model.revision_at.get(index.0 as usize) != Some(&revision) {
        return Err(format!("entry {index} has the wrong revision {revision}").into());
    }
    let pairs = snapshot.range((&[0], &[0]), revision)?;
    let kvs: Result<Vec<_>, _> = pairs.iter().map(|pair| Message::decode(&pair[..])).collect();
    model.same_keys(&kvs?, &[0], &[0], revision)?;

    let machine = open(snapshot)?;
    let membership = machine.membership();
    let info = member::ClusterInfo {
        members: membership.members.values().cloned().collect(),
        removed: membership.removed.iter().copied().collect(),
        cluster_version: membership.version,
        alarms: machine.alarms().list(AlarmType::None as i32).collect(),
        ..Default::default()
    };
    Ok(model.check_cluster_state(MemberId::NONE, index, &info, machine.leases(), machine.auth())?)
}

fn open(snapshot: &Snapshot) -> Result<Machine, Box<dyn Error>> {
    let (disk, path, mut bytes) = (MemDisk::new().shared(), Path::new("/db"), Vec::new());
    snapshot.reader()?.read_to_end(&mut bytes)?;
    // Strip the checksum that follows the snapshot's last page, leaving a plain data file.
    bytes.truncate(bytes.len() / 512 * 512);
    disk.open(path, Open::CreateNew)?.write_at(&bytes, 0)?;
    let db = bbolt::Db::open(&disk, path, Default::default())?;
    let options = state_machine::Options {
        line: Default::default(),
        cluster_id: 0,
        member_id: MemberId::NONE,
        quota: state_machine::Quota::from_config(-1),
        min_ttl: 0,
        checkpoint_persist: false,
        learners_max: 1,
        seed: None,
    };
    Ok(Machine::restore(
        mvcc::Store::open(db, Default::default())?.0,
        options,
    )?)
}
