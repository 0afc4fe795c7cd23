//! The faults that a journal must survive without losing anything.

use std::ops::Range;
use std::time::Duration;

use api::version::ReleaseLine;
use disk::Open;
use disk::mem::MemDisk;
use member::{RaftRequest, ToRaft};

use super::World;
use super::database::State;
use super::link::{Mishap, Release};
use crate::coverage::Counter;
use crate::node::Stage;

impl World {
    pub(super) fn begin_faults(&mut self) {
        self.injects_faults = true;
        let (pause, mut first) = (self.rng.u64(1000..5000), 500..2500);
        if !self.spares_members && self.nodes.len() > 2 && self.rng.u8(..3) == 0 {
            self.within(1000..1500, World::leave_behind);
            first = 6000..9000;
        }
        self.within(first, move |world| world.next_fault(pause));
    }

    fn next_fault(&mut self, pause: u64) {
        if !self.injects_faults {
            return;
        }
        self.within(0..pause, move |world| world.next_fault(pause));
        let node_index = self.any_node();
        match self.rng.u8(..if self.spares_members { 6 } else { 23 }) {
            0..5 if !std::mem::replace(&mut self.is_database_troubled, true) => self.trouble_database(),
            0..6 => self.damage_snapshot(),
            6..8 => self.links[node_index].mishap = Some(Mishap::LateRequest),
            8 => self.links[node_index].mishap = Some(Mishap::LostResponse),
            9 => {
                self.links[node_index].cut_until = self.now + self.millis(100..8000);
                self.log(format!(
                    "m{node_index} is cut off until {:?}",
                    self.links[node_index].cut_until
                ));
            }
            10 | 11 => {
                let span = self.millis(100..8000);
                self.freeze(node_index, span);
            }
            12 => {
                let stage = [Stage::Apply, Stage::Apply, Stage::Backend, Stage::Job][self.rng.usize(..4)];
                let until = self.now + self.millis(100..5000);
                self.log(format!(
                    "the stage {stage:?} of m{node_index} stalls until {until:?}"
                ));
                self.nodes[node_index].stalls.insert(stage, until);
            }
            13 => {
                self.log(format!("m{node_index} is told to stop"));
                self.tell(node_index, ToRaft::Stop);
            }
            14 => self.kill(node_index, 10..3000),
            15 => self.crash(node_index),
            16 => {
                let disk = &self.nodes[node_index].disk;
                disk.stop_at(disk.steps() + self.rng.u64(1..30));
            }
            17 => self.lose_disk(node_index),
            18 if self.rng.u8(..3) == 0 => {
                self.count(Counter::JournalAllDisksLost);
                (0..self.nodes.len() - 1).for_each(|node_index| self.lose_disk(node_index));
            }
            19 => self.fill_disk(node_index),
            20 => self.upgrade(node_index),
            21 => {
                self.kill(node_index, 10..3000);
                let file = if self.rng.bool() {
                    "member/journal"
                } else {
                    "member/snap/db"
                };
                self.log(format!("the file {file} of m{node_index} is cut short"));
                let node = &self.nodes[node_index];
                if let Ok(file) = node
                    .disk
                    .shared()
                    .open(&node.config.data_dir.join(file), Open::Write)
                {
                    drop(file.set_len(self.rng.u64(..100)));
                }
            }
            _ => self.move_leader(node_index),
        }
    }

    pub(super) fn kill(&mut self, node_index: usize, downtime: Range<u64>) {
        self.count(Counter::JournalMembersKilled);
        self.log(format!("m{node_index} is killed"));
        self.restart(node_index, downtime);
    }

    fn lose_disk(&mut self, node_index: usize) {
        self.count(Counter::JournalDisksLost);
        self.log(format!("m{node_index} loses its disk"));
        self.restart(node_index, 10..3000);
        self.nodes[node_index].disk = MemDisk::new();
    }

    pub(super) fn freeze(&mut self, node_index: usize, span: Duration) {
        self.log(format!("m{node_index} freezes for {span:?}"));
        // A second freeze can't end the first one early, because the member's next tick is already postponed.
        let paused_until = &mut self.nodes[node_index].paused_until;
        *paused_until = (*paused_until).max(self.now + span);
    }

    /// Freezes a member while the others write enough to trim the log past it.
    fn leave_behind(&mut self) {
        let span = self.millis(7000..9000);
        self.freeze(self.nodes.len() - 2, span);
        self.floods_until = self.now + span;
    }

    fn fill_disk(&mut self, node_index: usize) {
        self.log(format!("the disk of m{node_index} is full"));
        let disk = &self.nodes[node_index].disk;
        disk.set_space(Some(disk.used_bytes() + self.rng.u64(..50_000)));
        self.within(100..5000, move |world| {
            world.nodes[node_index].disk.set_space(None)
        });
    }

    /// Begins a rolling upgrade. Each member that starts from now on has the next release line.
    fn upgrade(&mut self, node_index: usize) {
        if !std::mem::replace(&mut self.has_upgraded, true) {
            self.log("an upgrade begins".to_owned());
            for node in &mut self.nodes {
                node.config.line = match node.config.line {
                    ReleaseLine::V3_5 => ReleaseLine::V3_6,
                    _ => ReleaseLine::V3_7,
                };
            }
        }
        self.tell(node_index, ToRaft::Stop);
        for other in (0..self.nodes.len() - 1).filter(|other| *other != node_index) {
            self.within(500..5000, move |world| {
                if world.injects_faults {
                    world.tell(other, ToRaft::Stop);
                }
            });
        }
    }

    fn move_leader(&mut self, node_index: usize) {
        let Some(to) = self.nodes[node_index].id() else {
            return;
        };
        self.log(format!("m{node_index} is asked to lead"));
        for other in 0..self.nodes.len() {
            self.tell(other, ToRaft::Requests(vec![RaftRequest::TransferLeader { to }]));
        }
    }

    /// Damages the newest snapshot, unless that would leave no intact one.
    pub(super) fn damage_snapshot(&mut self) {
        let primary = self.primary();
        let [newest, older, ..] = self.servers[primary].journal().snapshots[..] else {
            return;
        };
        if !self.damaged.contains(&older.id) && !self.damaged.contains(&newest.id) {
            self.damaged.push(newest.id);
            self.log(format!("the snapshot at row {} is damaged", newest.position.row));
            self.servers[primary].write(move |tables| tables.damage(newest.position.row, true));
        }
    }

    /// Usually, the standbys fall silent first, so that what follows meets rows that only the primary has.
    fn trouble_database(&mut self) {
        let primary = self.primary();
        if self.rng.u8(..4) == 0 {
            return self.end_trouble();
        }
        self.log("no standby answers".to_owned());
        self.servers[primary].lacks_standbys = true;
        self.within(20..600, move |world| {
            match world.rng.u8(..4) {
                0 => {
                    world.log("the waits for a standby are cancelled".to_owned());
                    world.release(primary, Release::Cancelled);
                }
                1 => {
                    world.log("synchronous_standby_names is emptied".to_owned());
                    world.servers[primary].is_unguarded = true;
                    world.release(primary, Release::Unguarded);
                }
                2 => {
                    world.restart_database();
                    world.servers[primary + 1].lacks_standbys = true;
                }
                _ => {}
            }
            let wait = if world.rng.u8(..4) == 0 {
                500..5000
            } else {
                20..500
            };
            world.within(wait, World::end_trouble);
        });
    }

    fn restart_database(&mut self) {
        let primary = self.primary();
        let server = &self.servers[primary];
        let kept = self.rng.usize(server.flushed..=server.written());
        let next = server.successor(kept);
        self.end_server(primary, State::Crashed);
        self.servers.push(next);
        self.count(Counter::JournalRestarts);
        self.log(format!("the database restarts as server {}", primary + 1));
    }

    /// Ends the trouble with a recovery of the standbys or, more often, with a failover.
    fn end_trouble(&mut self) {
        let primary = self.primary();
        let state = match self.rng.u8(..5) {
            0 => {
                self.log("the standbys answer again".to_owned());
                let server = &mut self.servers[primary];
                (server.lacks_standbys, server.is_unguarded) = (false, false);
                let written = server.written();
                self.is_database_troubled = false;
                return self.replicate(primary, written);
            }
            1 => State::Crashed,
            2 => State::Vanished,
            _ => State::Running,
        };
        let outage = match state != State::Running && self.rng.u8(..3) == 0 {
            true => 0..8000,
            false => 0..100,
        };
        self.log(format!("server {primary} is to be replaced: {state:?}"));
        self.servers[primary].lacks_standbys = true;
        self.end_server(primary, state);
        self.within(outage, move |world| {
            let server = &world.servers[primary];
            let kept = match world.rng.bool() {
                true => server.replicated,
                false => world.rng.usize(server.replicated..=server.written()),
            };
            world.count(match state {
                State::Running => Counter::JournalFailoversWithOldPrimary,
                _ => Counter::JournalFailovers,
            });
            if world.promote(kept) {
                world.count(Counter::JournalVisibleRowsLost);
            }
            // Leave the reader alone on the old primary, where nothing ever changes again.
            if let Some(reader) = world.reader.filter(|_| world.rng.bool()) {
                world.links[..reader]
                    .iter_mut()
                    .for_each(|link| link.leave(primary));
            }
            world.is_database_troubled = false;
        });
    }

    /// Promotes a standby that has the primary's first `kept` transactions. If the old primary still runs, it does so
    /// for some more seconds. Returns whether it has rows that the new one lacks.
    pub(super) fn promote(&mut self, kept: usize) -> bool {
        let old = self.primary();
        let mut next = self.servers[old].successor(kept);
        next.replicated = next.flushed;
        let (had, has) = (self.servers[old].journal().last.row, next.journal().last.row);
        self.servers[old].lacks_standbys = true;
        self.servers.push(next);
        self.log(format!("server {} is promoted with {has} of {had} rows", old + 1));
        self.within(3000..9000, move |world| world.end_server(old, State::Crashed));
        has < had
    }
}
