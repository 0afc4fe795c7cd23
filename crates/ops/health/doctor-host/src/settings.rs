//! Reports a member's settings, and inspects the certificate files that they name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime};

use config::{ALL_GATES, AutoCompaction, Config, Scheme, Url};
use doctor::CertificateFile;
use tls::{Info, Inspected, Use};

use crate::files::absolute;

/// The settings that are safe to publish. This is an explicit list without free-text values, so that adding a flag
/// can't leak a secret by accident.
pub(crate) fn published(config: &Config) -> BTreeMap<String, String> {
    let retention = match config.auto_compaction {
        AutoCompaction::Off => "0".to_owned(),
        AutoCompaction::Periodic(span) => format!("{span:?}"),
        AutoCompaction::Revision(count) => format!("{count} revisions"),
    };
    let gates: Vec<&str> = ALL_GATES
        .iter()
        .map(|gate| gate.name)
        .filter(|name| config.gates.is_on(name))
        .collect();
    let settings = [
        ("auto-compaction-retention", retention),
        ("auto-disarm", config.auto_disarm.to_string()),
        ("election-timeout", config.election_ms.to_string()),
        ("feature-gates", format!("[{}]", gates.join(" "))),
        ("force-new-cluster", config.force_new_cluster.to_string()),
        ("heartbeat-interval", config.heartbeat_ms.to_string()),
        // A running member replaces this with a summary of the limits that are in force.
        ("limits-file", "none".to_owned()),
        ("max-request-bytes", config.max_request_bytes.to_string()),
        ("max-txn-ops", config.max_txn_ops.to_string()),
        ("pre-vote", config.pre_vote.to_string()),
        ("quota-backend-bytes", config.quota_backend_bytes.to_string()),
        ("quota-guard", config.quota_guard.to_string()),
        ("snapshot-count", config.snapshot_count.to_string()),
        ("strict-reconfig-check", config.strict_reconfig_check.to_string()),
        ("unsafe-no-fsync", config.unsafe_no_fsync.to_string()),
    ];
    settings.map(|(flag, value)| (flag.to_owned(), value)).into()
}

/// The URLs that accept connections without a certificate.
pub(crate) fn open_urls<'a>(urls: impl Iterator<Item = &'a Url>, demands_certificates: bool) -> Vec<String> {
    let open = urls.filter(|url| !url.scheme().is_tls() || !demands_certificates);
    open.map(Url::to_string).collect()
}

/// Whether the peer port accepts every certificate of a CA that also issues the clients' certificates.
pub(crate) fn takes_clients_for_peers(config: &Config) -> bool {
    let peers = &config.peer_tls;
    peers.allowed_cns.is_empty()
        && peers.allowed_hostnames.is_empty()
        && !authorities(peers).is_disjoint(&authorities(&config.client_tls))
}

/// The certificates in a port's CA file, each as its base64 text without line breaks.
fn authorities(info: &Info) -> BTreeSet<String> {
    let pem = std::fs::read_to_string(&info.trusted_ca_file).unwrap_or_default();
    let mut found = BTreeSet::new();
    for block in pem.split("-----BEGIN CERTIFICATE-----").skip(1) {
        if let Some((base64, _)) = block.split_once("-----END") {
            found.insert(base64.split_whitespace().collect());
        }
    }
    found
}

/// The paths of the files that hold secrets: the private keys for TLS and tokens, and the credentials for `--join` and
/// `--journal`. A flag that isn't set yields an empty path.
pub(crate) fn private_keys(config: &Config) -> impl Iterator<Item = &str> {
    let of_tokens = config
        .auth_token
        .split(',')
        .filter_map(|option| option.strip_prefix("priv-key="));
    let sides = [&config.client_tls, &config.peer_tls].into_iter();
    sides
        .flat_map(|info| [info.key_file.as_str(), &info.client_key_file])
        .chain(of_tokens)
        .chain([config.join.key.as_str(), &config.join.password_file])
        .chain(
            config
                .journal
                .iter()
                .map(|journal| journal.password_file.as_str()),
        )
}

/// Says why Mainstay would reject one of the member's own certificates, if it would. We run the verifier that other
/// members and our commands use, assuming that they have the same CA file.
fn refusal(file: &Inspected, flag: &str, info: &Info) -> Option<String> {
    if let Some(feature) = file.unsupported() {
        return Some(format!("it has {feature}"));
    }
    if info.trusted_ca_file.is_empty() {
        return None;
    }
    let server = (Use::Server, "a server");
    let client = (Use::Client, "a client");
    let of_peers = "members of Mainstay with the same --peer-trusted-ca-file";
    // Who verifies this certificate, and in which roles it is presented to them.
    let (verifiers, roles) = match flag {
        // Without a separate client certificate, a member also presents this one when it dials a peer.
        "peer-cert-file" if info.client_cert_file.is_empty() => (of_peers, vec![server, client]),
        "peer-cert-file" => (of_peers, vec![server]),
        "peer-client-cert-file" => (of_peers, vec![client]),
        // Skip a certificate that wasn't issued by a CA in this file. On the client port, the CA file is for verifying
        // clients, so the member's own certificate may well come from another CA.
        _ if !file.claims_issuer_in(&info.trusted_ca_file) => return None,
        "cert-file" => (
            "Mainstay's etcdctl, proxies and --join, given the CAs of --trusted-ca-file,",
            vec![server],
        ),
        "client-cert-file" => (
            "members of Mainstay with the same --trusted-ca-file",
            vec![client],
        ),
        _ => return None,
    };
    let (_, role) = roles
        .into_iter()
        .find(|(wanted, _)| file.is_refused(&info.trusted_ca_file, *wanted, now()))?;
    Some(format!("{verifiers} refuse it as the certificate of {role}"))
}

/// Checks whether the CA file of the client port accepts a client's certificate. Returns `None` if that port has no CA
/// file.
pub fn client_certificate(config: &Config, cert: &str, key: &str) -> Option<CertificateFile> {
    let ca_file = Some(&config.client_tls.trusted_ca_file).filter(|file| !file.is_empty())?;
    let refusal = match Inspected::pair(cert, key) {
        Ok(file) if file.is_refused(ca_file, Use::Client, now()) => {
            Some("Mainstay refuses it as the certificate of a client".to_owned())
        }
        Ok(_) => None,
        Err(error) => Some(explained(&error, cert)),
    };
    Some(CertificateFile {
        flag: "cert".to_owned(),
        path: absolute(Path::new(cert)),
        refusal,
        ..CertificateFile::default()
    })
}

/// Describes an error from loading a key pair. An unsupported private key looks just like a damaged key, so we add the
/// unsupported feature if the certificate reveals one.
fn explained(error: &tls::Error, cert: &str) -> String {
    match Inspected::authorities(cert)
        .ok()
        .and_then(|file| file.unsupported())
    {
        Some(feature) => format!("{error}; it has {feature}"),
        None => error.to_string(),
    }
}

fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Reads the certificate files for clients and for peers.
pub(crate) fn certificates(config: &Config) -> Vec<CertificateFile> {
    // With SRV discovery, peers may verify the certificate against the domain instead of the host name, so we don't
    // require it to cover the peer URLs.
    let peer_urls: &[Url] = match config.discovery_srv.is_empty() {
        true => &config.initial_advertise_peer_urls,
        false => &[],
    };
    let mut found = certificates_of_port("", &config.client_tls, &config.advertise_client_urls);
    found.extend(certificates_of_port("peer-", &config.peer_tls, peer_urls));
    found
}

/// Reads the files of the port whose flags begin with `prefix`. Its server certificate should cover `urls`.
fn certificates_of_port(prefix: &str, info: &Info, urls: &[Url]) -> Vec<CertificateFile> {
    let mut found = Vec::new();
    for (flag, path, key) in [
        ("cert-file", &info.cert_file, Some(&info.key_file)),
        (
            "client-cert-file",
            &info.client_cert_file,
            Some(&info.client_key_file),
        ),
        ("trusted-ca-file", &info.trusted_ca_file, None),
    ] {
        if path.is_empty() {
            continue;
        }
        let mut facts = CertificateFile {
            flag: format!("{prefix}{flag}"),
            path: absolute(Path::new(path)),
            is_issued_by_mainstay: certs::is_issued_by_mainstay(Path::new(path)),
            ..CertificateFile::default()
        };
        let read = match key {
            Some(key) => Inspected::pair(path, key),
            None => Inspected::authorities(path),
        };
        match read {
            Ok(file) => {
                facts.refusal = refusal(&file, &facts.flag, info);
                facts.expiry = file.expiry;
                facts.uses_ml_dsa = file.uses_ml_dsa();
                if flag == "cert-file" {
                    facts.uncovered_urls = uncovered_urls(&file, urls);
                }
            }
            Err(error) => facts.error = Some(explained(&error, path)),
        }
        found.push(facts);
    }
    found
}

/// The HTTPS URLs whose host the certificate doesn't name.
fn uncovered_urls(file: &Inspected, urls: &[Url]) -> Vec<String> {
    let is_uncovered = |url: &&Url| url.scheme() == Scheme::Https && !file.is_valid_for(url.host());
    urls.iter().filter(is_uncovered).map(Url::to_string).collect()
}
