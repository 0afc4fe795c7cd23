//! The proxy's TLS settings, both for serving clients and for connecting to members (etcd: grpc_proxy.go, newTLS).

use std::path::Path;

use api::url::split_host_port;
use client::Security;
use listener::{ListenerTls, self_cert, server_side};
use logging::Log;
use tls::rustls::pki_types::{CertificateDer, pem::PemObject};
use tls::{Info, Version, cipher_suites, common_name};

use crate::grpc::flags::Settings;

/// The settings for clients, or `None` without TLS.
pub fn for_clients(settings: &Settings, log: &Log) -> Result<Option<Info>, String> {
    let given = [&settings.cert_file, &settings.key_file, &settings.trusted_ca_file];
    let mut info = Info {
        cert_file: settings.cert_file.clone(),
        key_file: settings.key_file.clone(),
        trusted_ca_file: settings.trusted_ca_file.clone(),
        ..Info::default()
    };
    if given.iter().all(|file| file.is_empty()) {
        if !settings.auto_tls {
            return Ok(None);
        }
        let host = split_host_port(&settings.listen_addr).map_or("", |(host, _)| host);
        let dir = Path::new(&settings.data_dir).join("fixtures/proxy");
        let years = settings.self_signed_cert_validity;
        info = self_cert(&dir, &[host.to_owned()], years, info, log)?;
    }
    info.crl_file = settings.client_crl_file.clone();
    info.cipher_suites = cipher_suites(&settings.cipher_suites())?;
    info.min_version = Version::parse(&settings.tls_min_version)?;
    info.max_version = Version::parse(&settings.tls_max_version)?;
    log.info("gRPC proxy server TLS").show("tls-info", &info).emit();
    Ok(Some(info))
}

/// Loads the certificates that the proxy uses to serve clients.
pub fn listener(info: &Info, log: &Log) -> Result<ListenerTls, String> {
    Ok(ListenerTls {
        side: server_side(info, log)?,
        plain_too: false,
        check_san: false,
        rejected: "rejected connection on client endpoint",
    })
}

/// The TLS settings for connections to the members. The certificate must not have a common name, because members would
/// treat it as a user name and ignore the clients' tokens (etcd issue 11970).
pub fn for_members(settings: &Settings, log: &Log) -> Result<Security, String> {
    let info = Info {
        cert_file: settings.cert.clone(),
        key_file: settings.key.clone(),
        trusted_ca_file: settings.cacert.clone(),
        insecure_skip_verify: settings.insecure_skip_tls_verify,
        ..Info::default()
    };
    if !info.cert_file.is_empty() {
        let file = &info.cert_file;
        let certificate = CertificateDer::from_pem_file(file).map_err(|error| format!("{file}: {error}"))?;
        let name = common_name(&certificate);
        if !name.is_empty() {
            return Err(format!("cert has non empty Common Name ({name}): {file}"));
        }
    }
    if info.insecure_skip_verify {
        log.warn("--insecure-skip-tls-verify was given: the certificates of members are not verified")
            .emit();
    }
    if !info.is_empty() || !info.trusted_ca_file.is_empty() || info.insecure_skip_verify {
        log.info("gRPC proxy client TLS").show("tls-info", &info).emit();
    }
    Ok(Security {
        info,
        insecure_transport: true,
    })
}
