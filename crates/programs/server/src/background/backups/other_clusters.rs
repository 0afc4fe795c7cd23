//! Searches the backup target for data that this cluster saved under a different cluster ID.
//!
//! If a member starts with an empty data directory after its peer URL or cluster token has changed, it founds a cluster
//! with a new ID. Backups are filed by cluster ID, so its own folder is empty and nothing looks wrong. This search lets
//! `doctor` warn that data may have been lost.

use backup::{Archive, Error, Inventory, Loss};
use doctor::{EarlierData, OtherCluster};

/// The maximum number of other clusters to examine. Each one costs a few requests. Besides, if many clusters share the
/// backup target, the ones that we find are probably unrelated to ours.
const CLUSTERS_MAX: usize = 16;

/// Finds the cluster in the backup target that is most likely our own under a former ID, and returns the newest state
/// that it saved. We prefer a cluster that had a member called `name`, and after that the most recently active cluster.
///
/// A cluster that has saved anything since our first backup must be running alongside us, so it is skipped.
///
/// If our cluster `began_empty` and the other one had a member with our name, this also records the loss in the target.
pub(super) fn find(
    archive: &Archive,
    own: &Inventory,
    name: &str,
    began_empty: bool,
) -> Result<Option<EarlierData>, Error> {
    let first = own.catalog.complete().next();
    let began_at = first.map_or(i64::MAX, |(entry, _)| entry.id.time);
    let others = archive
        .location
        .clusters()?
        .into_iter()
        .filter(|id| *id != archive.cluster_id);
    let mut found = Vec::new();
    for id in others.take(CLUSTERS_MAX) {
        let other = Archive {
            location: archive.location.clone(),
            cluster_id: id,
        };
        let inventory = other.inventory()?;
        let Some(newest) = inventory.newest().filter(|newest| newest.time <= began_at) else {
            continue;
        };
        let has_namesake = inventory.catalog.complete().any(|(_, manifest)| {
            manifest.member == name || manifest.comparison.same.iter().any(|same| same == name)
        });
        let earlier = EarlierData {
            revision: newest.revision.0,
            was_emptied: first.is_some_and(|(_, manifest)| manifest.content.revision.0 <= 1),
            // This is provisional: `http::doctor_page` resets it to false unless this process has founded a new
            // cluster.
            is_refounded: has_namesake,
            is_recorded: false,
            other_cluster: Some(OtherCluster { id, has_namesake }),
        };
        let loss = Loss {
            end: newest,
            cluster_id: id,
            was_emptied: true,
            is_accepted: false,
        };
        found.push(((has_namesake, newest.time), earlier, loss));
    }
    let Some(((has_namesake, _), earlier, loss)) = found.into_iter().max_by_key(|(rank, ..)| *rank) else {
        return Ok(None);
    };
    if began_empty && has_namesake && earlier.revision > 1 {
        archive.record_loss(loss)?;
    }
    Ok(Some(earlier))
}
