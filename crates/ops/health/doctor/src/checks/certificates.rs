//! Checks for certificates that expire soon, don't cover the advertised hosts, can't be loaded or rule out etcd.

use super::{Check, on_hosts, quoted};
use crate::facts::Member;
use crate::finding::{Action, Finding, Severity};

const DAY: f64 = 24.0 * 3600.0;

pub(super) const EXPIRY: Check = Check {
    name: "certificate",
    about: "Checks when the client and peer certificates expire, and when the last CA in each CA file expires. \
            Reports a note 30 days ahead, a warning 7 days ahead and an error on the last day. For members that run \
            etcd, only the certificate shown to clients is checked.",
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
        let text = format!("{subject} of {} {when}. {users} cannot connect without a valid certificate.", member.label());
        let finding = Finding::new(severity, &member.name, text);
        let mut files = member.host.iter().flat_map(|host| &host.certificates);
        let is_ours = files.find(|file| file.flag == flag).map(|file| file.is_issued_by_mainstay);
        let is_authority = flag.ends_with("ca-file");
        if is_ours == Some(true) {
            let (command, copy) = match is_authority {
                true => ("mainstay certs renew --ca", "the new ca.crt to all members and clients"),
                false => ("mainstay certs renew", "the new member.crt to each member"),
            };
            let text = format!("where you keep the CA, and then copy {copy}. Members reload it without a restart");
            return Some(finding.run(command, text));
        }
        let finding = match is_ours {
            None => finding.run("mainstay certs renew", "where you keep the CA, if that command issued the certificate"),
            Some(_) => finding,
        };
        Some(match is_authority {
            true => finding
                .control(Action::Settings, format!("on its machine, to find the file that --{flag} names"))
                .advise("Add a new CA to this file on all members and clients, and then replace the certificates that \
                    the old CA signed. See docs/guides/tls.md."),
            false => finding
                .run(format!("kubeadm certs renew {kubeadm}"), "on its machine if kubeadm issued the certificate. \
                    The member reloads it without a restart")
                .advise(format!("Otherwise, replace the file that --{flag} names, along with its key. The member \
                    reloads both without a restart.")),
        })
    });
    findings.collect()
}

pub(super) const NAME: Check = Check {
    name: "certificate-name",
    about: "Reports a warning if a certificate doesn't cover the host of an advertised URL.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            let wrong = host
                .certificates
                .iter()
                .filter(|file| !file.uncovered_urls.is_empty());
            wrong.map(|file| {
                let urls = file.uncovered_urls.join(", ");
                let text = format!(
                    "The certificate {} of {} is not valid for {urls}, so connections that verify the host name will \
                     fail.",
                    file.path,
                    member.label()
                );
                Finding::new(Severity::Warning, &member.name, text).run(
                    format!(
                        "openssl x509 -noout -ext subjectAltName -in {}",
                        quoted(&file.path)
                    ),
                    "lists the names that it covers. Advertise one of those names, or issue a new certificate",
                )
            })
        })
    },
};

// This is only a note, because a warning would keep an alert firing for a cluster that works as its owner intended.
pub(super) const ALGORITHM: Check = Check {
    name: "certificate-algorithm",
    about: "Reports a note if a certificate uses ML-DSA, because etcd couldn't take over from such a member.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            let files = host.certificates.iter().filter(|file| file.uses_ml_dsa);
            let flags: Vec<String> = files.map(|file| format!("--{}", file.flag)).collect();
            let finding = (!flags.is_empty()).then(|| {
                let text = format!(
                    "{} has ML-DSA certificates in {}. etcd's releases up to 3.7.5 can't use them, so they close the way \
                     back to etcd.",
                    member.label(),
                    flags.join(", ")
                );
                Finding::new(Severity::Note, &member.name, text)
                    .control(Action::Settings, "on its machine, to find the files")
                    .advise(
                        "Before you switch to etcd, replace the CA and the certificates with ECDSA or RSA ones. See \
                         docs/guides/tls.md.",
                    )
            });
            finding.into_iter()
        })
    },
};

pub(super) const FILE: Check = Check {
    name: "certificate-file",
    about: "Reports an error if a certificate file is missing, is damaged or doesn't match its private key. A running \
            member keeps using its old certificate, but will fail to restart.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            host.certificates.iter().filter_map(|file| {
                if let Some(refusal) = &file.refusal {
                    let text = format!("{} has a problem with --{}={}: {refusal}.", member.label(), file.flag, file.path);
                    return Some(Finding::new(Severity::Warning, &member.name, text).run(
                        format!("openssl x509 -noout -text -in {}", quoted(&file.path)),
                        "shows its issuer, key and key usage. Mainstay is slightly stricter than etcd, so replace the \
                         certificate before you migrate",
                    ));
                }
                let error = file.error.as_ref()?;
                let text = format!("{} cannot use --{}={}: {error}. The member may fail to start next time.", member.label(), file.flag, file.path);
                Some(Finding::new(Severity::Error, &member.name, text).run(
                    format!("openssl x509 -noout -text -in {}", quoted(&file.path)),
                    "on its machine, as the same user as the member. Always replace a certificate and its key \
                     together",
                ))
            })
        })
    },
};
