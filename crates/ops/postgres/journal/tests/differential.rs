//! Sends the same random requests to PostgreSQL and to `Tables`, and expects the same answers.

use std::collections::BTreeSet;
use std::fmt::Debug;

use api::version::Version;
use fastrand::Rng;
use journal::Postgres;
use journal_protocol::{
    Append, BATCH_BYTES_MAX, Caller, CompactionHash, Engine, Error, Expiries, Founding, Position, Profile,
    Report, Request, Response, Resume, Round, Snapshot, Tables,
};
use local_postgres::Cluster;
use types::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term};

use crate::support::{LONG, Member, append, single, start};

const STEPS: usize = 2000;
/// The last ID has the same `ID_BITS` as the first, and two are negative as a `bigint`.
const MEMBERS: [u64; 4] = [1, 2, u64::MAX, (1 << 63) + 1];

struct Pair {
    rng: Rng,
    tables: Tables,
    postgres: Postgres,
    member: Member,
    cluster_id: ClusterId,
    /// The positions of the current journal, by row.
    positions: Vec<Position>,
    epochs: [u64; MEMBERS.len()],
    /// The words in all answers, which show what the run has covered.
    seen: BTreeSet<String>,
}

/// When the server started, in microseconds since 1970.
fn start_time(cluster: &Cluster) -> u64 {
    let query = "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";
    cluster.sql(0, query).unwrap().trim().parse().unwrap()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_answers_as_the_reference_engine_does() {
    let (mut cluster, mut seen) = (start(0), BTreeSet::new());
    // This makes PostgreSQL refuse to update a table whose rows it can't identify.
    cluster
        .sql(0, "CREATE PUBLICATION everything FOR ALL TABLES")
        .unwrap();
    for seed in 0..3 {
        let mut journal = single(&cluster.url());
        journal.schema = format!("seed {seed}");
        let mut pair = Pair {
            rng: Rng::with_seed(seed),
            tables: Tables::default(),
            postgres: Postgres::new(&journal).unwrap(),
            member: Member::new(&journal, 0),
            cluster_id: ClusterId(0),
            positions: vec![Position::default()],
            epochs: [0; MEMBERS.len()],
            seen,
        };
        pair.tables.server = start_time(&cluster);
        pair.postgres.create_schema().unwrap();
        for step in 0..STEPS {
            if step % 500 == 250 {
                cluster.stop(0).and_then(|()| cluster.restart(0)).unwrap();
                pair.tables.server = start_time(&cluster);
                (pair.postgres, pair.member) = (Postgres::new(&journal).unwrap(), Member::new(&journal, 0));
                pair.postgres.create_schema().unwrap();
            }
            pair.step();
        }
        seen = pair.seen;
    }
    let expected = "Resumed MustResume GateClosed Trimmed Halted Removed IdTaken Replaced Row TermEnded Renewed \
                    LostRows Sealed Overview CompactionHash At Missing Misconfigured Found Absent Unknown";
    for word in expected.split(' ') {
        assert!(seen.contains(word), "no answer had {word}");
    }
}

impl Pair {
    fn step(&mut self) {
        let state = self.both(|engine| engine.describe());
        if let Some(state) = &state
            && self.positions.len() as u64 == state.last.row
        {
            self.positions.push(state.last);
        }
        let (position, index) = (self.position(), self.position().index + self.rng.u64(0..2));
        let snapshot = self.position();
        self.both(|engine| engine.shares_log(&position, &snapshot));
        let (id, number) = (self.upload_id(), self.rng.u32(0..3));
        match self.rng.u32(0..400) {
            0..40 if state.is_none_or(|state| state.halt.is_some()) => self.store(true),
            0..80 => self.resume(),
            80..330 => self.round(),
            330..340 => self.store(false),
            340..342 => self.store(true),
            342 => drop(self.both(|engine| engine.seal())),
            343..350 => drop(self.both(|engine| engine.begin_upload(id))),
            350..360 => drop(self.both(|engine| engine.chunk(id, number))),
            360..375 => drop(self.both(|engine| engine.locate(&position, index))),
            375..385 => drop(self.both(|engine| engine.rows(&position))),
            _ => {
                while self.postgres.trim().unwrap() {}
                self.tables.trim().unwrap();
            }
        }
    }

    fn both<T: Debug + PartialEq>(
        &mut self,
        call: impl Fn(&mut dyn Engine) -> Result<T, Error>,
    ) -> Option<T> {
        let (actual, expected) = (call(&mut self.postgres), call(&mut self.tables));
        self.compare(actual, expected)
    }

    fn compare<T: Debug + PartialEq>(
        &mut self,
        actual: Result<T, Error>,
        expected: Result<T, Error>,
    ) -> Option<T> {
        let expected = expected.map_err(|error| error.kind);
        let comparable = actual.as_ref().map_err(|error| &error.kind);
        assert_eq!(comparable, expected.as_ref(), "{:?}", actual.as_ref().err());
        let text = format!("{expected:?}");
        let words = text.split(|c: char| !c.is_alphabetic());
        self.seen.extend(
            words
                .filter(|word| word.starts_with(char::is_uppercase))
                .map(str::to_owned),
        );
        expected.ok()
    }

    fn rarely(&mut self, one_in: u32) -> bool {
        self.rng.u32(0..one_in) == 0
    }

    fn upload_id(&mut self) -> u64 {
        u64::MAX - self.rng.u64(0..6)
    }

    fn member_id(&mut self) -> MemberId {
        MemberId(self.rng.choice(MEMBERS).unwrap())
    }

    fn leases(&mut self) -> Vec<LeaseId> {
        Vec::from_iter((0..self.rng.u32(0..4)).map(|_| LeaseId(self.rng.i64(-4..4))))
    }

    /// Usually a recent position, and sometimes one that the journal has never had.
    fn position(&mut self) -> Position {
        let lag_max = if self.rarely(6) { 40 } else { 3 };
        let mut position =
            self.positions[(self.positions.len() - 1).saturating_sub(self.rng.usize(0..lag_max))];
        match self.rng.u32(0..80) {
            0 => position.chain[0] ^= 1,
            1 => position = position.after(&[0; 32], 1, 1, None),
            _ => {}
        }
        position
    }

    fn caller(&mut self, resumes: bool) -> Caller {
        let at = self.rng.usize(0..MEMBERS.len());
        self.epochs[at] += u64::from(resumes);
        Caller {
            cluster_id: ClusterId(self.cluster_id.0 ^ u64::from(self.rarely(40))),
            member: MemberId(MEMBERS[at]),
            epoch: self.epochs[at].saturating_sub(self.rarely(20).into()),
            position: self.position(),
        }
    }

    fn resume(&mut self) {
        let resume = Resume {
            caller: self.caller(true),
            profile: Profile {
                name: format!("\"ä'\\{}", self.rng.u8(..)),
                client_urls: vec!["http://a,b".to_owned(); self.rng.usize(0..3)],
                version: Version::new(3, self.rng.u32(5..8), 0),
            },
            is_new: !self.rarely(4),
            replaces: self.rarely(8).then(|| self.member_id()),
            opens_gate: self.rarely(5),
        };
        let expected = self.tables.resume(&resume);
        self.member.link.send(Request::Resume(resume), LONG);
        self.compare(self.member.response(), expected);
    }

    fn round(&mut self) {
        // The longer rows are compressed, or stored outside the table.
        let len = if self.rarely(20) {
            12_000
        } else {
            self.rng.usize(8..40)
        };
        let mut data = vec![0; len];
        let random_len = self.rng.usize(8..=len);
        self.rng.fill(&mut data[..random_len]);
        let append = Append {
            entries: self.rng.u32(0..3),
            leases: self.leases(),
            term: self.rarely(3).then(|| self.position().term),
            new_leader: self.rarely(5).then(|| self.member_id()),
            expiries: self.rarely(3).then(|| Expiries {
                leases: self.leases(),
                decided_at: self.position().row,
            }),
            ..append(data)
        };
        let report = Report {
            applied: LogIndex(self.rng.u64(0..1000)),
            compaction: self.rng.bool().then(|| CompactionHash {
                revision: Revision(self.rng.i64(0..)),
                compact_revision: Revision(self.rng.i64(-1..3)),
                hash: self.rng.u32(..),
            }),
            evicts: Vec::from_iter(self.rarely(10).then(|| self.member_id())),
        };
        let round = Round {
            caller: self.caller(false),
            append: (!self.rarely(3)).then_some(append),
            report: self.rarely(3).then_some(report),
            bytes_max: self.rng.choice([0, 1, 220, 450, BATCH_BYTES_MAX]).unwrap(),
        };
        let mut expected = self.tables.round(&round);
        // PostgreSQL doesn't send our own data back.
        if let (Response::Confirmed(confirmed), Some(append)) = (&mut expected, &round.append) {
            let own = confirmed
                .rows
                .rows
                .iter_mut()
                .filter(|row| row.data == append.data);
            own.for_each(|row| row.data.clear());
        }
        self.member.link.send(Request::Round(round), LONG);
        self.compare(self.member.response(), Ok(expected));
    }

    /// Uploads a snapshot, sometimes with a gap or with a rival, and commits it or founds a journal on it.
    fn store(&mut self, founds: bool) {
        let id = self.upload_id();
        let rival = self.upload_id();
        let cluster_id = ClusterId(self.rng.u64(..));
        let snapshot = Snapshot {
            id,
            position: match founds {
                true => Position::first(
                    cluster_id,
                    LogIndex(self.rng.u64(1..100)),
                    Term(self.rng.u64(1..5)),
                ),
                false => self.position(),
            },
            chunks: self.rng.u32(0..4),
            size: self.rng.u64(0..1 << 40),
            sha256: [self.rng.u8(..); 32],
        };
        self.both(|engine| engine.begin_upload(id));
        for number in 0..snapshot.chunks {
            let data = vec![self.rng.u8(..); self.rng.usize(0..100)];
            match self.rng.u32(0..12) {
                0 => {}
                1 => drop(self.both(|engine| engine.begin_upload(rival))),
                _ => drop(self.both(|engine| engine.put_chunk(id, number, &data))),
            }
        }
        let founding = Founding {
            cluster_id,
            min_ttl: self.rng.i64(1..10),
            snapshot,
            replaces: !self.rarely(4),
        };
        if !founds {
            self.both(|engine| engine.commit_snapshot(&snapshot));
        } else if self.both(|engine| engine.found(&founding)) == Some(true) {
            (self.cluster_id, self.positions) = (cluster_id, vec![snapshot.position]);
        }
    }
}
