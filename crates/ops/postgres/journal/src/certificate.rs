//! The checks that libpq makes of a server's certificate beyond those of the `tls` crate, which follows Go. The rules are
//! in the section "SSL Support" of PostgreSQL's manual.

use tls::rustls::pki_types::pem::PemObject;
use tls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{ASN1Time, CertificateRevocationList, FromDer, X509Certificate};

use crate::settings::Settings;

/// Examines the `chain` of a server called `host`, after the handshake has found it to be trusted.
pub(crate) fn check(settings: &Settings, host: &str, chain: &[CertificateDer<'_>]) -> Result<(), String> {
    if settings.tls.insecure_skip_verify {
        return Ok(());
    }
    let der = chain.first().ok_or("it has shown no certificate")?;
    // An unreadable file or PEM section adds no roots. With the system's authorities, there is no file.
    let roots = CertificateDer::pem_file_iter(&settings.tls.trusted_ca_file);
    let roots = Vec::from_iter(roots.into_iter().flatten().flatten());
    let mut known = Vec::new();
    for encoded in chain.iter().chain(&roots) {
        let (_, parsed) = X509Certificate::from_der(encoded).map_err(|error| error.to_string())?;
        known.push(parsed);
    }
    let server = known.first().expect("the chain isn't empty");
    if !is_for_tls(server) {
        return Err("its certificate isn't meant for TLS".to_owned());
    }
    // Nothing applies an authority's name constraints to the common name, and we don't know those of public authorities.
    let is_unconstrained =
        !roots.is_empty() && known.iter().all(|it| matches!(it.name_constraints(), Ok(None)));
    let common_name = match server.subject().iter_common_name().next() {
        Some(name) if is_unconstrained => name.as_str().ok(),
        _ => None,
    };
    if settings.verifies_host && !names_host(&tls::Names::of(der), common_name, host) {
        return Err("its certificate is for another host".to_owned());
    }
    let Some(path) = &settings.revocation_file else {
        return Ok(());
    };
    let file = std::fs::read(path).map_err(|error| error.to_string());
    file.and_then(|file| check_revocations(&file, &known))
        .map_err(|error| format!("{path}: {error}"))
}

fn is_for_tls(certificate: &X509Certificate<'_>) -> bool {
    let Ok(Some(usage)) = certificate.key_usage() else {
        return true;
    };
    usage.value.digital_signature() || usage.value.key_encipherment() || usage.value.key_agreement()
}

/// Whether the certificate is for `host`. The common name only counts if there is no alternative name of the host's
/// kind, which is either an IP address or a DNS name.
fn names_host(names: &tls::Names, common_name: Option<&str>, host: &str) -> bool {
    let matches = |name: &str| match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(parent), Some((label, rest))) => !label.is_empty() && rest.eq_ignore_ascii_case(parent),
        _ => name.eq_ignore_ascii_case(host),
    };
    let address = host.parse().ok();
    let uses_common_name = match address {
        Some(_) => names.ips.is_empty(),
        None => names.dns.is_empty(),
    };
    address.is_some_and(|address| names.ips.contains(&address))
        || names.dns.iter().any(|name| matches(name))
        || (uses_common_name && common_name.is_some_and(matches))
}

/// Every issuer, up to the root, needs a current revocation list that doesn't have the certificate below it. `known` begins
/// with the server's certificate. Signatures aren't checked, because the file is as trusted as the root certificates are.
fn check_revocations(file: &[u8], known: &[X509Certificate<'_>]) -> Result<(), String> {
    // The file is either PEM with any number of lists, or a single list in DER. We try both, and keep what parses.
    let sections = Vec::from_iter(CertificateRevocationListDer::pem_slice_iter(file).flatten());
    let encoded = sections.iter().map(|der| &der[..]).chain([file]);
    let lists =
        Vec::from_iter(encoded.filter_map(|der| Some(CertificateRevocationList::from_der(der).ok()?.1)));
    // Several certificates may have an issuer's name, and we don't know which one the handshake has used.
    let mut to_check = vec![&known[0]];
    let mut rest = Vec::from_iter(&known[1..]);
    while let Some(certificate) = to_check.pop() {
        let issuer = certificate.issuer();
        let issuer_lists = Vec::from_iter(lists.iter().filter(|list| list.issuer() == issuer));
        let has_current_list = issuer_lists
            .iter()
            .any(|list| list.next_update().is_none_or(|end| end >= ASN1Time::now()));
        if !has_current_list {
            return Err(format!("it has no current list from {issuer}"));
        }
        let mut revoked = issuer_lists
            .iter()
            .flat_map(|list| list.iter_revoked_certificates());
        if revoked.any(|entry| *entry.serial() == certificate.serial) {
            return Err(format!("{} has been revoked", certificate.subject()));
        }
        to_check.extend(rest.extract_if(.., |other| other.subject() == issuer));
    }
    Ok(())
}
