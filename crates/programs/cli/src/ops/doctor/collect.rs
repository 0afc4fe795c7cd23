//! Collects the facts about a running cluster. Changes nothing.

use std::collections::BTreeMap;

use api::error::{AUTH_FAILED, PERMISSION_DENIED, USER_EMPTY};
use api::etcdserverpb as pb;
use doctor::{Cluster, Hash, Member};
use futures_util::future::join_all;
use types::{MemberId, Revision};

use super::pages;
use crate::ctl::{Context, decode, within};
use crate::{Cause, EXIT_ERROR, Failure};

/// Returns the facts. If they come from the HTTP pages alone, also returns why requests have failed.
pub(super) async fn cluster(context: &Context) -> Result<(Cluster, Option<Failure>), Failure> {
    refuse_several_clusters(context).await?;
    let (mut cluster, failure) = by_requests_or_pages(context).await?;
    // This index must be read after all statuses.
    let leaders = cluster
        .members
        .iter()
        .filter(|member| {
            member
                .status
                .as_ref()
                .is_some_and(|status| MemberId(status.leader) == member.id)
        })
        .map(|member| context.config(member.client_urls.clone()))
        .collect();
    cluster.leader_commit = pages::leader_commit(context, leaders).await;
    Ok((cluster, failure))
}

async fn by_requests_or_pages(context: &Context) -> Result<(Cluster, Option<Failure>), Failure> {
    let failure = match examine(context).await {
        Ok(cluster) => return Ok((cluster, None)),
        Err(failure) if failure.text == AUTH_FAILED.message || failure.cause == Cause::Proxy => {
            return Err(failure);
        }
        Err(failure) => failure,
    };
    if failure.cause == Cause::LoginTimedOut {
        note!(
            "The login got no response, so the cluster may have no leader. Trying without the password ..."
        );
        let anonymous = Context {
            identity: None,
            ..context.clone()
        };
        // A certificate may identify the user, and older releases of etcd show the member list to every client.
        if let Ok(cluster) = examine(&anonymous).await {
            return Ok((cluster, Some(failure)));
        }
    }
    match pages::cluster(context, &failure).await {
        Some(cluster) => Ok((cluster, Some(failure))),
        None => Err(failure),
    }
}

/// A report about one of them would hide that a cluster has split, as it does after restores with different settings.
async fn refuse_several_clusters(context: &Context) -> Result<(), Failure> {
    if context.endpoints.len() < 2 {
        return Ok(());
    }
    let cluster_of = async |endpoint: &String| {
        let status = context.ask_at(endpoint, "Maintenance/Status", &pb::StatusRequest {});
        let status: pb::StatusResponse = decode(&within(context.timeout(), status).await.ok()?).ok()?;
        // A member without a leader accepts no writes. The report names it if it has the data of another cluster.
        (status.leader != 0).then_some((status.header?.cluster_id, endpoint.clone()))
    };
    let found = join_all(context.endpoints.iter().map(cluster_of)).await;
    let mut clusters: BTreeMap<u64, String> = found.into_iter().flatten().collect();
    let (Some((_, one)), Some((_, other))) = (clusters.pop_first(), clusters.pop_first()) else {
        return Ok(());
    };
    let text = format!("{one} and {other} belong to different clusters, and each has a leader");
    let tip = "after a recovery, stop the old members, and run 'mainstay recover --join' on each. After a restore, stop the \
               clients, and restore all members with the same --initial-cluster";
    Err(Failure::new(EXIT_ERROR, text).with_tip(tip))
}

/// Collects the facts about all members.
async fn examine(context: &Context) -> Result<Cluster, Failure> {
    // Without a leader, only a serializable request succeeds.
    let request = pb::MemberListRequest { linearizable: false };
    let list: pb::MemberListResponse = decode(&context.ask("Cluster/MemberList", &request).await?)?;
    if !list.members.is_empty() && list.members.iter().all(|member| member.id == 0) {
        return Err(Failure::new(EXIT_ERROR, "this endpoint is a gRPC proxy")
            .with_cause(Cause::Proxy)
            .with_tip("give the client URL of a member in --endpoints"));
    }
    let cluster_id = list.header.as_ref().map_or(0, |header| header.cluster_id);
    let mut members: Vec<Member> = list.members.into_iter().map(listed).collect();
    pages::observe(context, &mut members).await;
    // At the same time, so that the members can be compared.
    join_all(
        members
            .iter_mut()
            .map(|member| ask_for_status(context, cluster_id, member)),
    )
    .await;
    if context.parsed.is("compare-data") {
        compare_data(context, &mut members).await;
    }
    let endpoints: Vec<String> = members
        .iter()
        .filter(|member| member.status.is_some())
        .flat_map(|member| member.client_urls.clone())
        .collect();
    let mut cluster = Cluster {
        members,
        ..Cluster::default()
    };
    if endpoints.is_empty() {
        return Ok(cluster);
    }
    if let Ok(client) = within(context.timeout(), context.connect_to(endpoints)).await {
        let alarms: Option<pb::AlarmResponse> = fact(
            context,
            &client,
            "Maintenance/Alarm",
            &pb::AlarmRequest::default(),
        )
        .await;
        let raised = |alarm: &pb::AlarmMember| (MemberId(alarm.member_id), alarm.alarm());
        cluster.alarms = alarms.map(|list| list.alarms.iter().map(raised).collect());
        let auth: Option<pb::AuthStatusResponse> =
            fact(context, &client, "Auth/AuthStatus", &pb::AuthStatusRequest {}).await;
        cluster.needs_login = auth.map(|auth| auth.enabled);
        let leases: Option<pb::LeaseLeasesResponse> =
            fact(context, &client, "Lease/LeaseLeases", &pb::LeaseLeasesRequest {}).await;
        cluster.leases = leases.map(|list| list.leases.len());
    }
    Ok(cluster)
}

/// The response to a request. `None` if it fails, as without a leader or without permission.
async fn fact<M: prost::Message + Default>(
    context: &Context,
    client: &client::Client,
    method: &str,
    request: &impl prost::Message,
) -> Option<M> {
    decode(&context.call(client, method, request).await.ok()?).ok()
}

fn listed(member: pb::Member) -> Member {
    Member {
        id: MemberId(member.id),
        name: member.name,
        peer_urls: member.peer_ur_ls,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
        ..Member::default()
    }
}

async fn ask_for_status(context: &Context, cluster_id: u64, member: &mut Member) {
    if member.client_urls.is_empty() {
        member.error = "it has not started yet".to_owned();
        return;
    }
    let config = context.config(member.client_urls.clone());
    let status = within(context.timeout(), async {
        let client = client::Client::connect(&config, None).await?;
        context
            .call(&client, "Maintenance/Status", &pb::StatusRequest {})
            .await
    });
    let status = status
        .await
        .and_then(|answer| decode::<pb::StatusResponse>(&answer));
    match status {
        Ok(status) => {
            let header = status.header.unwrap_or_default();
            let urls = member.client_urls.join(",");
            if header.cluster_id != cluster_id {
                member.error = format!(
                    "{urls} responds with the data of another cluster, {:x}. If this cluster was restored from a backup, restore it there, too",
                    header.cluster_id
                );
            } else if MemberId(header.member_id) != member.id {
                member.error = format!(
                    "{urls} leads to the member {:x}; check --advertise-client-urls",
                    header.member_id
                );
            } else {
                member.status = Some(status);
            }
        }
        // The member runs, but does not show its status to this user.
        Err(failure)
            if [USER_EMPTY, PERMISSION_DENIED]
                .iter()
                .any(|refusal| failure.text.ends_with(&*refusal.message)) =>
        {
            member.status = member.metrics.as_ref().and_then(|metrics| metrics.after.status());
            member.error = failure.text;
        }
        Err(
            Failure {
                cause: Cause::NoConnection(text),
                ..
            }
            | Failure { text, .. },
        ) => member.error = text,
    }
}

/// Asks each member for a hash at the newest revision that all of them have.
async fn compare_data(context: &Context, members: &mut [Member]) {
    let revisions = members
        .iter()
        .filter_map(|member| Some(member.status.as_ref()?.header.as_ref()?.revision));
    let Some(revision) = revisions.min() else { return };
    let request = pb::HashKvRequest { revision };
    // One after the other, because etcd accepts no writes in the meantime.
    for member in members.iter_mut().filter(|member| member.status.is_some()) {
        let endpoint = member.client_urls.first().map_or("", String::as_str);
        let answer = within(
            context.timeout(),
            context.ask_at(endpoint, "Maintenance/HashKV", &request),
        );
        let hash = answer
            .await
            .and_then(|answer| decode::<pb::HashKvResponse>(&answer));
        member.hash = hash.ok().map(|hash| Hash {
            revision: Revision(revision),
            compact_revision: Revision(hash.compact_revision),
            hash: hash.hash,
        });
    }
}
