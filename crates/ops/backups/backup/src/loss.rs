//! Records that a cluster went on without data that its backups already had, in `<cluster ID>/losses/` in the target.
//!
//! That happens after a start without the data, a rollback, `--force-new-cluster` on a stale member, or a restore with
//! the old token. The evidence fades as the new timeline overtakes the old one, so the member that notices writes an
//! empty file. Retention then keeps the old timeline. Until a second file says that the loss is accepted, `doctor`
//! reports it, and a restore doesn't choose between the timelines.

use std::io;

use crate::archive::Archive;
use crate::error::Error;
use crate::point::Point;

/// Data that the backup target has, but that the cluster went on without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The newest state of the timeline that was left behind.
    pub end: Point,
    /// The cluster ID under which that timeline is stored.
    pub cluster_id: u64,
    /// Whether the cluster started again with no data at all.
    pub was_emptied: bool,
    /// Whether an operator has accepted the loss, or the data has come back.
    pub is_accepted: bool,
}

impl Loss {
    /// The record that accepts this loss.
    pub fn accepted(self) -> Loss {
        Loss {
            is_accepted: true,
            ..self
        }
    }

    /// Whether this loss is accepted, and includes the state at `point`.
    pub fn excuses(&self, cluster_id: u64, point: Point) -> bool {
        self.is_accepted && self.cluster_id == cluster_id && point.leads_to(self.end)
    }

    fn name(&self) -> String {
        let kind = if self.was_emptied { "emptied" } else { "rewound" };
        let state = if self.is_accepted { "accepted" } else { "lost" };
        format!("{}_{:016x}_{kind}.{state}", self.end.name(), self.cluster_id)
    }

    fn parse(name: &str) -> Option<Loss> {
        let mut parts = name.split('_');
        let loss = Loss {
            end: Point::parse(parts.next()?)?,
            cluster_id: u64::from_str_radix(parts.next()?, 16).ok()?,
            was_emptied: parts.next()?.starts_with("emptied"),
            is_accepted: name.ends_with(".accepted"),
        };
        (loss.name() == name).then_some(loss)
    }
}

impl Archive {
    /// The recorded losses, oldest first.
    pub fn losses(&self) -> Result<Vec<Loss>, Error> {
        let files = self.location.list(&self.loss_path(""))?.files;
        let all: Vec<Loss> = files.iter().filter_map(|(name, _)| Loss::parse(name)).collect();
        let accepted: Vec<Loss> = all.iter().copied().filter(|loss| loss.is_accepted).collect();
        let is_open = |loss: &Loss| {
            !accepted
                .iter()
                .any(|other| other.excuses(loss.cluster_id, loss.end))
        };
        let mut losses: Vec<Loss> = all.into_iter().filter(is_open).collect();
        losses.extend(accepted);
        losses.sort_by_key(|loss| (loss.end.time, loss.end));
        Ok(losses)
    }

    /// Records a loss or its acceptance, unless the target already does.
    pub fn record_loss(&self, loss: Loss) -> Result<(), Error> {
        let covers = |known: &Loss| *known == loss || known.excuses(loss.cluster_id, loss.end);
        if self.losses()?.iter().any(covers) {
            return Ok(());
        }
        let path = self.loss_path(&loss.name());
        let written = self.location.target.write(&path, &mut io::empty());
        written.map_err(self.location.failed("write", &path))
    }

    fn loss_path(&self, name: &str) -> String {
        format!("{:016x}/losses/{name}", self.cluster_id)
    }
}
