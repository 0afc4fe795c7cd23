//! Fills in what the operator has left out from the member that is installed on this machine.

use installation::{Error, Installation, Search};

use crate::ctl::Context;
use crate::{EXIT_ERROR, Failure};

/// The installed member, if there is one. Says where its settings were found.
pub(super) fn find() -> Result<Option<Installation>, Failure> {
    match installation::find(&Search::new(&[], doctor_host::default_host)) {
        Ok(member) => {
            note!("The settings come from {}.", member.origin);
            Ok(Some(member))
        }
        Err(Error::NotFound) => Ok(None),
        Err(error) => Err(Failure::new(EXIT_ERROR, error.to_string()).with_tip(error.advice())),
    }
}

/// Adds the installed member's client URLs and certificates, unless the operator has given endpoints.
pub(super) fn connection(context: &Context) -> Context {
    let mut context = context.clone();
    let is_given = |flags: &[&str]| flags.iter().any(|flag| context.parsed.given(flag));
    let has_tls_flags = is_given(&["cert", "cacert", "insecure-skip-tls-verify"]);
    if is_given(&["endpoints", "discovery-srv"]) {
        return context;
    }
    let found = find().unwrap_or_else(|failure| {
        note!("Using the default endpoint: {}", failure.text);
        None
    });
    let Some(Installation { config, .. }) = found else {
        return context;
    };
    let Some(scheme) = config.advertise_client_urls.first().map(config::Url::scheme) else {
        return context;
    };
    // The advertised URL may lead to a service or exist only in a container network. The first scheme decides for all.
    let loopback = config
        .listen_client_urls
        .iter()
        .filter(|url| ["127.0.0.1", "localhost"].contains(&url.host()));
    context.endpoints.clear();
    for url in config
        .advertise_client_urls
        .iter()
        .chain(loopback)
        .filter(|url| url.scheme() == scheme)
    {
        if !context.endpoints.contains(&url.to_string()) {
            context.endpoints.push(url.to_string());
        }
    }
    if scheme.is_tls() && !has_tls_flags {
        context.security.info = config.join.tls(&config.client_tls, &config.peer_tls);
    }
    context
}
