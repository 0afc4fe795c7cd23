//! Builds the rustls configuration for incoming connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::{NoServerSessionStorage, ServerConfig};
use rustls::sign::SingleCertAndKey;

use crate::error::Error;
use crate::files;
use crate::info::Info;
use crate::provider;
use crate::reload::TlsFiles;
use crate::side::Side;
use crate::verify::{CertificateRules, ClientVerifier};

/// The TLS configuration for incoming connections. Every handshake checks whether the certificate, key, CAs or
/// revocation list have changed on disk. etcd reloads these too, except for the CAs, which it only reads at start-up.
pub type ServerSide = Side<ServerConfig>;

impl Side<ServerConfig> {
    /// Loads all files up front, so that a mistake in any of them prevents start-up. The exception, as in etcd, is a
    /// missing revocation list, which causes all clients to be rejected until it appears.
    pub fn new(info: &Info, alpn: &[&str]) -> Result<ServerSide, Error> {
        info.check()?;
        let provider = provider::allowed(info)?;
        if !info.client_cert_file.is_empty() {
            files::certified_key(&info.client_cert_file, &info.client_key_file, &provider)?;
        }
        let pair = (info.cert_file.as_str(), info.key_file.as_str());
        let files = TlsFiles::new(pair, info.demands_certificates(), info, &provider)?;
        Side::with(info, alpn, provider, files, make)
    }
}

fn make(
    info: &Info,
    alpn: &[Vec<u8>],
    provider: &Arc<CryptoProvider>,
    files: &TlsFiles,
) -> Result<Arc<ServerConfig>, Error> {
    let Some(pair) = &files.pair else {
        return Err(Error::Settings("a server needs a certificate".into()));
    };
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&info.versions())
        .map_err(|error| Error::Settings(error.to_string()))?;
    let builder = match &files.authorities {
        Some(authorities) => {
            let rules = CertificateRules::new(info, files.revocations());
            builder.with_client_cert_verifier(ClientVerifier::new(
                authorities.value().clone(),
                rules,
                provider,
            ))
        }
        None => builder.with_no_client_auth(),
    };
    let pair = pair.value().clone();
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    config.alpn_protocols = alpn.to_vec();
    // Disable session resumption. etcd clients don't use it, and a session would outlive a replaced certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
