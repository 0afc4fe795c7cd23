//! Certificates: their expiry, their names and their files.

use super::{Check, on_hosts, quoted};
use crate::facts::Member;
use crate::finding::{Action, Finding, Severity};

const DAY: f64 = 24.0 * 3600.0;

pub(super) const EXPIRY: Check = Check {
    name: "certificate",
    about: "When the certificates for clients and peers expire, and the last authority in each file of authorities. A note 30 days before, a \
            warning 7 days before, an error on the last day. Members of etcd show only their certificate for clients.",
    run: |cluster| {
        let uses_tls = |member: &Member| member.client_urls.iter().any(|url| url.starts_with("https"));
        let is_known = |member: &Member| member.certificate.is_some() || member.host.is_some();
        let members = || cluster.members.iter();
        (members().any(is_known) || !members().any(uses_tls)).then(|| members().flat_map(expiring).collect())
    },
};

fn expiring(member: &Member) -> Vec<Finding> {
    let files = member.host.iter().flat_map(|host| &host.certificates);
    let mut known: Vec<(&str, String, i64)> = files
        .filter_map(|file| {
            let days = ((file.expiry? as f64 - super::now()) / DAY).floor() as i64;
            Some((
                file.flag.as_str(),
                format!("The certificate {} (--{})", file.path, file.flag),
                days,
            ))
        })
        .collect();
    if known.iter().all(|(flag, ..)| *flag != "cert-file") {
        known.extend(
            member
                .certificate
                .map(|shown| ("cert-file", "The certificate".to_owned(), shown.days)),
        );
    }
    let findings = known.into_iter().filter_map(|(flag, subject, days)| {
        let (severity, when) = match days {
            ..0 => (Severity::Error, "has expired".to_owned()),
            0 => (Severity::Error, "expires within a day".to_owned()),
            1 => (Severity::Warning, "expires within two days".to_owned()),
            2..7 => (Severity::Warning, format!("expires in {days} days")),
            7..30 => (Severity::Note, format!("expires in {days} days")),
            _ => return None,
        };
        let (users, kubeadm) = match flag.starts_with("peer-") {
            true => ("Peers", "etcd-peer"),
            false => ("Clients", "etcd-server"),
        };
        let text = format!("{subject} of {} {when}. {users} cannot connect without a valid one.", member.label());
        let finding = Finding::new(severity, &member.name, text);
        Some(match flag.ends_with("ca-file") {
            true => finding
                .control(Action::Settings, format!("on its machine, to find the file of --{flag}"))
                .advise("Add a new authority to this file on all members and clients. Then replace the certificates that the old one has signed."),
            false => finding
                .run(format!("kubeadm certs renew {kubeadm}"), "on its machine, if kubeadm made the certificate. Then restart the pod")
                .advise(format!("Otherwise replace the file of --{flag} and its key. The member reads them without a restart.")),
        })
    });
    findings.collect()
}

pub(super) const NAME: Check = Check {
    name: "certificate-name",
    about: "Advertised URLs whose host is not in the certificate. A warning.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            let wrong = host
                .certificates
                .iter()
                .filter(|file| !file.uncovered_urls.is_empty());
            wrong.map(|file| {
                let urls = file.uncovered_urls.join(", ");
                let text = format!(
                    "The certificate {} of {} is not valid for {urls}. Connections that check the name fail.",
                    file.path,
                    member.label()
                );
                Finding::new(Severity::Warning, &member.name, text).run(
                    format!(
                        "openssl x509 -noout -ext subjectAltName -in {}",
                        quoted(&file.path)
                    ),
                    "lists its names. Advertise one of them, or issue a new certificate",
                )
            })
        })
    },
};

pub(super) const FILE: Check = Check {
    name: "certificate-file",
    about: "Certificate files that are missing, are damaged or do not match their private key. An error: a running member keeps the old \
            certificate, but its next start fails.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            host.certificates.iter().filter_map(|file| {
                if let Some(refusal) = &file.refusal {
                    let text = format!("{} has a problem with --{}={}: {refusal}.", member.label(), file.flag, file.path);
                    return Some(Finding::new(Severity::Warning, &member.name, text).run(
                        format!("openssl x509 -noout -text -in {}", quoted(&file.path)),
                        "shows its issuer, key and key usage. Replace it before you replace etcd, which accepts a few more kinds of certificates",
                    ));
                }
                let error = file.error.as_ref()?;
                let text = format!("{} cannot use --{}={}: {error}. Its next start may fail.", member.label(), file.flag, file.path);
                Some(Finding::new(Severity::Error, &member.name, text).run(
                    format!("openssl x509 -noout -text -in {}", quoted(&file.path)),
                    "on its machine, as the user of the member. Always replace a certificate together with its key",
                ))
            })
        })
    },
};
