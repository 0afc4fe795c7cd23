//! Certificate verifiers that make rustls follow Go's rules, under which a certificate is trusted if a trusted CA
//! issued it or if it is in the CA file itself.
//!
//! rustls differs in three ways. It rejects a directly trusted certificate that is marked as a CA, as self-signed
//! certificates usually are. It rejects some certificate formats that Go accepts (see `webpki_gaps`). And it accepts
//! some issuers that aren't allowed to sign (see `issuers`). Once a chain is trusted, the allowed names and the
//! revocation list are checked as well.

use std::iter;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as RustlsError, OtherError,
    RootCertStore, SignatureScheme,
};

use crate::certificate::{Names, Use, common_name, is_good_for};
use crate::error::Error;
use crate::files;
use crate::info::Info;
use crate::issuers;
use crate::provider;
use crate::revocation_list::Revocations;
use crate::webpki_gaps;

/// The authorities that one side trusts.
#[derive(Debug)]
pub(crate) struct Authorities {
    store: Arc<RootCertStore>,
    all: Vec<CertificateDer<'static>>,
}

impl Authorities {
    /// Loads the CA certificates from `ca_file`, or the system's root CAs if `ca_file` is empty. See
    /// `files::authorities` for the meaning of `must_be_complete`.
    pub(crate) fn load(ca_file: &str, must_be_complete: bool) -> Result<Authorities, Error> {
        let (all, strict) = if ca_file.is_empty() {
            (rustls_native_certs::load_native_certs().certs, false)
        } else {
            (files::authorities(ca_file, must_be_complete)?, true)
        };
        let mut store = RootCertStore::empty();
        for cert in &all {
            if let (Err(error), true) = (store.add(cert.clone()), strict) {
                return Err(Error::Content(format!(
                    "x509: malformed certificate in {ca_file}: {error}"
                )));
            }
        }
        Ok(Authorities {
            store: Arc::new(store),
            all,
        })
    }

    /// Looks for a chain of issuers for `cert` that is valid by Go's rules.
    fn check_issuers(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        wanted: Use,
        now: UnixTime,
    ) -> Result<(), RustlsError> {
        let anchors = &self.store.roots;
        Ok(issuers::check_chain(
            cert,
            intermediates,
            anchors,
            &self.all,
            wanted,
            now,
        )?)
    }

    /// Whether a chain is trusted for this use under Go's rules. Host names are not checked.
    pub(crate) fn accepts(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        wanted: Use,
        now: UnixTime,
    ) -> bool {
        let known = self.all.iter().any(|known| known == cert);
        known && is_good_for(cert, wanted, now)
            || self.check_issuers(cert, intermediates, wanted, now).is_ok()
            || webpki_gaps::is_signed_by_authority(cert, intermediates, &self.all, wanted, now)
    }

    pub(crate) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.all
    }
}

/// Replaces a rustls error with the error that Go would report for this certificate.
///
/// Go checks the validity dates first, so a date error takes priority. rustls rejects a version 1 certificate before it
/// even looks at the dates. rustls also gives only a generic error for an untrusted leaf that is marked as a CA, which
/// we turn into "unknown issuer".
fn with_go_reason(error: RustlsError, cert: &CertificateDer<'_>, now: UnixTime) -> RustlsError {
    match (issuers::date_error(cert, now), error) {
        (Some(error), _) => error.into(),
        (None, RustlsError::InvalidCertificate(CertificateError::Other(_))) => unknown_issuer(),
        (None, other) => other,
    }
}

fn unknown_issuer() -> RustlsError {
    RustlsError::InvalidCertificate(CertificateError::UnknownIssuer)
}

/// Extra conditions that a certificate must meet after its chain has been verified.
#[derive(Debug)]
pub(crate) struct CertificateRules {
    revocations: Option<Revocations>,
    allowed_cns: Vec<String>,
    allowed_hostnames: Vec<String>,
}

impl CertificateRules {
    pub(crate) fn new(info: &Info, revocations: Option<Revocations>) -> CertificateRules {
        CertificateRules {
            revocations,
            allowed_cns: info.allowed_cns.clone(),
            allowed_hostnames: info.allowed_hostnames.clone(),
        }
    }

    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), RustlsError> {
        if !self.allows_names_of(end_entity) {
            // `go_error_text` recognises this variant as "not in the list of allowed names". It can't be confused with
            // a wrong host name, which rustls reports as `NotValidForNameContext`.
            return Err(RustlsError::InvalidCertificate(CertificateError::NotValidForName));
        }
        let refusal = match &self.revocations {
            None => return Ok(()),
            Some(Err(error)) => Refusal(error.to_string()),
            Some(Ok(revoked)) => {
                // As in etcd, check every presented certificate, even those that are not needed for the chain.
                let shown: Vec<_> = iter::once(end_entity).chain(intermediates).collect();
                match revoked.find(&shown) {
                    None => return Ok(()),
                    Some(serial) => Refusal(format!("transport: certificate serial {serial} revoked")),
                }
            }
        };
        let refusal = OtherError(Arc::new(refusal));
        Err(RustlsError::InvalidCertificate(CertificateError::Other(refusal)))
    }

    /// Checks the allowed names (transport/listener.go baseConfig, `verifyCertificate`).
    fn allows_names_of(&self, cert: &CertificateDer<'_>) -> bool {
        let cns = &self.allowed_cns;
        let hostnames = &self.allowed_hostnames;
        (cns.is_empty() || cns.contains(&common_name(cert)))
            && (hostnames.is_empty() || hostnames.iter().any(|host| is_valid_for(cert, host)))
    }
}

/// Whether a certificate is valid for `host`, as in Go's `Certificate.VerifyHostname`. If `host` isn't a valid host
/// name, for example because it has a wildcard, the certificate must contain exactly that text.
pub(crate) fn is_valid_for(cert: &CertificateDer<'_>, host: &str) -> bool {
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let names = Names::of(cert);
    match ServerName::try_from(address.unwrap_or(host)) {
        Ok(ServerName::IpAddress(address)) => names.ips.contains(&address.into()),
        Ok(_) => names.has_host(host),
        Err(_) => !host.is_empty() && names.dns.iter().any(|name| name.eq_ignore_ascii_case(host)),
    }
}

/// Why a trusted certificate is refused.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refusal(String);

/// Verifies the certificates of clients.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    authorities: Arc<Authorities>,
    rules: CertificateRules,
    /// `None` if there are no trusted CAs, because rustls can't build a verifier without any.
    inner: Option<Arc<dyn ClientCertVerifier>>,
}

impl ClientVerifier {
    pub(crate) fn new(
        authorities: Arc<Authorities>,
        rules: CertificateRules,
        provider: &Arc<CryptoProvider>,
    ) -> Arc<ClientVerifier> {
        let builder =
            WebPkiClientVerifier::builder_with_provider(authorities.store.clone(), provider.clone());
        let inner = builder.build().ok();
        Arc::new(ClientVerifier {
            authorities,
            rules,
            inner,
        })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner
            .as_ref()
            .map_or(&[], |inner| inner.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, RustlsError> {
        let verified = match &self.inner {
            Some(inner) => inner.verify_client_cert(end_entity, intermediates, now),
            None => Err(unknown_issuer()),
        };
        let authorities = &self.authorities;
        match verified.and_then(|_| authorities.check_issuers(end_entity, intermediates, Use::Client, now)) {
            Err(_) if authorities.accepts(end_entity, intermediates, Use::Client, now) => {}
            other => other.map_err(|error| with_go_reason(error, end_entity, now))?,
        }
        self.rules.check(end_entity, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        webpki_gaps::verify_tls12(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        webpki_gaps::verify_tls13(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider::algorithms().supported_schemes()
    }
}

/// Verifies the certificates of servers.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// The trusted CAs and the extra rules for the server's certificate. With `None`, any certificate is accepted.
    authorities: Option<(Arc<Authorities>, CertificateRules)>,
    inner: Option<Arc<WebPkiServerVerifier>>,
    /// Overrides the host name that the certificate must match.
    name: Option<String>,
    accepts_any_name: bool,
}

impl ServerVerifier {
    pub(crate) fn new(
        authorities: Arc<Authorities>,
        rules: CertificateRules,
        name: Option<String>,
        accepts_any_name: bool,
        provider: &Arc<CryptoProvider>,
    ) -> Arc<ServerVerifier> {
        let builder =
            WebPkiServerVerifier::builder_with_provider(authorities.store.clone(), provider.clone());
        Arc::new(ServerVerifier {
            inner: builder.build().ok(),
            authorities: Some((authorities, rules)),
            name,
            accepts_any_name,
        })
    }

    /// A verifier that accepts any certificate, although the server must still prove that it holds the key.
    pub(crate) fn accept_any() -> Arc<ServerVerifier> {
        Arc::new(ServerVerifier {
            authorities: None,
            inner: None,
            name: None,
            accepts_any_name: true,
        })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialed: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, RustlsError> {
        let Some((authorities, rules)) = &self.authorities else {
            return Ok(ServerCertVerified::assertion());
        };
        let host = self.name.as_deref().map_or_else(|| dialed.to_str(), Into::into);
        let name = &ServerName::try_from(&*host).map_err(|_| RustlsError::UnsupportedNameType)?;
        let check_name = || match self.accepts_any_name || is_valid_for(end_entity, &host) {
            true => Ok(()),
            false => verify_server_name(&ParsedCertificate::try_from(end_entity)?, name),
        };
        let verified = match &self.inner {
            Some(inner) => {
                match inner.verify_server_cert(end_entity, intermediates, name, ocsp_response, now) {
                    // rustls checks the host name last, so this error means that the chain itself is trusted. Check the
                    // name again by Go's looser rules.
                    Err(RustlsError::InvalidCertificate(CertificateError::NotValidForNameContext {
                        ..
                    })) => check_name(),
                    verified => verified.map(drop),
                }
            }
            None => Err(unknown_issuer()),
        };
        match verified.and_then(|()| authorities.check_issuers(end_entity, intermediates, Use::Server, now)) {
            Err(_) if authorities.accepts(end_entity, intermediates, Use::Server, now) => {
                check_name()?;
            }
            other => other.map_err(|error| with_go_reason(error, end_entity, now))?,
        }
        rules.check(end_entity, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        webpki_gaps::verify_tls12(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        webpki_gaps::verify_tls13(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider::algorithms().supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::*;

    #[test]
    fn an_expired_certificate_of_version_1_is_reported_as_expired() {
        let cert = CertificateDer::from_pem_slice(include_bytes!("../tests/golden/openssl-v1.crt")).unwrap();
        let far_future = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 33));
        let text = crate::go_error_text(&with_go_reason(unknown_issuer(), &cert, far_future));
        assert!(text.contains("has expired"), "{text}");
    }
}
