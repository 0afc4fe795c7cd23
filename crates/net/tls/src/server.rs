//! The side that accepts connections. It makes a new configuration when its files have changed.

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

/// The side that accepts connections. etcd reads the certificate, key and revocation list at each handshake, and the
/// authorities only at the start. This side checks at each handshake whether any of these files has changed.
pub type ServerSide = Side<ServerConfig>;

impl Side<ServerConfig> {
    /// Reads all files, so that errors in them stop the start. The revocation list may be missing, as in etcd: all
    /// clients are refused until there is one.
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
    // Clients of etcd keep no sessions. A resumed session would also stay valid after its certificate was replaced.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
