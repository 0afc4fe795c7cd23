//! Simulates the archivers of a cluster that goes back to an earlier state and keeps its ID, as after a restore with the
//! old token or a start without the data. The cluster simulator cannot do that, because its checkers assume one history.
//!
//! Members restart and the target fails at random. Restoring any second must either give the state that the cluster had
//! at that time or be refused, and retention must keep everything that the discarded histories had archived.

use std::time::Duration;

use api::clock::Instant;
use types::MemberId;

use super::*;

const FAULTY_SECONDS: i64 = 90;
const CALM_SECONDS: i64 = 60;

struct World {
    random: fastrand::Rng,
    /// The present history.
    run: Run,
    members: Vec<Archiver>,
    second: i64,
    /// The state of the cluster at the beginning of each second.
    states: Vec<Model>,
    /// How far the cluster's current history has been archived.
    archived: Option<Point>,
    /// For each history that the cluster has discarded, the last second that was archived.
    discarded: Vec<i64>,
}

impl World {
    fn new(seed: u64) -> World {
        // Seed the global generator too, because backup names contain random numbers.
        fastrand::seed(seed);
        let mut world = World {
            random: fastrand::Rng::with_seed(seed),
            run: Run::new(2 * seed),
            members: Vec::new(),
            second: 0,
            states: vec![Model::default()],
            archived: None,
            discarded: Vec::new(),
        };
        world.members = (0..=seed % 2).map(|_| world.start()).collect();
        world.write();
        world
    }

    fn now(&self) -> Time {
        Time {
            monotonic: Instant::from_start(Duration::from_secs(self.second.unsigned_abs())),
            unix_seconds: self.second,
        }
    }

    fn start(&self) -> Archiver {
        let options = ArchiverOptions {
            cluster_id: 7,
            schedule: Schedule::parse("30s").unwrap(),
            log_schedule: Schedule::parse("2s"),
            backlog_bytes: 1 << 20,
            rate_limit: None,
            member: String::new(),
            recipients: BTreeSet::new(),
            encrypt_to: String::new(),
            prunes: true,
        };
        Archiver::new(options, self.now())
    }

    fn write(&mut self) {
        let (run, known) = (&mut self.run, self.states.len());
        let first = run.entries.len();
        run.advance(run.steps.len());
        // Give each membership change a request ID, because in a real cluster they have unique IDs like all other
        // requests.
        for entry in run.entries[first..]
            .iter_mut()
            .filter(|entry| entry.kind == EntryKind::ConfChange)
        {
            let mut change = ConfChange::decode(&entry.data[..]).unwrap();
            change.id = Some(known as u64);
            entry.data = change.encode_to_vec().into();
        }
    }

    /// Stops all members, and restarts them with only a random prefix of their history.
    fn fork(&mut self) {
        self.end_second();
        let kept = self.random.usize(..self.run.steps.len()) * usize::from(self.random.u8(..4) > 0);
        let mut run = Run::new(2 * self.random.u64(..1 << 32));
        run.archive.location = self.run.archive.location.clone();
        run.steps = self.run.steps[..kept].to_vec();
        let index = run.steps.last().map_or(LogIndex::ZERO, |(point, _)| point.index);
        run.entries = self.run.entries[..index.0 as usize].to_vec();
        // Keep the original directory, because it contains the backup target.
        std::mem::swap(&mut run.dir, &mut self.run.dir);
        self.run = run;
        self.discarded.extend(
            self.archived
                .take()
                .filter(|end| end.index > index)
                .map(|end| end.time),
        );
        self.members = self.members.iter().map(|_| self.start()).collect();
        self.write();
    }

    fn end_second(&mut self) {
        self.states.push(self.run.steps.last().unwrap().1.clone());
        self.second += 1;
    }

    fn fault(&mut self, one_in: u8) -> bool {
        self.second < FAULTY_SECONDS && self.random.u8(..one_in) == 0
    }

    fn position(&self) -> Point {
        Point {
            time: self.second + 1,
            fingerprint: fingerprint(self.run.entries.last().unwrap()),
            ..self.run.steps.last().unwrap().0
        }
    }

    fn tick(&mut self, member: usize) {
        let (Point { index, revision, .. }, own) = (self.position(), MemberId(member as u64 + 1));
        let ids = (1..=self.members.len() as u64).map(MemberId);
        let seen = Observation {
            applied: index,
            applied_term: TERM,
            revision,
            committed: index,
            durable: index,
            is_ready: true,
            own,
            leader: MemberId(1),
            running: ids.filter(|id| *id != own).collect(),
            has_peers: self.members.len() > 1,
            ..Observation::default()
        };
        let (mut inputs, now) = (vec![Input::Tick], self.now());
        while let Some(input) = inputs.pop() {
            for output in self.members[member].handle(input, &seen, now) {
                match output {
                    Output::Run(lane, _) if self.fault(12) => {
                        inputs.push(Input::Done(lane, Err(Error::Source("a fault".to_owned()))));
                    }
                    Output::Run(lane, action) => inputs.push(Input::Done(lane, self.carry_out(action))),
                    Output::Archived(end) => self.archived = Some(end),
                    _ => {}
                }
            }
        }
    }

    /// Stands in for the [`Worker`], with the entries in memory instead of a WAL.
    fn carry_out(&self, action: Action) -> Result<Outcome, Error> {
        let (run, archive, dir) = (&self.run, &self.run.archive, self.run.dir.path());
        let policy = Policy::parse("20s", "none")?;
        Ok(match action {
            Action::FindEnd(known) => Outcome::End(archive.log_end(known.as_ref())?),
            Action::ReadEntry(index, _) => Outcome::Entry(Some(run.entries[index.0 as usize - 1].clone())),
            Action::ListBackups => Outcome::Catalog(archive.catalog()?),
            Action::ListAll => Outcome::Inventory(archive.inventory()?),
            Action::Upload {
                folder,
                from,
                samples,
            } => {
                let last = samples.last().map_or(from.index, |sample| sample.index);
                let mut entries = run.entries[from.index.0 as usize..last.0 as usize]
                    .iter()
                    .cloned()
                    .map(Ok);
                let header = Header {
                    from,
                    samples,
                    rules: RULES,
                };
                let file = archive.store_log(folder, &header, &mut entries, &[], dir)?;
                archive.delete_receipts_before(&file)?;
                Outcome::Uploaded(file)
            }
            Action::BackUp => {
                run.member.borrow_mut().apply(&run.entries)?;
                let mut draft = Draft::take(run, dir, &|_, _, _| {})?;
                (draft.time, draft.point, draft.comparison.verified) =
                    (self.second, Some(self.position()), true);
                let options = StoreOptions {
                    policy: Some(policy),
                    ..Default::default()
                };
                Outcome::BackedUp {
                    id: archive.store(&draft, &options, &|_, _, _| {})?.id,
                    bytes: 0,
                    stored_bytes: 0,
                    comparison: draft.comparison,
                }
            }
            Action::RecordLoss(loss) => archive.record_loss(loss).map(|()| Outcome::LossRecorded(loss))?,
            Action::FindHeartbeat => archive.last_heartbeat().map(Outcome::LastHeartbeat)?,
            Action::Beat(beat) => archive
                .store_heartbeat(beat, true)
                .map(Outcome::HeartbeatStored)?,
            Action::ExchangeRecords(_) => unreachable!("the archiver leaves this to the server"),
            Action::Prune(now) => {
                let inventory = archive.inventory()?;
                for (entry, _) in inventory
                    .plan(&policy, now)
                    .iter()
                    .filter(|(_, reasons)| reasons.is_empty())
                {
                    archive.delete(entry)?;
                }
                archive.delete_log(&inventory, &inventory.expired_log(&policy, now))?;
                Outcome::Pruned(Vec::new())
            }
        })
    }

    fn run(&mut self) {
        while self.second < FAULTY_SECONDS + CALM_SECONDS {
            if self.fault(35) {
                self.fork();
            } else if self.random.u8(..3) == 0 && self.second < FAULTY_SECONDS + CALM_SECONDS - 10 {
                self.write();
            }
            for member in 0..self.members.len() {
                if self.fault(60) {
                    self.members[member] = self.start();
                }
                self.tick(member);
            }
            self.end_second();
        }
    }

    fn check(&self, restorer: &Restorer<'_>, stride: usize) -> Result<(), String> {
        let end = self.archived.filter(|end| end.index == self.position().index);
        let end = end.ok_or("the log archive has not caught up")?;
        if let Some(gap) = restorer
            .inventory
            .gaps()
            .iter()
            .find(|gap| gap.cause == "lost-file")
        {
            return Err(format!("there is a gap {gap}"));
        }
        let required = [&self.discarded[..], &[end.time]].concat();
        for second in (1..self.second).step_by(stride).chain(required.clone()) {
            let restored = match restorer.restore(&Moment::Time(second)) {
                Ok(restored) => restored,
                Err(Error::Unreachable(_)) if !required.contains(&second) => continue,
                Err(error) => return Err(format!("second {second}: {error}")),
            };
            // A backup may include changes from the second in which it began, so the state of the following second is
            // accepted too.
            let is_inexact = restored.notes.concat().contains("are not known");
            let first = if is_inexact { 0 } else { second as usize };
            if !self.states[first..=second as usize + 1].contains(&Model::of(restored.snapshot)) {
                return Err(format!(
                    "second {second} has the wrong state; {:?}",
                    restored.notes
                ));
            }
        }
        match restorer
            .restore(&Moment::Latest)
            .map(|latest| Model::of(latest.snapshot))
        {
            Ok(latest) if self.states.last() == Some(&latest) => Ok(()),
            // With several histories in the target, the restore may rightly refuse and ask the operator to choose one.
            Err(Error::Settings(_)) if !self.discarded.is_empty() => Ok(()),
            other => Err(format!("the latest state is wrong: {:?}", other.err())),
        }
    }
}

/// Runs a few seeds and restores every fifth second. `cargo xtask verify long/archive` runs 40 seeds and restores every
/// second.
#[test]
fn each_second_restores_to_its_own_history_or_is_refused() {
    let (seeds, stride) = std::env::var("MAINSTAY_ARCHIVE_MINUTES").map_or((4, 5), |_| (40, 1));
    let (mut forks, mut violations) = (0, Vec::new());
    for seed in 0..seeds {
        let mut world = World::new(seed);
        world.run();
        let checked = world.run.read(|restorer| world.check(restorer, stride));
        violations.extend(checked.err().map(|violation| format!("seed {seed}: {violation}")));
        forks += world.discarded.len();
    }
    assert!(violations.is_empty() && forks > 0, "{violations:#?}");
}

#[test]
fn an_idle_cluster_notices_that_a_clone_has_written_to_its_archive() {
    let pass = |world: &mut World, seconds| {
        for _ in 0..seconds {
            (0..world.members.len()).for_each(|member| world.tick(member));
            world.end_second();
        }
    };
    for seed in [0, 1] {
        let [mut original, mut clone] = [seed; 2].map(World::new);
        clone.run.archive.location = original.run.archive.location.clone();
        original.second = FAULTY_SECONDS;
        pass(&mut original, 10);
        clone.second = original.second;
        (0..3).for_each(|_| clone.write());
        pass(&mut clone, 6);
        assert_eq!(clone.archived.unwrap().index, clone.position().index);
        original.second = clone.second;
        // A cluster with several members hasn't started its own chain at this point.
        pass(&mut original, 4);
        original.run.refuses(&Moment::Latest, "two histories");
        pass(&mut original, 31);

        let run = &original.run;
        run.refuses(&Moment::Latest, "two histories");
        for loss in run.archive.inventory().unwrap().open_losses() {
            assert!(!loss.was_emptied);
            run.archive.record_loss(loss.accepted()).unwrap();
        }
        let latest = run.read(|restorer| restorer.restore(&Moment::Latest)).unwrap();
        assert_eq!(Model::of(latest.snapshot), run.steps[0].1);
    }
}
