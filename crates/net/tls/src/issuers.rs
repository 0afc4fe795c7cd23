//! Checks the issuers of a chain by Go's rules (crypto/x509: `CheckSignatureFrom`, `isValid`, `checkChainForKeyUsage`).
//!
//! webpki only looks at the name, key and name constraints of a trust anchor, and ignores the key usage of every
//! issuer. Without these extra checks, a client whose own certificate is in the trusted CA file could use it to sign a
//! certificate for the `root` user.

use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate, X509Version};

use crate::certificate::{Use, is_good_for};
use crate::provider;

/// Looks for a certificate chain that leads from `leaf` through `intermediates` to one of `anchors`, and in which every
/// issuer is allowed to sign certificates. A webpki trust anchor holds only part of a certificate, so `trusted`
/// supplies the anchors' full certificates.
pub(crate) fn check_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    anchors: &[TrustAnchor<'_>],
    trusted: &[CertificateDer<'_>],
    wanted: Use,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let check_path = |path: &VerifiedPath<'_>| {
        for (below, issuer) in path.intermediate_certificates().enumerate() {
            check_issuer(&issuer.der(), below, wanted, now)?;
        }
        // Several certificates can match the anchor, such as an expired CA and its renewal. One valid match is enough.
        let below = path.intermediate_certificates().count();
        trusted
            .iter()
            .filter(|der| webpki::anchor_from_trusted_cert(der).is_ok_and(|anchor| anchor == *path.anchor()))
            .map(|der| check_issuer(der, below, wanted, now))
            .reduce(Result::or)
            .unwrap_or(Err(Error::UnknownIssuer))
    };
    if !is_good_for(leaf, wanted, now) {
        return Err(CertificateError::InvalidPurpose);
    }
    let algorithms = provider::algorithms().all;
    let verified = EndEntityCert::try_from(leaf).and_then(|leaf| {
        leaf.verify_for_usage(
            algorithms,
            anchors,
            intermediates,
            now,
            UsageCheckedElsewhere,
            None,
            Some(&check_path),
        )
        .map(drop)
    });
    verified.map_err(certificate_error)
}

/// The error for a certificate that has expired or is not valid yet.
pub(crate) fn date_error(der: &CertificateDer<'_>, now: UnixTime) -> Option<CertificateError> {
    let (_, cert) = X509Certificate::from_der(der).ok()?;
    check_dates(&cert, now).err().map(certificate_error)
}

fn certificate_error(error: Error) -> CertificateError {
    match error {
        Error::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        _ => CertificateError::UnknownIssuer,
    }
}

/// Turns off webpki's check of the extended key usage, which refuses `anyExtendedKeyUsage`. [`is_good_for`] checks each
/// certificate of the chain by Go's rule instead.
struct UsageCheckedElsewhere;

impl ExtendedKeyUsageValidator for UsageCheckedElsewhere {
    fn validate(&self, _purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        Ok(())
    }
}

/// Checks that the certificate `der` may act as an issuer in a chain. `below` is the number of intermediate CAs between
/// it and the leaf.
pub(crate) fn check_issuer(
    der: &CertificateDer<'_>,
    below: usize,
    wanted: Use,
    time: UnixTime,
) -> Result<(), Error> {
    let (_, cert) = X509Certificate::from_der(der).map_err(|_| Error::BadDer)?;
    let constraints = cert.basic_constraints().ok().flatten();
    let below_max = constraints.and_then(|found| found.value.path_len_constraint);
    if !may_sign(&cert) || below_max.is_some_and(|max| below > max as usize) {
        return Err(Error::UnknownIssuer);
    }
    check_dates(&cert, time)?;
    is_good_for(der, wanted, time)
        .then_some(())
        .ok_or(Error::UnknownIssuer)
}

fn check_dates(cert: &X509Certificate<'_>, time: UnixTime) -> Result<(), Error> {
    let unix =
        |time: ASN1Time| UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().max(0) as u64));
    let not_before = unix(cert.validity().not_before);
    let not_after = unix(cert.validity().not_after);
    if time < not_before {
        Err(Error::CertNotValidYet { time, not_before })
    } else if time > not_after {
        Err(Error::CertExpired { time, not_after })
    } else {
        Ok(())
    }
}

/// Whether a certificate is allowed to sign other certificates. An X.509 version 1 certificate has no CA flag to check,
/// so it is always allowed to.
fn may_sign(cert: &X509Certificate<'_>) -> bool {
    let signs = cert
        .key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.flags == 0 || usage.value.key_cert_sign()));
    signs && (cert.version() == X509Version::V1 || cert.is_ca())
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    #[test]
    fn each_certificate_of_a_chain_must_allow_the_usage_or_any_usage() {
        for (of_issuer, of_leaf, expected) in [
            (Any, ClientAuth, true),
            (ClientAuth, Any, true),
            (ServerAuth, Any, false),
            (Any, ServerAuth, false),
        ] {
            let params = |name: &str, usages| {
                let mut params = CertificateParams::default();
                params.distinguished_name.push(DnType::CommonName, name);
                params.extended_key_usages = usages;
                if name != "leaf" {
                    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                }
                params
            };
            let key = || KeyPair::generate().unwrap();
            let root = CertifiedIssuer::self_signed(params("root", vec![]), key()).unwrap();
            let issuer = CertifiedIssuer::signed_by(params("issuer", vec![of_issuer]), key(), &root).unwrap();
            let leaf = params("leaf", vec![of_leaf]).signed_by(&key(), &issuer).unwrap();
            let anchors = [webpki::anchor_from_trusted_cert(root.der()).unwrap()];
            let shown = [issuer.der().clone()];
            let trusted = [root.der().clone()];
            let now = UnixTime::since_unix_epoch(Duration::from_secs(1 << 31));
            let checked = check_chain(leaf.der(), &shown, &anchors, &trusted, Use::Client, now);
            assert_eq!(checked.is_ok(), expected, "{checked:?}");
        }
    }
}
