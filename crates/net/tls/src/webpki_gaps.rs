//! A fallback verifier for chains that Go accepts but webpki rejects because of their format. OpenSSL produces two such
//! formats by default: X.509 version 1 (`openssl x509 -req`), and a leaf that is marked as a CA
//! (`openssl req -x509 -CA`). Corporate PKIs add others, with critical certificate policies or unique IDs.
//!
//! Every chain that webpki refuses arrives here, so this module must refuse whatever it doesn't fully understand. That
//! includes all constraints on names and policies, and certificates that Go would not parse.

use std::collections::HashSet;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error as RustlsError};
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use crate::certificate::{Use, is_good_for};
use crate::{issuers, provider};

/// The maximum number of intermediate CAs in a chain. webpki has the same limit.
const INTERMEDIATES_MAX: usize = 6;
/// The maximum number of issuers to try. The other side supplies the intermediates, and could otherwise make the search
/// take exponential time.
const TRIES_MAX: usize = 32;

/// Whether a chain leads from `der` through `intermediates` to one of `authorities`, with every certificate in it
/// currently valid for the `wanted` use.
pub(crate) fn is_signed_by_authority(
    der: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    wanted: Use,
    now: UnixTime,
) -> bool {
    let mut search = Search {
        intermediates,
        authorities,
        wanted,
        now,
        tries: 0,
    };
    is_good_for(der, wanted, now) && search.reaches_authority(der, 0)
}

struct Search<'a> {
    intermediates: &'a [CertificateDer<'a>],
    authorities: &'a [CertificateDer<'a>],
    wanted: Use,
    now: UnixTime,
    tries: usize,
}

impl Search<'_> {
    /// Whether a valid chain leads from the certificate `der` to a trusted CA. `below` is the position of `der` in the
    /// chain: 0 for the leaf, 1 for the intermediate CA that issued the leaf, and so on.
    fn reaches_authority(&mut self, der: &CertificateDer<'_>, below: usize) -> bool {
        let Some(cert) = parse(der).filter(|cert| is_understood(cert) && has_canonical_end(der, cert)) else {
            return false;
        };
        // Every intermediate certificate (`below > 0`) must be marked as a CA. X.509 version 1 has no such mark, so a
        // version 1 certificate can only sign others if it is in the trusted CA file itself.
        if below > INTERMEDIATES_MAX || (below > 0 && !cert.is_ca()) {
            return false;
        }
        let authorities = self.authorities;
        let intermediates = self.intermediates;
        authorities
            .iter()
            .any(|issuer| self.has_issued(issuer, &cert, below))
            || intermediates.iter().take(TRIES_MAX).any(|issuer| {
                self.has_issued(issuer, &cert, below) && self.reaches_authority(issuer, below + 1)
            })
    }

    /// Whether the certificate `der` is a valid issuer of `cert`. This follows Go's `CheckSignatureFrom` and `isValid`,
    /// except that we never accept an issuer with constraints.
    fn has_issued(&mut self, der: &CertificateDer<'_>, cert: &X509Certificate<'_>, below: usize) -> bool {
        let Some(issuer) = parse(der).filter(|issuer| issuer.subject().as_raw() == cert.issuer().as_raw())
        else {
            return false;
        };
        self.tries += 1;
        self.tries <= TRIES_MAX
            && issuers::check_issuer(der, below, self.wanted, self.now).is_ok()
            && is_understood(&issuer)
            && cert.signature_algorithm == cert.tbs_certificate.signature
            && is_signed_with(issuer.public_key(), cert)
    }
}

/// Parses a certificate, rejecting trailing bytes.
fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (rest, cert) = X509Certificate::from_der(der).ok()?;
    rest.is_empty().then_some(cert)
}

fn is_understood(cert: &X509Certificate<'_>) -> bool {
    let may_have_extensions = match cert.version() {
        X509Version::V1 | X509Version::V2 => false,
        X509Version::V3 => true,
        _ => return false,
    };
    let is_serial_negative = cert.raw_serial().first().is_none_or(|byte| *byte >= 0x80);
    let has_no_repeats = cert.extensions_map().is_ok();
    !is_serial_negative
        && has_no_repeats
        && cert
            .extensions()
            .iter()
            .all(|extension| may_have_extensions && is_harmless(extension))
}

/// Whether an extension is safe to accept: it is well-formed, and either we check it or Go ignores it.
fn is_harmless(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        // Reject a certificate with subject alternative names that we can't parse. It would otherwise look like a
        // certificate without any names, and a peer with such a certificate may connect from any address.
        ParsedExtension::SubjectAlternativeName(names) => {
            let mut has_usable_name = false;
            for name in &names.general_names {
                match name {
                    GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text)
                        if text.is_ascii() =>
                    {
                        has_usable_name = true
                    }
                    GeneralName::IPAddress(bytes) if [4, 16].contains(&bytes.len()) => has_usable_name = true,
                    GeneralName::OtherName(..)
                    | GeneralName::DirectoryName(_)
                    | GeneralName::RegisteredID(_) => {}
                    _ => return false,
                }
            }
            has_usable_name || !extension.critical
        }
        // Certificate policies only restrict a chain if a policy constraint requires them, so we can accept them. Like
        // Go, we refuse a certificate that lists the same policy twice.
        ParsedExtension::CertificatePolicies(policies) => {
            let distinct: HashSet<_> = policies.iter().map(|policy| &policy.policy_id).collect();
            distinct.len() == policies.len()
        }
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::ExtendedKeyUsage(_) => true,
        ParsedExtension::NameConstraints(_)
        | ParsedExtension::PolicyConstraints(_)
        | ParsedExtension::PolicyMappings(_)
        | ParsedExtension::ParseError { .. } => false,
        // An unknown critical extension may restrict the certificate to another use.
        _ => !extension.critical,
    }
}

/// Whether the signature fields at the end of the certificate are in canonical DER. They need a separate check because
/// the signature doesn't cover them, and our parser accepts other encodings too.
fn has_canonical_end(der: &[u8], cert: &X509Certificate<'_>) -> bool {
    let Some(algorithm) = identifier(&cert.signature_algorithm) else {
        return false;
    };
    let signature = &cert.signature_value.data;
    let mut end = vec![0x30];
    put_length(algorithm.len(), &mut end);
    end.extend_from_slice(&algorithm);
    end.push(0x03);
    put_length(signature.len() + 1, &mut end);
    end.push(0);
    end.extend_from_slice(signature);
    der.ends_with(&end)
}

/// Writes a length in DER. The lengths of signatures fit in two bytes.
fn put_length(length: usize, out: &mut Vec<u8>) {
    let [high, low] = u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes();
    match (high, low) {
        (0, 0..=127) => out.push(low),
        (0, _) => out.extend_from_slice(&[0x81, low]),
        _ => out.extend_from_slice(&[0x82, high, low]),
    }
}

fn is_signed_with(key: &SubjectPublicKeyInfo<'_>, cert: &X509Certificate<'_>) -> bool {
    let (Some(signature), Some(public_key)) =
        (identifier(&cert.signature_algorithm), identifier(&key.algorithm))
    else {
        return false;
    };
    provider::algorithms().all.iter().any(|algorithm| {
        algorithm.signature_alg_id().as_ref() == signature
            && algorithm.public_key_alg_id().as_ref() == public_key
            && algorithm
                .verify_signature(
                    &key.subject_public_key.data,
                    cert.tbs_certificate.as_ref(),
                    &cert.signature_value.data,
                )
                .is_ok()
    })
}

/// Encodes an algorithm identifier in the form that rustls uses, which is the content of its DER SEQUENCE.
fn identifier(algorithm: &AlgorithmIdentifier<'_>) -> Option<Vec<u8>> {
    let oid = algorithm.algorithm.as_bytes();
    // We only handle lengths that fit in one DER byte. No supported algorithm has an OID of 128 bytes or more.
    let mut content = vec![0x06, u8::try_from(oid.len()).ok().filter(|length| *length < 128)?];
    content.extend_from_slice(oid);
    if let Some(parameters) = &algorithm.parameters {
        let header = &parameters.header;
        let tag = u8::try_from(parameters.tag().0).ok().filter(|tag| *tag < 31)?;
        let constructed = if header.is_constructed() { 0x20 } else { 0 };
        content.push((header.class() as u8) << 6 | constructed | tag);
        content.push(
            u8::try_from(parameters.data.len())
                .ok()
                .filter(|length| *length < 128)?,
        );
        content.extend_from_slice(parameters.data);
    }
    Some(content)
}

/// Parses a certificate that rustls cannot read itself.
fn parse_unusual<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    webpki::EndEntityCert::try_from(der)
        .err()
        .and_then(|_| parse(der))
}

/// The public key of a certificate that rustls can't parse. Returns `None` if rustls can, or if we can't either.
pub(crate) fn public_key<'a>(der: &'a CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'a>> {
    let cert = parse_unusual(der)?;
    Some(SubjectPublicKeyInfoDer::from(
        cert.tbs_certificate.subject_pki.raw,
    ))
}

/// Verifies a TLS 1.2 handshake signature. This works even if rustls cannot parse the certificate.
pub(crate) fn verify_tls12(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, RustlsError> {
    let supported = provider::algorithms();
    let Some(cert) = parse_unusual(der) else {
        return verify_tls12_signature(message, der, signed, &supported);
    };
    let key = cert.public_key();
    let public_key = identifier(&key.algorithm);
    let verified = supported
        .mapping
        .iter()
        .filter(|(scheme, _)| *scheme == signed.scheme)
        .flat_map(|(_, algorithms)| algorithms.iter())
        .any(|algorithm| {
            Some(algorithm.public_key_alg_id().as_ref()) == public_key.as_deref()
                && algorithm
                    .verify_signature(&key.subject_public_key.data, message, signed.signature())
                    .is_ok()
        });
    match verified {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(RustlsError::InvalidCertificate(CertificateError::BadSignature)),
    }
}

/// Verifies a TLS 1.3 handshake signature. This works even if rustls cannot parse the certificate.
pub(crate) fn verify_tls13(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, RustlsError> {
    match public_key(der) {
        Some(key) => verify_tls13_signature_with_raw_key(message, &key, signed, &provider::algorithms()),
        None => verify_tls13_signature(message, der, signed, &provider::algorithms()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::pem::PemObject;
    use std::time::Duration;

    fn golden(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    /// The certificates were made by openssl 3.0.
    #[test]
    fn certificates_that_an_authority_has_signed_are_accepted() {
        let ca = golden(include_str!("../tests/golden/openssl-ca.crt"));
        let old = golden(include_str!("../tests/golden/openssl-v1.crt"));
        let leaf = golden(include_str!("../tests/golden/openssl-ca-leaf.crt"));
        let stranger = golden(include_str!("../tests/golden/etcd-auto-tls-cert.pem"));
        let at = |year: u64| UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
        let good = |cert: &CertificateDer<'_>, authority: &CertificateDer<'_>, year| {
            is_signed_by_authority(
                cert,
                &[],
                &[stranger.clone(), authority.clone()],
                Use::Client,
                at(year),
            )
        };
        for cert in [&old, &leaf] {
            assert!(good(cert, &ca, 2030));
            assert!(!good(cert, &stranger, 2030), "another authority");
            assert!(
                !good(cert, &ca, 2020) && !good(cert, &ca, 2200),
                "outside of its validity"
            );
            for at in 0..cert.len() {
                let mut other = cert.to_vec();
                other[at] ^= 1;
                assert!(!good(&other.into(), &ca, 2030), "byte {at} is changed");
            }
            let mut longer = cert.to_vec();
            longer.push(0);
            assert!(!good(&longer.into(), &ca, 2030));
        }
        assert!(!good(&old, &leaf, 2030), "signed by another");
        assert!(!good(&stranger, &ca, 2030));
    }

    /// The first case is valid, and each of the others has exactly one fault.
    #[test]
    fn an_authority_or_certificate_with_any_fault_is_refused() {
        use rcgen::{
            BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
            ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
        };
        type Change = fn(&mut CertificateParams);
        let keys = [KeyPair::generate().unwrap(), KeyPair::generate().unwrap()];
        let params = |name: &str, change: Change| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            change(&mut params);
            params
        };
        let check = |what: &str, authority: Change, cert: Change, expect: bool| {
            let shown = CertifiedIssuer::self_signed(params("ca", authority), &keys[0]).unwrap();
            // `signer` issues the certificate, but the verifier gets `shown` as its trusted CA. The two have the same
            // key, and the same name unless the test case changes it.
            let signer = CertifiedIssuer::self_signed(params("ca", |_| {}), &keys[0]).unwrap();
            let cert = params("cert", cert).signed_by(&keys[1], &signer).unwrap();
            let now = UnixTime::since_unix_epoch(Duration::from_secs(60 * 31_557_600));
            let accepted = is_signed_by_authority(cert.der(), &[], &[shown.der().clone()], Use::Client, now);
            assert_eq!(accepted, expect, "{what}");
        };
        let expired: Change = |params| params.not_after = date_time_ymd(2000, 1, 1);
        let early: Change = |params| params.not_before = date_time_ymd(2040, 1, 1);
        let servers: Change = |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        check("nothing", |_| {}, |_| {}, true);
        check("the authority is over", expired, |_| {}, false);
        check("the authority is not yet", early, |_| {}, false);
        check("the authority is for servers", servers, |_| {}, false);
        check(
            "the authority is none",
            |params| params.is_ca = IsCa::ExplicitNoCa,
            |_| {},
            false,
        );
        let signs_nothing: Change = |params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        check("the authority may not sign", signs_nothing, |_| {}, false);
        let limited: Change = |params| {
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![rcgen::GeneralSubtree::DnsName("x".into())],
                excluded_subtrees: Vec::new(),
            });
        };
        check("the authority is limited", limited, |_| {}, false);
        let renamed: Change = |params| params.distinguished_name.push(DnType::CommonName, "other");
        check("the authority has another name", renamed, |_| {}, false);
        check("it is over", |_| {}, expired, false);
        check("it is not yet", |_| {}, early, false);
        check("it is for servers", |_| {}, servers, false);
        let strange: Change = |params| {
            let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
            extension.set_criticality(true);
            params.custom_extensions.push(extension);
        };
        check("it has an unknown critical extension", |_| {}, strange, false);
    }

    #[test]
    fn unusual_certificates_are_accepted_below_an_intermediate_that_may_sign() {
        use rcgen::{
            BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType, IsCa, KeyPair,
        };
        type Change = fn(&mut CertificateParams);
        fn add(params: &mut CertificateParams, last_arc: u64, content: &[u8]) {
            let extension = CustomExtension::from_oid_content(&[2, 5, 29, last_arc], content.to_vec());
            params.custom_extensions.push(extension);
        }
        fn add_critical(params: &mut CertificateParams, last_arc: u64, content: &[u8]) {
            add(params, last_arc, content);
            params.custom_extensions.last_mut().unwrap().set_criticality(true);
        }
        const NAME_X: &[u8] = &[0x30, 3, 0x82, 1, b'x'];
        let same: Change = |_| {};
        let policy: Change = |params| add_critical(params, 32, &[0x30, 6, 0x30, 4, 6, 2, 42, 3]);
        let demands_policy: Change = |params| add_critical(params, 36, &[0x30, 3, 0x80, 1, 0]);
        let only_x: Change = |params| add_critical(params, 30, &[0x30, 7, 0xa0, 5, 0x30, 3, 0x82, 1, b'x']);
        let last_ca: Change = |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let no_ca: Change = |params| params.is_ca = IsCa::NoCa;
        let expired: Change = |params| params.not_after = rcgen::date_time_ymd(2000, 1, 1);
        let asks_for_policy: Change = |params| add(params, 36, &[0x30, 3, 0x80, 1, 0]);
        let unknown: Change = |params| add_critical(params, 99, &[5, 0]);
        let named: Change = |params| add_critical(params, 17, NAME_X);
        let named_twice: Change = |params| (0..2).for_each(|_| add(params, 17, NAME_X));
        let not_names: Change = |params| add(params, 17, &[5, 0]);
        let short_address: Change = |params| add(params, 17, &[0x30, 3, 0x87, 1, 10]);
        let only_an_id: Change = |params| add_critical(params, 17, &[0x30, 4, 0x88, 2, 42, 3]);
        let not_policies: Change = |params| add_critical(params, 32, &[5, 0]);
        let policy_twice: Change = |params| {
            add(
                params,
                32,
                &[0x30, 12, 0x30, 4, 6, 2, 42, 3, 0x30, 4, 6, 2, 42, 3],
            )
        };
        let mut wrong = Vec::new();
        for (what, of_root, of_issuer, of_leaf, expected) in [
            ("a leaf that is marked as a CA", same, last_ca, same, true),
            ("critical policies", same, policy, policy, true),
            ("a policy constraint", same, demands_policy, same, false),
            ("a name constraint", same, only_x, same, false),
            ("a name constraint of the root", only_x, same, same, false),
            ("a root that allows no intermediate", last_ca, same, same, false),
            ("an issuer that is no CA", same, no_ca, same, false),
            ("an expired issuer", same, expired, same, false),
            (
                "a non-critical policy constraint",
                same,
                asks_for_policy,
                same,
                false,
            ),
            ("an unknown extension of the root", unknown, same, same, false),
            ("an unknown extension of the issuer", same, unknown, same, false),
            ("critical names", same, same, named, true),
            ("repeated names", same, same, named_twice, false),
            ("malformed names", same, same, not_names, false),
            ("a malformed address", same, same, short_address, false),
            ("critical names of no usable kind", same, same, only_an_id, false),
            ("malformed policies", same, same, not_policies, false),
            ("a repeated policy", same, same, policy_twice, false),
        ] {
            let params = |name: &str, change: Change| {
                let mut params = CertificateParams::default();
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                params.distinguished_name.push(DnType::CommonName, name);
                change(&mut params);
                params
            };
            let key = || KeyPair::generate().unwrap();
            let root = CertifiedIssuer::self_signed(params("root", of_root), key()).unwrap();
            let issuer = CertifiedIssuer::signed_by(params("issuer", of_issuer), key(), &root).unwrap();
            let leaf = params("leaf", of_leaf).signed_by(&key(), &issuer).unwrap();
            let impostor = CertifiedIssuer::self_signed(params("issuer", same), key()).unwrap();
            let forged = params("leaf", of_leaf).signed_by(&key(), &impostor).unwrap();
            let shown = [impostor.der().clone(), issuer.der().clone()];
            let now = UnixTime::since_unix_epoch(Duration::from_secs(1 << 31));
            let is_accepted =
                |leaf| is_signed_by_authority(leaf, &shown, &[root.der().clone()], Use::Client, now);
            wrong.extend((is_accepted(leaf.der()) != expected).then_some(what));
            assert!(!is_accepted(forged.der()), "{what}");
        }
        assert!(wrong.is_empty(), "{wrong:?}");
    }

    #[test]
    fn a_certificate_of_version_1_cannot_act_as_an_intermediate() {
        use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, Issuer, KeyPair};
        let ca = golden(include_str!("../tests/golden/openssl-ca.crt"));
        let old = golden(include_str!("../tests/golden/openssl-v1.crt"));
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, DnValue::Utf8String(crate::common_name(&old)));
        let key = KeyPair::from_pem(include_str!("../tests/golden/openssl-v1.key")).unwrap();
        let forged = CertificateParams::default();
        let forged = forged
            .signed_by(&KeyPair::generate().unwrap(), &Issuer::new(params, key))
            .unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(60 * 31_557_600));
        let shown = [old];
        assert!(is_signed_by_authority(
            forged.der(),
            &[],
            &shown,
            Use::Client,
            now
        ));
        assert!(!is_signed_by_authority(
            forged.der(),
            &shown,
            &[ca],
            Use::Client,
            now
        ));
    }
}
