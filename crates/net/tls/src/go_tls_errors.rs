//! Translates rustls handshake errors into the wording of Go's `crypto/tls` and `crypto/x509`, because that is what
//! people and scripts search their logs for. Uncommon errors keep rustls's wording.

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, OtherError, PeerIncompatible};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::verify::Refusal;

/// Formats a TLS error for the log. Common errors use Go's wording.
pub fn go_error_text(error: &Error) -> String {
    let text = match error {
        Error::AlertReceived(alert) => return format!("remote error: tls: {}", alert_text(*alert)),
        Error::InvalidCertificate(CertificateError::Other(OtherError(why))) if why.is::<Refusal>() => {
            return why.to_string();
        }
        // Our verifier returns this error only when a certificate matches neither `allowed_cns` nor
        // `allowed_hostnames`. We use etcd's text for that case.
        Error::InvalidCertificate(CertificateError::NotValidForName) => {
            return "client certificate authentication failed".to_owned();
        }
        Error::InvalidCertificate(error) => {
            return format!(
                "tls: failed to verify certificate: x509: {}",
                certificate_text(error)
            );
        }
        Error::NoCertificatesPresented => "client didn't provide a certificate",
        Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon) => {
            "no cipher suite supported by both client and server"
        }
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired,
        ) => "client offered only unsupported versions",
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "first record does not look like a TLS handshake"
        }
        other => return format!("tls: {other}"),
    };
    format!("tls: {text}")
}

fn certificate_text(error: &CertificateError) -> String {
    let out_of_time = |now: &UnixTime, relation, bound: &UnixTime| {
        let now = date(now);
        let bound = date(bound);
        format!("certificate has expired or is not yet valid: current time {now} is {relation} {bound}")
    };
    match error {
        // The last of these means that a trusted CA has the issuer's name, but another type of key.
        CertificateError::UnknownIssuer
        | CertificateError::BadSignature
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "certificate signed by unknown authority".to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "certificate specifies an incompatible key usage".to_owned()
        }
        CertificateError::ExpiredContext { time, not_after } => out_of_time(time, "after", not_after),
        CertificateError::NotValidYetContext { time, not_before } => out_of_time(time, "before", not_before),
        CertificateError::NotValidForNameContext { expected, presented } if !presented.is_empty() => {
            // rustls writes the names as `DnsName("a")` and `IpAddress(127.0.0.1)`.
            let names = presented.iter().filter_map(|name| name.split_once('('));
            let names: Vec<&str> = names.map(|(_, name)| name.trim_matches(['"', ')'])).collect();
            format!(
                "certificate is valid for {}, not {}",
                names.join(", "),
                expected.to_str()
            )
        }
        other => other.to_string(),
    }
}

fn date(time: &UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let date = OffsetDateTime::from_unix_timestamp(seconds).ok();
    date.and_then(|date| date.format(&Rfc3339).ok())
        .unwrap_or_default()
}

/// Go's name for an alert. Usually that is rustls's name spelled out, such as "certificate required".
fn alert_text(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => "expired certificate".to_owned(),
        AlertDescription::UnknownCA => "unknown certificate authority".to_owned(),
        AlertDescription::ProtocolVersion => "protocol version not supported".to_owned(),
        other => {
            let mut text = String::new();
            for c in format!("{other:?}").chars() {
                if c.is_uppercase() && !text.is_empty() {
                    text.push(' ');
                }
                text.push(c.to_ascii_lowercase());
            }
            text
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// The texts come from etcd 3.7.1 and Go 1.24.
    #[test]
    fn errors_that_people_search_for_have_the_texts_of_go() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        for (error, text) in [
            (
                Error::AlertReceived(AlertDescription::BadCertificate),
                "remote error: tls: bad certificate",
            ),
            (
                Error::AlertReceived(AlertDescription::CertificateRequired),
                "remote error: tls: certificate required",
            ),
            (
                Error::NoCertificatesPresented,
                "tls: client didn't provide a certificate",
            ),
            (
                Error::InvalidCertificate(CertificateError::UnknownIssuer),
                "tls: failed to verify certificate: x509: certificate signed by unknown authority",
            ),
            (
                Error::InvalidCertificate(CertificateError::ExpiredContext {
                    time: at(1_709_164_799),
                    not_after: at(0),
                }),
                "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: \
                 current time 2024-02-28T23:59:59Z is after 1970-01-01T00:00:00Z",
            ),
        ] {
            assert_eq!(go_error_text(&error), text);
        }
    }
}
