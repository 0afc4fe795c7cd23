//! What this member knows about its cluster without asking anybody. `/doctor`, the `doctor` command and the console all
//! start from it.

use doctor::{Cluster, Listed, PageFacts};
use survey::inside::{self, Link, Surveyor};
use types::MemberId;

use crate::requests::front_thread::Common;

/// The members, with the state of our connection to each.
pub fn cluster(common: &Common) -> Cluster {
    let shared = &common.shared;
    let surveyor = Surveyor {
        id: shared.member_id,
        name: &common.config.name,
        lacks_journal: shared.availability().lacks_journal(),
    };
    inside::cluster(&surveyor, &facts(common, None), |id| Link {
        is_connected: shared.active_since(id).is_some(),
        knows_replicas: shared.knows_replicas(id),
        clock: common.metrics.network.clock_of(id),
    })
}

/// The member list, the leader and the alarms, in the form that clients receive.
pub fn facts(common: &Common, host: Option<doctor::Host>) -> PageFacts {
    let has_journal = common.shared.journal.is_some();
    let info = common.shared.cluster_info();
    let members = info.members.iter().map(|member| Listed {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
    });
    let mut members = Vec::from_iter(members);
    // A process that starts on a halted journal can't add itself to the list, which still has its predecessor.
    if has_journal && members.iter().all(|member| member.id != common.shared.member_id) {
        let config = &common.config;
        let client_urls = Vec::from_iter(config.advertise_client_urls.iter().map(ToString::to_string));
        let is_predecessor =
            |member: &Listed| member.name == config.name && member.client_urls == client_urls;
        members.retain(|member| !is_predecessor(member));
        members.push(Listed {
            id: common.shared.member_id,
            name: config.name.clone(),
            client_urls,
            ..Listed::default()
        });
    }
    PageFacts {
        members,
        leader: common.shared.raft_status.leader(),
        alarms: info
            .alarms
            .iter()
            .map(|alarm| (MemberId(alarm.member_id), alarm.alarm))
            .collect(),
        has_journal,
        heartbeats: (info.members.iter().map(|member| member.id))
            .filter(|id| has_journal && common.shared.active_since(*id).is_some())
            .collect(),
        needs_login: state_machine::Shared::of(&common.views.load())
            .is_some_and(|shared| shared.auth.is_enabled()),
        host,
        space: None,
        limits: Vec::new(),
    }
}
