//! Looks for this cluster's data under another cluster ID. A member that starts empty after its peer URL or token has changed
//! founds a cluster with a new ID, and finds nothing amiss in its own folder of the backup target.

use backup::{Archive, Error, Inventory};
use doctor::{EarlierData, OtherCluster};

/// Each cluster costs a few requests, and a target that many clusters share says little about this one.
const CLUSTERS_MAX: usize = 16;

/// The newest state of the likeliest other cluster. Those that have saved something since this cluster's first backup are
/// alive next to it, and don't count.
pub(super) fn find(archive: &Archive, own: &Inventory, name: &str) -> Result<Option<EarlierData>, Error> {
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
            // The page of `doctor` adds whether this process has founded its cluster.
            is_refounded: has_namesake,
            other_cluster: Some(OtherCluster { id, has_namesake }),
        };
        found.push(((has_namesake, newest.time), earlier));
    }
    Ok(found
        .into_iter()
        .max_by_key(|(rank, _)| *rank)
        .map(|(_, earlier)| earlier))
}
