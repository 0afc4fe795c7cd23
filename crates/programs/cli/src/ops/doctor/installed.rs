//! Supplies the connection settings that the operator left out, using the member installed on this machine.

use config::Config;
use doctor::{Cluster, Found, PeerSettings, Stranger};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use installation::{Error, Installation, Search};
use state_machine::Member;

use super::preflight;
use crate::context::Context;
use crate::{EXIT_ERROR, Failure};

/// Finds the member installed on this machine, if any, and tells the operator where its settings came from.
pub(super) fn find() -> Result<Option<Installation>, Failure> {
    match find_quietly() {
        Ok(member) => {
            note!("The settings come from {}.", member.origin);
            Ok(Some(member))
        }
        Err(Error::NotFound) => Ok(None),
        Err(error) => Err(failure(&error)),
    }
}

fn find_quietly() -> Result<Installation, Error> {
    installation::find(&Search::new(&[], doctor_host::default_host))
}

pub(super) fn failure(error: &Error) -> Failure {
    Failure::new(EXIT_ERROR, error.to_string()).with_tip(error.advice())
}

/// Returns a context for reaching the cluster. If the operator gave no endpoints, it uses the client URLs and
/// certificates of the member installed on this machine, and that installation is returned too.
pub(crate) fn connection(context: &Context) -> (Context, Option<Installation>) {
    let found = match has_endpoints(context) {
        true => None,
        false => find().unwrap_or_else(|failure| {
            note!("Using the default endpoint: {}", failure.text);
            None
        }),
    };
    match found {
        Some(member) => (reaching(context, &member.config), Some(member)),
        None => (context.clone(), None),
    }
}

/// Like [`connection`], for `get`, `status`, `undo` and the other commands of daily work. They ignore servers that were
/// started by hand, and say nothing if they find no installation. A user who asks for TLS can't mean a member without it.
pub(crate) fn daily_connection(context: &Context) -> (Context, Option<Installation>) {
    let was_started_by_hand =
        |member: &Installation| matches!(member.kind, installation::Kind::Process { pid: Some(_) });
    let asks_for_tls = has_tls_flags(context) || !context.security.insecure_transport;
    let has_tls = |config: &Config| {
        config
            .advertise_client_urls
            .first()
            .is_some_and(|url| url.scheme().is_tls())
    };
    if !has_endpoints(context)
        && let Ok(member) = find_quietly()
        && !was_started_by_hand(&member)
        && (!asks_for_tls || has_tls(&member.config))
    {
        return (reaching(context, &member.config), Some(member));
    }
    (context.clone(), None)
}

pub(super) fn has_endpoints(context: &Context) -> bool {
    ["endpoints", "discovery-srv"]
        .iter()
        .any(|flag| context.parsed.given(flag))
}

/// Returns a copy of `context` that uses the client URLs and certificates from the member settings in `config`. If the
/// operator gave endpoints, the copy is unchanged.
pub(super) fn reaching(context: &Context, config: &Config) -> Context {
    let mut context = context.clone();
    if has_endpoints(&context) {
        return context;
    }
    let Some(scheme) = config.advertise_client_urls.first().map(config::Url::scheme) else {
        return context;
    };
    // Add the loopback listeners too, because an advertised URL may point to a service or exist only inside a container
    // network. Only URLs with the same scheme as the first advertised URL are used.
    let loopback = config
        .listen_client_urls
        .iter()
        .filter_map(|url| match url.host() {
            "127.0.0.1" | "localhost" => Some((url.scheme(), url.to_string())),
            "0.0.0.0" => Some((url.scheme(), url.to_string().replace("0.0.0.0", "127.0.0.1"))),
            "::" => Some((url.scheme(), url.to_string().replace("[::]", "127.0.0.1"))),
            _ => None,
        });
    context.endpoints.clear();
    let advertised = config
        .advertise_client_urls
        .iter()
        .map(|url| (url.scheme(), url.to_string()));
    for (url_scheme, url) in advertised.chain(loopback) {
        if url_scheme == scheme && !context.endpoints.contains(&url) {
            context.endpoints.push(url);
        }
    }
    if scheme.is_tls() {
        borrow_certificates(&mut context, config);
    }
    context
}

/// Adds the installed member's certificates, if `endpoint` is that member and needs them.
pub(crate) fn with_certificates(context: &Context, endpoint: &str) -> Context {
    let mut context = context.clone();
    if let Ok(Installation { config, .. }) = find_quietly()
        && (config.advertise_client_urls.iter())
            .any(|url| url.scheme().is_tls() && url.to_string() == endpoint)
    {
        borrow_certificates(&mut context, &config);
    }
    context
}

pub(crate) fn has_tls_flags(context: &Context) -> bool {
    ["cert", "key", "cacert", "insecure-skip-tls-verify"]
        .iter()
        .any(|flag| context.parsed.given(flag))
}

fn borrow_certificates(context: &mut Context, config: &Config) {
    if !has_tls_flags(context) {
        context.security.info = config.join.tls(&config.client_tls, &config.peer_tls);
        // With `--auto-tls` the certificate is self-signed, so it can't be verified.
        context.security.info.insecure_skip_verify = config.client_auto_tls && config.client_tls.is_empty();
    }
}

/// Finds the other members' client URLs, for when the member installed on this machine doesn't respond. We normally
/// read them from that member's data file. If the file is lost, or is locked because the member hangs, we ask the peers
/// in `--initial-cluster`. They may be in separate clusters, so we wait `grace` for each further answer.
pub(super) async fn other_endpoints(
    context: &Context,
    config: &Config,
    grace: std::time::Duration,
) -> Vec<String> {
    let rows = preflight::data_file(config).and_then(|db| mvcc::schema::members(&db.snapshot()).ok());
    let mut members: Vec<Member> = rows.into_iter().flatten().map(Member::from_row).collect();
    let is_other = |member: &Member| member.name != config.name && !member.client_urls.is_empty();
    let listed = preflight::initial_cluster(&config.initial_cluster).unwrap_or_default();
    let peers = listed
        .iter()
        .filter(|(name, _)| *name != config.name)
        .map(|(_, url)| async move {
            let page =
                client::page::get(&preflight::as_peer(context, config, &url.to_string()), "/members").await;
            let list: Vec<serde_json::Value> =
                serde_json::from_str(&page.unwrap_or_default()).unwrap_or_default();
            let members = list
                .iter()
                .filter_map(|member| Member::from_json(member.to_string().as_bytes()).ok());
            members.collect::<Vec<_>>()
        });
    // These requests are only sent if the loop polls them, because the data file has named no other member.
    let mut peers: FuturesUnordered<_> = peers.collect();
    while !members.iter().any(is_other)
        && let Some(list) = peers.next().await
    {
        members = list;
        while let Ok(Some(list)) = tokio::time::timeout(grace, peers.next()).await {
            members.extend(list);
        }
    }
    let mut urls: Vec<String> = members
        .into_iter()
        .filter(is_other)
        .flat_map(|member| member.client_urls)
        .collect();
    urls.sort();
    urls.dedup();
    urls
}

/// Records it if the member installed on this machine is down and no longer in the cluster's member
/// list, as happens after a recovery or a removal. The regular checks would miss this, because they only look at listed
/// members.
pub(super) fn note_if_unlisted(cluster: &mut Cluster, installed: &Installation) {
    let config = &installed.config;
    let has_list = cluster.members.iter().any(|member| !member.peer_urls.is_empty());
    if has_list && !cluster.members.iter().any(|member| is_installed(member, config)) {
        cluster.strangers.push(Stranger {
            url: config
                .advertise_client_urls
                .first()
                .map(ToString::to_string)
                .unwrap_or_default(),
            found: Found::LeftOut(config.name.clone()),
        });
    }
}

/// Whether `member` is the installed member. Also compares peer URLs, since a member has no name until it first starts.
fn is_installed(member: &doctor::Member, config: &Config) -> bool {
    let mut own = config.initial_advertise_peer_urls.iter();
    member.name == config.name || own.any(|url| member.peer_urls.contains(&url.to_string()))
}

/// Whether these are the settings of `member`. The name isn't enough, because this machine may run a member of another
/// cluster.
pub(super) fn describes(local: &Installation, member: &doctor::Member) -> bool {
    let config = &local.config;
    let shares =
        |own: &[config::Url], listed: &[String]| own.iter().any(|url| listed.contains(&url.to_string()));
    config.name == member.name
        && (shares(&config.advertise_client_urls, &member.client_urls)
            || shares(&config.initial_advertise_peer_urls, &member.peer_urls))
        && config.data_dir.join("member").try_exists().unwrap_or(true)
}

/// Adds the facts that only the installed member's files reveal. Searches for that member, unless the
/// caller has already found it and passes it as `known`.
pub(super) fn note_local_facts(cluster: &mut Cluster, known: Option<&Installation>) {
    if cluster.members.iter().all(|it| it.is_up() && it.host.is_some()) {
        return;
    }
    let Some(local) = known.cloned().or_else(|| find_quietly().ok()) else {
        return;
    };
    let config = &local.config;
    let texts = |urls: &[config::Url]| urls.iter().map(ToString::to_string).collect();
    for member in &mut cluster.members {
        if !member.is_up() {
            // If a member stops because the others have lost data that it still has, it records that in its data directory.
            member.has_diverged =
                is_installed(member, config) && recovery::check::has_met_other_history(&config.data_dir);
        } else if member.host.is_none() && describes(&local, member) {
            // etcd doesn't report its settings.
            member.installed_peer_urls = Some(PeerSettings {
                advertised: texts(&config.initial_advertise_peer_urls),
                listening: texts(&config.listen_peer_urls),
            });
        }
    }
}
