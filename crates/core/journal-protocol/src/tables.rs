//! An engine in memory, which defines what every request does. Each method is one transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use types::{ClusterId, LeaseId, LogIndex, Lookup, MemberId};

use crate::engine::{Description, Engine, Error, ErrorKind, Founding, Located, Snapshot};
use crate::request::{
    Append, Appended, Caller, Confirmed, Halt, MemberRow, Overview, Response, Resume, Round, Rows,
};
use crate::row::{BATCH_BYTES_MAX, Position, Row};

/// The bits in which the IDs of all members must differ, because generated request and lease IDs begin with them.
pub const ID_BITS: u64 = (1 << 15) - 1;

/// The tables of one journal on one server. It knows nothing of durability or replication: the simulator adds those,
/// and tests compare the PostgreSQL driver with it.
#[derive(Clone, Debug, Default)]
pub struct Tables {
    /// Identifies the server process that holds the tables, like `pg_postmaster_start_time()`. It isn't part of the
    /// replicated data, so change it to model a restart or a failover.
    pub server: u64,
    cluster: Option<Cluster>,
    members: BTreeMap<MemberId, Member>,
    log: BTreeMap<u64, StoredRow>,
    /// The fingerprints of the rows before `log`. A real engine may forget the oldest ones.
    trimmed: Vec<[u8; 8]>,
    /// By row.
    snapshots: BTreeMap<u64, Snapshot>,
    upload: Option<u64>,
    chunks: BTreeMap<(u64, u32), Bytes>,
}

#[derive(Clone, Debug)]
struct Cluster {
    id: ClusterId,
    replaced: Vec<ClusterId>,
    min_ttl: i64,
    first_row: u64,
    /// The server for which the gate was last opened.
    server: u64,
    halt: Option<Halt>,
}

#[derive(Clone, Debug)]
struct Member {
    row: MemberRow,
    /// The server to which it has last shown its position.
    server: u64,
}

#[derive(Clone, Debug)]
struct StoredRow {
    position: Position,
    leases: Vec<LeaseId>,
    data: Bytes,
}

impl Tables {
    /// Runs a [`Resume`]. Fails if there is no journal.
    pub fn resume(&mut self, request: &Resume) -> Result<Response, Error> {
        let caller = &request.caller;
        let cluster = self.cluster.as_ref().ok_or_else(no_journal)?;
        if cluster.id != caller.cluster_id {
            return Ok(Response::Replaced);
        }
        let is_trimmed = caller.position.row < cluster.first_row;
        let has_lost_rows = !is_trimmed && !self.has(&caller.position);
        let heartbeat = match self.members.get(&caller.member) {
            Some(member) if member.row.epoch >= caller.epoch => return Ok(Response::MustResume),
            Some(member) => member.row.heartbeat + 1,
            // The member's own row may be among those that were lost, and it must still be able to halt the journal.
            None if has_lost_rows => 1,
            None if !request.is_new => return Ok(Response::Removed),
            None if self
                .members
                .keys()
                .any(|id| (id.0 ^ caller.member.0) & ID_BITS == 0) =>
            {
                return Ok(Response::IdTaken);
            }
            None => 1,
        };
        let row = MemberRow {
            id: caller.member,
            profile: request.profile.clone(),
            heartbeat,
            epoch: caller.epoch,
            applied: caller.position.index,
            compaction: None,
            has_lost_rows,
        };
        let server = self.server;
        let last = self.last();
        self.members.retain(|id, _| Some(*id) != request.replaces);
        self.members.insert(caller.member, Member { row, server });
        let cluster = self.cluster.as_mut().ok_or_else(no_journal)?;
        if has_lost_rows {
            cluster.halt.get_or_insert(Halt::LostRows {
                member: (caller.position.row, caller.position.index),
                journal: (last.row, last.index),
            });
        }
        if let Some(halt) = cluster.halt {
            return Ok(Response::Halted(halt, self.member_rows()));
        }
        if request.opens_gate || self.members.values().all(|member| member.server == server) {
            cluster.server = server;
        }
        Ok(match (cluster.server == server, is_trimmed) {
            (false, _) => Response::GateClosed,
            (true, true) => Response::Trimmed,
            (true, false) => Response::Resumed { server },
        })
    }

    /// Runs an append step. Returns `None` if the caller must resume.
    pub fn append(&mut self, caller: &Caller, append: &Append) -> Option<Appended> {
        let first_row = self.admit(caller)?.first_row;
        let last = self.last();
        if append.term.is_some_and(|term| term != last.term) {
            return Some(Appended::TermEnded);
        }
        if let Some(expiries) = &append.expiries {
            let later = self.log.range(expiries.decided_at.saturating_add(1)..);
            let is_renewed = |lease: &LeaseId| later.clone().any(|(_, row)| row.leases.contains(lease));
            let mut renewed = expiries.leases.clone();
            renewed.retain(|lease| expiries.decided_at < first_row || is_renewed(lease));
            if !renewed.is_empty() {
                return Some(Appended::Renewed(renewed));
            }
        }
        let row = StoredRow {
            position: last.after(
                &append.digest,
                append.data.len(),
                append.entries,
                append.new_leader,
            ),
            leases: append.leases.clone(),
            data: append.data.clone(),
        };
        self.log.insert(last.row + 1, row);
        Some(Appended::Row(last.row + 1))
    }

    /// Runs a confirm step. The caller fills in [`Confirmed::appended`]. Returns `None` if the member must resume.
    pub fn confirm(&mut self, round: &Round) -> Option<Confirmed> {
        self.admit(&round.caller)?;
        if let Some(report) = &round.report {
            let own = &mut self.members.get_mut(&round.caller.member)?.row;
            (own.applied, own.compaction) = (report.applied, report.compaction);
            own.heartbeat += 1;
            self.members.retain(|id, _| !report.evicts.contains(id));
        }
        let overview = round.report.as_ref().map(|_| Overview {
            members: self.member_rows(),
            snapshot_bytes: self
                .snapshots
                .values()
                .last()
                .map_or(0, |last| last.position.bytes),
        });
        Some(Confirmed {
            appended: None,
            rows: self.read(&round.caller.position, round.bytes_max),
            overview,
        })
    }

    /// Runs both steps of a round. If the append step finds that the member must resume, so does the round.
    pub fn round(&mut self, round: &Round) -> Response {
        let appended = round
            .append
            .as_ref()
            .map(|append| self.append(&round.caller, append));
        match (appended, self.confirm(round)) {
            (Some(None), _) | (_, None) => Response::MustResume,
            (appended, Some(confirmed)) => Response::Confirmed(Box::new(Confirmed {
                appended: appended.flatten(),
                ..confirmed
            })),
        }
    }

    /// Flips a bit in the data of a row, or in the first chunk of the snapshot at that row. For tests.
    pub fn damage(&mut self, row: u64, in_snapshot: bool) {
        let data = match in_snapshot {
            true => (self.snapshots.get(&row)).and_then(|snapshot| self.chunks.get_mut(&(snapshot.id, 0))),
            false => self.log.get_mut(&row).map(|row| &mut row.data),
        };
        if let Some(data) = data.filter(|data| !data.is_empty()) {
            *data = [&[data[0] ^ 1], &data[1..]].concat().into();
        }
    }

    /// Deletes all rows but the last, as a careless administrator might. For tests.
    pub fn delete_old_rows(&mut self) {
        self.log = self.log.pop_last().into_iter().collect();
    }

    /// The checks of both steps of a round.
    fn admit(&self, caller: &Caller) -> Option<&Cluster> {
        let cluster = self.cluster.as_ref().filter(|cluster| cluster.halt.is_none())?;
        let is_current = self.members.get(&caller.member)?.row.epoch == caller.epoch;
        let is_gate_open = cluster.server == self.server;
        (cluster.id == caller.cluster_id && is_current && is_gate_open && self.has(&caller.position))
            .then_some(cluster)
    }

    fn has(&self, position: &Position) -> bool {
        let row = self.log.get(&position.row);
        row.is_some_and(|row| row.position.chain == position.chain)
    }

    fn last(&self) -> Position {
        let last = self.log.values().next_back();
        last.map(|row| row.position).unwrap_or_default()
    }

    fn read(&self, position: &Position, bytes_max: usize) -> Rows {
        let mut bytes = 0;
        let later = self.log.range(position.row + 1..).map(|(_, row)| row);
        let rows = later.take_while(|row| {
            let fits = bytes < bytes_max as u64;
            bytes = row.position.bytes - position.bytes;
            fits
        });
        let rows = rows.map(|row| Row {
            number: row.position.row,
            chain: row.position.chain,
            data: row.data.clone(),
        });
        Rows {
            rows: rows.collect(),
            last: self.last(),
        }
    }

    fn member_rows(&self) -> Vec<MemberRow> {
        self.members.values().map(|member| member.row.clone()).collect()
    }

    fn is_uploaded(&self, snapshot: &Snapshot) -> bool {
        let chunks = self
            .chunks
            .range((snapshot.id, 0)..(snapshot.id, snapshot.chunks));
        self.upload == Some(snapshot.id) && chunks.count() == snapshot.chunks as usize
    }
}

fn no_journal() -> Error {
    Error::new(ErrorKind::Misconfigured, "there is no journal")
}

impl Engine for Tables {
    fn describe(&mut self) -> Result<Description, Error> {
        let cluster = self.cluster.as_ref().ok_or_else(no_journal)?;
        Ok(Description {
            cluster_id: cluster.id,
            replaced: cluster.replaced.clone(),
            min_ttl: cluster.min_ttl,
            halt: cluster.halt,
            is_gate_open: cluster.server == self.server,
            first_row: cluster.first_row,
            last: self.last(),
            snapshots: self.snapshots.values().rev().copied().collect(),
            members: self.member_rows(),
        })
    }

    fn locate(&mut self, position: &Position, index: LogIndex) -> Result<Located, Error> {
        if position.row < self.cluster.as_ref().ok_or_else(no_journal)?.first_row {
            return Ok(Located::Trimmed);
        }
        if !self.has(position) {
            return Ok(Located::Missing);
        }
        let mut earlier = self.log.range(..=position.row).rev().map(|(_, row)| row.position);
        let found = earlier.find(|row| row.index <= index);
        Ok(found
            .filter(|row| row.index == index)
            .map_or(Located::Trimmed, Located::At))
    }

    fn shares_log(&mut self, own: &Position, snapshot: &Position) -> Result<Lookup<()>, Error> {
        let fingerprint = |row: u64| {
            let kept = self.log.get(&row).map(|row| row.position.fingerprint());
            kept.or(self.trimmed.get(row as usize).copied())
        };
        let found =
            fingerprint(own.row).filter(|_| fingerprint(snapshot.row) == Some(snapshot.fingerprint()));
        Ok(own.matches(found.as_ref().map(|found| &found[..])))
    }

    fn rows(&mut self, position: &Position) -> Result<Option<Rows>, Error> {
        Ok(self.has(position).then(|| self.read(position, BATCH_BYTES_MAX)))
    }

    fn begin_upload(&mut self, id: u64) -> Result<(), Error> {
        self.upload = Some(id);
        Ok(())
    }

    fn put_chunk(&mut self, id: u64, number: u32, data: &[u8]) -> Result<bool, Error> {
        if self.upload == Some(id) {
            self.chunks.insert((id, number), Bytes::copy_from_slice(data));
        }
        Ok(self.upload == Some(id))
    }

    fn chunk(&mut self, id: u64, number: u32) -> Result<Option<Bytes>, Error> {
        Ok(self.chunks.get(&(id, number)).cloned())
    }

    fn commit_snapshot(&mut self, snapshot: &Snapshot) -> Result<bool, Error> {
        let is_valid = self.is_uploaded(snapshot) && self.has(&snapshot.position);
        if is_valid {
            self.snapshots.insert(snapshot.position.row, *snapshot);
            self.upload = None;
        }
        Ok(is_valid)
    }

    fn trim(&mut self) -> Result<bool, Error> {
        while self.snapshots.len() > 2 {
            self.snapshots.pop_first();
        }
        let is_needed = |id| self.upload == Some(id) || self.snapshots.values().any(|kept| kept.id == id);
        self.chunks.retain(|(id, _), _| is_needed(*id));
        if let (Some(cluster), Some(&older)) = (&mut self.cluster, self.snapshots.keys().next()) {
            cluster.first_row = older;
            let rows = self.log.range(..older);
            self.trimmed
                .extend(rows.map(|(_, row)| row.position.fingerprint()));
            self.log = self.log.split_off(&older);
        }
        Ok(false)
    }

    fn found(&mut self, founding: &Founding) -> Result<bool, Error> {
        let snapshot = founding.snapshot;
        if !self.is_uploaded(&snapshot) || (self.cluster.is_some() && !founding.replaces) {
            return Ok(false);
        }
        let replaced = self
            .cluster
            .take()
            .map(|old| [old.replaced, vec![old.id]].concat());
        self.cluster = Some(Cluster {
            id: founding.cluster_id,
            replaced: replaced.unwrap_or_default(),
            min_ttl: founding.min_ttl,
            first_row: 0,
            server: self.server,
            halt: None,
        });
        let first = StoredRow {
            position: snapshot.position,
            leases: Vec::new(),
            data: Bytes::new(),
        };
        self.members.clear();
        self.trimmed.clear();
        self.log = BTreeMap::from([(0, first)]);
        self.snapshots = BTreeMap::from([(0, snapshot)]);
        self.upload = None;
        Ok(true)
    }

    fn seal(&mut self) -> Result<(), Error> {
        let cluster = self.cluster.as_mut().ok_or_else(no_journal)?;
        cluster.halt.get_or_insert(Halt::Sealed);
        Ok(())
    }
}
