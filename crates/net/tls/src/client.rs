//! Builds the rustls configuration for outgoing connections.

use std::sync::Arc;

use rustls::client::{ClientConfig, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;

use crate::error::Error;
use crate::info::Info;
use crate::provider;
use crate::reload::TlsFiles;
use crate::side::Side;
use crate::verify::{CertificateRules, ServerVerifier};

/// The TLS configuration for outgoing connections (etcd: transport/listener.go, `ClientConfig`).
pub type ClientSide = Side<ClientConfig>;

impl Side<ClientConfig> {
    /// Loads the files named in `info`. If it has no certificate and key, no client certificate is presented.
    pub fn new(info: &Info, alpn: &[&str]) -> Result<ClientSide, Error> {
        if !info.is_empty() {
            info.check()?;
        }
        let provider = provider::allowed(info)?;
        let name = info.server_name.as_str();
        if !name.is_empty() && ServerName::try_from(name).is_err() {
            return Err(Error::Settings(format!("{name:?} is not a valid server name")));
        }
        let verified = !info.insecure_skip_verify && !info.self_cert;
        let files = TlsFiles::new(info.client_files(), verified, info, &provider)?;
        Side::with(info, alpn, provider, files, make)
    }

    /// Like [`Side::config`], for a connection to `host`. rustls drops a trailing dot before our verifier sees the name, but
    /// Go accepts a certificate for `etcd.example.` only if the host has that dot too.
    pub fn config_for(&self, host: &str) -> Arc<ClientConfig> {
        if !host.ends_with('.') || !self.info().server_name.is_empty() {
            return self.config();
        }
        self.config_with(&Info {
            server_name: host.to_owned(),
            ..self.info().clone()
        })
    }
}

fn make(
    info: &Info,
    alpn: &[Vec<u8>],
    provider: &Arc<CryptoProvider>,
    files: &TlsFiles,
) -> Result<Arc<ClientConfig>, Error> {
    let servers = match &files.authorities {
        Some(authorities) => ServerVerifier::new(
            authorities.value().clone(),
            CertificateRules::new(info, files.revocations()),
            Some(info.server_name.clone()).filter(|name| !name.is_empty()),
            info.skip_server_name_verify,
            provider,
        ),
        None => ServerVerifier::accept_any(),
    };
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&info.versions())
        .map_err(|error| Error::Settings(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(servers);
    let mut config = match &files.pair {
        None => builder.with_no_client_auth(),
        Some(pair) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair.value().clone())))
        }
    };
    config.alpn_protocols = alpn.to_vec();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}
