//! Signs certificates and reads them back. All keys are ECDSA keys on P-256, and times are seconds since 1970.

use std::net::IpAddr;
use std::time::Duration;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, date_time_ymd,
};
use tls::rustls::pki_types::CertificateDer;
use tls::rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::error::Error;
use crate::request::{Kind, Request};

/// How the common name of every CA of ours begins.
pub(crate) const AUTHORITY_PREFIX: &str = "Mainstay CA ";

pub(crate) const DAY_SECONDS: i64 = 24 * 3600;

/// Certificates become valid an hour in the past, so that a machine whose clock is behind accepts them at once.
const BACKDATE_SECONDS: i64 = 3600;

/// The parts of a certificate that we need to list and renew it.
pub(crate) struct Certificate {
    pub(crate) kind: Kind,
    pub(crate) common_name: String,
    pub(crate) issuer: String,
    pub(crate) hosts: Vec<String>,
    pub(crate) serial: String,
    pub(crate) expiry: i64,
    pub(crate) lifetime_days: u16,
    pub(crate) public_key: Vec<u8>,
    signed: Vec<u8>,
    signature: Vec<u8>,
}

impl Certificate {
    /// Parses the first certificate in a PEM text.
    pub(crate) fn parse(pem: &str) -> Option<Certificate> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (_, cert) = X509Certificate::from_der(&der).ok()?;
        let common_name = tls::common_name(&der);
        let names = tls::Names::of(&der);
        let issuer = cert
            .issuer()
            .iter_common_name()
            .next()
            .and_then(|name| name.as_str().ok());
        let expiry = cert.validity().not_after.timestamp();
        let lifetime_days = (expiry - cert.validity().not_before.timestamp()) / DAY_SECONDS;
        Some(Certificate {
            kind: match cert.extended_key_usage().ok()? {
                _ if cert.is_ca() => Kind::Authority,
                Some(usage) if usage.value.server_auth => Kind::Member,
                _ if common_name.is_empty() => Kind::AnonymousClient,
                _ => Kind::Client,
            },
            common_name,
            issuer: issuer.unwrap_or_default().to_owned(),
            hosts: names
                .dns
                .into_iter()
                .chain(names.ips.iter().map(IpAddr::to_string))
                .collect(),
            serial: hex(cert.raw_serial()),
            expiry,
            lifetime_days: u16::try_from(lifetime_days.max(1)).unwrap_or(u16::MAX),
            public_key: cert.public_key().subject_public_key.data.to_vec(),
            signed: cert.tbs_certificate.as_ref().to_vec(),
            signature: cert.signature_value.data.to_vec(),
        })
    }

    pub(crate) fn is_signed_by(&self, public_key: &[u8]) -> bool {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key);
        key.verify(&self.signed, &self.signature).is_ok()
    }
}

/// Parses a private key of the only type that we generate.
pub(crate) fn parse_key(pem: &str) -> Option<KeyPair> {
    KeyPair::from_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256).ok()
}

pub(crate) fn generate_key() -> Result<KeyPair, Error> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
}

/// The common name of the CA that has this key. Deriving it from the key keeps it the same across renewals, and
/// different from that of any other CA in the same trust bundle.
pub(crate) fn authority_name(public_key: &[u8]) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, public_key);
    format!("{AUTHORITY_PREFIX}{}", hex(&digest.as_ref()[..4]))
}

/// Creates the CA's own certificate, in PEM. All certificates for one key are interchangeable until they expire.
pub(crate) fn sign_authority(key: &KeyPair, now: i64, days: u16) -> Result<String, Error> {
    sign_named_authority(&authority_name(key.public_key_raw()), key, now, days)
}

pub(crate) fn sign_named_authority(name: &str, key: &KeyPair, now: i64, days: u16) -> Result<String, Error> {
    let mut params = authority_params(name);
    set_serial_and_dates(&mut params, now, days)?;
    Ok(params.self_signed(key)?.pem())
}

/// Creates a member or client certificate, in PEM.
pub(crate) fn sign(
    authority: &KeyPair,
    request: &Request,
    public_key: &[u8],
    now: i64,
    days: u16,
) -> Result<String, Error> {
    let mut params = leaf_params(&request.hosts, request.kind, now, days)?;
    params
        .distinguished_name
        .push(DnType::OrganizationalUnitName, request.name.as_str());
    if let Some(name) = request.common_name() {
        params.distinguished_name.push(DnType::CommonName, name);
    }
    let issuer = Issuer::new(
        authority_params(&authority_name(authority.public_key_raw())),
        authority,
    );
    Ok(params.signed_by(&PublicKey(public_key), &issuer)?.pem())
}

/// Everything but the subject of a certificate that isn't a CA's.
pub(crate) fn leaf_params(
    hosts: &[String],
    kind: Kind,
    now: i64,
    days: u16,
) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    set_serial_and_dates(&mut params, now, days)?;
    params.distinguished_name = DistinguishedName::new();
    // Strict verifiers, such as the default one of Python 3.13, insist on the key identifiers and the key usage.
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![DigitalSignature];
    params.extended_key_usages = match kind {
        Kind::Member => vec![ServerAuth, ClientAuth],
        _ => vec![ClientAuth],
    };
    Ok(params)
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyCertSign, CrlSign];
    params
}

fn set_serial_and_dates(params: &mut CertificateParams, now: i64, days: u16) -> Result<(), Error> {
    // By default, rcgen derives the serial number from the key, so a renewed certificate would repeat it.
    let mut serial = [0; 16];
    aws_lc_rs::rand::fill(&mut serial).map_err(|_| rcgen::Error::RingUnspecified)?;
    // Make it positive and free of leading zeros, so that every tool prints the same digits.
    serial[0] = serial[0] & 0x3f | 0x40;
    params.serial_number = Some(serial.to_vec().into());
    let date = |seconds: i64| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs());
    params.not_before = date(now - BACKDATE_SECONDS);
    params.not_after = date(now + i64::from(days) * DAY_SECONDS);
    Ok(())
}

/// A public key from an existing certificate. With it, we can renew a certificate whose private key is elsewhere.
struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
