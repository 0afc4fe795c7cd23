//! Sets up TLS for a listener: loads its certificates or generates self-signed ones, and logs the same lines as etcd
//! (transport/listener.go). The handshake itself is in `handshake`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use logging::Log;
use tls::{Info, Part, ReloadObserver, ServerSide};

/// How a listener checks a connection before it is served.
#[derive(Clone, Debug)]
pub struct ListenerTls {
    /// The listener's certificates, and its rules for verifying clients.
    pub side: Arc<ServerSide>,
    /// Plain-text connections are accepted as well, because an `http` and an `https` URL share the address.
    pub plain_too: bool,
    /// Whether a client certificate that lists addresses or host names must match the client's address.
    pub check_san: bool,
    /// The log message for a rejected connection.
    pub rejected: &'static str,
}

/// The protocols offered to HTTP and gRPC clients.
const ALPN: [&str; 3] = ["h2", tls::OWN_HTTP1, "http/1.1"];

/// Loads a listener's TLS files. If reloading them fails later on, the error is written to `log`.
pub fn server_side(info: &Info, log: &Log) -> Result<Arc<ServerSide>, String> {
    if !info.trusted_ca_file.is_empty() {
        log.info("Loading cert pool")
            .list("cs", [&info.trusted_ca_file])
            .show("tlsinfo", info)
            .emit();
    }
    for name in &info.cipher_suites.absent {
        log.warn("cipher suite is known but not supported; it will not be offered")
            .text("cipher-suite", name)
            .emit();
    }
    let side = ServerSide::new(info, &ALPN).map_err(|error| error.to_string())?;
    Ok(Arc::new(
        side.with_observer(CertificateReports::new(info, "peer", log)),
    ))
}

/// Logs certificate files that cannot be used.
#[derive(Debug)]
pub struct CertificateReports {
    info: Info,
    /// The word that log lines use for this certificate, such as "peer". etcd says "peer" for every listener, even a
    /// client listener.
    whose: &'static str,
    log: Log,
}

impl CertificateReports {
    /// Creates the reporter. `whose` is the word that log lines use for the certificate, such as "peer".
    pub fn new(info: &Info, whose: &'static str, log: &Log) -> Arc<CertificateReports> {
        Arc::new(CertificateReports {
            info: info.clone(),
            whose,
            log: log.clone(),
        })
    }
}

impl ReloadObserver for CertificateReports {
    fn cannot_use(&self, part: Part, error: &tls::Error) {
        let whose = self.whose;
        let line = match part {
            Part::Pair => {
                let text = match error.is_missing_file() {
                    true => format!("failed to find {whose} cert files"),
                    false => format!("failed to create {whose} certificate"),
                };
                let (cert, key) = match whose {
                    "client" => self.info.client_files(),
                    _ => (self.info.cert_file.as_str(), self.info.key_file.as_str()),
                };
                let line = self.log.warn(&text);
                line.text("cert-file", cert).text("key-file", key)
            }
            Part::Authorities => {
                let line = self.log.warn("failed to read the trusted CA file");
                line.text("trusted-ca-file", &self.info.trusted_ca_file)
            }
            Part::Revocations => {
                let line = self.log.warn("failed to read the revocation list");
                line.text("crl-file", &self.info.crl_file)
            }
        };
        line.error(error).emit();
    }
}

/// Generates a self-signed certificate and key in `dir`, unless both already exist (etcd: transport/listener.go,
/// SelfCert). As in etcd, most of the other TLS settings in `info` are discarded.
pub fn self_cert(dir: &Path, hosts: &[String], years: u64, info: Info, log: &Log) -> Result<Info, String> {
    if years == 0 {
        let error = "selfSignedCertValidity is invalid,it should be greater than 0";
        log.warn("cannot generate cert").error(error).emit();
        return Err(error.into());
    }
    let names = info.allowed_cns.len() + info.allowed_hostnames.len();
    if info.demands_certificates() || !info.crl_file.is_empty() || names > 0 {
        log.warn(
            "ignoring client cert auth, the trusted CA file, the revocation list and allowed names since certificates are made automatically",
        )
        .emit();
    }
    let fail = |text: &str, error: &dyn std::fmt::Display| {
        log.warn(text).error(error).emit();
        error.to_string()
    };
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| fail("cannot create cert directory", &error))?;
    let dir = std::path::absolute(dir).map_err(|error| error.to_string())?;
    let cert = dir.join("cert.pem");
    let key = dir.join("key.pem");
    // Treat an empty file as missing, since a full disk can leave one behind.
    let has_content = |path: &Path| path.metadata().is_ok_and(|file| file.len() > 0);
    if !(has_content(&cert) && has_content(&key)) {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO);
        let made = tls::make_self_signed(hosts, now, years)
            .map_err(|error| fail("cannot generate x509 certificate", &error))?;
        let not_after = UNIX_EPOCH + made.not_after;
        log.warn("automatically generate certificates")
            .text(
                "certificate-validity-bound-not-after",
                logging::timestamp(not_after),
            )
            .emit();
        write(&cert, &made.cert, 0o644).map_err(|error| fail("cannot cert file", &error))?;
        log.info("created cert file").show("path", cert.display()).emit();
        write(&key, &made.key, 0o600).map_err(|error| fail("cannot key file", &error))?;
        log.info("created key file").show("path", key.display()).emit();
    }
    let text = |path: &PathBuf| path.to_string_lossy().into_owned();
    Ok(Info {
        cert_file: text(&cert),
        key_file: text(&key),
        client_cert_file: text(&cert),
        client_key_file: text(&key),
        self_cert: true,
        cipher_suites: info.cipher_suites,
        min_version: info.min_version,
        max_version: info.max_version,
        ..Info::default()
    })
}

fn write(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
